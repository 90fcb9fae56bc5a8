/**
 * All routes of the console. Pages behind the sign-in are loaded lazily, on first use or while the user types their
 * password, so that the first page loads quickly.
 */

import { QueryClient } from "@tanstack/react-query";
import {
  createRootRoute,
  createRoute,
  createRouter,
  lazyRouteComponent,
  Outlet,
  redirect,
} from "@tanstack/react-router";
import * as calls from "./api/calls";
import { ApiError } from "./api/http";
import { Accept } from "./pages/Accept";
import { Failed, NotFound } from "./pages/Failed";
import { SignIn } from "./pages/SignIn";
import { roleIn, sessionQuery } from "./session";
import { Loading } from "./ui/basics";

export const queryClient = new QueryClient({
  defaultOptions: {
    queries: {
      // `request` already makes three attempts on network errors, so only server errors are retried here.
      retry: (failures, error) => failures < 2 && error instanceof ApiError && error.status >= 500,
      staleTime: 15_000,
    },
  },
});

export const signedInPages = () => import("./pages/signedIn");

const root = createRootRoute({ component: Outlet, notFoundComponent: NotFound });

const signIn = createRoute({
  getParentRoute: () => root,
  path: "/sign-in",
  validateSearch: (search: Record<string, unknown>): { to?: string } => {
    const to = search["to"];
    // Allow only same-origin paths: `//host` would be an open redirect, also with a tab or a newline, which browsers drop.
    return typeof to === "string" && /^\/(?![/\\\s])/.test(to) ? { to } : {};
  },
  component: SignIn,
});

const accept = createRoute({ getParentRoute: () => root, path: "/accept", component: Accept });

const emailLinkPages = () => import("./pages/EmailLinks");

const signUp = createRoute({ getParentRoute: () => root, path: "/sign-up", component: lazyRouteComponent(emailLinkPages, "SignUp") });

const resetPassword = createRoute({
  getParentRoute: () => root,
  path: "/reset-password",
  component: lazyRouteComponent(emailLinkPages, "ResetPassword"),
});

const ssoPages = () => import("./pages/SingleSignOn");

const singleSignOn = createRoute({ getParentRoute: () => root, path: "/sso", component: lazyRouteComponent(ssoPages, "SingleSignOn") });
const cliSignIn = createRoute({ getParentRoute: () => root, path: "/cli-sign-in", component: lazyRouteComponent(ssoPages, "CliSignIn") });

const app = createRoute({
  getParentRoute: () => root,
  id: "app",
  // Pages read their parameters with `useSearchParam`.
  validateSearch: (search: Record<string, unknown>) => search as Record<string, string | undefined>,
  beforeLoad: async ({ location }) => {
    const identity = await queryClient.ensureQueryData(sessionQuery);
    if (!identity) throw redirect({ to: "/sign-in", search: { to: location.href }, replace: true });
    return { identity };
  },
  component: lazyRouteComponent(signedInPages, "Shell"),
  notFoundComponent: NotFound,
});

const home = createRoute({
  getParentRoute: () => app,
  path: "/",
  beforeLoad: async ({ context }) => {
    // An operator has no memberships but can access every organization.
    const first =
      context.identity.memberships[0]?.organization ??
      (await queryClient.ensureQueryData(organizationsQuery))[0]?.name;
    if (first) throw redirect({ to: "/o/$org/clusters", params: { org: first }, replace: true });
  },
  component: lazyRouteComponent(() => import("./pages/Fleet"), "Fleet"),
});

export const organizationsQuery = { queryKey: ["organizations"], queryFn: calls.organizations };

const fleet = createRoute({
  getParentRoute: () => app,
  path: "/fleet",
  component: lazyRouteComponent(() => import("./pages/Fleet"), "Fleet"),
});

const fleetMaintenance = createRoute({
  getParentRoute: () => app,
  path: "/fleet/maintenance",
  component: lazyRouteComponent(() => import("./pages/Fleet"), "FleetMaintenance"),
});

