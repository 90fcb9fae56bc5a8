/** The measurements of each cell, and the clusters that load the fleet most. */

import { Link } from "@tanstack/react-router";
import * as calls from "../../api/calls";
import type { CellStats, FleetStatus } from "../../api/types";
import { bytes } from "../../kube/format";
import { Badge, Card, Table } from "../../ui/basics";
import { Polled } from "../Polled";
import { CellLink, CustomerLink } from "./pageLinks";

const usedPercent = (free: number, total: number) => `${Math.round(100 - (100 * free) / Math.max(total, 1))} %`;
const milliseconds = (seconds: number) => `${(seconds * 1000).toFixed(1)} ms`;

/** The columns of a cell's measurements. */
export const MEASUREMENTS: readonly (readonly [string, (stats: CellStats) => string | number])[] = [
  ["Replicas", (stats) => Object.values(stats.replicas).reduce((sum, count) => sum + count, 0)],
  ["Leaders", (stats) => stats.leaders],
  ["Elected", (stats) => stats.leader_changes],
  ["Memory", ({ resources }) => usedPercent(resources.memory_free_bytes, resources.memory_total_bytes)],
  ["CPU pressure", ({ resources: { cpu_pressure_percent: percent } }) => (percent == null ? "–" : `${percent} %`)],
  ["Backup lag", (stats) => `${stats.backup_lag_seconds} s`],
  ["Connections", (stats) => stats.connections],
  ["Requests/s", (stats) => stats.requests_per_second.toFixed(1)],
  ["Errors/s", (stats) => stats.errors_per_second.toFixed(1)],
  ["Latency", (stats) => milliseconds(stats.average_latency_seconds)],
];

export default function Load() {
  return (
    <Polled label="the fleet's status" load={calls.fleetStatus}>
      {(status) => (
        <>
          <Cells status={status} />
          <HeaviestClusters status={status} />
        </>
      )}
    </Polled>
  );
}

function Cells({ status }: { status: FleetStatus }) {
  return (
    <Card title="Cells">
      <Table label="Cells" head={["Name", "Zone", "State", ...MEASUREMENTS.map(([title]) => title)]}>
        {status.cells.map(({ name, zone, reachable, stats }) => (
          <tr key={name}>
            <th scope="row">
              <CellLink name={name} />
            </th>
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

function HeaviestClusters({ status }: { status: FleetStatus }) {
  const clusters = status.heaviest_clusters ?? [];
  return (
    <Card title="Heaviest clusters">
      {clusters.length === 0 ? (
        <p>No cluster is awake.</p>
      ) : (
        <Table label="Heaviest clusters" head={["Cluster", "Organization", "Requests/s", "Memory"]}>
          {clusters.map(({ organization, name, load }) => (
            <tr key={load.id}>
              <th scope="row">
                <Link to="/o/$org/clusters/$cluster/$tab" params={{ org: organization, cluster: name, tab: "usage" }}>
                  {name}
                </Link>
              </th>
              <td>
                <CustomerLink name={organization} />
              </td>
              <td>{load.requests_per_second.toFixed(1)}</td>
              <td>{bytes(load.memory_bytes)}</td>
            </tr>
          ))}
        </Table>
      )}
    </Card>
  );
}
