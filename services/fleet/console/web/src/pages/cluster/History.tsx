/** What a cluster's archive holds, and the three ways back: undo a deletion, fork, restore in place. */

import { useQuery } from "@tanstack/react-query";
import { useNavigate } from "@tanstack/react-router";
import { useState } from "react";
import * as calls from "../../api/calls";
import { asApiError } from "../../api/http";
import type { Restored, RestorePoint } from "../../api/types";
import { liveOf } from "../../live";
import { useRights } from "../../session";
import { Button, Card, Empty, Loading, Note, ProblemNote, SelectField, Table, TextField } from "../../ui/basics";
import { FormDialog } from "../../ui/overlays";
import { SLUG, SLUG_HINT } from "../NewCluster";
import { useCluster } from "./context";

/** The archive grows without an event that says so. */
const REFRESH_MS = 5000;
const POINT_HINT = "A revision (any resourceVersion), or a time such as 2026-01-02T15:04:05Z.";

const text = (form: FormData, name: string) => String(form.get(name) ?? "").trim();

export function History() {
  const { org, cluster } = useCluster();
  const { developer } = useRights(org);
  const [done, setDone] = useState<Restored>();
  if (cluster.state !== "ready") return <Empty title="The archive is deleted with its cluster" />;
  return (
    <>
      {done && <Outcome of={done} />}
      <div className="columns">
        <Card title="Restore points">
          <Windows />
        </Card>
        {developer && (
          <div>
            <Undelete onDone={setDone} />
            <Fork />
            <Restore onDone={setDone} />
          </div>
        )}
      </div>
    </>
  );
}

function Windows() {
  const { org, cluster } = useCluster();
  const { data, error } = useQuery({
    queryKey: ["restore-points", cluster.id],
    queryFn: () => calls.restorePoints(org, cluster.id),
    staleTime: 0,
    refetchInterval: REFRESH_MS,
  });
  if (error) return <ProblemNote error={asApiError(error)} />;
  if (!data) return <Loading what="restore points" />;
  return (
    <>
      {data.failing && <Note tone="bad">New changes cannot be archived at the moment.</Note>}
      {data.restoring && <Note tone="busy">A restore is under way.</Note>}
      {data.incomplete && <Note tone="bad">A restore was left half done. Another one mends that.</Note>}
      {data.windows.length === 0 ? (
        <Empty title="Nothing is archived yet" />
      ) : (
        <Table label="Restore points" head={["From", "To"]}>
          {data.windows.map(({ first, last }) => (
            <tr key={`${first.revision} ${first.time}`}>
              <PointCell of={first} />
              <PointCell of={last} />
            </tr>
          ))}
        </Table>
      )}
      <p className="hint">Every revision and time in between can be restored, and so can the last seconds.</p>
    </>
  );
}

/** The time is shown as the forms take it. */
function PointCell({ of }: { of: RestorePoint }) {
  return (
    <td>
      <time title={new Date(of.time).toLocaleString()}>{of.time}</time>
      <div className="quiet-text">revision {of.revision}</div>
    </td>
  );
}

function Outcome({ of }: { of: Restored }) {
  return (
    <Note>
      Restored from revision {of.point.revision}: {of.written} written, {of.deleted} deleted.{" "}
      {of.rbac_withheld > 0 && `${of.rbac_withheld} roles and bindings differed and were left as they are. `}
      Restoring the whole cluster to revision {of.previous_revision} takes this back, but also drops every other change
      made since.
    </Note>
  );
}

type Reports = { onDone: (restored: Restored) => void };

function Undelete({ onDone }: Reports) {
  const { org, cluster } = useCluster();
  return (
    <Card title="Undo a deletion">
      <p>Brings back one namespace or object, with all that it contained or owned.</p>
      <FormDialog
        title="Undo a deletion"
        trigger={<Button>Undelete</Button>}
        submit="Bring back"
        onSubmit={async (form) => {
          const namespace = text(form, "namespace");
          const what = { resource: text(form, "resource"), name: text(form, "name"), ...(namespace && { namespace }) };
          onDone(await calls.undelete(org, cluster.id, what));
        }}
      >
        <TextField
          label="Resource"
          name="resource"
          required
          autoFocus
          hint="Such as namespace or deployment; a custom resource as PLURAL.GROUP."
        />
        <TextField label="Name" name="name" required />
        <TextField label="Namespace" name="namespace" hint="The one that it was in, if any." />
      </FormDialog>
    </Card>
  );
}

function Fork() {
  const { org, cluster } = useCluster();
  const navigate = useNavigate();
  return (
    <Card title="Fork">
      <p>Makes a new cluster of one replica with this one's objects, but without its nodes, tokens and webhooks.</p>
      <FormDialog
        title={`Fork ${cluster.name}`}
        trigger={<Button>Fork cluster</Button>}
        submit="Fork"
        onSubmit={async (form) => {
          const made = await calls.fork(org, { source: cluster.id, name: text(form, "name"), point: text(form, "point") });
          liveOf(org).put({ type: "cluster", value: made.cluster });
          await navigate({ to: "/o/$org/clusters/$cluster", params: { org, cluster: made.cluster.name } });
        }}
      >
        <TextField label="Name" name="name" required autoFocus pattern={SLUG} maxLength={40} title={SLUG_HINT} />
        <TextField label="Revision or time" name="point" required defaultValue="latest" hint={POINT_HINT} />
      </FormDialog>
    </Card>
  );
}

const rbac = [
  { value: "", text: "Stay as they are now" },
  { value: "yes", text: "Go back too, including revoked rights" },
];

function Restore({ onDone }: Reports) {
  const { org, cluster } = useCluster();
  return (
    <Card title="Restore">
      <p>Takes the whole cluster back: what was made since is deleted. Nodes, tokens and keys stay as they are.</p>
      <FormDialog
        title={`Restore ${cluster.name}`}
        trigger={<Button look="danger">Restore cluster</Button>}
        submit="Restore"
        onSubmit={async (form) => {
          const asked = { point: text(form, "point"), with_rbac: form.get("with_rbac") === "yes" };
          onDone(await calls.restore(org, cluster.id, asked));
        }}
      >
        <TextField label="Revision or time" name="point" required autoFocus hint={POINT_HINT} />
        <SelectField label="Roles and bindings" name="with_rbac" options={rbac} />
        <TextField label={`Type ${cluster.name} to go on`} required pattern={cluster.name} title={cluster.name} />
      </FormDialog>
    </Card>
  );
}
