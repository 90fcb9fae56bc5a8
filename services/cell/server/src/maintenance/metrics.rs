//! The cell's measurements, for the admin port and for `roadstead fleet status`.
//!
//! The number of series does not grow with the number of clusters: only the busiest and the largest ones appear
//! by ID.
//!
//! Not here: a cluster's own metrics, which its API server serves to its tenant.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use base_admin::MetricSet;
use base_ids::{CellId, ClusterId};
use fleet_model::safeguards::{FindingRemedy, Safeguard, SafeguardFinding};
use fleet_model::status::{CellStats, ClusterLoad};
use fleet_rpc::peer_link_report::State as LinkState;
use store_raft::{PeerStatus, PeerTransport};

use crate::holds::{self, Hold};
use crate::lifecycle::backups::BackupReplicas;
use crate::process::counters::{CounterValues, RateSample, STATUS_CLASSES, top};
use crate::process::resources;
use crate::replicas::state::ReplicaState;
use crate::state::CellState;

/// Interval over which rates and averages are computed. It is Prometheus's usual scrape interval.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(15);
/// An old disk affects every cluster of a cell. The findings beyond this number appear as the first ones are resolved.
const MAX_FINDINGS_PER_SAFEGUARD: usize = 50;

/// Samples the counters at a fixed interval. Never returns.
pub(crate) async fn sample(cell: Arc<CellState>) {
    loop {
        tokio::time::sleep(SAMPLE_INTERVAL).await;
        let (responses @ [.., errors], log) = (cell.metrics.response_counts(), cell.host.log_stats());
        let end = CounterValues {
            requests: responses.iter().sum(),
            errors,
            latency: Duration::from_micros(cell.metrics.latency_micros.load(Relaxed)),
            fsyncs: log.syncs,
            fsync_time: log.sync_time,
        };
        let clusters = cell.replicas.open_clusters().into_iter();
        let busiest = top(clusters.map(|hosted| (hosted.id(), hosted.recent_requests.swap(0, Relaxed))));
        let mut sample = cell.metrics.last_sample.lock();
        *sample = RateSample { start: sample.end, end, busiest };
    }
}

fn per_second(count: u64) -> f64 {
    count as f64 / SAMPLE_INTERVAL.as_secs_f64()
}

fn average_seconds(total: Duration, count: u64) -> f64 {
    total.as_secs_f64() / count.max(1) as f64
}

fn state_label(state: &ReplicaState) -> &'static str {
    match state {
        ReplicaState::Closed => "closed",
        ReplicaState::Open(_) => "open",
        ReplicaState::Hibernated(_) => "hibernated",
        ReplicaState::AwaitingKey { .. } => "awaiting_key",
        ReplicaState::Damaged { .. } => "damaged",
    }
}

/// Returns true if this cell reaches a majority of `voters`. A replica that is still joining knows none.
fn reaches_quorum(cell: &CellState, voters: &[CellId]) -> bool {
    let is_up = |voter: &&CellId| {
        **voter == cell.id || matches!(cell.peers.peer_status(**voter), PeerStatus::Up { .. })
    };
    voters.is_empty() || voters.iter().filter(is_up).count() * 2 > voters.len()
}

fn findings(cell: &CellState) -> Vec<SafeguardFinding> {
    let mut findings = Vec::new();
    // The cell goes on, because its memory may have the only copy of a cluster.
    if cell.host.is_store_gone() {
        let message = "its data directory was deleted or replaced while it runs, so its replicas are being moved to \
                       other cells, and a cluster with no replica on another disk takes no writes until then; keep it running \
                       until it has none, and add a cell if no other has room";
        let safeguard = Safeguard::MemberIdentity;
        findings.push(SafeguardFinding {
            safeguard,
            member: None,
            cluster: None,
            message: message.to_owned(),
            remedy: FindingRemedy::default(),
        });
    }

    let enforced = cell.enforced_safeguards();
    let data_dir = cell.store.parent().unwrap_or(&cell.store);
    let mut held = Vec::new();
    for (id, mut holds) in cell.holds.all() {
        // A check of the backup can end after its replica is gone.
        holds.retain(|hold| !matches!(hold, Hold::History(_)) || cell.host.has_replica(id));
        held.extend(holds::findings(id, &holds, enforced, cell.applied_revision(id), data_dir));
    }
    for safeguard in Safeguard::ALL {
        let found = held.iter().filter(|finding| finding.safeguard == safeguard);
        findings.extend(found.take(MAX_FINDINGS_PER_SAFEGUARD).cloned());
    }
    findings
}

