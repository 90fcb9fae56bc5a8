//! What outlives the cells' processes: the network, the provider's key, where clusters are wanted, and their histories.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use base_ids::{CellId, TenantId};
use dev_invariants::{Event, History};
use parking_lot::Mutex;
use store_raft::{HostConfig, Unwrapped, Vault};
use uuid::Uuid;

use crate::network::Network;
use crate::random;

pub const CELLS: usize = 5;
/// The one cell whose disk may lose what it has synced. It never has a cluster's only replica: that loss, like that
/// of a majority, is what backups are for.
pub const UNRELIABLE: usize = 0;
/// Watchers of each cluster.
pub const WATCHERS: usize = 2;

pub struct World {
    pub network: Arc<Mutex<Network>>,
    pub vault: Arc<Kms>,
    pub config: HostConfig,
    pub clusters: Vec<Cluster>,
    /// Whether [`UNRELIABLE`] has lost anything yet. Until then, damage that it finds is the store's own doing.
    pub damaged: Cell<bool>,
    /// Whether any disk has refused anything yet. Only a log that is short of space compacts history so soon.
    pub short_of_space: Cell<bool>,
}

pub struct Cluster {
    pub id: TenantId,
    pub placement: RefCell<Placement>,
    pub history: RefCell<History>,
    /// By revision, as some replica has last applied them.
    pub events: RefCell<BTreeMap<u64, Event>>,
}

/// What a manager would know of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Placement {
    /// Counts changes; 0 while the cluster is being founded.
    pub generation: u64,
    pub staying: Vec<usize>,
    /// Each takes itself out once it has deleted its replica.
    pub leaving: Vec<usize>,
    /// Whether the voters have yet to become `staying`.
    pub changing: bool,
    /// Cells that have said that their replica is durable.
    pub holders: BTreeSet<usize>,
}

impl World {
    pub fn new() -> World {
        let vault = Arc::new(Kms::default());
        let mut config = HostConfig::new(cell_id(0));
        // Small, so that seconds are enough for segments to be recycled, Raft to be closed and snapshots to be sent.
        config.log.segment_bytes = random::pick(&[16 << 10, 64 << 10]);
        config.rest_after = random::millis(0..2_000);
        config.rest_after_writes = random::pick(&[10, 100_000]);
        config.renew_after_uses = random::pick(&[2, 20, 256]);
        config.entries_kept = random::pick(&[0, 0, 5, 2_000]);
        config.vault = Some(vault.clone());
        let cluster = |(number, replicas): (u64, usize)| Cluster {
            id: TenantId::from_uuid(Uuid::from_u64_pair(number << 60, random::within(0..u64::MAX))),
            placement: RefCell::new(Placement { staying: choose_cells(replicas), ..Placement::default() }),
            history: RefCell::default(),
            events: RefCell::default(),
        };
        let clusters = (0..).zip([1, 3, random::pick(&[3, 5])]).map(cluster).collect();
        World {
            network: Arc::default(),
            vault,
            config,
            clusters,
            damaged: Cell::new(false),
            short_of_space: Cell::new(false),
        }
    }

    pub fn may_be_damaged(&self, cell: usize) -> bool {
        cell == UNRELIABLE && self.damaged.get()
    }
}

impl Placement {
    pub fn is_settled(&self) -> bool {
        !self.changing && self.leaving.is_empty()
    }
}

pub fn choose_cells(replicas: usize) -> Vec<usize> {
    let mut free: Vec<usize> = (0..CELLS).filter(|cell| replicas > 1 || *cell != UNRELIABLE).collect();
    (0..replicas).map(|_| free.remove(random::below(free.len()))).collect()
}

pub fn cell_id(number: usize) -> CellId {
    CellId::from_uuid(Uuid::from_u128(number as u128))
}

pub fn cell_number(id: CellId) -> usize {
    id.as_uuid().as_u128() as usize
}

/// A key service that hides nothing, but has versions, and notices a wrapped key that was altered.
#[derive(Debug, Default)]
pub struct Kms {
    version: AtomicU8,
}

impl Kms {
    pub fn rotate(&self) {
        self.version.fetch_add(1, Ordering::Relaxed);
    }
}

impl Vault for Kms {
    fn wrap(&self, _: TenantId, key: &[u8]) -> io::Result<Vec<u8>> {
        Ok([&[self.version.load(Ordering::Relaxed)], key].concat().repeat(2))
    }

    fn unwrap(&self, _: TenantId, wrapped: &[u8]) -> io::Result<Unwrapped> {
        match wrapped.split_at(wrapped.len() / 2) {
            (first @ [version, key @ ..], second) if first == second => {
                Ok(Unwrapped { key: key.to_vec(), stale: *version != self.version.load(Ordering::Relaxed) })
            }
            _ => Err(io::Error::new(
                io::ErrorKind::PermissionDenied,
                "the key was not wrapped by this key provider",
            )),
        }
    }
}
