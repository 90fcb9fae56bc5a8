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
use tenant_apiserver::{ControlPlane, HISTORY_PREFIX, Mount, Request, Response};
use tenant_client::UserInfo;
use tenant_outbound::Egress;
use tokio::time::Instant;

use super::{Archiver, RestoreError};
use crate::Shared;
use crate::hosted::Hosted;

/// Views that a cell keeps at most; each is a whole cluster. One that is pushed out is read again.
const VIEWS: usize = 4;
/// Longer than a person takes between two commands.
const KEPT_FOR: Duration = Duration::from_secs(60);

/// The views of all clusters of a cell, least recently used first.
#[derive(Default)]
pub(super) struct Views(Mutex<Vec<View>>);

struct View {
    of: (TenantId, Revision),
    plane: Arc<ControlPlane>,
    used: Instant,
}

impl Views {
    pub(super) fn expire(&self, now: Instant) {
        self.0.lock().retain(|view| now < view.used + KEPT_FOR);
    }

    fn take(&self, of: (TenantId, Revision)) -> Option<Arc<ControlPlane>> {
        let mut views = self.0.lock();
        let place = views.iter().position(|view| view.of == of)?;
        Some(views.remove(place).plane)
    }

    fn keep(&self, of: (TenantId, Revision), plane: Arc<ControlPlane>) {
        let mut views = self.0.lock();
        if views.len() == VIEWS {
            views.remove(0);
        }
        views.push(View { of, plane, used: Instant::now() });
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

    async fn view(&self, hosted: &Hosted, revision: Revision) -> Result<Arc<ControlPlane>, Status> {
        let _loading = self.loading.lock().await;
        let of = (hosted.id(), revision);
        let plane = match self.archiver.views.take(of) {
            Some(plane) => plane,
            None => self.load(hosted, revision).await?,
        };
        self.archiver.views.keep(of, plane.clone());
        Ok(plane)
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
                hosted.plane().serve_past(user, request, |revision| self.view(&hosted, revision)).await
            }
            None => self.next.serve(user, request).await,
        }
    }
}
