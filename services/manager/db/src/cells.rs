//! Queries for cells and for the routes that gateways use.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use base_ids::{CellId, ClusterId, OrgId, Slug};
use fleet_model::replication::CellState;
use fleet_model::shard::ShardName;

use super::{DbError, ManagerDb, from_row, sql};

/// A cell as it is stored.
#[derive(Debug, Clone)]
pub struct CellRow {
    pub id: CellId,
    pub name: Slug,
    /// The zone and the host are empty for a cell that has never enrolled.
    pub zone: String,
    pub host: String,
    pub shard: ShardName,
    pub dedicated: bool,
    pub rpc_address: SocketAddr,
    pub capacity: u32,
    pub clusters: u32,
    /// True for a dedicated cell that has not deleted its former replica yet.
    pub has_stale_replica: bool,
    pub state: CellState,
}

// `cells` fills in the number of clusters.
from_row!(CellRow {
    id,
    name,
    zone,
    host,
    shard,
    dedicated,
    rpc_address,
    capacity,
    clusters = 0,
    has_stale_replica: "stale",
    state,
});

/// The columns of a cell that its heartbeats determine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CellRegistration {
    pub id: CellId,
    pub name: Slug,
    pub zone: String,
    pub host: String,
    pub shard: ShardName,
    pub rpc_address: SocketAddr,
    pub api_address: SocketAddr,
    pub capacity: u32,
    pub dedicated: bool,
}

/// One replica that clients may reach.
#[derive(Debug, Clone)]
pub struct RouteRow {
    pub cluster: ClusterId,
    pub organization: OrgId,
    pub cell: CellId,
    pub api_address: SocketAddr,
}

from_row!(RouteRow { cluster: "cluster_id", organization: "organization_id", cell: "cell_id", api_address });

/// Selects the replicas that clients may reach, ordered by replica number. `$filter` must be a literal.
///
/// A quarantined cluster is routed to shared cells, which tell clients why they refuse it, only until it has a
/// replica on a dedicated cell.
macro_rules! select_routes {
    ($filter:literal) => {
        sql(concat!(
            "SELECT r.cluster_id, c.organization_id, r.cell_id, cells.api_address
             FROM cluster_replicas r
                 JOIN clusters c ON c.id = r.cluster_id
                 JOIN cells ON cells.id = r.cell_id
             WHERE c.state <> 'deleting' AND c.deleted_ms IS NULL AND r.role <> 'joining'
                 AND ((c.quarantine IS NULL AND c.quarantined_with_organization = 0) OR cells.dedicated = 1 OR NOT EXISTS
                     (SELECT 1 FROM cluster_replicas peer JOIN cells own ON own.id = peer.cell_id
                      WHERE peer.cluster_id = c.id AND peer.role <> 'joining' AND own.dedicated = 1)) ",
            $filter,
            " ORDER BY r.number"
        ))
    };
}

struct ApiAddressRow(CellId, SocketAddr);

from_row!(ApiAddressRow("id", "api_address"));

struct ClusterIdRow(ClusterId);

from_row!(ClusterIdRow("id"));

impl ManagerDb {
    /// Returns the clusters that have a replica on the cell, in any role.
    pub async fn clusters_on_cell(&self, cell: CellId) -> Result<Vec<ClusterId>, DbError> {
        let select = sql("SELECT cluster_id AS id FROM cluster_replicas WHERE cell_id = $1");
        let rows: Vec<ClusterIdRow> = self.all(select.bind(cell)).await?;
        Ok(rows.into_iter().map(|row| row.0).collect())
    }

