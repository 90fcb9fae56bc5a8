/** The checklist from a new cluster to a running app. It stores nothing: each step is derived from the cluster's objects. */

import { Link } from "@tanstack/react-router";
import { nodeStatus, podStatus } from "../../kube/format";
import type { Node, Pod } from "../../kube/types";
import { poolsOf, useLive } from "../../live";
import { Badge, Card } from "../../ui/basics";
import { useCluster } from "../cluster/context";
import { useLinks } from "../cluster/links";
import { isAutoscaled } from "../nodes/poolSize";
import "../clusters.css";

export function FirstRun({ nodes, pods }: { nodes: readonly Node[]; pods: readonly Pod[] }) {
  const { org, cluster } = useCluster();
  const links = useLinks();
  const hasPool = poolsOf(useLive(org), cluster).some((pool) => pool.size > 0 || isAutoscaled(pool));
  const apps = pods.filter((pod) => pod.metadata.namespace !== "kube-system");
  const hasRun = apps.some((pod) => podStatus(pod).tone === "good" || pod.status?.phase === "Succeeded");
  if (hasRun) return null;
  const hasNode = nodes.some((node) => nodeStatus(node).text.startsWith("Ready"));
  const steps = [
    { title: "Create a cluster", done: true, text: "The Kubernetes API is up.", action: null },
    {
      title: "Add a node",
      done: hasNode,
      text: hasNode
        ? "A node can run your apps."
        : hasPool
          ? "Waiting for the pool's machines to join."
          : "Apps run on nodes: cloud machines, or your own.",
      action: (
        <div className="buttons">
          <Link {...links.tab("pools")} className={hasPool ? "button" : "button primary"}>
            {hasPool ? "See the machines" : "Add a node pool"}
          </Link>
          <Link {...links.tab("join")} className="button">
            Join my own machine
          </Link>
        </div>
      ),
    },
    {
      title: "Deploy an app",
      done: apps.length > 0,
      text: "All you need is the name of a container image.",
      action: (
        <Link {...links.tab("deploy")} className={hasNode ? "button primary" : "button"}>
          Deploy an app
        </Link>
      ),
    },
    {
      title: "See it run",
      done: false,
      text: "This list disappears when one of your pods runs.",
      action: apps.length > 0 && (
        <Link {...links.tab("workloads")} className="button">
          Open the workloads
        </Link>
      ),
    },
  ];
  const next = steps.findIndex((step) => !step.done);
  return (
    <Card title="Get started">
      <ol className="checklist">
        {steps.map(({ title, done, text, action }, index) => (
          <li key={title} className={done ? "done" : undefined} aria-current={index === next ? "step" : undefined}>
            <strong>
              {index + 1}. {title}
            </strong>
            <p className="hint">{text}</p>
            {done ? <Badge tone="good">Done</Badge> : action}
          </li>
        ))}
      </ol>
    </Card>
  );
}
