import { createContext, useContext } from "react";
import type { Cluster } from "../../api/types";

export const ClusterContext = createContext<{ org: string; cluster: Cluster } | undefined>(undefined);

/** Returns the current state of the cluster that the page belongs to. */
export function useCluster(): { org: string; cluster: Cluster } {
  const context = useContext(ClusterContext);
  if (!context) throw new Error("useCluster must be used inside a cluster page");
  return context;
}
