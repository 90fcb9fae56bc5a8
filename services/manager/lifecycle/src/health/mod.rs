//! Combines what all members observe about links and disks, so that every manager comes to the same view.
//!
//! Cells stream their reports to every manager (`observe`), and gateways send theirs to every manager. Once a second,
//! each manager also stores its own view in the database and reads the views of the others. That tells it about the
//! members that it does not reach, and whether a cell is down or only its own link to it. Start reading at
//! [`run_round`].
//!
//! Not here: turning the reports into problems and alerts (`fleet_model::health`).

mod faults;

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use base_files::DiskProbe;
use base_ids::{CellId, FleetMemberId};
use fleet_model::fleet::{FleetMember, FleetRole};
use fleet_model::health::HealthReport;
use fleet_model::replication::CellState;
use fleet_rpc::ReportGatewayHealthRequest;
use futures::future::BoxFuture;
use manager_db::{CellRow, ManagerReportRow};
use parking_lot::Mutex;

use crate::{LifecycleState, observe};
use faults::{FaultTracker, REPORT_LIFETIME};
pub(crate) use faults::{LinkState, MemberHealth};

/// Interval between rounds. With a shared database, a round costs one write and one read.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);

/// A round goes on without the other managers' views if the database takes longer.
const DATABASE_TIMEOUT: Duration = Duration::from_secs(2);

/// Links of one cell that are passed on to other managers. It keeps the row small when a large zone is cut off.
const MAX_SHARED_LINKS: usize = 20;

/// Time that a member has for its first report. A gateway may wait ten seconds for its routes before it sends one.
const STARTUP_GRACE: Duration = Duration::from_secs(15);

/// This manager's view of the fleet's links and disks.
#[derive(Debug, Default)]
pub struct HealthState {
    /// Watches this manager's own data directory.
    pub disk_probe: OnceLock<DiskProbe>,
    /// The last report of each gateway, with the monotonic time of its arrival.
    gateways: Mutex<HashMap<FleetMemberId, (Duration, ReportGatewayHealthRequest)>>,
    /// Locked during a round.
    other_managers: tokio::sync::Mutex<HashMap<FleetMemberId, ManagerView>>,
    faults: Mutex<FaultTracker>,
    /// The cells at either end of an unhealthy link to a cell or gateway.
    poorly_linked: Mutex<HashSet<CellId>>,
}

/// The last view that another manager has stored.
#[derive(Debug)]
struct ManagerView {
    renewals: i64,
    /// The monotonic time at which `renewals` was last seen to change. `None` until then, because the row may be old.
    renewed_at: Option<Duration>,
    members: Vec<MemberHealth>,
}

impl HealthState {
    /// Returns true if a link between the cell and a running cell or gateway is down, unstable or slow.
    pub fn has_degraded_link(&self, cell: CellId) -> bool {
        self.poorly_linked.lock().contains(&cell)
    }

    /// Returns true if the cell has had replicas that do not serve for longer than a slow election takes.
    pub fn has_lasting_obstacles(&self, cell: CellId) -> bool {
        let faults = self.faults.lock();
        faults.lasting(member_id(cell)).is_some_and(|(health, _)| health.replicas_not_serving > 0)
    }
}

pub(crate) fn member_id(cell: CellId) -> FleetMemberId {
    FleetMemberId::from_uuid(*cell.as_uuid())
}

pub(crate) fn record_gateway(state: &LifecycleState, id: FleetMemberId, report: ReportGatewayHealthRequest) {
    state.health.gateways.lock().insert(id, (state.clock.monotonic(), report));
}

/// Returns true for a gateway or manager from which no manager has heard for about ten seconds. Heartbeats show that
/// only after a minute and a half.
pub fn is_silent(state: &LifecycleState, member: &FleetMember) -> bool {
    let has_started = state.now().duration_since(member.started_at).unsigned_abs() >= STARTUP_GRACE;
    matches!(member.role, FleetRole::Manager | FleetRole::Gateway)
        && has_started
        && state.health.faults.lock().is_silent(member.id)
}

/// Returns a report for each of `members` that has a lasting fault.
pub fn reports(state: &LifecycleState, members: &[FleetMember], cells: &[CellRow]) -> Vec<HealthReport> {
    let cells: HashMap<CellId, &CellRow> = cells.iter().map(|cell| (cell.id, cell)).collect();
    let faults = state.health.faults.lock();

    let to_report = |member: &FleetMember| {
        let (health, age) = faults.lasting(member.id)?;
        let cells_with = |state: LinkState| {
            let links = health.links.iter().filter(|link| link.1 == state);
            let mut names: Vec<_> =
                links.filter_map(|(cell, _)| Some(cells.get(cell)?.name.clone())).collect();
            names.sort();
            names.dedup();
            names
        };
        Some(HealthReport {
            role: member.role,
            name: member.name.clone(),
            zone: member.zone.clone(),
            age_seconds: age.as_secs(),
            links_down: cells_with(LinkState::Down),
            links_unstable: cells_with(LinkState::Unstable),
            links_slow: cells_with(LinkState::Slow),
            disk_stalled_seconds: health.disk_stalled_ms.div_ceil(1000),
            replicas_not_serving: health.replicas_not_serving,
            isolated: health.isolated,
        })
    };
    members.iter().filter_map(to_report).collect()
}

