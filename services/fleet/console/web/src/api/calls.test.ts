import { afterEach, expect, test, vi } from "vitest";
import { restore } from "./calls";

afterEach(() => {
  vi.unstubAllGlobals();
  vi.restoreAllMocks();
});

// A try is `cluster point status [minute]`; its key is shown as the first try that had it.
test.each([
  ["keeps its key until it succeeds", ["a 1 504", "a 1 409", "a 1 429", "a 1 200", "a 1 200"], [0, 0, 0, 0, 4]],
  ["shares it with no other point or cluster", ["a 1 504", "a 2 409", "b 1 200", "a 1 200"], [0, 1, 2, 0]],
  ["is a new one once another has succeeded", ["a 1 504", "a 2 200", "a 1 200"], [0, 1, 2]],
  ["is a new one long after the last try", ["a 1 504", "a 1 504 8", "a 1 504 16", "a 1 200 30"], [0, 0, 0, 3]],
])("a restore %s", async (org, tries, expected) => {
  const keys: (string | null)[] = [];
  for (const one of tries) {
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
