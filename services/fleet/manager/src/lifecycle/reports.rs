//! Stores the cells' reports about node pools and advances the operations on those pools.
//!
//! The manager polls the cells, so it misses nothing while it is down. A report is accepted only if it is for
//! the current generation of the assignment.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use base_ids::{CellId, ClusterId};
use fleet_model::{FieldProblem, Machine, MachineState, MachineType};
use fleet_rpc::{ClusterReport, NodePoolReport, ProviderReport, ReportRequest};
use futures::future::join_all;
use parking_lot::RwLock;

use super::plan;
use crate::ManagerState;
use crate::db::{CellRow, DbError, PoolPlanState};

/// Maximum number of clusters in one report request.
const CLUSTERS_PER_CALL: usize = 500;

/// A cluster ID that matches nothing, so that the response lists only the cloud providers.
const NO_CLUSTER: &str = "-";

/// The cloud providers that each cell last reported.
#[derive(Debug, Default)]
pub(crate) struct ProviderCatalog(RwLock<BTreeMap<CellId, Vec<ProviderReport>>>);

impl ProviderCatalog {
    fn update(&self, cell: CellId, reports: Vec<ProviderReport>) {
        self.0.write().insert(cell, reports);
    }

    /// Returns all distinct machine types, sorted by provider.
    pub(crate) fn machine_types(&self) -> Vec<MachineType> {
        let mut types = BTreeMap::new();
        for provider in self.0.read().values().flatten() {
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

    /// Returns the cell's default cloud provider, or `None` if it has none or has not reported yet.
    pub(crate) fn default_provider(&self, cell: CellId) -> Option<String> {
        Some(self.0.read().get(&cell)?.first()?.name.clone())
    }

    /// Checks that `organization` may create machines with `provider`, or with the cell's default provider.
    ///
    /// This check only gives an early, clear error. The cell enforces the restriction.
    pub(crate) fn check_machines_allowed(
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
                    "the operator has not enabled machines of provider {} for organization {organization}",
                    report.name
                );
                Err(FieldProblem::new("/provider", message))
            }
            _ => Ok(()),
        }
    }

    /// Checks that `cell` offers the provider and machine type. A cell that has not reported yet passes; its
    /// controllers reject an invalid pool later, with a message.
    pub(crate) fn check(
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

/// Poll intervals when no operation is running, and while one is.
const ROUND_INTERVAL: Duration = Duration::from_secs(5);
const BUSY_INTERVAL: Duration = Duration::from_millis(500);

/// A slower cell is polled again in the next round, so that it does not delay other cells' pools.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);

/// Polls the cells for reports. It is separate from the driver loop, so that slow assignments and slow
/// reports do not delay each other.
pub(crate) async fn run(state: Arc<ManagerState>) {
    let mut changes = state.changes.subscribe();
    loop {
        changes.mark_unchanged();
        let busy = match collect_reports(&state).await {
            Ok(busy) => busy,
            Err(error) => {
                tracing::error!(error = %base_error::chain(&error), "failed to collect reports");
                false
            }
        };
        if !busy {
            // Wake early if a new operation starts.
            let _ = tokio::time::timeout(ROUND_INTERVAL, changes.changed()).await;
        }
        tokio::time::sleep(BUSY_INTERVAL).await;
    }
}

/// Polls all cells once. Returns true if an operation is still running.
async fn collect_reports(state: &ManagerState) -> Result<bool, DbError> {
    let mut clusters_by_cell: HashMap<CellId, Vec<ClusterId>> = HashMap::new();
    for (cluster, cell) in state.db.clusters_with_pools().await? {
        clusters_by_cell.entry(cell).or_default().push(cluster);
    }
    let cells = state.db.cells().await?;
    let polls = cells.iter().map(|cell| {
        let clusters = clusters_by_cell.remove(&cell.id).unwrap_or_default();
        poll_cell(state, cell, clusters)
    });
    for outcome in join_all(polls).await {
        outcome?;
    }
    update_operations(state).await?;
    state.db.has_running_operation().await
}

/// Polls one cell for all of its clusters that have pools.
async fn poll_cell(state: &ManagerState, cell: &CellRow, clusters: Vec<ClusterId>) -> Result<(), DbError> {
    let mut batches: Vec<Vec<String>> =
        clusters.chunks(CLUSTERS_PER_CALL).map(|ids| ids.iter().map(ToString::to_string).collect()).collect();
    if batches.is_empty() {
        batches.push(vec![NO_CLUSTER.to_owned()]);
    }
    while let Some(mut cluster_ids) = batches.pop() {
        let Ok(mut client) = state.cells.client(cell) else { return Ok(()) };
        let request = ReportRequest { cluster_ids: cluster_ids.clone() };
        let response = tokio::time::timeout(REPORT_TIMEOUT, client.report(request)).await;
        let response = match response {
            Ok(Ok(response)) => response.into_inner(),
            // The response is too large. Split the request, so that one cluster's report does not block the
            // others.
            Ok(Err(error)) if error.code() == tonic::Code::OutOfRange => {
                match cluster_ids.len() {
                    1 => {
                        tracing::warn!(
                            cell = %cell.name,
                            ?cluster_ids,
                            error = %base_error::chain(&error),
                            "failed to get report: response too large"
                        )
                    }
                    count => batches.extend([cluster_ids.split_off(count / 2), cluster_ids]),
                }
                continue;
            }
            Ok(Err(error)) => {
                tracing::debug!(
                    cell = %cell.name,
                    error = %base_error::chain(&error),
                    "failed to get report"
                );
                return Ok(());
            }
            Err(_) => {
                tracing::debug!(cell = %cell.name, "failed to get report within {REPORT_TIMEOUT:?}");
                return Ok(());
            }
        };
        state.providers.update(cell.id, response.providers);
        for report in response.clusters {
            apply_report(state, report).await?;
        }
    }
    Ok(())
}

/// Stores the leader's report about a cluster's pools.
async fn apply_report(state: &ManagerState, report: ClusterReport) -> Result<(), DbError> {
    let (Ok(id), Some(cloud)) = (report.cluster_id.parse::<ClusterId>(), report.cloud) else { return Ok(()) };
    // Read the pools before the generation, so that a report of that generation reflects every change to
    // them. In the other order, a pool created and deleted in between would look as if the leader had
    // reported it empty.
    let pools = state.db.pool_rows(id).await?;
    let Some(row) = state.db.cluster_row(id).await? else { return Ok(()) };
    if report.generation < row.generation {
        return Ok(());
    }
    let reports: HashMap<String, NodePoolReport> =
        cloud.node_pools.into_iter().map(|pool| (pool.id.clone(), pool)).collect();
    let mut removed = false;
    for pool in pools {
        let reported = reports.get(&pool.id.to_string());
        let mut updated = pool.pool.clone();
        if let Some(reported) = reported {
            updated.machines = reported.machines.iter().filter_map(to_machine).collect();
            updated.message = reported.message.clone();
            updated.refused = reported.refused;
        } else if updated.deleting {
            updated.machines.clear();
        }
        updated.settled |= updated.is_settled();
        // A leader that knows about the deletion reports no machines left.
        if updated.deleting && updated.machines.is_empty() {
            removed |= state.db.finish_pool_deletion(pool.id, state.now()).await?;
        } else if updated != pool.pool && state.db.report_pool(pool.id, &updated).await? {
            state.changes.notify();
        }
    }
    if removed {
        state.changes.notify();
        // Send the cell an assignment without the pool.
        state.wake_driver.notify_one();
    }
    Ok(())
}

/// Updates every running pool operation from the state of its pool.
async fn update_operations(state: &ManagerState) -> Result<(), DbError> {
    for (operation, cluster) in state.db.running_pool_operations().await? {
        let Some(id) = operation.node_pool else { continue };
        let pool: Option<PoolPlanState> = state.db.pool_row(cluster, id).await?.map(|row| row.pool);
        let progress = plan::pool_progress(operation.kind, pool.as_ref());
        let is_unchanged = progress.state == fleet_model::OperationState::Running
            && progress.percent == operation.progress
            && progress.message == operation.message;
        if !is_unchanged && state.db.update_operation(operation.id, &progress, state.now()).await? {
            state.changes.notify();
        }
    }
    Ok(())
}

fn to_machine(reported: &fleet_rpc::MachineReport) -> Option<Machine> {
    let non_empty = |text: &str| (!text.is_empty()).then(|| text.to_owned());
    Some(Machine {
        id: reported.id.clone(),
        name: reported.name.clone(),
        state: MachineState::parse(&reported.state)?,
        address: non_empty(&reported.address),
        message: non_empty(&reported.message),
    })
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
    fn rejects_unknown_provider_and_machine_type() {
        let (with_providers, without_providers, silent) =
            (CellId::generate(), CellId::generate(), CellId::generate());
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
        let types = providers.machine_types();
        let names: Vec<_> = types
            .iter()
            .map(|machine_type_info| (machine_type_info.name.as_str(), machine_type_info.default))
            .collect();
        assert_eq!(names, [("large", false), ("small", true)]);
    }
}
