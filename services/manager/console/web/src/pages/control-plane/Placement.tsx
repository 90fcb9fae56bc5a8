import * as calls from "../../api/calls";
import { Card, Note, Table } from "../../ui/basics";
import { Polled } from "../Polled";
import { useCluster } from "../cluster/context";

/** Shows operators the same information as `roadstead fleet cluster placement`. */
export default function Placement() {
  const { org, cluster } = useCluster();
  return (
    <Card title="Placement">
      <Polled label="the placement" id={cluster.id} load={() => calls.placement(org, cluster.id)}>
        {({ replicas, max_per_zone, blocked, cells }) => (
          <>
            {blocked && <Note tone="bad">{blocked}</Note>}
            <p>
              Desired replicas: {replicas}
              {max_per_zone != null && `, at most ${max_per_zone} per zone`}. The cell with rank 1 would get the next
              one.
            </p>
            <Table label="Placement" head={["Cell", "Zone", "Host", "Replica", "Rank", "Reason"]}>
              {cells.map(({ cell, zone, host, role, rank, reason }) => (
                <tr key={cell}>
                  <th scope="row">{cell}</th>
                  <td>{zone}</td>
                  <td>{host}</td>
                  <td>{role ?? "–"}</td>
                  <td>{rank ?? "–"}</td>
                  <td className="message">{reason}</td>
                </tr>
              ))}
            </Table>
          </>
        )}
      </Polled>
    </Card>
  );
}
