import { expect, test } from "vitest";
import { sessionRequest } from "./linkVisit";

const VISIT = "?host=web.example.net&challenge=abc";

test.each([
  ["the path and its query", `${VISIT}&next=%2Fcart%3Fitem%3D1%26name%3Da%2520b`, "", "/cart?item=1&name=a%20b"],
  ["the root without a path", VISIT, "", "/"],
  ["the fragment", `${VISIT}&next=%2F`, "#/orders/7", "/#/orders/7"],
  ["the path alone if the fragment is too long", `${VISIT}&next=%2Fa`, `#${"b".repeat(4094)}`, "/a"],
  ["the path alone if the manager would refuse the fragment", `${VISIT}&next=%2Fa`, "#b c", "/a"],
])("a visit continues at %s", (_, search, hash, next) => {
  expect(sessionRequest({ search, hash })).toEqual({ host: "web.example.net", challenge: "abc", next });
});

test.each(["", "?host=web.example.net", "?challenge=abc&next=%2F"])("the address %j is incomplete", (search) => {
  expect(sessionRequest({ search, hash: "" })).toBeUndefined();
});
