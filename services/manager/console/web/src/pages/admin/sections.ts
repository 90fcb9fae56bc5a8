/** The sections of the operator's area. Each page is loaded on its first visit. */

import { lazy } from "react";
import type { Section } from "../navigation";

export const adminSections: readonly Section<unknown>[] = [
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
      { path: "enrollment", title: "Enrollment tokens", Page: lazy(() => import("./EnrollmentTokens")) },
    ],
  },
  {
    title: "Shards",
    icon: "shield",
    pages: [{ path: "shards", title: "Shards", Page: lazy(() => import("./Shards")) }],
  },
  {
    title: "Organizations",
    icon: "people",
    pages: [
      { path: "organizations", title: "Organizations", Page: lazy(() => import("./Organizations")) },
      { path: "sign-ups", title: "Sign-ups", keywords: "approve", Page: lazy(() => import("./PendingSignUps")) },
    ],
  },
  {
    title: "Plans and prices",
    icon: "card",
    pages: [{ path: "plans", title: "Plans and prices", Page: lazy(() => import("./Plans")) }],
  },
  {
    title: "Cloud",
    icon: "cloud",
    pages: [{ path: "cloud", title: "Cloud", keywords: "providers orphans", Page: lazy(() => import("./Cloud")) }],
  },
  {
    title: "Software",
    icon: "box",
    pages: [
      { path: "releases", title: "Releases", keywords: "agent clients", Page: lazy(() => import("./AgentRelease")) },
      { path: "addons", title: "Add-on catalog", Page: lazy(() => import("./AddonCatalog")) },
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
    pages: [{ path: "audit", title: "Audit log", Page: lazy(() => import("../activity/ManagementAudit")) }],
  },
];
