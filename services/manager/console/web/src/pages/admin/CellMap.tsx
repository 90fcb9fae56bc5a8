/** The fleet's cells by zone, with their capacity, and their drains. */

import { useState } from "react";
import * as calls from "../../api/calls";
import { request } from "../../api/http";
import type { CellInfo, CellState, ZoneInfo, ZoneState } from "../../api/types";
import { bytes } from "../../kube/format";
import { groupBy } from "../../live";
import { useRights } from "../../rights";
import { Badge, Button, Card, Note, Progress } from "../../ui/basics";
import { Gauge } from "../../ui/layout";
import { ConfirmDialog, showErrorToast } from "../../ui/overlays";
import { counted } from "../../ui/units";
import "../clusters.css";
import { Polled, refreshFleet } from "../Polled";
import { CellLink } from "./pageLinks";

export default function CellMap() {
  const { can } = useRights();
  return (
    <Card title="Fleet map">
      <Polled label="the cells" load={() => calls.all<CellInfo>("/cells")}>
        {(cells) => (
          <div className="stack">
            {[...groupBy(cells, (cell) => cell.zone ?? "")]
              .sort(([a], [b]) => a.localeCompare(b))
              .map(([zone, members]) => (
                <div key={zone} className="fleet-zone">
                  <header>
                    <h3>{zone ? `Zone ${zone}` : "No zone"}</h3>
                    {zone && can("update_zone") && <ZoneActions zone={zone} cells={members} />}
                  </header>
                  {members.map((cell) => (
                    <CellTile key={cell.id} cell={cell} />
                  ))}
                </div>
              ))}
          </div>
        )}
      </Polled>
    </Card>
  );
}

function ZoneActions({ zone, cells }: { zone: string; cells: readonly CellInfo[] }) {
  const path = `/zones/${encodeURIComponent(zone)}`;
  const hasCell = (desired: CellState) => cells.some(({ state = "active" }) => state === desired);
  const setState = async (state: ZoneState) => {
    await request(path, { method: "PATCH", body: { state } });
    await refreshFleet();
  };
  return (
    <>
      {hasCell("active") && (
        <ConfirmDialog
          title={`Drain the zone ${zone}?`}
          trigger={<Button aria-label={`Drain zone ${zone}`}>Drain zone</Button>}
          confirm="Drain"
          onConfirm={() => setState("draining")}
        >
          <Polled label="the effects" id={zone} load={() => request<ZoneInfo>(path)}>
            {(info) => <ZoneDrainEffects zone={info} />}
          </Polled>
        </ConfirmDialog>
      )}
      {hasCell("draining") && (
        <Button aria-label={`Resume zone ${zone}`} onClick={() => void setState("active").catch(showErrorToast)}>
          Resume zone
        </Button>
      )}
    </>
  );
}

function ZoneDrainEffects({ zone: { active_cells, draining_cells, leaders, drain } }: { zone: ZoneInfo }) {
  return (
    <div className="stack">
      <p>
        This moves {counted(leaders, "leader")} and {counted(drain.moving_replicas, "replica")} off{" "}
        {counted(active_cells.length + draining_cells.length, "cell")}. The zone gets no new replicas until you resume
        it.
      </p>
      {drain.staying_replicas > 0 && (
        <p>No other cell can take {counted(drain.staying_replicas, "replica")}, which will stay.</p>
      )}
      {drain.dependent_clusters > 0 && (
        <Note tone="busy">
          After the drain, stopping the zone still makes {counted(drain.dependent_clusters, "cluster")} unavailable.
        </Note>
      )}
    </div>
  );
}

export function CellTile({ cell }: { cell: CellInfo }) {
  const mayDrain = useRights().can("update_cell");
  const { name, state = "active", resources } = cell;
  const problem =
    (state === "lost" && "lost") ||
    (!cell.reachable && "unreachable") ||
    (cell.disk_stalled && "disk stalled") ||
    (cell.full && "disk full");
  const setState = async (desired: CellState) => {
    await request(`/cells/${encodeURIComponent(name)}`, { method: "PATCH", body: { state: desired } });
    await refreshFleet();
  };
  const meter = (label: string, used: number, limit: number | undefined, format: (value: number) => string) => (
    <Gauge label={label} used={used} limit={limit} format={format} />
  );
  return (
    <div className="cell-tile" role="group" aria-label={`Cell ${name}`}>
      <header>
        <strong>
          <CellLink name={name} />
        </strong>
        <Badge tone={problem ? "bad" : state === "draining" ? "busy" : "good"}>{problem || state}</Badge>
        {mayDrain && state === "active" && (
          <ConfirmDialog
            title={`Drain the cell ${name}?`}
            trigger={<Button aria-label={`Drain ${name}`}>Drain</Button>}
            confirm="Drain"
            onConfirm={() => setState("draining")}
          >
            Its leaders and replicas move to other cells, and it gets no new replicas until you resume it. A replica
            that no other cell can take stays.
          </ConfirmDialog>
        )}
        {mayDrain && state === "draining" && (
          <Button aria-label={`Resume ${name}`} onClick={() => void setState("active").catch(showErrorToast)}>
            Resume
          </Button>
        )}
      </header>
      <p className="hint">
        {[
          cell.host && `Host ${cell.host}`,
          cell.dedicated && "dedicated",
          cell.shard && cell.shard !== "default" && `shard ${cell.shard}`,
        ]
          .filter(Boolean)
          .join(", ")}
      </p>
      {meter("Replicas", cell.clusters, cell.capacity, (count) => count.toLocaleString())}
      {resources &&
        meter(
          "Memory",
          resources.memory_total_bytes - resources.memory_free_bytes,
          resources.memory_total_bytes,
          bytes,
        )}
      {resources &&
        meter("Disk", resources.disk_total_bytes - resources.disk_free_bytes, resources.disk_total_bytes, bytes)}
      {state !== "active" && <DrainProgress cell={cell} />}
    </div>
  );
}

/** The manager does not record how many replicas a drain began with, so the bar starts when the page first sees it. */
function DrainProgress({ cell: { name, clusters, leaders = 0, stuck = [] } }: { cell: CellInfo }) {
  const [initial] = useState(clusters);
  return (
    <>
      <p role="status">
        {clusters === 0
          ? "Drained. The cell can be stopped."
          : `Left to move: ${counted(clusters, "replica")}, ${counted(leaders, "leader")}`}
      </p>
      <Progress
        label={`Drain of ${name}`}
        value={clusters === 0 ? 100 : 100 - (100 * clusters) / Math.max(initial, clusters)}
      />
      {stuck.map((reason) => (
        <p key={reason} className="hint">
          {reason}
        </p>
      ))}
    </>
  );
}
