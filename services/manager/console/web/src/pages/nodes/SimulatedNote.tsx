/** Tells the user that the cluster's nodes run no containers. */

import { useQuery } from "@tanstack/react-query";
import { useKube } from "../../kube/hooks";
import type { KubeObject } from "../../kube/types";
import { Note } from "../../ui/basics";

const LABEL = "roadstead.dev/simulated";

/** Shows nothing unless one of `nodes` is simulated. */
export function SimulatedNote({ nodes }: { nodes: readonly KubeObject[] }) {
  if (!nodes.some((node) => node.metadata.labels?.[LABEL] === "true")) return null;
  return (
    <Note tone="busy">
      This cluster has simulated nodes. Their pods are shown as running, but no container runs. Logs, shells, volumes
      and load balancers need real nodes. To get them, start the fleet with <code>cargo xtask up --sudo</code> on a
      machine that allows containers.
    </Note>
  );
}

/** Looks for a simulated node without a watch, because most fleets never have one. `readyMachines` triggers another look. */
export function ClusterSimulatedNote({ readyMachines }: { readyMachines: number }) {
  const kube = useKube();
  const found = useQuery({
    queryKey: ["simulated-nodes", kube.proxy, readyMachines],
    queryFn: () =>
      kube
        .at()
        .request<{ items: KubeObject[] }>("/api/v1/nodes", { query: { labelSelector: `${LABEL}=true`, limit: "1" } }),
  });
  return <SimulatedNote nodes={found.data?.items ?? []} />;
}
