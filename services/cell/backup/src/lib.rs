//! Backs up the clusters that a cell leads, and restores clusters from their backups.
//!
//! Start at [`BackupService`]. One timer for the whole cell ([`run`]) polls the open clusters, which it sees through
//! [`CellReplicas`] and [`OpenCluster`]. A cluster without new writes costs one comparison, and a hibernated cluster
//! costs nothing. `restore` writes a past state into a cluster, `recover` creates a lost cluster again, `view` serves
//! a past state read-only, `changes` lists the timeline, and [`handlers`] implements the manager's requests.
//! `flush` writes the backups, `schedule` decides when, and `read` reads a past state from them.
//! `destination` selects the object store, `maintenance` handles inactive clusters, and [`audit`] stores audit logs.
//! `preview` plans a restore without writing it. `history` keeps an old disk from rewinding a backup.
//! `keys` gets the backup keys from the managers. `jobs` runs all of this under the clusters' shares.
//!
//! Not here: the backup format (`store-backup`), the restore rules for each kind (`tenant-restore`), and opening and
//! closing clusters (`cell-server`).

pub mod audit;
mod changes;
mod cluster;
mod config;
mod deleted_volumes;
mod destination;
mod error;
mod export;
mod flush;
pub mod handlers;
mod history;
mod jobs;
mod keys;
mod maintenance;
mod preview;
mod read;
mod recover;
mod rehearsal;
mod relay;
mod restore;
mod revert;
mod schedule;
mod secrets;
#[cfg(test)]
mod tests;
mod timer;
mod view;

use std::collections::{HashMap, HashSet};
use std::path::PathBuf;
use std::sync::Arc;

use base_clock::SharedClock;
use base_ids::{CellId, ClusterId};
use base_net::limiter::KeyedLimiter;
use base_opaque::{Opaque, deref_to_fields};
use fleet_member::FleetLink;
use fleet_model::shard::ShardName;
use parking_lot::{Mutex, RwLock};
use store_backup::{BackupKeySource, LocalKeys};
use store_raft::KeyProvider;
use tokio::time::Instant;

use self::destination::{Destination, DestinationState};
use self::jobs::JobRunner;
use self::keys::ManagerKeys;
use self::secrets::SecretsFile;

pub use cluster::{CellReplicas, ClusterGuard, OpenCluster, PeerCells};
pub use config::BackupConfig;
pub use destination::DestinationId;
pub use error::RestoreError;
pub use export::{BackedUpObjects, ExportError};
pub use flush::{BackupStatus, ClusterBackupState};
pub use history::HistoryConflict;
pub use jobs::ShareLookup;
pub use keys::SAVED_KEYS_DIR;
pub use maintenance::required_revision;
pub use recover::{backed_up_keys, recovered_state};
pub use rehearsal::{BackupReader, RecoveryPoint};
pub use relay::BackupObjectService;
pub use restore::{RestoreGate, cancel as cancel_for_deletion, unfinished_restores};
pub use secrets::FILE_NAME as SECRETS_FILE;
pub use timer::run;
pub use view::HistoryMount;

/// Maximum number of concurrent flushes. Each uses a thread that mostly waits for the object store. At 150 ms
/// per flush to a bucket, this is enough for 800 clusters that write constantly.
const MAX_CONCURRENT_FLUSHES: usize = 32;
/// The same limit for a cell's own backup directory, which may share a disk with the write-ahead log.
const MAX_CONCURRENT_LOCAL_FLUSHES: usize = 8;
/// One cluster's share of these threads: one for a flush, and one for listing or pruning its restore points.
const MAX_CONCURRENT_FLUSHES_PER_CLUSTER: usize = 2;

/// The parameters of [`BackupService::new`].
pub struct BackupOptions {
    pub cell: CellId,
    pub data_dir: PathBuf,
    pub link: FleetLink,
    pub clock: SharedClock,
    pub shares: ShareLookup,
    pub peers: Arc<dyn PeerCells>,
    /// Encrypts the fleet's secrets and the clusters' backup keys on the cell's disk.
    pub key_encryption_key: Arc<dyn KeyProvider>,
    /// The clusters that are assigned to the cell at its start.
    pub hosted: Vec<ClusterId>,
    /// The cell's own configuration. `None` follows the fleet's settings.
    pub local: Option<BackupConfig>,
    /// The key that wraps the backup keys, if that configuration gives it to the cell. Otherwise the managers have it.
    pub local_key: Option<Arc<dyn KeyProvider>>,
}

