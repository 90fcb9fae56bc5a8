/** The fleet's plans and prices, and the sign-ups that wait for approval, for operators. */

import type { BillingPlan } from "../api/types";
import type { FieldSpec } from "../ui/fields";
import { PendingSignUps } from "./PendingSignUps";
import { ResourceForm, ResourceTable } from "./Resource";

const number = (name: string, label: string): FieldSpec => ({ name, label, type: "number" });
/** A number input accepts only whole numbers. */
const price = (name: string, label: string): FieldSpec => ({ name, label, type: "decimal" });

const planFields: readonly FieldSpec[] = [
  { name: "name", label: "Name", hint: "An empty limit does not apply.", required: true, fixed: true },
  { name: "shard", label: "Shard", hint: "Optional. An organization moves there when it gets this plan." },
  number("limits.clusters", "Clusters"),
  number("limits.replicas", "Replicas"),
  number("limits.memory_mib", "Memory in MiB"),
  number("limits.storage_mib", "Storage in MiB"),
  number("limits.backup_mib", "Backups in MiB"),
  number("limits.machines", "Machines"),
  number("limits.vcpus", "vCPUs"),
  number("limits.load_balancers", "Load balancers"),
  number("limits.volume_gib", "Volumes and snapshots in GiB"),
  number("limits.requests_per_minute", "Requests per minute"),
  number("limits.changes_per_hour", "Changes per hour"),
  number("limits.deleted_clusters", "Deleted but not purged"),
  number("limits.dedicated_cells", "Dedicated cells"),
  number("limits.members", "Members"),
  number("limits.api_tokens", "API tokens"),
  number("limits.service_accounts", "Service accounts"),
];

const priceFields: readonly FieldSpec[] = [
  { name: "currency", label: "Currency", hint: "Changes apply to the whole current month and to later months." },
  price("control_plane_active_hour", "Active control plane"),
  price("control_plane_idle_hour", "Idle control plane"),
  price("control_plane_hibernated_hour", "Hibernated control plane"),
  price("machine_hour", "Machine"),
  price("load_balancer_hour", "Load balancer"),
  price("volume_gib_hour", "GiB of volumes"),
  price("snapshot_gib_hour", "GiB of volume snapshots"),
  price("backup_gib_hour", "GiB of backups"),
  { name: "machine_types", label: "Machine types", hint: 'For example: [{"name": "large", "machine_hour": 0.2}]', type: "json" },
];

function describeLimits(plan: BillingPlan): string {
  const limits = Object.entries(plan.limits ?? {}).filter(([, limit]) => limit !== null);
  return limits.map(([name, limit]) => `${name}: ${limit}`).join(", ") || "None";
}

export default function Plans({ path }: { path: string }) {
  return (
    <>
      <PendingSignUps path={`${path}/sign-ups`} />
      <ResourceTable<BillingPlan>
        title="Plans"
        noun="plan"
        path={`${path}/plans`}
        id={(plan) => plan.name}
        columns={[
          ["Name", (plan) => plan.name],
          ["Shard", (plan) => plan.shard ?? "-"],
          ["Limits", (plan) => <span style={{ whiteSpace: "normal" }}>{describeLimits(plan)}</span>],
        ]}
        fields={planFields}
        editable
        deletion="Only a plan that no organization has can be deleted. The plan sign-up then returns to its built-in limits."
      />
      <ResourceForm title="Prices per hour" path={`${path}/prices`} fields={priceFields} />
    </>
  );
}
