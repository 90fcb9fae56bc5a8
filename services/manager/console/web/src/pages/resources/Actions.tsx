/** The buttons in the heading of an object's page. */

import { useNavigate } from "@tanstack/react-router";
import { useEffect, useState } from "react";
import { revokeNode } from "../../api/calls";
import { ApiError, asApiError } from "../../api/http";
import { isDeletable, jobFromCronJob, newService, revisionsOf, setCordoned } from "../../kube/actions";
import { age, recordsOf, textOf } from "../../kube/format";
import { useCan, useCollection, useKube } from "../../kube/hooks";
import { podTemplate } from "../../kube/related";
import { type ApiResource, pluralTitle, resourcePath } from "../../kube/resources";
import type { AnyObject } from "../../kube/types";
import { volumeFates } from "../../kube/volumeFate";
import { useRights } from "../../rights";
import { Button, Note, TextField } from "../../ui/basics";
import { SelectField } from "../../ui/controls";
import { ObjectDiff } from "../../ui/lazy";
import { ConfirmDialog, FormDialog, type Review, showErrorToast, showToast } from "../../ui/overlays";
import { Collection } from "../cluster/Collection";
import { useCluster } from "../cluster/context";
import { useLinks } from "../cluster/links";
import { ClaimFromSnapshot } from "./ClaimFromSnapshot";
import { DrainEffects } from "./Drain";
import { shorten } from "./facts";
import type { ObjectProps } from "./views";

/** The name of a Service is a DNS label that starts with a letter. */
export const NAME_RULES = {
  pattern: "[a-z]([a-z0-9\\-]*[a-z0-9])?",
  maxLength: 63,
  title: "Lowercase letters, digits and hyphens, starting with a letter",
};
export const PORT_RULES = { type: "number", min: 1, max: 65535 };

export const SERVICE_TYPES = [
  { value: "ClusterIP", text: "In the cluster" },
  { value: "NodePort", text: "On a port of every node" },
  { value: "LoadBalancer", text: "With a load balancer" },
];

export const servicesPath = (namespace: string | undefined) =>
  resourcePath({ group: "", version: "v1", plural: "services", namespaced: true }, namespace);

const pathOf = ({ resource, object }: ObjectProps) =>
  resourcePath(resource, object.metadata.namespace, object.metadata.name);

const ROLLED_OUT = ["deployments.apps", "statefulsets.apps", "daemonsets.apps"];

/** `onDrain` is absent while a drain is running. */
export function Actions({ onDrain, ...props }: ObjectProps & { onDrain: (() => void) | undefined }) {
  const { resource, object } = props;
  const { name, namespace, deletionTimestamp } = object.metadata;
  const can = useCan(namespace);
  if (deletionTimestamp) return null;
  const canPatch = can("patch", resource.group, resource.plural);
  // A paused Deployment would accept a new template but not act on it.
  const rollsOut = ROLLED_OUT.includes(resource.id) && canPatch && !object.spec?.paused;
  const revisions = resource.id === "deployments.apps" ? "replicasets" : "controllerrevisions";
  const isNode = resource.id === "nodes" && canPatch;
  const isSnapshot = resource.id === "volumesnapshots.snapshot.storage.k8s.io";
  const isRestorable = isSnapshot && object.status?.readyToUse === true;
  return (
    <>
      {resource.subresources.includes("scale") && can("patch", resource.group, `${resource.plural}/scale`) && (
        <Scale {...props} />
      )}
      {rollsOut && <Restart {...props} />}
      {rollsOut && can("list", "apps", revisions) && <RollBack {...props} revisions={revisions} />}
      {[...ROLLED_OUT, "pods"].includes(resource.id) && can("create", "", "services") && <Expose {...props} />}
      {resource.id === "cronjobs.batch" && <CronJobActions {...props} />}
      {isRestorable && can("create", "", "persistentvolumeclaims") && <ClaimFromSnapshot {...props} />}
      {isNode && onDrain && <Cordon {...props} />}
      {isNode && onDrain && can("create", "", "pods/eviction") && (
        <ConfirmDialog
          title={`Drain ${name}?`}
          trigger={<Button>Drain</Button>}
          confirm="Drain"
          onConfirm={async () => onDrain()}
        >
          <DrainEffects node={name} />
        </ConfirmDialog>
      )}
      {resource.id === "nodes" && <Revoke node={name} />}
      {isDeletable(resource, name) && can("delete", resource.group, resource.plural) && <Delete {...props} />}
    </>
  );
}

