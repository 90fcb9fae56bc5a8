import { expect, test } from "vitest";
import { describeResources } from "./receipts";

test.each([
  [[{ kind: "data-key" }], "Removed: data-key."],
  [[{ kind: "volume" }, { kind: "volume", kept: true }, { kind: "volume" }], "Removed: 2 volume. Kept: volume."],
  [
    [{ kind: "backup", versions_expire_at: "2026-12-05T00:00:00Z" }],
    "Removed: backup. Old versions of the backup expire on 2026-12-05.",
  ],
])("a receipt with %j", (resources, expected) => expect(describeResources(resources)).toBe(expected));
