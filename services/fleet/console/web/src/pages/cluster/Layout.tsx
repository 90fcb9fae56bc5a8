/** Layout of a cluster's pages: name, state, sidebar, and the context for its Kubernetes API. */

import { useQuery } from "@tanstack/react-query";
import { Link, Outlet, useNavigate, useParams } from "@tanstack/react-router";
import { useEffect, useMemo, useRef } from "react";
import * as calls from "../../api/calls";
import { request } from "../../api/http";
import type { ClusterStatus, Operation } from "../../api/types";
import { KubeCluster, KubeContext } from "../../kube/hooks";
import { findCluster, operationsOf, useLive } from "../../live";
import { usePermissions } from "../../session";
import { Button, Empty, Loading, Note, Progress } from "../../ui/basics";
import { showErrorToast } from "../../ui/overlays";
import { useSearchParam } from "../../ui/search";
import { Labels, ClusterState } from "../Clusters";
import { QuarantineNote } from "../Quarantine";
import { ClusterContext } from "./context";
import { Sidebar } from "./Sidebar";

export function ClusterLayout() {
  const { org, cluster: name } = useParams({ from: "/app/o/$org/clusters/$cluster" });
  const live = useLive(org);
  const [revision, setRevision] = useSearchParam("at");
  const navigate = useNavigate();
  // Remember the cluster's ID, so the page can follow a rename made here or in another window.
  const lastId = useRef<string>(undefined);
  const named = findCluster(live, name);
  const cluster = named ?? (lastId.current ? live.shown.clusters.get(lastId.current) : undefined);
  useEffect(() => {
    if (!cluster) return;
    lastId.current = cluster.id;
    if (cluster.name !== name && cluster.id !== name) {
      void navigate({ to: "/o/$org/clusters/$cluster", params: { org, cluster: cluster.name }, replace: true });
    }
  });
  const id = cluster?.id;
  const kube = useMemo(() => (id ? new KubeCluster(calls.proxyUrl(org, id), revision || undefined) : undefined), [org, id, revision]);
  const deleting = cluster?.state === "deleting";
  useEffect(() => {
    if (deleting) kube?.pause();
  }, [deleting, kube]);
  useEffect(() => () => kube?.pause(), [kube]);
  const { admin } = usePermissions(org);
  const access = useQuery({
    queryKey: ["own-namespaces", id],
    queryFn: async ({ signal }) => (await request<ClusterStatus>(`${calls.cluster(org, id ?? "")}/status`, { signal })).caller_namespaces ?? [],
    enabled: !admin && cluster?.state === "ready",
  });
  const context = useMemo(() => (cluster ? { org, cluster, ownNamespaces: access.data ?? [] } : undefined), [org, cluster, access.data]);
  if (!cluster || !kube || !context) {
    return (
      <main id="content" className="narrow">
        <Empty title={lastId.current ? `Cluster ${name} was deleted` : `Cluster ${name} not found`}>
          <p>{lastId.current ? "It no longer exists." : `It may have been deleted or renamed, or you have no access entry for it in ${org}.`}</p>
          <Link to="/o/$org/clusters" params={{ org }} className="button">
            All clusters
          </Link>
        </Empty>
      </main>
    );
  }
  const operations = operationsOf(live, cluster);
  return (
    <ClusterContext value={context}>
      <KubeContext value={kube}>
        <div className="with-sidebar">
          <Sidebar />
          <main id="content">
            <title>{`${cluster.name} · Roadstead`}</title>
            <div className="page-head">
              <h1>{cluster.name}</h1>
              <ClusterState cluster={cluster} operation={operations[0]} />
              <Labels of={cluster} />
            </div>
            <QuarantineNote org={org} cluster={cluster} />
            <OperationNotes org={org} operations={operations} />
            {revision && (
              <Note tone="busy">
                <div className="operation">
                  <span>Kubernetes objects are shown as they were at revision {revision}, and are read-only.</span>
                  <Button onClick={() => setRevision("")}>Back to the present</Button>
                </div>
              </Note>
            )}
            {/* The cluster's API cannot be queried until creation has finished. */}
            {cluster.state === "creating" ? (
              <Empty title="The cluster is being created">
                <p>This takes a second or two. The page updates automatically.</p>
              </Empty>
            ) : access.isLoading && !access.isFetched ? (
              // A page that started earlier would list all namespaces, which the user may not be allowed to do.
              <Loading label="your access" />
            ) : (
              // Reset page state when switching to another cluster or revision.
              <Outlet key={kube.base} />
            )}
          </main>
        </div>
      </KubeContext>
    </ClusterContext>
  );
}

const operationLabels: Record<string, string> = {
  "cluster.create": "Creating the cluster",
  "cluster.delete": "Deleting the cluster",
  "nodepool.create": "Creating a node pool",
  "cluster.resize": "Changing the number of replicas",
  "cluster.move": "Moving a replica",
  "cluster.rotate": "Rotating credentials",
  "cluster.upgrade": "Upgrading",
  "cluster.rehearse": "Rehearsing an upgrade",
  "cluster.rollback": "Rolling back the upgrade",
  "cluster.restore": "Restoring",
  "nodepool.resize": "Resizing a node pool",
  "nodepool.update": "Updating a node pool",
  "nodepool.delete": "Deleting a node pool",
  "machine.remove": "Removing",
  "machine.replace": "Replacing",
  "machine.reboot": "Rebooting",
};

const labelOf = ({ kind, target }: Operation) => `${operationLabels[kind] ?? kind}${kind.startsWith("machine.") ? ` ${target}` : ""}`;

const canCancel = ({ kind }: Operation) => kind === "machine.reboot" || (kind.startsWith("nodepool.") && kind !== "nodepool.delete");

/** Shows the cluster's running operations and its most recent failure. */
function OperationNotes({ org, operations }: { org: string; operations: Operation[] }) {
  const { developer } = usePermissions(org);
  const running = operations.filter((one) => one.state === "running");
  // Show only the newest failure, and only if no operation of the same kind has started since.
  const failed = operations.find((one, index) => one.state === "failed" && !operations.slice(0, index).some((it) => it.kind === one.kind));
  return (
    <>
      {running.map((one) => (
        <Note key={one.id} tone="busy">
          <div className="operation">
            <span>
              {labelOf(one)}
              {one.message && `: ${one.message}`}
            </span>
            <Progress value={one.progress} label={labelOf(one)} />
            {developer && canCancel(one) && (
              <Button onClick={() => void calls.cancelOperation(org, one.id).catch(showErrorToast)}>
                Cancel
              </Button>
            )}
          </div>
        </Note>
      ))}
      {failed && (
        <Note tone="bad">
          {labelOf(failed)} failed: {failed.message}
        </Note>
      )}
    </>
  );
}
