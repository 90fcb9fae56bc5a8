/** The fleet's plans, their prices, and the export of all charges. */

import { useState } from "react";
import { request } from "../../api/http";
import type { BillingPlan, PriceList } from "../../api/types";
import { Button, Card } from "../../ui/basics";
import { SelectField } from "../../ui/controls";
import { EditDialog } from "../../ui/EditDialog";
import { FieldValues } from "../../ui/FieldInputs";
import { describeValue, type FieldSpec, type Json, valueAt } from "../../ui/fields";
import { DAY, monthsSince } from "../../ui/units";
import { nameField } from "../commonFields";
import { useMachineTypes } from "../defaults";
import { LIMITS, priceFields, scheduledStart, unsetLimit } from "../organization/planFields";
import { ResourceCard, ResourceTable, refreshResources, useResource, useResources } from "../Resource";
import { useShardOptions } from "./Shards";

/** Older usage is deleted. */
const USAGE_RETENTION_MS = 800 * DAY * 1000;

const limitFields = (plan?: string): FieldSpec[] => [
  ...LIMITS.map(
    ([name, label, unit]): FieldSpec => ({
      name: `limits.${name}`,
      label,
      type: "number",
      empty: unsetLimit(name, plan),
      ...(unit && { unit }),
    }),
  ),
  {
    name: "limits.allow_public_links",
    label: "Public links",
    type: "switch",
    hint: "Anyone can open a public link, under your domain. Leave this off for customers whom you do not know.",
  },
];

function describeLimits(plan: BillingPlan) {
  const limits = limitFields().flatMap((field) =>
    describeValue(field, valueAt(plan, field.name)).map((text) => `${field.label}: ${text}`),
  );
  return limits.map((limit) => <div key={limit}>{limit}</div>);
}

const listFields: FieldSpec[] = [
  { name: "currency", label: "Currency", required: true, rules: { pattern: "[A-Z]{3}", title: "A code such as EUR." } },
  {
    name: "start_date",
    label: "Start date",
    rules: { type: "date" },
    empty: "When they were saved",
    hint: "In UTC. With no date or one that has passed, a change applies at once. Past usage keeps its prices.",
  },
];

function describePrices({ prices }: BillingPlan) {
  if (!prices) return "Default prices";
  const start = scheduledStart(prices, new Date());
  return `Own prices in ${prices.currency}${start ? ` from ${start}. Until then, the earlier prices apply.` : ""}`;
}

const describeName = (plan: BillingPlan) => (
  <>
    {plan.shard ? `${plan.name}, in the shard ${plan.shard}` : plan.name}
    <p className="hint">{describePrices(plan)}</p>
  </>
);

/** Edits a plan's own prices, which begin as a copy of `defaults`. */
function EditPrices({ url, plan, defaults }: { url: string; plan: BillingPlan; defaults: PriceList }) {
  const types = useMachineTypes();
  const fields = ({ prices }: BillingPlan): FieldSpec[] => [
    {
      name: "prices",
      label: "Own prices",
      type: "switch",
      on: plan.prices ?? { ...defaults, start_date: null },
      hint: "Without them, the default prices apply.",
    },
    ...(prices ? [...listFields, ...priceFields(prices.currency ?? "", types)] : []).map((field) => ({
      ...field,
      name: `prices.${field.name}`,
    })),
  ];
  const save = async (body: Json) => {
    await request(url, { method: "PATCH", body });
    await refreshResources();
  };
  return (
    <EditDialog
      title={`Prices of the plan ${plan.name}`}
      trigger={
        <Button variant="quiet" icon="edit" aria-label={`Edit the prices of the plan ${plan.name}`}>
          Prices
        </Button>
      }
      fields={fields}
      object={plan}
      reload={() => request(url)}
      onSave={save}
    />
  );
}

/** Shows the prices that a plan has until its scheduled ones start. */
function PresentPrices({ url, start }: { url: string; start: string }) {
  const types = useMachineTypes();
  const plan = useResource<BillingPlan>(`${url}?current=true`).data;
  if (!plan) return null;
  return (
    <Card title={`Present prices of the plan ${plan.name}`} description={`They apply until ${start}.`}>
      {plan.prices ? (
        <FieldValues fields={priceFields(plan.prices.currency ?? "", types)} object={plan.prices} />
      ) : (
        <p>The plan has the default prices.</p>
      )}
    </Card>
  );
}

function ChargesExport({ path }: { path: string }) {
  const months = monthsSince(new Date(Date.now() - USAGE_RETENTION_MS).toISOString());
  const [month, setMonth] = useState(months[0]?.value ?? "");
  return (
    <Card
      title="Charges"
      description="All organizations' charges of one month, as CSV in the FOCUS format, for your billing system."
    >
      <div className="toolbar">
        <SelectField compact label="Month" options={months} value={month} onChange={setMonth} />
        <a className="button" href={`/api/v1${path}/charges/${month}`}>
          Export charges
        </a>
      </div>
    </Card>
  );
}

export default function Plans({ path }: { path: string }) {
  const shards = useShardOptions();
  const types = useMachineTypes();
  const defaults = useResource<PriceList>(`${path}/prices?current=true`).data;
  const latest = useResource<PriceList>(`${path}/prices`).data;
  const plans = useResources<BillingPlan>(`${path}/plans`).data ?? [];
  const start = latest && scheduledStart(latest, new Date());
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
          ["Name", describeName],
          ["Limits", describeLimits],
        ]}
        actions={(plan) =>
          defaults &&
          plan.name !== "unlimited" && <EditPrices url={`${path}/plans/${plan.name}`} plan={plan} defaults={defaults} />
        }
        fields={[nameField, shardField, ...limitFields()]}
        fieldsOf={(plan) => [shardField, ...limitFields(plan.name)]}
        isBuiltIn={(plan) => plan.name === "unlimited"}
        editable
        deletion="Only a plan that no organization has can be deleted. The plan sign-up then returns to its built-in limits."
      />
      {plans.map(({ name, prices }) => {
        const day = prices && scheduledStart(prices, new Date());
        return day && <PresentPrices key={name} url={`${path}/plans/${name}`} start={day} />;
      })}
      {start && defaults && (
        <Card title="Default prices now" description={`They apply until ${start}.`}>
          <FieldValues fields={priceFields(defaults.currency ?? "", types)} object={defaults} />
        </Card>
      )}
      <ResourceCard
        title={start ? `Default prices from ${start}` : "Default prices"}
        description="They apply to every plan that has no prices of its own."
        path={`${path}/prices`}
        fields={[...listFields, ...priceFields(latest?.currency ?? "", types)]}
        editable
      />
      <ChargesExport path={path} />
    </div>
  );
}
