/** Maps the URL's `namespace` parameter to a namespace. Pure. */

/** Stands for all namespaces if the user starts in one of their own. It is not a valid name. */
export const ALL_NAMESPACES = "*";

/** Returns the namespace to show, or `undefined` for all. A user who is limited to `own` starts in the first of them. */
export function selectedNamespace(parameter: string, own: readonly string[]): string | undefined {
  return parameter === ALL_NAMESPACES ? undefined : parameter || own[0];
}
