/** React hooks for a cluster's collections. Components that show the same collection share one watch. */

import { createContext, useContext, useSyncExternalStore } from "react";
import { ListWatch, type Snapshot } from "./listwatch";
import type { KubeObject } from "./types";

/** Caches the watches of one cluster that pages use or recently used. */
export class KubeCluster {
  #watches = new Map<string, ListWatch<KubeObject>>();
  #active = true;

  /** `base` is the URL of the manager's proxy to the cluster's Kubernetes API. */
  constructor(readonly base: string) {}

  collection<T extends KubeObject>(path: string): ListWatch<T> {
    let watch = this.#watches.get(path);
    if (!watch) {
      watch = new ListWatch<KubeObject>(`${this.base}${path}`);
      this.#watches.set(path, watch);
      if (!this.#active) watch.pause();
    }
    return watch as unknown as ListWatch<T>;
  }

  /** Stops all watches and keeps their data. Used while the cluster is being deleted, when requests would fail. */
  pause(): void {
    this.#active = false;
    for (const watch of this.#watches.values()) watch.pause();
  }

  /** Restarts the watches, for example after a failed deletion. */
  resume(): void {
    this.#active = true;
    for (const watch of this.#watches.values()) watch.resume();
  }
}

export const KubeContext = createContext<KubeCluster | undefined>(undefined);

export function useKube(): KubeCluster {
  const kube = useContext(KubeContext);
  if (!kube) throw new Error("useKube must be used inside a cluster page");
  return kube;
}

/** Returns the collection at `path` (such as `/api/v1/pods`) and re-renders when it changes. */
export function useCollection<T extends KubeObject>(path: string): Snapshot<T> {
  const watch = useKube().collection<T>(path);
  return useSyncExternalStore(watch.subscribe, watch.snapshot);
}
