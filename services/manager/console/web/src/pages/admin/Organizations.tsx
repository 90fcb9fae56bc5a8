/** All organizations of the fleet. */

import { useNavigate } from "@tanstack/react-router";
import * as calls from "../../api/calls";
import type { OrganizationSummary } from "../../api/types";
import { useRights } from "../../rights";
import { organizationsQuery, queryClient } from "../../router";
import { Badge, Button, Empty } from "../../ui/basics";
import type { Column } from "../../ui/DataTable";
import { EditDialog } from "../../ui/EditDialog";
import { Heading } from "../../ui/layout";
import { showToast } from "../../ui/overlays";
import { formatTime } from "../../ui/units";
import { nameField } from "../commonFields";
import { CustomerLink } from "./pageLinks";
import { PagedTable } from "./PagedTable";

const columns: readonly Column<OrganizationSummary>[] = [
  {
    title: "Name",
    value: ({ organization }) => organization.name,
    cell: ({ organization }) => <CustomerLink name={organization.name} />,
  },
  {
    title: "State",
    value: ({ subscription }) => (subscription.suspended ? "suspended" : "active"),
    cell: ({ subscription }) =>
      subscription.suspended ? <Badge tone="bad">suspended</Badge> : <Badge tone="good">active</Badge>,
  },
  { title: "Plan", value: ({ subscription }) => subscription.plan ?? "" },
  { title: "Clusters", value: ({ clusters }) => clusters },
  {
    title: "Created",
    value: ({ organization }) => Date.parse(organization.created_at),
    cell: ({ organization }) => formatTime(organization.created_at),
  },
];

export default function Organizations() {
  const navigate = useNavigate();
  const { can } = useRights();
  const create = async (_: object, { name }: { name: string }) => {
    await calls.createOrganization(name);
    await queryClient.invalidateQueries({ queryKey: organizationsQuery.queryKey });
    showToast("Organization created", "Now invite its first admin.");
    await navigate({ to: "/o/$org/$tab", params: { org: name, tab: "members" } });
  };
  const trigger = (
    <Button variant="primary" icon="plus">
      Create organization
    </Button>
  );
  return (
    <>
      <Heading
        title="Organizations"
        actions={
          can("create_organization") && (
            <EditDialog
              title="Create an organization"
              trigger={trigger}
              submit="Create"
              fields={[nameField]}
              object={{ name: "" }}
              onSave={create}
            />
          )
        }
      />
      <PagedTable
        label="Organizations"
        path="/fleet/organizations"
        columns={columns}
        id={({ organization }) => organization.id}
        empty={<Empty title="No organizations yet">Each tenant has one, with its own people, clusters and bill.</Empty>}
      />
    </>
  );
}
