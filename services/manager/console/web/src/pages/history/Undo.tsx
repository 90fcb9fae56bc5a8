/** Undoes one change, after a preview of its effect on the present. */

import { useQuery } from "@tanstack/react-query";
import { useEffect, useState } from "react";
import * as calls from "../../api/calls";
import { ApiError } from "../../api/http";
import { type KubeCluster, useCan, useDiscovery, useKube } from "../../kube/hooks";
import { resourcePath } from "../../kube/resources";
import type { AnyObject } from "../../kube/types";
import { queryClient } from "../../router";
import { useRights } from "../../rights";
import { Button, Note } from "../../ui/basics";
import { Loaded } from "../../ui/layout";
import { ObjectDiff } from "../../ui/lazy";
import { FormDialog, showToast } from "../../ui/overlays";
import { useCluster } from "../cluster/context";
import { type PreviewOutcome, PreviewWarnings, previewOrError, volumeConsent } from "./Restore";
import type { Change, ChangePage, UndoRequest } from "./changes";
import { findResource, readObject, refreshChanges } from "./past";

/** `before` is the object before the change. */
type Props = { change: Change; title: string; before: AnyObject | undefined };

/** Without `run`, `text` says why the change cannot be undone. */
type UndoPlan = {
  text: string;
  present?: AnyObject | undefined;
  result?: AnyObject | undefined;
  warnings?: PreviewOutcome;
  run?: (form: FormData) => Promise<unknown>;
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
    text: "This creates the object again under your name, as a new object. A Job or a pod runs again.",
  },
} as const;

async function planUndo(
  kube: KubeCluster,
  { change, before }: Props,
  org: string,
  cluster: string,
  mayUndelete: boolean,
): Promise<UndoPlan> {
  const [resource, present] = [await findResource(kube, change.resource), await readObject(kube, change)];
  if (!resource) return { text: "Its type no longer exists. Undo the deletion of its CustomResourceDefinition first." };
  if (change.type === "deleted" && present)
    return { text: "An object with this name exists now, so there is no deletion to undo." };
  if (change.type === "deleted" && mayUndelete) {
    // The server restores the object's last version, which must be the one in the preview.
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
    const result = before && structuredClone(before);
    delete result?.metadata.deletionTimestamp;
    if (result?.kind === "Namespace") Object.assign(result, { status: { phase: "Active" } });
    const target = {
      resource: change.resource,
      name: change.name,
      ...(change.namespace && { namespace: change.namespace }),
    };
    return {
      text: "This restores the object as it was before its deletion began, with the objects that it contained or owned.",
      result,
      warnings: await previewOrError(calls.previewUndelete(org, cluster, target)),
      run: (form) => calls.undelete(org, cluster, { ...target, ...volumeConsent(form) }),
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
  return { text, present, result, run: () => kube.request(path, { method, body }) };
}

export function Undo(props: Props) {
  const { change, title } = props;
  const kube = useKube();
  const can = useCan(change.namespace ?? undefined);
  const mayUndelete = useRights().can("undelete");
  const resource = useDiscovery().data?.find((one) => one.id === change.resource);
  const [plan, setPlan] = useState<UndoPlan>();
  const queryKey = ["undo", kube.proxy, change.revision];
  const allowed =
    (change.type === "deleted" && mayUndelete) ||
    (resource && can(REVERSALS[change.type].verb, resource.group, resource.plural));
  if (!allowed) return null;
  const apply = async (form: FormData) => {
    await plan?.run?.(form).catch(async (thrown: unknown) => {
      // The object may have changed since the preview.
      await queryClient.invalidateQueries({ queryKey });
      throw thrown;
    });
    showToast("Change undone", title);
    void refreshChanges();
  };
  const action = { created: "creation", updated: "update", deleted: "deletion" }[change.type];
  return (
    <FormDialog
      wide
      title={`Undo the ${action} of ${title}`}
      trigger={<Button icon="undo">Undo</Button>}
      submit={`Undo ${action}`}
      disabled={!plan?.run}
      onSubmit={apply}
    >
      <Preview {...props} queryKey={queryKey} onPlan={setPlan} />
    </FormDialog>
  );
}

type PreviewProps = Props & { queryKey: readonly unknown[]; onPlan: (plan: UndoPlan | undefined) => void };

function Preview({ queryKey, onPlan, ...props }: PreviewProps) {
  const [kube, { org, cluster }] = [useKube(), useCluster()];
  const mayUndelete = useRights().can("undelete");
  const plan = useQuery({
    queryKey,
    queryFn: () => planUndo(kube, props, org, cluster.id, mayUndelete),
    gcTime: 0,
    staleTime: 0,
    retry: false,
    refetchOnWindowFocus: false,
    refetchOnReconnect: false,
  });
  useEffect(() => onPlan(plan.data), [plan.data, onPlan]);
  return (
    <Loaded query={plan} label="the preview">
      {({ text, present, result, warnings, run }) =>
        run ? (
          <>
            <p>{text}</p>
            {warnings && <PreviewWarnings of={warnings} />}
            <ObjectDiff label="Preview" before={present} after={result} />
          </>
        ) : (
          <Note>{text}</Note>
        )
      }
    </Loaded>
  );
}
