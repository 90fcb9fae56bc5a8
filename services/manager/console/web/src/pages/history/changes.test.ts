import { expect, test } from "vitest";
import { describeUser } from "./changes";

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
