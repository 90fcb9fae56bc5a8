/** The upper part of a cluster's overview: key figures, problems and charts. */

import { useQuery } from "@tanstack/react-query";
import { Link } from "@tanstack/react-router";
import { useMemo } from "react";
import * as calls from "../../api/calls";
import { request } from "../../api/http";
import type { ClusterStatus, ClusterUsage } from "../../api/types";
import { bytes, nodeStatus, podStatus } from "../../kube/format";
import { useCan, useCollection, useKube } from "../../kube/hooks";
import type { Snapshot } from "../../kube/listwatch";
import { resourcePath } from "../../kube/resources";
import type { AnyObject, KubeObject, Node, Pod, Workload } from "../../kube/types";
import { usePermissions } from "../../session";
import { Card, ProblemNote } from "../../ui/basics";
import { Meter, Stat } from "../../ui/layout";
import { Chart } from "../../ui/lazy";
import "../clusters.css";
import { FirstRun } from "../FirstRun";
import { useCluster } from "./context";
import { controlPlaneFindings, type Finding, nodeFindings, podFindings, quotaFindings, workloadFindings } from "./findings";
import { useLinks } from "./links";
import { NamespaceSelect, useNamespace } from "./Namespaces";
import { ResourceCharts } from "./ResourceCharts";
import { everyMinute, type Minute, percentile } from "./series";
import { Clients } from "./Usage";

/** Longer lists belong on the pages of the resources. */
const MAX_FINDINGS = 8;
const MAX_CLIENTS = 5;

const count = (value: number) => value.toLocaleString(undefined, { notation: "compact", maximumSignificantDigits: 3 });
const latency = (ms: number) => (ms < 1000 ? `${count(ms)} ms` : `${count(ms / 1000)} s`);

/** Returns the namespace to which the overview is limited, or `undefined` if it covers the whole cluster. */
function useOverviewNamespace(): string | undefined {
  const [namespace, { ownNamespaces }] = [useNamespace(), useCluster()];
  return ownNamespaces.length > 0 ? namespace : undefined;
}

/** Unless `awake` is set, it sends no request to the Kubernetes API. */
export function Dashboard({ usage, awake }: { usage: ClusterUsage; awake: boolean }) {
  const { revision } = useKube();
  const [namespace, { ownNamespaces }] = [useOverviewNamespace(), useCluster()];
  if (!awake || revision) {
    return (
      <div className="stats">
        <UsageStats usage={usage} />
      </div>
    );
  }
  return (
    <>
      {ownNamespaces.length > 0 && (
        <div className="toolbar">
          <NamespaceSelect />
        </div>
      )}
      <Health usage={usage} />
      <ApiCharts usage={usage} />
      {!namespace && <ResourceCharts of="nodes" />}
      <ResourceCharts of="pods" namespace={namespace} />
      <Clients usage={usage} title={ownNamespaces.length > 0 ? "Your API clients" : "Heaviest API clients"} max={MAX_CLIENTS} />
    </>
  );
}

function UsageStats({ usage: { storage, memory } }: { usage: ClusterUsage }) {
  const stat = (label: string, used: number, limit: number | null | undefined, format: (value: number) => string) => (
    <Stat label={label} value={format(used)}>
      {limit != null && (
        <>
          of {format(limit)} <Meter label={`${label} in use`} used={used} limit={limit} />
        </>
      )}
    </Stat>
  );
  return (
    <>
      {stat("Objects", storage.used_keys, storage.quota_keys, count)}
      {stat("Storage", storage.used_bytes, storage.quota_bytes, bytes)}
      {stat("API memory", memory.used_bytes, memory.budget_bytes, bytes)}
    </>
  );
}

/** Watches a type in the overview's namespaces. The result is undefined until it is listed, and if the user may not list it. */
function useAll<T extends KubeObject>(group: string, plural: string): Snapshot<T> | undefined {
  const namespace = useOverviewNamespace();
  const allowed = useCan(namespace)("list", group, plural);
  const all = useCollection<T>(allowed ? resourcePath({ group, version: "v1", plural, namespaced: plural !== "nodes" }, namespace) : undefined);
  return allowed && (all.phase !== "loading" || all.error) ? all : undefined;
}

