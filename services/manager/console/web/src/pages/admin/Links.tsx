/** The partial faults that the members report: broken and slow links, stalled disks, and failing probes. */

import * as calls from "../../api/calls";
import type { FleetStatus, HealthReport } from "../../api/types";
import { bytes } from "../../kube/format";
import { Badge, Card, Note, Table } from "../../ui/basics";
import { capitalized, counted, formatDuration } from "../../ui/units";
import { Polled } from "../Polled";

export default function Links() {
  return (
    <Polled label="the fleet's status" load={calls.fleetStatus}>
      {(status) => (
        <>
          <LinkFaults status={status} />
          <Probes status={status} />
          <Disks status={status} />
        </>
      )}
    </Polled>
  );
}

function faultsOf({ isolated, links_down, links_unstable, links_slow }: HealthReport) {
  const faults = [
    ["Down", "bad", isolated && links_down.length === 0 ? ["every cell"] : links_down],
    ["Unstable", "bad", links_unstable],
    ["Slow", "busy", links_slow],
  ] as const;
  return faults.filter(([, , cells]) => cells.length > 0);
}

function LinkFaults({ status: { reports = [] } }: { status: FleetStatus }) {
  const rows = reports.flatMap((report) =>
    faultsOf(report).map(([state, tone, cells]) => (
      <tr key={`${report.role} ${report.name} ${state}`}>
        <th scope="row">
          {capitalized(report.role)} {report.name}
        </th>
        <td>
          <Badge tone={tone}>{state}</Badge>
        </td>
        <td className="wrap">{cells.join(", ")}</td>
        <td>{report.zone}</td>
        <td>{formatDuration(report.age_seconds)}</td>
      </tr>
    )),
  );
  return (
    <Card title="Links" description="Each manager, gateway and cell reports the cells that it cannot reach well.">
      {rows.length === 0 ? (
        <Note tone="good">No member reports a broken or slow link.</Note>
      ) : (
        <Table label="Links" head={["From", "State", "To", "Zone", "For"]}>
          {rows}
        </Table>
      )}
    </Card>
  );
}

function Probes({ status: { probes } }: { status: FleetStatus }) {
  const { cells = [], failures = [] } = probes ?? {};
  return (
    <Card title="Probes" description="The managers write to a test cluster on each cell, through each gateway.">
      {failures.map(({ gateway, cell, reason }) => (
        <Note key={`${gateway} ${cell}`} tone="bad">
          Probes of {cell ? `the cell ${cell}` : "all cells"} through{" "}
          {gateway ? `the gateway ${gateway}` : "all gateways"} fail: {reason}
        </Note>
      ))}
      {failures.length === 0 && (
        <Note tone={cells.length > 0 ? "good" : "idle"}>
          {cells.length > 0
            ? `No probe of ${counted(cells.length, "cell")} keeps failing.`
            : "No cell is being probed."}
        </Note>
      )}
    </Card>
  );
}

function Disks({ status: { cells, reports = [] } }: { status: FleetStatus }) {
  return (
    <Card title="Disks">
      <Table label="Disks" head={["Cell", "State", "Free", "Average fsync", "Replicas not serving"]}>
        {cells.map(({ name, stats }) => {
          const report = reports.find((one) => one.role === "cell" && one.name === name);
          const stalled = report?.disk_stalled_seconds;
          return (
            <tr key={name}>
              <th scope="row">{name}</th>
              <td>
                {stalled ? (
                  <Badge tone="bad">Stalled for {formatDuration(stalled)}</Badge>
                ) : stats ? (
                  <Badge tone="good">Writing</Badge>
                ) : (
                  <Badge tone="idle">Unknown</Badge>
                )}
              </td>
              <td>
                {stats && `${bytes(stats.resources.disk_free_bytes)} of ${bytes(stats.resources.disk_total_bytes)}`}
              </td>
              <td>{stats && `${(stats.average_fsync_seconds * 1000).toFixed(1)} ms`}</td>
              <td>{report?.replicas_not_serving ?? 0}</td>
            </tr>
          );
        })}
      </Table>
    </Card>
  );
}
