import { expect, test } from "vitest";
import { quantity, type Sample, withSample } from "./metrics";

test.each([
  ["250m", 0.25],
  ["1Ki", 1024],
  ["1.5Gi", 1.5 * 2 ** 30],
  ["2e3", 2000],
  ["1E", 1e18],
  ["3", 3],
  ["", 0],
  ["1.2.3", 0],
  ["1e999", 0],
  ["5 cores", 0],
  [undefined, 0],
])("the quantity %s is %d", (text, expected) => expect(quantity(text)).toBe(expected));

test("samples add up containers, and are bounded in number and size", () => {
  const containers = [{ usage: { cpu: "1", memory: "1Ki" } }, { usage: { cpu: "2" } }];
  const items = Array.from({ length: 100 }, (_, index) => ({
    metadata: { namespace: "a", name: `p${index}` },
    containers,
  }));
  let samples: Sample[] = [];
  for (let time = 0; time < 200; time++) samples = withSample(samples, time, { items });
  expect(samples).toHaveLength(90);
  expect(samples[0]?.total).toEqual({ name: "Total", cpu: 300, memory: 102_400 });
  expect(samples[0]?.heaviest).toHaveLength(10);
  expect(withSample(samples, 5000, {})).toEqual([]);
});

test("metrics from an extension server may have any type", () => {
  const hostile = JSON.parse('{"toString": 1}');
  const [sample] = withSample([], 1, { items: [{ metadata: { name: hostile }, usage: { cpu: hostile } }] });
  expect(sample?.heaviest).toEqual([{ name: '{"toString":1}', cpu: 0, memory: 0 }]);
});
