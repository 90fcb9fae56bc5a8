//! Publishes the routing table, which maps clusters to cells, to the gateways.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;

use base_ids::{CellId, ClusterId};
use base_net::tasks::TaskGroup;
use fleet_model::server_name;
use fleet_rpc::routing_server::{Routing, RoutingServer};
use fleet_rpc::{Route, RouteTable, WatchRoutesRequest};
use futures::Stream;
use futures::stream::{self, StreamExt};
use tokio::sync::watch;
use tonic::transport::{Certificate, Identity, Server, ServerTlsConfig};
use tonic::{Request, Response, Status};

use crate::db::{DbError, RouteRow};
use crate::{ManagerError, ManagerState};

/// Number of recent changes that are stored. A gateway that is further behind receives the whole table.
const MAX_CHANGE_HISTORY: usize = 256;

/// Holds the latest routing table and notifies subscribers.
#[derive(Debug, Default)]
pub(crate) struct RoutePublisher {
    table: watch::Sender<VersionedRoutes>,
    /// Held from reading the rows until publishing them, so that older rows never replace newer ones.
    publish_lock: tokio::sync::Mutex<()>,
}

#[derive(Debug, Default)]
struct VersionedRoutes {
    /// Addresses by server name.
    routes: BTreeMap<String, Vec<String>>,
    /// Incremented on every change.
    version: usize,
    /// The server name of the route that each recent version changed, newest first. A gateway that is `n`
    /// versions behind needs only the routes of the first `n` names.
    changed: VecDeque<String>,
}

impl RoutePublisher {
    /// Returns a cluster's addresses in order of preference. Empty if clients may not reach it.
    pub(crate) fn addresses(&self, server_name: &str) -> Vec<SocketAddr> {
        self.table
            .borrow()
            .routes
            .get(server_name)
            .map(|addresses| crate::proxy::parse_addresses(addresses))
            .unwrap_or_default()
    }

    fn set(&self, routes: impl IntoIterator<Item = (String, Vec<String>)>) {
        self.table.send_if_modified(|table| {
            let before = table.version;
            routes.into_iter().for_each(|(name, addresses)| table.set(name, addresses));
            table.version != before
        });
    }
}

impl VersionedRoutes {
    /// Sets a route, or removes it if `addresses` is empty.
    fn set(&mut self, name: String, addresses: Vec<String>) {
        if self.routes.get(&name).map_or(&[][..], Vec::as_slice) == addresses {
            return;
        }
        match addresses.is_empty() {
            true => self.routes.remove(&name),
            false => self.routes.insert(name.clone(), addresses),
        };
        self.version += 1;
        self.changed.push_front(name);
        self.changed.truncate(MAX_CHANGE_HISTORY);
    }

    /// Returns the update for a gateway that has `gateway_version`: the changes since then, or the whole
    /// table.
    fn update_since(&self, gateway_version: Option<usize>) -> RouteTable {
        let route = |name: &String| Route {
            server_name: name.clone(),
            addresses: self.routes.get(name).cloned().unwrap_or_default(),
        };
        match gateway_version
            .map(|gateway_version| self.version - gateway_version)
            .filter(|behind| *behind <= self.changed.len())
        {
            Some(behind) => {
                RouteTable { routes: self.changed.iter().take(behind).map(route).collect(), partial: true }
            }
            None => RouteTable { routes: self.routes.keys().map(route).collect(), partial: false },
        }
    }
}

/// Reads the whole table from the database and publishes the differences.
pub(crate) async fn publish(state: &ManagerState) -> Result<(), DbError> {
    let _guard = state.routes.publish_lock.lock().await;
    let mut routes = build_routes(state, state.db.routes().await?);
    for name in state.routes.table.borrow().routes.keys() {
        routes.entry(name.clone()).or_default();
    }
    state.routes.set(routes);
    Ok(())
}