/// Gives a cell access to the backups of its clusters.
pub struct BackupService(Opaque<BackupServiceFields>);

deref_to_fields!(BackupService => BackupServiceFields);

/// The fields of [`BackupService`].
pub struct BackupServiceFields {
    destination: RwLock<DestinationState>,
    /// The source of the fleet's settings, and the saved secrets. `None` if the cell has its own configuration.
    fleet: Option<(FleetLink, Arc<SecretsFile>)>,
    keys: Arc<dyn BackupKeySource>,
    /// The same as `keys`, unless the cell has the wrapping key itself.
    manager_keys: Option<Arc<ManagerKeys>>,
    is_dedicated: bool,
    shard: ShardName,
    /// The clusters whose backup is in another shard. An object written for one could take the place of its copy.
    in_other_shard: Mutex<HashSet<ClusterId>>,
    clock: SharedClock,
    /// The source of the brake, and of the confidence in `clock`.
    link: FleetLink,
    peers: Arc<dyn PeerCells>,
    /// Shared by cluster. `None` is the key of work for the whole cell.
    flushes: KeyedLimiter<Option<ClusterId>>,
    jobs: JobRunner,
    views: view::ViewCache,
    pub audit: audit::AuditService,
    verifications: handlers::RunningVerifications,
    /// The time at which each backup next has expired data. It is unknown for clusters without an entry.
    next_prune_ms: Mutex<HashMap<ClusterId, i64>>,
    /// Clusters that were closed with changes that are not backed up, and the time of the oldest change.
    closed_behind: Mutex<HashMap<ClusterId, Instant>>,
    /// The end of the pause in [`BackupService::check_replica`] after an outage.
    no_checks_until: Mutex<Option<Instant>>,
}

impl BackupService {
    /// Creates the service, inside a tokio runtime. The fleet's settings take effect with
    /// [`BackupService::follow_settings`].
    pub fn new(options: BackupOptions) -> Arc<BackupService> {
        let BackupOptions {
            cell,
            data_dir,
            link,
            clock,
            shares,
            peers,
            key_encryption_key,
            hosted,
            local,
            local_key,
        } = options;
        let is_dedicated = link.is_dedicated();
        let shard = link.shard.clone();
        let audit = audit::AuditService::new(&data_dir, cell, &hosted);
        let (keys, manager_keys) = match local_key {
            Some(key) => (Arc::new(LocalKeys(key)) as Arc<dyn BackupKeySource>, None),
            None => {
                let own_key = key_encryption_key.clone();
                let keys =
                    Arc::new(ManagerKeys::open(&data_dir, link.clone(), own_key, local.is_some(), hosted));
                (keys.clone() as Arc<dyn BackupKeySource>, Some(keys))
            }
        };

        let (destination, fleet, max_flushes) = match local {
            Some(config) => {
                let destination = Arc::new(Destination::local(&config, keys.clone()));
                (DestinationState::Ready(destination), None, MAX_CONCURRENT_LOCAL_FLUSHES)
            }
            None => {
                let destination = match link.settings.borrow().backup {
                    Some(_) => DestinationState::Starting,
                    None => DestinationState::Disabled,
                };
                let secrets = Arc::new(SecretsFile::new(&data_dir, cell, key_encryption_key));
                (destination, Some((link.clone(), secrets)), MAX_CONCURRENT_FLUSHES)
            }
        };

        Arc::new(BackupService(Opaque::new(BackupServiceFields {
            destination: RwLock::new(destination),
            fleet,
            keys,
            manager_keys,
            is_dedicated,
            shard,
            in_other_shard: Mutex::default(),
            clock,
            link,
            peers,
            flushes: KeyedLimiter::new(MAX_CONCURRENT_FLUSHES_PER_CLUSTER).with_total(max_flushes),
            jobs: JobRunner::new(shares),
            views: view::ViewCache::default(),
            audit,
            verifications: Default::default(),
            next_prune_ms: Mutex::default(),
            closed_behind: Mutex::default(),
            no_checks_until: Mutex::default(),
        })))
    }
}
