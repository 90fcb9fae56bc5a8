//! A past revision behind an API server of its own, in memory, for as long as somebody looks at it.
//!
//! Not here: who may look, and at what (`tenant-apiserver`, `past`).

use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use api_machinery::Status;
use async_trait::async_trait;
use base_ids::TenantId;
use base_net::tasks::Tasks;
use parking_lot::Mutex;
use store_archive::Point;
use store_mvcc::{Limits, Revision, Space};
use store_raft::Group;
use tenant_apiserver::{ControlPlane, HISTORY_PREFIX, Mount, Request, Response, while_read, while_sent};
use tenant_client::UserInfo;
use tenant_outbound::Egress;
use tokio::time::Instant;

use super::{Archiver, RestoreError};
use crate::Shared;
use crate::hosted::Hosted;

/// Views that a cell has at most, be they loading, being read or only kept; each is a whole cluster.
const VIEWS: usize = 4;
/// Of one cluster: enough to compare two revisions, and others still have room.
const VIEWS_PER_CLUSTER: usize = 2;
/// Most lists are sent by then.
const RETRY_AFTER_SECONDS: u32 = 1;
/// Longer than a person takes between two commands.
const KEPT_FOR: Duration = Duration::from_secs(60);

/// The views of all clusters of a cell, least recently used first.
#[derive(Default)]
pub(super) struct Views(Mutex<Vec<View>>);

struct View {
    of: (TenantId, Revision),
    permit: Permit,
    used: Instant,
}

/// A place among the views, with its plane once that is loaded. It is not given to another while a request holds it.
type Permit = Arc<OnceLock<Arc<ControlPlane>>>;

impl View {
    fn is_in_use(&self) -> bool {
        Arc::strong_count(&self.permit) > 1
    }
}

impl Views {
    pub(super) fn expire(&self, now: Instant) {
        self.0.lock().retain(|view| view.is_in_use() || now < view.used + KEPT_FOR);
    }

    /// Pushes out a view that nobody uses if it has to; `None` when there is none.
    fn acquire(&self, of: (TenantId, Revision)) -> Option<Permit> {
        let mut views = self.0.lock();
        let permit = if let Some(place) = views.iter().position(|view| view.of == of) {
            views.remove(place).permit
        } else {
            let is_own = |view: &View| view.of.0 == of.0;
            let has_its_share = views.iter().filter(|view| is_own(view)).count() >= VIEWS_PER_CLUSTER;
            if has_its_share || views.len() >= VIEWS {
                let unused =
                    views.iter().position(|view| !view.is_in_use() && (is_own(view) || !has_its_share))?;
                views.remove(unused);
            }
            Permit::default()
        };
        views.push(View { of, permit: permit.clone(), used: Instant::now() });
        Some(permit)
    }
}

/// Serves `/history/` on a cluster's port, and leaves all else to the mount behind it.
pub(crate) struct HistoryMount<M> {
    next: M,
    archiver: Arc<Archiver>,
    egress: Arc<Egress>,
    hosted: Arc<OnceLock<Weak<Hosted>>>,
    /// One read per cluster at a time: a client's first requests come at once, and other clusters read too.
    loading: tokio::sync::Mutex<()>,
}

impl<M> HistoryMount<M> {
    /// `hosted` is set once the cluster that this is a part of exists.
    pub(crate) fn new(cell: &Shared, hosted: Arc<OnceLock<Weak<Hosted>>>, next: M) -> HistoryMount<M> {
        let (archiver, egress) = (cell.archiver.clone(), cell.egress.clone());
        HistoryMount { next, archiver, egress, hosted, loading: tokio::sync::Mutex::default() }
    }

    /// Leaves in `held` what has to be kept for as long as anything of the view is.
    async fn view(
        &self,
        hosted: &Hosted,
        revision: Revision,
        held: &OnceLock<Permit>,
    ) -> Result<Arc<ControlPlane>, Status> {
        let _loading = self.loading.lock().await;
        let permit = self.archiver.views.acquire((hosted.id(), revision)).ok_or_else(|| {
            Status::too_many_requests("too many past revisions are being read at once", RETRY_AFTER_SECONDS)
        })?;
        let permit = held.get_or_init(|| permit);
        if let Some(plane) = permit.get() {
            return Ok(plane.clone());
        }
        let plane = self.load(hosted, revision).await?;
        Ok(permit.get_or_init(|| plane).clone())
    }

    async fn load(&self, hosted: &Hosted, revision: Revision) -> Result<Arc<ControlPlane>, Status> {
        let refuse = |error: RestoreError| match error.is_transient() {
            true => Status::unavailable(error.to_string()),
            false => Status::gone(error.to_string()),
        };
        let archiver = &self.archiver;
        let mut past =
            archiver.read(hosted.id(), Some(hosted), Point::Revision(revision)).await.map_err(refuse)?;
        let space = archiver.call(&archiver.reads, move |_| {
            past.entries.retain(|_, entry| tenant_restore::viewable(entry));
            Ok(Space::from_entries(Limits::default(), revision, past.entries))
        });
        let plane = ControlPlane::start(tenant_apiserver::Config {
            tenant: hosted.id(),
            group: Group::in_memory_with(space.await.map_err(refuse)?),
            pki: hosted.plane().pki().clone(),
            clock: archiver.clock.clone(),
            dialer: None,
            egress: self.egress.clone(),
            mount: None,
            dns_names: Vec::new(),
            ip_addresses: Vec::new(),
            tasks: Tasks::new(),
        });
        plane.map_err(|error| Status::internal(error.to_string()))
    }
}

#[async_trait]
impl<M: Mount> Mount for HistoryMount<M> {
    fn claims(&self, path: &str) -> bool {
        path.starts_with(HISTORY_PREFIX) || self.next.claims(path)
    }

    async fn serve(&self, user: UserInfo, request: Request) -> Response {
        let is_history = request.uri().path().starts_with(HISTORY_PREFIX);
        match self.hosted.get().filter(|_| is_history).and_then(Weak::upgrade) {
            Some(hosted) => {
                let held = OnceLock::new();
                let view = |revision| self.view(&hosted, revision, &held);
                let response = hosted.plane().serve_past(user, request, view).await;
                match held.into_inner() {
                    Some(permit) => while_sent(response, permit).map(while_read),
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
        let (views, [red, blue, green]) = (Views::default(), [(); 3].map(|()| TenantId::generate()));
        let acquire = |tenant, revision| views.acquire((tenant, Revision(revision)));
        let reds = [1, 2].map(|revision| acquire(red, revision).unwrap());
        assert!(acquire(red, 3).is_none());
        assert!(Arc::ptr_eq(&acquire(red, 1).unwrap(), &reds[0]), "readers of one revision share it");
        let blues = [1, 2].map(|revision| acquire(blue, revision).unwrap());
        views.expire(Instant::now() + 2 * KEPT_FOR);
        assert!(acquire(green, 1).is_none());
        drop(blues);
        assert!(acquire(red, 3).is_none() && acquire(green, 1).is_some());
        drop(reds);
        assert!(acquire(red, 3).is_some());
        assert_eq!(views.0.lock().len(), VIEWS);
    }
}
