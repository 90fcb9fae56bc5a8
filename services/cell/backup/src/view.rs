//! Serves a past revision from a temporary in-memory API server for as long as it is being read.
//!
//! Not here: authorization and filtering of history requests (`tenant-apiserver`).

use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use api_machinery::Status;
use async_trait::async_trait;
use base_ids::ClusterId;
use base_net::tasks::TaskGroup;
use fleet_model::history::{ChangePage, UndoRequest};
use parking_lot::Mutex;
use store_backup::{RestorePoint, RestoredState};
use store_mvcc::{KeySpace, KeySpaceLimits, Revision};
use store_raft::RaftGroup;
use tenant_apiserver::{
    CHANGES_PATH, ChangesRequest, ControlPlane, HISTORY_PREFIX, MountedService, PastState, Request, Response,
    hold_while_streaming,
};
use tenant_auth::UNDO_PATH;
use tenant_client::UserInfo;
use tenant_outbound::EgressDialer;
use tokio::time::Instant;

use crate::cluster::OpenCluster;
use crate::jobs::{Job, JobKind};
use crate::{BackupService, RestoreError, changes, revert};

/// Maximum number of views per cell, whether loading, in use or cached. Each holds a whole cluster in memory.
const MAX_VIEWS: usize = 6;
/// The last views of a cell are for clusters that are not reading one already.
const RESERVED_VIEWS: usize = 3;
/// Maximum number of views per cluster: enough to compare two revisions while leaving room for other
/// clusters.
const MAX_VIEWS_PER_CLUSTER: usize = 2;
/// Retry delay for a rejected request. Most list responses finish within this time.
const RETRY_AFTER_SECONDS: u32 = 1;
/// Time that an unused view stays cached: longer than a user's usual pause between two commands.
const VIEW_TTL: Duration = Duration::from_secs(60);

/// The views of all clusters of a cell, least recently used first.
#[derive(Default)]
pub(crate) struct ViewCache(Mutex<Vec<CachedView>>);

struct CachedView {
    key: (ClusterId, Revision),
    slot: ViewSlot,
    last_used: Instant,
}

/// A slot in the view cache, which holds the control plane once it is loaded. It is not evicted while a
/// request holds it.
type ViewSlot = Arc<OnceLock<PastState>>;

impl CachedView {
    fn is_in_use(&self) -> bool {
        Arc::strong_count(&self.slot) > 1
    }
}

impl ViewCache {
    pub(crate) fn expire(&self, now: Instant) {
        self.0.lock().retain(|view| view.is_in_use() || now < view.last_used + VIEW_TTL);
    }

    /// Returns the slot for a revision, evicting an unused view if necessary. Returns `None` if no view can
    /// be evicted.
    fn acquire(&self, key: (ClusterId, Revision)) -> Option<ViewSlot> {
        let mut views = self.0.lock();
        let slot = if let Some(index) = views.iter().position(|view| view.key == key) {
            views.remove(index).slot
        } else {
            let is_same_cluster = |view: &CachedView| view.key.0 == key.0;
            let in_use = || views.iter().filter(|view| view.is_in_use());
            if in_use().count() >= MAX_VIEWS - RESERVED_VIEWS && in_use().any(is_same_cluster) {
                return None;
            }
            let at_cluster_limit =
                views.iter().filter(|view| is_same_cluster(view)).count() >= MAX_VIEWS_PER_CLUSTER;
            if at_cluster_limit || views.len() >= MAX_VIEWS {
                let unused_index = views
                    .iter()
                    .position(|view| !view.is_in_use() && (is_same_cluster(view) || !at_cluster_limit))?;
                views.remove(unused_index);
            }
            ViewSlot::default()
        };
        views.push(CachedView { key, slot: slot.clone(), last_used: Instant::now() });
        Some(slot)
    }
}

/// Serves `/history/` on a cluster's port and delegates all other paths to the next mount.
pub struct HistoryMount {
    next: Box<dyn MountedService>,
    backups: Arc<BackupService>,
    egress: Arc<EgressDialer>,
    hosted: Arc<OnceLock<Weak<dyn OpenCluster>>>,
    /// Allows one backup read per cluster at a time. A client sends its first requests concurrently.
    loading: tokio::sync::Mutex<()>,
}

impl HistoryMount {
    /// The caller sets `hosted` once the cluster that owns this mount exists.
    pub fn new(
        backups: Arc<BackupService>,
        egress: Arc<EgressDialer>,
        hosted: Arc<OnceLock<Weak<dyn OpenCluster>>>,
        next: Box<dyn MountedService>,
    ) -> HistoryMount {
        HistoryMount { next, backups, egress, hosted, loading: tokio::sync::Mutex::default() }
    }

    /// Returns the view of `revision` and stores its slot in `held_slot`. The caller must keep the slot for
    /// as long as it uses data from the view.
    async fn view(
        &self,
        hosted: &dyn OpenCluster,
        revision: Revision,
        held_slot: &OnceLock<ViewSlot>,
    ) -> Result<PastState, Status> {
        let _loading = self.loading.lock().await;
        let slot = self.backups.views.acquire((hosted.id(), revision)).ok_or_else(|| {
            Status::too_many_requests("too many past revisions are being read at once", RETRY_AFTER_SECONDS)
        })?;
        let slot = held_slot.get_or_init(|| slot);
        if let Some(past) = slot.get() {
            return Ok(past.clone());
        }
        let past = self.load(hosted, revision).await?;
        // Its size is unknown until it is loaded. Keeping it would make the cluster refuse writes.
        if !hosted.share().memory().has_room_to_store(0) {
            return Err(RestoreError::OverBudget.into_status());
        }
        Ok(slot.get_or_init(|| past).clone())
    }

