import { expect, test } from "vitest";
import { joinCommand } from "./joinCommand";

test.each([
  [["m1:8444"], "m1:8444"],
  [["m1:8444", "m2:8444"], "m1:8444,m2:8444"],
  [["m1:8444", "[2001:db8::1]:8444"], "'m1:8444,[2001:db8::1]:8444'"],
])("the join command names the managers %j", (managers, expected) => {
  const command = joinCommand({
    id: "1",
    role: "gateway",
    zone: "a",
    expires_at: "",
    token: "T",
    ca_hash: "sha256:00",
    managers,
  });
  expect(command).toBe(`roadstead gateway join --manager ${expected} --token T --ca-hash sha256:00 --install`);
});

test("the join command of a dedicated cell says so", () => {
  const token = { id: "1", zone: "a", expires_at: "", token: "T", ca_hash: "sha256:00", managers: ["m1:8444"] };
  expect(joinCommand({ ...token, role: "cell", dedicated: true })).toMatch(/ --dedicated --install$/);
});
