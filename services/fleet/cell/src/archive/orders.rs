//! What the manager asks about archives. But for a restore, any cell can answer for any cluster.

use std::error::Error;
use std::sync::Arc;

use base_ids::TenantId;
use fleet_rpc::archive_point::Which;
use fleet_rpc::restore_cluster_request::Action;
use fleet_rpc::{
    ArchivePoint, ArchiveWindow, ArchivedState, ListRestorePointsResponse, RestoreClusterRequest,
    RestoreClusterResponse,
};
use store_archive::{Moment, Point, Window};
use store_mvcc::{Key, Limits, Revision};
use tonic::{Code, Status};

use super::RestoreError;
use super::restore::{self, Kind};
use crate::Shared;
use crate::hosted::Hosted;

/// Reads the archive as it is, and neither flushes nor wakes: this is how people see how far behind it is.
pub(crate) async fn list(cell: &Shared, id: TenantId) -> Result<ListRestorePointsResponse, Status> {
    let archiver = &cell.archiver;
    let windows = archiver.call(&archiver.flushes, move |archive| archive.windows(id)).await?;
    let window =
        |one: Window| ArchiveWindow { first: Some(state(0, one.first)), last: Some(state(0, one.last)) };
    let hosted = cell.cluster(id);
    Ok(ListRestorePointsResponse {
        windows: windows.into_iter().map(window).collect(),
        failing: hosted.as_ref().is_some_and(|hosted| hosted.archiving.pace.lock().failing),
        incomplete: hosted.as_ref().is_some_and(|hosted| restore::is_incomplete(hosted.group().space())),
        restoring: hosted.is_some_and(|hosted| hosted.archiving.gate.is_restoring(hosted.group().space())),
    })
}

/// Reads all of the state at `asked`, so that it is known to be whole, and says which it is.
pub(crate) async fn verify(
    cell: &Arc<Shared>,
    id: TenantId,
    asked: Option<ArchivePoint>,
    for_fork: bool,
) -> Result<ArchivedState, Status> {
    // One that cannot be opened has its archive and no more.
    let hosted = cell.awake(id).await.ok().flatten();
    let _awake = hosted.as_ref().map(|hosted| hosted.keep_awake());
    let past = cell.archiver.read(id, hosted.as_deref(), point(asked)).await?;
    let (found, now) = (state(past.generation, past.at), cell.clock.now());
    let check = move || if for_fork { restore::check_fork(&past, Limits::DEFAULT, now) } else { Ok(()) };
    tokio::task::spawn_blocking(check).await.map_err(|_| RestoreError::Interrupted)??;
    Ok(found)
}

pub(crate) async fn restore(
    cell: &Shared,
    hosted: Arc<Hosted>,
    request: RestoreClusterRequest,
) -> Result<RestoreClusterResponse, Status> {
    let kind = match request.action.ok_or_else(|| Status::invalid_argument("action is required"))? {
        Action::InPlace(action) => Kind::Restore { with_rbac: action.with_rbac },
        Action::ForkOf(id) => Kind::Fork {
            source: id.parse().map_err(|_| Status::invalid_argument("invalid source cluster ID"))?,
            may_raise_quota: request.may_raise_quota,
        },
        Action::Undelete(object) => {
            let key = tenant_restore::key_of(&object.resource, object.namespace.as_deref(), &object.name);
            let Key { collection, name } = key.map_err(RestoreError::from)?;
            Kind::Undelete { collection, name }
        }
    };
    let (archiver, point) = (cell.archiver.clone(), point(request.point));
    // On a task of its own: a large one takes longer than the manager listens.
    let job = tokio::spawn(async move {
        let _awake = hosted.keep_awake();
        restore::start(&archiver, &hosted, request.request_id, kind, point).await.map_err(Status::from)
    });
    let job = job.await.map_err(|_| RestoreError::Interrupted)??;
    Ok(RestoreClusterResponse {
        state: Some(ArchivedState { generation: job.generation, revision: job.revision, unix_ms: job.at_ms }),
        previous_revision: job.previous_revision,
        written: job.written,
        deleted: job.deleted,
        rbac_withheld: job.rbac_withheld,
    })
}

/// False where the fleet keeps no archive.
pub(crate) async fn destroy(cell: &Shared, id: TenantId) -> Result<bool, Status> {
    match cell.archiver.call(&cell.archiver.flushes, move |archive| archive.destroy(id)).await {
        Ok(()) => Ok(true),
        Err(RestoreError::Disabled) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

fn point(asked: Option<ArchivePoint>) -> Point {
    match asked.and_then(|asked| asked.which) {
        None => Point::Latest,
        Some(Which::Revision(revision)) => Point::Revision(Revision(revision)),
        Some(Which::UnixMs(at_ms)) => Point::Time(at_ms),
        Some(Which::Exact(state)) => {
            Point::Exact { generation: state.generation, revision: Revision(state.revision) }
        }
    }
}

fn state(generation: u64, at: Moment) -> ArchivedState {
    ArchivedState { generation, revision: at.revision.0, unix_ms: at.at_ms }
}

impl From<RestoreError> for Status {
    fn from(error: RestoreError) -> Status {
        let code = match &error {
            RestoreError::NotLeader => return Status::failed_precondition(error.to_string()),
            RestoreError::Store(_) | RestoreError::Interrupted => Code::Unavailable,
            error if error.is_transient() => Code::Aborted,
            _ => Code::OutOfRange,
        };
        tracing::warn!(error = &error as &dyn Error, "failed to handle backup request");
        Status::new(code, error.to_string())
    }
}
