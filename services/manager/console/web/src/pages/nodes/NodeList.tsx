/** The table of a cluster's nodes. */

import { Link } from "@tanstack/react-router";
import { useMemo } from "react";
import { memory, nodeAddress } from "../../kube/format";
import { useCollection } from "../../kube/hooks";
import { keyOf } from "../../kube/listwatch";
import { quantity } from "../../kube/metrics";
import type { AnyObject, Pod } from "../../kube/types";
import { useRights } from "../../rights";
import { Empty } from "../../ui/basics";
import { type Column, DataTable } from "../../ui/DataTable";
import { Collection } from "../cluster/Collection";
import { useLinks } from "../cluster/links";
import { compareNames, createdColumn, labelText, nameColumn, stateColumn } from "../resources/columns";

export default function NodeList() {
  const links = useLinks();
  const mayAdd = useRights().can("create_node_pool");
  const nodes = useCollection("/api/v1/nodes");
  const pods = useCollection<Pod>("/api/v1/pods");
  const rows = useMemo(() => nodes.items.toSorted(compareNames), [nodes.items]);
  const columns = useMemo((): Column<AnyObject>[] => {
    const counts = new Map<string | undefined, number>();
    for (const { spec } of pods.items) counts.set(spec?.nodeName, (counts.get(spec?.nodeName) ?? 0) + 1);
    return [
      nameColumn("nodes"),
      stateColumn("nodes"),
      { title: "Version", value: (node) => node.status?.nodeInfo?.kubeletVersion ?? "" },
      { title: "Address", value: nodeAddress },
      { title: "CPU", value: (node) => quantity(node.status?.allocatable?.cpu) },
      {
        title: "Memory",
        value: (node) => quantity(node.status?.allocatable?.memory),
        cell: (node) => memory(node.status?.allocatable?.memory),
      },
      { title: "Pods", value: (node) => counts.get(node.metadata.name) ?? 0 },
      createdColumn,
    ];
  }, [pods.items]);
  const empty = (
    <Empty title="No nodes yet">
      <p>Pods run on nodes: the machines of a node pool, or machines of your own.</p>
      {mayAdd && (
        <div className="buttons">
          <Link {...links.tab("pools")} className="button">
            Add a node pool
          </Link>
          <Link {...links.tab("join")} className="button">
            Join my own machine
          </Link>
        </div>
      )}
    </Empty>
  );
  return (
    <Collection of={nodes} label="nodes" empty={empty}>
      <DataTable
        label="Nodes"
        rows={rows}
        columns={columns}
        id={keyOf}
        keywords={labelText}
        filterParam="q"
        empty={null}
      />
    </Collection>
  );
}