function Health({ usage }: { usage: ClusterUsage }) {
  const { org, cluster } = useCluster();
  const { developer } = usePermissions(org);
  const links = useLinks();
  const url = `${calls.cluster(org, cluster.id)}/status`;
  const status = useQuery({ queryKey: ["resource", url], queryFn: ({ signal }) => request<ClusterStatus>(url, { signal }), staleTime: 0, refetchInterval: 10_000 }).data;
  const [nodes, pods, quotas] = [useAll<Node>("", "nodes"), useAll<Pod>("", "pods"), useAll<AnyObject>("", "resourcequotas")];
  const [deployments, statefulSets] = [useAll<Workload>("apps", "deployments"), useAll<Workload>("apps", "statefulsets")];
  const [daemonSets, jobs] = [useAll<Workload>("apps", "daemonsets"), useAll<Workload>("batch", "jobs")];
  const failingPods = useMemo(() => podFindings(pods?.items ?? []), [pods]);
  const findings = [
    ...controlPlaneFindings(status?.conditions ?? [], usage),
    ...nodeFindings(nodes?.items ?? []),
    ...quotaFindings(quotas?.items ?? []),
    ...workloadFindings("Deployment", "deployments.apps", deployments?.items ?? []),
    ...workloadFindings("StatefulSet", "statefulsets.apps", statefulSets?.items ?? []),
    ...workloadFindings("DaemonSet", "daemonsets.apps", daemonSets?.items ?? []),
    ...workloadFindings("Job", "jobs.batch", jobs?.items ?? []),
    ...failingPods,
  ];
  const error = nodes?.error ?? pods?.error;
  const figure = <T,>(all: Snapshot<T> | undefined, isGood: (item: T) => boolean) =>
    !all || all.error ? "Unknown" : all.items.length === 0 ? "None yet" : `${all.items.filter(isGood).length} of ${all.items.length}`;
  return (
    <>
      {error && <ProblemNote error={error} />}
      {developer && nodes && pods && !error && <FirstRun nodes={nodes.items} pods={pods.items} />}
      <div className="stats">
        {findings.length > 0 ? (
          <Stat label="Health" tone="bad" value={findings.length === 1 ? "1 problem" : `${count(findings.length)} problems`} />
        ) : (
          <Stat label="Health" {...(status && pods && !error ? { tone: "good", value: "Healthy" } : { value: "Unknown" })} />
        )}
        <Stat label="Ready nodes" value={<Link {...links.list("nodes")}>{figure(nodes, (node) => nodeStatus(node).text.startsWith("Ready"))}</Link>} />
        <Stat label="Running pods" value={<Link {...links.list("pods")}>{figure(pods, (pod) => podStatus(pod).tone === "good")}</Link>} />
        <UsageStats usage={usage} />
      </div>
      {findings.length > 0 && <NeedsAttention findings={findings} />}
    </>
  );
}

function NeedsAttention({ findings }: { findings: readonly Finding[] }) {
  const { org, cluster } = useCluster();
  const links = useLinks();
  const link = ({ subject, target }: Finding) => {
    if (target === "conditions") return <Link {...links.tab(target)}>{subject}</Link>;
    if (target !== "usage") return <Link {...links.object(target.resource, target.metadata)}>{subject}</Link>;
    return (
      <Link to="/o/$org/clusters/$cluster/usage" params={{ org, cluster: cluster.name }}>
        {subject}
      </Link>
    );
  };
  return (
    <Card title="Needs attention">
      <ul className="findings">
        {findings.slice(0, MAX_FINDINGS).map((finding) => (
          <li key={finding.subject}>
            {link(finding)}
            <p className="hint">{finding.reason}</p>
          </li>
        ))}
        {findings.length > MAX_FINDINGS && (
          <li>
            <Link {...links.list("pods")}>{findings.length - MAX_FINDINGS} more. Open the list of pods.</Link>
          </li>
        )}
      </ul>
    </Card>
  );
}

function ApiCharts({ usage }: { usage: ClusterUsage }) {
  const minutes = everyMinute(usage, Date.now());
  const times = minutes.map(({ time }) => time);
  const counted = (label: string, value: (load: Minute) => number) => ({ label, values: minutes.map(({ load }) => (load ? value(load) : 0)) });
  const slowest = (label: string, share: number) => ({ label, values: minutes.map(({ load }) => percentile(load?.latency_buckets ?? [], share)) });
  const stored = (label: string, key: "used_bytes" | "used_keys") => ({ label, values: minutes.map((minute) => minute.stored?.[key] ?? null) });
  const quota = { label: "Quota", dashed: true, values: times.map(() => usage.storage.quota_bytes ?? null) };
  const errors = [
    counted("Client (4xx)", (load) => load.client_errors),
    counted("Server (5xx)", (load) => load.server_errors),
    counted("Throttled", (load) => load.rejected_requests),
  ];
  return (
    <>
      <div className="grid">
        <Chart title="Requests per minute" times={times} format={count} series={[counted("Requests", (load) => load.requests)]} />
        <Chart title="Latency" times={times} format={latency} series={[slowest("Median", 0.5), slowest("99th percentile", 0.99)]} />
        <Chart title="Errors per minute" times={times} format={count} series={errors} />
      </div>
      <div className="grid">
        <Chart title="Stored objects" times={times} format={count} series={[stored("Objects", "used_keys")]} />
        <Chart title="Storage against quota" times={times} format={bytes} series={[stored("Used", "used_bytes"), quota]} />
      </div>
    </>
  );
}
