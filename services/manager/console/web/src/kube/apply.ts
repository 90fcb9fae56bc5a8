/**
 * Previews and writes edited objects. Start at {@link previewEdit} and {@link previewManifest}.
 *
 * An edit is merged into the current object, and only the fields that it changes are applied, so the console takes no
 * other field from Helm or kubectl. An apply cannot remove a field of another manager, or reorder a list. If its dry run
 * differs from that of a merge patch, the edit is therefore written as that patch.
 */

import { ApiError, sleep, type StatusCause } from "../api/http";
import { textOf } from "./format";
import type { KubeCluster, KubeRequest } from "./hooks";
import { type ApiResource, findKind, resourcePath } from "./resources";
import type { AnyObject } from "./types";

/** The result of a dry run. `write` makes it real, and takes over the fields in `conflicts`. */
export type Preview = {
  resource: ApiResource;
  before: AnyObject | undefined;
  after: AnyObject;
  conflicts: StatusCause[];
  warnings: string[];
  write: () => Promise<AnyObject>;
};

const MANAGER = "roadstead-console";
/** Attempts for a write that races with a status update, or with the creation of its type. */
const ATTEMPTS = 5;
/** Each object needs two requests and a diff. Larger sets are for kubectl. */
const MAX_OBJECTS = 100;
const SERVER_METADATA = [
  "uid",
  "resourceVersion",
  "generation",
  "creationTimestamp",
  "deletionTimestamp",
  "deletionGracePeriodSeconds",
  "managedFields",
  "selfLink",
];
/** Lists whose items are identified by `name`. */
const NAMED_LISTS = ["containers", "initContainers", "env"];

type Fields = Record<string, unknown>;
const isFields = (value: unknown): value is Fields =>
  typeof value === "object" && value !== null && !Array.isArray(value);
const field = (value: unknown, key: string) => (isFields(value) && Object.hasOwn(value, key) ? value[key] : undefined);
const keysOf = (...values: object[]) => [...new Set(values.flatMap((value) => Object.keys(value)))];
const mapKeys = (keys: string[], value: (key: string) => unknown): Fields =>
  Object.fromEntries(keys.map((key) => [key, value(key)]).filter(([, one]) => one !== undefined));
const invalid = (detail: string) => new ApiError(0, "Invalid YAML", detail);

function equal(a: unknown, b: unknown): boolean {
  if (Array.isArray(a) && Array.isArray(b))
    return a.length === b.length && a.every((item, index) => equal(item, b[index]));
  return isFields(a) && isFields(b) ? keysOf(a, b).every((key) => equal(field(a, key), field(b, key))) : a === b;
}

/** Returns an object without its status and the metadata that the server sets. */
function editable({ status: _, metadata, ...rest }: AnyObject): AnyObject {
  return {
    ...rest,
    metadata: Object.fromEntries(Object.entries(metadata).filter(([key]) => !SERVER_METADATA.includes(key))),
  } as AnyObject;
}

/** Merges two edits of `base`. Where both changed a field, `mine` wins, and the field is added to `overlaps`. */
export function merge(base: unknown, mine: unknown, theirs: unknown, overlaps: string[], path = ""): unknown {
  if (equal(base, mine)) return theirs;
  if (equal(base, theirs) || equal(mine, theirs)) return mine;
  if (isFields(mine) && isFields(theirs)) {
    const old = isFields(base) ? base : {};
    return mapKeys(keysOf(old, mine, theirs), (key) =>
      merge(field(old, key), field(mine, key), field(theirs, key), overlaps, `${path}.${key}`),
    );
  }
  if (Array.isArray(base) && Array.isArray(mine) && Array.isArray(theirs)) {
    const [names, ...others] = [base, mine, theirs].map((list) => list.map((item) => field(item, "name")));
    if (names?.every(Boolean) && others.every((one) => equal(one, names)))
      return mine.map((item, index) => merge(base[index], item, theirs[index], overlaps, `${path}[${index}]`));
  }
  overlaps.push(path);
  return mine;
}

/** Returns the JSON merge patch that turns `from` into `to`. */
export function mergePatch(from: unknown, to: unknown): unknown {
  if (!isFields(from) || !isFields(to)) return to ?? null;
  return mapKeys(keysOf(from, to), (key) =>
    equal(field(from, key), field(to, key)) ? undefined : mergePatch(field(from, key), field(to, key)),
  );
}

