/** The cluster's node pools, and how much of their nodes the pods have requested. */

import { Link } from "@tanstack/react-router";
import { bytes, recordsOf } from "../../kube/format";
import { cores, quantity } from "../../kube/metrics";
import type { AnyObject } from "../../kube/types";
import { poolsOf, useLive } from "../../live";
import { Card } from "../../ui/basics";
import { Gauge } from "../../ui/layout";
import { useCluster } from "../cluster/context";
import { useLinks } from "../cluster/links";
import { readiness } from "../nodes/poolSize";

const sum = (values: readonly number[]) => values.reduce((total, value) => total + value, 0);

/** Without `pods`, which must be those of all namespaces, it shows only the pools. */
export function Capacity({
  nodes = [],
  pods,
}: {
  nodes?: readonly AnyObject[];
  pods?: readonly AnyObject[] | undefined;
}) {
  const { org, cluster, ownNamespaces } = useCluster();
  const links = useLinks();
  const pools = poolsOf(useLive(org), cluster);
  if (ownNamespaces.length > 0) return null;

  const placed = (pods ?? []).filter(
    (pod) => pod.spec?.nodeName && !["Succeeded", "Failed"].includes(pod.status?.phase),
  );
  const containers = placed.flatMap((pod) => recordsOf(pod.spec?.containers));
  const gauge = (label: string, resource: string, format: (value: number) => string) => (
    <Gauge
      label={label}
      used={sum(containers.map((container) => quantity(container.resources?.requests?.[resource])))}
      limit={sum(nodes.map((node) => quantity(node.status?.allocatable?.[resource])))}
      format={format}
    />
  );
  return (
    <Card title="Capacity" actions={<Link {...links.tab("pools")}>Node pools</Link>}>
      <div className="stack">
        {pods && nodes.length > 0 && gauge("CPU cores requested", "cpu", cores)}
        {pods && nodes.length > 0 && gauge("Memory requested", "memory", bytes)}
        {pools.length === 0 ? (
          <p className="hint">The cluster has no node pool. A pool creates, replaces and scales machines for you.</p>
        ) : (
          <ul className="plain-list" aria-label="Node pools">
            {pools.map((pool) => (
              <li key={pool.id}>
                <Link {...links.pool(pool.name)}>{pool.name}</Link>{" "}
                <span className="quiet-text">{readiness(pool)}</span>
              </li>
            ))}
          </ul>
        )}
      </div>
    </Card>
  );
}
