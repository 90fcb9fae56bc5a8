/** The changes of a cluster's objects. Pure. */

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

/** The response of `/history/undo`: the request that reverses a change, which the user sends. */
export type UndoRequest = { group: string; version: string; plural: string; body: object };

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
