//! Publishes the routing table, which maps clusters to cells, to the gateways.
//!
//! The table is kept in memory, so it is served and reordered while the database is unavailable. `changefeed`
//! reloads the clusters whose rows have changed, and `observe` reorders those whose cells have changed. Each gateway
//! has a set of routes that it has not received yet. The set starts with all routes and is sent in pages.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use base_ids::{CellId, ClusterId, FleetMemberId, OrgId};
use fleet_model::server_name;
use fleet_pki::FleetKey;
use fleet_rpc::routing_server::Routing;
use fleet_rpc::{
    GetRoutingStatusRequest, ReportGatewayHealthRequest, ReportGatewayHealthResponse, Route, RouteTable,
    RoutingStatus, WatchRoutesRequest,
};
use futures::Stream;
use futures::future::BoxFuture;
use futures::stream::{self, StreamExt};
use manager_db::{DbError, RouteRow};
use parking_lot::{Mutex, RwLock};
use tokio::sync::Notify;
use tonic::{Request, Response, Status};

use crate::observe::ObservedFleet;
use crate::{LifecycleState, feed_reader, health};

/// Routes per message. With five IPv6 replicas each, a page has 650 KB; gRPC's limit is 4 MiB.
const ROUTES_PER_PAGE: usize = 2000;

/// Route streams per gateway. A gateway needs one, but streams of dead connections remain for a while. A further
/// stream ends the oldest one.
const MAX_STREAMS_PER_MEMBER: usize = 16;

/// Holds the routing table and notifies subscribers.
#[derive(Debug, Default)]
pub struct RoutePublisher {
    table: RwLock<FleetRoutes>,
    /// Held from reading rows until publishing them, so that older rows never replace newer ones.
    publish_lock: tokio::sync::Mutex<()>,
}

#[derive(Debug, Default)]
struct FleetRoutes {
    clusters: HashMap<ClusterId, ClusterRoute>,
    /// The address of each canary's cell. Canaries have no rows.
    canaries: HashMap<ClusterId, SocketAddr>,
    cell_addresses: HashMap<CellId, SocketAddr>,
    clusters_by_cell: HashMap<CellId, HashSet<ClusterId>>,
    subscribers: Vec<Weak<Subscriber>>,
}

#[derive(Debug)]
struct ClusterRoute {
    organization: OrgId,
    /// The replicas that clients may reach, by replica number.
    cells: Vec<CellId>,
    /// The replicas that have missed a change, which may be a revocation.
    lagging: Vec<CellId>,
    /// The published addresses, in order of preference.
    addresses: Vec<SocketAddr>,
}

/// One gateway's stream.
#[derive(Debug)]
struct Subscriber {
    /// `None` for certificates without a member ID, which share one limit.
    member: Option<FleetMemberId>,
    /// Set when newer streams have replaced this one. `unsent` is then incomplete.
    evicted: AtomicBool,
    unsent: Mutex<BTreeSet<ClusterId>>,
    changed: Notify,
}

impl Subscriber {
    fn is_evicted(&self) -> bool {
        self.evicted.load(Ordering::SeqCst)
    }
}

impl RoutePublisher {
    /// Returns a cluster's addresses in order of preference. Empty if clients may not reach it.
    pub fn addresses(&self, cluster: ClusterId) -> Vec<SocketAddr> {
        self.table.read().clusters.get(&cluster).map(|route| route.addresses.clone()).unwrap_or_default()
    }

    /// Returns the clusters that have a route, without the canaries.
    pub fn clusters(&self) -> Vec<ClusterId> {
        self.table.read().clusters.keys().copied().collect()
    }

    /// Returns the clusters whose route includes one of `cells`.
    pub fn clusters_on(&self, cells: &HashSet<CellId>) -> HashSet<ClusterId> {
        let table = self.table.read();
        cells.iter().filter_map(|cell| table.clusters_by_cell.get(cell)).flatten().copied().collect()
    }

    /// Returns the cells in a cluster's route. Empty if it has none.
    pub fn cells(&self, cluster: ClusterId) -> Vec<CellId> {
        self.table.read().clusters.get(&cluster).map(|route| route.cells.clone()).unwrap_or_default()
    }

