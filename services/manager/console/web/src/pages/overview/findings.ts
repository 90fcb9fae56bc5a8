/** Finds what is unhealthy in a cluster, and why. Pods are reported once for each owner. Pure. */

import type { ClusterCondition, ClusterUsage, NodePool } from "../../api/types";
import { forConsole } from "../../api/wording";
import { diagnosePod } from "../../kube/diagnose";
import { nodeStatus } from "../../kube/format";
import { quantity } from "../../kube/metrics";
import type { AnyObject, Metadata, Node } from "../../kube/types";
import type { WorkloadRow } from "../../kube/workloads";
import { capitalized, counted } from "../../ui/units";

/** The page that has the details: an object, a node pool, or the URL of a cluster's page. */
export type FindingTarget = { resource: string; metadata: Metadata } | { pool: string } | { page: string };
export type Finding = { subject: string; reason: string; target: FindingTarget };

/** A limit is reported from this share on, while there is still time to act. */
const NEARLY_FULL = 0.9;

const sentence = (text: string) => capitalized(forConsole(text).replace(/\.?$/, "."));

function about(kind: string, resource: string, metadata: Metadata, ...reasons: (string | undefined)[]): Finding {
  const subject = `${kind} ${metadata.namespace ? `${metadata.namespace}/` : ""}${metadata.name}`;
  return { subject, reason: reasons.filter(Boolean).join(" "), target: { resource, metadata } };
}

/** Nodes and pools are reported one by one. Outages, operations and quarantines have notes on every page. */
const CONDITIONS: Record<string, Omit<Finding, "reason">> = {
  WebhooksHealthy: { subject: "Admission webhooks", target: { page: "health" } },
  LoadBalancersHealthy: { subject: "Load balancers", target: { page: "resources/services" } },
  SnapshotsConsistent: { subject: "Volume snapshots", target: { page: "health" } },
  ReplicasHealthy: { subject: "Control plane replicas", target: { page: "health" } },
  HostsResponsive: { subject: "Control plane hosts", target: { page: "health" } },
  JoinsAccepted: { subject: "Joining machines", target: { page: "health" } },
};

export function conditionFindings(conditions: readonly ClusterCondition[]): Finding[] {
  return conditions.flatMap(({ type, status, message }) => {
    const known = CONDITIONS[type];
    return known && status === "False" ? { ...known, reason: sentence(message) } : [];
  });
}

export function limitFindings({ memory, storage }: ClusterUsage): Finding[] {
  const limits = [
    ["Storage", storage.used_bytes, storage.quota_bytes],
    ["Object count", storage.used_keys, storage.quota_keys],
    ["Control plane memory", memory.used_bytes, memory.budget_bytes],
  ] as const;
  return limits.flatMap(([subject, used, limit]) => {
    if (!limit || used < NEARLY_FULL * limit) return [];
    return {
      subject,
      reason: `${Math.floor((100 * used) / limit)} % of the limit is used. Delete objects, or ask the operator for a higher limit.`,
      target: { page: "usage" },
    };
  });
}

export function poolFindings(
  pools: readonly Pick<NodePool, "name" | "state" | "message" | "conditions" | "machines">[],
): Finding[] {
  return pools.flatMap(({ name, state, message, conditions = [], machines }) => {
    const failed = machines.filter((machine) => machine.state === "failed");
    const reason =
      conditions.find(({ type }) => type !== "RollingUpdate")?.message ??
      (state === "failed"
        ? message || "It has failed"
        : failed[0] && `${counted(failed.length, "machine")} failed: ${failed[0].message ?? "the reason is unknown"}`);
    return reason ? { subject: `Node pool ${name}`, reason: sentence(reason), target: { pool: name } } : [];
  });
}

/** Several nodes with the same state usually have one cause, and are one finding. */
export function nodeFindings(nodes: readonly Node[]): Finding[] {
  const failing = nodes.map((node) => ({ node, ...nodeStatus(node) })).filter(({ tone }) => tone === "bad");
  return [...new Set(failing.map(({ text }) => text))].flatMap((state) => {
    const [first, ...others] = failing.filter(({ text }) => text === state);
    if (!first) return [];
    if (others.length === 0) return about("Node", "nodes", first.node.metadata, `${state}.`, first.detail);
    return {
      subject: counted(others.length + 1, "node"),
      reason: `${state}. ${first.detail ?? ""}`.trim(),
      target: { page: "resources/nodes" },
    };
  });
}

export function workloadFindings(workloads: readonly WorkloadRow[]): Finding[] {
  return workloads.flatMap(({ kind, resource, object, ownStatus, pods }) => {
    // A Job keeps the pods of attempts that it has since made up for.
    const failing = ownStatus?.text === "Complete" ? [] : pods.flatMap((pod) => diagnosePod(pod) ?? []);
    const [first] = failing;
    if (!first)
      return ownStatus?.tone === "bad"
        ? about(kind, resource, object.metadata, `${ownStatus.text}.`, ownStatus.detail)
        : [];
    const share =
      resource === "pods"
        ? undefined
        : `${failing.length.toLocaleString()} of ${counted(pods.length, "pod")} ${failing.length === 1 ? "has" : "have"} a problem.`;
    return about(kind, resource, object.metadata, share, sentence(first.summary), first.advice);
  });
}

export function quotaFindings(quotas: readonly AnyObject[]): Finding[] {
  return quotas.flatMap(({ metadata, status }) => {
    // A limit of zero forbids a resource on purpose.
    const full = Object.entries<string>(status?.hard ?? {}).filter(
      ([name, limit]) => quantity(limit) > 0 && quantity(status.used?.[name]) >= NEARLY_FULL * quantity(limit),
    );
    return full.length > 0
      ? about(
          "ResourceQuota",
          "resourcequotas",
          metadata,
          ...full.map(([name, limit]) => `${name}: ${status.used[name]} of ${limit} used.`),
        )
      : [];
  });
}
