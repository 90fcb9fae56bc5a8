//! Records the prober's outages as incidents, and the periods in which no manager was running.
//!
//! Clusters that fail for the same cause at about the same time share one incident. The lease holder also stores a
//! heartbeat. An old heartbeat means that no manager was running, and the start times of the cells show whether they
//! were down too. Start reading at [`IncidentRecorder::run_round`].
//!
//! Not here: deciding whether a cluster is unavailable (`manager-prober`).

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use base_clock::Timestamp;
use base_ids::{CellId, ClusterId};
use fleet_model::fleet::{FleetMember, FleetRole};
use fleet_model::incident::IncidentCause;
use futures::future::BoxFuture;
use manager_db::{DbError, IncidentRow};
use tokio::time::Instant;

use crate::LifecycleState;
use crate::observe::ReplicaOutage;

const ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// The start of an outage of the managers is known to within this time.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);
/// A shorter gap between two heartbeats is a restart or a change of the lease holder. It is an incident only if the
/// clusters were down too.
const MIN_GAP: Duration = Duration::from_secs(30);
/// A shorter gap may be one [`HEARTBEAT_INTERVAL`] and an interruption of under five seconds, which does not count.
const MIN_FLEET_GAP: Duration = Duration::from_secs(15);
/// Time in which the prober of a manager that has just started finds the outages that still last.
const STARTUP_GRACE: Duration = Duration::from_secs(10);
/// A cluster joins an incident with the same cause that has begun at most this long before. A cell that starts this
/// close to the end of a gap has returned together with the managers.
const COINCIDENCE: Duration = Duration::from_secs(60);
/// A cluster that fails again for the same cause within this time reopens its incident. This limits the number of
/// incidents that a flapping cell creates.
const REOPEN_WINDOW: Duration = Duration::from_secs(300);
/// A hibernated or suspended cluster that has an outage is read again after this time.
const RESUME_CHECK_INTERVAL: Duration = Duration::from_secs(5);

const RETENTION: Duration = Duration::from_secs(90 * 24 * 3600);
const CLEANUP_INTERVAL: Duration = Duration::from_secs(3600);
/// Clusters per transaction. It keeps SQLite's only writer busy for some tens of milliseconds.
const BATCH_SIZE: usize = 2000;

/// The state of the manager that records incidents.
#[derive(Debug, Default)]
pub struct IncidentRecorder {
    /// The clusters whose current outage was handled. `None` until they are read from the database.
    handled: Option<HashSet<ClusterId>>,
    /// The clusters whose current outage does not count, with the last time at which they were hibernated or suspended.
    turned_off: HashMap<ClusterId, Instant>,
    /// The incidents that further clusters may join.
    recent: Vec<IncidentRow>,
    /// A recent outage of the managers, while it is not known to have included the cells.
    gap: Option<IncidentRow>,
    last_heartbeat: Option<Instant>,
    last_cleanup: Option<Instant>,
    /// No incident ends before this time.
    grace_until: Option<Instant>,
}

/// Never returns. Only the lease holder runs it.
pub(crate) async fn run(state: Arc<LifecycleState>) {
    let mut recorder =
        IncidentRecorder { grace_until: Some(Instant::now() + STARTUP_GRACE), ..Default::default() };
    loop {
        // The change feed logs an outage of the database as a warning.
        if let Err(error) = recorder.run_round(&state).await {
            tracing::debug!(error = %base_error::chain(&error), "failed to record incidents");
        }
        base_ticks::tick(ROUND_INTERVAL).await;
    }
}

impl IncidentRecorder {
    /// Brings the stored incidents up to date. The next round repeats whatever has failed.
    pub fn run_round<'a>(&'a mut self, state: &'a LifecycleState) -> BoxFuture<'a, Result<(), DbError>> {
        Box::pin(async move {
            if self.last_heartbeat.is_none_or(|time| time.elapsed() >= HEARTBEAT_INTERVAL) {
                self.store_heartbeat(state).await?;
            }
            self.explain_gap(state).await?;
            self.record_outages(state).await?;

            if self.last_cleanup.is_none_or(|time| time.elapsed() >= CLEANUP_INTERVAL) {
                state.db.delete_incidents_ended_before(state.now() - RETENTION, BATCH_SIZE).await?;
                self.last_cleanup = Some(Instant::now());
            }
            Ok(())
        })
    }

