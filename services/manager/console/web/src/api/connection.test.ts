import { afterEach, beforeEach, expect, test, vi } from "vitest";
import { type Connection, ConnectionMonitor, explains } from "./connection";

beforeEach(() => void vi.useFakeTimers({ now: 0 }));
afterEach(() => void vi.useRealTimers());

test("an outage is noticed without a request, keeps the time of the last contact, and ends by itself", async () => {
  let isUp = true;
  const monitor = new ConnectionMonitor(() => (isUp ? Promise.resolve(true) : Promise.reject(new Error("refused"))));
  const recovered = vi.fn();
  monitor.onRecovery(recovered);
  monitor.start();

  await vi.advanceTimersByTimeAsync(10_000);
  expect(monitor.snapshot()).toEqual({ state: "connected" });

  isUp = false;
  await vi.advanceTimersByTimeAsync(60_000);
  expect(monitor.snapshot()).toEqual({ state: "lost", since: 10_000 });
  expect(recovered).not.toHaveBeenCalled();

  isUp = true;
  await vi.advanceTimersByTimeAsync(2000);
  expect(monitor.snapshot()).toEqual({ state: "connected" });
  expect(recovered).toHaveBeenCalledOnce();
});

test("a successful probe does not renew an ended session", async () => {
  const monitor = new ConnectionMonitor(() => Promise.resolve(true));
  monitor.start();
  monitor.setSignedOut(true);
  await monitor.check();
  expect(monitor.snapshot().state).toBe("signed-out");
});

test.each<[Connection["state"], number, boolean]>([
  ["connected", 0, false],
  ["connected", 503, false],
  ["lost", 0, true],
  ["lost", 502, true],
  ["lost", 403, false],
  ["signed-out", 401, true],
  ["signed-out", 503, false],
])("while %s, the banner explains the status %d: %s", (state, status, expected) => {
  expect(explains({ state, since: 0 }, status)).toBe(expected);
});
