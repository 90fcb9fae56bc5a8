/** The recent errors of the cluster's webhooks, scheduler and controllers. */

import { AuditSearch, sinceFilter } from "../AuditSearch";

export default function ControlPlaneLog({ path }: { path: string }) {
  return (
    <AuditSearch
      title="Control plane errors"
      path={`${path}/logs`}
      filters={[{ name: "component", label: "Component", options: ["webhook", "scheduler", "controller"] }, sinceFilter]}
      columns={[["Time", "time"], ["Component", "component"], ["Count", "count"], ["Message", "message"]]}
    />
  );
}
