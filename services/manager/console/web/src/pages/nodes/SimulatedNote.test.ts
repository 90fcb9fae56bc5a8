import { createElement } from "react";
import { renderToStaticMarkup } from "react-dom/server";
import { expect, test } from "vitest";
import type { KubeObject } from "../../kube/types";
import { SimulatedNote } from "./SimulatedNote";

const node = (labels: Record<string, string>) => ({ metadata: { name: "node-1", labels } }) as KubeObject;
const render = (...nodes: KubeObject[]) => renderToStaticMarkup(createElement(SimulatedNote, { nodes }));

test("real nodes get no note", () => {
  expect(render()).toBe("");
  expect(render(node({ "kubernetes.io/os": "linux" }))).toBe("");
});

test("the note says that no container runs, and how to get real nodes", () => {
  const note = render(node({}), node({ "roadstead.dev/simulated": "true" }));
  expect(note).toContain("no container runs");
  expect(note).toContain("cargo xtask up --sudo");
});