    /// Publishes a route to each of `canaries` on its cell, and to no other canary.
    pub fn set_canaries(&self, canaries: &[(ClusterId, CellId)]) {
        let mut table = self.table.write();
        let route = |(id, cell): &(ClusterId, CellId)| Some((*id, *table.cell_addresses.get(cell)?));
        let desired: HashMap<ClusterId, SocketAddr> = canaries.iter().filter_map(route).collect();
        let previous = std::mem::replace(&mut table.canaries, desired);
        for id in previous.keys().chain(table.canaries.keys()) {
            if previous.get(id) != table.canaries.get(id) {
                table.mark_unsent(*id);
            }
        }
    }

    /// Returns true if any cluster that has a route satisfies `condition`.
    pub(crate) fn any_cluster(&self, condition: impl Fn(ClusterId) -> bool) -> bool {
        self.table.read().clusters.keys().copied().any(condition)
    }

    /// Returns true if another cell that shares a routed cluster with `cell` satisfies `condition`.
    pub(crate) fn any_peer(&self, cell: CellId, condition: &dyn Fn(CellId) -> bool) -> bool {
        let table = self.table.read();
        let clusters = table.clusters_by_cell.get(&cell).into_iter().flatten();
        let mut cells = clusters.filter_map(|id| table.clusters.get(id)).flat_map(|route| &route.cells);
        cells.any(|peer| *peer != cell && condition(*peer))
    }

    /// Returns the address at which gateways reach the cell.
    pub(crate) fn cell_address(&self, cell: CellId) -> Option<SocketAddr> {
        self.table.read().cell_addresses.get(&cell).copied()
    }

    fn subscribe(&self, member: Option<FleetMemberId>) -> Arc<Subscriber> {
        let mut table = self.table.write();
        let unsent = Mutex::new(table.clusters.keys().chain(table.canaries.keys()).copied().collect());
        let subscriber =
            Arc::new(Subscriber { member, evicted: AtomicBool::new(false), unsent, changed: Notify::new() });
        let newest_first = table.subscribers.iter().rev().filter_map(Weak::upgrade);
        for old in newest_first.filter(|other| other.member == member).skip(MAX_STREAMS_PER_MEMBER - 1) {
            old.evicted.store(true, Ordering::SeqCst);
            // Free the memory here, because a stream is not polled while its client does not read.
            old.unsent.lock().clear();
            old.changed.notify_one();
        }
        table.subscribers.retain(|other| other.upgrade().is_some_and(|other| !other.is_evicted()));
        table.subscribers.push(Arc::downgrade(&subscriber));
        subscriber
    }

    /// Takes the subscriber's next page, newest clusters first. Also returns whether more routes are unsent.
    fn next_page(&self, subscriber: &Subscriber) -> (Vec<Route>, bool) {
        let table = self.table.read();
        let mut unsent = subscriber.unsent.lock();
        let route = |id: ClusterId| {
            let addresses = table.clusters.get(&id).into_iter().flat_map(|route| &route.addresses);
            let addresses = addresses.chain(table.canaries.get(&id));
            Route { server_name: server_name(&id), addresses: addresses.map(ToString::to_string).collect() }
        };
        let page = std::iter::from_fn(|| unsent.pop_last()).take(ROUTES_PER_PAGE).map(route).collect();
        (page, !unsent.is_empty())
    }
}

/// Applies `lagging` to replicas in order of preference.
///
/// A lagging replica may still accept a revoked credential. It is left out if a majority is up to date, because
/// every quorum then includes a replica that is routed. Otherwise it comes last.
fn demote_lagging(mut cells: Vec<CellId>, lagging: &[CellId]) -> Vec<CellId> {
    cells.sort_by_key(|cell| lagging.contains(cell));
    let up_to_date = cells.iter().filter(|cell| !lagging.contains(cell)).count();
    if up_to_date * 2 > cells.len() {
        cells.truncate(up_to_date);
    }
    cells
}

