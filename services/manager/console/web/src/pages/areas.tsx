/** The layouts of the areas outside a cluster. */

import { useQuery } from "@tanstack/react-query";
import { Navigate, Outlet, useParams } from "@tanstack/react-router";
import { lazy, type ReactNode, Suspense, useEffect, useMemo, useRef } from "react";
import * as calls from "../api/calls";
import { asApiError, isRefusal } from "../api/http";
import { forgetEarlierAccess } from "../api/queries";
import { useLive } from "../live";
import { permissionsQuery, RightsContext, rightsOf, useRights } from "../rights";
import { queryClient } from "../router";
import { useIdentity } from "../session";
import { Button, Empty, Loading, Note, ProblemNote, useConnection } from "../ui/basics";
import { useSignUpPolicy } from "./auth/linkedAccount";
import { accountSections } from "./account/sections";
import { adminSections } from "./admin/sections";
import { NotFound } from "./Failed";
import { Frame, useUrlBelow } from "./Frame";
import { allowedSections, pageUrl } from "./navigation";
import { linkOnlySections, organizationSections } from "./organization/sections";
import { SuspensionBanner } from "./organization/SuspensionBanner";

export const AccountArea = () => (
  <Frame name="your account" root="/account" path="/session" sections={accountSections} access={useIdentity()} />
);

export function AdminArea() {
  const { operator, support } = useIdentity();
  return operator || support ? <StaffPages /> : <NotFound />;
}

const Customer = lazy(() => import("./admin/Customer"));
const Cell = lazy(() => import("./admin/Cell"));

function StaffPages() {
  const query = useQuery(permissionsQuery("/fleet"));
  const rights = useMemo(() => query.data && rightsOf("", query.data), [query.data]);
  const [list, name] = useUrlBelow(1).split("/");
  if (!rights) {
    const retry = <Button onClick={() => void query.refetch()}>Try again</Button>;
    return (
      <main id="content">
        {query.error ? <ProblemNote error={asApiError(query.error)} action={retry} /> : <Loading label="Admin" />}
      </main>
    );
  }

  return (
    <RightsContext value={rights}>
      <Frame name="Admin" root="/admin" path="/fleet" sections={adminSections} access={rights}>
        {name && list === "organizations" && <Customer key={name} name={name} />}
        {name && list === "cells" && <Cell key={name} name={name} />}
      </Frame>
    </RightsContext>
  );
}

export function OrganizationArea() {
  return useRights().role === "guest" ? <GuestArea /> : <OrganizationFrame sections={organizationSections} />;
}

function GuestArea() {
  const hasClusters = useLive(useRights().org).shown.clusters.size > 0;
  return <OrganizationFrame sections={hasClusters ? organizationSections : linkOnlySections} />;
}

function OrganizationFrame({ sections }: { sections: typeof organizationSections }) {
  const rights = useRights();
  const { org } = rights;
  return <Frame name={org} root={`/o/${org}`} path={calls.org(org)} sections={sections} access={rights} />;
}

/** Opens the first page that the user's role allows. */
export function OrganizationIndex() {
  const rights = useRights();
  const first = allowedSections(organizationSections, rights)[0]?.pages[0];
  return first ? <Navigate to={pageUrl(`/o/${rights.org}`, first.path)} replace /> : <NotFound />;
}

export function NoOrganization() {
  const signUp = useSignUpPolicy();
  return (
    <main id="content" className="narrow">
      <Empty title="You are not a member of any organization">
        <p>Ask an admin of an organization to invite your email address.</p>
        {signUp?.enabled && <a href="/sign-up">Sign up for a new organization</a>}
      </Empty>
    </main>
  );
}

/** Provides the user's rights to an organization's pages, or else shows the sign-in requirement that the user does not meet. */
export function OrganizationLayout() {
  const { org } = useParams({ from: "/app/o/$org" });
  const membership = useIdentity().memberships.find((one) => one.organization === org);
  const query = useQuery({ ...permissionsQuery(calls.org(org)), enabled: !membership?.unmet_requirement });
  const rights = useMemo(() => query.data && rightsOf(org, query.data), [org, query.data]);
  useRoleChange(org, isRefusal(query.error) ? "none" : rights?.role);
  if (membership?.unmet_requirement)
    return (
      <UnmetRequirement org={org} requirement={membership.unmet_requirement} isAdmin={membership.role === "admin"} />
    );
  if (!rights) {
    const retry = <Button onClick={() => void query.refetch()}>Try again</Button>;
    return (
      <main id="content">
        {query.error ? <ProblemNote error={asApiError(query.error)} action={retry} /> : <Loading label={org} />}
      </main>
    );
  }

  const pages = <Outlet key={org} />;
  return (
    <RightsContext value={rights}>
      <SuspensionBanner />
      {rights.can("watch_events") ? <Live org={org}>{pages}</Live> : pages}
    </RightsContext>
  );
}

/** Forgets the loaded data when the user's role in an open organization changes or ends. `role` is absent while it is unknown. */
function useRoleChange(org: string, role: string | undefined): void {
  const last = useRef<{ org: string; role: string }>(undefined);
  useEffect(() => {
    if (role === undefined) return;
    if (last.current?.org === org && last.current.role !== role) forgetEarlierAccess(queryClient);
    last.current = { org, role };
  }, [org, role]);
}

const SecurityPolicy = lazy(() =>
  import("./organization/SecurityPolicy").then(({ PolicyCard }) => ({ default: PolicyCard })),
);

function UnmetRequirement({ org, requirement, isAdmin }: { org: string; requirement: string; isAdmin: boolean }) {
  const isPolicyPage = useUrlBelow(2) === "security";
  // The links load the page again, because the identity is not polled.
  return (
    <main id="content" className="narrow">
      {isPolicyPage && isAdmin ? (
        <Suspense>
          <h1>Security of {org}</h1>
          <SecurityPolicy path={calls.org(org)} editable />
          <a href={`/o/${org}`}>Open {org}</a>
        </Suspense>
      ) : requirement === "second_factor" ? (
        <Empty title={`${org} requires a second factor`}>
          <p>
            <a href="/account/security">Add one to your account</a>, then <a href={`/o/${org}`}>open {org} again</a>.
          </p>
        </Empty>
      ) : (
        <Empty title={`${org} requires single sign-on`}>
          <a href={`/sso?organization=${org}`} className="button">
            Use single sign-on
          </a>
          {isAdmin && (
            <p>
              If it does not work, an admin with a second factor can{" "}
              <a href={`/o/${org}/security`}>change the security policy</a>.
            </p>
          )}
        </Empty>
      )}
    </main>
  );
}

/** Subscribes to the organization's live state while one of its pages is open. */
function Live({ org, children }: { org: string; children: ReactNode }) {
  const live = useLive(org);
  const isConnected = useConnection().state === "connected";
  // The manager ends the stream when the user's role is lowered or removed.
  useEffect(() => {
    if (live.error) void queryClient.invalidateQueries({ queryKey: ["permissions"] });
  }, [live.error]);
  if (live.phase === "loading")
    return <main id="content">{live.error ? <ProblemNote error={live.error} /> : <Loading label={org} />}</main>;
  return (
    <>
      {live.phase === "reconnecting" && isConnected && (
        <div className="strip stale-after">
          <Note tone="busy">{live.error?.detail ?? "Live updates stopped."} The data shown may be out of date.</Note>
        </div>
      )}
      {children}
    </>
  );
}
