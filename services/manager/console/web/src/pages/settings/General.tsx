/** The name and the control plane of a cluster, and when it sleeps. */

import * as calls from "../../api/calls";
import { liveOf } from "../../live";
import { useRights } from "../../rights";
import type { FieldSpec, Json } from "../../ui/fields";
import { DAY, formatTime, HOUR, MINUTE } from "../../ui/units";
import { useCluster } from "../cluster/context";
import { labelsField, nameField } from "../commonFields";
import { SettingsCard } from "../Resource";
import { ClusterCard, ControlPlaneCard } from "./cards";
import { isolationField, replicasField } from "./clusterFields";

const sleepFields: readonly FieldSpec[] = [
  {
    name: "idle_after_seconds",
    label: "Become idle without writes after",
    type: "duration",
    presets: [MINUTE, 15 * MINUTE, HOUR],
    zero: "Never",
    empty: "The operator's default",
  },
  {
    name: "hibernate_after_seconds",
    label: "Hibernate without use after",
    type: "duration",
    presets: [15 * MINUTE, HOUR, DAY],
    zero: "Never",
    empty: "The operator's default",
  },
];

export default function General({ path }: { path: string }) {
  const { org, cluster } = useCluster();
  const { can } = useRights();
  const { isolation = "shared", effective_isolation: effective = "shared" } = cluster;
  const saveControlPlane = async ({ replicas, ...patch }: Json) => {
    if (Object.keys(patch).length > 0)
      liveOf(org).put({ type: "cluster", value: await calls.changeCluster(org, cluster.id, patch) });
    if (typeof replicas === "number") await calls.setReplicas(org, cluster.id, replicas);
  };
  return (
    <div className="settings">
      <ClusterCard
        title="Cluster"
        fields={[{ ...nameField, hint: "Existing kubeconfigs keep working." }, labelsField]}
        facts={[
          ["Cloud provider", cluster.provider || "The fleet's default"],
          ["Created", formatTime(cluster.created_at)],
          ["ID", <code>{cluster.id}</code>],
        ]}
      />
      <SettingsCard
        title="Control plane"
        fields={[{ ...replicasField, required: true }, isolationField]}
        facts={isolation === effective ? [] : [["Runs on", `${effective} cells for now`]]}
        editable={can("resize_cluster")}
        object={cluster}
        path={path}
        onSave={saveControlPlane}
      />
      <ControlPlaneCard
        title="Sleep"
        description="A control plane that is not used costs less. Any request wakes it."
        fields={sleepFields}
      />
    </div>
  );
}
