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

/** Computes a value once for each version of a map. Callers share the result, and must not change it. */
function cached<T, R>(compute: (values: T[]) => R): (map: ReadonlyMap<string, T>) => R {
  const results = new WeakMap<object, R>();
  return (map) => {
    const result = results.get(map) ?? compute([...map.values()]);
    results.set(map, result);
    return result;
  };
}

export function groupBy<T, K>(values: readonly T[], key: (value: T) => K): Map<K, T[]> {
  const groups = new Map<K, T[]>();
  for (const value of values) if (!groups.get(key(value))?.push(value)) groups.set(key(value), [value]);
  return groups;
}

// Names are ASCII, and `localeCompare` is much slower.
const sortByName = <T extends { name: string }>(values: T[]) =>
  values.sort((a, b) => (a.name < b.name ? -1 : Number(a.name > b.name)));

export const byName = cached(sortByName<Cluster>);
const poolsByCluster = cached((pools: NodePool[]) => groupBy(sortByName(pools), (pool) => pool.cluster));
const operationsByCluster = cached((operations: Operation[]) =>
  groupBy(
    operations.sort((a, b) => b.created_at.localeCompare(a.created_at)),
    (operation) => operation.cluster,
  ),
);

/** Finds a cluster by name or ID. URLs use the name; the ID still works after a rename. */
export function findCluster(live: Live, nameOrId: string): Cluster | undefined {
  return live.shown.clusters.get(nameOrId) ?? byName(live.shown.clusters).find((one) => one.name === nameOrId);
}

export function poolsOf(live: Live, cluster: Cluster): NodePool[] {
  return poolsByCluster(live.shown.pools).get(cluster.name) ?? [];
}

/** Returns the operations on a cluster and its resources, newest first. */
export function operationsOf(live: Live, cluster: Cluster): Operation[] {
  return operationsByCluster(live.shown.operations).get(cluster.id) ?? [];
}
