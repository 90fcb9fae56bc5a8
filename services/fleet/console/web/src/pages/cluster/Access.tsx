/** The access entries of a cluster. */

import type { AccessEntry } from "../../api/types";
import type { FieldSpec } from "../../ui/fields";
import { ResourceTable } from "../Resource";

const fields: readonly FieldSpec[] = [
  { name: "name", label: "Name", hint: "Lowercase letters, digits and hyphens.", required: true, fixed: true },
  {
    name: "principal",
    label: "Principal",
    hint: "An email address, service-account:NAME, token:ID, role:developer, role:viewer or role:cluster-token.",
    required: true,
  },
  { name: "policy", label: "Policy", options: ["view", "edit", "admin"], required: true },
  { name: "namespaces", label: "Namespaces", hint: "One per line. If empty, the entry covers the whole cluster.", type: "list" },
];

export default function Access({ path }: { path: string }) {
  return (
    <>
      <p className="hint">Admins of the organization always have full access. Viewers get at most the view policy.</p>
      <ResourceTable<AccessEntry>
        title="Access entries"
        noun="access entry"
        path={`${path}/access-entries`}
        id={(entry) => entry.name}
        columns={[
          ["Name", (entry) => entry.name],
          ["Principal", (entry) => entry.principal],
          ["Policy", (entry) => entry.policy],
          ["Namespaces", (entry) => entry.namespaces?.join(", ") || "Whole cluster"],
        ]}
        fields={fields}
        editable
        deletion="This also affects existing kubeconfigs. A principal without entries of its own gets those of its role."
      />
    </>
  );
}
