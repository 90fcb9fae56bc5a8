import { expect, test } from "vitest";
import { diskConflict, stateConflict } from "./findings";

const copyOf = (original: string) =>
  `cell cell-2: disk 5f0c on host-9 is an old or cloned copy of ${original}, and does not serve; keep one of them`;

test("a refused disk offers the disks that are known", () => {
  const copy = { id: "5f0c", host: "host-9", isCopy: true };
  expect(diskConflict(copyOf("disk 88b1 on host-2"))).toEqual({
    role: "cell",
    name: "cell-2",
    disks: [{ id: "88b1", host: "host-2", isCopy: false }, copy],
  });
  expect(diskConflict(copyOf("a disk that has not reported since the database was restored"))?.disks).toEqual([copy]);
  expect(diskConflict(`cell hostile: ${copyOf("disk 88b1 on host-2")}`)).toBeUndefined();
});

test("a state can be accepted only if that ends the finding", () => {
  const prefix = "cluster acme/shop on cell cell-2:";
  expect(stateConflict(`${prefix} its backup is paused until \`roadstead fleet cluster accept-state\``)).toEqual({
    organization: "acme",
    name: "shop",
  });
  expect(stateConflict(`${prefix} writes have stopped until another replica returns`)).toBeUndefined();
});
