//! Which clusters doze or hibernate, as their cells last said: soft knowledge, a second old, for people to look at.
//!
//! Not here: hibernation by a person, which is in the cluster's row (`http/hibernation`).

use std::collections::HashMap;

use base_ids::CellId;
use fleet_model::{Cluster, Temperature};
use fleet_rpc::HealthResponse;
use parking_lot::RwLock;

/// Of the cells that answer.
#[derive(Debug, Default)]
pub(crate) struct Temperatures(RwLock<HashMap<CellId, Said>>);

/// Ids in ascending order, as they came.
#[derive(Debug)]
struct Said {
    dozing: Vec<[u8; 16]>,
    hibernated: Vec<[u8; 16]>,
}

impl Temperatures {
    pub(crate) fn learn(&self, cell: CellId, health: &HealthResponse) {
        let ids = |packed: &[u8]| packed.as_chunks().0.to_vec();
        self.0
            .write()
            .insert(cell, Said { dozing: ids(&health.dozing), hibernated: ids(&health.hibernated) });
    }

    /// The cell does not answer.
    pub(crate) fn forget(&self, cell: CellId) {
        self.0.write().remove(&cell);
    }

    /// `cluster` with its temperature.
    pub(crate) fn of(&self, mut cluster: Cluster) -> Cluster {
        if cluster.hibernation.is_none() {
            let (cells, id) = (self.0.read(), *cluster.id.as_uuid().as_bytes());
            let replicas = cluster.cells.iter().filter_map(|cell| cells.get(cell)).map(|said| {
                match (said.hibernated.binary_search(&id), said.dozing.binary_search(&id)) {
                    (Ok(_), _) => Temperature::Hibernated,
                    (_, Ok(_)) => Temperature::Dozing,
                    _ => Temperature::Active,
                }
            });
            // Only a leader dozes, and replicas hibernate one after the other.
            let together = |one, other| if one == other { one } else { Temperature::Dozing };
            cluster.temperature = replicas.reduce(together).unwrap_or_default();
        }
        cluster
    }
}