    /// Inserts or updates a cell, and returns true if that changed anything. An unchanged row is not written, so
    /// this also works on a full disk. The shard of an existing cell never changes.
    pub async fn put_cell(&self, cell: &CellRegistration) -> Result<bool, DbError> {
        let upsert = sql("INSERT INTO cells (id, name, zone, host, rpc_address, api_address, capacity, dedicated,
                 shard)
             VALUES ($1, $2, $3, $4, $5, $6, $7, $8, $9)
             ON CONFLICT (id) DO UPDATE SET name = excluded.name, zone = excluded.zone, host = excluded.host,
                 rpc_address = excluded.rpc_address, api_address = excluded.api_address, capacity = excluded.capacity,
                 dedicated = excluded.dedicated
             WHERE cells.name <> excluded.name OR cells.zone <> excluded.zone OR cells.host <> excluded.host
                 OR cells.rpc_address <> excluded.rpc_address OR cells.api_address <> excluded.api_address
                 OR cells.capacity <> excluded.capacity OR cells.dedicated <> excluded.dedicated")
        .bind(cell.id)
        .bind(&cell.name)
        .bind(&cell.zone)
        .bind(&cell.host)
        .bind(cell.rpc_address.to_string())
        .bind(cell.api_address.to_string())
        .bind(cell.capacity)
        .bind(cell.dedicated)
        .bind(cell.shard.as_str());
        Ok(self.run(upsert).await? > 0)
    }

    /// Like `put_cell`, for a cell on a host of its own and in no zone. For tests.
    pub async fn upsert_cell(
        &self,
        id: CellId,
        name: &Slug,
        rpc_address: SocketAddr,
        api_address: SocketAddr,
        capacity: u32,
    ) -> Result<(), DbError> {
        self.put_cell(&CellRegistration {
            id,
            name: name.clone(),
            zone: String::new(),
            host: name.to_string(),
            shard: ShardName::default(),
            rpc_address,
            api_address,
            capacity,
            dedicated: false,
        })
        .await
        .map(drop)
    }

    /// Returns the fleet's cells. A removed cell is among them only while a cluster still has a replica on it. Its row
    /// stays longer, so that receipts can list its stale replicas.
    pub async fn cells(&self) -> Result<Vec<CellRow>, DbError> {
        let counts = self.replica_counts().await?;
        let mut cells: Vec<CellRow> = self
            .all(sql("SELECT id, name, zone, host, shard, dedicated, rpc_address, capacity, state,
                 CASE WHEN dedicated = 1 THEN (SELECT COUNT(*) FROM stale_replicas s WHERE s.cell_id = cells.id)
                     ELSE 0 END AS stale
                 FROM cells WHERE id NOT IN (SELECT id FROM removed_members)
                     OR EXISTS (SELECT 1 FROM cluster_replicas r WHERE r.cell_id = cells.id)
                 ORDER BY name"))
            .await?;
        cells.iter_mut().for_each(|cell| cell.clusters = counts.get(&cell.id).copied().unwrap_or(0));
        Ok(cells)
    }

    pub async fn cell(&self, id: CellId) -> Result<Option<CellRow>, DbError> {
        Ok(self.cells().await?.into_iter().find(|cell| cell.id == id))
    }

    /// Returns the address at which gateways reach each cell.
    pub async fn cell_api_addresses(&self) -> Result<Vec<(CellId, SocketAddr)>, DbError> {
        let select = sql("SELECT id, api_address FROM cells WHERE id NOT IN (SELECT id FROM removed_members)
             OR EXISTS (SELECT 1 FROM cluster_replicas r WHERE r.cell_id = cells.id)");
        let rows: Vec<ApiAddressRow> = self.all(select).await?;
        Ok(rows.into_iter().map(|ApiAddressRow(cell, address)| (cell, address)).collect())
    }

    /// Returns all replicas that clients may reach, ordered by replica number.
    pub async fn routes(&self) -> Result<Vec<RouteRow>, DbError> {
        self.all(select_routes!("")).await
    }

    /// Like `routes`, for some clusters.
    pub async fn cluster_routes(&self, ids: &BTreeSet<ClusterId>) -> Result<Vec<RouteRow>, DbError> {
        let statement = match self.is_shared() {
            true => select_routes!("AND c.id = ANY(ARRAY(SELECT json_array_elements_text($1::json)))"),
            false => select_routes!("AND c.id IN (SELECT value FROM json_each($1))"),
        };
        self.all(statement.bind(super::to_json(ids))).await
    }
}
