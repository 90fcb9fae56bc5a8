//! Queries for the periods in which the manager's records are incomplete.
//!
//! An outage of the managers is an incident, which is kept for as long as usage. A restore of the database is a
//! document, so that it survives the next restore.

use base_brake::DeletionPermit;
use base_clock::Timestamp;
use fleet_model::incident::{IncidentCause, RecordGap, RecordGapCause};
use serde::{Deserialize, Serialize};

use super::documents::put_document;
use super::{DbError, DbTransaction, Document, DocumentOwner, IncidentRow, ManagerDb, from_row, sql};

/// A manager that cannot reach the bucket, or has none, notices a restore only after its start.
const MAX_DETECTION_DELAY_MS: i64 = 600_000;

/// The time whose audit events and usage a restore has lost. Its name sorts by `start`.
#[derive(Debug, Serialize, Deserialize)]
struct LostPeriod {
    start: Timestamp,
    end: Timestamp,
}

impl Document for LostPeriod {
    const KIND: &'static str = "lost period";
    /// More than one restore on each day for which usage is kept.
    const MAX_PER_OWNER: i64 = 1000;
}

struct RecordTimes {
    heartbeat: Option<Timestamp>,
    outage: Option<Timestamp>,
    backup: Option<Timestamp>,
}

from_row!(RecordTimes { heartbeat, outage, backup });

/// Records that the database was restored. The journal has neither audit events nor usage, so those since the restored
/// state are lost. `first_lost_change` is the time of the oldest change that the journal brings back.
pub(crate) async fn record_restore(
    tx: &mut DbTransaction,
    first_lost_change: Option<Timestamp>,
    now: Timestamp,
) -> Result<(), DbError> {
    // The heartbeat dates the restored state. A manager that has replaced it has begun an incident at that time.
    let select = sql("SELECT (SELECT seen_ms FROM incident_heartbeat) AS heartbeat,
             (SELECT MIN(started_ms) FROM incidents WHERE cause IN ('ManagersDown', 'FleetDown') AND ended_ms >= $1)
                 AS outage,
             (SELECT last_backup_ms FROM journal_state) AS backup");
    let times: Option<RecordTimes> =
        tx.one(select.bind(now.as_millisecond() - MAX_DETECTION_DELAY_MS)).await?;
    let known = times.into_iter().flat_map(|times| [times.heartbeat.or(times.backup), times.outage]);
    let start = known.chain([first_lost_change]).flatten().fold(now, Timestamp::min);

    let name = format!("{:015}", start.as_millisecond());
    tx.run(put_document(DocumentOwner::Fleet, &name, &LostPeriod { start, end: now })).await.map(drop)
}

impl ManagerDb {
    /// Returns the gaps that overlap the time from `start` to `end`, oldest first.
    pub async fn record_gaps(&self, start: Timestamp, end: Timestamp) -> Result<Vec<RecordGap>, DbError> {
        let select = sql("SELECT id, cause, cells, started_ms, ended_ms FROM incidents
             WHERE cause IN ('ManagersDown', 'FleetDown') AND ended_ms >= $1");
        let outages = self.all::<IncidentRow>(select.bind(start)).await?.into_iter().filter_map(|row| {
            let is_fleet = row.cause == IncidentCause::FleetDown;
            let cause = if is_fleet { RecordGapCause::FleetDown } else { RecordGapCause::ManagersDown };
            Some(RecordGap::new(cause, row.started_at, row.ended_at?))
        });
        let restores =
            self.documents::<LostPeriod>(DocumentOwner::Fleet, "", LostPeriod::MAX_PER_OWNER).await?;
        let restores = restores
            .iter()
            .map(|row| RecordGap::new(RecordGapCause::DatabaseRestored, row.value.start, row.value.end));

        let mut gaps: Vec<RecordGap> =
            outages.chain(restores).filter(|gap| gap.start <= end && gap.end >= start).collect();
        gaps.sort_by_key(|gap| gap.start);
        Ok(gaps)
    }

    pub async fn delete_record_gaps_before(
        &self,
        time: Timestamp,
        _: &DeletionPermit<'_>,
    ) -> Result<(), DbError> {
        let outages =
            sql("DELETE FROM incidents WHERE cause IN ('ManagersDown', 'FleetDown') AND ended_ms < $1");
        self.run(outages.bind(time)).await?;
        let restores = sql("DELETE FROM documents WHERE kind = $1 AND title < $2");
        self.run(restores.bind(LostPeriod::KIND).bind(format!("{:015}", time.as_millisecond())))
            .await
            .map(drop)
    }
}
