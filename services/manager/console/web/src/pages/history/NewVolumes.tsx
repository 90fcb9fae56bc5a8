/** The volumes that a restore, an undelete or a fork creates from snapshots, with their zones, data and cost. */

import type { RestorePreview } from "../../api/types";
import { bytes } from "../../kube/format";
import { Badge, Table } from "../../ui/basics";
import { formatPrice, formatTime } from "../../ui/units";

export function NewVolumes({ volumes = [], currency }: Pick<RestorePreview, "volumes" | "currency">) {
  if (volumes.length === 0) return null;
  return (
    <Table label="New volumes" head={["New volume for", "Size", "Zone", "Data from", "Cost per hour"]}>
      {volumes.map(({ claim, size_bytes, zone, target_zone, snapshot_time, is_consistent, hourly_cost }) => (
        <tr key={claim}>
          <th scope="row">{claim}</th>
          <td>{bytes(size_bytes)}</td>
          <td>{target_zone ?? zone}</td>
          <td>
            {snapshot_time ? formatTime(snapshot_time, "seconds") : "A new snapshot"}
            {is_consistent === false && (
              <div>
                <Badge tone="bad">Not from one moment</Badge>
              </div>
            )}
          </td>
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
