/** An organization's plan, its limits and a cost estimate. An operator can also change the plan and suspend it. */

import { useQuery } from "@tanstack/react-query";
import { useState } from "react";
import { request } from "../api/http";
import type { CostEstimate, OrganizationQuota, Subscription } from "../api/types";
import { useIdentity } from "../session";
import { Button, Card, Form, Note } from "../ui/basics";
import { type FieldSpec, readPatch } from "../ui/fields";
import { Meter } from "../ui/layout";
import { useSubmit } from "../ui/submit";
import { Fields, ResourceForm, ResourceTable } from "./Resource";

const subscriptionFields: readonly FieldSpec[] = [
  { name: "plan", label: "Plan", hint: "The plans sign-up and unlimited are built in.", required: true },
  { name: "suspended", label: "Suspended", hint: "Its clusters are hibernated, and it can only read and delete.", type: "boolean" },
  { name: "suspension_reason", label: "Reason for the suspension" },
];

const estimateFields: readonly FieldSpec[] = [
  { name: "size", label: "Machines", type: "number" },
  { name: "machine_type", label: "Machine type", hint: "If empty, the provider's default applies." },
  { name: "load_balancers", label: "Load balancers", type: "number" },
  { name: "volume_gib", label: "Volumes in GiB", type: "number" },
  { name: "backup_gib", label: "Backups in GiB", type: "number" },
];

function Estimate({ path }: { path: string }) {
  const [estimate, setEstimate] = useState<CostEstimate>();
  const form = useSubmit(async (values) => {
    const { size, machine_type, ...rest } = readPatch(values, estimateFields, undefined);
    const body = { ...rest, node_pools: [{ size: size ?? 0, machine_type: machine_type ?? "" }] };
    setEstimate(await request<CostEstimate>(`${path}/estimates`, { method: "POST", body }));
  });
  const submit = (
    <Button type="submit" busy={form.busy}>
      Estimate
    </Button>
  );
  return (
    <Card title="Cost of a new cluster">
      <Form form={form} buttons={submit}>
        <Fields fields={estimateFields} />
      </Form>
      {estimate && (
        <Note>
          {estimate.total.toFixed(2)} {estimate.currency} per month, if the cluster is always active.
        </Note>
      )}
    </Card>
  );
}

export default function Quotas({ path }: { path: string }) {
  const { operator } = useIdentity();
  const url = `${path}/subscription`;
  const { data } = useQuery({ queryKey: ["resource", url], queryFn: () => request<Subscription>(url), refetchOnWindowFocus: false });
  return (
    <>
      {data?.suspended && <Note tone="bad">This organization is suspended. {data.suspension_reason}</Note>}
      <ResourceTable<OrganizationQuota>
        title={data?.plan ? `Limits of the plan ${data.plan}` : "Limits"}
        noun="limit"
        path={`${path}/quotas`}
        id={(quota) => quota.name}
        columns={[
          ["Name", (quota) => quota.name],
          ["Used", (quota) => quota.used ?? "-"],
          ["Limit", (quota) => quota.limit ?? "None"],
          ["Share", ({ name, used, limit }) => typeof used === "number" && typeof limit === "number" && <Meter label={`Used share of ${name}`} used={used} limit={limit} />],
        ]}
      />
      {operator && <ResourceForm title="Subscription" path={url} fields={subscriptionFields} />}
      <Estimate path={path} />
    </>
  );
}
