import { expect, test } from "vitest";
import { freeBytes } from "./capacity";

test("cells on one machine share its memory, but may have their own disks", () => {
  const cell = (name: string, disk: number) => ({
    name,
    stats: { resources: { memory_free_bytes: 10, memory_total_bytes: 16, disk_free_bytes: 1, disk_total_bytes: disk } },
  });
  const member = (name: string, address: string) => ({ role: "cell" as const, name, address });
  const cells = [cell("a", 100), cell("b", 200), cell("c", 100)];
  const members = [member("a", "10.0.0.1:7001"), member("b", "10.0.0.1:7002"), member("c", "10.0.0.2:7001")];
  expect(freeBytes(cells, members, "memory")).toBe(20);
  expect(freeBytes(cells, members, "disk")).toBe(3);
});
