//! Stores the cells' reports about node pools and advances the operations on those pools.
//!
//! A cell's health stream carries a digest of each cluster's report. The manager that holds the lease fetches a
//! report whenever its digest differs from the one that it has stored, so it misses nothing while it is down. A
//! report is accepted only if it is for the current generation of the assignment.
//!
//! The stream has only digests, so that an oversized report cannot make a cell look unreachable.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use base_ids::{CellId, ClusterId};
use fleet_model::{FieldProblem, Machine, MachineState, MachineType, NodePoolCondition};
use fleet_rpc::{ClusterReport, NodePoolReport, ProviderReport, ReportRequest};
use manager_core::changefeed::Topic;
use manager_db::{DbError, PoolPlanState};
use parking_lot::RwLock;
use tokio::task::{AbortHandle, JoinSet};
use tonic::Code;

use crate::driver::DriveError;
use crate::observe::CellEvent;
use crate::{LifecycleState, plan};

/// Maximum number of clusters in one report request.
const CLUSTERS_PER_CALL: usize = 500;

/// Limits on one cell's report of its providers, whose names are copied for each machine type. AWS has about 1,000 types.
const MAX_PROVIDERS: usize = 32;
const MAX_MACHINE_TYPES: usize = 2048;
const MAX_NAME_BYTES: usize = 253;

/// The cloud providers that each cell last reported.
#[derive(Debug, Default)]
pub struct ProviderCatalog(RwLock<BTreeMap<CellId, Vec<ProviderReport>>>);

impl ProviderCatalog {
    pub fn update(&self, cell: CellId, mut reports: Vec<ProviderReport>) {
        reports.retain(|provider| provider.name.len() <= MAX_NAME_BYTES);
        reports.truncate(MAX_PROVIDERS);
        reports.shrink_to_fit();
        for provider in &mut reports {
            provider.machine_types.retain(|offered| offered.name.len() <= MAX_NAME_BYTES);
            provider.machine_types.truncate(MAX_MACHINE_TYPES);
            provider.machine_types.shrink_to_fit();
        }

        self.0.write().insert(cell, reports);
    }

    /// Drops the report of a cell that was removed from the fleet.
    pub(crate) fn forget(&self, cell: CellId) {
        self.0.write().remove(&cell);
    }

    /// Returns all distinct machine types that trusted cells report, sorted by provider.
    pub fn machine_types(&self, is_trusted: impl Fn(CellId) -> bool) -> Vec<MachineType> {
        let mut types = BTreeMap::new();
        let by_cell = self.0.read();
        for provider in by_cell.iter().filter(|(cell, _)| is_trusted(**cell)).flat_map(|(_, reports)| reports)
        {
            for (index, offered) in provider.machine_types.iter().enumerate() {
                types.entry((provider.name.clone(), offered.name.clone())).or_insert(MachineType {
                    name: offered.name.clone(),
                    provider: provider.name.clone(),
                    cpu_millis: u64::from(offered.cpu_millis),
                    memory_bytes: offered.memory_bytes,
                    default: index == 0,
                });
            }
        }
        types.into_values().collect()
    }

    /// Returns the cell's cloud providers, starting with the default.
    pub(crate) fn names(&self, cell: CellId) -> Vec<String> {
        self.0.read().get(&cell).into_iter().flatten().map(|report| report.name.clone()).collect()
    }

    /// Returns the cell's default cloud provider, or `None` if it has none or has not reported yet.
    pub fn default_provider(&self, cell: CellId) -> Option<String> {
        Some(self.0.read().get(&cell)?.first()?.name.clone())
    }

    /// Checks that `organization` may create machines with `provider`, or with the cell's default provider.
    ///
    /// This check only gives an early, clear error. The cell enforces the restriction.
    pub fn check_machines_allowed(
        &self,
        cell: CellId,
        provider: Option<&str>,
        organization: &str,
    ) -> Result<(), FieldProblem> {
        let by_cell = self.0.read();
        let mut reports = by_cell.get(&cell).into_iter().flatten();
        let Some(report) = reports.find(|report| provider.is_none_or(|name| report.name == name)) else {
            return Ok(());
        };
        match &report.machines_only_for {
            Some(allowed) if !allowed.names.iter().any(|name| name == organization) => {
                let message = format!(
                    "the operator has not enabled machines of provider {} for organization {organization}; \
                     that takes `roadstead up --local-machines-for`, or `machines_only_for` in the configuration",
                    report.name
                );
                Err(FieldProblem::new("/provider", message))
            }
            _ => Ok(()),
        }
    }

