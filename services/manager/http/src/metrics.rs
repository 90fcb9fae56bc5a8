//! The manager's metrics and readiness on the admin port.
//!
//! Metrics named `roadstead_fleet_*` describe the whole fleet, so every manager reports them. They are absent
//! while the database is unavailable.

use std::time::Duration;

use base_admin::{AdminServer, Histogram, MetricSet};
use fleet_model::fleet::FleetRole;
use fleet_model::health::{EdgeFaultKind, HealthReport};
use fleet_model::safeguards::SafeguardFinding;
use fleet_model::status::{CellStatus, FleetStatus};
use futures::future::BoxFuture;
use manager_lifecycle::backup_store::store_check;
use manager_lifecycle::freshness;
use manager_operations::status::{self, MaintenanceProgress};
use manager_shares::metrics as shares;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;

use crate::{ApiState, https};

/// A database that responds more slowly counts as unavailable. The admin port waits a second longer.
const DATABASE_TIMEOUT: Duration = Duration::from_secs(4);

/// The versions are counted last, and must fit into the time that the admin port has left.
const VERSION_COUNT_TIMEOUT: Duration = Duration::from_millis(800);

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct RequestLabels {
    pub method: String,
    pub route: String,
    pub code: u16,
}

/// Counters of the REST API.
#[derive(Debug)]
pub struct RequestMetrics {
    requests: Family<RequestLabels, Counter>,
    latency: Histogram,
}

impl Default for RequestMetrics {
    fn default() -> RequestMetrics {
        RequestMetrics { requests: Family::default(), latency: base_admin::latency_histogram() }
    }
}

impl RequestMetrics {
    /// Records a request. `latency` is the time until the response's headers.
    pub fn record(&self, labels: &RequestLabels, latency: Duration) {
        self.requests.get_or_create(labels).inc();
        self.latency.observe(latency.as_secs_f64());
    }
}

/// Adds the metrics of this manager and of the fleet to `admin`, and a readiness check of the database.
pub fn register(api: &ApiState, admin: &AdminServer) {
    let collected = api.clone();
    admin.add_collector(move || collect(collected.clone()));
    let checked = api.clone();
    admin.add_readiness_check(move || check_readiness(checked.clone()));
}

/// Fails in the states in which every request would.
async fn check_readiness(api: ApiState) -> Result<(), String> {
    // The causes are left out, because the admin port has no authentication.
    api.http.db.check_primary().await.map_err(|_| "the database does not respond, or is a standby")?;
    freshness::check_current(&api.http).await.map_err(|error| match error {
        manager_db::DbError::Restoring => {
            "the database has lost changes, and is being brought up to date".to_owned()
        }
        error => error.to_string(),
    })
}

pub fn collect(api: ApiState) -> BoxFuture<'static, MetricSet> {
    Box::pin(async move {
        let state = &api.http;
        let mut metrics = MetricSet::default();
        metrics.register(
            "roadstead_manager_requests",
            "Requests to the REST API",
            state.metrics.requests.clone(),
        );
        let help = "Time until the headers of a REST response";
        metrics.register("roadstead_manager_request_duration_seconds", help, state.metrics.latency.clone());

        metrics.labeled_counter(
            "roadstead_manager_evictions",
            "Unauthenticated connections and requests that were ended to make room for newer ones",
            "kind",
            [
                ("connection", state.limits.unauthenticated_connections.evictions()),
                ("request", state.limits.unauthenticated_requests.evictions()),
            ],
        );

        add_share_metrics(&mut metrics);

        metrics.certificate_expiry([
            ("fleet", state.identity.expires_at()),
            ("https", state.https.expires_at()),
        ]);
        let help = "1 if ACME is configured but has never issued a certificate";
        metrics.gauge("roadstead_manager_acme_pending", help, https::is_acme_pending(state));
        metrics.gauge(
            "roadstead_manager_lease_held",
            "1 if this manager runs the background work",
            state.lease.is_held(),
        );

        let help = "Clusters with a change that has not reached all of their replicas";
        metrics.gauge("roadstead_manager_unfinished_clusters", help, state.queue.unfinished_count());
        let help = "Releases of the clients that are not offered, because they fail their verification";
        let refused = state.clients.as_ref().map_or(0, |store| store.last_catalog().refused_count());
        metrics.gauge("roadstead_manager_client_releases_refused", help, refused);
        let help = "Messages that the mail server did not accept";
        metrics.counter("roadstead_manager_mail_failures", help, state.mail.failures());
        let help = "Failed attempts to measure or record usage";
        metrics.counter("roadstead_manager_metering_failures", help, api.billing.metering_failures());
        let store = store_check::status(state);
        let store = store.map(|store| (vec![("url", store.url)], store.problem.is_none()));
        let help = "1 if this manager can read the backup store";
        metrics.gauge_family("roadstead_manager_backup_store_up", help, store);
        let help = "Probes that this manager has sent through the gateways";
        let probes = ["failure", "success"].into_iter().zip(state.outages.probe_counts());
        metrics.labeled_counter("roadstead_manager_probes", help, "result", probes);
        api.operations.cloud_metrics.add_metrics(&mut metrics);
        let help = "Cloud providers to which this manager fails to send the current grants";
        let outdated = manager_lifecycle::cloud::grants::outdated_providers(state);
        metrics.gauge("roadstead_manager_cloud_providers_outdated", help, outdated);

        let status = async {
            let status = status::without_cell_stats(&api.operations, &state.db.cells().await?).await?;
            let pending_sign_ups = state.db.pending_sign_up_count().await?;
            let progress = status::maintenance_progress(&api.operations).await?;
            let journal_lag = manager_recovery::journal_lag(state).await;
            journal_lag.map(|journal_lag| (status, journal_lag, pending_sign_ups, progress))
        };
        let status = tokio::time::timeout(DATABASE_TIMEOUT, status).await.ok().and_then(Result::ok);
        metrics.gauge("roadstead_manager_database_up", "1 if the database responds", status.is_some());

        if let Some((status, journal_lag, pending_sign_ups, progress)) = status {
            add_fleet_metrics(&mut metrics, &status);
            add_maintenance_metrics(&mut metrics, progress);
            if let Ok(Ok(counts)) =
                tokio::time::timeout(VERSION_COUNT_TIMEOUT, state.db.cluster_counts_by_version()).await
            {
                let help = "Clusters by Kubernetes version, including those that can be recovered";
                metrics.labeled_gauge("roadstead_fleet_clusters_by_version", help, "version", counts);
            }
            let help = "Age of the oldest change to the managers' database that is not in the bucket";
            metrics.gauge("roadstead_fleet_journal_lag_seconds", help, journal_lag);
            let help = "Sign-ups that wait for an operator's approval";
            metrics.gauge("roadstead_fleet_pending_sign_ups", help, pending_sign_ups);
        }
        metrics
    })
}