function Revoke({ node }: { node: string }) {
  const { org, cluster } = useCluster();
  if (!useRights().can("revoke_node")) return null;
  const revoke = async () => {
    await revokeNode(org, cluster.id, node);
    showToast(`Revoked ${node}`, "Delete the node once its machine is off.");
  };
  return (
    <ConfirmDialog
      title={`Revoke ${node}?`}
      trigger={<Button>Revoke</Button>}
      confirm="Revoke"
      typed={node}
      onConfirm={revoke}
    >
      <p>
        Use this for a machine that is lost, retired or no longer trusted. It loses its access to the cluster at once,
        and becomes NotReady. Only a new join brings it back.
      </p>
    </ConfirmDialog>
  );
}

function Scale(props: ObjectProps) {
  const kube = useKube();
  const { metadata, spec } = props.object;
  const scale = async (form: FormData) => {
    const replicas = Number(form.get("replicas"));
    await kube.request(`${pathOf(props)}/scale`, { method: "PATCH", body: { spec: { replicas } } });
    showToast(`Scaled ${metadata.name} to ${replicas}`);
  };
  return (
    <FormDialog
      title={`Scale ${metadata.name}`}
      trigger={<Button icon="resize">Scale</Button>}
      submit="Scale"
      onSubmit={scale}
    >
      <TextField
        label="Replicas"
        name="replicas"
        type="number"
        min={0}
        required
        autoFocus
        defaultValue={typeof spec?.replicas === "number" ? spec.replicas : undefined}
      />
    </FormDialog>
  );
}

function Restart(props: ObjectProps) {
  const kube = useKube();
  const { metadata, spec } = props.object;
  const restart = async () => {
    const annotations = { "kubectl.kubernetes.io/restartedAt": new Date().toISOString() };
    await kube.request(pathOf(props), { method: "PATCH", body: { spec: { template: { metadata: { annotations } } } } });
    showToast(`Restarting ${metadata.name}`);
  };
  const strategy = (spec?.strategy ?? spec?.updateStrategy)?.type;
  return (
    <FormDialog
      title={`Restart ${metadata.name}?`}
      trigger={<Button icon="restart">Restart</Button>}
      submit="Restart"
      onSubmit={restart}
    >
      {strategy === "RollingUpdate" && <p>Its pods are replaced by a rolling update.</p>}
      {strategy === "Recreate" && <p>All of its pods stop before the new ones start.</p>}
      {strategy === "OnDelete" && (
        <p>Its update strategy is OnDelete, so each pod is replaced only when you delete it.</p>
      )}
    </FormDialog>
  );
}

function RollBack({ revisions, ...props }: ObjectProps & { revisions: string }) {
  const kube = useKube();
  const { name, namespace, uid } = props.object.metadata;
  const [hasRevision, setHasRevision] = useState(false);
  const rollBack = async (form: FormData) => {
    const template = form.get("template");
    if (typeof template !== "string") throw new Error("There is no revision to roll back to.");
    const body = [
      { op: "test", path: "/metadata/uid", value: uid },
      { op: "replace", path: "/spec/template", value: JSON.parse(template) },
    ];
    await kube.request(pathOf(props), { method: "PATCH", patch: "json", body });
    showToast(`Rolling back ${name} to revision ${form.get("revision")}`);
  };
  return (
    <FormDialog
      wide
      title={`Roll back ${name}`}
      trigger={<Button icon="undo">Roll back</Button>}
      submit="Roll back"
      onSubmit={rollBack}
      subject={JSON.stringify(props.object.spec?.template)}
      disabled={!hasRevision}
    >
      <RevisionField
        onAvailable={setHasRevision}
        object={props.object}
        path={resourcePath({ group: "apps", version: "v1", plural: revisions, namespaced: true }, namespace)}
      />
    </FormDialog>
  );
}

/** Chooses an earlier revision. The form submits exactly the template that is previewed. */
function RevisionField({
  object,
  path,
  onAvailable,
}: {
  object: AnyObject;
  path: string;
  onAvailable: (has: boolean) => void;
}) {
  const candidates = useCollection(path);
  const [chosen, choose] = useState("");
  const earlier = revisionsOf(object, candidates.items).slice(1);
  const revision = earlier.find((one) => String(one.number) === chosen) ?? earlier[0];
  const hasRevision = revision !== undefined;
  useEffect(() => onAvailable(hasRevision), [hasRevision, onAvailable]);
  const none = <Note>There is no earlier revision. Each change of the pod template adds one.</Note>;
  const { uid, name } = object.metadata;
  const preview = (template: unknown): AnyObject => ({
    metadata: { name, uid, resourceVersion: "" },
    spec: { template },
  });
  const options = earlier.map(({ number, created, template }) => ({
    value: String(number),
    text: `${number}: ${recordsOf(template.spec?.containers)
      .map((one) => textOf(one.image))
      .join(", ")} (${age(created, Date.now())} old)`,
  }));
  return (
    <Collection of={candidates} label="the revisions" empty={none}>
      {revision ? (
        <>
          <SelectField
            label="Revision"
            name="revision"
            options={options}
            value={String(revision.number)}
            onChange={choose}
          />
          <input type="hidden" name="template" value={JSON.stringify(revision.template)} />
          <ObjectDiff
            label="Changes of the rollback"
            before={preview(object.spec?.template)}
            after={preview(revision.template)}
          />
        </>
      ) : (
        none
      )}
    </Collection>
  );
}

