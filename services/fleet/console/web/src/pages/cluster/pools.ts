/** Describes the size of node pools, and the effects of actions on their machines. Pure. */

import type { NodePool } from "../../api/types";

/** `size` has no effect while `config.autoscaling` is set. */
type SizedPool = { size: number; ready: number; machines: readonly unknown[]; config?: { autoscaling?: object | null } };

export const isAutoscaled = (pool: SizedPool) => Boolean(pool.config?.autoscaling);

/** Returns the number of machines that a pool should have now. */
export const machineCount = (pool: SizedPool) => (isAutoscaled(pool) ? pool.machines.length : pool.size);

export const readiness = (pool: SizedPool) => `${pool.ready} of ${machineCount(pool)} ready${isAutoscaled(pool) ? " (autoscaled)" : ""}`;

export type MachineAction = "remove" | "replace" | "reboot";

const counted = (count: number, noun: string) => `${count} ${noun}${count === 1 ? "" : "s"}`;

/** Says what `action` on the machine `name` does to its pool. */
export function machineEffects(pool: Pick<NodePool, "size" | "machines" | "config">, name: string, action: MachineAction): string {
  const others = pool.machines.filter((machine) => machine.name !== name && machine.state !== "deleting");
  const readyCount = others.filter((machine) => machine.state === "joined").length;
  const ready = `The pool has ${readyCount === 0 ? "no other Ready machine" : counted(readyCount, "other Ready machine")}.`;
  if (action === "reboot") return `The machine is drained and rebooted. It keeps its disk and its address. ${ready}`;
  if (action === "replace") {
    return pool.config?.max_surge === 0
      ? `The machine is drained and deleted. A new one is created only afterward, because the maximum surge is 0. ${ready}`
      : `A new machine is created first. When it is Ready, this one is drained and deleted. ${ready}`;
  }

  const size = pool.config?.autoscaling
    ? `The pool keeps ${counted(others.length, "machine")}, and the autoscaler adds more if pods need them.`
    : `The pool's size goes from ${pool.size} to ${Math.max(pool.size - 1, 0)}.`;
  return `The machine is drained and deleted. ${size} ${ready}`;
}
