import { expect, test } from "vitest";
import type { AnyObject } from "../../kube/types";
import { describeUser, reversePatch } from "./changes";

const object = (fields: object): AnyObject => ({ metadata: { name: "a", uid: "1", resourceVersion: "9" }, ...fields });

test.each([
  ["a value", { data: { a: 1, b: 1 } }, { data: { a: 2, b: 1 } }, { data: { a: 2, b: 3 } }, { data: { a: 1 } }],
  ["a removed key", { data: { a: 1 } }, {}, {}, { data: { a: 1 } }],
  ["a new map", {}, { probe: { http: { port: 1 } } }, { probe: { http: { port: 1 } } }, { probe: null }],
  ["a new map that has grown since", {}, { data: { a: 1 } }, { data: { a: 1, b: 1 } }, { data: { a: null } }],
  ["a new map that is gone", {}, { data: { a: 1 } }, {}, { data: null }],
  ["a list", { args: [1] }, { args: [1, 2] }, { args: [1, 2] }, { args: [1] }],
  ["the status", { status: 1 }, { status: 2 }, { status: 2 }, undefined],
])("reverses a change of %s", (_, before, after, present, expected) => {
  const actual = reversePatch(object(before), object(after), object(present));
  expect(actual).toEqual(expected && { ...expected, metadata: { resourceVersion: "9" } });
});

test.each([
  ["token:a1", "deploy from CI (token:a1)"],
  ["token:b2", "token:b2"],
  ["token:deleted", "token:deleted"],
  ["a1", "a1"],
])("describes the user %s", (user, expected) => {
  expect(
    describeUser(user, [
      { id: "a1", description: "deploy from CI" },
      { id: "b2", description: "" },
    ]),
  ).toBe(expected);
});
