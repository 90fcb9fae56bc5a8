import { expect, test } from "vitest";
import { type FieldSpec, readPatch } from "./fields";

test.each<[FieldSpec["type"] & string, unknown, string, unknown]>([
  ["number", 5, "5", undefined],
  ["number", 5, "", null],
  ["number", null, "0", 0],
  ["boolean", true, "", false],
  ["secret", "hidden", "", undefined],
  ["list", ["x"], "x\r\n\r\n y", ["x", "y"]],
  ["json", { x: 1 }, '{"y": 2}', { x: null, y: 2 }],
])("a %s field with %j and the text %j is patched to %j", (type, before, text, expected) => {
  const form = new FormData();
  form.set("a.b", text);
  const patch = readPatch(form, [{ name: "a.b", label: "B", type }], { a: { b: before } });
  expect(patch).toEqual(expected === undefined ? {} : { a: { b: expected } });
});
