/** Shows a quarantine on its cluster's pages. */

import * as calls from "../api/calls";
import type { Cluster, Quarantine } from "../api/types";
import { useIdentity } from "../session";
import { Button, Note } from "../ui/basics";
import { ConfirmDialog } from "../ui/overlays";
import { refreshFleet } from "./Polled";

const CAUSES: Record<string, string> = {
  crash: "it crashed a shared cell",
  stall: "it stalled a shared cell",
  out_of_memory: "it exhausted the memory of a shared cell",
  organization: "two clusters of its organization caused faults",
};

function reason({ cause, activity }: Quarantine) {
  const text = CAUSES[cause] ?? "it caused a fault in a shared cell";
  return activity ? `${text} (${activity})` : text;
}

export function QuarantineNote({ org, cluster }: { org: string; cluster: Cluster }) {
  const { operator } = useIdentity();
  const { quarantine } = cluster;
  if (!quarantine) return null;
  return (
    <Note tone="bad">
      <div className="operation">
        <span>
          This cluster is quarantined, because {reason(quarantine)}. It{" "}
          {cluster.effective_isolation === "dedicated" ? "runs on" : "moves to"} dedicated cells, and stays there until
          the operator ends the quarantine.
        </span>
        {operator && quarantine.cause !== "organization" && <Release org={org} id={cluster.id} name={cluster.name} />}
      </div>
    </Note>
  );
}

function Release({ org, id, name }: { org: string; id: string; name: string }) {
  return (
    <ConfirmDialog
      title={`Release ${name} from quarantine?`}
      trigger={<Button aria-label={`Release ${name}`}>Release</Button>}
      confirm="Release"
      onConfirm={async () => {
        await calls.releaseCluster(org, id);
        await refreshFleet();
      }}
    >
      The cluster returns to shared cells, unless its isolation is dedicated. If the cause remains, it interrupts the
      other clusters of those cells again.
    </ConfirmDialog>
  );
}
