/** The settings that can be changed while the cluster serves, as one form per subject. */

import { usePermissions } from "../../session";
import type { FieldSpec } from "../../ui/fields";
import { ResourceForm } from "../Resource";
import { useCluster } from "./context";

const sections: readonly (readonly [string, readonly FieldSpec[]])[] = [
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
    ],
  ],
];

export default function Settings({ path }: { path: string }) {
  const { admin } = usePermissions(useCluster().org);
  return sections.map(([title, fields]) => (
    <ResourceForm key={title} title={title} path={`${path}/settings`} fields={fields} readOnly={!admin} />
  ));
}