fn add_maintenance_metrics(metrics: &mut MetricSet, progress: MaintenanceProgress) {
    let help = "Clusters that have not finished moving to their organization's shard";
    metrics.gauge("roadstead_fleet_shard_moves", help, progress.moving_clusters);
    let help = "Clusters whose move to another shard does not advance";
    metrics.gauge("roadstead_fleet_shard_moves_stuck", help, progress.stuck_clusters);
    let help = "1 while the managers move stored data to a new fleet key";
    metrics.gauge("roadstead_fleet_key_rotation_running", help, progress.is_rotating_fleet_key);
}

/// Adds the use of this manager by tenants, and their waiting.
///
/// The rate of a waiting time is the average number of requests that wait.
fn add_share_metrics(metrics: &mut MetricSet) {
    for (name, help, time) in [
        ("roadstead_manager_share_cpu_seconds", "Time for which tenants' work has run", &shares::CPU_TIME),
        (
            "roadstead_manager_share_cpu_wait_seconds",
            "Time for which tenants' work has waited for the CPU",
            &shares::CPU_WAIT,
        ),
        (
            "roadstead_manager_share_database_wait_seconds",
            "Time for which tenants' work has waited for a database connection",
            &shares::DATABASE_WAIT,
        ),
    ] {
        metrics.labeled_counter(name, help, "share", time.series());
    }

    let help = "Requests that exceeded their deadline, or the memory budget of their share";
    metrics.labeled_counter(
        "roadstead_manager_canceled_requests",
        help,
        "reason",
        shares::canceled_requests(),
    );
}

/// Adds what the members report about their disks, links and replicas.
fn add_health_metrics(metrics: &mut MetricSet, status: &FleetStatus) {
    let mut add = |name: &str, help: &str, roles: &[FleetRole], value: fn(&HealthReport) -> u64| {
        let members = status.members.iter().filter(|member| roles.contains(&member.role));
        let series = members.map(|member| {
            let report =
                status.reports.iter().find(|report| report.role == member.role && report.name == member.name);
            (
                vec![("role", member.role.to_string()), ("name", member.name.to_string())],
                report.map_or(0, value),
            )
        });
        metrics.gauge_family(name, help, series);
    };
    add(
        "roadstead_fleet_disk_stalled_seconds",
        "Time for which the member's disk has not completed a write, or 0 if it is not stalled",
        &[FleetRole::Manager, FleetRole::Cell, FleetRole::Gateway],
        |report| report.disk_stalled_seconds,
    );
    add(
        "roadstead_fleet_replicas_not_serving",
        "Replicas on the cell that are cut off from their leader, are behind it, or cannot commit",
        &[FleetRole::Cell],
        |report| report.replicas_not_serving.into(),
    );
    add(
        "roadstead_fleet_gateway_isolated",
        "1 if the gateway has routes, but reaches none of their cells",
        &[FleetRole::Gateway],
        |report| report.isolated.into(),
    );

    let links = status.link_problems().into_iter().map(|problem| {
        let state = if problem.is_down { "down" } else { "degraded" };
        (vec![("state", state.to_owned()), ("from", problem.from), ("to", problem.to)], problem.links)
    });
    // The series without ends are always 0. They keep the metric from disappearing in a healthy fleet.
    let placeholders = ["down", "degraded"].map(|state| (vec![("state", state.to_owned())], 0));
    let help = "Links between two members or two zones that are down, or that are unstable or slow";
    metrics.gauge_family("roadstead_fleet_unhealthy_links", help, links.chain(placeholders));

    let faults = status.edge_faults.iter().map(|fault| {
        (vec![("kind", fault.kind.as_str().to_owned()), ("name", fault.name.to_string())], true)
    });
    let placeholders = EdgeFaultKind::ALL.map(|kind| (vec![("kind", kind.as_str().to_owned())], false));
    let help =
        "1 if the edge does not follow the link table, or if its certificate is invalid or expires soon";
    metrics.gauge_family("roadstead_fleet_edge_fault", help, faults.chain(placeholders));

    let help = "Cells that some managers reach and others do not";
    metrics.gauge("roadstead_fleet_disputed_cells", help, status.disputed_cells().len());
}

