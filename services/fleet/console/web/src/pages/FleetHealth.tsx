import { Link } from "@tanstack/react-router";
import * as calls from "../api/calls";
import type { CellStats, FleetMember, FleetStatus } from "../api/types";
import { bytes } from "../kube/format";
import { Badge, Button, Card, Definitions, Note, Table } from "../ui/basics";
import { Stat } from "../ui/layout";
import { ConfirmDialog } from "../ui/overlays";
import { FleetMap } from "./FleetMap";
import { Polled, refreshFleet } from "./Polled";
import { QuarantinedClusters } from "./Quarantine";

const usedPercent = (free: number, total: number) => `${Math.round(100 - (100 * free) / Math.max(total, 1))} %`;
const milliseconds = (seconds: number) => `${(seconds * 1000).toFixed(1)} ms`;

/** The columns of a cell's measurements. */
const MEASUREMENTS: readonly (readonly [string, (stats: CellStats) => string | number])[] = [
  ["Replicas", (stats) => Object.values(stats.replicas).reduce((sum, count) => sum + count, 0)],
  ["Leaders", (stats) => stats.leaders],
  ["Elected", (stats) => stats.leader_changes],
  ["Memory", ({ resources }) => usedPercent(resources.memory_free_bytes, resources.memory_total_bytes)],
  ["Disk", ({ resources }) => usedPercent(resources.disk_free_bytes, resources.disk_total_bytes)],
  ["fsync", (stats) => milliseconds(stats.average_fsync_seconds)],
  ["Backup lag", (stats) => `${stats.backup_lag_seconds} s`],
  ["Connections", (stats) => stats.connections],
  ["Requests/s", (stats) => stats.requests_per_second.toFixed(1)],
  ["Errors/s", (stats) => stats.errors_per_second.toFixed(1)],
  ["Latency", (stats) => milliseconds(stats.average_latency_seconds)],
];

