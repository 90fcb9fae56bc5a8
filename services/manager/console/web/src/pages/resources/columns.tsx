/** Columns that several tables of objects share. */

import { Link } from "@tanstack/react-router";
import { objectStatus } from "../../kube/format";
import type { AnyObject, KubeObject } from "../../kube/types";
import { Age, StatusBadge } from "../../ui/basics";
import type { Column } from "../../ui/DataTable";
import { useLinks } from "../cluster/links";

export function NameLink({ resource, object }: { resource: string; object: KubeObject }) {
  return <Link {...useLinks().object(resource, object.metadata)}>{object.metadata.name}</Link>;
}

export function ObjectState({ resource, object }: { resource: string; object: AnyObject }) {
  const status = objectStatus(resource, object);
  return status && <StatusBadge of={status} />;
}

export const nameColumn = (resource: string): Column<AnyObject> => ({
  title: "Name",
  value: (object) => object.metadata.name,
  cell: (object) => <NameLink resource={resource} object={object} />,
});

export const namespaceColumn: Column<AnyObject> = {
  title: "Namespace",
  value: (object) => object.metadata.namespace ?? "",
};

export const stateColumn = (resource: string): Column<AnyObject> => ({
  title: "Status",
  value: (object) => objectStatus(resource, object)?.text ?? "",
  cell: (object) => <ObjectState resource={resource} object={object} />,
});

export function ageColumn<T>(time: (row: T) => string | undefined, title = "Age"): Column<T> {
  return {
    title,
    value: (row) => -Date.parse(time(row) ?? "") || 0,
    cell: (row) => <Age of={time(row)} />,
  };
}

export const createdColumn = ageColumn<AnyObject>((object) => object.metadata.creationTimestamp);

/** Returns an object's labels as text for a table's filter. */
export const labelText = ({ metadata }: KubeObject) =>
  Object.entries(metadata.labels ?? {})
    .map(([key, value]) => `${key}=${value}`)
    .join(" ");

/** Sorts like kubectl. A watch appends new objects at the end. */
export function compareNames({ metadata: a }: KubeObject, { metadata: b }: KubeObject): number {
  const [first, second] = a.namespace === b.namespace ? [a.name, b.name] : [a.namespace ?? "", b.namespace ?? ""];
  return first < second ? -1 : Number(first > second);
}