/// Never returns. Every manager runs it.
pub(crate) async fn run(state: Arc<LifecycleState>) {
    loop {
        base_ticks::tick(ROUND_INTERVAL).await;
        run_round(&state).await;
    }
}

/// Exchanges views with the other managers, and brings the conclusions up to date.
pub fn run_round(state: &LifecycleState) -> BoxFuture<'_, ()> {
    Box::pin(async move {
        let mut other_managers = state.health.other_managers.lock().await;
        let cells = state.observed.registered();

        let mut shared = own_and_gateway_health(state, &cells);
        shared.extend(health_missed_by_others(state, &other_managers));
        let rows = exchange(state, &shared).await;
        let is_complete = rows.is_some();
        let now = state.clock.monotonic();
        if let Some(rows) = rows {
            update_views(&mut other_managers, rows, now);
        }

        // What a member has told this manager itself comes last, and replaces what others have passed on.
        let mut managers = Vec::new();
        let mut members: HashMap<FleetMemberId, MemberHealth> = HashMap::new();
        for (id, view) in other_managers.iter().filter(|(_, view)| view.is_current(now)) {
            managers.push(*id);
            members.extend(view.members.iter().map(|health| (health.id, health.clone())));
        }
        let direct = cells.iter().filter_map(|cell| state.observed.health(cell.id));
        members.extend(shared.into_iter().chain(direct).map(|health| (health.id, health)));

        observe::set_reached_by_others(state, find_reached_by_others(state, &cells, &managers, &members));

        let mut members: Vec<MemberHealth> = members.into_values().collect();
        drop_explained_links(state, &cells, &mut members);
        managers.push(state.config.id);
        *state.health.poorly_linked.lock() = find_poorly_linked(&managers, &members);
        state.health.faults.lock().update(members, is_complete, now);
    })
}

impl ManagerView {
    fn is_current(&self, now: Duration) -> bool {
        self.renewed_at.is_some_and(|renewed_at| now.saturating_sub(renewed_at) < REPORT_LIFETIME)
    }
}

/// Returns the health of this manager and of the gateways that report to it.
fn own_and_gateway_health(state: &LifecycleState, cells: &[CellRow]) -> Vec<MemberHealth> {
    let connected: HashSet<CellId> = state.observed.connected().into_iter().collect();
    let unreachable = cells.iter().filter(|cell| !connected.contains(&cell.id));
    let stalled_for = state.health.disk_probe.get().map(|probe| probe.stalled_for(std::time::Instant::now()));
    let mut members = vec![MemberHealth {
        links: unreachable.map(|cell| (cell.id, LinkState::Down)).collect(),
        disk_stalled_ms: u64::try_from(stalled_for.unwrap_or_default().as_millis()).unwrap_or(u64::MAX),
        ..MemberHealth::healthy(state.config.id)
    }];

    // A lost cell may have the address of the cell that has replaced it.
    let in_service = cells.iter().filter(|cell| cell.state != CellState::Lost);
    let cell_at: HashMap<String, CellId> = in_service
        .filter_map(|cell| Some((state.routes.cell_address(cell.id)?.to_string(), cell.id)))
        .collect();

    let now = state.clock.monotonic();
    let mut gateways = state.health.gateways.lock();
    gateways.retain(|_, (received_at, _)| now.saturating_sub(*received_at) < REPORT_LIFETIME);
    for (id, (_, report)) in gateways.iter() {
        let down = report.down_cells.iter().map(|address| (address, LinkState::Down));
        let unstable = report.unstable_cells.iter().map(|address| (address, LinkState::Unstable));
        let links = down.chain(unstable).filter_map(|(address, link)| Some((*cell_at.get(address)?, link)));
        members.push(MemberHealth {
            links: links.collect(),
            disk_stalled_ms: report.disk_stalled_ms,
            isolated: report.isolated,
            ..MemberHealth::healthy(*id)
        });
    }
    members
}