/// Like `publish`, for one cluster. Its cost does not grow with the fleet.
pub(crate) async fn publish_one(state: &ManagerState, id: ClusterId) -> Result<(), DbError> {
    let _guard = state.routes.publish_lock.lock().await;
    let mut routes = build_routes(state, state.db.cluster_routes(id).await?);
    routes.entry(server_name(&id)).or_default();
    state.routes.set(routes);
    Ok(())
}

fn build_routes(state: &ManagerState, rows: Vec<RouteRow>) -> BTreeMap<String, Vec<String>> {
    let mut replicas: BTreeMap<ClusterId, Vec<RouteRow>> = BTreeMap::new();
    for row in rows {
        replicas.entry(row.cluster).or_default().push(row);
    }
    replicas
        .iter()
        .map(|(cluster, replicas)| {
            let cells: Vec<CellId> = replicas.iter().map(|replica| replica.cell).collect();
            let order = state.observed.by_preference(*cluster, &cells);
            let address = |cell: &CellId| {
                replicas.iter().find(|replica| replica.cell == *cell).map(|found| found.api_address.clone())
            };
            let addresses = order.iter().filter_map(address).collect();
            (server_name(cluster), addresses)
        })
        .collect()
}

pub(crate) async fn serve(state: Arc<ManagerState>, tasks: &TaskGroup) -> Result<SocketAddr, ManagerError> {
    let address = state.config.rpc_listen;
    let identity = &state.config.fleet;
    let tls = ServerTlsConfig::new()
        .identity(Identity::from_pem(&identity.cert_pem, &identity.key_pem))
        .client_ca_root(Certificate::from_pem(&state.config.fleet_ca_pem));
    let listener = tokio::net::TcpListener::bind(address)
        .await
        .map_err(|cause| ManagerError::Listen { address, cause })?;
    let bound = listener.local_addr().map_err(|cause| ManagerError::Listen { address, cause })?;
    let server = Server::builder().tls_config(tls)?.add_service(RoutingServer::new(RoutingService(state)));
    let incoming = tonic::transport::server::TcpIncoming::from(listener);
    let stop = tasks.stopping();
    tasks.spawn(async move {
        if let Err(error) = server.serve_with_incoming_shutdown(incoming, stop.cancelled_owned()).await {
            tracing::error!(error = %base_error::chain(&error), "failed to serve gRPC for gateways");
        }
    });
    Ok(bound)
}

struct RoutingService(Arc<ManagerState>);

#[tonic::async_trait]
impl Routing for RoutingService {
    type WatchRoutesStream = Pin<Box<dyn Stream<Item = Result<RouteTable, Status>> + Send>>;

    async fn watch_routes(
        &self,
        request: Request<WatchRoutesRequest>,
    ) -> Result<Response<Self::WatchRoutesStream>, Status> {
        let takes_partial = request.into_inner().takes_partial;
        let mut tables = self.0.routes.table.subscribe();
        tables.mark_changed();
        let stream = stream::unfold((tables, None), move |(mut tables, gateway_version)| async move {
            tables.changed().await.ok()?;
            let table = tables.borrow_and_update();
            let (message, gateway_version) =
                (table.update_since(gateway_version), takes_partial.then_some(table.version));
            drop(table);
            Some((Ok(message), (tables, gateway_version)))
        });
        Ok(Response::new(stream.boxed()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sends_partial_update_when_history_suffices() {
        let mut table = VersionedRoutes::default();
        for number in 0..1000 {
            table.set(format!("c{number}"), vec!["a".to_owned()]);
        }
        table.set("c1".to_owned(), vec!["a".to_owned()]);
        table.set("c2".to_owned(), Vec::new());
        let removed = Route { server_name: "c2".to_owned(), addresses: Vec::new() };
        assert_eq!(table.update_since(Some(1000)), RouteTable { routes: vec![removed], partial: true });
        for (gateway_version, partial, routes) in
            [(None, false, 999), (Some(5), false, 999), (Some(990), true, 11)]
        {
            let message = table.update_since(gateway_version);
            assert_eq!((message.partial, message.routes.len()), (partial, routes), "{gateway_version:?}");
        }
    }
}
