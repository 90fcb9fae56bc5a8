/** The signed-in user. Not here: what they may do (`rights.ts`). */

import { queryOptions, useSuspenseQuery } from "@tanstack/react-query";
import * as calls from "./api/calls";
import { ApiError } from "./api/http";
import type { Identity } from "./api/types";

/** Resolves to `null` when signed out. Skips the request if this browser is known to have no session. */
export const sessionQuery = queryOptions({
  queryKey: ["session"],
  queryFn: async (): Promise<Identity | null> => {
    // The manager adds this fragment after a single sign-on.
    if (location.hash === "#signed-in") calls.rememberSignedIn(true);
    if (!calls.maybeSignedIn()) return null;
    return await calls.identity().catch((thrown: unknown) => {
      if (!(thrown instanceof ApiError && thrown.status === 401)) throw thrown;
      calls.rememberSignedIn(false);
      return null;
    });
  },
  staleTime: Number.POSITIVE_INFINITY,
});

const anonymous: Identity = { operator: false, memberships: [] };

export function useIdentity(): Identity {
  return useSuspenseQuery(sessionQuery).data ?? anonymous;
}
