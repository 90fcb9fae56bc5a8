import { expect, test } from "vitest";
import { selectedNamespace } from "./selection";

test.each([
  ["", [], undefined],
  ["web", [], "web"],
  ["", ["api", "web"], "api"],
  ["web", ["api", "web"], "web"],
  ["shared", ["api"], "shared"],
  ["*", ["api"], undefined],
])("the parameter %j with the namespaces %j selects %j", (parameter, own, expected) => {
  expect(selectedNamespace(parameter, own)).toBe(expected);
});
