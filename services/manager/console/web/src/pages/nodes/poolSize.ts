/** Describes the size of node pools. Pure. */

type Scaling = { config?: { autoscaling?: { min_size?: number | null; max_size?: number | null } | null } };

/** `size` has no effect while `config.autoscaling` is set. */
type SizedPool = Scaling & { size: number; ready: number; machines: readonly unknown[] };

export const isAutoscaled = (pool: Scaling) => Boolean(pool.config?.autoscaling);

/** Returns the number of machines that a pool should have now. */
export const machineCount = (pool: SizedPool) => (isAutoscaled(pool) ? pool.machines.length : pool.size);

export function readiness(pool: SizedPool): string {
  const limits = pool.config?.autoscaling;
  return `${pool.ready} of ${machineCount(pool)} ready${limits ? `, autoscaled from ${limits.min_size ?? 0} to ${limits.max_size}` : ""}`;
}
