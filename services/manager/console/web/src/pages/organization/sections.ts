/** The sections of an organization. Each page is loaded on its first visit. */

import { lazy } from "react";
import type { OperationId } from "../../api/types";
import type { Rights } from "../../rights";
import type { Section } from "../navigation";
import Clusters from "./Clusters";

const may = (operation: OperationId) => (rights: Rights) => rights.can(operation);

/** For a guest who sees no cluster. The page takes the place of the list of clusters, to which every start leads. */
export const linkOnlySections: readonly Section<Rights>[] = [
  {
    title: "Links",
    icon: "globe",
    pages: [{ path: "clusters", title: "Links", Page: lazy(() => import("../links/SharedLinks")) }],
  },
];

export const organizationSections: readonly Section<Rights>[] = [
  {
    title: "Clusters",
    icon: "box",
    pages: [
      { path: "clusters", title: "Clusters", needs: may("list_clusters"), Page: Clusters },
      {
        path: "deleted",
        title: "Deleted clusters",
        keywords: "recover receipts retained volumes",
        needs: may("list_deleted_clusters"),
        Page: lazy(() => import("./Deleted")),
      },
      {
        path: "new-cluster",
        title: "Create a cluster",
        hidden: true,
        needs: may("create_cluster"),
        Page: lazy(() => import("./NewCluster")),
      },
    ],
  },
  {
    title: "People",
    icon: "people",
    pages: [
      {
        path: "members",
        title: "Members",
        keywords: "invite",
        needs: may("list_members"),
        Page: lazy(() => import("./Members")),
      },
      {
        path: "service-accounts",
        title: "Service accounts",
        needs: may("list_service_accounts"),
        Page: lazy(() => import("./ServiceAccounts")),
      },
      {
        path: "tokens",
        title: "API tokens",
        needs: (rights) => rights.can("list_members") && rights.can("list_tokens"),
        Page: lazy(() => import("./Tokens")),
      },
    ],
  },
  {
    title: "Billing",
    icon: "card",
    pages: [
      {
        path: "billing",
        title: "Bill",
        keywords: "cost statement",
        needs: may("get_statement"),
        Page: lazy(() => import("./Billing")),
      },
      {
        path: "plan",
        title: "Plan and prices",
        keywords: "limits quotas",
        needs: may("list_quotas"),
        Page: lazy(() => import("./Quotas")),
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
        needs: may("list_audit_events"),
        Page: lazy(() => import("../activity/ManagementAudit")),
      },
      {
        path: "operations",
        title: "Operations",
        needs: may("list_audit_events"),
        Page: lazy(() => import("./Operations")),
      },
      {
        path: "operator-grants",
        title: "Operator access",
        keywords: "grants",
        needs: may("revoke_operator_grant"),
        Page: lazy(() => import("./OperatorGrants")),
      },
    ],
  },
  {
    title: "Settings",
    icon: "sliders",
    pages: [
      {
        path: "security",
        title: "Security",
        keywords: "policy second factor public links",
        needs: may("get_security_policy"),
        Page: lazy(() => import("./SecurityPolicy")),
      },
      {
        path: "single-sign-on",
        title: "Single sign-on",
        keywords: "sso oidc",
        needs: may("get_identity_provider"),
        Page: lazy(() => import("./IdentityProvider")),
      },
      {
        path: "cloud-accounts",
        title: "Cloud accounts",
        needs: may("list_cloud_accounts"),
        Page: lazy(() => import("./CloudAccounts")),
      },
      { path: "webhooks", title: "Webhooks", needs: may("list_webhooks"), Page: lazy(() => import("./Webhooks")) },
    ],
  },
];
