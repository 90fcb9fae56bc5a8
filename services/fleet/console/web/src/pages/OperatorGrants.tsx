/** The grants with which operators enter an organization's clusters. */

import { request } from "../api/http";
import type { OperatorGrant } from "../api/types";
import { useIdentity } from "../session";
import { Button } from "../ui/basics";
import type { FieldSpec } from "../ui/fields";
import { ConfirmDialog } from "../ui/overlays";
import { refreshResources, ResourceTable } from "./Resource";

const fields: readonly FieldSpec[] = [
  { name: "cluster", label: "Cluster", hint: "Its name or ID.", required: true },
  { name: "reason", label: "Reason", hint: "The organization's members see this.", required: true },
  { name: "expires_in_seconds", label: "Lifetime in seconds", hint: "At most 43200. The default is 3600.", type: "number" },
];

const localTime = (time: string) => new Date(time).toLocaleString();
const isOpen = (grant: OperatorGrant) => !grant.revoked_by && Date.parse(grant.expires_at) > Date.now();

function stateOf(grant: OperatorGrant): string {
  if (grant.revoked_by) return `Revoked by ${grant.revoked_by}`;
  const end = localTime(grant.expires_at);
  if (!isOpen(grant)) return `Expired ${end}`;
  if (grant.pending) return `Needs approval, ends ${end}`;
  return grant.approved_by ? `Approved by ${grant.approved_by}, active until ${end}` : `Active until ${end}`;
}

export default function OperatorGrants({ path }: { path: string }) {
  const { operator } = useIdentity();
  const decide = async (grant: OperatorGrant, action: "approve" | "revoke") => {
    await request(`${path}/operator-grants/${grant.id}/${action}`, { method: "POST" });
    await refreshResources();
  };
  return (
    <ResourceTable<OperatorGrant>
      title="Operator grants"
      noun="grant"
      path={`${path}/operator-grants`}
      id={(grant) => grant.id}
      columns={[
        ["Created", (grant) => localTime(grant.created_at)],
        ["Operator", (grant) => grant.operator],
        ["Cluster", (grant) => grant.cluster ?? "Whole organization"],
        ["Reason", (grant) => grant.reason],
        ["State", stateOf],
      ]}
      fields={operator ? fields : undefined}
      actions={(grant) =>
        isOpen(grant) && (
          <>
            {grant.pending && !operator && (
              <ConfirmDialog
                title={`Approve the grant of ${grant.operator}?`}
                trigger={<Button variant="quiet">Approve</Button>}
                confirm="Approve"
                onConfirm={() => decide(grant, "approve")}
              >
                The operator can read and change everything in {grant.cluster ? `the cluster ${grant.cluster}` : "all clusters"} until{" "}
                {localTime(grant.expires_at)}.
              </ConfirmDialog>
            )}
            <ConfirmDialog
              title={`Revoke the grant of ${grant.operator}?`}
              trigger={<Button variant="quiet">Revoke</Button>}
              confirm="Revoke"
              onConfirm={() => decide(grant, "revoke")}
            >
              {grant.pending ? "The grant can no longer be approved." : "The operator's credentials for this organization's clusters stop working."}
            </ConfirmDialog>
          </>
        )
      }
    />
  );
}