/// Returns the cell's current measurements.
pub(crate) fn stats(cell: &Arc<CellState>) -> CellStats {
    // Report empty states too, so that their series do not come and go.
    let states = ["closed", "open", "hibernated", "awaiting_key", "damaged"];
    let mut replicas: BTreeMap<String, u64> = states.map(|state| (state.to_owned(), 0)).into();
    for state in cell.replicas.select(|id, replica| (!id.is_canary()).then(|| state_label(&replica.state))) {
        replicas.get_mut(state).into_iter().for_each(|count| *count += 1);
    }

    let mut open = cell.replicas.open_clusters();
    open.retain(|hosted| !hosted.id().is_canary());
    let leaders = open.iter().filter(|hosted| hosted.group().leader_term().is_some());
    let without_quorum =
        open.iter().filter(|hosted| !reaches_quorum(cell, &hosted.group().membership().voters));

    let RateSample { start, end, .. } = *cell.metrics.last_sample.lock();
    let backups = cell.backups.status(&BackupReplicas(cell.clone()));
    let busiest: BTreeMap<ClusterId, u64> = cell.metrics.last_sample.lock().busiest.iter().copied().collect();
    let loads = open.iter().map(|hosted| ClusterLoad {
        id: hosted.id(),
        requests_per_second: per_second(busiest.get(&hosted.id()).copied().unwrap_or(0)),
        memory_bytes: hosted.frontend.share.memory().used_bytes(),
    });

    CellStats {
        replicas,
        leaders: leaders.count() as u64,
        replicas_without_quorum: without_quorum.count() as u64,
        leader_changes: cell.metrics.leader_changes.load(Relaxed),
        resources: resources::measure(&cell.store, cell.memory_limit_bytes)
            .map(|report| fleet_model::fleet::CellResources {
                memory_total_bytes: report.memory_total_bytes,
                memory_free_bytes: report.memory_free_bytes,
                disk_total_bytes: report.disk_total_bytes,
                disk_free_bytes: report.disk_free_bytes,
                cpu_pressure_percent: report.cpu_pressure_percent,
            })
            .unwrap_or_default(),
        connections: cell.clients.open_count() as u64,
        connection_limit: cell.clients.max_connections as u64,
        backup_lag_seconds: backups.max_lag_seconds,
        backup_failing_clusters: backups.failing_clusters,
        requests_per_second: per_second(end.requests - start.requests),
        errors_per_second: per_second(end.errors - start.errors),
        requests_total: cell.metrics.response_counts().iter().sum(),
        server_faults_total: cell.metrics.server_faults.load(Relaxed),
        average_latency_seconds: average_seconds(end.latency - start.latency, end.requests - start.requests),
        average_fsync_seconds: average_seconds(end.fsync_time - start.fsync_time, end.fsyncs - start.fsyncs),
        heaviest_clusters: ClusterLoad::heaviest(loads),
        findings: findings(cell),
    }
}

