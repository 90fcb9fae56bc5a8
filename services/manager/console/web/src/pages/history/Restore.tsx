/** The dialog that restores a cluster. Its preview follows the choices. */

import { type ReactNode, useState } from "react";
import * as calls from "../../api/calls";
import type { RestoreResult } from "../../api/types";
import { Button, TextField } from "../../ui/basics";
import { SwitchField } from "../../ui/controls";
import { FormDialog, useReview } from "../../ui/overlays";
import { useCluster } from "../cluster/context";
import type { Consent } from "./ConsentFields";
import { refreshChanges } from "./past";
import { PlanPreview } from "./PlanPreview";
import { previewOrError } from "./previews";

/** `point` is a revision, a time, `before:REVISION` or `latest`. `text` names it for the user. */
export type Moment = { point: string; text: string };

type RestoreProps = { moment: Moment; onDone: (restored: RestoreResult) => void };

export function RestoreButton({ children, ...props }: RestoreProps & { children: ReactNode }) {
  const [isOpen, setOpen] = useState(false);
  return (
    <>
      <Button icon="undo" onClick={() => setOpen(true)}>
        {children}
      </Button>
      {isOpen && <RestoreDialog {...props} onClose={() => setOpen(false)} />}
    </>
  );
}

export function RestoreDialog({ moment, onDone, onClose }: RestoreProps & { onClose: () => void }) {
  const { org, cluster } = useCluster();
  const [withRbac, setWithRbac] = useState(false);
  const [withVolumes, setWithVolumes] = useState(false);
  const [consent, setConsent] = useState<Consent>({});
  const body = { point: moment.point, with_rbac: withRbac, ...(withVolumes && { with_volumes: true }), ...consent };
  const preview = useReview(true, () => previewOrError(calls.previewRestore(org, cluster.id, body)), body);
  const restore = async () => {
    onDone(await calls.restore(org, cluster.id, body));
    void refreshChanges();
  };
  return (
    <FormDialog
      danger
      wide
      title={`Restore ${cluster.name} to ${moment.text}`}
      submit="Restore"
      disabled={!preview.data}
      isDraft={false}
      onSubmit={restore}
      onClose={onClose}
    >
      <p>
        The whole cluster goes back, and objects that were created since are deleted. Nodes and keys stay as they are.
        You can undo a restore.
      </p>
      <SwitchField
        label="Also restore the data of cloud volumes"
        hint="Each claim gets a new volume from its latest earlier snapshot, and its pods restart. The replaced volumes are kept."
        checked={withVolumes}
        onChange={setWithVolumes}
      />
      <SwitchField
        label="Also restore roles and bindings"
        hint="This removes permissions that were granted since, and brings back those that were revoked."
        checked={withRbac}
        onChange={setWithRbac}
      />
      <PlanPreview query={preview} consent={consent} onConsent={setConsent} />
      <TextField label={`Type ${cluster.name} to confirm`} required pattern={cluster.name} title={cluster.name} />
    </FormDialog>
  );
}
