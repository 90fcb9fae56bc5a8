/** Reads the server's preview of a restore, an undelete or a fork. Pure. Not here: its display (`PlanPreview.tsx`). */

import { ApiError } from "../../api/http";
import type { RestorePreview } from "../../api/types";
import { CONSENT_FLAGS, CONSENT_LABELS, type ConsentFlag } from "../../api/wording";

/** A preview, or the reason why the manager could not make one. */
export type PreviewOutcome = RestorePreview | ApiError;

/** A preview has less time than the change, so only an error that the change would have too is thrown. */
export async function previewOrError(preview: Promise<RestorePreview>): Promise<PreviewOutcome> {
  try {
    return await preview;
  } catch (thrown) {
    if (thrown instanceof ApiError && thrown.status >= 500) return thrown;
    throw thrown;
  }
}

const newSnapshots = ({ volumes = [] }: RestorePreview) => volumes.filter((volume) => !volume.snapshot_id).length;

/**
 * Returns the point of a fork that has exactly the previewed objects. Only `latest` can name another state by the time
 * that the user confirms. It is kept if the fork takes new snapshots, because a revision would select earlier ones.
 * A restore must not use this, because it would revert the writes since its preview.
 */
export function previewedPoint(requested: string, outcome: PreviewOutcome | null | undefined): string {
  if (requested !== "latest" || !outcome || outcome instanceof ApiError || newSnapshots(outcome) > 0) return requested;
  return String(outcome.point.revision);
}

/** Returns the flags that would change the plan, or lift its refusal. Without a preview, any of them may. */
export function relevantConsents(outcome: PreviewOutcome, isFork: boolean): readonly ConsentFlag[] {
  // After a restore or an undelete, no other cluster uses the storage.
  const flags = CONSENT_FLAGS.filter((flag) => isFork || flag !== "share_volumes");
  if (outcome instanceof ApiError) {
    // All refusals of a plan have one problem type, so only the message says that a flag lifts this one.
    return flags.filter((flag) => outcome.status >= 500 || outcome.detail.includes(CONSENT_LABELS[flag]));
  }

  // `blocked` would not do: it also has the workloads that an earlier copy held back, which no flag of this one starts.
  const warns = (...reasons: string[]) => outcome.warnings.some(({ reason }) => reasons.includes(reason));
  const matters: Record<ConsentFlag, boolean> = {
    run_jobs: warns("JobSuspended"),
    share_volumes: warns("VolumeNotShared"),
    replace_lost_volumes: outcome.lost_volumes > 0,
    // The fork's operation finds out whether new snapshots are from one moment.
    allow_inconsistent_volumes: warns("VolumeNotFromOneMoment", "NewerSnapshotsSkipped") || newSnapshots(outcome) > 1,
  };
  return flags.filter((flag) => matters[flag]);
}
