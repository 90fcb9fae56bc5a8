import { createElement } from "react";
import { renderToStaticMarkup } from "react-dom/server";
import { expect, test } from "vitest";
import type { BlockedWorkload, PlannedChange, RestorePreview } from "../../api/types";
import { Plan } from "./PlanPreview";

const POINT = { revision: 7, time: "2026-01-02T15:00:00Z" };
const EMPTY = { point: POINT, written: 0, deleted: 0, rbac_withheld: 0, lost_volumes: 0, warnings: [] };
const CHANGES: PlannedChange[] = [
  { action: "delete", group: "apps", resource: "deployments", namespace: "web", name: "shop" },
  { action: "create", group: "", resource: "namespaces", name: "old" },
];
const CHANGE_LINES = ["Delete deployments.apps web/shop", "Create namespaces old"];
const JOB: BlockedWorkload = { resource: "jobs", namespace: "a", name: "mail", reason: "Suspended", message: "Held." };

const render = (fields: Partial<RestorePreview>) =>
  renderToStaticMarkup(createElement(Plan, { of: { ...EMPTY, ...fields } }));
const lines = (markup: string) => [...markup.matchAll(/<li>(.*?)<\/li>/g)].map((match) => match[1]);

test.each<[string, Partial<RestorePreview>, string[]]>([
  ["all changes", { written: 1, deleted: 1, changes: CHANGES }, CHANGE_LINES],
  ["the number of changes left out", { written: 4, deleted: 1, changes: CHANGES }, [...CHANGE_LINES, "and 3 more"]],
  ["no changes if the cell sends none", { written: 4 }, []],
  ["a blocked workload", { blocked: [JOB], blocked_count: 1 }, ["jobs a/mail: Held."]],
  ["the number of workloads left out", { blocked: [JOB], blocked_count: 3 }, ["jobs a/mail: Held.", "and 2 more"]],
])("a preview lists %s", (_, fields, expected) => expect(lines(render(fields))).toEqual(expected));

test("the workloads that only lack nodes are one line", () => {
  const markup = render({ blocked: [JOB, { ...JOB, name: "other", reason: "NoNodes" }], blocked_count: 5 });
  expect(lines(markup)).toEqual(["jobs a/mail: Held."]);
  expect(markup).toContain("5 workloads will not start.");
  expect(markup).toContain("There are no nodes for 4 of them.");
});

test("a binding that stays is a difference", () => {
  expect(render({})).toContain("Nothing has changed since.");
  expect(render({ rbac_withheld: 1 })).not.toContain("Nothing has changed since.");
});

test("each pool has its size, machine type and zones", () => {
  const pools = [{ name: "db", size: 2, machine_type: "large", zones: ["a", "b"] }];
  expect(render({ pools })).toContain("db</th><td>2</td><td>large</td><td>a, b</td>");
});

test("each link has its Service, and the people of the source's link", () => {
  const target = { namespace: "web", service: "api", port: "80" };
  const links = [
    { name: "api", target, guests: ["ann@example.com"] },
    { name: "own", target, guests: [] },
  ];
  const text = render({ links }).replace(/(<[^>]+>)+/g, "|");
  expect(text).toContain("|api|web/api:80|ann@example.com|own|web/api:80|Nobody|");
});
