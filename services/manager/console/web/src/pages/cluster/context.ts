import { queryOptions } from "@tanstack/react-query";
import { createContext, useContext } from "react";
import * as calls from "../../api/calls";
import { request } from "../../api/http";
import type { Cluster, ClusterStatus } from "../../api/types";

type CurrentCluster = {
  org: string;
  cluster: Cluster;
  /** The namespaces to which access entries limit the user. Empty if they do not. */
  ownNamespaces: readonly string[];
  /** True if the user may read the cluster's changes and earlier states. */
  mayReadHistory: boolean;
};

export const ClusterContext = createContext<CurrentCluster | undefined>(undefined);

/** Returns the current state of the cluster that the page belongs to. */
export function useCluster(): CurrentCluster {
  const context = useContext(ClusterContext);
  if (!context) throw new Error("useCluster must be used inside a cluster page");
  return context;
}

export const ownNamespacesQuery = (org: string, cluster: string) =>
  queryOptions({
    queryKey: ["own-namespaces", cluster],
    queryFn: async () =>
      (await request<ClusterStatus>(`${calls.cluster(org, cluster)}/status`)).caller_namespaces ?? [],
  });

/** The cluster's conditions, for pages that show them. Asking for them does not wake it. */
export const statusQuery = (path: string) =>
  queryOptions({
    queryKey: ["resource", `${path}/status`],
    queryFn: ({ signal }) => request<ClusterStatus>(`${path}/status`, { signal }),
    staleTime: 0,
    refetchInterval: 10_000,
  });