const account = createRoute({
  getParentRoute: () => app,
  path: "/account",
  component: lazyRouteComponent(() => import("./pages/Account"), "Account"),
});

const organization = createRoute({
  getParentRoute: () => app,
  path: "/o/$org",
  beforeLoad: ({ context, params }) => {
    // All pages below need the organization's events, which the billing role may not watch.
    if (roleIn(context.identity, params.org) === "billing") {
      throw redirect({ to: "/organizations/$org/$tab", params: { org: params.org, tab: "billing" }, replace: true });
    }
  },
  component: lazyRouteComponent(signedInPages, "OrganizationLayout"),
});

const organizationIndex = createRoute({
  getParentRoute: () => organization,
  path: "/",
  beforeLoad: ({ params }) => {
    throw redirect({ to: "/o/$org/clusters", params, replace: true });
  },
});

const clusters = createRoute({ getParentRoute: () => organization, path: "/clusters", component: lazyRouteComponent(signedInPages, "Clusters") });

const newCluster = createRoute({
  getParentRoute: () => organization,
  path: "/clusters/new",
  component: lazyRouteComponent(() => import("./pages/NewCluster"), "NewCluster"),
});

const members = createRoute({
  getParentRoute: () => organization,
  path: "/members",
  component: lazyRouteComponent(() => import("./pages/Members"), "Members"),
});

const tokens = createRoute({
  getParentRoute: () => organization,
  path: "/tokens",
  component: lazyRouteComponent(() => import("./pages/Tokens"), "Tokens"),
});

const clusterPages = () => import("./pages/cluster");

const cluster = createRoute({
  getParentRoute: () => organization,
  path: "/clusters/$cluster",
  component: lazyRouteComponent(clusterPages, "ClusterLayout"),
});

const overview = createRoute({
  getParentRoute: () => cluster,
  path: "/",
  component: lazyRouteComponent(clusterPages, "Overview"),
});

const nodes = createRoute({
  getParentRoute: () => cluster,
  path: "/nodes",
  component: lazyRouteComponent(clusterPages, "Nodes"),
});

const workloads = createRoute({
  getParentRoute: () => cluster,
  path: "/workloads",
  component: lazyRouteComponent(clusterPages, "Workloads"),
});

const events = createRoute({
  getParentRoute: () => cluster,
  path: "/events",
  component: lazyRouteComponent(clusterPages, "Events"),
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

const usage = createRoute({
  getParentRoute: () => cluster,
  path: "/usage",
  component: lazyRouteComponent(clusterPages, "Usage"),
});

const placement = createRoute({
  getParentRoute: () => cluster,
  path: "/placement",
  component: lazyRouteComponent(clusterPages, "Placement"),
});

const tabPages = () => import("./pages/TabPages");

const clusterTab = createRoute({ getParentRoute: () => cluster, path: "/$tab", component: lazyRouteComponent(tabPages, "ClusterTab") });
const fleetTab = createRoute({ getParentRoute: () => app, path: "/service/$tab", component: lazyRouteComponent(tabPages, "FleetTab") });
const accountTab = createRoute({ getParentRoute: () => app, path: "/account/$tab", component: lazyRouteComponent(tabPages, "AccountTab") });

const organizationTab = createRoute({
  getParentRoute: () => app,
  path: "/organizations/$org/$tab",
  component: lazyRouteComponent(tabPages, "OrganizationTab"),
});

const clusterTree = cluster.addChildren([overview, nodes, workloads, events, resourceList, object, usage, placement, clusterTab]);
const organizationTree = organization.addChildren([
  organizationIndex,
  clusters,
  newCluster,
  members,
  tokens,
  clusterTree,
]);

export const router = createRouter({
  routeTree: root.addChildren([
    singleSignOn,
    cliSignIn,
    signIn,
    accept,
    signUp,
    resetPassword,
    app.addChildren([home, fleet, fleetMaintenance, fleetTab, account, accountTab, organizationTab, organizationTree]),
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
