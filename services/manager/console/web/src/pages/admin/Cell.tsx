/** One cell: its state and capacity, its load, its incidents and its clusters. */

import { Link } from "@tanstack/react-router";
import * as calls from "../../api/calls";
import type { CellInfo } from "../../api/types";
import { Card, Definitions, Empty } from "../../ui/basics";
import { Heading } from "../../ui/layout";
import { FleetIncidents } from "../Incidents";
import { Polled } from "../Polled";
import { CellTile } from "./CellMap";
import { ClusterTable } from "./Clusters";
import { MEASUREMENTS } from "./Load";

export default function Cell({ name }: { name: string }) {
  const above = (
    <Link to="/admin/$" params={{ _splat: "cells" }}>
      Cells
    </Link>
  );
  const content = (cells: CellInfo[]) => {
    const cell = cells.find((one) => one.name === name);
    if (!cell) return <Empty title={`The fleet has no cell ${name}`} />;
    return (
      <>
        <div className="columns">
          <Card title={cell.zone ? `In zone ${cell.zone}` : "State"}>
            <CellTile cell={cell} />
          </Card>
          <Load name={name} />
        </div>
        <FleetIncidents cell={name} />
        <Card title="Clusters">
          <ClusterTable path={`/fleet/clusters?cell=${encodeURIComponent(name)}`} />
        </Card>
      </>
    );
  };
  return (
    <>
      <Heading title={name} above={above} />
      <Polled label="the cells" load={() => calls.all<CellInfo>("/cells")}>
        {content}
      </Polled>
    </>
  );
}

function Load({ name }: { name: string }) {
  return (
    <Card title="Load">
      <Polled label="the fleet's status" load={calls.fleetStatus}>
        {({ cells }) => {
          const stats = cells.find((cell) => cell.name === name)?.stats;
          if (!stats) return <p className="hint">The cell has sent no measurements.</p>;
          return <Definitions inline rows={MEASUREMENTS.map(([title, format]) => [title, format(stats)] as const)} />;
        }}
      </Polled>
    </Card>
  );
}
