//! The record of a restore job, which is stored in the cluster that it writes to.

use std::collections::BTreeSet;
use std::sync::{Arc, LazyLock};

use base_ids::ClusterId;
use fleet_model::backup::RestoreChoices;
use serde::{Deserialize, Serialize};
use store_mvcc::{KeyPrecondition, KeySpace, StoreKey, StoredValue, WriteOp};

use crate::cluster::OpenCluster;
use crate::jobs::{Job, JobKind};

/// The collection in which each command of a job records its progress.
pub(crate) const JOB_COLLECTION: &str = "_restore";
/// Keys of the unfinished job and of the last finished job. The API does not expose this collection.
pub(super) static PENDING: LazyLock<StoreKey> = LazyLock::new(|| StoreKey::new(JOB_COLLECTION, "pending"));
pub(super) static FINISHED: LazyLock<StoreKey> = LazyLock::new(|| StoreKey::new(JOB_COLLECTION, "finished"));
/// This key exists from the time a job is abandoned until the next in-place restore.
pub(super) static INCOMPLETE: LazyLock<StoreKey> =
    LazyLock::new(|| StoreKey::new(JOB_COLLECTION, "incomplete"));

/// The type of restore requested.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum RestoreKind {
    Restore { with_rbac: bool },
    Fork { source: ClusterId, may_raise_quota: bool },
    Undelete { collection: Arc<str>, name: Arc<str> },
}

/// A restore job as recorded in the cluster's store.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct RestoreJob {
    /// The manager's request ID. Repeating a request with the same ID has no further effect.
    pub(super) request: String,
    /// The user in the job's audit events. Empty for a fork, which has none.
    #[serde(default)]
    pub(super) user: String,
    pub(super) kind: RestoreKind,
    #[serde(flatten)]
    pub(super) choices: RestoreChoices,
    pub(crate) generation: u64,
    pub(crate) revision: u64,
    pub(crate) at_ms: i64,
    /// The cluster's revision before the first command. Restoring to it undoes this job.
    pub(crate) previous_revision: u64,
    pub(crate) written: u64,
    pub(crate) deleted: u64,
    pub(crate) rbac_withheld: u64,
    #[serde(default)]
    pub(crate) lost_volumes: u64,
    /// The number of objects that are still to be written or deleted.
    pub(super) remaining: u64,
    /// The IDs of the volumes whose deletion began just after the point. They are stored until the job ends, because
    /// its own writes would change the result of a second search.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) deleted_volumes: BTreeSet<String>,
}

impl RestoreKind {
    /// Returns true if roles and bindings come back only with a deleted namespace.
    pub(crate) fn withholds_rbac(&self) -> bool {
        matches!(self, RestoreKind::Restore { with_rbac: false })
    }

    /// Returns the limits for the next step.
    pub(super) fn job(&self, hosted: &dyn OpenCluster, has_begun: bool) -> Job {
        let kind = match has_begun || matches!(self, RestoreKind::Fork { may_raise_quota: true, .. }) {
            true => JobKind::UnlimitedRestore,
            false => JobKind::Restore(hosted.backup().clone()),
        };
        Job { cluster: hosted.id(), kind }
    }
}

impl RestoreJob {
    /// Returns a job that has not read its past state yet.
    pub(crate) fn new(request: String, kind: RestoreKind, choices: RestoreChoices) -> RestoreJob {
        RestoreJob {
            request,
            user: String::new(),
            kind,
            choices,
            generation: 0,
            revision: 0,
            at_ms: 0,
            previous_revision: 0,
            written: 0,
            deleted: 0,
            rbac_withheld: 0,
            lost_volumes: 0,
            remaining: 0,
            deleted_volumes: BTreeSet::new(),
        }
    }

    pub(crate) fn requested_by(self, user: String) -> RestoreJob {
        RestoreJob { user, ..self }
    }

    pub(super) fn has_begun(&self) -> bool {
        self.written + self.deleted > 0
    }

    /// Returns the generation of the cluster's own backup that the job reads.
    pub(super) fn own_generation(&self) -> Option<u64> {
        (!matches!(self.kind, RestoreKind::Fork { .. })).then_some(self.generation)
    }
}

/// Returns how far the job of `request` has come.
pub(crate) fn progress(hosted: &dyn OpenCluster, request: &str) -> fleet_model::backup::RestoreProgress {
    let space = hosted.group().space();
    let job =
        load_job(space, &PENDING).or_else(|| load_job(space, &FINISHED)).filter(|job| job.request == request);
    fleet_model::backup::RestoreProgress {
        is_busy: hosted.backup().gate.restore_lock.try_lock().is_err(),
        has_begun: job.is_some(),
        applied: job.as_ref().map_or(0, |job| job.written + job.deleted),
        remaining: job.map_or(0, |job| job.remaining),
    }
}

/// Returns true if a job was abandoned and no later restore has replaced it.
pub(crate) fn is_incomplete(space: &KeySpace) -> bool {
    space.get(&INCOMPLETE).is_some()
}

pub(crate) fn put_op(key: &StoreKey, body: Vec<u8>) -> WriteOp {
    let value = StoredValue { body: body.into(), ..StoredValue::default() };
    WriteOp::Put { key: key.clone(), value, expect: KeyPrecondition::Any, expires_at_ms: None, shared: false }
}

pub(crate) fn delete_op(key: &StoreKey) -> WriteOp {
    WriteOp::Delete { key: key.clone(), expect: KeyPrecondition::Any }
}

pub(crate) fn is_pending(space: &KeySpace) -> bool {
    space.get(&PENDING).is_some()
}

pub(super) fn load_job(space: &KeySpace, key: &StoreKey) -> Option<RestoreJob> {
    serde_json::from_slice(&space.get(key)?.value.body).ok()
}
