import { expect, test } from "vitest";
import { effectiveAccess, peopleText } from "./access";

test.each<[string, object, boolean, string[]]>([
  ["private", {}, false, []],
  ["public", { public: true }, true, []],
  ["shared", { shared_with: ["ann@example.com"] }, false, ["Shared with ann@example.com."]],
  [
    "private while a rule forbids public links",
    { public: true, public_refusal: "the organization's plan allows no public links" },
    false,
    ["It was made public, but the organization's plan allows no public links."],
  ],
])("a link is %s", (_, fields, isPublic, details) => {
  expect(effectiveAccess({ public: false, shared_with: [], ...fields })).toEqual({ isPublic, details });
});

test("a long list of people is counted", () => {
  expect(peopleText(["a@x", "sso:b", "c@x", "d@x", "e@x"])).toBe("a@x; b, with single sign-on; c@x and 2 more");
});