pub(crate) fn collect(cell: &Arc<CellState>) -> MetricSet {
    let stats = stats(cell);
    let log = cell.host.log_stats();
    let mut metrics = MetricSet::default();
    let name = |suffix: &str| format!("roadstead_cell_{suffix}");
    metrics.connections(stats.connections, stats.connection_limit);
    let (metric, help) = SafeguardFinding::METRIC;
    metrics.gauge_family(metric, help, SafeguardFinding::series(&stats.findings));
    cell.backups.audit.add_metrics(&mut metrics);
    metrics.counter(
        &name("evicted_connections"),
        "Unauthenticated connections that were closed to make room for newer ones",
        cell.clients.evictions.load(std::sync::atomic::Ordering::Relaxed),
    );
    metrics.counter(
        &name("unsigned_connections"),
        "Connections that were refused because no gateway or manager had signed their client's address",
        cell.clients.unsigned_addresses.load(std::sync::atomic::Ordering::Relaxed),
    );
    metrics.labeled_gauge(&name("replicas"), "Replicas on this cell", "state", stats.replicas);
    for (suffix, help, value) in [
        ("leaders", "Open replicas that lead their cluster", stats.leaders),
        (
            "replicas_without_quorum",
            "Open replicas that cannot reach a quorum",
            stats.replicas_without_quorum,
        ),
        ("disk_size_bytes", "Size of the data disk", stats.resources.disk_total_bytes),
        ("disk_free_bytes", "Free space on the data disk", stats.resources.disk_free_bytes),
        ("memory_limit_bytes", "Memory that the cell may use", stats.resources.memory_total_bytes),
        ("memory_free_bytes", "Memory that the cell can still allocate", stats.resources.memory_free_bytes),
        ("backup_lag_seconds", "Age of the oldest change that is not backed up", stats.backup_lag_seconds),
        (
            "backup_failing_clusters",
            "Clusters whose last backup attempt failed",
            stats.backup_failing_clusters,
        ),
    ] {
        metrics.gauge(&name(suffix), help, value);
    }
    for (suffix, help, value) in [
        (
            "leader_changes",
            "Times that a replica of a multi-replica cluster became its leader",
            stats.leader_changes,
        ),
        (
            "requests_from_excluded_sources",
            "Requests refused because their address is not among their cluster's allowed sources",
            cell.metrics.requests_from_excluded_sources.load(Relaxed),
        ),
        (
            "server_faults",
            "Kubernetes API requests that failed because of a panic or a failure of the store",
            stats.server_faults_total,
        ),
        ("fsyncs", "Syncs of the write-ahead log", log.syncs),
        ("slow_fsyncs", "Syncs of the write-ahead log that took longer than 100 ms", log.slow_syncs),
        ("log_written_bytes", "Bytes written to the write-ahead log", log.bytes),
    ] {
        metrics.counter(&name(suffix), help, value);
    }
    let help =
        "Share of the last minute in which a task on the host waited for a CPU; 0 if the kernel does not say";
    let cpu_pressure = stats.resources.cpu_pressure_percent.map_or(0, u64::from);
    metrics.gauge(&name("cpu_pressure_percent"), help, cpu_pressure);
    metrics.counter(&name("fsync_seconds"), "Time spent in syncs of the write-ahead log", log.sync_time);
    let long_polls =
        base_fair_cpu::WATCHDOG_INTERVAL.mul_f64(cell.metrics.long_poll_samples.load(Relaxed) as f64);
    let help = "Time that clusters' work ran without yielding, beyond the first 20 ms of each poll";
    metrics.counter(&name("long_poll_seconds"), help, long_polls);
    let store_only =
        cell.replicas.open_clusters().iter().filter(|hosted| hosted.is_store_only()).count() as u64;
    let help = "Replicas of quarantined clusters that wait for a dedicated cell";
    metrics.gauge(&name("store_only_replicas"), help, store_only);
    let restores = cell_backup::unfinished_restores(&BackupReplicas(cell.clone()));
    let help = "Restores that have begun to write and have not ended";
    metrics.gauge(&name("unfinished_restores"), help, restores);
    let responses = STATUS_CLASSES.into_iter().zip(cell.metrics.response_counts());
    metrics.labeled_counter(&name("requests"), "Kubernetes API requests by status", "class", responses);
    let help = "Time until the headers of a Kubernetes API response, without the wait for admission webhooks";
    metrics.register(&name("request_duration_seconds"), help, cell.metrics.latency.clone());

    let cloud = &cell.clouds.metrics;
    for (suffix, help, label, counter) in [
        ("cloud_call_failures", "Failed calls to cloud providers by reason", "reason", &cloud.call_failures),
        ("cloud_created_resources", "Cloud resources that were created, by kind", "kind", &cloud.created),
        ("cloud_deleted_resources", "Cloud resources that were deleted, by kind", "kind", &cloud.deleted),
        (
            "cloud_operations",
            "Machines repaired or scaled, and volumes attached or expanded",
            "operation",
            &cloud.operations,
        ),
    ] {
        metrics.labeled_counter(&name(suffix), help, label, counter.counts());
    }

    add_health_metrics(cell, &mut metrics);
    cell.memory.collect(&mut metrics);
    let busiest = cell.metrics.last_sample.lock().busiest.clone();
    let busiest = busiest.into_iter().map(|(id, requests)| (id, per_second(requests)));
    let help = "Request rate of the ten busiest clusters";
    metrics.labeled_gauge(&name("top_cluster_requests_per_second"), help, "cluster", busiest);
    let open = cell.replicas.open_clusters().into_iter().filter(|hosted| !hosted.id().is_canary());
    let largest = top(open.map(|hosted| (hosted.id(), hosted.group().space().usage().bytes)));
    metrics.labeled_gauge(
        &name("top_cluster_store_bytes"),
        "Size of the ten largest open clusters",
        "cluster",
        largest,
    );
    metrics
}

