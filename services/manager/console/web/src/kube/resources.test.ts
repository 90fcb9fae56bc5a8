import { expect, test } from "vitest";
import { findKind, parseDiscovery, pluralTitle, resourcePath, selectorText } from "./resources";
import { hideSecret, LAST_APPLIED } from "./secrets";
import { fromYaml, toYaml } from "./yaml";

const policies = { resource: "networkpolicies", responseKind: { kind: "NetworkPolicy" }, scope: "Namespaced" };
const versions = ["v2", "v1"].map((version) => ({ version, resources: [policies] }));
const resources = parseDiscovery([{ items: [{ metadata: { name: "a.io" }, versions }] }]);

test("discovery keeps the preferred version", () => {
  expect(resources.map((one) => [one.id, one.apiVersion, pluralTitle(one)])).toEqual([
    ["networkpolicies.a.io", "a.io/v2", "NetworkPolicies"],
  ]);
  expect(findKind(resources, { apiVersion: "a.io/v1", kind: "NetworkPolicy" })).toBe(resources[0]);
  expect(findKind(resources, { apiVersion: "v1", kind: "NetworkPolicy" })).toBeUndefined();
});

test.each([
  ["web", "web"],
  ["..", "%25"],
  ["", "%25"],
  ["../x?y", "..%2Fx%3Fy"],
])("the name %j stays one segment", (name, expected) => {
  // biome-ignore lint/style/noNonNullAssertion: The list is a constant of this test.
  expect(resourcePath(resources[0]!, "shop", name)).toBe(`/apis/a.io/v2/namespaces/shop/networkpolicies/${expected}`);
});

test("selectors have the syntax of the API", () => {
  const matchExpressions = [
    { key: "b", operator: "NotIn", values: ["1", "2"] },
    { key: "c", operator: "DoesNotExist" },
  ];
  expect(selectorText({ matchLabels: { a: "1" }, matchExpressions })).toBe("a=1,b notin (1,2),!c");
});

const metadata = { name: "a", uid: "1", resourceVersion: "1" };

test("a hidden Secret shows only which values changed", () => {
  const secret = (data: object) => ({
    apiVersion: "v1",
    kind: "Secret",
    metadata: { ...metadata, annotations: { [LAST_APPLIED]: "private" } },
    data,
  });
  const hidden = hideSecret(secret({ a: "private", b: "private" }), secret({ a: "private", b: "old" }));
  expect(hidden.data).toEqual({ a: "(hidden)", b: "(hidden, changed)" });
  expect(toYaml(hidden)).not.toContain("private");
});

test("YAML keeps strings that look like other types", () => {
  const object = { metadata, data: { a: "on", b: "2026-01-02T15:04:05Z", c: "010" } };
  expect(toYaml(object)).toContain('a: "on"');
  expect(fromYaml(`---\n${toYaml(object)}---\n`)).toEqual([object]);
});
