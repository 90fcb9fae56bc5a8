/** The clusters of the whole fleet, of one cell or of one organization, each with its state and the reason for it. */

import { Link } from "@tanstack/react-router";
import type { Cluster } from "../../api/types";
import { Age, Empty } from "../../ui/basics";
import type { Column } from "../../ui/DataTable";
import { HealthBadge } from "../cluster/HealthBadge";
import { CustomerLink } from "./pageLinks";
import { PagedTable } from "./PagedTable";

const columns: readonly Column<Cluster>[] = [
  {
    title: "Name",
    value: ({ name }) => name,
    cell: ({ organization, name, retention }) =>
      retention ? (
        name
      ) : (
        <Link to="/o/$org/clusters/$cluster" params={{ org: organization, cluster: name }}>
          {name}
        </Link>
      ),
  },
  {
    title: "Organization",
    value: ({ organization }) => organization,
    cell: ({ organization }) => <CustomerLink name={organization} />,
  },
  { title: "State", value: ({ health }) => health?.state ?? "", cell: ({ health }) => <HealthBadge health={health} /> },
  { title: "Reason", value: ({ health }) => health?.message ?? "" },
  { title: "Version", value: ({ kubernetes_version }) => kubernetes_version },
  {
    title: "Age",
    value: ({ created_at }) => -Date.parse(created_at),
    cell: ({ created_at }) => <Age of={created_at} />,
  },
];
const withoutOrganization = columns.filter(({ title }) => title !== "Organization");

/** `path` is the REST path of a list of clusters. */
export function ClusterTable({ path, isOfOneOrganization }: { path: string; isOfOneOrganization?: boolean }) {
  return (
    <PagedTable
      label="Clusters"
      path={path}
      columns={isOfOneOrganization ? withoutOrganization : columns}
      id={({ id }) => id}
      empty={<Empty title="No clusters" />}
    />
  );
}

export default function Clusters({ path }: { path: string }) {
  return <ClusterTable path={`${path}/clusters`} />;
}
