import { expect, test } from "vitest";
import { allowedSections, locate, type Section } from "./navigation";

const sections: Section<{ admin: boolean }>[] = [
  { title: "Overview", icon: "home", pages: [{ path: "", title: "Overview" }] },
  {
    title: "Workloads",
    icon: "box",
    pages: [
      { path: "resources/jobs", title: "Jobs", also: ["resources/cronjobs"] },
      { path: "deploy", title: "Deploy", hidden: true },
    ],
  },
  { title: "All", icon: "grid", pages: [{ path: "types", title: "Types", also: ["resources"] }] },
  {
    title: "Access",
    icon: "people",
    pages: [
      { path: "access", title: "People", needs: ({ admin }) => admin },
      { path: "share", title: "Share", hidden: true },
    ],
  },
];

test.each([
  ["", "Overview", true],
  ["resources/cronjobs", "Jobs", true],
  ["resources/jobs/web/backup", "Jobs", false],
  ["resources/jobsets", "Types", false],
  ["deploy", "Deploy", false],
  ["unknown", undefined, undefined],
])("the URL %j belongs to %s", (url, title, isTab) => {
  const position = locate(sections, url);
  expect([position?.page.title, position?.isTab]).toEqual([title, isTab]);
});

test("a section without a tab that the user may open is left out", () => {
  expect(allowedSections(sections, { admin: false }).map(({ title }) => title)).toEqual([
    "Overview",
    "Workloads",
    "All",
  ]);
  expect(allowedSections(sections, { admin: true })).toHaveLength(4);
});
