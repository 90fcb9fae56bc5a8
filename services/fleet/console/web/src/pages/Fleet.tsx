import { useQuery } from "@tanstack/react-query";
import { Link } from "@tanstack/react-router";
import type { ReactNode } from "react";
import * as calls from "../api/calls";
import { asApiError } from "../api/http";
import { organizationsQuery, queryClient } from "../router";
import { useIdentity } from "../session";
import { Age, Button, Card, Empty, Loading, ProblemNote, Table, TextField } from "../ui/basics";
import { FormDialog, showToast } from "../ui/overlays";
import { NotAllowed } from "./Failed";
import { FleetHealth } from "./FleetHealth";
import { MaintenanceCards } from "./FleetMaintenance";
import { FleetShards } from "./FleetShards";
import { FleetTokens } from "./FleetTokens";
import { SLUG, SLUG_HINT } from "./NewCluster";

/** Shows the fleet's health, members and organizations to operators. Users without an organization are told how to join one. */
export function Fleet() {
  const { operator, memberships } = useIdentity();
  if (!operator && memberships.length > 0) return <NotAllowed requiredRole="operator" />;
  if (!operator) {
    return (
      <main id="content" className="narrow">
        <Empty title="You are not a member of any organization">
          <p>Ask an organization admin to add your email address as a member.</p>
        </Empty>
      </main>
    );
  }
  return (
    <FleetLayout>
      <FleetHealth />
      <FleetTokens />
      <FleetShards />
      <Organizations />
    </FleetLayout>
  );
}

export function FleetMaintenance() {
  if (!useIdentity().operator) return <NotAllowed requiredRole="operator" />;
  return (
    <FleetLayout>
      <MaintenanceCards />
    </FleetLayout>
  );
}

function FleetLayout({ children }: { children: ReactNode }) {
  return (
    <main id="content">
      <h1>Fleet</h1>
      <nav className="tabs" aria-label="Pages of the fleet">
        <Link to="/fleet" activeOptions={{ exact: true }}>
          Overview
        </Link>
        <Link to="/fleet/maintenance">Maintenance</Link>
      </nav>
      {children}
    </main>
  );
}

function Organizations() {
  const organizations = useQuery(organizationsQuery);
  return (
    <Card
      title="Organizations"
      actions={
        <FormDialog
          title="Create an organization"
          trigger={<Button icon="plus">Create organization</Button>}
          submit="Create"
          onSubmit={async (form) => {
            const created = await calls.createOrganization(String(form.get("name")).trim());
            await queryClient.invalidateQueries({ queryKey: organizationsQuery.queryKey });
            showToast("Organization created", `Add its first admin on the Members page of ${created.name}.`);
          }}
        >
          <TextField label="Name" name="name" required autoFocus pattern={SLUG} maxLength={40} hint={SLUG_HINT} title={SLUG_HINT} />
        </FormDialog>
      }
    >
      {organizations.isPending && <Loading label="organizations" />}
      {organizations.error && <ProblemNote error={asApiError(organizations.error)} />}
      {organizations.data?.length === 0 && <Empty title="No organizations yet" />}
      {organizations.data && organizations.data.length > 0 && (
        <Table label="Organizations" head={["Name", "Age"]}>
          {organizations.data.map((one) => (
            <tr key={one.id}>
              <th scope="row">
                <Link to="/o/$org/clusters" params={{ org: one.name }}>
                  {one.name}
                </Link>
              </th>
              <td>
                <Age of={one.created_at} />
              </td>
            </tr>
          ))}
        </Table>
      )}
    </Card>
  );
}
