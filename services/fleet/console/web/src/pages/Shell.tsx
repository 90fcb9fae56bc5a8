/** Layout of all signed-in pages: organization switcher, navigation and user menu. */

import { CSPProvider } from "@base-ui/react/csp-provider";
import { useQuery } from "@tanstack/react-query";
import { Link, Outlet, useNavigate, useParams } from "@tanstack/react-router";
import { lazy, Suspense, useEffect, useState } from "react";
import * as calls from "../api/calls";
import { clearLive, useLive } from "../live";
import { organizationsQuery, queryClient } from "../router";
import { roleIn, sessionQuery, useIdentity } from "../session";
import { Button, Empty, Loading, Note, ProblemNote } from "../ui/basics";
import { Icon } from "../ui/icons";
import { DropMenu, type MenuEntry, showErrorToast, Toasts } from "../ui/overlays";
import { applyTheme, savedTheme, type Theme } from "../ui/theme";
import { accountTabs, fleetTabs, organizationTabs, tabsFor } from "./tabs";

export function Shell() {
  const identity = useIdentity();
  const { org } = useParams({ strict: false });
  const organizationTab = org ? tabsFor(organizationTabs, roleIn(identity, org))[0] : undefined;
  return (
    // The content security policy forbids `<style>` elements, so Base UI's styles are in style.css.
    <CSPProvider disableStyleElements>
      <a className="skip" href="#content">
        Skip to content
      </a>
      <header className="top">
        <Link to="/" className="brand">
          <Icon name="anchor" /> Roadstead
        </Link>
        <OrganizationSwitch current={org} />
        <nav aria-label="Main">
          {org && roleIn(identity, org) !== "billing" && (
            <>
              <Link to="/o/$org/clusters" params={{ org }}>
                Clusters
              </Link>
              {roleIn(identity, org) === "admin" && (
                <>
                  <Link to="/o/$org/members" params={{ org }}>
                    Members
                  </Link>
                  <Link to="/o/$org/tokens" params={{ org }}>
                    API tokens
                  </Link>
                </>
              )}
            </>
          )}
          {org && organizationTab && (
            <Link to="/organizations/$org/$tab" params={{ org, tab: organizationTab.slug }}>
              Organization
            </Link>
          )}
          {identity.operator && <Link to="/fleet">Fleet</Link>}
          {identity.operator && fleetTabs[0] && (
            <Link to="/service/$tab" params={{ tab: fleetTabs[0].slug }}>
              Service
            </Link>
          )}
        </nav>
        <SearchButton />
        <UserMenu />
      </header>
      <Outlet />
      <Toasts />
    </CSPProvider>
  );
}

const Palette = lazy(() => import("./Palette"));

function SearchButton() {
  const [open, setOpen] = useState(false);
  useEffect(() => {
    const onKeyDown = (event: KeyboardEvent) => {
      // The terminal and the editor have their own uses for this key.
      if (event.key !== "k" || !(event.ctrlKey || event.metaKey) || event.defaultPrevented) return;
      event.preventDefault();
      setOpen(true);
    };
    addEventListener("keydown", onKeyDown);
    return () => removeEventListener("keydown", onKeyDown);
  }, []);
  return (
    <>
      <Button icon="search" className="search" aria-label="Search" aria-keyshortcuts="Control+K Meta+K" onClick={() => setOpen(true)}>
        <span>Search</span>
        <kbd aria-hidden data-keys={navigator.userAgent.includes("Mac") ? "⌘K" : "Ctrl K"} />
      </Button>
      <Suspense>{open && <Palette onClose={() => setOpen(false)} />}</Suspense>
    </>
  );
}

function OrganizationSwitch({ current }: { current: string | undefined }) {
  const identity = useIdentity();
  const navigate = useNavigate();
  const all = useQuery({ ...organizationsQuery, enabled: identity.operator });
  const names = identity.operator
    ? (all.data ?? []).map((one) => one.name)
    : identity.memberships.map((one) => one.organization);
  if (names.length === 0 && !current) return null;
  const entries: MenuEntry[] = names.map((name) => ({
    text: name,
    checked: name === current,
    onSelect: () => void navigate({ to: "/o/$org/clusters", params: { org: name } }),
  }));
  return (
    <DropMenu
      trigger={
        <Button variant="quiet" className="switch">
          {current && <span className="visually-hidden">Organization: </span>}
          {current ?? "Choose an organization"} <Icon name="chevron" />
        </Button>
      }
      entries={[{ heading: "Organizations" }, ...entries]}
    />
  );
}

const themes: readonly { value: Theme; text: string }[] = [
  { value: "system", text: "Theme: system" },
  { value: "light", text: "Theme: light" },
  { value: "dark", text: "Theme: dark" },
];

function UserMenu() {
  const identity = useIdentity();
  const navigate = useNavigate();
  const [theme, setTheme] = useState(savedTheme);
  const name = identity.user?.name || identity.user?.email || identity.token?.principal || "Account";
  const signOut = async () => {
    try {
      await calls.signOut();
      clearLive();
      queryClient.clear();
      queryClient.setQueryData(sessionQuery.queryKey, null);
      await navigate({ to: "/sign-in" });
    } catch (thrown) {
      showErrorToast(thrown);
    }
  };
  return (
    <DropMenu
      trigger={
        <Button variant="quiet" icon="user" className="account" aria-label={`Account menu for ${name}`}>
          <span className="user-name">{name}</span>
        </Button>
      }
      entries={[
        { heading: identity.user?.email ?? name },
        { text: "Account and password", onSelect: () => void navigate({ to: "/account" }) },
        ...accountTabs.map(({ slug, title }) => ({
          text: title,
          onSelect: () => void navigate({ to: "/account/$tab", params: { tab: slug } }),
        })),
        "separator",
        ...themes.map(({ value, text }) => ({
          text,
          checked: theme === value,
          onSelect: () => {
            applyTheme(value);
            setTheme(value);
          },
        })),
        "separator",
        { text: "Sign out", onSelect: () => void signOut() },
      ]}
    />
  );
}

/** Shows an organization's pages, or else the sign-in requirement that the user does not meet. */
export function OrganizationLayout() {
  const { org } = useParams({ from: "/app/o/$org" });
  const membership = useIdentity().memberships.find((one) => one.organization === org);
  if (!membership?.unmet_requirement) return <LivePages org={org} />;
  // The links load the page again, because the identity is read only once.
  return (
    <main id="content" className="narrow">
      {membership.unmet_requirement === "second_factor" ? (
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
          {membership.role === "admin" && (
            <p>
              If it does not work, an admin with a second factor can <a href={`/organizations/${org}/security`}>change the security policy</a>.
            </p>
          )}
        </Empty>
      )}
    </main>
  );
}

/** Subscribes to the organization's live state while one of its pages is open. */
function LivePages({ org }: { org: string }) {
  const live = useLive(org);
  if (live.phase === "loading") {
    return (
      <main id="content">
        {live.error ? <ProblemNote error={live.error} /> : <Loading label={org} />}
      </main>
    );
  }
  return (
    <>
      {live.phase === "reconnecting" && (
        <div className="strip">
          <Note tone="busy">
            {live.error?.detail ?? "Live updates stopped."} The data shown may be out of date.
          </Note>
        </div>
      )}
      <Outlet key={org} />
    </>
  );
}
