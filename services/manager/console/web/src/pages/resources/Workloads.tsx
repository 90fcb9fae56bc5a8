/** Lists workloads of all kinds in one table, together with the pods that have no controller. */

import { Link } from "@tanstack/react-router";
import { useMemo } from "react";
import { readyCount, recordsOf } from "../../kube/format";
import { useCan, useCollection } from "../../kube/hooks";
import type { Snapshot } from "../../kube/listwatch";
import { useCheckedPods } from "../../kube/podNodes";
import { podTemplate } from "../../kube/related";
import { resourcePath } from "../../kube/resources";
import { type WorkloadRow, workloadRows } from "../../kube/workloads";
import { Empty, StatusBadge } from "../../ui/basics";
import { type Column, DataTable } from "../../ui/DataTable";
import { Icon } from "../../ui/icons";
import { Heading } from "../../ui/layout";
import { ageColumn, compareNames, labelText, NameLink } from "./columns";
import { Collection } from "../cluster/Collection";
import { useLinks } from "../cluster/links";
import { NamespaceSelect, useNamespace } from "../cluster/NamespaceSelect";
import { ResumeButton } from "../history/Resume";

const columns: readonly Column<WorkloadRow>[] = [
  {
    title: "Name",
    value: ({ object }) => object.metadata.name,
    cell: (row) => <NameLink resource={row.resource} object={row.object} />,
  },
  {
    title: "Status",
    value: ({ status }) => status?.text ?? "",
    cell: ({ status }) => status && <StatusBadge of={status} />,
  },
  { title: "Ready", value: ({ resource, object }) => readyCount(resource, object) },
  { title: "Kind", value: ({ kind }) => kind },
  { title: "Namespace", value: ({ object }) => object.metadata.namespace ?? "" },
  {
    title: "Images",
    value: ({ resource, object }) =>
      recordsOf(podTemplate(resource, object)?.spec?.containers)
        .map((one) => one.image)
        .join(", "),
  },
  ageColumn(({ object }) => object.metadata.creationTimestamp),
];

const idOf = ({ object }: WorkloadRow) => object.metadata.uid;
const keywords = ({ object }: WorkloadRow) => labelText(object);

/** Watches the workloads of all kinds in a namespace, or in all. They are sorted by name. */
export function useWorkloads(namespace: string | undefined): Snapshot<WorkloadRow> {
  const path = (group: string, plural: string) =>
    resourcePath({ group, version: "v1", plural, namespaced: true }, namespace);
  const listedPods = useCollection(path("", "pods"));
  const checkedPods = useCheckedPods("pods", listedPods.items);
  const lists = {
    "deployments.apps": useCollection(path("apps", "deployments")),
    "statefulsets.apps": useCollection(path("apps", "statefulsets")),
    "daemonsets.apps": useCollection(path("apps", "daemonsets")),
    "cronjobs.batch": useCollection(path("batch", "cronjobs")),
    "jobs.batch": useCollection(path("batch", "jobs")),
    "replicasets.apps": useCollection(path("apps", "replicasets")),
    pods: useMemo(() => ({ ...listedPods, items: checkedPods }), [listedPods, checkedPods]),
  };
  const sources = Object.values(lists);
  return useMemo(() => {
    const rows = workloadRows(Object.fromEntries(Object.entries(lists).map(([type, { items }]) => [type, items])));
    return {
      items: rows.sort((a, b) => compareNames(a.object, b.object)),
      phase: sources.some((one) => one.phase === "loading") ? "loading" : "live",
      error: sources.find((one) => one.error)?.error,
      truncated: sources.some((one) => one.truncated),
    };
    // biome-ignore lint/correctness/useExhaustiveDependencies: The number of sources is constant.
  }, sources);
}

/** Renders nothing for a user who may not deploy to the selected namespace. */
export function DeployButton({ variant }: { variant: "plain" | "primary" }) {
  const links = useLinks();
  if (!useCan(useNamespace())("create", "apps", "deployments")) return null;
  return (
    <Link {...links.tab("deploy")} className={`button ${variant}`}>
      <Icon name="plus" /> Deploy an app
    </Link>
  );
}

export default function Workloads() {
  const namespace = useNamespace();
  const all = useWorkloads(namespace);
  const empty = (
    <Empty title={namespace ? `No workloads in ${namespace}` : "No workloads yet"}>
      Deployments, Jobs and other workloads appear here when they are created.
    </Empty>
  );
  const actions = (
    <>
      <NamespaceSelect />
      <ResumeButton namespace={namespace} />
      <DeployButton variant="primary" />
    </>
  );
  return (
    <>
      <Heading title="Workloads" actions={actions} />
      <Collection of={all} label="workloads" empty={empty}>
        <DataTable
          label="Workloads"
          rows={all.items}
          columns={columns}
          id={idOf}
          keywords={keywords}
          filterParam="q"
          empty={null}
        />
      </Collection>
    </>
  );
}
