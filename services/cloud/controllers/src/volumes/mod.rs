//! The controller of `disk.roadstead.dev`, the built-in driver of cloud volumes.
//!
//! It does the work of upstream's CSI sidecars, so the binder, the scheduler and the attach controller see an ordinary
//! driver. `install` creates the StorageClass, `claims` provisions, `attachments` attaches, expands and reclaims,
//! `snapshots` serves VolumeSnapshots, and `resources` makes the provider calls and ledger writes that they share.
//! `automatic` takes the snapshots that only the ledger owns. `restored` gives their data to a restore's or a fork's
//! claims, and `mirrors` to the users of a namespace.
//!
//! The watches only fill an index and a work queue. Jobs run one at a time and read current objects, so they need no
//! locks. An ID in an object is only used to find a ledger entry, because tenants can write any object.
//!
//! Not here: formatting and mounting (`node-csi`).

mod attachments;
mod automatic;
mod claims;
mod handover;
mod install;
mod mirrors;
mod objects;
mod pause;
mod resources;
mod restored;
mod snapshot_deletion;
mod snapshots;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use api_copy::TAKEN_OVER_ANNOTATION;
use api_copy::snapshot_source::{COPY_OF, FROM_SNAPSHOT};
use api_machinery::{Gvr, Object, Status};
use api_reconcile::WorkQueue;
use base_backoff::ExponentialBackoff;
use cloud_interface::{ClientToken, CloudError, CloudResource, VolumeSpec};
use futures::StreamExt;
use tenant_client::{WatchEvent, WatchUpdate, list_and_watch};
use tokio::sync::watch;

use self::objects::{ATTACHMENTS, CLAIMS, CONTENTS, SNAPSHOTS, VOLUMES};
pub use self::objects::{FAILED_CONDITION, SNAPSHOT_FAILED_CONDITION};
pub use self::restored::is_being_restored;
use crate::ledger::{LedgerError, LedgerPhase, LedgerResource};
use crate::runner::CloudContext;

/// The name of the driver and of the provisioner.
pub const DRIVER: &str = "disk.roadstead.dev";

/// Backoff for jobs that have failed or wait for the provider. A watch event runs a job earlier.
const BACKOFF: ExponentialBackoff =
    ExponentialBackoff { initial: Duration::from_millis(250), max: Duration::from_secs(30) };

/// Maximum objects of one kind in the index, which every job scans. It is far above the limit on volumes.
const MAX_INDEXED_OBJECTS: usize = 4096;

/// A work queue key.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum VolumeKey {
    Install,
    /// The volumes and snapshots at this provider that a recovered ledger lacks.
    Adoption(String),
    /// A claim that may need a volume, or that has an intent in the ledger.
    Claim {
        namespace: String,
        name: String,
        uid: String,
    },
    /// A volume with its PersistentVolumes and attachments, by ID. The empty ID has the attachments without either.
    Volume(String),
    Snapshot {
        namespace: String,
        name: String,
    },
    Content(String),
    /// All snapshots that no user has requested.
    AutomaticSnapshots,
    /// A ledger entry that is being deleted, or any entry during the final drain.
    Removal(ClientToken),
}

/// The result of a job that has not failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum JobProgress {
    Done,
    Waiting,
}

/// A failure, in the form in which conditions and Events show it.
#[derive(Debug, Clone)]
struct StorageError {
    reason: &'static str,
    message: String,
}

type JobResult = Result<JobProgress, StorageError>;

impl StorageError {
    /// The reason of a lost race, which is retried without being reported.
    const CONFLICT: &'static str = "Conflict";

    fn new(reason: &'static str, message: impl Into<String>) -> StorageError {
        StorageError { reason, message: message.into() }
    }
}

impl From<CloudError> for StorageError {
    fn from(error: CloudError) -> StorageError {
        StorageError::new(error.reason(), error.with_remedy())
    }
}

impl From<Status> for StorageError {
    fn from(status: Status) -> StorageError {
        let reason = if status.code == 409 { StorageError::CONFLICT } else { "APIRequestFailed" };
        StorageError::new(reason, status.message)
    }
}

