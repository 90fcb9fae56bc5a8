import { expect, test } from "vitest";
import { appliedFields, merge, mergePatch } from "./apply";

test.each<[string, object, object, object, object, string[]]>([
  ["keeps their change", { a: 1, b: 1 }, { a: 2, b: 1 }, { a: 1, b: 3, c: 1 }, { a: 2, b: 3, c: 1 }, []],
  ["keeps both removals", { a: 1, b: 1 }, { b: 1 }, { a: 1 }, {}, []],
  ["reports an overlap", { a: 1 }, { a: 2 }, { a: 3 }, { a: 2 }, [".a"]],
  [
    "merges named items",
    [{ name: "x", a: 1 }],
    [{ name: "x", a: 2 }],
    [{ name: "x", a: 1, b: 1 }],
    [{ name: "x", a: 2, b: 1 }],
    [],
  ],
  ["does not guess in other lists", { l: [1] }, { l: [1, 2] }, { l: [1, 3] }, { l: [1, 2] }, [".l"]],
])("merge %s", (_, base, mine, theirs, expected, expectedOverlaps) => {
  const overlaps: string[] = [];
  expect([merge(base, mine, theirs, overlaps), overlaps]).toEqual([expected, expectedOverlaps]);
});

test("a patch removes deleted fields", () => {
  expect(mergePatch({ a: { b: 1, constructor: 1 }, c: [1, 2], d: 1 }, { a: { b: 1 }, c: [1], d: 1 })).toEqual({
    a: { constructor: null },
    c: [1],
  });
});

test("an apply has only changed fields and those that the console owns", () => {
  const spec = (image: string) => ({
    replicas: 1,
    paused: true,
    containers: [{ name: "a", image, args: ["x"] }, { name: "b" }],
  });
  expect(appliedFields(spec("old"), spec("new"), { "f:paused": {} })).toEqual({
    paused: true,
    containers: [{ name: "a", image: "new" }],
  });
});
