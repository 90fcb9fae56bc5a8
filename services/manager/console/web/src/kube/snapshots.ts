/** Builds a claim from a VolumeSnapshot. Pure. Not here: the form (`pages/resources/ClaimFromSnapshot`). */

import { textOf } from "./format";
import type { AnyObject } from "./types";

const DRIVER = "disk.roadstead.dev";

/** Returns the name of the claim whose data a snapshot has, or an empty string. */
export const sourceClaimName = ({ metadata, spec }: AnyObject) =>
  textOf(spec?.source?.persistentVolumeClaimName ?? metadata.annotations?.[`${DRIVER}/claim`]);

/** True for an automatic snapshot that is not from the same moment as those of its pod's other volumes. */
export const needsConsent = ({ metadata }: AnyObject) => metadata.labels?.[`${DRIVER}/consistency`] === "separate";

/** Returns the class for a new claim, or an empty string for the default. `source` is absent if it has been deleted. */
export function suggestedClass(snapshot: AnyObject, source: AnyObject | undefined): string {
  const name = textOf(source?.spec?.storageClassName);
  const isAutomatic = snapshot.metadata.labels?.[`${DRIVER}/automatic-snapshot`] !== undefined;
  // A claim that waited for the cluster's first pool has a cloud volume, although it shows `local-path`.
  return name === "local-path" || (isAutomatic && !name) ? "cloud" : name;
}

type Choices = { name: string; storageClass: string; allowInconsistent: boolean };

export function claimFromSnapshot(snapshot: AnyObject, source: AnyObject | undefined, choices: Choices) {
  const { name, storageClass, allowInconsistent } = choices;
  return {
    apiVersion: "v1",
    kind: "PersistentVolumeClaim",
    metadata: { name, ...(allowInconsistent && { annotations: { [`${DRIVER}/allow-inconsistent`]: "true" } }) },
    spec: {
      accessModes: ["ReadWriteOnce"],
      volumeMode: snapshot.metadata.annotations?.[`${DRIVER}/volume-mode`] ?? source?.spec?.volumeMode,
      storageClassName: storageClass || undefined,
      resources: { requests: { storage: snapshot.status?.restoreSize ?? source?.spec?.resources?.requests?.storage } },
      dataSource: { apiGroup: "snapshot.storage.k8s.io", kind: "VolumeSnapshot", name: snapshot.metadata.name },
    },
  };
}
