import { createContext, useContext } from "react";
import type { Cluster } from "../../api/types";

type CurrentCluster = {
  org: string;
  cluster: Cluster;
  /** The namespaces to which access entries limit the user. Empty if they do not. */
  ownNamespaces: readonly string[];
};

export const ClusterContext = createContext<CurrentCluster | undefined>(undefined);

/** Returns the current state of the cluster that the page belongs to. */
export function useCluster(): CurrentCluster {
  const context = useContext(ClusterContext);
  if (!context) throw new Error("useCluster must be used inside a cluster page");
  return context;
}
