/** Undoes one change, after a preview of its effect on the present. */

import { useState } from "react";
import * as calls from "../../api/calls";
import { ApiError } from "../../api/http";
import type { Undelete } from "../../api/types";
import { type KubeCluster, useCan, useDiscovery, useKube } from "../../kube/hooks";
import { resourcePath } from "../../kube/resources";
import type { AnyObject } from "../../kube/types";
import { useRights } from "../../rights";
import { Button, Note } from "../../ui/basics";
import { Loaded } from "../../ui/layout";
import { ObjectDiff } from "../../ui/lazy";
import { FormDialog, showToast, useReview } from "../../ui/overlays";
import { useCluster } from "../cluster/context";
import type { Change, ChangePage, UndoRequest } from "./changes";
import type { Consent } from "./ConsentFields";
import { findResource, readObject, refreshChanges } from "./past";
import { PlanPreview } from "./PlanPreview";
import { previewOrError } from "./previews";

type Props = { change: Change; title: string };

/** Without `undelete` and `reversal`, `text` says why the change cannot be undone. */
type UndoPlan = {
  text: string;
  /** The server plans an undelete, and has its own preview. */
  undelete?: Undelete;
  /** An ordinary request, with the result of its dry run. */
  reversal?: { present: AnyObject | undefined; result: AnyObject | undefined; send: () => Promise<unknown> };
};

/** The ordinary request that reverses each type of change. */
const REVERSALS = {
  created: {
    verb: "delete",
    method: "DELETE",
    text: "This deletes the object, and the objects that it contains or owns.",
  },
  updated: {
    verb: "patch",
    method: "PATCH",
    text: "This reverses the change in the present object. Later changes stay.",
  },
  deleted: {
    verb: "create",
    method: "POST",
    text: "This creates the object again under your name, as a new object. A Job or a one-off pod is suspended.",
  },
} as const;

async function planUndo(kube: KubeCluster, change: Change, mayUndelete: boolean): Promise<UndoPlan> {
  const [resource, present] = [await findResource(kube, change.resource), await readObject(kube, change)];
  if (!resource) return { text: "Its type no longer exists. Undo the deletion of its CustomResourceDefinition first." };
  if (change.type === "deleted" && present)
    return { text: "An object with this name exists now, so there is no deletion to undo." };
  if (change.type === "deleted" && mayUndelete) {
    // The server restores the object's last version, which must be the one of this change.
    const query = {
      resource: change.resource,
      namespace: change.namespace ?? undefined,
      name: change.name,
      type: "deleted",
      limit: "1",
    };
    const [last] = (await kube.request<ChangePage>("/history/changes", { query })).items;
    if (last && last.revision !== change.revision)
      return { text: "The object was created and deleted again since. Undo its latest deletion instead." };
    return {
      text: "This restores the object as it was before its deletion began, with the objects that it contained or owned.",
      undelete: {
        resource: change.resource,
        name: change.name,
        ...(change.namespace && { namespace: change.namespace }),
      },
    };
  }

  let request: UndoRequest;
  try {
    request = await kube.request<UndoRequest>("/history/undo", { query: { revision: String(change.revision) } });
  } catch (thrown) {
    if (thrown instanceof ApiError && thrown.status === 409)
      return { text: `This change cannot be undone: ${thrown.detail}.` };
    throw thrown;
  }

  const { body, ...type } = request;
  const name = change.type === "deleted" ? undefined : change.name;
  const path = resourcePath({ ...type, namespaced: resource.namespaced }, change.namespace ?? undefined, name);
  const { method, text } = REVERSALS[change.type];
  const result = method === "DELETE" ? undefined : await kube.request(path, { method, body, query: { dryRun: "All" } });
  return { text, reversal: { present, result, send: () => kube.request(path, { method, body }) } };
}

export function Undo(props: Props) {
  const { change } = props;
  const can = useCan(change.namespace ?? undefined);
  const mayUndelete = useRights().can("undelete");
  const resource = useDiscovery().data?.find((one) => one.id === change.resource);
  const [isOpen, setOpen] = useState(false);
  const allowed =
    (change.type === "deleted" && mayUndelete) ||
    (resource && can(REVERSALS[change.type].verb, resource.group, resource.plural));
  if (!allowed) return null;
  return (
    <>
      <Button icon="undo" onClick={() => setOpen(true)}>
        Undo
      </Button>
      {isOpen && <UndoDialog {...props} onClose={() => setOpen(false)} />}
    </>
  );
}

function UndoDialog({ change, title, onClose }: Props & { onClose: () => void }) {
  const kube = useKube();
  const { org, cluster } = useCluster();
  const mayUndelete = useRights().can("undelete");
  const plan = useReview(true, () => planUndo(kube, change, mayUndelete));
  const undelete = plan.data?.undelete;
  const reversal = plan.data?.reversal;

  const [consent, setConsent] = useState<Consent>({});
  const body = undelete && { ...undelete, ...consent };
  const preview = useReview(true, body && (() => previewOrError(calls.previewUndelete(org, cluster.id, body))), body);

  const apply = async () => {
    try {
      await (body ? calls.undelete(org, cluster.id, body) : reversal?.send());
    } catch (thrown) {
      // The object may have changed since the preview.
      await plan.refetch();
      if (body) await preview.refetch();
      throw thrown;
    }
    showToast("Change undone", title);
    void refreshChanges();
  };
  const action = { created: "creation", updated: "update", deleted: "deletion" }[change.type];
  return (
    <FormDialog
      wide
      title={`Undo the ${action} of ${title}`}
      submit={`Undo ${action}`}
      disabled={!reversal && !preview.data}
      isDraft={false}
      onSubmit={apply}
      onClose={onClose}
    >
      <Loaded query={plan} label="the preview">
        {(loaded) => (undelete || reversal ? <p>{loaded?.text}</p> : <Note>{loaded?.text}</Note>)}
      </Loaded>
      {undelete && <PlanPreview query={preview} consent={consent} onConsent={setConsent} />}
      {reversal && <ObjectDiff label="Preview" before={reversal.present} after={reversal.result} />}
    </FormDialog>
  );
}
