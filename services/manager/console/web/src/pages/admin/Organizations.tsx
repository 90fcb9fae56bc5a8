/** All organizations of the fleet. */

import { useQuery } from "@tanstack/react-query";
import { Link, useNavigate } from "@tanstack/react-router";
import * as calls from "../../api/calls";
import type { Organization } from "../../api/types";
import { organizationsQuery, queryClient } from "../../router";
import { Button, Empty } from "../../ui/basics";
import { type Column, DataTable } from "../../ui/DataTable";
import { EditDialog } from "../../ui/EditDialog";
import { Heading, Loaded } from "../../ui/layout";
import { showToast } from "../../ui/overlays";
import { formatTime } from "../../ui/units";
import { nameField } from "../commonFields";

const pageLink = (org: string, tab: string, text: string) => (
  <Link to="/o/$org/$tab" params={{ org, tab }}>
    {text}
  </Link>
);

const columns: readonly Column<Organization>[] = [
  { title: "Name", width: 12, value: ({ name }) => name, cell: ({ name }) => pageLink(name, "clusters", name) },
  {
    title: "Created",
    width: 13,
    value: ({ created_at }) => Date.parse(created_at),
    cell: ({ created_at }) => formatTime(created_at),
  },
  { title: "", cell: ({ name }) => pageLink(name, "plan", "Plan and suspension") },
];

export default function Organizations() {
  const navigate = useNavigate();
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
          <EditDialog
            title="Create an organization"
            trigger={trigger}
            submit="Create"
            fields={[nameField]}
            object={{ name: "" }}
            onSave={create}
          />
        }
      />
      <Loaded query={useQuery(organizationsQuery)} label="organizations">
        {(rows) => (
          <DataTable
            label="Organizations"
            rows={rows}
            columns={columns}
            id={({ id }) => id}
            filterParam="q"
            empty={
              <Empty title="No organizations yet">Each tenant has one, with its own people, clusters and bill.</Empty>
            }
          />
        )}
      </Loaded>
    </>
  );
}