    /// Checks that `cell` offers the provider and machine type. A cell that has not reported yet passes; its
    /// controllers reject an invalid pool later, with a message.
    pub fn check(
        &self,
        cell: CellId,
        provider: Option<&str>,
        machine_type: Option<&str>,
    ) -> Result<(), FieldProblem> {
        let providers = self.0.read();
        let Some(providers) = providers.get(&cell) else { return Ok(()) };

        let names = |names: Vec<&str>| if names.is_empty() { "none".to_owned() } else { names.join(", ") };
        let selected = match provider {
            Some(name) => providers.iter().find(|candidate| candidate.name == name).ok_or_else(|| {
                let available = names(providers.iter().map(|candidate| candidate.name.as_str()).collect());
                FieldProblem::new(
                    "/provider",
                    format!("unknown cloud provider {name:?}; available: {available}"),
                )
            })?,
            None => match providers.first() {
                Some(first) => first,
                None => {
                    let reason = "this fleet has no cloud provider that can create machines";
                    return Err(FieldProblem::new("/provider", reason));
                }
            },
        };

        let types: Vec<&str> =
            selected.machine_types.iter().map(|candidate| candidate.name.as_str()).collect();
        match machine_type {
            Some(requested) if !types.is_empty() && !types.contains(&requested) => {
                let offered = names(types);
                let reason =
                    format!("{requested:?} is not offered by {}; it offers: {offered}", selected.name);
                Err(FieldProblem::new("/machine_type", reason))
            }
            _ => Ok(()),
        }
    }
}

/// Returns the machine types that the shared cells report. Quotas depend on their sizes, so the other shards count only
/// for the providers that the default shard does not know.
pub fn offered_machine_types(state: &LifecycleState) -> Vec<MachineType> {
    let is_shared = |cell: CellId| !state.observed.is_dedicated(cell);
    let is_default = |cell: CellId| state.observed.shard_of(cell).is_some_and(|shard| shard.is_default());
    let mut types = state.providers.machine_types(|cell| is_shared(cell) && is_default(cell));

    let mut others = state.providers.machine_types(|cell| is_shared(cell) && !is_default(cell));
    others.retain(|other| types.iter().all(|known| known.provider != other.provider));
    types.extend(others);
    types.sort_by(|left, right| (&left.provider, &left.name).cmp(&(&right.provider, &right.name)));
    types
}

/// Minimum interval between requests to one cell, and between updates of the operations. It batches bursts.
const MIN_INTERVAL: Duration = Duration::from_millis(200);

/// Delay after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Concurrent reports being stored, over all cells. After a takeover, every report is compared with the rows.
const MAX_CONCURRENT_STORES: usize = 2;

/// Stores reports and advances operations. Never returns. Run it under a lease.
pub(crate) async fn run(state: Arc<LifecycleState>) {
    tokio::join!(follow_cells(&state), advance_operations(&state));
}

/// Runs one task per connected cell, so that a slow cell does not delay other cells' pools.
async fn follow_cells(state: &Arc<LifecycleState>) {
    let mut events = state.observed.subscribe();
    let stores = Arc::new(tokio::sync::Semaphore::new(MAX_CONCURRENT_STORES));
    let mut tasks = JoinSet::new();
    let mut running = HashMap::<CellId, AbortHandle>::new();
    let mut to_start = state.observed.connected();
    loop {
        for cell in to_start {
            let task = tasks.spawn(follow_cell(state.clone(), cell, stores.clone()));
            running.insert(cell, task).inspect(AbortHandle::abort);
        }
        while tasks.try_join_next().is_some() {}
        to_start = match events.recv().await {
            Ok(CellEvent::Connected(cell)) => vec![cell],
            Ok(CellEvent::Disconnected(cell)) => {
                running.remove(&cell).inspect(AbortHandle::abort);
                Vec::new()
            }
            Err(_) => state.observed.connected(),
        };
    }
}