function Expose({ resource, object }: ObjectProps) {
  const kube = useKube();
  const { name, namespace } = object.metadata;
  const template = podTemplate(resource.id, object);
  // A selector with expressions cannot be copied to a Service, but the template's labels always satisfy it.
  const selector: Record<string, string> =
    (!object.spec?.selector?.matchExpressions?.length && object.spec?.selector?.matchLabels) ||
    template?.metadata?.labels ||
    {};
  if (Object.keys(selector).length === 0) return null;
  const ports = recordsOf(template?.spec?.containers).flatMap((container) => recordsOf(container.ports));
  const expose = async (form: FormData) => {
    const targetPort = Number(form.get("targetPort"));
    const protocol = ports.find((one) => one.containerPort === targetPort)?.protocol ?? "TCP";
    const body = newService({
      name: String(form.get("name")),
      type: String(form.get("type")),
      selector,
      port: Number(form.get("port")) || targetPort,
      targetPort,
      protocol,
    });
    await kube.request(servicesPath(namespace), { method: "POST", body });
    showToast(`Created the Service ${body.metadata.name}`, "The details show its address.");
  };
  return (
    <FormDialog title={`Expose ${name}`} trigger={<Button>Expose</Button>} submit="Create Service" onSubmit={expose}>
      <TextField
        label="Service name"
        name="name"
        required
        {...NAME_RULES}
        defaultValue={name.replaceAll(".", "-").slice(0, 63)}
      />
      <SelectField label="Expose" name="type" options={SERVICE_TYPES} />
      <div className="field-pair">
        <TextField
          label="Container port"
          name="targetPort"
          required
          {...PORT_RULES}
          defaultValue={ports[0]?.containerPort}
          hint="The app listens on this port."
        />
        <TextField label="Service port" name="port" {...PORT_RULES} hint="By default, the same." />
      </div>
    </FormDialog>
  );
}

/** With `quiet`, the buttons fit into the row of a table. */
export function CronJobActions({ quiet, ...props }: ObjectProps & { quiet?: boolean }) {
  const kube = useKube();
  const { name, namespace } = props.object.metadata;
  const can = useCan(namespace);
  const variant = quiet ? "quiet" : "plain";
  const suspend = !props.object.spec?.suspend;
  const verb = suspend ? "Suspend" : "Resume";
  const run = async () => {
    const job = await kube.request(resourcePath({ ...props.resource, plural: "jobs" }, namespace), {
      method: "POST",
      body: jobFromCronJob(props.object),
    });
    showToast(`Started the Job ${job.metadata.name}`);
  };
  const toggle = async () => {
    await kube.request(pathOf(props), { method: "PATCH", body: { spec: { suspend } } });
    showToast(
      `${suspend ? "Suspended" : "Resumed"} ${name}`,
      suspend ? "Running Jobs continue, but no new one is scheduled." : undefined,
    );
  };
  return (
    <>
      {can("create", "batch", "jobs") && (
        <FormDialog
          title={`Run ${name} now?`}
          trigger={
            <Button variant={variant} icon="play" aria-label={quiet ? `Run now: ${name}` : undefined}>
              Run now
            </Button>
          }
          submit="Run"
          onSubmit={run}
        >
          <p>This starts one Job from its template, even if another is running. The schedule stays as it is.</p>
        </FormDialog>
      )}
      {can("patch", "batch", "cronjobs") && (
        <Button
          variant={variant}
          aria-label={quiet ? `${verb}: ${name}` : undefined}
          onClick={() => void toggle().catch(showErrorToast)}
        >
          {verb}
        </Button>
      )}
    </>
  );
}

function Cordon({ object: { metadata, spec } }: ObjectProps) {
  const kube = useKube();
  const cordon = !spec?.unschedulable;
  const done = () =>
    showToast(
      `${cordon ? "Cordoned" : "Uncordoned"} ${metadata.name}`,
      cordon ? "It keeps its pods, but gets no new ones." : "It accepts new pods again.",
    );
  return (
    <Button onClick={() => void setCordoned(kube, metadata.name, cordon).then(done, showErrorToast)}>
      {cordon ? "Cordon" : "Uncordon"}
    </Button>
  );
}

