/** The sections of the operator's area. Each page is loaded on its first visit. */

import { lazy } from "react";
import type { OperationId } from "../../api/types";
import type { Rights } from "../../rights";
import type { Section } from "../navigation";

const may = (operation: OperationId) => (rights: Rights) => rights.can(operation);

export const adminSections: readonly Section<Rights>[] = [
  {
    title: "Overview",
    icon: "home",
    pages: [{ path: "", title: "Fleet overview", keywords: "alerts health", Page: lazy(() => import("./Health")) }],
  },
  {
    title: "Cells",
    icon: "server",
    pages: [
      { path: "cells", title: "Map", keywords: "zones drain", Page: lazy(() => import("./CellMap")) },
      { path: "load", title: "Load", Page: lazy(() => import("./Load")) },
      { path: "links", title: "Links and disks", keywords: "probes", Page: lazy(() => import("./Links")) },
    ],
  },
  {
    title: "Fleet members",
    icon: "grid",
    pages: [
      { path: "members", title: "Members", Page: lazy(() => import("./Members")) },
      {
        path: "enrollment",
        title: "Enrollment tokens",
        needs: may("list_enrollment_tokens"),
        Page: lazy(() => import("./EnrollmentTokens")),
      },
    ],
  },
  {
    title: "Shards",
    icon: "shield",
    pages: [{ path: "shards", title: "Shards", needs: may("list_shards"), Page: lazy(() => import("./Shards")) }],
  },
  {
    title: "Organizations",
    icon: "people",
    pages: [
      { path: "organizations", title: "Organizations", Page: lazy(() => import("./Organizations")) },
      { path: "clusters", title: "All clusters", Page: lazy(() => import("./Clusters")) },
      {
        path: "hosted-links",
        title: "All links",
        keywords: "host abuse turn off origin",
        needs: may("list_fleet_links"),
        Page: lazy(() => import("./HostedLinks")),
      },
      {
        path: "sign-ups",
        title: "Sign-ups",
        keywords: "approve",
        needs: may("list_pending_sign_ups"),
        Page: lazy(() => import("./PendingSignUps")),
      },
    ],
  },
  {
    title: "Plans and prices",
    icon: "card",
    pages: [
      { path: "plans", title: "Plans and prices", needs: may("update_plan"), Page: lazy(() => import("./Plans")) },
    ],
  },
  {
    title: "Cloud",
    icon: "cloud",
    pages: [
      {
        path: "cloud",
        title: "Cloud",
        keywords: "providers orphans",
        needs: may("list_cloud_orphans"),
        Page: lazy(() => import("./Cloud")),
      },
    ],
  },
  {
    title: "Software",
    icon: "box",
    pages: [
      {
        path: "releases",
        title: "Releases",
        keywords: "agent clients",
        needs: may("get_agent_release"),
        Page: lazy(() => import("./AgentRelease")),
      },
      {
        path: "addons",
        title: "Add-on catalog",
        needs: may("list_addon_catalog_entries"),
        Page: lazy(() => import("./AddonCatalog")),
      },
    ],
  },
  {
    title: "Maintenance",
    icon: "sliders",
    pages: [
      {
        path: "maintenance",
        title: "Maintenance",
        keywords: "upgrade rebalancing key recovery",
        needs: may("get_rebalance"),
        Page: lazy(() => import("./Maintenance")),
      },
    ],
  },
  {
    title: "Operators",
    icon: "user",
    pages: [
      {
        path: "operators",
        title: "Operators",
        keywords: "support staff tokens recover account",
        needs: may("list_operators"),
        Page: lazy(() => import("./Operators")),
      },
      {
        path: "service",
        title: "Branding and sign-in",
        keywords: "logo color links identity provider sso",
        needs: may("update_fleet_branding"),
        Page: lazy(() => import("./Service")),
      },
    ],
  },
  {
    title: "Audit",
    icon: "pulse",
    pages: [
      {
        path: "audit",
        title: "Audit log",
        needs: may("list_fleet_audit_events"),
        Page: lazy(() => import("../activity/ManagementAudit")),
      },
    ],
  },
];
