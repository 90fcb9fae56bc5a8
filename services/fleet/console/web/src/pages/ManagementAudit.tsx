/** The management audit log of an organization or of the fleet, and an organization's operations. */

import { valueAt } from "../ui/fields";
import { AuditSearch, sinceFilter, untilFilter } from "./AuditSearch";

export default function ManagementAudit({ path }: { path: string }) {
  return (
    <>
      <AuditSearch
        title="Audit log"
        path={`${path}/audit-events`}
        filters={[
          { name: "actor", label: "Actor" },
          { name: "action", label: "Action", hint: "Such as clusters.delete." },
          { name: "cluster", label: "Cluster" },
          sinceFilter,
          untilFilter,
        ]}
        columns={[
          ["Time", "time"], ["Actor", "actor.name"], ["Address", "actor.address"], ["Action", "action"],
          ["Cluster", "cluster"], ["Status", "status"], ["Change or refusal", (entry) => valueAt(entry, "refusal") ?? valueAt(entry, "diff")],
        ]}
      />
      {path !== "/fleet" && (
        <AuditSearch
          title="Operations"
          path={`${path}/operations`}
          filters={[]}
          columns={[["Started", "created_at"], ["Actor", "actor.name"], ["Kind", "kind"], ["Target", "target"], ["State", "state"]]}
        />
      )}
    </>
  );
}