    async fn list_changes(
        &self,
        hosted: &dyn OpenCluster,
        request: ChangesRequest,
    ) -> Result<ChangePage, Status> {
        let _loading = self.loading.lock().await;
        changes::list(&self.backups, hosted, request).await
    }

    async fn plan_undo(
        &self,
        hosted: &dyn OpenCluster,
        request: ChangesRequest,
    ) -> Result<UndoRequest, Status> {
        let _loading = self.loading.lock().await;
        revert::plan_undo(&self.backups, hosted, request).await
    }

    async fn load(&self, hosted: &dyn OpenCluster, revision: Revision) -> Result<PastState, Status> {
        let to_status = RestoreError::into_status;
        let backups = &self.backups;
        let job = Job { cluster: hosted.id(), kind: JobKind::History };
        let read = backups.read(&job, hosted.id(), Some(hosted), RestorePoint::Revision(revision));
        let RestoredState { at, replaced_at_ms, mut entries, .. } = read.await.map_err(to_status)?;
        let space = backups.jobs.compute(&job, move || {
            entries.retain(|_, entry| tenant_restore::is_viewable(entry));
            base_fair_cpu::without_permit(|| {
                KeySpace::from_entries(KeySpaceLimits::default(), revision, entries)
            })
        });

        let config = tenant_apiserver::ControlPlaneConfig {
            tenant: hosted.id(),
            group: RaftGroup::in_memory_with(space.await.map_err(to_status)?),
            pki: hosted.plane().pki(),
            clock: backups.clock.clone(),
            dialer: None,
            egress: self.egress.clone(),
            mount: None,
            dns_names: Vec::new(),
            ip_addresses: Vec::new(),
            tasks: TaskGroup::new(),
        };
        let plane = ControlPlane::start_with_share(hosted.share().clone(), config);
        let plane = plane.map_err(|error| Status::internal(error.to_string()))?;
        plane.registry().set_emulation_version(hosted.plane().registry().emulation_version());
        Ok(PastState { plane, until_ms: replaced_at_ms.unwrap_or(at.at_ms) })
    }
}

#[async_trait]
impl MountedService for HistoryMount {
    fn handles_path(&self, path: &str) -> bool {
        path.starts_with(HISTORY_PREFIX) || self.next.handles_path(path)
    }

    fn is_long_running(&self, path: &str) -> bool {
        !path.starts_with(HISTORY_PREFIX) && self.next.is_long_running(path)
    }

    async fn serve(&self, user: UserInfo, request: Request) -> Response {
        let is_history = request.uri().path().starts_with(HISTORY_PREFIX);
        let is_changes = request.uri().path() == CHANGES_PATH;
        let is_undo = request.uri().path() == UNDO_PATH;
        match self.hosted.get().filter(|_| is_history).and_then(Weak::upgrade) {
            Some(hosted) if is_changes => {
                let list = |request| self.list_changes(&*hosted, request);
                let shared = hosted.shared_access(&user.name);
                hosted.plane().serve_changes(user, shared, request, list).await
            }
            Some(hosted) if is_undo => {
                let plan = |request| self.plan_undo(&*hosted, request);
                let shared = hosted.shared_access(&user.name);
                hosted.plane().serve_changes(user, shared, request, plan).await
            }
            Some(hosted) => {
                let held_slot = OnceLock::new();
                let view = |revision| self.view(&*hosted, revision, &held_slot);
                let shared = hosted.shared_access(&user.name);
                let response = hosted.plane().serve_history(user, shared, request, view).await;
                match held_slot.into_inner() {
                    Some(slot) => hold_while_streaming(response, slot),
                    None => response,
                }
            }
            None => self.next.serve(user, request).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn views_that_are_being_read_count_for_their_cluster_and_their_cell() {
        let (views, [red, blue, green]) = (ViewCache::default(), [(); 3].map(|()| ClusterId::generate()));
        let acquire = |tenant, revision| views.acquire((tenant, Revision(revision)));
        let reds = [1, 2].map(|revision| acquire(red, revision).unwrap());
        assert!(acquire(red, 3).is_none());
        assert!(Arc::ptr_eq(&acquire(red, 1).unwrap(), &reds[0]), "readers of one revision share it");
        let blue_view = acquire(blue, 1).unwrap();
        assert!(acquire(blue, 2).is_none(), "the remaining views are for other clusters");
        let others = [(); RESERVED_VIEWS].map(|()| acquire(ClusterId::generate(), 1).unwrap());
        views.expire(Instant::now() + 2 * VIEW_TTL);
        assert!(acquire(green, 1).is_none());
        drop((blue_view, others));
        assert!(acquire(red, 3).is_none() && acquire(green, 1).is_some());
        drop(reds);
        assert!(acquire(red, 3).is_some());
        assert_eq!(views.0.lock().len(), MAX_VIEWS);
    }
}
