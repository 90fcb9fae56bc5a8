import { expect, test } from "vitest";
import type { Operation } from "../../api/types";
import { withoutForkSteps } from "./forkSteps";

// An operation is `kind state time`.
test.each([
  ["a running fork", ["volumes.copy running 1", "cluster.create succeeded 1", "cluster.fork running 1"], [2]],
  ["a later pool", ["nodepool.create running 2", "nodepool.create running 1", "cluster.fork running 1"], [0, 2]],
  ["a failed fork", ["volumes.copy failed 1", "nodepool.create running 1", "cluster.fork failed 1"], [1, 2]],
  ["a fork without an operation of its own", ["volumes.copy running 1", "cluster.create running 1"], [0, 1]],
])("the operations that are shown for %s", (_, texts, expected) => {
  const operations = texts.map((text) => {
    const [kind, state, created_at] = text.split(" ");
    return { kind, state, created_at } as Operation;
  });
  expect(withoutForkSteps(operations).map((one) => operations.indexOf(one))).toEqual(expected);
});
