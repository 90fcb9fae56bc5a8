/** The fleet's plans and prices. */

import type { BillingPlan, PriceList } from "../../api/types";
import { describeValue, type FieldSpec, valueAt } from "../../ui/fields";
import { nameField } from "../commonFields";
import { useMachineTypes } from "../defaults";
import { LIMITS, priceFields } from "../organization/planFields";
import { ResourceCard, ResourceTable, useResource } from "../Resource";
import { useShardOptions } from "./Shards";

const limitFields = LIMITS.map(
  ([name, label, unit]): FieldSpec => ({
    name: `limits.${name}`,
    label,
    type: "number",
    empty: "No limit",
    ...(unit && { unit }),
  }),
);

function describeLimits(plan: BillingPlan) {
  const limits = limitFields.flatMap((field) =>
    describeValue(field, valueAt(plan, field.name)).map((text) => `${field.label}: ${text}`),
  );
  return limits.length === 0 ? "None" : limits.map((limit) => <div key={limit}>{limit}</div>);
}

const currencyField: FieldSpec = {
  name: "currency",
  label: "Currency",
  hint: "Changes apply to the whole current month and to later months.",
};

export default function Plans({ path }: { path: string }) {
  const shards = useShardOptions();
  const types = useMachineTypes();
  const currency = useResource<PriceList>(`${path}/prices`).data?.currency ?? "";
  const shardField: FieldSpec = {
    name: "shard",
    label: "Shard",
    type: "choice",
    options: shards,
    empty: "Stay in the present one",
    hint: "An organization moves there when it gets this plan.",
    when: () => shards.length > 1,
  };
  return (
    <div className="settings">
      <ResourceTable<BillingPlan>
        title="Plans"
        noun="plan"
        empty="The plans unlimited and sign-up are built in."
        path={`${path}/plans`}
        id={(plan) => plan.name}
        columns={[
          ["Name", (plan) => (plan.shard ? `${plan.name}, in the shard ${plan.shard}` : plan.name)],
          ["Limits", describeLimits],
        ]}
        fields={[nameField, shardField, ...limitFields]}
        editable
        deletion="Only a plan that no organization has can be deleted. The plan sign-up then returns to its built-in limits."
      />
      <ResourceCard
        title="Prices"
        path={`${path}/prices`}
        fields={[currencyField, ...priceFields(currency, types)]}
        editable
      />
    </div>
  );
}
