/** Shows the same information as `roadstead fleet status`: the alerts, each with its first remedy, and the key figures. */

import * as calls from "../../api/calls";
import type { FleetStatus } from "../../api/types";
import { forConsole } from "../../api/wording";
import { bytes } from "../../kube/format";
import { Card, Definitions, Note } from "../../ui/basics";
import { Stat } from "../../ui/layout";
import { formatDuration } from "../../ui/units";
import { FleetIncidents } from "../Incidents";
import { Polled } from "../Polled";
import { freeBytes } from "./capacity";
import { StopRemedy } from "./Stops";

/** The first step of each alert's entry in `docs/operations/runbook.md`. A stop brings its own remedy. */
const REMEDIES: Record<string, string> = {
  RoadsteadClockSkew: "Repair NTP on that machine. If the clock is right, confirm it under Maintenance.",
  RoadsteadMemberOffline: "Read the member's log. If it is gone for good, remove it under Fleet members.",
  RoadsteadCellUnreachable: "Start the cell again. If its disk is lost, run “roadstead cell replace”.",
  RoadsteadLinkDown: "Check the routes and firewalls between them, in both directions.",
  RoadsteadLinkDegraded: "Measure loss and delay between the machines, and check their CPU.",
  RoadsteadManagersDisagree: "Repair that manager's link. Clusters are not affected.",
  RoadsteadGatewayIsolated: "Take the gateway out of service, and check its network to the cells.",
  RoadsteadEdgeNotFollowing: "Read the edge's log. Until it is repaired, stop it, and take it out of DNS.",
  RoadsteadEdgeCertificateInvalid: "Replace the certificate's files on that edge. It needs no restart.",
  RoadsteadEdgeCertificateExpiring: "Check that the renewal runs, and that the new files reach every edge.",
  RoadsteadDiskStalled: "Read the kernel's log on that machine, and check its storage.",
  RoadsteadReplicasNotServing: "Look for a broken link or a stalled disk, and check the cell's CPU.",
  RoadsteadClustersUnavailable: "Bring their cells back. If those are lost, follow the runbook.",
  RoadsteadClustersDegraded: "Repair the faulty cells. If there are none, add or resume cells.",
  RoadsteadDedicatedCellNeeded: "Add dedicated cells.",
  RoadsteadReplicasWithoutQuorum: "Check the network between the cells.",
  RoadsteadReplicasUnreadable: "The cell's log names the file and the remedy.",
  RoadsteadHostBusy: "Look for other processes on that machine. If the cell itself is busy, add a cell.",
  RoadsteadSlowDisk: "Give the cell its own SSD, or drain it.",
  RoadsteadDiskAlmostFull: "Enlarge the disk, or add a cell. Do not delete files in the data directory.",
  RoadsteadMemoryAlmostFull: "Add a cell, or move the heaviest clusters.",
  RoadsteadBackupLagging: "Check that the bucket is reachable and not full. The cell's log has the error.",
  RoadsteadBackupVerificationFailed: "Run “roadstead fleet verify-backups” to see the cluster and the error.",
  RoadsteadManagerBackupOld: "Run “roadstead fleet backup”, which prints the error.",
  RoadsteadCertificateExpiring: "Check that the member reaches a manager, and that its disk is not full.",
  RoadsteadConnectionsNearLimit: "Add a cell, or raise its limit of open files.",
  RoadsteadUpgradeUnfinished: "Finish the upgrade, or roll it back. Maintenance shows its progress.",
};

export default function Health() {
  return (
    <Polled label="the fleet's status" load={calls.fleetStatus}>
      {(status) => (
        <>
          <Totals status={status} />
          <Summary status={status} />
          <FleetIncidents />
        </>
      )}
    </Polled>
  );
}

function Totals({ status: { cells, clusters, members, problems } }: { status: FleetStatus }) {
  const requests = cells.reduce((sum, { stats }) => sum + (stats?.requests_per_second ?? 0), 0);
  const reachable = cells.filter((cell) => cell.reachable).length;
  return (
    <div className="stats">
      <Stat label="Alerts" value={problems.length} tone={problems.length > 0 ? "bad" : "good"} />
      <Stat
        label="All clusters"
        value={Object.values(clusters.by_state)
          .reduce((sum, count) => sum + count, 0)
          .toLocaleString()}
      />
      <Stat
        label="Reachable cells"
        value={`${reachable} of ${cells.length}`}
        tone={reachable < cells.length ? "bad" : undefined}
      />
      <Stat label="Requests per second" value={requests.toFixed(1)} />
      <Stat label="Free memory" value={bytes(freeBytes(cells, members, "memory"))} />
      <Stat label="Free disk" value={bytes(freeBytes(cells, members, "disk"))} />
    </div>
  );
}

function Summary({ status }: { status: FleetStatus }) {
  const { by_state, degraded, unavailable } = status.clusters;
  const byState = Object.entries(by_state).map(([state, count]) => `${count} ${state}`);
  const { dedicated_cells = 0, free_dedicated_cells = 0, waiting_clusters = 0 } = status.isolation ?? {};
  const backupAge = status.manager_backup_age_seconds;
  return (
    <Card title="Health">
      {status.problems.length === 0 && <Note tone="good">The fleet is healthy.</Note>}
      {status.problems.map(({ alert, message, remedy }) => (
        <Note key={message} tone="bad">
          <strong>{forConsole(message)}</strong>
          {remedy && <StopRemedy remedy={remedy} />}
          <p>
            {!remedy?.command && REMEDIES[alert]} The runbook has more under <code>{alert}</code>.
          </p>
        </Note>
      ))}
      <Definitions
        inline
        rows={[
          ["Clusters", byState.join(", ")],
          ["Quorum", `${degraded} degraded, ${unavailable} unavailable`],
          [
            "Dedicated cells",
            `${free_dedicated_cells} of ${dedicated_cells} free, ${waiting_clusters} clusters waiting`,
          ],
          ["Data format", status.format],
          [
            "Database backup",
            backupAge == null
              ? "not configured"
              : `${formatDuration(backupAge < 60 ? backupAge : backupAge - (backupAge % 60))} old`,
          ],
        ]}
      />
    </Card>
  );
}
