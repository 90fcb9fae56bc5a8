import { afterEach, expect, test, vi } from "vitest";
import { sleep } from "../../api/http";
import { follow } from "./follow";

afterEach(() => void vi.useRealTimers());

/** Returns the number of reloads in one minute. */
async function reloads({
  revision = (): string | undefined => String(Date.now()),
  reloadMs = 0,
  hidden = false,
}): Promise<number> {
  vi.useFakeTimers();
  const controller = new AbortController();
  const reload = vi.fn(async () => reloadMs > 0 && (await sleep(reloadMs)));
  const following = follow({ revision: async () => revision(), reload, isHidden: () => hidden }, controller.signal);
  await vi.advanceTimersByTimeAsync(60_000);
  controller.abort();
  await vi.runAllTimersAsync();
  await following;
  return reload.mock.calls.length;
}

test.each([
  ["a quiet cluster once", { revision: () => "7" }, 1],
  ["a busy cluster at every check", {}, 30],
  ["a cluster with an unknown revision at every check", { revision: () => undefined }, 30],
  ["a slow history rarely", { reloadMs: 3000 }, 2],
  ["nothing in a hidden tab", { hidden: true }, 0],
])("reloads %s", async (_, options, expected) => {
  expect(await reloads(options)).toBe(expected);
});
