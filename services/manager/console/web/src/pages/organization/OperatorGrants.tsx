/** The grants with which operators enter an organization's clusters. */

import { request } from "../../api/http";
import type { OperatorGrant } from "../../api/types";
import { byName, useLive } from "../../live";
import { useRights } from "../../rights";
import { Button } from "../../ui/basics";
import { plainOptions } from "../../ui/controls";
import type { FieldSpec } from "../../ui/fields";
import { ConfirmDialog } from "../../ui/overlays";
import { formatTime, HOUR, MINUTE } from "../../ui/units";
import { refreshResources, ResourceTable } from "../Resource";

const isOpen = (grant: OperatorGrant) => !grant.revoked_by && Date.parse(grant.expires_at) > Date.now();

function stateOf(grant: OperatorGrant): string {
  if (grant.revoked_by) return `Revoked by ${grant.revoked_by}`;
  const end = formatTime(grant.expires_at);
  if (!isOpen(grant)) return `Expired ${end}`;
  if (grant.pending) return `Needs approval, ends ${end}`;
  return grant.approved_by ? `Approved by ${grant.approved_by}, active until ${end}` : `Active until ${end}`;
}

export default function OperatorGrants({ path }: { path: string }) {
  const { org, can } = useRights();
  const operator = can("create_operator_grant");
  const clusters = plainOptions(byName(useLive(org).shown.clusters).map(({ name }) => name));
  const fields: FieldSpec[] = [
    {
      name: "cluster",
      label: "Cluster",
      type: "search",
      options: clusters,
      empty: "The whole organization",
      hint: "The whole organization includes its members and tokens.",
    },
    {
      name: "grantee",
      label: "Support engineer",
      rules: { type: "email" },
      hint: "The email address of a person with the support role, who gets read-only access instead of you.",
    },
    { name: "reason", label: "Reason", hint: "The organization's members see this.", required: true },
    {
      name: "expires_in_seconds",
      label: "Expires after",
      type: "duration",
      presets: [15 * MINUTE, 4 * HOUR, 12 * HOUR],
      default: HOUR,
    },
  ];
  const decide = async (grant: OperatorGrant, action: "approve" | "revoke") => {
    await request(`${path}/operator-grants/${grant.id}/${action}`, { method: "POST" });
    await refreshResources();
  };
  return (
    <ResourceTable<OperatorGrant>
      isPage
      title="Operator grants"
      description="The operator can enter your clusters only with a grant, which has a reason and an end."
      noun="grant"
      path={`${path}/operator-grants`}
      id={(grant) => grant.id}
      columns={[
        ["Operator", (grant) => (grant.read_only ? `${grant.operator} (read-only)` : grant.operator)],
        ["Created", (grant) => formatTime(grant.created_at)],
        ["Cluster", (grant) => grant.cluster ?? "Whole organization"],
        ["Reason", (grant) => grant.reason],
        ["State", stateOf],
      ]}
      fields={operator ? fields : undefined}
      actions={(grant) =>
        isOpen(grant) && (
          <>
            {grant.pending && can("approve_operator_grant") && (
              <ConfirmDialog
                title={`Approve the grant of ${grant.operator}?`}
                trigger={<Button variant="quiet">Approve</Button>}
                confirm="Approve"
                onConfirm={() => decide(grant, "approve")}
              >
                {grant.read_only
                  ? "This support engineer can see what your viewers see in"
                  : "The operator can read and change everything in"}{" "}
                {grant.cluster ? `the cluster ${grant.cluster}` : "all clusters"} until {formatTime(grant.expires_at)}.
              </ConfirmDialog>
            )}
            <ConfirmDialog
              title={`Revoke the grant of ${grant.operator}?`}
              trigger={<Button variant="quiet">Revoke</Button>}
              confirm="Revoke"
              onConfirm={() => decide(grant, "revoke")}
            >
              {grant.pending
                ? "The grant can no longer be approved."
                : "The operator's credentials for this organization's clusters stop working."}
            </ConfirmDialog>
          </>
        )
      }
    />
  );
}
