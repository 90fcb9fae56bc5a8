//! Takes over the fault that ended the previous process.

use crate::state::CellState;

/// The start of the whole process waits for this fraction of the backoff, in case opening the cluster crashes.
const START_DELAY_DIVISOR: u32 = 10;

impl CellState {
    /// Takes over the fault that ended the previous process, if there was one. Call it before any cluster opens.
    pub(crate) async fn recover_faults(&self) {
        if let Some(mut record) = self.faults.last_exit()
            && let Some(assignment) = self.replicas.assignment(record.cluster)
        {
            record.fault.generation = assignment.generation;
            tracing::warn!(
                cluster = %record.cluster,
                cause = record.fault.cause().as_str_name(),
                activity = record.fault.activity.as_str(),
                "the previous process ended because of this cluster"
            );
            // A dedicated cell counts its faults. A shared cell needs only the first.
            if self.dedicated || !self.faults.contains(record.cluster) {
                self.faults.insert(record);
            }
        }

        for record in self.faults.list() {
            let assignment = self.replicas.assignment(record.cluster);
            let released_generation =
                assignment.map_or(i64::MAX, |assignment| assignment.released_generation);
            self.faults.forget_before(record.cluster, released_generation).await;
        }
        self.faults.finish_recovery().await;

        let backoff = self.crash_loop_backoff();
        if !backoff.is_zero() {
            tracing::warn!(?backoff, "delaying the cluster's control loops after a fault");
            tokio::time::sleep(backoff / START_DELAY_DIVISOR).await;
        }
    }
}
