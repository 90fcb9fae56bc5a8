/** The pages that need no route of their own. Each is a tab, and is loaded on its first visit. */

import { type ComponentType, lazy } from "react";
import type { Role } from "../api/types";

export type Tab = {
  /** The last segment of the page's URL. */
  slug: string;
  title: string;
  /** The roles in the organization that see the tab. The default is all. An operator counts as an admin. */
  roles?: readonly Role[];
  /** The section of a cluster's sidebar. The default is "Manage". A `hidden` tab is reached only by links and the palette. */
  group?: "cluster" | "resources" | "hidden";
  /** `path` is the REST path of the tab's cluster or organization, or else `/fleet` or `/session`. */
  Page: ComponentType<{ path: string }>;
};

/** These pages can also call `useCluster`. */
export const clusterTabs: readonly Tab[] = [
  { slug: "helm", title: "Helm releases", group: "resources", Page: lazy(() => import("./resources/Helm")) },
  { slug: "types", title: "All resources", group: "resources", Page: lazy(() => import("./resources/Types")) },
  { slug: "deploy", title: "Deploy an app", group: "hidden", Page: lazy(() => import("./resources/Deploy")) },
  { slug: "create", title: "Create from YAML", group: "hidden", Page: lazy(() => import("./resources/Create")) },
  { slug: "history", title: "History", group: "cluster", Page: lazy(() => import("./history/History")) },
  { slug: "who-can", title: "Who can", roles: ["admin", "developer"], Page: lazy(() => import("./cluster/WhoCan")) },
  { slug: "backups", title: "Backups", Page: lazy(() => import("./cluster/Backups")) },
  { slug: "access", title: "Access", roles: ["admin"], Page: lazy(() => import("./cluster/Access")) },
  { slug: "settings", title: "Settings", Page: lazy(() => import("./cluster/Settings")) },
  { slug: "audit", title: "Audit", roles: ["admin"], Page: lazy(() => import("./cluster/Audit")) },
  { slug: "control-plane-log", title: "Control plane log", roles: ["admin", "developer"], Page: lazy(() => import("./cluster/ControlPlaneLog")) },
  { slug: "addons", title: "Add-ons", roles: ["admin", "developer"], Page: lazy(() => import("./cluster/Addons")) },
  { slug: "keys", title: "Keys", roles: ["admin"], Page: lazy(() => import("./cluster/Keys")) },
  { slug: "upgrade", title: "Upgrade", roles: ["admin", "developer"], Page: lazy(() => import("./cluster/Upgrade")) },
  { slug: "node-network", title: "Node network", Page: lazy(() => import("./cluster/NodeNetwork")) },
  { slug: "pool-settings", title: "Pool settings", Page: lazy(() => import("./cluster/PoolSettings")) },
  { slug: "agent-update", title: "Agent updates", Page: lazy(() => import("./cluster/AgentUpdate")) },
  { slug: "conditions", title: "Conditions", Page: lazy(() => import("./cluster/Status")) },
  { slug: "availability", title: "Availability", Page: lazy(() => import("./cluster/Availability")) },
];

export const organizationTabs: readonly Tab[] = [
  { slug: "single-sign-on", title: "Single sign-on", roles: ["admin"], Page: lazy(() => import("./IdentityProvider")) },
  { slug: "security", title: "Security", roles: ["admin"], Page: lazy(() => import("./SecurityPolicy")) },
  { slug: "service-accounts", title: "Service accounts", roles: ["admin"], Page: lazy(() => import("./ServiceAccounts")) },
  { slug: "audit", title: "Audit", roles: ["admin"], Page: lazy(() => import("./ManagementAudit")) },
  { slug: "operator-grants", title: "Operator grants", roles: ["admin"], Page: lazy(() => import("./OperatorGrants")) },
  { slug: "webhooks", title: "Webhooks", roles: ["admin"], Page: lazy(() => import("./Webhooks")) },
  { slug: "cloud-accounts", title: "Cloud accounts", roles: ["admin"], Page: lazy(() => import("./CloudAccounts")) },
  { slug: "quotas", title: "Quotas", Page: lazy(() => import("./Quotas")) },
  { slug: "billing", title: "Billing", roles: ["admin", "billing"], Page: lazy(() => import("./Billing")) },
];

/** Only operators see these. */
export const fleetTabs: readonly Tab[] = [
  { slug: "audit", title: "Audit", Page: lazy(() => import("./ManagementAudit")) },
  { slug: "plans", title: "Plans", Page: lazy(() => import("./Plans")) },
  { slug: "addons", title: "Add-ons", Page: lazy(() => import("./AddonCatalog")) },
  { slug: "cloud", title: "Cloud", Page: lazy(() => import("./FleetCloud")) },
  { slug: "agent-release", title: "Agent release", Page: lazy(() => import("./AgentRelease")) },
  { slug: "operators", title: "Operators", Page: lazy(() => import("./Operators")) },
];

export const accountTabs: readonly Tab[] = [
  { slug: "security", title: "Security", Page: lazy(() => import("./Security")) },
];

export function tabsFor(tabs: readonly Tab[], role: Role): Tab[] {
  return tabs.filter((tab) => tab.roles?.includes(role) ?? true);
}