    async fn store_heartbeat(&mut self, state: &LifecycleState) -> Result<(), DbError> {
        // The heartbeat of a restored database dates its state, and is needed until the restore is recorded.
        crate::freshness::check_current(state).await?;

        // If this manager has been running all along, an old heartbeat means that the clock has jumped.
        let may_have_gap = self.last_heartbeat.is_none_or(|time| time.elapsed() >= MIN_GAP);
        let previous = if may_have_gap { state.db.incident_heartbeat().await? } else { None };

        let now = state.now();
        let gap = previous.filter(|time| *time + MIN_FLEET_GAP <= now).map(|time| new_gap(time, now));
        if let Some(gap) = gap.as_ref().filter(|gap| gap.started_at + MIN_GAP <= now) {
            store_gap(state, gap).await?;
        }
        state.db.store_incident_heartbeat(now).await?;

        self.last_heartbeat = Some(Instant::now());
        self.gap = gap.or(self.gap.take());
        Ok(())
    }

    /// Changes the cause of the last gap once the members show that the clusters were down too.
    async fn explain_gap(&mut self, state: &LifecycleState) -> Result<(), DbError> {
        let Some(gap) = &self.gap else { return Ok(()) };
        let gap_end = gap.ended_at.unwrap_or(gap.started_at);
        let members: Vec<FleetMember> =
            state.db.fleet_members().await?.into_iter().map(|row| row.member).collect();

        // A member that was already silent before the gap says nothing about it.
        let starts = |role: FleetRole| {
            let members = members.iter().filter(|member| member.role == role && !member.dedicated);
            let running = members.filter(|member| member.last_seen_at + 2 * COINCIDENCE >= gap.started_at);
            running.map(|member| (member.name.to_string(), member.started_at)).collect::<BTreeMap<_, _>>()
        };
        let cells = starts(FleetRole::Cell);
        let were_cells_down = were_all_down(cells.values().copied(), gap.started_at, gap_end);
        let were_gateways_down =
            were_all_down(starts(FleetRole::Gateway).into_values(), gap.started_at, gap_end);

        if were_cells_down || were_gateways_down {
            let cells = cells.into_keys().filter(|_| were_cells_down).collect();
            let outage = IncidentRow { cause: IncidentCause::FleetDown, cells, ..gap.clone() };
            if gap.started_at + MIN_GAP <= gap_end {
                state.db.update_incident(&outage).await?;
            } else {
                store_gap(state, &outage).await?;
            }
        }
        if were_cells_down || state.now() > gap_end + 2 * COINCIDENCE {
            self.gap = None;
        }
        Ok(())
    }

    async fn record_outages(&mut self, state: &LifecycleState) -> Result<(), DbError> {
        if self.handled.is_none() {
            self.handled = Some(state.db.clusters_in_incidents().await?.into_iter().collect());
        }
        let handled = self.handled.get_or_insert_default();
        let interruptions = state.outages.interruptions();

        if self.grace_until.is_none_or(|time| Instant::now() >= time) {
            let mut ended: Vec<ClusterId> =
                handled.iter().copied().filter(|id| !interruptions.contains_key(id)).collect();
            // The prober does not report a cluster that is being restored, although it is still unavailable.
            if !ended.is_empty() {
                let restoring = state.db.clusters_being_restored().await?;
                ended.retain(|id| !restoring.contains(id));
            }

            for batch in ended.chunks(BATCH_SIZE) {
                state.db.end_incidents_of(batch, state.now()).await?;
                for id in batch {
                    handled.remove(id);
                }
            }
            // Further clusters must not join an incident that may have ended.
            if !ended.is_empty() {
                self.recent.clear();
            }
        }

        // The outage of a cluster that has resumed counts from the last time at which it was turned off.
        self.turned_off.retain(|id, _| interruptions.contains_key(id));
        let start = |id: &ClusterId, since: Instant| match self.turned_off.get(id) {
            Some(time) => (time.elapsed() >= RESUME_CHECK_INTERVAL).then_some(since.max(*time)),
            None => Some(since),
        };
        let begun = interruptions.iter().filter(|(id, _)| !handled.contains(id));
        let begun: Vec<(ClusterId, Instant)> =
            begun.filter_map(|(id, since)| Some((*id, start(id, (*since)?)?))).collect();

        let now = Instant::now();
        for batch in begun.chunks(BATCH_SIZE) {
            let added = add_outages(state, &mut self.recent, &batch.iter().copied().collect()).await?;
            let skipped = batch.iter().filter(|(id, _)| !added.contains(id));
            self.turned_off.extend(skipped.map(|(id, _)| (*id, now)));
            handled.extend(added);
        }
        Ok(())
    }
}

