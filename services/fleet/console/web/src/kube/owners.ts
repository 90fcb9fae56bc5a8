/** Groups pods by workload, using owner references. Pure. */

import type { KubeObject, Pod } from "./types";

const controllerOf = (object: KubeObject): string | undefined =>
  object.metadata.ownerReferences?.find((one) => one.controller)?.uid;

/**
 * Groups pods by the UID of their top-level controller. Pods of a ReplicaSet are listed under its Deployment. Pods
 * without a controller are listed under `""`. Pods whose controller the console does not show are listed under that
 * controller's UID.
 */
export function podsByWorkload(pods: readonly Pod[], replicaSets: readonly KubeObject[]): Map<string, Pod[]> {
  const above = new Map<string, string>();
  for (const set of replicaSets) {
    const owner = controllerOf(set);
    if (owner) above.set(set.metadata.uid, owner);
  }
  const groups = new Map<string, Pod[]>();
  for (const pod of pods) {
    const owner = controllerOf(pod);
    const top = owner === undefined ? "" : (above.get(owner) ?? owner);
    const group = groups.get(top);
    if (group) group.push(pod);
    else groups.set(top, [pod]);
  }
  return groups;
}
