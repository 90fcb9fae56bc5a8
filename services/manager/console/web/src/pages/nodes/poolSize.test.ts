import { expect, test } from "vitest";
import { readiness } from "./poolSize";

test.each([
  [{ size: 3 }, "1 of 3 ready"],
  [{ size: 0, config: { autoscaling: null } }, "1 of 0 ready"],
  [{ size: 0, config: { autoscaling: { max_size: 5 } } }, "1 of 2 ready, autoscaled from 0 to 5"],
])("the readiness of %j", (fields, expected) =>
  expect(readiness({ ready: 1, machines: [{}, {}], ...fields })).toBe(expected));
