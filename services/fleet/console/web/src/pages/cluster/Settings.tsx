/** The settings that can be changed while the cluster serves, as one form per subject. */

import { usePermissions } from "../../session";
import type { FieldSpec } from "../../ui/fields";
import { ResourceForm } from "../Resource";
import { useCluster } from "./context";

const sections: readonly (readonly [string, readonly FieldSpec[]])[] = [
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
