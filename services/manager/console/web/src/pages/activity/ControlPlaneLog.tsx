/** The recent errors of the cluster's webhooks, scheduler and controllers. */

import type { ControlPlaneLogEntry } from "../../api/types";
import { capitalized } from "../../ui/units";
import { LogSearch, sinceFilter } from "./LogSearch";

const COMPONENTS = ["webhook", "scheduler", "controller", "join"].map((value) => ({ value, text: capitalized(value) }));

export default function ControlPlaneLog({ path }: { path: string }) {
  return (
    <LogSearch<ControlPlaneLogEntry>
      title="Control plane errors"
      path={`${path}/logs`}
      filters={[
        { name: "component", label: "Component", type: "choice", options: COMPONENTS, empty: "Any" },
        sinceFilter,
      ]}
      time={(entry) => entry.time}
      columns={[
        ["Component", (entry) => capitalized(entry.component)],
        ["Count", (entry) => entry.count.toLocaleString()],
        ["Message", (entry) => entry.message],
      ]}
      empty="Errors of webhooks, the scheduler and the controllers appear here."
    />
  );
}
