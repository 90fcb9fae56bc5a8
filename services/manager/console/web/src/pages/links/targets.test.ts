import { expect, test } from "vitest";
import type { AnyObject } from "../../kube/types";
import { leadsTo, linkName, parseTarget, targetOptions, targetText } from "./targets";

const SELECTOR = { app: "api" };
const service = (spec: object): AnyObject => ({ metadata: { namespace: "web", name: "api" }, spec }) as never;

test.each([
  ["web/api:80", "web/api:80"],
  [" web/api:http ", "web/api:http"],
  ["web/api", undefined],
  ["api:80", undefined],
  ["web/a/b:80", undefined],
])("the text %j is the target %j", (text, expected) => {
  const target = parseTarget(text);
  expect(target && targetText(target)).toBe(expected);
});

test.each<[string, object, string[]]>([
  ["each TCP port", { ports: [{ port: 80 }, { port: 443, protocol: "TCP" }] }, ["web/api:80", "web/api:443"]],
  ["no UDP port", { ports: [{ port: 53, protocol: "UDP" }] }, []],
  ["nothing without ports", {}, []],
  ["nothing without a selector", { selector: undefined, ports: [{ port: 80 }] }, []],
  ["nothing for an external name", { type: "ExternalName", ports: [{ port: 80 }] }, []],
])("a Service offers %s", (_, spec, expected) => {
  expect(targetOptions([service({ selector: SELECTOR, ...spec })]).map(({ value }) => value)).toEqual(expected);
});

test("the cluster's DNS is not offered", () => {
  const metadata = { namespace: "kube-system", name: "kube-dns" };
  expect(targetOptions([{ ...service({ selector: SELECTOR, ports: [{ port: 53 }] }), metadata } as never])).toEqual([]);
});

test("a link belongs to the Service of its own namespace", () => {
  expect(leadsTo({ namespace: "web", service: "api", port: "80" }, [service({})])).toBe(true);
  expect(leadsTo({ namespace: "test", service: "api", port: "80" }, [service({})])).toBe(false);
});

test.each<[string, string[], string]>([
  ["api", [], "api"],
  ["api", ["api", "api-2"], "api-3"],
  ["shop--api", [], "shop-api"],
  ["3d-viewer", [], "d-viewer"],
  ["42", [], "app"],
  ["xn", [], "xn-2"],
  [`${"a".repeat(29)}-b`, [], "a".repeat(29)],
  ["a".repeat(40), ["a".repeat(30)], `${"a".repeat(28)}-2`],
])("a link to %s beside %j is named %s", (name, taken, expected) => expect(linkName(name, taken)).toBe(expected));
