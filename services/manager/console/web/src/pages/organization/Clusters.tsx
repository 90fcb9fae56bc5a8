/** Lists the organization's clusters, with live updates. */

import { Link } from "@tanstack/react-router";
import { lazy, Suspense, useMemo } from "react";
import type { Cluster, NodePool, Operation } from "../../api/types";
import { forConsole } from "../../api/wording";
import { byName, operationsOf, poolsOf, useLive } from "../../live";
import { useRights } from "../../rights";
import { Age, Badge, Button, Empty, Progress } from "../../ui/basics";
import { SelectField } from "../../ui/controls";
import { type Column, DataTable } from "../../ui/DataTable";
import { Icon } from "../../ui/icons";
import { Heading } from "../../ui/layout";
import { DropMenu } from "../../ui/overlays";
import { useSearchParam } from "../../ui/search";
import { capitalized, formatTime } from "../../ui/units";
import { withoutForkSteps } from "../activity/forkSteps";
import { HEALTH_STATES, HealthBadge, healthOf } from "../cluster/HealthBadge";
import { machineCount } from "../nodes/poolSize";

const labelText = (cluster: Cluster) =>
  Object.entries(cluster.labels ?? {})
    .map(([key, value]) => `${key}=${value}`)
    .join(", ");
const choices = (values: readonly string[]) => [
  { value: "", text: "All" },
  ...values.map((value) => ({ value, text: value })),
];

const openColumn: Column<Cluster> = { title: "", cell: (one) => <OpenLinks cluster={one} /> };

const SharedLinks = lazy(() =>
  import("../links/SharedLinks").then(({ SharedLinksCard }) => ({ default: SharedLinksCard })),
);

export default function Clusters() {
  const { org, role, can } = useRights();
  const live = useLive(org);
  const clusters = byName(live.shown.clusters);
  const [state, setState] = useSearchParam("health");
  const [version, setVersion] = useSearchParam("version");
  const versions = useMemo(() => [...new Set(clusters.map((one) => one.kubernetes_version))].sort(), [clusters]);
  const rows = useMemo(
    () =>
      clusters.filter(
        (one) => ["", healthOf(one).state].includes(state) && ["", one.kubernetes_version].includes(version),
      ),
    [clusters, state, version],
  );
  const hasLinks = clusters.some((one) => one.links?.length);
  const columns = useMemo(
    (): Column<Cluster>[] => [
      {
        title: "Name",
        value: (one) => one.name,
        cell: (one) => (
          <Link to="/o/$org/clusters/$cluster" params={{ org, cluster: one.name }}>
            {one.name}
          </Link>
        ),
      },
      {
        title: "Health",
        value: (one) => healthOf(one).state,
        cell: (one) => <ClusterState cluster={one} operations={operationsOf(live, one)} />,
      },
      { title: "Reason", value: (one) => capitalized(forConsole(healthOf(one).message ?? "")) },
      { title: "Version", value: (one) => one.kubernetes_version },
      { title: "Replicas", value: (one) => one.replicas ?? 1 },
      { title: "Node pools", value: (one) => poolsOf(live, one).length, cell: (one) => pools(poolsOf(live, one)) },
      { title: "Labels", value: labelText },
      {
        title: "Age",
        value: (one) => -Date.parse(one.created_at),
        cell: (one) => <Age of={one.created_at} />,
      },
      ...(hasLinks ? [openColumn] : []),
    ],
    [org, live, hasLinks],
  );
  const seesAllClusters = role === "admin" || role === "operator";
  const create = can("create_cluster") && (
    <Link to="/o/$org/$tab" params={{ org, tab: "new-cluster" }} className="button primary">
      <Icon name="plus" /> Create cluster
    </Link>
  );
  return (
    <>
      <Heading title="Clusters" actions={create} />
      {clusters.length === 0 ? (
        <Empty title="No clusters yet">
          <p>
            {create
              ? "Create a cluster, add a node, and deploy an app. A new cluster is ready in a second or two, and uses almost no resources while idle."
              : "Clusters appear here when an admin shares them with you."}
          </p>
        </Empty>
      ) : (
        <DataTable
          label="Clusters"
          rows={rows}
          columns={columns}
          id={(one) => one.id}
          filterParam="q"
          toolbar={
            <>
              <SelectField compact label="Health" options={choices(HEALTH_STATES)} value={state} onChange={setState} />
              <SelectField compact label="Version" options={choices(versions)} value={version} onChange={setVersion} />
            </>
          }
          empty={<Empty title="No cluster has this health and version">Choose “All” to see every cluster.</Empty>}
        />
      )}
      <Suspense>{!seesAllClusters && can("list_organization_links") && <SharedLinks />}</Suspense>
    </>
  );
}

/** Opens a cluster's link, or offers its links if it has several. */
function OpenLinks({ cluster: { name, links = [] } }: { cluster: Cluster }) {
  const [first] = links;
  if (!first) return null;
  if (links.length === 1) {
    const label = `Open the link of ${name}`;
    return (
      <a href={first.url} target="_blank" rel="noopener noreferrer" className="button quiet" aria-label={label}>
        Open
      </a>
    );
  }

  const trigger = (
    <Button variant="quiet" aria-label={`Open a link of ${name}`}>
      Open <Icon name="chevron" />
    </Button>
  );
  const entries = links.map((link) => ({
    text: link.name,
    onSelect: () => void window.open(link.url, "_blank", "noopener,noreferrer"),
  }));
  return <DropMenu trigger={trigger} entries={entries} />;
}

export function ClusterState({ cluster, operations }: { cluster: Cluster; operations: readonly Operation[] }) {
  const [operation] = withoutForkSteps(operations);
  const running = operation?.state === "running" && operation.kind.startsWith("cluster.") ? operation : undefined;
  return (
    <>
      <HealthBadge health={cluster.health} />
      {cluster.expires_at && (
        <>
          {" "}
          <Badge tone="busy" detail={`It will be deleted on ${formatTime(cluster.expires_at)}.`}>
            expires
          </Badge>
        </>
      )}
      {running && <Progress value={running.progress} label={running.message || running.kind} />}
    </>
  );
}

function pools(list: readonly NodePool[]): string {
  if (list.length === 0) return "none";
  const machines = list.reduce((sum, pool) => sum + machineCount(pool), 0);
  return `${list.length} (${machines} ${machines === 1 ? "machine" : "machines"})`;
}
