//! Commits a plan as a series of commands, each with the job's progress.

use std::ops::RangeInclusive;

use base_clock::Timestamp;
use store_mvcc::{StoreKey, Term, WriteCommand, WriteOp};
use store_raft::{RaftGroup, WriteError};
use tenant_restore::RestorePlan;

use super::job::{FINISHED, INCOMPLETE, PENDING, RestoreJob, RestoreKind, delete_op, put_op};

/// Approximate limit on the bytes that one command writes and replaces. Its events must fit into a
/// collection's ring buffer; otherwise the backup would have a gap at a point that users may want to restore.
pub(super) const MAX_COMMAND_BYTES: usize = 2 << 20;
/// Extra bytes charged for each operation, because the ring buffers also limit the number of events.
const OP_OVERHEAD_BYTES: usize = 256;

/// Commits `plan` in batches, each together with the job's progress. All batches have the same timestamp, so
/// no point in time falls between them. `on_commit` gets the revisions of each batch.
pub(super) async fn write_in_batches(
    group: &RaftGroup,
    on_commit: &(dyn Fn(&RestoreJob, RangeInclusive<u64>) + Sync),
    term: Term,
    job: &mut RestoreJob,
    plan: RestorePlan,
    now: Timestamp,
) -> Result<(), WriteError> {
    // Record the undo point only after planning: clients keep writing, and an undo must bring back everything
    // that the plan deletes.
    if !job.has_begun() {
        job.previous_revision = group.space().revision().0;
    }

    let mut remaining_ops = plan.ops.into_iter();
    loop {
        let mut ops: Vec<WriteOp> = Vec::new();
        let mut bytes = 0;
        let mut updated_job = job.clone();
        while (bytes < MAX_COMMAND_BYTES || ops.last().is_some_and(|op| plan.inseparable.contains(op.key())))
            && let Some(op) = remaining_ops.next()
        {
            let replaced = group.space().get(op.key());
            bytes += OP_OVERHEAD_BYTES + op.size_bytes() + replaced.map_or(0, |entry| entry.value.len());
            match op {
                // Users are told numbers of objects. All node ports together do not fill a batch, so the first batch
                // still shows that the job has begun.
                _ if tenant_restore::is_internal(&op.key().collection) => {}
                WriteOp::Put { .. } => updated_job.written += 1,
                WriteOp::Delete { .. } => updated_job.deleted += 1,
            }
            ops.push(op);
        }

        updated_job.remaining = remaining_ops.len() as u64;
        let is_last = remaining_ops.as_slice().is_empty();
        if is_last {
            updated_job.deleted_volumes.clear();
        }

        let (key, obsolete_key): (&StoreKey, &StoreKey) =
            if is_last { (&FINISHED, &PENDING) } else { (&PENDING, &FINISHED) };
        ops.extend([
            put_op(key, serde_json::to_vec(&updated_job).expect("a restore job serializes to JSON")),
            delete_op(obsolete_key),
        ]);
        if is_last && matches!(job.kind, RestoreKind::Restore { .. }) {
            ops.push(delete_op(&INCOMPLETE));
        }

        let command =
            WriteCommand { ops, fence: Some(term), at_ms: now.as_millisecond(), ..WriteCommand::default() };
        let applied = group.write(command).await?;
        // The deletion of a missing key has no revision of its own.
        let changes = applied.iter().filter(|op| op.entry.is_some() || op.previous.is_some());
        let revisions = changes.map(|op| op.revision.0);
        if let Some((first, last)) = revisions.clone().min().zip(revisions.max()) {
            on_commit(job, first..=last);
        }

        *job = updated_job;
        if is_last {
            return Ok(());
        }
    }
}