/// Adds the clusters to incidents that they have just left, to `recent` ones or to new ones. `outages` has the start of
/// each cluster's outage. Returns the clusters that were added.
async fn add_outages(
    state: &LifecycleState,
    recent: &mut Vec<IncidentRow>,
    outages: &HashMap<ClusterId, Instant>,
) -> Result<HashSet<ClusterId>, DbError> {
    let rows = state.db.cluster_rows(&outages.keys().copied().collect()).await?;
    let names: HashMap<CellId, String> =
        state.observed.registered().into_iter().map(|cell| (cell.id, cell.name.to_string())).collect();
    let has_failed_gateway = state.outages.has_failed_gateway();

    // A cluster that is turned off loses nothing.
    let clusters = rows.iter().map(|row| &row.cluster);
    let mut groups: BTreeMap<(IncidentCause, Instant), (Vec<ClusterId>, BTreeSet<String>)> = BTreeMap::new();
    for cluster in clusters.filter(|cluster| cluster.hibernation.is_none() && !cluster.suspended) {
        let Some(since) = outages.get(&cluster.id) else { continue };
        let outage = |cell: &CellId| state.observed.outage(cluster.id, *cell);
        let reported: Vec<ReplicaOutage> = cluster.cells.iter().filter_map(outage).collect();
        let failed = cluster
            .cells
            .iter()
            .filter(|cell| outage(cell).is_some() || state.outages.is_unresponsive(**cell));

        let cause = find_cause(&reported, cluster.cells.len(), has_failed_gateway);
        let (ids, cells) = groups.entry((cause, *since)).or_default();
        ids.push(cluster.id);
        cells.extend(failed.filter_map(|cell| names.get(cell).cloned()));
    }

    let mut added = HashSet::new();
    for ((cause, since), (ids, cells)) in groups {
        let since = state.now() - since.elapsed();
        recent.retain(|incident| incident.started_at + COINCIDENCE >= since);
        let earlier = recent.iter().find(|incident| incident.cause == cause).cloned();
        let shared = earlier.unwrap_or_else(|| new_incident(cause, since));

        let just_left = state.db.incidents_left_since(&ids, cause, since - REOPEN_WINDOW).await?;
        let mut incidents: BTreeMap<&str, (IncidentRow, Vec<ClusterId>)> = BTreeMap::new();
        for id in ids {
            let incident = just_left.get(&id).unwrap_or(&shared);
            incidents.entry(&incident.id).or_insert_with(|| (incident.clone(), Vec::new())).1.push(id);
        }

        for (mut incident, ids) in incidents.into_values() {
            let all_cells: BTreeSet<String> = cells.iter().cloned().chain(incident.cells).collect();
            incident.cells = all_cells.into_iter().collect();
            incident.started_at = incident.started_at.min(since);
            incident.ended_at = None;

            state.db.add_to_incident(&incident, &ids, since).await?;
            added.extend(ids);
            recent.retain(|other| other.id != incident.id);
            recent.push(incident);
        }
    }
    Ok(added)
}

/// Stores an incident that includes every cluster in service.
async fn store_gap(state: &LifecycleState, gap: &IncidentRow) -> Result<(), DbError> {
    state.db.update_incident(gap).await?;
    for batch in state.db.clusters_in_service().await?.chunks(BATCH_SIZE) {
        state.db.add_to_incident(gap, batch, gap.started_at).await?;
    }
    Ok(())
}

