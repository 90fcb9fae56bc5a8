import { expect, test } from "vitest";
import { claimFromSnapshot, sourceClaimName, suggestedClass } from "./snapshots";
import type { AnyObject } from "./types";

const object = (name: string, metadata: object, fields: object): AnyObject => ({
  metadata: { name, namespace: "a", uid: name, resourceVersion: "1", ...metadata },
  ...fields,
});
const claim = (storageClassName: string) =>
  object("data", {}, { spec: { storageClassName, volumeMode: "Filesystem" } });
const status = { readyToUse: true, restoreSize: "3Gi" };
const requested = object("monday", {}, { spec: { source: { persistentVolumeClaimName: "data" } }, status });
const automatic = object(
  "data-20300401-000000-3fa1c2",
  {
    labels: { "disk.roadstead.dev/automatic-snapshot": "scheduled" },
    annotations: { "disk.roadstead.dev/claim": "data", "disk.roadstead.dev/volume-mode": "Block" },
  },
  { status },
);

test.each([
  ["an automatic snapshot", automatic, claim("fast"), "fast", "Block"],
  ["an automatic snapshot of a deleted claim", automatic, undefined, "cloud", "Block"],
  ["a snapshot of a claim from before the first pool", requested, claim("local-path"), "cloud", "Filesystem"],
  ["a requested snapshot of a deleted claim", requested, undefined, undefined, undefined],
])("a claim fits %s", (_, snapshot, source, storageClassName, volumeMode) => {
  const choices = { name: "recovered", storageClass: suggestedClass(snapshot, source), allowInconsistent: false };
  const { metadata, spec } = claimFromSnapshot(snapshot, source, choices);
  expect(sourceClaimName(snapshot)).toBe("data");
  expect(metadata).toEqual({ name: "recovered" });
  expect(spec).toEqual({
    accessModes: ["ReadWriteOnce"],
    volumeMode,
    storageClassName,
    resources: { requests: { storage: "3Gi" } },
    dataSource: { apiGroup: "snapshot.storage.k8s.io", kind: "VolumeSnapshot", name: snapshot.metadata.name },
  });
});
