/** Signing in with the operator's own identity provider. Not here: an organization's (`SingleSignOn.tsx`). */

import { useQuery } from "@tanstack/react-query";
import { rememberSignedIn } from "../../api/calls";
import { request } from "../../api/http";
import type { AccountSecurity, SignUpPolicy } from "../../api/types";
import { sessionQuery } from "../../session";

const RETURN_KEY = "roadstead-return-to";

export const useSignUpPolicy = () =>
  useQuery({ queryKey: ["sign-up"], queryFn: () => request<SignUpPolicy>("/sign-ups") }).data;

/** Returns true if the signed-in user has no password. Their session is then their only proof. */
export function useIsLinked(): boolean {
  const session = useQuery(sessionQuery);
  const security = useQuery({
    queryKey: ["resource", "/session/security"],
    queryFn: () => request<AccountSecurity>("/session/security"),
    enabled: Boolean(session.data?.user),
  });
  return security.data?.linked === true;
}

/** Sets the path that the console opens after this tab's next single sign-on, of the operator or an organization. */
export function rememberReturn(path: string | undefined): void {
  if (path) sessionStorage.setItem(RETURN_KEY, path);
  else sessionStorage.removeItem(RETURN_KEY);
}

/** Leaves for the issuer. After the sign-in, the console opens the path `returnTo`. */
export async function openIssuer(returnTo: string | undefined, path = "/sso/_fleet/start", body?: unknown) {
  const { url } = await request<{ url: string }>(path, { method: "POST", body });
  rememberReturn(returnTo);
  location.assign(url);
}

/** Moves to the page from which a sign-in was started. Call it before the router starts. */
export function returnFromIssuer(): void {
  if (location.hash !== "#signed-in") return;
  const returnTo = sessionStorage.getItem(RETURN_KEY);
  sessionStorage.removeItem(RETURN_KEY);
  if (!returnTo) return;

  rememberSignedIn(true);
  const url = new URL(returnTo, location.origin);
  if (url.origin === location.origin) history.replaceState(null, "", url);
}