/** Deleting one of these loses more than the object, so the user must type its name. */
const CONSEQUENCES = new Map([
  ["namespaces", "Everything in the namespace is deleted with it."],
  ["customresourcedefinitions.apiextensions.k8s.io", "All objects of this type are deleted with it."],
  ["persistentvolumeclaims", "The deletion waits until no pod uses the claim."],
  ["persistentvolumes", "The data on the volume may be deleted too. The history cannot bring that data back."],
  ["nodes", "Its pods are deleted without regard to disruption budgets. Drain the node first."],
]);

/** By default, a Job would leave its pods behind. */
const deleteOptions = ({ metadata: { uid } }: AnyObject) => ({
  apiVersion: "v1",
  kind: "DeleteOptions",
  preconditions: { uid },
  propagationPolicy: "Background",
});

export const isDeletedInBulk = (resource: ApiResource) =>
  resource.verbs.includes("delete") && !CONSEQUENCES.has(resource.id);

export function DeleteSelected({
  resource,
  objects,
  onDeleted,
}: {
  resource: ApiResource;
  objects: readonly AnyObject[];
  onDeleted: () => void;
}) {
  const kube = useKube();
  const subject = `${objects.length.toLocaleString()} ${objects.length === 1 ? resource.kind : pluralTitle(resource)}`;
  const remove = async () => {
    for (const [index, object] of objects.entries()) {
      await kube
        .request(pathOf({ resource, object }), { method: "DELETE", body: deleteOptions(object) })
        .catch((thrown: unknown) => {
          // With 404 and 409, the object is already gone or replaced.
          const { status, title, detail } = asApiError(thrown);
          if ([404, 409].includes(status)) return;
          const outcome = `${index} of ${objects.length} were deleted before ${object.metadata.name} failed`;
          throw new ApiError(status, title, `${outcome}: ${detail}`);
        });
    }
    showToast(`Deleting ${subject}`);
    onDeleted();
  };
  const ownedCount = objects.filter(({ metadata }) =>
    metadata.ownerReferences?.some((owner) => owner.controller),
  ).length;
  return (
    <ConfirmDialog
      title={`Delete ${subject}?`}
      subject={objects.map(({ metadata }) => metadata.uid).join()}
      trigger={
        <Button variant="danger" icon="trash">
          Delete {subject}
        </Button>
      }
      confirm="Delete"
      onConfirm={remove}
    >
      {shorten(objects.map(({ metadata }) => metadata.name).join(", "))}.{" "}
      {ownedCount === objects.length
        ? "Their controllers may create replacements."
        : `Nothing will recreate ${objects.length - ownedCount} of them.`}
    </ConfirmDialog>
  );
}

/** Returns the review that says what the deletion of a namespace or a claim does to the data on volumes. */
function useVolumeReview({ resource, object }: ObjectProps): (() => Promise<Review>) | undefined {
  const kube = useKube();
  const keepsSnapshot = useCluster().cluster.settings?.volume_snapshots?.before_deletion ?? false;
  const mayListVolumes = useCan(undefined)("list", "", "persistentvolumes");
  if (resource.id !== "namespaces" && resource.id !== "persistentvolumeclaims") return undefined;

  const list = async (plural: string, namespace?: string) => {
    const path = resourcePath({ group: "", version: "v1", plural, namespaced: true }, namespace);
    return (await kube.request<{ items?: AnyObject[] }>(path)).items ?? [];
  };
  return async () => {
    const claims = resource.id === "namespaces" ? await list("persistentvolumeclaims", object.metadata.name) : [object];
    const volumes = mayListVolumes && claims.length > 0 ? await list("persistentvolumes") : undefined;
    return { needs_confirmation: true, messages: volumeFates(claims, volumes, keepsSnapshot) };
  };
}

function Delete(props: ObjectProps) {
  const kube = useKube();
  const links = useLinks();
  const navigate = useNavigate();
  const { resource, object } = props;
  const { name, ownerReferences } = object.metadata;
  const consequence = CONSEQUENCES.get(resource.id);
  const review = useVolumeReview(props);
  const controller = ownerReferences?.find((owner) => owner.controller);
  const remove = async () => {
    await kube.request(pathOf(props), { method: "DELETE", body: deleteOptions(object) });
    showToast(`Deleting the ${resource.kind} ${name}`);
    await navigate(links.list(resource.id));
  };
  return (
    <ConfirmDialog
      title={`Delete the ${resource.kind} ${name}?`}
      trigger={
        <Button variant="danger" icon="trash">
          Delete
        </Button>
      }
      confirm="Delete"
      {...(consequence && { typed: name })}
      review={review}
      onConfirm={remove}
    >
      {consequence ?? "The objects that it owns are deleted with it."}{" "}
      {controller && `The ${controller.kind} ${controller.name} may create a replacement.`}
    </ConfirmDialog>
  );
}
