/** The changes of one object, and its diff between any two moments. */

import { useState } from "react";
import { useKube } from "../../kube/hooks";
import type { AnyObject } from "../../kube/types";
import { useRights } from "../../rights";
import { Button, Card, Empty, Form, TextField } from "../../ui/basics";
import { Checkbox, SelectField } from "../../ui/controls";
import { ObjectDiff } from "../../ui/lazy";
import { useSearchParam } from "../../ui/search";
import { useSubmit } from "../../ui/submit";
import { formatTime } from "../../ui/units";
import { useCluster } from "../cluster/context";
import type { ObjectProps } from "../resources/views";
import type { Change, ObjectId } from "./changes";
import { readObject, revisionAt, useChanges } from "./past";
import { RefreshButton, Timeline } from "./Timeline";

export default function ObjectHistory({ resource, object: { metadata } }: ObjectProps) {
  const [system, setSystem] = useSearchParam("system");
  const id = { resource: resource.id, namespace: metadata.namespace ?? null, name: metadata.name };
  // Reload after an edit, but not after each status update.
  const query = useChanges(
    { ...id, namespace: metadata.namespace, system },
    String(metadata.generation ?? (resource.subresources.includes("status") ? "" : metadata.resourceVersion)),
  );
  return (
    <>
      <div className="toolbar">
        <Checkbox
          label="Include status updates"
          checked={system === "true"}
          onChange={(checked) => setSystem(checked ? "true" : "")}
        />
        <RefreshButton query={query} />
      </div>
      <div className="stack">
        <Timeline
          query={query}
          empty={<Empty title="No changes">This object has not been edited since the history began.</Empty>}
        />
        {query.data?.pages[0]?.oldest && <Compare id={id} changes={query.data.pages.flatMap((page) => page.items)} />}
      </div>
    </>
  );
}

function Compare({ id, changes }: { id: ObjectId; changes: readonly Change[] }) {
  const [kube, { org, cluster }] = [useKube(), useCluster()];
  const [versions, setVersions] = useState<{ before: AnyObject | undefined; after: AnyObject | undefined }>();
  const form = useSubmit(async (values) => {
    const read = async (field: string) => {
      const moment = String(values.get(field));
      const revision =
        moment === "time"
          ? await revisionAt(`/organizations/${org}/clusters/${cluster.id}`, String(values.get(`${field}-time`)))
          : moment;
      return await readObject(kube.at(revision === "now" ? undefined : revision), id);
    };
    setVersions({ before: await read("From"), after: await read("To") });
  });
  const submit = (
    <Button type="submit" busy={form.busy}>
      Compare
    </Button>
  );
  const oldest = changes.at(-1);
  return (
    <Card title="Compare two moments">
      <div className="stack">
        <Form form={form} buttons={submit}>
          <div className="history-filters">
            <Moment label="From" changes={changes} initial={oldest ? String(oldest.revision) : "time"} />
            <Moment label="To" changes={changes} initial="now" />
          </div>
        </Form>
        {versions && <ObjectDiff label="Differences between the two moments" {...versions} />}
      </div>
    </Card>
  );
}

/** Selects the present, the state after a change, or a time. */
function Moment({ label, changes, initial }: { label: string; changes: readonly Change[]; initial: string }) {
  const mayResolveTime = useRights().can("get_restore_point");
  const [value, setValue] = useState(initial === "time" && !mayResolveTime ? "now" : initial);
  const options = [
    { value: "now", text: "Now" },
    ...changes.map(({ revision, time, type }) => ({
      value: String(revision),
      text: `${formatTime(time, "seconds")}, ${type} (revision ${revision})`,
    })),
    ...(mayResolveTime ? [{ value: "time", text: "Another time" }] : []),
  ];
  return (
    <>
      <SelectField label={label} name={label} options={options} value={value} onChange={setValue} />
      {value === "time" && (
        <TextField label={`${label} time`} name={`${label}-time`} type="datetime-local" step={1} required />
      )}
    </>
  );
}