fn add_health_metrics(cell: &CellState, metrics: &mut MetricSet) {
    let help = "Time for which the disk has not responded, once that exceeds three seconds";
    metrics.gauge("roadstead_cell_disk_stalled_seconds", help, cell.host.stalled_for().unwrap_or_default());
    let help = "Replicas that are cut off from their leader, are behind, or cannot commit";
    metrics.gauge("roadstead_cell_replicas_not_serving", help, cell.serving_report().obstacles.len());
    let help = "Connections that were closed because another replica could serve them and this one could not";
    metrics.counter("roadstead_cell_clients_sent_away", help, cell.metrics.clients_sent_away.load(Relaxed));
    let help = "Leaderships that this cell gave to a cell with better links";
    metrics.counter("roadstead_cell_leadership_moves", help, cell.metrics.leadership_moves.load(Relaxed));

    let health = cell.peers.own_health();
    for (name, help, is_down) in [
        ("roadstead_cell_peer_link_down", "Peer cells from which no heartbeat arrives", true),
        ("roadstead_cell_peer_link_degraded", "Peer cells to which the link is unstable or slow", false),
    ] {
        let links = health.links.iter().filter(|(_, state)| (**state == LinkState::Down) == is_down);
        metrics.labeled_gauge(name, help, "peer", links.map(|(peer, _)| (cell.peers.name_of(*peer), 1_u64)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::process::counters::CellMetrics;

    #[test]
    fn ranking_is_bounded_and_omits_unused_clusters() {
        let values = |count: u64| top((0..count).map(|value| (ClusterId::generate(), value)));
        let ranked: Vec<u64> = values(1000).into_iter().map(|(_, value)| value).collect();
        assert_eq!(ranked, (990..1000).rev().collect::<Vec<_>>());
        assert_eq!(values(3).len(), 2);
    }

    #[test]
    fn any_status_code_has_a_class() {
        let metrics = CellMetrics::new();
        for status in [101, 200, 201, 404, 503, 999] {
            metrics.record_request(status, Duration::ZERO);
        }
        assert_eq!(metrics.response_counts(), [1, 2, 0, 1, 2]);
    }
}
