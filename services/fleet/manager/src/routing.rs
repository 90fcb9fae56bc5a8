//! Tells gateways which cell serves which cluster.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;

use base_ids::{CellId, TenantId};
use base_net::tasks::Tasks;
use fleet_model::server_name;
use fleet_rpc::routing_server::{Routing, RoutingServer};
use fleet_rpc::{Route, RouteTable, WatchRoutesRequest};
use futures::Stream;
use futures::stream::{self, StreamExt};
use tokio::sync::watch;
use tonic::transport::{Certificate, Identity, Server, ServerTlsConfig};
use tonic::{Request, Response, Status};

use crate::db::{DbError, RouteRow};
use crate::{ManagerError, State};

/// Changes that are remembered; a gateway that is further behind gets the whole table.
const CHANGES_KEPT: usize = 256;

/// The newest table.
#[derive(Debug, Default)]
pub(crate) struct Publisher {
    table: watch::Sender<Table>,
    /// Held from reading rows to publishing them, so that older ones never replace newer ones.
    turn: tokio::sync::Mutex<()>,
}

#[derive(Debug, Default)]
struct Table {
    /// Addresses by server name.
    routes: BTreeMap<String, Vec<String>>,
    /// Counts changes.
    version: usize,
    /// Whose the last ones were, newest first.
    changed: VecDeque<String>,
}

impl Publisher {
    /// Where a cluster is reached, in order of preference; empty when clients may not reach it.
    pub(crate) fn addresses(&self, server_name: &str) -> Vec<SocketAddr> {
        self.table
            .borrow()
            .routes
            .get(server_name)
            .map(|found| crate::proxy::addresses(found))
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

impl Table {
    /// Without addresses the route goes.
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
        self.changed.truncate(CHANGES_KEPT);
    }

    /// What a gateway needs that has the version `known`, if any.
    fn since(&self, known: Option<usize>) -> RouteTable {
        let route = |name: &String| Route {
            server_name: name.clone(),
            addresses: self.routes.get(name).cloned().unwrap_or_default(),
        };
        match known.map(|known| self.version - known).filter(|behind| *behind <= self.changed.len()) {
            Some(behind) => {
                RouteTable { routes: self.changed.iter().take(behind).map(route).collect(), partial: true }
            }
            None => RouteTable { routes: self.routes.keys().map(route).collect(), partial: false },
        }
    }
}

/// Reads the table from the database and tells all gateways what differs.
pub(crate) async fn publish(state: &State) -> Result<(), DbError> {
    let _turn = state.routes.turn.lock().await;
    let mut routes = routes_of(state, state.db.routes().await?);
    for name in state.routes.table.borrow().routes.keys() {
        routes.entry(name.clone()).or_default();
    }
    state.routes.set(routes);
    Ok(())
}

/// The same for one cluster, at a cost that does not grow with the fleet.
pub(crate) async fn publish_one(state: &State, id: TenantId) -> Result<(), DbError> {
    let _turn = state.routes.turn.lock().await;
    let mut routes = routes_of(state, state.db.routes_of(id).await?);
    routes.entry(server_name(&id)).or_default();
    state.routes.set(routes);
    Ok(())
}

fn routes_of(state: &State, rows: Vec<RouteRow>) -> BTreeMap<String, Vec<String>> {
    let mut replicas: BTreeMap<TenantId, Vec<RouteRow>> = BTreeMap::new();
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

pub(crate) async fn serve(state: Arc<State>, tasks: &Tasks) -> Result<SocketAddr, ManagerError> {
    let address = state.config.rpc_listen;
    let identity = &state.config.fleet;
    let tls = ServerTlsConfig::new()
        .identity(Identity::from_pem(&identity.cert_pem, &identity.key_pem))
        .client_ca_root(Certificate::from_pem(&state.config.fleet_ca_pem));
    let listener = tokio::net::TcpListener::bind(address)
        .await
        .map_err(|cause| ManagerError::Listen { address, cause })?;
    let bound = listener.local_addr().map_err(|cause| ManagerError::Listen { address, cause })?;
    let server = Server::builder().tls_config(tls)?.add_service(RoutingServer::new(Service(state)));
    let incoming = tonic::transport::server::TcpIncoming::from(listener);
    let stop = tasks.stopping();
    tasks.spawn(async move {
        if let Err(error) = server.serve_with_incoming_shutdown(incoming, stop.cancelled_owned()).await {
            tracing::error!(error = &error as &dyn std::error::Error, "failed to serve gRPC for gateways");
        }
    });
    Ok(bound)
}

struct Service(Arc<State>);

#[tonic::async_trait]
impl Routing for Service {
    type WatchRoutesStream = Pin<Box<dyn Stream<Item = Result<RouteTable, Status>> + Send>>;

    async fn watch_routes(
        &self,
        request: Request<WatchRoutesRequest>,
    ) -> Result<Response<Self::WatchRoutesStream>, Status> {
        let takes_partial = request.into_inner().takes_partial;
        let mut tables = self.0.routes.table.subscribe();
        tables.mark_changed();
        let stream = stream::unfold((tables, None), move |(mut tables, known)| async move {
            tables.changed().await.ok()?;
            let table = tables.borrow_and_update();
            let (message, known) = (table.since(known), takes_partial.then_some(table.version));
            drop(table);
            Some((Ok(message), (tables, known)))
        });
        Ok(Response::new(stream.boxed()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gateway_is_told_what_it_lacks() {
        let mut table = Table::default();
        for number in 0..1000 {
            table.set(format!("c{number}"), vec!["a".to_owned()]);
        }
        table.set("c1".to_owned(), vec!["a".to_owned()]);
        table.set("c2".to_owned(), Vec::new());
        let gone = Route { server_name: "c2".to_owned(), addresses: Vec::new() };
        assert_eq!(table.since(Some(1000)), RouteTable { routes: vec![gone], partial: true });
        for (known, partial, routes) in [(None, false, 999), (Some(5), false, 999), (Some(990), true, 11)] {
            let message = table.since(known);
            assert_eq!((message.partial, message.routes.len()), (partial, routes), "{known:?}");
        }
    }
}
