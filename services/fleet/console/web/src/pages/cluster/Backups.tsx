/** Shows a cluster's restore points and the three ways to use its backup: undelete, fork and restore in place. */

import { useQuery } from "@tanstack/react-query";
import { Link, useNavigate } from "@tanstack/react-router";
import { useState } from "react";
import * as calls from "../../api/calls";
import { asApiError } from "../../api/http";
import type { RestorePoint, RestoreResult } from "../../api/types";
import { liveOf } from "../../live";
import { usePermissions } from "../../session";
import { Button, Card, Empty, Loading, Note, ProblemNote, SelectField, Table, TextField } from "../../ui/basics";
import { SLUG, SLUG_HINT } from "../NewCluster";
import { useCluster } from "./context";
import { useLinks } from "./links";
import { objectCount, PreviewDialog, volumeConsent } from "./RestorePreview";

/** Polling interval for restore points, which have no event stream. */
const REFRESH_MS = 5000;
const POINT_HINT = "A revision (any resourceVersion), or a time such as 2026-01-02T15:04:05Z.";

const text = (form: FormData, name: string) => String(form.get(name) ?? "").trim();

export default function Backups() {
  const { org, cluster } = useCluster();
  const { developer } = usePermissions(org);
  const [done, setDone] = useState<RestoreResult>();
  if (cluster.state !== "ready") return <Empty title="Backups are deleted together with the cluster" />;
  return (
    <>
      {done && <Outcome of={done} />}
      <Card title="Restore points">
        <Windows />
      </Card>
      {developer && (
        <div className="grid">
          <Undelete onDone={setDone} />
          <Fork />
          <Restore onDone={setDone} />
        </div>
      )}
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
  if (!data) return <Loading label="restore points" />;
  return (
    <>
      {data.failing && <Note tone="bad">Backups are failing. New changes are not being backed up.</Note>}
      {data.restoring && <Note tone="busy">A restore is in progress.</Note>}
      {data.incomplete && <Note tone="bad">The last restore did not finish. Run another restore to repair the cluster.</Note>}
      {data.windows.length === 0 ? (
        <Empty title="No backups yet" />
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
      <p className="hint">You can restore to any revision or time in these ranges, or to the last few seconds.</p>
    </>
  );
}

/** Shows the time in the format that the restore and fork forms accept. */
function PointCell({ of }: { of: RestorePoint }) {
  return (
    <td>
      <time title={new Date(of.time).toLocaleString()}>{of.time}</time>
      <div className="quiet-text">revision {of.revision}</div>
    </td>
  );
}

function Outcome({ of }: { of: RestoreResult }) {
  return (
    <Note>
      Restored from revision {of.point.revision}: {objectCount(of.written)} written, {of.deleted} deleted.{" "}
      {of.rbac_withheld > 0 && `${of.rbac_withheld} roles and bindings differed and were left unchanged. `}
      {!!of.lost_volumes && `Claims whose pods cannot start, because they have no volume: ${of.lost_volumes}. `}
      To undo this, restore the whole cluster to revision {of.previous_revision}. That also discards all other changes
      made since.
    </Note>
  );
}

type RestoreProps = { onDone: (restored: RestoreResult) => void };

function deletedObject(form: FormData) {
  const namespace = text(form, "namespace");
  return { resource: text(form, "resource"), name: text(form, "name"), ...(namespace && { namespace }) };
}

function Undelete({ onDone }: RestoreProps) {
  const links = useLinks();
  const { org, cluster } = useCluster();
  return (
    <Card title="Undo a deletion">
      <p>
        Restores a deleted namespace or object, including everything it contained or owned. If you do not know its name,{" "}
        <Link {...links.tab("history", { type: "deleted" })}>list the recent deletions</Link>.
      </p>
      <PreviewDialog
        title="Undo a deletion"
        trigger={<Button>Undelete</Button>}
        submit="Restore object"
        preview={(form) => calls.previewUndelete(org, cluster.id, deletedObject(form))}
        onSubmit={async (form) => onDone(await calls.undelete(org, cluster.id, { ...deletedObject(form), ...volumeConsent(form) }))}
      >
        <TextField
          label="Resource"
          name="resource"
          required
          autoFocus
          hint="For example, namespace or deployment. Use PLURAL.GROUP for a custom resource."
        />
        <TextField label="Name" name="name" required />
        <TextField label="Namespace" name="namespace" hint="The namespace of the deleted object, if it had one." />
      </PreviewDialog>
    </Card>
  );
}

function Fork() {
  const { org, cluster } = useCluster();
  const navigate = useNavigate();
  return (
    <Card title="Fork">
      <p>Creates a new cluster with a copy of this cluster's objects, except nodes, tokens and webhooks.</p>
      <PreviewDialog
        title={`Fork ${cluster.name}`}
        trigger={<Button>Fork cluster</Button>}
        submit="Fork"
        preview={(form) => calls.previewFork(org, cluster.id, text(form, "point"))}
        onSubmit={async (form) => {
          const body = { source: cluster.id, name: text(form, "name"), point: text(form, "point"), ...volumeConsent(form) };
          const forked = await calls.fork(org, body);
          liveOf(org).put({ type: "cluster", value: forked.cluster });
          await navigate({ to: "/o/$org/clusters/$cluster", params: { org, cluster: forked.cluster.name } });
        }}
      >
        <TextField label="Name" name="name" required autoFocus pattern={SLUG} maxLength={40} title={SLUG_HINT} />
        <TextField label="Revision or time" name="point" required defaultValue="latest" hint={POINT_HINT} />
      </PreviewDialog>
    </Card>
  );
}

const rbac = [
  { value: "", text: "Keep the current ones" },
  { value: "yes", text: "Restore them, including revoked permissions" },
];

const restoreRequest = (form: FormData) => ({ point: text(form, "point"), with_rbac: form.get("with_rbac") === "yes" });

function Restore({ onDone }: RestoreProps) {
  const { org, cluster } = useCluster();
  return (
    <Card title="Restore">
      <p>Rolls back the whole cluster and deletes objects created since. Nodes, tokens and keys are not changed.</p>
      <PreviewDialog
        title={`Restore ${cluster.name}`}
        trigger={<Button variant="danger">Restore cluster</Button>}
        submit="Restore"
        preview={(form) => calls.previewRestore(org, cluster.id, restoreRequest(form))}
        onSubmit={async (form) => onDone(await calls.restore(org, cluster.id, { ...restoreRequest(form), ...volumeConsent(form) }))}
        confirmation={<TextField label={`Type ${cluster.name} to confirm`} required pattern={cluster.name} title={cluster.name} />}
      >
        <TextField label="Revision or time" name="point" required autoFocus hint={POINT_HINT} />
        <SelectField label="Roles and bindings" name="with_rbac" options={rbac} />
      </PreviewDialog>
    </Card>
  );
}