/** Returns the fields of `to` to apply: those that differ from `from`, and those in `owned`, which an apply would remove. */
export function appliedFields(from: unknown, to: unknown, owned: unknown, name = ""): unknown {
  if (equal(owned, {})) return to;
  if (owned === undefined && equal(from, to)) return undefined;
  if (isFields(to))
    return mapKeys(keysOf(to), (key) => appliedFields(field(from, key), to[key], field(owned, `f:${key}`), key));
  if (!Array.isArray(from) || !Array.isArray(to) || !NAMED_LISTS.includes(name)) return to;
  return to.flatMap((item: unknown) => {
    const key = { name: field(item, "name") };
    const applied = appliedFields(
      from.find((one) => field(one, "name") === key.name),
      item,
      field(owned, `k:${JSON.stringify(key)}`),
    );
    return isFields(applied) ? { ...key, ...applied } : [];
  });
}

function send(
  kube: KubeCluster,
  path: string,
  request: KubeRequest,
  query: KubeRequest["query"] = {},
): Promise<AnyObject> {
  return kube.request(path, {
    method: "PATCH",
    ...request,
    query: { fieldValidation: "Strict", ...request.query, ...query },
  });
}

/** Splits a `Warning` header into its messages. */
const parseWarnings = (header: string) =>
  [...header.matchAll(/"((?:[^"\\]|\\.)*)"/g)].map(([, text = ""]) => text.replace(/\\(.)/g, "$1"));

/** Runs an apply as a dry run. After a conflict, it adds the causes to `conflicts` and tries again with force. */
async function tryApply(
  kube: KubeCluster,
  path: string,
  request: KubeRequest,
  conflicts: StatusCause[],
): Promise<{ request: KubeRequest; after: AnyObject }> {
  try {
    return { request, after: await send(kube, path, request, { dryRun: "All" }) };
  } catch (thrown) {
    if (!(thrown instanceof ApiError) || !thrown.causes.some((one) => one.reason === "FieldManagerConflict"))
      throw thrown;
    // The console's other actions are updates, which count as a separate manager.
    conflicts.push(...thrown.causes.filter((one) => !one.message?.includes(`"${MANAGER}"`)));
    const forced = { ...request, query: { force: "true" } };
    return { request: forced, after: await send(kube, path, forced, { dryRun: "All" }) };
  }
}

function asObject(value: unknown): AnyObject {
  const metadata = field(value, "metadata");
  const needed = [
    field(value, "apiVersion"),
    field(value, "kind"),
    field(metadata, "name") ?? field(metadata, "generateName"),
  ];
  if (!needed.every((one) => typeof one === "string" && one !== ""))
    throw invalid("Each object needs apiVersion, kind and metadata.name, as strings.");
  return editable(value as AnyObject);
}

const identity = ({ apiVersion, kind, metadata: { name, namespace } }: AnyObject) => ({
  apiVersion,
  kind,
  metadata: { name, namespace },
});

/** Previews the change from `base`, the object when the edit began, to the one object in `documents`. */
export async function previewEdit(
  kube: KubeCluster,
  resource: ApiResource,
  base: AnyObject,
  documents: unknown[],
): Promise<Preview> {
  const edited = asObject(documents[0]);
  if (documents.length > 1 || !equal(identity(edited), identity(base)))
    throw invalid(
      "An edit must keep the apiVersion, kind, name and namespace. Use Create from YAML for another object.",
    );
  const path = resourcePath(resource, base.metadata.namespace, base.metadata.name);
  const before = await kube.request(path);
  const [current, overlaps, warnings] = [editable(before), [] as string[], [] as string[]];
  const desired = merge(editable(base), edited, current, overlaps);
  const conflicts: StatusCause[] = overlaps.map((one) => ({
    field: one,
    message: "someone changed this field after you began to edit",
  }));
  let request: KubeRequest = { body: mergePatch(current, desired) };
  const after = await send(
    kube,
    path,
    { ...request, onWarning: (header) => warnings.push(...parseWarnings(header)) },
    { dryRun: "All" },
  );

  const owned = before.metadata.managedFields?.find(
    (one) => one.manager === MANAGER && one.operation === "Apply" && !one.subresource,
  )?.fieldsV1;
  const changed = (appliedFields(current, desired, owned) ?? {}) as Fields;
  const body = {
    ...changed,
    ...identity(base),
    metadata: { ...(changed.metadata as Fields | undefined), ...identity(base).metadata },
  };
  const applied = await tryApply(kube, path, { patch: "apply", body }, conflicts).catch((thrown: unknown) => {
    // The patch is valid, so the apply is invalid only because of the fields that it cannot remove.
    if (thrown instanceof ApiError && [400, 415, 422].includes(thrown.status)) return undefined;
    throw thrown;
  });
  if (applied && equal(editable(applied.after), editable(after))) request = applied.request;

  const write = async () => {
    for (let attempt = 1; ; attempt++) {
      const latest = await kube.request(path);
      if (latest.metadata.uid !== base.metadata.uid || !equal(editable(latest), current)) {
        throw new ApiError(
          409,
          "The object changed",
          "Someone changed it during your review. Review your changes again, which keeps theirs.",
        );
      }
      const fields = request.body as Fields;
      const metadata = {
        ...(fields.metadata as Fields | undefined),
        resourceVersion: latest.metadata.resourceVersion,
      };
      try {
        return await send(kube, path, { ...request, body: { ...fields, metadata } });
      } catch (thrown) {
        if (!(thrown instanceof ApiError) || thrown.status !== 409 || attempt === ATTEMPTS) throw thrown;
      }
    }
  };
  return { resource, before, after, conflicts, warnings, write };
}