async fn follow_cell(state: Arc<LifecycleState>, cell: CellId, stores: Arc<tokio::sync::Semaphore>) {
    let Some(mut pools_changed) = state.observed.subscribe_to_pools(cell) else { return };
    let mut stored: HashMap<ClusterId, u64> = HashMap::new();
    loop {
        pools_changed.mark_unchanged();
        let mut changed = state.observed.pool_digests(cell);
        // A cluster whose leader has moved is stored again if the leader returns.
        stored.retain(|cluster, digest| changed.get(cluster) == Some(digest));
        changed.retain(|cluster, _| !stored.contains_key(cluster));
        if changed.is_empty() {
            if pools_changed.changed().await.is_err() {
                return;
            }
            continue;
        }
        match store_reports(&state, cell, &changed, &mut stored, &stores).await {
            Ok(()) => tokio::time::sleep(MIN_INTERVAL).await,
            Err(error) => {
                tracing::warn!(%cell, error = %base_error::chain(&error), "failed to collect reports; will retry");
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
}

/// Fetches and stores the reports of the `changed` clusters, and records their digests in `stored`.
async fn store_reports(
    state: &LifecycleState,
    cell: CellId,
    changed: &HashMap<ClusterId, u64>,
    stored: &mut HashMap<ClusterId, u64>,
    stores: &tokio::sync::Semaphore,
) -> Result<(), DriveError> {
    let cell = state.db.cell(cell).await?.ok_or(DriveError::NoCell)?;
    let clusters: Vec<ClusterId> = changed.keys().copied().collect();
    let mut batches: Vec<&[ClusterId]> = clusters.chunks(CLUSTERS_PER_CALL).collect();

    while let Some(batch) = batches.pop() {
        let request = ReportRequest { cluster_ids: batch.iter().map(ToString::to_string).collect() };
        let response = state.cells.client(&cell)?.report(request).await;
        let reports = match (response, batch) {
            (Ok(response), _) => response.into_inner().clusters,
            (Err(status), _) if status.code() != Code::OutOfRange => return Err(DriveError::Cell(status)),
            (Err(status), [cluster]) => {
                tracing::warn!(
                    cell = %cell.name,
                    %cluster,
                    error = %base_error::chain(&status),
                    "failed to get report: response too large"
                );
                stored.extend(changed.get(cluster).map(|digest| (*cluster, *digest)));
                continue;
            }
            // Split the request, so that one cluster's large report does not block the others.
            (Err(_), _) => {
                batches.extend(batch.chunks(batch.len().div_ceil(2)));
                continue;
            }
        };

        for report in reports {
            // A cell may have been taken over, so it reports only what it was asked about.
            if !report.cluster_id.parse::<ClusterId>().is_ok_and(|id| batch.contains(&id)) {
                continue;
            }

            let entry = report.cluster_id.parse().ok().map(|cluster| (cluster, report.pools_digest));
            let _permit = stores.acquire().await;
            apply_report(state, cell.id, report).await?;
            stored.extend(entry.filter(|(_, digest)| *digest != 0));
        }
    }
    Ok(())
}

async fn advance_operations(state: &LifecycleState) {
    let mut changes = state.feed.subscribe(Topic::Clusters);
    loop {
        changes.mark_unchanged();
        if let Err(error) = update_operations(state).await {
            tracing::warn!(error = %base_error::chain(&error), "failed to update operations; will retry");
            tokio::time::sleep(RETRY_DELAY).await;
            continue;
        }
        tokio::time::sleep(MIN_INTERVAL).await;
        // The sender lives as long as `state`.
        let _ = changes.changed().await;
    }
}

/// Stores the leader's report about a cluster's pools, if `cell` has a replica of the cluster.
async fn apply_report(state: &LifecycleState, cell: CellId, report: ClusterReport) -> Result<(), DbError> {
    let (Ok(id), Some(cloud)) = (report.cluster_id.parse::<ClusterId>(), report.cloud) else { return Ok(()) };
    // Read the pools before the generation, so that a report of that generation reflects every change to
    // them. In the other order, a pool created and deleted in between would look as if the leader had
    // reported it empty.
    let pools = state.db.pool_rows(id).await?;
    let Some(row) = state.db.cluster_row(id).await? else { return Ok(()) };
    if report.generation < row.generation || !row.cluster.cells.contains(&cell) {
        return Ok(());
    }

    let reports: HashMap<String, NodePoolReport> =
        cloud.node_pools.into_iter().map(|pool| (pool.id.clone(), pool)).collect();
    let mut removed = false;
    for pool in pools {
        // A leader that has not looked at the pool's settings yet, or that runs no controllers, confirms nothing.
        let Some(reported) = reports.get(&pool.id.to_string()).filter(|reported| !reported.stale) else {
            continue;
        };

        let mut updated = pool.pool.clone();
        updated.machines = reported.machines.iter().filter_map(to_machine).collect();
        updated.message = reported.message.clone();
        updated.refused = reported.refused;
        updated.conditions = reported.conditions.iter().map(to_condition).collect();
        updated.settled |= updated.is_settled();
        let has_changed = updated != pool.pool || updated.reserved.is_some();

        // A leader that knows about the deletion reports no machines left.
        if updated.deleting && updated.machines.is_empty() {
            removed |= state.db.finish_pool_deletion(pool.id, state.now()).await?;
        } else if has_changed && state.db.report_pool(pool.id, &updated).await? {
            state.changes.notify();
        }
    }

    if removed {
        state.changes.notify();
    }
    Ok(())
}

/// Updates every running pool operation from the state of its pool, and then the operations of forks.
async fn update_operations(state: &LifecycleState) -> Result<(), DbError> {
    for (operation, cluster) in state.db.running_pool_operations().await? {
        let Some(id) = operation.node_pool else { continue };
        let pool: Option<PoolPlanState> = state.db.pool_row(cluster, id).await?.map(|row| row.pool);
        let action = operation.kind.machine_action();
        let progress = match (action, &pool) {
            (Some(action), Some(pool)) => plan::machine_progress(&operation, action, pool),
            _ => plan::pool_progress(operation.kind, pool.as_ref()),
        };

        let has_ended = progress.state != fleet_model::OperationState::Running;
        let has_changed =
            has_ended || progress.percent != operation.progress || progress.message != operation.message;
        let is_updated = if has_ended && action.is_some() {
            state.db.end_machine_action(cluster, operation.id, &progress, state.now()).await?
        } else {
            has_changed && state.db.update_operation(operation.id, &progress, state.now()).await?
        };
        if is_updated {
            state.changes.notify();
        }
    }
    crate::forks::update_operations(state).await
}

fn to_machine(reported: &fleet_rpc::MachineReport) -> Option<Machine> {
    let non_empty = |text: &str| (!text.is_empty()).then(|| text.to_owned());
    Some(Machine {
        id: reported.id.clone(),
        name: reported.name.clone(),
        state: MachineState::parse(&reported.state)?,
        address: non_empty(&reported.address),
        message: non_empty(&reported.message),
        machine_type: reported.machine_type.clone(),
        zone: reported.zone.clone(),
        spot: reported.spot,
        outdated: reported.outdated,
        last_reboot: non_empty(&reported.last_reboot),
        created_at: reported.created_unix_ms.and_then(|ms| base_clock::Timestamp::from_millisecond(ms).ok()),
    })
}

fn to_condition(reported: &fleet_rpc::PoolConditionReport) -> NodePoolCondition {
    let fleet_rpc::PoolConditionReport { kind, reason, message } = reported.clone();
    NodePoolCondition { kind, reason, message }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn provider(name: &str, types: &[&str]) -> ProviderReport {
        let machine_types = types
            .iter()
            .map(|name| fleet_rpc::MachineType { name: (*name).to_owned(), ..Default::default() })
            .collect();
        ProviderReport { name: name.to_owned(), machine_types, ..ProviderReport::default() }
    }

    #[test]
    fn a_huge_report_of_providers_is_truncated() {
        let names: Vec<String> = (0..2 * MAX_MACHINE_TYPES).map(|number| number.to_string()).collect();
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        let providers = ProviderCatalog::default();
        let long_name = "x".repeat(MAX_NAME_BYTES + 1);
        providers.update(CellId::generate(), vec![provider(&long_name, &names), provider("aws", &names)]);
        assert_eq!(providers.machine_types(|_| true).len(), MAX_MACHINE_TYPES);
    }

    #[test]
    fn rejects_unknown_provider_and_machine_type() {
        let with_providers = CellId::generate();
        let without_providers = CellId::generate();
        let silent = CellId::generate();
        let providers = ProviderCatalog::default();
        providers.update(with_providers, vec![provider("local", &["small", "large"]), provider("aws", &[])]);
        providers.update(without_providers, Vec::new());

        for (cell, requested, machine_type, expected) in [
            (with_providers, None, None, "fine"),
            (with_providers, Some("local"), Some("large"), "fine"),
            (with_providers, Some("aws"), Some("m7g.large"), "fine"),
            (
                with_providers,
                None,
                Some("huge"),
                "/machine_type: \"huge\" is not offered by local; it offers: small, large",
            ),
            (
                with_providers,
                Some("gcp"),
                None,
                "/provider: unknown cloud provider \"gcp\"; available: local, aws",
            ),
            (
                without_providers,
                None,
                None,
                "/provider: this fleet has no cloud provider that can create machines",
            ),
            (silent, Some("gcp"), None, "fine"),
        ] {
            let actual = providers.check(cell, requested, machine_type);
            let actual = actual.map_or_else(|problem| problem.to_string(), |()| "fine".to_owned());
            assert_eq!(actual, expected);
        }

        let types = providers.machine_types(|_| true);
        let names: Vec<_> = types
            .iter()
            .map(|machine_type_info| (machine_type_info.name.as_str(), machine_type_info.default))
            .collect();
        assert_eq!(names, [("large", false), ("small", true)]);
    }
}
