/** The timeline of a cluster. Its filters are in the URL. */

import { Link, useNavigate } from "@tanstack/react-router";
import { useEffect, useState } from "react";
import { useDiscovery } from "../../kube/hooks";
import { pluralTitle } from "../../kube/resources";
import { useRights } from "../../rights";
import { Button, Empty, TextField } from "../../ui/basics";
import { Checkbox, SelectField } from "../../ui/controls";
import { Heading } from "../../ui/layout";
import { FormDialog } from "../../ui/overlays";
import { SearchField } from "../../ui/pickers";
import { useSearchParam } from "../../ui/search";
import { capitalized, localInput } from "../../ui/units";
import { useLinks } from "../cluster/links";
import { NamespaceSelect, useNamespace } from "../cluster/NamespaceSelect";
import { revisionAt, useChanges } from "./past";
import { RefreshButton, Timeline } from "./Timeline";

/** Each search replays the backup, so wait until the user stops typing. */
const TYPING_DELAY_MS = 400;
const types = [
  { value: "", text: "All" },
  ...["created", "updated", "deleted"].map((value) => ({ value, text: capitalized(value) })),
];

export default function History({ path }: { path: string }) {
  const [links, navigate] = [useLinks(), useNavigate()];
  const [[resource, setResource], [type, setType], [system, setSystem]] = [
    useSearchParam("resource"),
    useSearchParam("type"),
    useSearchParam("system"),
  ];
  const [namespace, [name], [since], [until]] = [
    useNamespace() ?? "",
    useSearchParam("name"),
    useSearchParam("since"),
    useSearchParam("until"),
  ];
  const query = useChanges({ resource, namespace, name, type, since, until, system });
  // Events and leases have no history.
  const known = (useDiscovery().data ?? []).filter(
    (one) =>
      one.verbs.includes("watch") && !["events", "events.events.k8s.io", "leases.coordination.k8s.io"].includes(one.id),
  );
  const resources = known
    .map((one) => ({ value: one.id, text: one.group ? `${pluralTitle(one)} (${one.group})` : pluralTitle(one) }))
    .sort((a, b) => a.text.localeCompare(b.text));
  if (resource && !known.some((one) => one.id === resource)) resources.push({ value: resource, text: resource });
  const browse = (
    <FormDialog
      title="Browse the cluster as it was"
      trigger={<Button icon="clock">Browse the cluster as it was</Button>}
      submit="Browse"
      onSubmit={async (form) =>
        await navigate(links.tab("types", { at: String(await revisionAt(path, String(form.get("time")))) }))
      }
    >
      <TextField
        label="Time"
        name="time"
        type="datetime-local"
        step={1}
        required
        hint="In your time zone. All resource pages then show that moment, read-only."
      />
    </FormDialog>
  );
  const actions = (
    <>
      <RefreshButton query={query} />
      {useRights().can("get_restore_point") && browse}
    </>
  );
  const empty = (
    <Empty title="No changes match">
      <p>Changes appear here when an object is created, edited or deleted.</p>
      <Link {...links.tab("history", { namespace: undefined, system: "true" })} className="button">
        Show all changes
      </Link>
    </Empty>
  );
  return (
    <>
      <Heading title="History" actions={actions} />
      <div className="history-filters">
        <SearchField
          label="Resource"
          value={resource}
          options={[{ value: "", text: "All" }, ...resources]}
          onChange={setResource}
        />
        <TypedFilter label="Exact name" parameter="name" />
        <SelectField label="Change" value={type} options={types} onChange={setType} />
        <TypedFilter label="Since" parameter="since" isTime />
        <TypedFilter label="Until" parameter="until" isTime />
      </div>
      <div className="toolbar">
        <NamespaceSelect />
        <Checkbox
          label="Include status updates and controllers' objects"
          checked={system === "true"}
          onChange={(checked) => setSystem(checked ? "true" : "")}
        />
      </div>
      <Timeline query={query} empty={empty} />
    </>
  );
}

function TypedFilter({ label, parameter, isTime }: { label: string; parameter: string; isTime?: boolean }) {
  const [saved, save] = useSearchParam(parameter);
  const [typed, setTyped] = useState<string>();
  const toParameter = (text: string) => (isTime ? (new Date(text).toJSON() ?? "") : text.trim());
  // biome-ignore lint/correctness/useExhaustiveDependencies: Only typing restarts the delay.
  useEffect(() => {
    if (typed === undefined) return;
    const timer = setTimeout(() => save(toParameter(typed)), TYPING_DELAY_MS);
    return () => clearTimeout(timer);
  }, [typed]);
  // A link can change the filter too.
  // biome-ignore lint/correctness/useExhaustiveDependencies: Running on every render would discard the typed text.
  useEffect(() => setTyped((text) => (text !== undefined && toParameter(text) === saved ? text : undefined)), [saved]);
  const value = typed ?? (isTime ? localInput(saved).slice(0, 16) : saved);
  return (
    <TextField
      label={label}
      type={isTime ? "datetime-local" : "search"}
      value={value}
      onChange={(event) => setTyped(event.target.value)}
    />
  );
}
