import { afterEach, expect, test, vi } from "vitest";
import { restore, resume } from "./calls";

afterEach(() => {
  vi.unstubAllGlobals();
  vi.restoreAllMocks();
});

// An attempt is `cluster point status [minute]`. Each key is reported as the index of the first attempt that used it.
test.each([
  [
    "reuses its idempotency key until it succeeds",
    ["a 1 504", "a 1 409", "a 1 429", "a 1 200", "a 1 200"],
    [0, 0, 0, 0, 4],
  ],
  ["uses a different key for another point or cluster", ["a 1 504", "a 2 409", "b 1 200", "a 1 200"], [0, 1, 2, 0]],
  ["gets a new key after another restore succeeds", ["a 1 504", "a 2 200", "a 1 200"], [0, 1, 2]],
  ["gets a new key after the retry window", ["a 1 504", "a 1 504 8", "a 1 504 16", "a 1 200 30"], [0, 0, 0, 3]],
])("a restore %s", async (org, attempts, expected) => {
  const keys: (string | null)[] = [];
  for (const one of attempts) {
    const [cluster = "", point = "", status, minute = "0"] = one.split(" ");
    vi.spyOn(Date, "now").mockReturnValue(Number(minute) * 60_000);
    vi.stubGlobal("fetch", async (_: string, init: RequestInit) => {
      keys.push(new Headers(init.headers).get("idempotency-key"));
      return new Response("{}", { status: Number(status) });
    });
    await restore(org, cluster, { point, with_rbac: false }).catch(() => {});
  }
  expect(keys.map((key) => keys.indexOf(key))).toEqual(expected);
});

test.each<[string, object[], string]>([
  ["is repeated until it is complete", [{}, {}, { is_complete: true }], "done"],
  ["stops at a failure", [{}, { failures: ["a webhook refused"] }], "a webhook refused"],
  ["gives up if it never completes", Array.from({ length: 100 }, () => ({})), "Resume again for the rest."],
])("a resume %s", async (_, reports, expected) => {
  const keys = new Set<string | null>();
  vi.stubGlobal("fetch", async (_url: string, init: RequestInit) => {
    keys.add(new Headers(init.headers).get("idempotency-key"));
    return Response.json({ is_complete: false, failures: [], ...reports[keys.size - 1] });
  });
  const outcome = await resume("o", "c", {}).then(() => "done", String);
  expect(outcome).toContain(expected);
  expect(keys.size).toBe(reports.length);
});
