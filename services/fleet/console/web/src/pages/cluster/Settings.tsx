/** The settings that can be changed while the cluster serves, as one form per subject. */

import { usePermissions } from "../../session";
import type { FieldSpec } from "../../ui/fields";
import { ResourceForm } from "../Resource";
import { useCluster } from "./context";

const sections: readonly (readonly [string, readonly FieldSpec[]])[] = [
  [
    "API access",
    [
      {
        name: "allowed_sources",
        label: "Allowed sources",
        hint: "One CIDR per line, including your own address. If empty, all are allowed. Nodes and this page are exempt.",
        type: "list",
      },
      {
        name: "oidc_issuers",
        label: "OpenID Connect issuers, in JSON",
        hint: 'For example: [{"url": "https://id.example.com", "audiences": ["kubernetes"], "prefix": "corp:", "groups_claim": "groups"}]',
        type: "json",
      },
    ],
  ],
  [
    "Cloud resources",
    [
      {
        name: "allowed_cloud_resources",
        label: "Resources assigned to this cluster",
        hint: "One image, instance profile, certificate or static address per line. Developers can give node pools no others.",
        type: "list",
      },
      { name: "restrict_cloud_resources", label: "Load balancers may use only these resources", type: "boolean" },
    ],
  ],
  [
    "Admission",
    [
      {
        name: "admission_plugins",
        label: "Additional plug-ins",
        hint: "One per line: AlwaysPullImages, DenyServiceExternalIPs, PodNodeSelector, PodTolerationRestriction, EventRateLimit or OwnerReferencesPermissionEnforcement.",
        type: "list",
      },
      {
        name: "event_rate_limits",
        label: "Limits of EventRateLimit, in JSON",
        hint: 'If empty: [{"type": "Namespace", "qps": 50, "burst": 100}]',
        type: "json",
      },
    ],
  ],
  [
    "Pod Security defaults",
    [
      { name: "pod_security.enforce", label: "Refuse pods below", options: ["privileged", "baseline", "restricted"] },
      { name: "pod_security.warn", label: "Warn of pods below", options: ["privileged", "baseline", "restricted"] },
      { name: "pod_security.audit", label: "Audit pods below", options: ["privileged", "baseline", "restricted"] },
      { name: "pod_security.version", label: "Version of the standards", hint: "Such as v1.35. If empty, the latest." },
      {
        name: "pod_security.exempt_namespaces",
        label: "Exempt namespaces",
        hint: "One per line. kube-system is always exempt. A namespace's own labels take precedence.",
        type: "list",
      },
    ],
  ],
  [
    "Workload identity",
    [
      {
        name: "service_account_issuer",
        label: "Issuer of service account tokens",
        hint: "By default, it is public if the manager has a public certificate. The Keys tab shows the URL.",
        options: ["public", "in_cluster"],
      },
    ],
  ],
  [
    "Automatic upgrades",
    [
      {
        name: "release_channel",
        label: "Release channel",
        hint: "By default, the cluster is upgraded only on request.",
        options: ["rapid", "regular", "stable"],
      },
      {
        name: "maintenance_window.days",
        label: "Days of the maintenance window",
        hint: "One per line, such as saturday. If empty, the window opens every day.",
        type: "list",
      },
      { name: "maintenance_window.start", label: "Start of the window, in UTC", hint: "As HH:MM. If empty, midnight." },
      {
        name: "maintenance_window.duration_hours",
        label: "Length of the window, in hours",
        hint: "From 1 to 24. If empty, 4 with a start, and otherwise 24.",
        type: "number",
      },
    ],
  ],
  [
    "Audit policy",
    [
      {
        name: "audit.policy",
        label: "Policy of audit.k8s.io/v1, in YAML",
        hint: "If empty, the metadata of changes, of reads of Secrets and of connections to containers is recorded.",
        type: "multiline",
      },
    ],
  ],
  [
    "Activity",
    [
      {
        name: "idle_after_seconds",
        label: "Seconds without writes until the cluster becomes idle",
        hint: "At least 60. With 0, it never becomes idle. If empty, the operator's default applies.",
        type: "number",
      },
      {
        name: "hibernate_after_seconds",
        label: "Seconds without use until an idle cluster hibernates",
        hint: "At least 60. With 0, it never hibernates. If empty, the operator's default applies.",
        type: "number",
      },
      {
        name: "time_to_live_seconds",
        label: "Seconds from the cluster's creation until it is deleted",
        hint: "If empty, the cluster is kept.",
        type: "number",
      },
    ],
  ],
];

export default function Settings({ path }: { path: string }) {
  const { admin } = usePermissions(useCluster().org);
  return sections.map(([title, fields]) => (
    <ResourceForm key={title} title={title} path={`${path}/settings`} fields={fields} readOnly={!admin} />
  ));
}
