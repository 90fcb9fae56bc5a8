/** The page to which an edge sends a link's visitor. It passes the console's sign-in on to the link. */

import { useQuery } from "@tanstack/react-query";
import { useEffect, useState } from "react";
import * as calls from "../../api/calls";
import { ApiError, asApiError, request } from "../../api/http";
import type { LinkRedirect, Membership, StartLinkSession } from "../../api/types";
import { useIdentity } from "../../session";
import { Button, Form, Loading, Note, ProblemNote } from "../../ui/basics";
import { useSubmit } from "../../ui/submit";
import { AuthLayout } from "./AuthLayout";
import { rememberReturn } from "./linkedAccount";
import { sessionRequest } from "./linkVisit";

export function OpenLink() {
  const [body] = useState(() => sessionRequest(location));
  if (body) return <Visit body={body} />;
  return (
    <AuthLayout title="The address is incomplete">
      <p>Open the link that you were given again.</p>
    </AuthLayout>
  );
}

function Visit({ body }: { body: StartLinkSession }) {
  const redirect = useQuery({
    queryKey: ["link-session"],
    queryFn: () => request<LinkRedirect>("/link-sessions", { method: "POST", body }),
    staleTime: Number.POSITIVE_INFINITY,
    gcTime: 0,
    // Each refusal is an entry in the audit log.
    refetchOnWindowFocus: false,
  });
  const url = redirect.data?.url;
  // Without an entry in the history, Back does not lead to the link again.
  useEffect(() => {
    if (url) location.replace(url);
  }, [url]);

  if (redirect.error) return <Refusal error={asApiError(redirect.error)} onRetry={() => void redirect.refetch()} />;
  return (
    <AuthLayout title="Opening the link">
      <Loading label="the link" />
    </AuthLayout>
  );
}

/** The manager does not tell a stranger whether a link exists. */
const notShared = () =>
  new ApiError(
    404,
    "No access",
    "The link is not shared with you, or no longer exists. If you have an invitation, accept it first. Otherwise ask the person who sent you the link.",
  );

function Refusal({ error, onRetry }: { error: ApiError; onRetry: () => void }) {
  const { user, token, memberships } = useIdentity();
  // The route's guard then leads to the sign-in page, and back.
  const signOut = useSubmit(async () => {
    await calls.signOut();
    location.reload();
  });
  const buttons = (
    <>
      <Button variant="primary" onClick={onRetry}>
        Try again
      </Button>
      <Button type="submit" busy={signOut.busy}>
        Use another account
      </Button>
    </>
  );
  return (
    <AuthLayout title="You cannot open this link">
      <div className="stack">
        <ProblemNote error={error.status === 404 ? notShared() : error} isSubmission />
        {error.status === 403 && memberships.map((one) => <UnmetRequirement key={one.organization} of={one} />)}
        <Form form={signOut} buttons={buttons}>
          <p style={{ overflowWrap: "anywhere" }}>You are signed in as {user?.email ?? token?.principal}.</p>
        </Form>
      </div>
    </AuthLayout>
  );
}

/** Leads to the way of signing in that an organization requires, without losing the visit. */
function UnmetRequirement({ of: { organization, unmet_requirement } }: { of: Membership }) {
  if (!unmet_requirement) return null;
  if (unmet_requirement === "second_factor") {
    return (
      <Note>
        <a href="/account/security" target="_blank" rel="noopener">
          Add a second factor for {organization} in a new tab
        </a>
        , and then try again here.
      </Note>
    );
  }

  const remember = () => rememberReturn(`${location.pathname}${location.search}${location.hash}`);
  return (
    <a href={`/sso?organization=${organization}`} className="button" onClick={remember}>
      Use the single sign-on of {organization}
    </a>
  );
}