/// Returns the health of the cells that this manager reaches and another one does not.
fn health_missed_by_others(
    state: &LifecycleState,
    other_managers: &HashMap<FleetMemberId, ManagerView>,
) -> Vec<MemberHealth> {
    let now = state.clock.monotonic();
    let mut missed = HashSet::new();
    for (id, view) in other_managers.iter().filter(|(_, view)| view.is_current(now)) {
        let own_entry = view.members.iter().filter(|health| health.id == *id);
        missed.extend(own_entry.flat_map(|health| &health.links).map(|(cell, _)| *cell));
    }

    let mut cells: Vec<MemberHealth> =
        missed.into_iter().filter_map(|cell| state.observed.health(cell)).collect();
    cells.iter_mut().for_each(|health| health.links.truncate(MAX_SHARED_LINKS));
    cells
}

/// Stores this manager's view, and returns the rows of the others. Returns `None` if the database has failed.
async fn exchange(state: &LifecycleState, view: &[MemberHealth]) -> Option<Vec<ManagerReportRow>> {
    // With SQLite there is no other manager to read the report, and the disk may be the stalled one.
    if !state.db.is_shared() {
        return Some(Vec::new());
    }

    let report = serde_json::to_string(view).ok()?;
    let exchange = state.db.exchange_manager_reports(state.config.id, &report);
    let rows = tokio::time::timeout(DATABASE_TIMEOUT, exchange).await.ok()?;
    // The change feed logs an outage of the database as a warning.
    rows.inspect_err(
        |error| tracing::debug!(error = %base_error::chain(error), "failed to exchange health reports"),
    )
    .ok()
}

fn update_views(views: &mut HashMap<FleetMemberId, ManagerView>, rows: Vec<ManagerReportRow>, now: Duration) {
    let previous = std::mem::take(views);
    for ManagerReportRow { manager_id, renewals, report } in rows {
        let Ok(members) = serde_json::from_str(&report) else { continue };
        let renewed_at = previous
            .get(&manager_id)
            .and_then(|last| if last.renewals == renewals { last.renewed_at } else { Some(now) });
        views.insert(manager_id, ManagerView { renewals, renewed_at, members });
    }
}

/// Returns the cells that one of `other_managers` or a peer reaches, each with true if its disk is stalled.
///
/// It includes the cells that this manager reaches, so that the loss of its own link never looks like an outage.
fn find_reached_by_others(
    state: &LifecycleState,
    cells: &[CellRow],
    other_managers: &[FleetMemberId],
    members: &HashMap<FleetMemberId, MemberHealth>,
) -> HashMap<CellId, bool> {
    let is_reached = |cell: &&CellRow| {
        let mut managers = other_managers.iter().filter_map(|id| members.get(id));
        // A dedicated cell may be in its tenant's hands, and must not keep a shared cell from being replaced.
        let is_witness = |peer: CellId| {
            state.observed.reports_link_up(peer, cell.id)
                && (cell.dedicated || !state.observed.is_dedicated(peer))
        };
        managers.any(|manager| manager.links.iter().all(|(unreachable, _)| *unreachable != cell.id))
            || state.routes.any_peer(cell.id, &is_witness)
    };
    let is_stalled =
        |cell: CellId| members.get(&member_id(cell)).is_some_and(|health| health.disk_stalled_ms > 0);
    cells.iter().filter(is_reached).map(|cell| (cell.id, is_stalled(cell.id))).collect()
}

/// Removes the links that say nothing about the network, so that status blames the member that is at fault.
fn drop_explained_links(state: &LifecycleState, cells: &[CellRow], members: &mut [MemberHealth]) {
    let running =
        cells.iter().filter(|cell| cell.state != CellState::Lost && !state.observed.is_down(cell.id));
    let running: HashSet<CellId> = running.map(|cell| cell.id).collect();
    let by_member: HashMap<FleetMemberId, &CellRow> =
        cells.iter().map(|cell| (member_id(cell.id), cell)).collect();

    for health in members {
        health.links.retain(|(cell, _)| !health.isolated && running.contains(cell));
        let Some(source) = by_member.get(&health.id) else { continue };

        // Cells treat a peer with a stalled disk as down. A shared cell is believed about its own shard, and every cell
        // about its own peers.
        let is_believed = |cell: CellId| {
            (!source.dedicated && state.observed.is_same_shard(source.id, cell))
                || state.routes.any_peer(source.id, &|peer| peer == cell)
        };
        health.links.retain(|(cell, _)| {
            running.contains(&source.id)
                && !state.observed.is_disk_stalled(source.id)
                && !state.observed.is_disk_stalled(*cell)
                && is_believed(*cell)
        });
    }
}

/// Returns the cells at either end of an unhealthy link. The links of `managers` do not matter to a leader.
fn find_poorly_linked(managers: &[FleetMemberId], members: &[MemberHealth]) -> HashSet<CellId> {
    let mut cells = HashSet::new();
    for health in members.iter().filter(|health| !health.links.is_empty() && !managers.contains(&health.id)) {
        cells.insert(CellId::from_uuid(*health.id.as_uuid()));
        cells.extend(health.links.iter().map(|(cell, _)| *cell));
    }
    cells
}
