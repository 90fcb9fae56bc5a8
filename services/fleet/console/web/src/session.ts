/** The signed-in user and their permissions. The server enforces them; the console only hides forbidden actions. */

import { queryOptions, useSuspenseQuery } from "@tanstack/react-query";
import * as calls from "./api/calls";
import { ApiError } from "./api/http";
import type { Identity, Role } from "./api/types";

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

/** Returns the user's role in `organization`. An operator is an admin of every organization. */
export function roleIn(identity: Identity, organization: string): Role {
  if (identity.operator) return "admin";
  return identity.memberships.find((one) => one.organization === organization)?.role ?? "viewer";
}

export function usePermissions(organization: string): { admin: boolean; developer: boolean } {
  const role = roleIn(useIdentity(), organization);
  return { admin: role === "admin", developer: role === "admin" || role === "developer" };
}

/** Role options for the member and token forms. */
export const roles: readonly { value: Role; text: string }[] = [
  { value: "viewer", text: "Viewer: read-only access" },
  { value: "developer", text: "Developer: manage clusters, node pools and kubeconfigs" },
  { value: "billing", text: "Billing: plan, usage and statements, but no clusters" },
  { value: "admin", text: "Admin: full access, including members and tokens" },
];
