/** Reads the address to which an edge sends a link's visitor. Pure. Not here: the page (`OpenLink.tsx`). */

import type { StartLinkSession } from "../../api/types";

/** The manager refuses a longer `next`. */
const MAX_NEXT_LENGTH = 4096;

/**
 * Returns the request that continues the visit, or `undefined` if the address is incomplete. Anyone can write such an
 * address, so none of its values may be shown or followed. The manager checks them.
 */
export function sessionRequest({ search, hash }: { search: string; hash: string }): StartLinkSession | undefined {
  const parameters = new URLSearchParams(search);
  const host = parameters.get("host");
  const challenge = parameters.get("challenge");
  if (!host || !challenge) return undefined;

  // The edge never sees the fragment of the link's URL. The browser has carried it through the sign-in.
  const path = parameters.get("next") ?? "/";
  const keepsFragment = /^#[!-~]+$/.test(hash) && path.length + hash.length <= MAX_NEXT_LENGTH;
  return { host, challenge, next: keepsFragment ? `${path}${hash}` : path };
}
