/** Prepares the `series` of a cluster's usage for charts. Pure. */

import type { ClusterUsage, Incident } from "../../api/types";

export type Minute = {
  time: string;
  requests: number;
  client_errors: number;
  server_errors: number;
  rejected_requests: number;
  latency_buckets: number[];
  used_bytes: number;
  used_keys: number;
};

/** The edges of the latency buckets. The last bucket has no upper edge, so it counts as its lower one. */
const EDGES_MS = [0, 1, 5, 25, 100, 250, 1000, 5000, 5000];
/** The span of a chart. The server keeps no more than the maximum. */
const [MIN_MINUTES, MAX_MINUTES] = [15, 180];

/** Estimates the latency in milliseconds below which `share` of the requests were, as Prometheus does. Null without requests. */
export function percentile(buckets: readonly number[], share: number): number | null {
  let rank = share * buckets.reduce((sum, count) => sum + count, 0);
  for (const [index, count] of buckets.entries()) {
    const [low = 0, high = low] = EDGES_MS.slice(index);
    if (count > 0 && rank <= count) return low + ((high - low) * rank) / count;
    rank -= count;
  }
  return null;
}

/**
 * Returns one entry for every minute up to `nowMs`, with `time` in seconds. In a quiet minute, `load` is absent and
 * `stored` is the last known value. `isGap` is true if the minute may not have been quiet: it precedes everything that
 * the replicas remember, or it overlaps one of the `outages`.
 */
export function everyMinute(
  usage: Pick<ClusterUsage, "storage"> & { series?: Minute[] },
  nowMs: number,
  outages: readonly Pick<Incident, "started_at" | "ended_at">[] = [],
) {
  const known = new Map((usage.series ?? []).map((load) => [Math.floor(Date.parse(load.time) / 60_000), load]));
  const last = Math.max(Math.floor(nowMs / 60_000), ...known.keys());
  const first = Math.max(last - MAX_MINUTES + 1, Math.min(last - MIN_MINUTES + 1, ...known.keys()));
  const oldest = Math.min(last, ...known.keys());
  const isInOutage = (minute: number) =>
    outages.some(
      ({ started_at, ended_at }) =>
        Date.parse(started_at) < (minute + 1) * 60_000 && (!ended_at || Date.parse(ended_at) > minute * 60_000),
    );

  let stored: { used_bytes: number; used_keys: number } | undefined;
  return Array.from({ length: last - first + 1 }, (_, index) => {
    const load = known.get(first + index);
    stored = first + index === last ? usage.storage : (load ?? stored);
    const isGap = !load && (first + index < oldest || isInOutage(first + index));
    return { time: 60 * (first + index), load, stored: isGap ? undefined : stored, isGap };
  });
}