impl FleetRoutes {
    /// Replaces the replicas of `clusters` with `rows`. A cluster without rows loses its route.
    fn replace(&mut self, observed: &ObservedFleet, clusters: BTreeSet<ClusterId>, rows: Vec<RouteRow>) {
        let mut desired: HashMap<ClusterId, (OrgId, Vec<CellId>)> = HashMap::new();
        for row in rows {
            self.cell_addresses.entry(row.cell).or_insert(row.api_address);
            desired.entry(row.cluster).or_insert((row.organization, Vec::new())).1.push(row.cell);
        }
        for id in clusters {
            let previous = self.clusters.remove(&id);
            for cell in previous.iter().flat_map(|route| &route.cells) {
                self.clusters_by_cell.entry(*cell).or_default().remove(&id);
            }
            match (desired.remove(&id), previous) {
                (Some((organization, cells)), previous) => {
                    for cell in &cells {
                        self.clusters_by_cell.entry(*cell).or_default().insert(id);
                    }
                    let (lagging, addresses) =
                        previous.map(|route| (route.lagging, route.addresses)).unwrap_or_default();
                    self.clusters.insert(id, ClusterRoute { organization, cells, lagging, addresses });
                    self.recompute(observed, id);
                }
                (None, Some(_)) => self.mark_unsent(id),
                (None, None) => {}
            }
        }
    }

    /// Orders a cluster's addresses again. Returns its organization, if it has a route.
    fn recompute(&mut self, observed: &ObservedFleet, id: ClusterId) -> Option<OrgId> {
        let route = self.clusters.get_mut(&id)?;
        let order = demote_lagging(observed.by_preference(id, &route.cells), &route.lagging);
        let addresses: Vec<SocketAddr> =
            order.iter().filter_map(|cell| self.cell_addresses.get(cell).copied()).collect();
        let organization = route.organization;
        if route.addresses != addresses {
            route.addresses = addresses;
            self.mark_unsent(id);
        }
        Some(organization)
    }

    fn mark_unsent(&self, id: ClusterId) {
        for subscriber in self.subscribers.iter().filter_map(Weak::upgrade) {
            subscriber.unsent.lock().insert(id);
            subscriber.changed.notify_one();
        }
    }
}

/// Publishes every change to cells and clusters that was committed before this call. Other managers publish them
/// as well, whether or not this is called.
pub fn publish(state: &LifecycleState) -> BoxFuture<'_, Result<(), DbError>> {
    Box::pin(async move { feed_reader::catch_up(state).await })
}

/// Like `publish`, for one cluster. It does not wait for changes to other clusters.
pub async fn publish_one(state: &LifecycleState, id: ClusterId) -> Result<(), DbError> {
    reload_some(state, &BTreeSet::from([id])).await
}

/// Reads the routes of `clusters` from the database and publishes the differences.
pub(crate) async fn reload_some(
    state: &LifecycleState,
    clusters: &BTreeSet<ClusterId>,
) -> Result<(), DbError> {
    let _priority = manager_shares::hold_shared_resource();
    let _guard = state.routes.publish_lock.lock().await;
    let rows = state.db.cluster_routes(clusters).await?;
    // A missing row must mean a deleted cluster, and not a table that is being filled.
    if rows.iter().map(|row| row.cluster).collect::<HashSet<_>>().len() < clusters.len() {
        state.db.check_not_restoring().await?;
    }
    state.routes.table.write().replace(&state.observed, clusters.clone(), rows);
    Ok(())
}

/// Reads the whole table from the database and publishes the differences.
pub(crate) async fn reload_all(state: &LifecycleState) -> Result<(), DbError> {
    let _guard = state.routes.publish_lock.lock().await;
    let rows = state.db.routes().await?;
    let mut table = state.routes.table.write();
    let clusters = table.clusters.keys().copied().chain(rows.iter().map(|row| row.cluster)).collect();
    table.replace(&state.observed, clusters, rows);
    Ok(())
}

/// Reads the cells' addresses, and updates the routes through the cells that have moved.
pub(crate) async fn reload_cell_addresses(state: &LifecycleState) -> Result<(), DbError> {
    for (cell, address) in state.db.cell_api_addresses().await? {
        let previous = state.routes.table.write().cell_addresses.insert(cell, address);
        if previous != Some(address) {
            reorder_cell(state, cell);
        }
    }
    Ok(())
}

