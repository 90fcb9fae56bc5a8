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

test("an outage and the time before a restart are gaps, and a quiet minute is not", () => {
  const at = (minute: number) => new Date(minute * 60_000).toISOString();
  const usage = { storage: { used_bytes: 0, used_keys: 0 }, series: [{ time: at(92) }, { time: at(97) }] as Minute[] };
  const draw = (outages: { started_at: string; ended_at?: string }[]) =>
    everyMinute(usage, 100 * 60_000, outages)
      .map(({ load, isGap }) => (load ? "x" : isGap ? " " : "0"))
      .join("");
  expect(draw([])).toBe("      x0000x000");
  expect(draw([{ started_at: at(94.5), ended_at: at(97.5) }])).toBe("      x0   x000");
  expect(draw([{ started_at: at(99) }])).toBe("      x0000x0  ");
});
