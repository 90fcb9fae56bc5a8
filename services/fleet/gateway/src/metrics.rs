//! The gateway's metrics and readiness on the admin port.

use base_admin::{AdminServer, MetricSet};

use crate::Gateway;

impl Gateway {
    /// Makes `/readyz` fail while the gateway has routes but reaches none of their cells. It keeps accepting
    /// connections meanwhile, because a load balancer whose gateways are all unready still uses them.
    pub fn register_readiness_check(&self, admin: &AdminServer) {
        let backends = self.state.backends.clone();
        admin.add_readiness_check(move || {
            std::future::ready(match backends.count_all_and_down() {
                (cells, down) if cells > 0 && down == cells => {
                    Err(format!("none of the {cells} cells responds"))
                }
                _ => Ok(()),
            })
        });
    }

    /// Adds the gateway's metrics to `admin`.
    pub fn register_metrics(&self, admin: &AdminServer) {
        let gateway = self.clone();
        admin.add_collector(move || {
            let stats = gateway.stats();
            let mut metrics = MetricSet::default();
            metrics.connections(stats.open_connections, stats.max_connections);
            metrics.gauge("roadstead_gateway_routes", "Clusters in the routing table", stats.routes);
            metrics.gauge("roadstead_gateway_cells", "Cells that the routes name", stats.backends);
            metrics.gauge(
                "roadstead_gateway_cells_down",
                "Cells that fail their health check",
                stats.backends_down,
            );
            metrics.labeled_counter(
                "roadstead_gateway_refused_connections",
                "Connections that were not routed",
                "reason",
                stats.refused.into_iter().map(|(reason, count)| (reason.as_str(), count)),
            );
            std::future::ready(metrics)
        });
    }
}
