import { expect, test } from "vitest";
import { machineEffects, readiness } from "./pools";

test.each([
  [{ size: 3 }, "1 of 3 ready"],
  [{ size: 0, config: { autoscaling: null } }, "1 of 0 ready"],
  [{ size: 0, config: { autoscaling: {} } }, "1 of 2 ready (autoscaled)"],
])("the readiness of %j", (fields, expected) => expect(readiness({ ready: 1, machines: [{}, {}], ...fields })).toBe(expected));

const machines = (["joined", "joined", "running", "deleting"] as const).map((state, index) => ({ id: "", name: `m${index}`, state }));

test.each([
  ["remove", {}, "size goes from 3 to 2. The pool has 1 other Ready machine."],
  ["remove", { autoscaling: {} }, "The pool keeps 2 machines"],
  ["replace", {}, "created first"],
  ["replace", { max_surge: 0 }, "created only afterward"],
  ["reboot", {}, "keeps its disk"],
] as const)("the effects of %s with %j", (action, config, expected) => expect(machineEffects({ size: 3, machines, config }, "m0", action)).toContain(expected));