/// Reorders the routes of clusters whose observed status has changed, and wakes their event streams.
pub fn reorder(state: &LifecycleState, clusters: Vec<ClusterId>) {
    if clusters.is_empty() {
        return;
    }
    let mut table = state.routes.table.write();
    let organizations: HashSet<OrgId> =
        clusters.into_iter().filter_map(|id| table.recompute(&state.observed, id)).collect();
    drop(table);
    state.changes.wake_streams(organizations);
}

/// Like `reorder`, for all clusters of a cell.
pub(crate) fn reorder_cell(state: &LifecycleState, cell: CellId) {
    let clusters =
        state.routes.table.read().clusters_by_cell.get(&cell).into_iter().flatten().copied().collect();
    reorder(state, clusters);
}

/// Sets the replicas that have missed a change to `cluster`. See [`demote_lagging`].
pub(crate) fn set_lagging(state: &LifecycleState, cluster: ClusterId, cells: Vec<CellId>) {
    let mut table = state.routes.table.write();
    if let Some(route) = table.clusters.get_mut(&cluster) {
        route.lagging = cells;
        table.recompute(&state.observed, cluster);
    }
}

/// The gRPC service for gateways.
pub struct RoutingService(pub Arc<LifecycleState>);

#[tonic::async_trait]
impl Routing for RoutingService {
    type WatchRoutesStream = Pin<Box<dyn Stream<Item = Result<RouteTable, Status>> + Send>>;

    async fn watch_routes(
        &self,
        request: Request<WatchRoutesRequest>,
    ) -> Result<Response<Self::WatchRoutesStream>, Status> {
        let member = base_mtls::peer(&request)?.id;
        let start = (self.0.clone(), self.0.routes.subscribe(member), false);
        let pages = stream::unfold(start, |(state, subscriber, has_table)| async move {
            loop {
                let (routes, more_unsent) = state.routes.next_page(&subscriber);
                // Check after taking the page, so that an emptied set is never sent as the end of the table.
                if subscriber.is_evicted() {
                    return None;
                }
                if has_table && routes.is_empty() {
                    subscriber.changed.notified().await;
                    continue;
                }
                let more_pages = !has_table && more_unsent;
                let message = RouteTable { routes, partial: has_table, more_pages };
                return Some((Ok(message), (state, subscriber, !more_pages)));
            }
        });
        // Ending the stream moves the gateway to another manager at once.
        Ok(Response::new(pages.take_until(self.0.tasks.stopping().cancelled_owned()).boxed()))
    }

    async fn get_routing_status(
        &self,
        _: Request<GetRoutingStatusRequest>,
    ) -> Result<Response<RoutingStatus>, Status> {
        if self.0.tasks.stopping().is_cancelled() {
            return Err(Status::unavailable("the manager is stopping"));
        }
        Ok(Response::new(RoutingStatus {
            current: self.0.feed.is_current(),
            revision: self.0.feed.revision(),
            reachable_cells: self.0.observed.connected_cells(),
        }))
    }

    async fn report_gateway_health(
        &self,
        request: Request<ReportGatewayHealthRequest>,
    ) -> Result<Response<ReportGatewayHealthResponse>, Status> {
        if let Some(gateway) = base_mtls::peer(&request)?.id {
            health::record_gateway(&self.0, gateway, request.into_inner());
        }
        Ok(Response::new(ReportGatewayHealthResponse {}))
    }
}

