import { expect, test } from "vitest";
import { everyMinute, type Minute, percentile } from "./series";

test.each([
  [[0, 0, 0, 0, 0, 0, 0, 0], 0.5, null],
  [[0, 10, 0, 0, 0, 0, 0, 0], 0.5, 3],
  [[50, 0, 0, 50, 0, 0, 0, 0], 0.75, 62.5],
  [[1, 0, 0, 0, 0, 0, 0, 9], 0.99, 5000],
])("the percentile of %j at %d is %s", (buckets, share, expected) => expect(percentile(buckets, share)).toBe(expected));

test("quiet minutes have no load, and keep the last known storage", () => {
  const series = [{ time: new Date(97 * 60_000).toISOString(), requests: 4, used_keys: 7 } as Minute];
  const usage = { storage: { used_bytes: 0, used_keys: 9 }, series };
  const minutes = everyMinute(usage, 100 * 60_000);
  expect(minutes).toHaveLength(15);
  expect(minutes.slice(-5).map(({ load, stored }) => [load?.requests, stored?.used_keys])).toEqual([
    [undefined, undefined],
    [4, 7],
    [undefined, 7],
    [undefined, 7],
    [undefined, 9],
  ]);
  expect(everyMinute(usage, 1e12)).toHaveLength(180);
});
