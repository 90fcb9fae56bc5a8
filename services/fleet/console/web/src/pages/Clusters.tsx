import { keepPreviousData, useQuery } from "@tanstack/react-query";
import { Link, useParams } from "@tanstack/react-router";
import { useMemo, useState } from "react";
import * as calls from "../api/calls";
import { asApiError } from "../api/http";
import type { Cluster, NodePool, Operation } from "../api/types";
import { byName, operationsOf, poolsOf, useLive } from "../live";
import { usePermissions } from "../session";
import { Age, Badge, Button, download, Empty, Loading, ProblemNote, Progress, SelectField, Table, TextField } from "../ui/basics";
import { type Column, DataTable } from "../ui/DataTable";
import { Icon } from "../ui/icons";
import { ConfirmDialog, FormDialog } from "../ui/overlays";
import { useSearchParam } from "../ui/search";
import { toneOf } from "../ui/tone";
import { machineCount } from "./cluster/pools";
import { SLUG, SLUG_HINT } from "./NewCluster";
import { describeResources } from "./receipts";
import RetainedVolumes from "./RetainedVolumes";

const labelText = (cluster: Cluster) => Object.entries(cluster.labels ?? {}).map(([key, value]) => `${key}=${value}`).join(", ");
const activityOf = (cluster: Cluster) => (cluster.hibernation ? "hibernated" : (cluster.activity ?? "unknown"));
const STATES = ["creating", "ready", "deleting", "active", "idle", "hibernated"];
const choices = (values: readonly string[]) => [{ value: "", text: "All" }, ...values.map((value) => ({ value, text: value }))];

/** Lists the organization's clusters, with live updates. */
export function Clusters() {
  const { org } = useParams({ from: "/app/o/$org/clusters" });
  const live = useLive(org);
  const { developer } = usePermissions(org);
  const clusters = byName(live.shown.clusters);
  const [[state, setState], [version, setVersion]] = [useSearchParam("state"), useSearchParam("version")];
  const versions = useMemo(() => [...new Set(clusters.map((one) => one.kubernetes_version))].sort(), [clusters]);
  const rows = useMemo(
    () => clusters.filter((one) => ["", one.state, activityOf(one)].includes(state) && ["", one.kubernetes_version].includes(version)),
    [clusters, state, version],
  );
  const columns = useMemo(
    (): Column<Cluster>[] => [
      {
        title: "Name",
        width: 14,
        value: (one) => one.name,
        cell: (one) => (
          <Link to="/o/$org/clusters/$cluster" params={{ org, cluster: one.name }}>
            {one.name}
          </Link>
        ),
      },
      { title: "State", width: 11, value: (one) => one.state, cell: (one) => <ClusterState cluster={one} operation={operationsOf(live, one)[0]} /> },
      { title: "Activity", width: 7, value: activityOf },
      { title: "Version", width: 7, value: (one) => one.kubernetes_version },
      { title: "Replicas", width: 6, value: (one) => one.replicas ?? 1 },
      { title: "Node pools", value: (one) => poolsOf(live, one).length, cell: (one) => pools(poolsOf(live, one)) },
      { title: "Labels", width: 14, value: labelText },
      { title: "Age", width: 5, value: (one) => -Date.parse(one.created_at), cell: (one) => <Age of={one.created_at} /> },
    ],
    [org, live],
  );
  const create = developer && (
    <Link to="/o/$org/clusters/new" params={{ org }} className="button primary">
      <Icon name="plus" /> Create cluster
    </Link>
  );
  return (
    <main id="content">
      <div className="page-head">
        <h1>Clusters</h1>
        {clusters.length > 0 && create}
      </div>
      {clusters.length === 0 ? (
        <Empty title="No clusters yet">
          <p>
            {developer
              ? "Create a cluster, add a node, and deploy an app. A new cluster is ready in a second or two, and uses almost no resources while idle."
              : "Creating a cluster requires the developer role in this organization."}
          </p>
          {create}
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
              <SelectField compact label="State" options={choices(STATES)} value={state} onChange={(event) => setState(event.target.value)} />
              <SelectField compact label="Version" options={choices(versions)} value={version} onChange={(event) => setVersion(event.target.value)} />
            </>
          }
          empty={<Empty title="No cluster has this state and version">Choose “All” to see every cluster.</Empty>}
        />
      )}
      <Deleted org={org} />
    </main>
  );
}