/// Returns the ID of a cell's canary, which is the same on every manager.
///
/// Tenants know their cells' IDs. The fleet key keeps them from computing the canary's server name and flooding it, so
/// the result must not appear in anything that they can read.
pub fn canary_id(key: &FleetKey, cell: CellId) -> ClusterId {
    let mut bytes = [0; 16];
    bytes.copy_from_slice(&key.derive_stable(&format!("canary:{cell}"))[..16]);
    ClusterId::canary_of(CellId::from_uuid(uuid::Uuid::from_bytes(bytes)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lagging_replicas_are_left_out_only_if_a_majority_is_up_to_date() {
        let cells: Vec<CellId> = (0..3).map(|_| CellId::generate()).collect();
        let pick = |indexes: &[usize]| indexes.iter().map(|index| cells[*index]).collect::<Vec<_>>();
        for (replicas, lagging, expected) in [
            (&[0, 1, 2][..], &[][..], &[0, 1, 2][..]),
            (&[0, 1, 2], &[0], &[1, 2]),
            (&[0, 1, 2], &[0, 1], &[2, 0, 1]),
            (&[0, 1], &[0], &[1, 0]),
            (&[0], &[0], &[0]),
        ] {
            assert_eq!(
                demote_lagging(pick(replicas), &pick(lagging)),
                pick(expected),
                "{lagging:?} of {replicas:?}"
            );
        }
    }

    #[test]
    fn stream_above_the_limit_evicts_the_oldest_of_the_same_member() {
        let routes = RoutePublisher::default();
        let member = Some(FleetMemberId::generate());
        let other = routes.subscribe(Some(FleetMemberId::generate()));
        let streams: Vec<_> = (0..=MAX_STREAMS_PER_MEMBER).map(|_| routes.subscribe(member)).collect();
        assert!(streams[0].is_evicted());
        assert!(!streams[1].is_evicted() && !other.is_evicted());
        assert_eq!(routes.table.read().subscribers.len(), MAX_STREAMS_PER_MEMBER + 1);
    }

    #[test]
    fn a_canary_id_depends_on_the_cell_and_the_fleet_key() {
        let key = FleetKey::generate();
        let cell = CellId::generate();
        let id = canary_id(&key, cell);
        assert!(id.is_canary());
        assert_eq!(id, canary_id(&key, cell));
        assert_ne!(id, canary_id(&key, CellId::generate()));
        assert_ne!(id, canary_id(&FleetKey::generate(), cell));
    }

    #[test]
    fn canaries_are_routed_but_are_not_clusters() {
        let routes = RoutePublisher::default();
        let cell = CellId::generate();
        let canary = canary_id(&FleetKey::generate(), cell);
        let server_name = server_name(&canary);
        routes.table.write().cell_addresses.insert(cell, ([127, 0, 0, 1], 1).into());
        routes.set_canaries(&[(canary, cell)]);
        assert_eq!(routes.clusters(), []);

        let subscriber = routes.subscribe(None);
        let route = Route { server_name: server_name.clone(), addresses: vec!["127.0.0.1:1".to_owned()] };
        assert_eq!(routes.next_page(&subscriber).0, [route]);
        routes.set_canaries(&[(canary, cell)]);
        assert_eq!(routes.next_page(&subscriber).0, []);
        routes.set_canaries(&[]);
        assert_eq!(routes.next_page(&subscriber).0, [Route { server_name, addresses: Vec::new() }]);
    }

    #[test]
    fn subscriber_receives_pages_and_then_only_changes() {
        let routes = RoutePublisher::default();
        let observed = ObservedFleet::default();
        let organization = OrgId::generate();
        let cell = CellId::generate();
        let row = |cluster| RouteRow { cluster, organization, cell, api_address: ([127, 0, 0, 1], 1).into() };
        let ids: Vec<ClusterId> = (0..=ROUTES_PER_PAGE).map(|_| ClusterId::generate()).collect();
        let rows = ids.iter().copied().map(row).collect();
        routes.table.write().replace(&observed, ids.iter().copied().collect(), rows);
        let subscriber = routes.subscribe(None);
        for expected in [(ROUTES_PER_PAGE, true), (1, false), (0, false)] {
            let (page, more) = routes.next_page(&subscriber);
            assert_eq!((page.len(), more), expected);
        }
        routes.table.write().replace(&observed, BTreeSet::from([ids[0], ids[1]]), vec![row(ids[0])]);
        let removed = Route { server_name: server_name(&ids[1]), addresses: Vec::new() };
        assert_eq!(routes.next_page(&subscriber), (vec![removed], false));
    }
}
