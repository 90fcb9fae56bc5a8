/** Says who can open a link. Pure. */

import type { Link } from "../../api/types";
import { forConsole } from "../../api/wording";
import { principalName } from "../access/principals";

/** The dialog that shares a link has the rest. */
const MAX_NAMES = 3;

export function peopleText(principals: readonly string[]): string {
  const names = principals.slice(0, MAX_NAMES).map((principal) => principalName(principal));
  const others = principals.length - names.length;
  return `${names.join("; ")}${others > 0 ? ` and ${others} more` : ""}`;
}

type LinkAccess = Pick<Link, "public" | "public_refusal" | "shared_with">;

/** Returns the access that is in force. A rule can keep a link private that an admin has made public. */
export function effectiveAccess(link: LinkAccess): { isPublic: boolean; details: string[] } {
  const details: string[] = [];
  if (link.public_refusal) details.push(`It was made public, but ${forConsole(link.public_refusal)}.`);
  if (link.shared_with.length > 0) details.push(`Shared with ${peopleText(link.shared_with)}.`);
  return { isPublic: link.public && !link.public_refusal, details };
}
