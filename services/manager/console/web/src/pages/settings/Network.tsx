/** The addresses of a cluster, who may reach its API, and the components of its pod network. */

import { useQuery } from "@tanstack/react-query";
import { Card } from "../../ui/basics";
import { FieldValues } from "../../ui/FieldInputs";
import type { FieldSpec } from "../../ui/fields";
import { statusQuery, useCluster } from "../cluster/context";
import { Endpoint } from "../control-plane/Endpoint";
import { ClusterCard, ControlPlaneCard } from "./cards";
import { addressFields, networkComponentFields } from "./clusterFields";

const sourcesField: FieldSpec = {
  name: "allowed_sources",
  label: "Allowed sources",
  type: "list",
  item: "address",
  placeholder: "192.0.2.0/24",
  empty: "Anywhere",
  hint: "Addresses or ranges. They must include your own. Nodes and their pods are always allowed.",
};

const encryptionField: FieldSpec = {
  name: "node_encryption",
  label: "Encryption between nodes",
  type: "choice",
  options: [
    { value: "none", text: "None" },
    {
      value: "wireguard",
      text: "WireGuard",
      hint: "A node whose kernel lacks WireGuard cannot reach the pods of other nodes.",
    },
  ],
};

export default function Network({ path }: { path: string }) {
  const { cluster } = useCluster();
  const status = useQuery(statusQuery(path)).data;
  return (
    <div className="settings">
      <ControlPlaneCard
        title="Kubernetes API"
        fields={[sourcesField]}
        facts={status && [["Endpoint", <Endpoint of={status} />]]}
      />
      <Card title="Addresses" description="These were chosen when the cluster was created.">
        <FieldValues fields={addressFields} object={cluster} />
      </Card>
      <ControlPlaneCard title="Pod traffic" fields={[encryptionField]} />
      <ClusterCard
        title="Network components"
        description="Each is built in, unless you run your own."
        fields={networkComponentFields}
      />
    </div>
  );
}
