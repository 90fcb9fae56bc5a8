/** The cards that lead from an object to others. Each is left out if it would be empty. */

import { Link } from "@tanstack/react-router";
import { useMemo } from "react";
import { podReady, podRestarts, readyCount, servicePorts } from "../../kube/format";
import { useCan, useDiscovery, useKube } from "../../kube/hooks";
import { keyOf } from "../../kube/listwatch";
import type { TreeRow } from "../../kube/owners";
import { podTemplate, type Reference, references, selects } from "../../kube/related";
import { selectorText } from "../../kube/resources";
import type { AnyObject } from "../../kube/types";
import { Card, Definitions, Empty } from "../../ui/basics";
import { type Column, DataTable } from "../../ui/DataTable";
import { ObjectLink, useLinks } from "../cluster/links";
import { LinksCard } from "../links/LinksCard";
import { ageColumn, createdColumn, nameColumn, NameLink, namespaceColumn, ObjectState, stateColumn } from "./columns";
import { type Fact, ServiceAddress } from "./facts";
import { useSideCollection } from "./hooks";
import type { ObjectProps } from "./views";

/** Further references are in the YAML view. */
const MAX_REFERENCES = 100;

export function References({ resource, object }: ObjectProps) {
  const links = useLinks();
  const { namespace, name, ownerReferences = [] } = object.metadata;
  const owners = ownerReferences.map(
    (owner): Reference => ({ apiVersion: owner.apiVersion ?? "", kind: owner.kind, namespace, name: owner.name }),
  );
  const named = references(resource.id, object);
  const row = (term: string, list: readonly Reference[]): Fact => [
    term,
    <span className="object-links">
      {list.slice(0, MAX_REFERENCES).map((one, index) => (
        <span key={index}>
          <ObjectLink of={one} />
        </span>
      ))}
    </span>,
  ];
  const rows = [...new Set(named.map((one) => one.kind))].map((kind) =>
    row(
      kind === "PersistentVolumeClaim" ? "Volume claim" : kind,
      named.filter((one) => one.kind === kind),
    ),
  );
  if (owners.length > 0) rows.unshift(row("Owner", owners));
  if (resource.id === "customresourcedefinitions.apiextensions.k8s.io")
    rows.push(["Objects", <Link {...links.list(name)}>All {name}</Link>]);
  if (resource.id === "namespaces")
    rows.push(["Objects", <Link {...links.list("pods", { namespace: name })}>Pods in {name}</Link>]);
  if (rows.length === 0) return null;
  return (
    <Card title="Related objects">
      <Definitions rows={rows} />
    </Card>
  );
}

const serviceColumns: readonly Column<AnyObject>[] = [
  nameColumn("services"),
  { title: "Address", cell: (service) => <ServiceAddress service={service} /> },
  { title: "Type", value: (service) => service.spec?.type ?? "" },
  { title: "Ports", value: servicePorts },
];

/** The Services that select a pod, or the pods of a workload. */
export function Services({ resource, object }: ObjectProps) {
  const template = podTemplate(resource.id, object);
  const { items } = useSideCollection(template && "services", object.metadata.namespace);
  const rows = useMemo(
    () => items.filter((service) => selects(service, template?.metadata?.labels)),
    [items, template],
  );
  if (rows.length === 0) return null;
  return (
    <Card title="Services">
      <DataTable label="Services" rows={rows} columns={serviceColumns} id={keyOf} empty={null} />
    </Card>
  );
}

/** The links to a Service, or to the Services of a workload. They are not part of the cluster's history. */
export function Links({ resource, object }: ObjectProps) {
  const { revision } = useKube();
  const { namespace } = object.metadata;
  const template = resource.group === "apps" ? podTemplate(resource.id, object) : undefined;
  const { items } = useSideCollection(template && "services", namespace);
  const services =
    resource.id === "services" ? [object] : items.filter((service) => selects(service, template?.metadata?.labels));
  if (services.length === 0 || revision) return null;
  return <LinksCard services={services} namespace={namespace} onlyToServices />;
}

const podColumns: readonly Column<AnyObject>[] = [
  nameColumn("pods"),
  namespaceColumn,
  stateColumn("pods"),
  { title: "Ready", value: podReady },
  { title: "Restarts", value: podRestarts },
  createdColumn,
];

/** The pods on a node, behind a Service, or that use a ConfigMap, a Secret or a claim. */
export function Pods({ resource, object }: ObjectProps) {
  const { namespace, name } = object.metadata;
  const can = useCan(namespace);
  const used = ["configmaps", "secrets", "persistentvolumeclaims"].includes(resource.id);
  const labelSelector = resource.id === "services" ? selectorText({ matchLabels: object.spec?.selector ?? {} }) : "";
  const query =
    resource.id === "nodes"
      ? { fieldSelector: `spec.nodeName=${name}` }
      : labelSelector
        ? { labelSelector }
        : undefined;
  const pods = useSideCollection(query || used ? "pods" : undefined, namespace, query);
  const rows = useMemo(
    () =>
      used
        ? pods.items.filter((pod) =>
            references("pods", pod).some((one) => one.kind === resource.kind && one.name === name),
          )
        : pods.items,
    [pods.items, used, resource, name],
  );
  if (rows.length === 0 && !(labelSelector && pods.phase === "live" && can("list", "", "pods"))) return null;
  const empty = (
    <Empty title="No pod matches the selector">
      The Service has nowhere to send traffic. Compare its selector with the labels of your pods.
    </Empty>
  );
  return (
    <Card title={used ? "Used by" : "Pods"}>
      <DataTable label="Pods" rows={rows} columns={podColumns} id={keyOf} empty={empty} />
    </Card>
  );
}

const rowId = ({ object }: TreeRow) => object.metadata.uid;

export function OwnerTree({ rows, current }: { rows: readonly TreeRow[]; current: string }) {
  const types = useDiscovery().data;
  // No column has a value, because sorting would break up the tree.
  const columns = useMemo((): Column<TreeRow>[] => {
    const name = ({ resource, object, depth }: TreeRow) => (
      <span style={{ paddingLeft: `${Math.max(0, depth - 1) * 1.2}rem` }}>
        {depth > 0 && (
          <span className="tree-branch" role="img" aria-label={`Level ${depth + 1}`}>
            └
          </span>
        )}
        {object.metadata.uid === current ? object.metadata.name : <NameLink resource={resource} object={object} />}
      </span>
    );
    const { value: _, ...age } = ageColumn<TreeRow>(({ object }) => object.metadata.creationTimestamp);
    return [
      { title: "Name", cell: name },
      { title: "Kind", cell: (row) => types?.find((one) => one.id === row.resource)?.kind },
      {
        title: "Status",
        cell: ({ resource, object }) => <ObjectState resource={resource} object={object} />,
      },
      { title: "Ready", cell: ({ resource, object }) => readyCount(resource, object) },
      age,
    ];
  }, [types, current]);
  if (rows.length < 2) return null;
  return (
    <Card title="Owner tree">
      <DataTable label="Owner tree" rows={rows} columns={columns} id={rowId} empty={null} />
    </Card>
  );
}
