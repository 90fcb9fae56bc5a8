/** The volumes that a restore, an undelete or a fork creates from snapshots, with the time of their data and their cost. */

import type { RestorePreview } from "../../api/types";
import { bytes } from "../../kube/format";
import { Table } from "../../ui/basics";
import { formatPrice, formatTime } from "../../ui/units";

export function NewVolumes({ volumes = [], currency }: Pick<RestorePreview, "volumes" | "currency">) {
  if (volumes.length === 0) return null;
  return (
    <Table label="New volumes" head={["New volume for", "Size", "Data from", "Cost per hour"]}>
      {volumes.map(({ claim, size_bytes, snapshot_time, hourly_cost }) => (
        <tr key={claim}>
          <th scope="row">{claim}</th>
          <td>{bytes(size_bytes)}</td>
          <td>{snapshot_time ? formatTime(snapshot_time, "seconds") : "A new snapshot"}</td>
          <td>
            {typeof hourly_cost === "number" && currency
              ? formatPrice(hourly_cost, currency)
              : "No charge from this fleet"}
          </td>
        </tr>
      ))}
    </Table>
  );
}
