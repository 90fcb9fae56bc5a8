import { useQuery } from "@tanstack/react-query";
import { useParams } from "@tanstack/react-router";
import { useState } from "react";
import * as calls from "../api/calls";
import { asApiError } from "../api/http";
import type { Member, Role } from "../api/types";
import { queryClient } from "../router";
import { roles, useIdentity, usePermissions } from "../session";
import { Age, Badge, Button, CopyBlock, Empty, Loading, Note, ProblemNote, SelectField, Table, TextField } from "../ui/basics";
import { NotAllowed } from "./Failed";
import { ConfirmDialog, FormDialog, showToast, showErrorToast } from "../ui/overlays";

export function Members() {
  const { org } = useParams({ from: "/app/o/$org/members" });
  return usePermissions(org).admin ? <MemberList org={org} /> : <NotAllowed requiredRole="admin" />;
}

function MemberList({ org }: { org: string }) {
  const me = useIdentity().user?.id;
  const key = ["members", org];
  const members = useQuery({ queryKey: key, queryFn: () => calls.members(org) });
  const [invited, setInvited] = useState<Member>();
  const [filter, setFilter] = useState("");
  const shown = members.data?.filter(({ user, role }) => `${user.name} ${user.email} ${role}`.toLowerCase().includes(filter.trim().toLowerCase()));
  const refresh = () => queryClient.invalidateQueries({ queryKey: key });

  const change = async (member: Member, role: Role) => {
    try {
      await calls.changeMember(org, member.user.id, role);
      showToast("Role changed", `${member.user.email} now has the ${role} role.`);
    } catch (thrown) {
      showErrorToast(thrown);
    }
    await refresh();
  };

  return (
    <main id="content">
      <div className="page-head">
        <h1>Members</h1>
        <FormDialog
          title={`Add a member to ${org}`}
          trigger={
            <Button variant="primary" icon="plus">
              Add member
            </Button>
          }
          submit="Add"
          onSubmit={async (form) => {
            const role = String(form.get("role")) as Role;
            const member = await calls.addMember(org, String(form.get("email")).trim(), role);
            setInvited(member.invitation ? member : undefined);
            if (!member.invitation) showToast("Invitation sent", `The link was sent to ${member.user.email}. It expires in seven days.`);
            await refresh();
          }}
        >
          <TextField label="Email" name="email" type="email" required autoFocus />
          <SelectField label="Role" name="role" options={roles} defaultValue="developer" />
        </FormDialog>
      </div>
      {invited?.invitation && (
        <Note tone="good">
          <strong>Send {invited.user.email} this link.</strong>
          <p>The link can be used once and expires in seven days. It will not be shown again.</p>
          <CopyBlock secret label="the invitation" text={`${location.origin}/accept#${invited.invitation}`} />
        </Note>
      )}
      {members.isPending && <Loading label="members" />}
      {members.error && <ProblemNote error={asApiError(members.error)} />}
      <div className="toolbar">
        <input type="search" aria-label="Filter members" placeholder="Filter by name, email or role" value={filter} onChange={(event) => setFilter(event.target.value)} />
      </div>
      {shown?.length === 0 && (filter ? <Empty title="No member matches the filter">Change or clear the filter.</Empty> : <Empty title="No members yet">Invite the first one with "Add member".</Empty>)}
      {shown && shown.length > 0 && (
        <Table label="Members" head={["Name", "Email", "Role", "Age", ""]}>
          {shown.map((member) => (
            <tr key={member.user.id}>
              <th scope="row">
                {member.user.name || <span className="quiet-text">no name yet</span>}
                {member.invited && <Badge tone="busy">invited</Badge>}
                {member.second_factor && <Badge tone="good">second factor</Badge>}
                {member.user.id === me && <span className="quiet-text"> (you)</span>}
              </th>
              <td>{member.user.email}</td>
              <td>
                <select
                  aria-label={`Role of ${member.user.email}`}
                  value={member.role}
                  onChange={(event) => void change(member, event.target.value as Role)}
                >
                  {roles.map(({ value }) => (
                    <option key={value}>{value}</option>
                  ))}
                </select>
              </td>
              <td>
                <Age of={member.created_at} />
              </td>
              <td className="row-actions">
                <ConfirmDialog
                  title={`Remove ${member.user.email}?`}
                  trigger={
                    <Button variant="quiet" icon="trash" aria-label={`Remove ${member.user.email}`}>
                      Remove
                    </Button>
                  }
                  confirm="Remove"
                  onConfirm={async () => {
                    await calls.removeMember(org, member.user.id);
                    await refresh();
                  }}
                >
                  The member loses access to this organization immediately. Their kubeconfigs and API tokens stop working.
                </ConfirmDialog>
              </td>
            </tr>
          ))}
        </Table>
      )}
    </main>
  );
}
