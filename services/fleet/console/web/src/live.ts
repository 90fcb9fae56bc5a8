/** The live state of an organization, for React components. */

import { useSyncExternalStore } from "react";
import { type Live, LiveOrganization } from "./api/live";
import type { Cluster, NodePool, Operation } from "./api/types";

/** One entry per visited organization. An entry without subscribers keeps its last state but disconnects. */
const known = new Map<string, LiveOrganization>();

export function liveOf(organization: string): LiveOrganization {
  let live = known.get(organization);
  if (!live) {
    live = new LiveOrganization(organization);
    known.set(organization, live);
  }
  return live;
}

export function useLive(organization: string): Live {
  const live = liveOf(organization);
  return useSyncExternalStore(live.subscribe, live.snapshot);
}

export function clearLive(): void {
  known.clear();
}

export const byName = <T extends { name: string }>(map: ReadonlyMap<string, T>): T[] =>
  [...map.values()].sort((a, b) => a.name.localeCompare(b.name));

/** Finds a cluster by name or ID. URLs use the name; the ID still works after a rename. */
export function findCluster(live: Live, nameOrId: string): Cluster | undefined {
  return live.shown.clusters.get(nameOrId) ?? byName(live.shown.clusters).find((one) => one.name === nameOrId);
}

export function poolsOf(live: Live, cluster: Cluster): NodePool[] {
  return byName(live.shown.pools).filter((one) => one.cluster === cluster.name);
}

/** Returns the operations on a cluster and its resources, newest first. */
export function operationsOf(live: Live, cluster: Cluster): Operation[] {
  return [...live.shown.operations.values()]
    .filter((one) => one.cluster === cluster.id)
    .sort((a, b) => b.created_at.localeCompare(a.created_at));
}