fn add_fleet_metrics(metrics: &mut MetricSet, status: &FleetStatus) {
    let name = |suffix: &str| format!("roadstead_fleet_{suffix}");

    let members = status.members.iter().map(|member| {
        let role = member.role.to_string();
        let name = member.name.to_string();
        let zone = member.zone.clone();
        (vec![("role", role), ("name", name), ("zone", zone)], member.online)
    });

    metrics.gauge_family(&name("member_online"), "1 if the member sends heartbeats", members);
    let help = "1 if the fleet has no cell, no gateway, no backup store, or no edge for its links";
    metrics.labeled_gauge(&name("part_missing"), help, "part", status.missing_parts());
    let unconfined = status.members.iter().filter(|member| member.unconfined).count();
    let help = "Cells, gateways and edges whose kernel lacks Landlock or seccomp";
    metrics.gauge(&name("members_unconfined"), help, unconfined);

    let cells = status.cells.iter().map(|CellStatus { name, zone, reachable, .. }| {
        (vec![("name", name.to_string()), ("zone", zone.clone())], *reachable)
    });
    metrics.gauge_family(&name("cell_reachable"), "1 if a manager or another cell reaches the cell", cells);
    add_health_metrics(metrics, status);

    let (metric, help) = SafeguardFinding::METRIC;
    metrics.gauge_family(metric, help, SafeguardFinding::series(&status.findings));
    metrics.gauge(
        &name("brake_applied"),
        "1 while purging, pruning and deletion are paused",
        status.brake.is_some(),
    );

    // A failure of a whole cell replaces that cell's 0.
    let text = |name: Option<&base_ids::Slug>| name.map(ToString::to_string).unwrap_or_default();
    let cells = status.probes.cells.iter().map(|cell| (None, Some(&cell.name), false));
    let failures =
        status.probes.failures.iter().map(|failure| (failure.gateway.as_ref(), failure.cell.as_ref(), true));
    let series = cells.chain(failures).map(|(gateway, cell, is_failing)| {
        (vec![("gateway", text(gateway)), ("cell", text(cell))], is_failing)
    });
    let help = "1 if the probes of a cell, through a gateway, or both, fail for all managers";
    metrics.gauge_family(&name("probes_failing"), help, series);

    let by_state = status.clusters.by_state.iter().map(|(state, count)| (state, *count));
    metrics.labeled_gauge(&name("clusters"), "Clusters by state", "state", by_state);

    for (suffix, help, value) in [
        ("clusters_unavailable", "Clusters that do not serve", status.clusters.unavailable),
        (
            "clusters_degraded",
            "Clusters that serve, although one of their replicas does not",
            status.clusters.degraded,
        ),
        (
            "backup_verification_failures",
            "Backups that failed their last test restore",
            status.backup_verification_failures,
        ),
        (
            "clusters_quarantined",
            "Clusters that caused a fault and were not released",
            status.isolation.quarantined_clusters,
        ),
        (
            "organizations_quarantined",
            "Organizations that are quarantined because of deleted clusters, up to 20",
            status.isolation.quarantined_organizations.len() as u64,
        ),
        (
            "clusters_awaiting_dedicated_cell",
            "Clusters that wait for a dedicated cell",
            status.isolation.waiting_clusters,
        ),
        ("dedicated_cells", "Dedicated cells that are not lost", status.isolation.dedicated_cells),
        (
            "dedicated_cells_free",
            "Dedicated cells that can take a replica",
            status.isolation.free_dedicated_cells,
        ),
        ("format", "The data format that the fleet writes", status.format.into()),
        ("versions", "Different versions among the members", status.versions().len() as u64),
    ] {
        metrics.gauge(&name(suffix), help, value);
    }

    if let Some(age) = status.manager_backup_age_seconds {
        metrics.gauge(
            &name("manager_backup_age_seconds"),
            "Time since the managers' database was backed up",
            age,
        );
    }
}
