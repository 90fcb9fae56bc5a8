/** The action on a VolumeSnapshot's page that starts a new claim from it, with the user's own Kubernetes rights. */

import { useNavigate } from "@tanstack/react-router";
import { useState } from "react";
import { useKube } from "../../kube/hooks";
import { resourcePath } from "../../kube/resources";
import { claimFromSnapshot, needsConsent, sourceClaimName, suggestedClass } from "../../kube/snapshots";
import { Button, TextField } from "../../ui/basics";
import { CheckField } from "../../ui/controls";
import { FormDialog, showToast } from "../../ui/overlays";
import { useLinks } from "../cluster/links";
import { fieldValue, useSideCollection } from "./hooks";
import type { ObjectProps } from "./views";

const CLAIMS = { group: "", version: "v1", plural: "persistentvolumeclaims", namespaced: true };

export function ClaimFromSnapshot({ object }: ObjectProps) {
  const kube = useKube();
  const links = useLinks();
  const navigate = useNavigate();
  const { namespace } = object.metadata;
  const sourceName = sourceClaimName(object);
  const [source] = useSideCollection(sourceName ? CLAIMS.plural : undefined, namespace, {
    fieldSelector: `metadata.name=${fieldValue(sourceName)}`,
  }).items;
  const storageClass = suggestedClass(object, source);
  const [allowInconsistent, setAllowInconsistent] = useState(false);

  const create = async (form: FormData) => {
    const name = String(form.get("name"));
    const choices = { name, storageClass: String(form.get("storageClass")), allowInconsistent };
    const body = claimFromSnapshot(object, source, choices);
    await kube.request(resourcePath(CLAIMS, namespace), { method: "POST", body });
    showToast(`Created the claim ${name}`, "Mount it in a pod to get at the data.");
    await navigate(links.object(CLAIMS.plural, { namespace, name }));
  };
  return (
    <FormDialog
      title={`New claim from ${object.metadata.name}`}
      trigger={<Button>Restore to a new claim</Button>}
      submit="Create claim"
      onOpen={() => setAllowInconsistent(false)}
      onSubmit={create}
      disabled={needsConsent(object) && !allowInconsistent}
    >
      <p>The new claim gets a volume with this snapshot's data. Existing claims and their pods stay as they are.</p>
      <TextField label="Claim name" name="name" required autoFocus defaultValue={`${sourceName || "data"}-restored`} />
      <TextField
        key={storageClass}
        label="Storage class"
        name="storageClass"
        defaultValue={storageClass}
        hint="Leave it empty for the default class."
      />
      {needsConsent(object) && (
        <CheckField
          label="Use it although it is not from one moment"
          hint="The pod's other volumes were snapshotted at different times, so data that spans them may be corrupt."
          checked={allowInconsistent}
          onChange={setAllowInconsistent}
        />
      )}
    </FormDialog>
  );
}
