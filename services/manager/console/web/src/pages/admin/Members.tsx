/** The managers, cells, gateways, edges and cloud providers of the fleet. */

import * as calls from "../../api/calls";
import type { FleetMember, FleetStatus } from "../../api/types";
import { useRights } from "../../rights";
import { Badge, Button, Table } from "../../ui/basics";
import { ConfirmDialog } from "../../ui/overlays";
import { formatTime } from "../../ui/units";
import { Polled, refreshFleet } from "../Polled";

export default function Members() {
  return (
    <Polled label="the fleet's status" load={calls.fleetStatus}>
      {(status) => <MemberTable status={status} />}
    </Polled>
  );
}

function MemberTable({ status }: { status: FleetStatus }) {
  const { can } = useRights();
  return (
    <Table label="Fleet members" head={["Name", "Role", "Zone", "Host", "State", "Version", "Certificate expires", ""]}>
      {status.members.map((member) => (
        <tr key={member.id}>
          <th scope="row">{member.name}</th>
          <td>{member.dedicated ? "dedicated cell" : member.role}</td>
          <td>{member.zone}</td>
          <td>{member.host}</td>
          <td>
            <Badge tone={member.online ? "good" : "bad"}>{member.online ? "online" : "offline"}</Badge>{" "}
            {member.unconfined && <Badge tone="bad">not confined</Badge>}
          </td>
          <td>{member.build.version}</td>
          <td>{formatTime(member.certificate_expires_at)}</td>
          <td className="row-actions">{can("remove_fleet_member") && <RemoveMember member={member} />}</td>
        </tr>
      ))}
    </Table>
  );
}

function RemoveMember({ member: { id, role, name } }: { member: FleetMember }) {
  return (
    <ConfirmDialog
      title={`Remove the ${role} ${name}?`}
      trigger={
        <Button variant="quiet" icon="trash" aria-label={`Remove the ${role} ${name}`}>
          Remove
        </Button>
      }
      confirm="Remove"
      typed={name}
      onConfirm={async () => {
        await calls.removeFleetMember(id);
        await refreshFleet();
      }}
    >
      The fleet refuses this member from now on, and its process exits. This cannot be undone: to use the machine again,
      join with an empty data directory.
      {role === "cell" && " Drain the cell first, or mark it as lost."}
      {role === "manager" && " Stop the manager first."}
    </ConfirmDialog>
  );
}
