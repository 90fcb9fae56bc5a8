import { expect, test } from "vitest";
import { fitColumns } from "./columnWidths";

test.each([
  ["spare room is shared in proportion", [300, 100, 100], 1000, [600, 200, 200]],
  ["the widest column is cut, but not the name", [400, 80, 900, 200], 1000, [400, 80, 320, 200]],
  ["two long columns are cut alike", [200, 600, 900], 1000, [200, 400, 400]],
  ["a narrow window scrolls", [400, 80, 900], 390, [400, 80, 150]],
  ["an endless name leaves room for the rest", [2000, 480], 1000, [520, 480]],
])("%s", (_, contents, available, expected) => {
  const columns = contents.map((content, index) => ({ content, kept: index === 0 }));
  expect(fitColumns(columns, available)).toEqual(expected);
});
