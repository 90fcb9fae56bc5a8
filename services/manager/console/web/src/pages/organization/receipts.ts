/** Summarizes the receipt of a purged cluster. Pure. */

/** Counts resources by kind, for example `Removed: data-key, 2 machine. Kept: volume.` A kept resource still exists. */
export function describeResources(
  resources: readonly { kind: string; kept?: boolean; versions_expire_at?: string | null }[],
): string {
  const sentence = (title: string, isKept: boolean) => {
    const counts = new Map<string, number>();
    for (const { kind, kept = false } of resources) if (kept === isKept) counts.set(kind, (counts.get(kind) ?? 0) + 1);
    return counts.size === 0
      ? []
      : [`${title}: ${[...counts].map(([kind, count]) => (count > 1 ? `${count} ${kind}` : kind)).join(", ")}.`];
  };
  const versions = resources.flatMap(({ versions_expire_at: time }) =>
    time ? [`Old versions of the backup expire on ${time.slice(0, 10)}.`] : [],
  );
  return [...sentence("Removed", false), ...sentence("Kept", true), ...versions].join(" ");
}