/// Returns the incident for a gap in the heartbeats. Its ID depends only on its start, so that a manager that was
/// interrupted while it added the clusters continues with the same incident.
fn new_gap(started_at: Timestamp, ended_at: Timestamp) -> IncidentRow {
    let id = uuid::Builder::from_unix_timestamp_millis(started_at.as_millisecond().unsigned_abs(), &[0; 10]);
    IncidentRow {
        id: id.into_uuid().to_string(),
        ended_at: Some(ended_at),
        ..new_incident(IncidentCause::ManagersDown, started_at)
    }
}

fn new_incident(cause: IncidentCause, started_at: Timestamp) -> IncidentRow {
    IncidentRow { id: uuid::Uuid::now_v7().to_string(), cause, cells: Vec::new(), started_at, ended_at: None }
}

/// Returns the cause of a cluster's outage. `reported` has the outages that cells report for its `replicas`.
fn find_cause(reported: &[ReplicaOutage], replicas: usize, has_failed_gateway: bool) -> IncidentCause {
    if !crate::observe::is_unavailable(reported, replicas) {
        return if has_failed_gateway {
            IncidentCause::GatewayUnreachable
        } else {
            IncidentCause::RequestsFailing
        };
    }
    let causes = [
        (ReplicaOutage::NoKey, IncidentCause::KeyUnavailable),
        (ReplicaOutage::DiskStalled, IncidentCause::DiskStalled),
        (ReplicaOutage::Unreachable, IncidentCause::CellUnreachable),
        (ReplicaOutage::Damaged, IncidentCause::DataDamaged),
    ];
    let found = causes.into_iter().find(|(outage, _)| reported.contains(outage));
    found.map_or(IncidentCause::NoQuorum, |(_, cause)| cause)
}

/// Returns true if the members with these `starts` have all returned at about the end of a gap.
fn were_all_down(starts: impl Iterator<Item = Timestamp>, gap_start: Timestamp, gap_end: Timestamp) -> bool {
    let starts: Vec<Timestamp> = starts.collect();
    // A rolling upgrade also has a short gap, but restarts the other members later.
    let is_rolling =
        gap_start + MIN_GAP > gap_end && starts.iter().any(|start| *start > gap_end + STARTUP_GRACE);
    !is_rolling
        && starts.into_iter().min().is_some_and(|first| first > gap_start && first + COINCIDENCE >= gap_end)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cause_is_one_that_explains_the_outage() {
        use ReplicaOutage::{Damaged, DiskStalled, NotServing, Unreachable};

        for (reported, replicas, has_failed_gateway, expected) in [
            (&[Unreachable][..], 1, true, IncidentCause::CellUnreachable),
            (&[Unreachable, DiskStalled], 3, false, IncidentCause::DiskStalled),
            (&[Damaged], 1, false, IncidentCause::DataDamaged),
            (&[NotServing; 3], 3, false, IncidentCause::NoQuorum),
            (&[Unreachable], 3, true, IncidentCause::GatewayUnreachable),
            (&[], 1, false, IncidentCause::RequestsFailing),
        ] {
            assert_eq!(find_cause(reported, replicas, has_failed_gateway), expected, "{reported:?}");
            assert_eq!(IncidentCause::parse(expected.as_str()), expected);
        }
    }

    #[test]
    fn members_were_down_if_all_have_returned_with_the_managers() {
        let at = |second: i64| Timestamp::from_second(second).unwrap();
        for (gap_start, starts, expected) in [
            (1000, &[1399, 1420][..], true),
            (1000, &[1399, 5], false),
            (1000, &[1100, 1399], false),
            (1000, &[], false),
            (1380, &[1399, 1405], true),
            (1380, &[1399, 1420], false),
        ] {
            assert_eq!(
                were_all_down(starts.iter().copied().map(at), at(gap_start), at(1400)),
                expected,
                "{starts:?}"
            );
        }
    }
}
