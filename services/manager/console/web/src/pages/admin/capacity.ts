/** Adds up the capacity of the fleet. Pure. */

import type { CellResources, FleetMember } from "../../api/types";

type Cell = { name: string; stats?: { resources: CellResources } | null };

/**
 * Returns the free memory or disk space of the cells' machines. Cells on one machine report the same memory, and usually
 * the same disk, so a machine counts once. Cells with different totals have limits or disks of their own.
 */
export function freeBytes(
  cells: readonly Cell[],
  members: readonly Pick<FleetMember, "role" | "name" | "address">[],
  kind: "memory" | "disk",
): number {
  const machines = new Map(
    members.filter(({ role }) => role === "cell").map(({ name, address }) => [name, address.replace(/:\d+$/, "")]),
  );
  const free = new Map<string, number>();
  for (const { name, stats } of cells) {
    if (stats)
      free.set(
        `${machines.get(name) || name} ${stats.resources[`${kind}_total_bytes`]}`,
        stats.resources[`${kind}_free_bytes`],
      );
  }
  return [...free.values()].reduce((sum, bytes) => sum + bytes, 0);
}