/** Lists deleted clusters and the receipts of purged ones. They are fetched when the section is expanded. */
function Deleted({ org }: { org: string }) {
  const [open, setOpen] = useState(false);
  const { admin } = usePermissions(org);
  // Deletions, purges and recoveries all change this value, so the lists follow them.
  const { clusters, operations } = useLive(org).shown;
  const deletions = [...operations.values()].filter((one) => one.kind === "cluster.delete").map((one) => one.state);
  const version = `${clusters.size} ${deletions.join()}`;
  const retained = useQuery({
    queryKey: ["deleted-clusters", org, version],
    queryFn: () => calls.deletedClusters(org),
    placeholderData: keepPreviousData,
    enabled: open,
    staleTime: 0,
  });
  const receipts = useQuery({
    queryKey: ["receipts", org, version],
    placeholderData: keepPreviousData,
    queryFn: () => calls.receipts(org),
    enabled: open,
    staleTime: 0,
  });
  return (
    <section className="below">
      <button type="button" className="disclose" aria-expanded={open} onClick={() => setOpen(!open)}>
        <Icon name={open ? "chevron" : "right"} /> Deleted clusters
      </button>
      {open && retained.error && <ProblemNote error={asApiError(retained.error)} />}
      {open && retained.data && retained.data.length > 0 && <Retained org={org} clusters={retained.data} />}
      {open && admin && <RetainedVolumes org={org} version={version} />}
      {open && receipts.isPending && <Loading label="receipts" />}
      {open && receipts.error && <ProblemNote error={asApiError(receipts.error)} />}
      {open && receipts.data?.length === 0 && retained.data?.length === 0 && (
        <p className="hint">No clusters have been deleted.</p>
      )}
      {open && receipts.data && receipts.data.length > 0 && (
        <Table label="Purged clusters" head={["Name", "Purged", "Resources", ""]}>
          {receipts.data.map((receipt) => (
            <tr key={receipt.cluster}>
              <th scope="row">{receipt.name}</th>
              <td>
                <Age of={receipt.deleted_at} /> ago
              </td>
              <td className="message">{describeResources(receipt.resources)}</td>
              <td className="row-actions">
                <Button
                  variant="quiet"
                  icon="download"
                  onClick={() => {
                    const text = `${JSON.stringify(receipt, null, 2)}\n`;
                    download(`${receipt.name}-receipt.json`, text, "application/json");
                  }}
                >
                  Receipt
                </Button>
              </td>
            </tr>
          ))}
        </Table>
      )}
    </section>
  );
}

/** Lists the clusters that are in their retention period. */
function Retained({ org, clusters }: { org: string; clusters: Cluster[] }) {
  const { admin, developer } = usePermissions(org);
  return (
    <Table label="Deleted clusters" head={["Name", "Deleted", "Recoverable until", ""]}>
      {clusters.map(({ id, name, state, retention }) => (
        <tr key={id}>
          <th scope="row">{name}</th>
          <td>{retention && new Date(retention.deleted_at).toLocaleString()}</td>
          <td>{retention && state === "deleted" ? new Date(retention.purge_at).toLocaleString() : "being purged"}</td>
          <td className="row-actions">
            {developer && state === "deleted" && (
              <FormDialog
                title={`Recover the cluster ${name}`}
                trigger={<Button variant="quiet">Recover</Button>}
                submit="Recover"
                onSubmit={async (form) => {
                  await calls.recoverCluster(org, id, String(form.get("name")).trim());
                }}
              >
                <TextField
                  label="Name"
                  name="name"
                  defaultValue={name}
                  required
                  autoFocus
                  pattern={SLUG}
                  maxLength={40}
                  title={SLUG_HINT}
                  hint="Existing kubeconfigs work again. Node pools and load balancers are created again."
                />
              </FormDialog>
            )}
            {admin && state === "deleted" && (
              <ConfirmDialog
                title={`Purge the cluster ${name}?`}
                trigger={
                  <Button variant="quiet" icon="trash">
                    Purge
                  </Button>
                }
                confirm="Purge permanently"
                typed={name}
                onConfirm={async () => {
                  await calls.purgeCluster(org, id);
                }}
              >
                All objects, secrets, keys and backups of this cluster are destroyed. This cannot be undone.
              </ConfirmDialog>
            )}
          </td>
        </tr>
      ))}
    </Table>
  );
}

export function ClusterState({ cluster, operation }: { cluster: Cluster; operation: Operation | undefined }) {
  const running = operation?.state === "running" && operation.kind.startsWith("cluster.") ? operation : undefined;
  const stopped = cluster.state === "ready" && cluster.hibernation;
  return (
    <>
      <Badge tone={stopped ? "idle" : toneOf(cluster.state)} detail={running?.message}>
        {stopped ? "hibernated" : cluster.state}
      </Badge>
      {running && <Progress value={running.progress} label={running.message || running.kind} />}
    </>
  );
}

export function Labels({ of }: { of: { labels?: Record<string, string> } }) {
  const entries = Object.entries(of.labels ?? {});
  if (entries.length === 0) return null;
  return (
    <span className="labels">
      {entries.map(([key, value]) => (
        <span key={key} className="label">
          {value ? `${key}=${value}` : key}
        </span>
      ))}
    </span>
  );
}

function pools(list: readonly NodePool[]): string {
  if (list.length === 0) return "none";
  const machines = list.reduce((sum, pool) => sum + machineCount(pool), 0);
  return `${list.length} (${machines} ${machines === 1 ? "machine" : "machines"})`;
}
