/**
 * All routes of the console. Most pages need none: an area's layout finds them in its `sections.ts`.
 *
 * Pages behind the sign-in are loaded lazily, on first use or while the user types their
 * password, so that the first page loads quickly.
 */

import {
  createRootRoute,
  createRoute,
  createRouter,
  lazyRouteComponent,
  Outlet,
  redirect,
} from "@tanstack/react-router";
import * as calls from "./api/calls";
import { createQueryClient } from "./api/queries";
import type { Identity } from "./api/types";
import { Failed, NotFound } from "./pages/Failed";
import { SignIn } from "./pages/auth/SignIn";
import { sessionQuery } from "./session";
import { Loading } from "./ui/basics";

export const queryClient = createQueryClient();

export const signedInPages = () => import("./pages/signedIn");

const root = createRootRoute({ component: Outlet, notFoundComponent: NotFound });

const signIn = createRoute({
  getParentRoute: () => root,
  path: "/sign-in",
  validateSearch: (search: Record<string, unknown>): { to?: string } => {
    const to = search.to;
    // Allow only same-origin paths: `//host` would be an open redirect, also with a tab or a newline, which browsers drop.
    return typeof to === "string" && /^\/(?![/\\\s])/.test(to) ? { to } : {};
  },
  component: SignIn,
});

const accept = createRoute({
  getParentRoute: () => root,
  path: "/accept",
  component: lazyRouteComponent(() => import("./pages/auth/Accept"), "Accept"),
});

const emailLinkPages = () => import("./pages/auth/EmailLinks");

const signUp = createRoute({
  getParentRoute: () => root,
  path: "/sign-up",
  component: lazyRouteComponent(emailLinkPages, "SignUp"),
});

const resetPassword = createRoute({
  getParentRoute: () => root,
  path: "/reset-password",
  component: lazyRouteComponent(emailLinkPages, "ResetPassword"),
});

const ssoPages = () => import("./pages/auth/SingleSignOn");

const singleSignOn = createRoute({
  getParentRoute: () => root,
  path: "/sso",
  component: lazyRouteComponent(ssoPages, "SingleSignOn"),
});
const cliSignIn = createRoute({
  getParentRoute: () => root,
  path: "/cli-sign-in",
  component: lazyRouteComponent(ssoPages, "CliSignIn"),
});

/** Sends a visitor without a session to the sign-in page, which then returns to `href`. */
async function requireIdentity(href: string): Promise<{ identity: Identity }> {
  const identity = await queryClient.ensureQueryData(sessionQuery);
  if (!identity) throw redirect({ to: "/sign-in", search: { to: href }, replace: true });
  return { identity };
}

const openLink = createRoute({
  getParentRoute: () => root,
  path: "/links/open",
  beforeLoad: ({ location }) => requireIdentity(location.href),
  component: lazyRouteComponent(() => import("./pages/auth/OpenLink"), "OpenLink"),
});

const app = createRoute({
  getParentRoute: () => root,
  id: "app",
  // Pages read their parameters with `useSearchParam`.
  validateSearch: (search: Record<string, unknown>) => search as Record<string, string | undefined>,
  beforeLoad: ({ location }) => requireIdentity(location.href),
  component: lazyRouteComponent(signedInPages, "Shell"),
  notFoundComponent: NotFound,
});

const home = createRoute({
  getParentRoute: () => app,
  path: "/",
  beforeLoad: async ({ context }) => {
    if (context.identity.support)
      throw redirect({ to: "/admin/$", params: { _splat: "organizations" }, replace: true });

    // An operator has no memberships but can access every organization.
    const first =
      context.identity.memberships[0]?.organization ?? (await queryClient.ensureQueryData(organizationsQuery))[0]?.name;
    if (first) throw redirect({ to: "/o/$org", params: { org: first }, replace: true });
    if (context.identity.operator)
      throw redirect({ to: "/admin/$", params: { _splat: "organizations" }, replace: true });
  },
  component: lazyRouteComponent(signedInPages, "NoOrganization"),
});

export const organizationsQuery = { queryKey: ["organizations"], queryFn: calls.organizations };

const admin = createRoute({
  getParentRoute: () => app,
  path: "/admin/$",
  component: lazyRouteComponent(signedInPages, "AdminArea"),
});
const account = createRoute({
  getParentRoute: () => app,
  path: "/account/$",
  component: lazyRouteComponent(signedInPages, "AccountArea"),
});
const help = createRoute({
  getParentRoute: () => app,
  path: "/help",
  component: lazyRouteComponent(() => import("./pages/Help"), "Help"),
});

const organization = createRoute({
  getParentRoute: () => app,
  path: "/o/$org",
  component: lazyRouteComponent(signedInPages, "OrganizationLayout"),
});
const organizationIndex = createRoute({
  getParentRoute: () => organization,
  path: "/",
  component: lazyRouteComponent(signedInPages, "OrganizationIndex"),
});
const organizationTab = createRoute({
  getParentRoute: () => organization,
  path: "/$tab",
  component: lazyRouteComponent(signedInPages, "OrganizationArea"),
});

const clusterPages = () => import("./pages/cluster");

const cluster = createRoute({
  getParentRoute: () => organization,
  path: "/clusters/$cluster",
  component: lazyRouteComponent(clusterPages, "ClusterLayout"),
});
const overview = createRoute({ getParentRoute: () => cluster, path: "/" });
const clusterTab = createRoute({ getParentRoute: () => cluster, path: "/$tab" });
const pool = createRoute({
  getParentRoute: () => cluster,
  path: "/pools/$pool",
  component: lazyRouteComponent(() => import("./pages/nodes/Pool"), "Pool"),
});
const resourceList = createRoute({
  getParentRoute: () => cluster,
  path: "/resources/$resource",
  component: lazyRouteComponent(clusterPages, "ResourceList"),
});

const object = createRoute({
  getParentRoute: () => cluster,
  path: "/resources/$resource/$namespace/$name",
  component: lazyRouteComponent(clusterPages, "ObjectPage"),
});

const clusterTree = cluster.addChildren([overview, clusterTab, pool, resourceList, object]);
const organizationTree = organization.addChildren([organizationIndex, organizationTab, clusterTree]);

export const router = createRouter({
  routeTree: root.addChildren([
    singleSignOn,
    cliSignIn,
    signIn,
    accept,
    signUp,
    resetPassword,
    openLink,
    app.addChildren([home, admin, account, help, organizationTree]),
  ]),
  context: {},
  // The default reads values as JSON, which would turn a name such as `123` into a number.
  parseSearch: (text) => Object.fromEntries(new URLSearchParams(text)),
  stringifySearch: (search) => {
    const text = String(new URLSearchParams(Object.entries<string>(search).filter(([, value]) => value !== undefined)));
    return text && `?${text}`;
  },
  defaultErrorComponent: Failed,
  defaultPendingComponent: () => <Loading label="the page" />,
  defaultPreload: "intent",
  scrollRestoration: false,
});

declare module "@tanstack/react-router" {
  interface Register {
    router: typeof router;
  }
}
