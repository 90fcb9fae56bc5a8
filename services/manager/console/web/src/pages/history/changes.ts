/** The changes of a cluster's objects, and the patch that reverses one. Pure. */

import type { AnyObject } from "../../kube/types";

/** An item of `/history/changes`. `resource` is an `ApiResource.id`. */
export type Change = {
  revision: number;
  time: string;
  type: "created" | "updated" | "deleted";
  resource: string;
  namespace: string | null;
  name: string;
  user: string | null;
  manager: string | null;
};

export type ChangePage = { items: Change[]; continue: string | null; oldest: string | null };

/** Identifies an object, whether or not it exists. */
export type ObjectId = Pick<Change, "resource" | "namespace" | "name">;

const isMap = (value: unknown): value is Record<string, unknown> =>
  typeof value === "object" && value !== null && !Array.isArray(value);

/** Returns the JSON merge patch that turns `from` into `to`, or `undefined` if they are equal. */
function mergePatch(from: unknown, to: unknown): unknown {
  if (JSON.stringify(from) === JSON.stringify(to)) return undefined;
  // A map that `to` lacks is removed key by key, so that keys which were added later stay.
  if (!isMap(from) || !(isMap(to) || to === undefined)) return to ?? null;
  const [source, target] = [new Map(Object.entries(from)), new Map(Object.entries(to ?? {}))];
  const entries = [...new Set([...source.keys(), ...target.keys()])].map(
    (key) => [key, mergePatch(source.get(key), target.get(key))] as const,
  );
  const changed = entries.filter(([, value]) => value !== undefined);
  if (changed.length > 0) return Object.fromEntries(changed);
  return to === undefined ? null : undefined;
}

/** Replaces with null each map of `patch` that would leave an empty map which `original` lacks. */
function removeEmptied(patch: unknown, original: unknown, present: unknown): unknown {
  if (!isMap(patch) || !isMap(present)) return isMap(patch) && original === undefined ? null : patch;
  const entries = Object.entries(patch).map(
    ([key, value]) => [key, removeEmptied(value, isMap(original) ? original[key] : undefined, present[key])] as const,
  );
  const result = Object.fromEntries(entries);
  return original === undefined && Object.keys(present).every((key) => result[key] === null) ? null : result;
}

/** Returns the part of an object that users edit. */
function editable({ status: _, metadata: { labels, annotations, finalizers, ownerReferences }, ...rest }: AnyObject) {
  const { "deployment.kubernetes.io/revision": __, ...kept } = annotations ?? {};
  return {
    ...rest,
    metadata: { labels, annotations: Object.keys(kept).length > 0 ? kept : undefined, finalizers, ownerReferences },
  };
}

/**
 * Returns the merge patch that reverses the update from `before` to `after`, or `undefined` if that changed only the
 * status. Other fields of `present` are kept, but a list is replaced as a whole. The patch fails if `present` is outdated.
 */
export function reversePatch(before: AnyObject, after: AnyObject, present: AnyObject): object | undefined {
  const patch = removeEmptied(mergePatch(editable(after), editable(before)), editable(before), present);
  if (!isMap(patch)) return undefined;
  return {
    ...patch,
    metadata: { ...(patch.metadata as object | undefined), resourceVersion: present.metadata.resourceVersion },
  };
}

/** The start of an API token's user name, which ends with its ID. */
export const TOKEN_PREFIX = "token:";

/** Puts an API token's description before its user name. The ID stays, because descriptions are not unique. */
export function describeUser(user: string, tokens: readonly { id: string; description: string }[]): string {
  const description = tokens.find(({ id }) => user === `${TOKEN_PREFIX}${id}`)?.description;
  return description ? `${description} (${user})` : user;
}

/** Splits changes into runs of the same day, in the browser's time zone. */
export function byDay(changes: readonly Change[]): { day: string; changes: Change[] }[] {
  const days: { day: string; changes: Change[] }[] = [];
  for (const change of changes) {
    const day = new Date(change.time).toLocaleDateString(undefined, { dateStyle: "full" });
    if (days.at(-1)?.day !== day) days.push({ day, changes: [] });
    days.at(-1)?.changes.push(change);
  }
  return days;
}