/** Returns the type that a new CustomResourceDefinition in `previews` gives to `object`. */
function pendingType(previews: readonly Preview[], object: AnyObject): ApiResource | undefined {
  const types = previews
    .filter((one) => one.resource.id === "customresourcedefinitions.apiextensions.k8s.io")
    .map(({ resource, after: { metadata, spec } }) => {
      return {
        ...resource,
        id: metadata.name,
        group: spec.group,
        plural: spec.names.plural,
        kind: spec.names.kind,
        namespaced: spec.scope === "Namespaced",
      };
    });
  return findKind(types, object);
}

/** Previews the creation or update of each object, as `kubectl apply --server-side`. `namespace` is the default. */
export async function previewManifest(
  kube: KubeCluster,
  resources: readonly ApiResource[],
  documents: unknown[],
  namespace: string,
): Promise<Preview[]> {
  const objects = documents.flatMap((one) => (field(one, "kind") === "List" ? field(one, "items") : one)).map(asObject);
  if (objects.length === 0 || objects.length > MAX_OBJECTS)
    throw invalid(`Enter between 1 and ${MAX_OBJECTS} objects.`);
  const previews: Preview[] = [];
  for (const object of objects) {
    const served = findKind(resources, object);
    const type = served ?? pendingType(previews, object);
    if (!type)
      throw invalid(
        `This cluster has no kind ${object.kind} in ${object.apiVersion}. Check the spelling, or install its definition first.`,
      );
    const resource = { ...type, version: object.apiVersion?.split("/").at(-1) ?? "" };
    if (resource.namespaced) object.metadata.namespace = textOf(object.metadata.namespace || namespace);
    else delete object.metadata.namespace;
    const { name, namespace: scope } = object.metadata;
    const path = resourcePath(resource, scope, name);
    let request: KubeRequest = name ? { patch: "apply", body: object } : { method: "POST", body: object };
    const write = async (attempt = 1): Promise<AnyObject> =>
      await send(kube, path, request).catch(async (thrown: unknown) => {
        if (served || !(thrown instanceof ApiError) || thrown.status !== 404 || attempt === ATTEMPTS) throw thrown;
        await sleep(1000);
        return await write(attempt + 1);
      });
    const preview: Preview = { resource, before: undefined, after: object, conflicts: [], warnings: [], write };
    if (
      !served ||
      previews.some((one) => one.resource.id === "namespaces" && !one.before && one.after.metadata.name === scope)
    ) {
      preview.warnings.push(
        "The server checks this object only when you apply it, because its namespace or its definition does not exist yet.",
      );
    } else {
      const onWarning = (header: string) => {
        preview.warnings = parseWarnings(header);
      };
      const applied = await tryApply(kube, path, { ...request, onWarning }, preview.conflicts);
      [request, preview.after] = [applied.request, applied.after];
      // Browsers log a GET of a missing object as an error, so this is a list. The user may lack the right to it.
      const query = { fieldSelector: `metadata.name=${applied.after.metadata.name.replace(/[\\,=]/g, "\\$&")}` };
      const existing = await kube.request<{ items: AnyObject[] }>(resourcePath(resource, scope), { query }).then(
        (list) => list.items[0],
        () => kube.find(path),
      );
      preview.before = existing && ({ ...existing, ...identity(object), metadata: existing.metadata } as AnyObject);
    }
    previews.push(preview);
  }
  return previews;
}