impl From<LedgerError> for StorageError {
    fn from(error: LedgerError) -> StorageError {
        StorageError::new("LedgerWriteFailed", error.to_string())
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DrainState {
    NotDraining,
    /// The cluster is deleted but can be recovered, so its volumes and snapshots stay.
    Recoverable,
    Final,
}

/// A machine of the ledger that may still be running. Its volumes are detached only when its kubelet has unmounted
/// them.
#[derive(Debug, Clone, PartialEq, Eq)]
struct LiveMachine {
    provider: String,
    id: String,
    /// Empty until the provider has listed a machine whose zone it chose.
    zone: String,
}

/// The part of the runner's state on which jobs depend.
#[derive(Debug, Default, PartialEq, Eq)]
struct NodeInventory {
    /// By the name of their Node.
    machines: BTreeMap<String, LiveMachine>,
    /// `None` until the Nodes have been listed.
    nodes: Option<BTreeSet<String>>,
}

struct VolumeController {
    context: Arc<CloudContext>,
    drain: DrainState,
    inventory: NodeInventory,
    queue: WorkQueue<VolumeKey>,
    /// The volume ID of each of the driver's PersistentVolumes. `None` until they have been listed.
    volumes: Option<BTreeMap<String, String>>,
    /// The PersistentVolume of each of the driver's VolumeAttachments. `None` until they have been listed.
    attachments: Option<BTreeMap<String, String>>,
    /// The last spec that each volume has reached, so that a volume at rest costs no call.
    settled: BTreeMap<ClientToken, (VolumeSpec, CloudResource)>,
    /// The claims of a fork whose snapshots the manager has not granted yet.
    claims_without_grant: BTreeSet<VolumeKey>,
    /// The volumes that are deleted as soon as their snapshots are ready.
    released: BTreeSet<ClientToken>,
    set_attempts: automatic::SetAttempts,
}

/// Runs the controller as a side loop. Never returns.
pub(crate) async fn run(context: Arc<CloudContext>) {
    let mut changes = context.changes.subscribe();
    loop {
        wait_for_work(&context, &mut changes).await;
        let controller = VolumeController {
            context: context.clone(),
            drain: drain_state(&context),
            inventory: NodeInventory::default(),
            queue: WorkQueue::new(BACKOFF),
            volumes: None,
            attachments: None,
            settled: BTreeMap::new(),
            claims_without_grant: BTreeSet::new(),
            released: BTreeSet::new(),
            set_attempts: automatic::SetAttempts::default(),
        };
        let is_serving = controller.drain == DrainState::NotDraining;

        // A cluster without volumes must not hold the memory of these futures.
        tokio::select! {
            biased;
            () = Box::pin(controller.run_until_drain_changes(&mut changes)) => {}
            () = Box::pin(mirrors::run(&context)), if is_serving => {}
        }
    }
}

fn drain_state(context: &CloudContext) -> DrainState {
    let is_draining = context.state.lock().draining;
    match is_draining {
        false => DrainState::NotDraining,
        true if context.ledger.is_drain_final() => DrainState::Final,
        true => DrainState::Recoverable,
    }
}

/// Waits until the ledger has a volume or a snapshot, the cluster is to get copies, or a pool's provider offers them.
async fn wait_for_work(context: &CloudContext, changes: &mut watch::Receiver<()>) {
    let mut desired = context.desired.clone();
    let mut failures = 0_u32;
    loop {
        if context.state.lock().entries.values().any(|entry| entry.is_storage()) {
            return;
        }

        let mut providers = BTreeSet::new();
        let current = desired.borrow_and_update().clone();
        if !current.volume_copies.incoming.is_empty() {
            return;
        }
        for pool in &current.pools {
            if let Ok((name, _)) = context.providers.choose(&pool.provider, &current.provider) {
                providers.insert(name.clone());
            }
        }

        let mut has_failed = false;
        for provider in providers {
            match context.description(&provider).await {
                Ok(description) if description.capabilities.volumes => return,
                Ok(_) => {}
                Err(_) => has_failed = true,
            }
        }
        if has_failed {
            failures = failures.saturating_add(1);
            tokio::time::sleep(BACKOFF.after(failures)).await;
            continue;
        }

        tokio::select! {
            biased;
            Ok(()) = desired.changed() => {}
            // The context holds the sender, so this never fails.
            _ = changes.changed() => {}
        }
    }
}

impl VolumeController {
    async fn run_until_drain_changes(mut self, changes: &mut watch::Receiver<()>) {
        // `SelectAll` would poll the watches in the order of their wake-ups, which is random.
        let mut watches = futures::stream::empty::<(Gvr, WatchUpdate)>().boxed();
        if self.drain != DrainState::Final {
            self.queue.add(VolumeKey::Install);
            self.queue.add(VolumeKey::AutomaticSnapshots);
            if self.context.recovered_at.is_some() {
                for (provider, _) in &self.context.providers.0 {
                    self.queue.add(VolumeKey::Adoption(provider.clone()));
                }
            }
            for resource in [VOLUMES, ATTACHMENTS, CLAIMS, CONTENTS, SNAPSHOTS] {
                let updates = list_and_watch(self.context.api.clone(), resource.clone());
                let updates = updates.map(move |update| (resource.clone(), update));
                watches = futures::stream::select(watches, updates).boxed();
            }
        }

        let mut desired = self.context.desired.clone();
        self.observe_nodes();
        loop {
            tokio::task::consume_budget().await;
            base_fair_cpu::yield_if_overdue().await;
            let now = self.context.clock.monotonic();
            let is_indexed =
                self.inventory.nodes.is_some() && self.volumes.is_some() && self.attachments.is_some();
            let due_time = if self.queue.has_ready() { Some(now) } else { self.queue.next_due_time() };
            let due_time = due_time.filter(|_| is_indexed || self.drain == DrainState::Final);

            let due = async move {
                match due_time {
                    Some(due_time) if due_time > now => tokio::time::sleep(due_time - now).await,
                    Some(_) => {}
                    None => std::future::pending().await,
                }
            };

            tokio::select! {
                biased;
                Ok(()) = changes.changed() => self.observe_nodes(),
                Ok(()) = desired.changed() => self.observe_desired_state(),
                Some((resource, update)) = watches.next() => self.handle_update(&resource, update).await,
                () = due => self.run_next_job().await,
            }

            if drain_state(&self.context) != self.drain {
                return;
            }
        }
    }

    /// Enqueues the jobs that depend on the schedule and on the copies of forks.
    fn observe_desired_state(&mut self) {
        self.queue.add(VolumeKey::AutomaticSnapshots);
        for key in std::mem::take(&mut self.claims_without_grant) {
            self.queue.forget(&key);
            self.queue.add(key);
        }
    }

    /// Updates the inventory. If it has changed, enqueues all ledger entries and attachments.
    fn observe_nodes(&mut self) {
        let deleted_snapshots = std::mem::take(&mut self.context.state.lock().deleted_snapshots);
        deleted_snapshots.into_iter().for_each(|token| self.queue.add(VolumeKey::Removal(token)));

        let state = self.context.state.lock();
        let listed = state.listings.values().flat_map(|listing| &listing.machines);
        let listed: BTreeMap<_, _> = listed.map(|machine| (&machine.client_token, machine)).collect();
        let nodes = state.nodes_synced.then(|| state.nodes.keys().cloned().collect());
        let mut inventory = NodeInventory { machines: BTreeMap::new(), nodes };

        for entry in state.entries.values() {
            let LedgerResource::Machine { name, placement, .. } = &entry.resource else { continue };
            let machine = listed.get(&entry.token);
            let is_off = machine.is_some_and(|item| state.history.is_off(item));
            if let Some(id) = entry.id().filter(|_| !is_off) {
                let zone = machine.map_or(&placement.zone, |item| &item.zone).clone();
                let machine = LiveMachine { provider: entry.provider.clone(), id: id.to_owned(), zone };
                inventory.machines.insert(name.clone(), machine);
            }
        }

        // The first call of a final drain must enqueue the entries, even if there is no machine and no Node.
        if inventory == self.inventory && inventory.nodes.is_some() {
            return;
        }
        self.inventory = inventory;

        for entry in state.entries.values().filter(|entry| entry.is_storage()) {
            self.queue.add(match (&entry.resource, &entry.phase) {
                _ if entry.is_deleting() || self.drain == DrainState::Final => {
                    VolumeKey::Removal(entry.token.clone())
                }
                (LedgerResource::Volume { .. }, LedgerPhase::Created { id, .. }) => {
                    VolumeKey::Volume(id.clone())
                }
                (LedgerResource::Volume { claim, .. }, _) => {
                    let (namespace, name) = claim.split_once('/').unwrap_or_default();
                    VolumeKey::Claim {
                        namespace: namespace.into(),
                        name: name.into(),
                        uid: entry.token.to_string(),
                    }
                }
                _ => continue,
            });
        }
        drop(state);

        let volumes: Vec<String> = self.attachments.iter().flatten().map(|(_, name)| name.clone()).collect();
        volumes.iter().for_each(|name| self.enqueue_volume(name));
    }

    async fn handle_update(&mut self, resource: &Gvr, update: WatchUpdate) {
        match update {
            WatchUpdate::Listed { items, .. } => {
                // A job never runs between the steps of this update, so it never sees a partial index.
                if *resource == VOLUMES {
                    let previous = self.volumes.replace(BTreeMap::new()).unwrap_or_default();
                    previous.into_values().for_each(|id| self.queue.add(VolumeKey::Volume(id)));
                } else if *resource == ATTACHMENTS {
                    let previous = self.attachments.replace(BTreeMap::new()).unwrap_or_default();
                    previous.values().for_each(|name| self.enqueue_volume(name));
                }
                for object in &items {
                    base_fair_cpu::yield_if_overdue().await;
                    self.handle_object(resource, object, true);
                }
            }
            WatchUpdate::Event(WatchEvent::Added(object) | WatchEvent::Modified(object)) => {
                self.handle_object(resource, &object, true);
            }
            WatchUpdate::Event(WatchEvent::Deleted(object)) => self.handle_object(resource, &object, false),
            WatchUpdate::Event(WatchEvent::Bookmark(_)) => {}
        }
    }

    fn handle_object(&mut self, resource: &Gvr, object: &Object, exists: bool) {
        let name = object.header.name.to_string();
        let namespace = object.header.namespace.as_deref().unwrap_or_default().to_owned();
        let text = |path: &str| {
            object.field(path).and_then(|value| value.as_str().map(str::to_owned)).unwrap_or_default()
        };

        if *resource == VOLUMES && text("spec.csi.driver") == DRIVER {
            let id = text("spec.csi.volumeHandle");
            update_index(&mut self.volumes, name, exists.then(|| id.clone()));
            self.queue.add(VolumeKey::Volume(id));
            self.queue.add(VolumeKey::Volume(String::new()));
        } else if *resource == ATTACHMENTS && text("spec.attacher") == DRIVER {
            let volume = text("spec.source.persistentVolumeName");
            self.enqueue_volume(&volume);
            update_index(&mut self.attachments, name, exists.then_some(volume));
        } else if *resource == CLAIMS {
            let volume = text("spec.volumeName");
            if self.volumes.as_ref().is_some_and(|volumes| volumes.contains_key(&volume)) {
                self.enqueue_volume(&volume);
            }
            let annotations = object.field("metadata.annotations").unwrap_or_default();
            if annotations[claims::STORAGE_PROVISIONER] == DRIVER
                || [TAKEN_OVER_ANNOTATION, FROM_SNAPSHOT, COPY_OF]
                    .iter()
                    .any(|key| !annotations[key].is_null())
            {
                self.queue.add(VolumeKey::Claim { namespace, name, uid: object.header.uid.to_string() });
            }
        } else if *resource == SNAPSHOTS {
            self.queue.add(VolumeKey::Content(snapshots::content_name_of(object)));
            self.queue.add(VolumeKey::Snapshot { namespace, name });
        } else if *resource == CONTENTS
            && let Some(snapshot) = snapshots::snapshot_key_of(object)
        {
            self.queue.add(VolumeKey::Content(name));
            self.queue.add(snapshot);
        }
    }

    /// Returns the ID in the PersistentVolume `name`, or an empty string if the driver has no such volume.
    fn volume_id(&self, name: &str) -> &str {
        self.volumes.as_ref().and_then(|volumes| volumes.get(name)).map_or("", String::as_str)
    }

    fn enqueue_volume(&mut self, name: &str) {
        let key = VolumeKey::Volume(self.volume_id(name).to_owned());
        self.queue.add(key);
    }

    async fn run_next_job(&mut self) {
        let lock = self.context.state.lock().volume_job_lock.clone();
        let _guard = lock.lock().await;
        let Some(key) = self.queue.pop(self.context.clock.monotonic()) else { return };
        let result = match &key {
            VolumeKey::Removal(token) => self.sync_removal(token).await,
            VolumeKey::Volume(id) => self.sync_volume(id).await,
            VolumeKey::Adoption(provider) => self.adopt(provider).await,
            // During a drain, `context.api` may be empty.
            _ if self.drain != DrainState::NotDraining => Ok(JobProgress::Done),
            VolumeKey::Install => self.install().await,
            VolumeKey::Claim { namespace, name, uid } => self.sync_claim(namespace, name, uid).await,
            VolumeKey::Snapshot { namespace, name } => self.sync_snapshot(namespace, name).await,
            VolumeKey::Content(name) => self.sync_content(name).await,
            VolumeKey::AutomaticSnapshots => self.sync_automatic_snapshots().await,
        };
        if let Err(StorageError { message, .. }) = &result {
            tracing::info!(cluster = %self.context.cluster, ?key, reason = %message, "failed to reconcile cloud volumes; will retry");
        }
        if matches!(result, Ok(JobProgress::Done)) {
            self.queue.forget(&key);
        } else {
            self.queue.retry(&key, self.context.clock.monotonic());
        }
        self.queue.done(&key);
    }
}

/// Sets or removes an entry of an index.
fn update_index(index: &mut Option<BTreeMap<String, String>>, name: String, value: Option<String>) {
    let Some(index) = index else { return };
    index.remove(&name);
    if let Some(value) = value.filter(|_| index.len() < MAX_INDEXED_OBJECTS) {
        index.insert(name, value);
    }
}
