/** Hides the values of Secrets until the user asks for them. */

import type { AnyObject } from "./types";

/** kubectl stores a copy of the applied object here, including its data. */
export const LAST_APPLIED = "kubectl.kubernetes.io/last-applied-configuration";

export const isSecret = (object: AnyObject | undefined) => object?.kind === "Secret" && object.apiVersion === "v1";

/** Returns a Secret with placeholders, which mark the values that differ from `previous`. Other objects are unchanged. */
export function hideSecret(object: AnyObject, previous?: AnyObject): AnyObject {
  if (!isSecret(object)) return object;
  const hidden = structuredClone(object);
  for (const field of ["data", "stringData"]) {
    for (const key of Object.keys(hidden[field] ?? {})) {
      const old: unknown = previous?.[field]?.[key];
      hidden[field][key] = old === undefined || old === object[field][key] ? "(hidden)" : "(hidden, changed)";
    }
  }
  if (hidden.metadata.annotations?.[LAST_APPLIED]) hidden.metadata.annotations[LAST_APPLIED] = "(hidden)";
  return hidden;
}