/** The first step of each alert's entry in `docs/operations/runbook.md`. */
const REMEDIES: Record<string, string> = {
  RoadsteadMemberOffline: "Read the member's log. If it is gone for good, remove it below.",
  RoadsteadCellUnreachable: "Start the cell again. If its disk is lost, run “roadstead cell replace”.",
  RoadsteadLinkDown: "Check the routes and firewalls between them, in both directions.",
  RoadsteadLinkDegraded: "Measure loss and delay between the machines, and check their CPU.",
  RoadsteadManagersDisagree: "Repair that manager's link. Clusters are not affected.",
  RoadsteadGatewayIsolated: "Take the gateway out of service, and check its network to the cells.",
  RoadsteadDiskStalled: "Read the kernel's log on that machine, and check its storage.",
  RoadsteadReplicasNotServing: "Look for a broken link or a stalled disk, and check the cell's CPU.",
  RoadsteadClustersUnavailable: "Bring their cells back. If those are lost, follow the runbook.",
  RoadsteadClustersDegraded: "Repair the faulty cells. If there are none, add or resume cells.",
  RoadsteadClustersQuarantined: "Find the cause in the table below, then release the cluster.",
  RoadsteadDedicatedCellNeeded: "Add dedicated cells.",
  RoadsteadReplicasWithoutQuorum: "Check the network between the cells.",
  RoadsteadReplicasUnreadable: "The cell's log names the file and the remedy.",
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

type HeavyCluster = { organization: string; name: string; load: { id: string; requests_per_second: number; memory_bytes: number } };

/** Shows the same information as `roadstead fleet status`, and the fleet's members. */
export function FleetHealth() {
  return (
    <Polled label="the fleet's status" load={calls.fleetStatus}>
      {(status) => (
        <>
          <Totals status={status} />
          <Summary status={status} />
          <FleetMap />
          <HeaviestClusters status={status} />
          <QuarantinedClusters status={status} />
          <Cells status={status} />
          <Members status={status} />
        </>
      )}
    </Polled>
  );
}

function Totals({ status: { cells, clusters, problems } }: { status: FleetStatus }) {
  const total = (value: (stats: CellStats) => number) => cells.reduce((sum, { stats }) => sum + (stats ? value(stats) : 0), 0);
  const reachable = cells.filter((cell) => cell.reachable).length;
  return (
    <div className="stats">
      <Stat label="Alerts" value={problems.length} tone={problems.length > 0 ? "bad" : "good"} />
      <Stat label="All clusters" value={Object.values(clusters.by_state).reduce((sum, count) => sum + count, 0).toLocaleString()} />
      <Stat label="Reachable cells" value={`${reachable} of ${cells.length}`} tone={reachable < cells.length ? "bad" : undefined} />
      <Stat label="Requests per second" value={total((stats) => stats.requests_per_second).toFixed(1)} />
      <Stat label="Free memory" value={bytes(total((stats) => stats.resources.memory_free_bytes))} />
      <Stat label="Free disk" value={bytes(total((stats) => stats.resources.disk_free_bytes))} />
    </div>
  );
}

function HeaviestClusters({ status }: { status: FleetStatus }) {
  const clusters = (status as { heaviest_clusters?: HeavyCluster[] }).heaviest_clusters ?? [];
  return (
    <Card title="Heaviest clusters">
      {clusters.length === 0 ? (
        <p>No cluster is awake.</p>
      ) : (
        <Table label="Heaviest clusters" head={["Cluster", "Organization", "Requests/s", "Memory"]}>
          {clusters.map(({ organization, name, load }) => (
            <tr key={load.id}>
              <th scope="row">
                <Link to="/o/$org/clusters/$cluster/usage" params={{ org: organization, cluster: name }}>
                  {name}
                </Link>
              </th>
              <td>{organization}</td>
              <td>{load.requests_per_second.toFixed(1)}</td>
              <td>{bytes(load.memory_bytes)}</td>
            </tr>
          ))}
        </Table>
      )}
    </Card>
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
      {status.problems.map(({ alert, message }) => (
        <Note key={message} tone="bad">
          <strong>{message}</strong>
          <p>
            {REMEDIES[alert]} The runbook has more under <code>{alert}</code>.
          </p>
        </Note>
      ))}
      <Definitions
        inline
        rows={[
          ["Clusters", byState.join(", ")],
          ["Quorum", `${degraded} degraded, ${unavailable} unavailable`],
          ["Dedicated cells", `${free_dedicated_cells} of ${dedicated_cells} free, ${waiting_clusters} clusters waiting`],
          ["Data format", status.format],
          ["Database backup", backupAge == null ? "not configured" : `${Math.floor(backupAge / 60)} minutes old`],
        ]}
      />
    </Card>
  );
}

function Cells({ status }: { status: FleetStatus }) {
  return (
    <Card title="Cells">
      <Table label="Cells" head={["Name", "Zone", "State", ...MEASUREMENTS.map(([title]) => title)]}>
        {status.cells.map(({ name, zone, reachable, stats }) => (
          <tr key={name}>
            <th scope="row">{name}</th>
            <td>{zone}</td>
            <td>
              <CellBadge status={status} name={name} reachable={reachable} />
            </td>
            {MEASUREMENTS.map(([title, format]) => (
              <td key={title}>{stats ? format(stats) : "–"}</td>
            ))}
          </tr>
        ))}
      </Table>
    </Card>
  );
}

function CellBadge({ status, name, reachable }: { status: FleetStatus; name: string; reachable: boolean }) {
  const report = status.reports?.find((candidate) => candidate.role === "cell" && candidate.name === name);
  const problem =
    (!reachable && "unreachable") ||
    (report?.disk_stalled_seconds && "disk stalled") ||
    (report?.replicas_not_serving && `${report.replicas_not_serving} not serving`);
  return <Badge tone={problem ? "bad" : "good"}>{problem || "serving"}</Badge>;
}

function Members({ status }: { status: FleetStatus }) {
  return (
    <Card title="Fleet members">
      <Table label="Fleet members" head={["Name", "Role", "Zone", "Host", "State", "Version", "Certificate expires", ""]}>
        {status.members.map((member) => (
          <tr key={member.id}>
            <th scope="row">{member.name}</th>
            <td>{member.dedicated ? "dedicated cell" : member.role}</td>
            <td>{member.zone}</td>
            <td>{member.host}</td>
            <td>
              <Badge tone={member.online ? "good" : "bad"}>{member.online ? "online" : "offline"}</Badge>{" "}
              {member.unconfined && <Badge tone="bad">not confined</Badge>}
            </td>
            <td>{member.build.version}</td>
            <td>{member.certificate_expires_at.slice(0, 10)}</td>
            <td className="row-actions">
              <RemoveMember member={member} />
            </td>
          </tr>
        ))}
      </Table>
    </Card>
  );
}

function RemoveMember({ member: { id, role, name } }: { member: FleetMember }) {
  return (
    <ConfirmDialog
      title={`Remove the ${role} ${name}?`}
      trigger={
        <Button variant="quiet" icon="trash" aria-label={`Remove the ${role} ${name}`}>
          Remove
        </Button>
      }
      confirm="Remove"
      typed={name}
      onConfirm={async () => {
        await calls.removeFleetMember(id);
        await refreshFleet();
      }}
    >
      The fleet refuses this member from now on, and its process exits. This cannot be undone: to use the machine again,
      join with an empty data directory.
      {role === "cell" && " Drain the cell first, or mark it as lost."}
      {role === "manager" && " Stop the manager first."}
    </ConfirmDialog>
  );
}
