//! Writes a past state into a cluster, on its leader.
//!
//! Nothing is written before the past has been read, authenticated and planned. A plan that fits into one command
//! is atomic. A longer one writes down what it is doing in its first command and strikes that out in its last, so
//! that whoever leads after a crash finishes it. Until then the controllers are stopped ([`Gate`]): they would
//! collect what has no owner yet. One that cannot be finished is given up ([`GIVE_UP_AFTER`]).

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use base_clock::Timestamp;
use base_ids::TenantId;
use serde::{Deserialize, Serialize};
use store_archive::{Past, Point};
use store_mvcc::{Command, Entries, Expect, Key, Limits, Op, Rejected, Revision, Space, Term, Value};
use store_raft::{Group, WriteError};
use tenant_restore::{Plan, UndeleteError};
use tokio::sync::{Mutex, watch};
use tokio::time::Instant;

use super::{Archiver, RestoreError};
use crate::hosted::Hosted;

/// The job that is half done, and the last one that was finished. The API has no name for this collection.
static PENDING: LazyLock<Key> = LazyLock::new(|| Key::new("_restore", "pending"));
static FINISHED: LazyLock<Key> = LazyLock::new(|| Key::new("_restore", "finished"));
/// There from when a job is given up until the next restore in place.
static INCOMPLETE: LazyLock<Key> = LazyLock::new(|| Key::new("_restore", "incomplete"));

/// Bytes that one command writes and replaces, about. Its events must fit into a collection's ring, or the archive
/// would have a gap right where somebody may want to go back to.
const COMMAND_BYTES: usize = 2 << 20;
/// What an op counts for beyond that, since rings are bounded by count as well.
const OP_BYTES: usize = 256;
/// What a job's own entry takes of the quota, generously.
const JOB_BYTES: i64 = 2048;
/// Plans made for one job while clients' writes get in the way.
const PLANS: u32 = 5;
/// Between two looks of a leader whose loops wait for a restore.
const GATE_POLL: Duration = Duration::from_secs(1);
/// How long the controllers wait for a job that cannot be finished: time to put a key back, raise a quota or ask for
/// another restore before they act on half a state.
const GIVE_UP_AFTER: Duration = Duration::from_secs(600);

/// What is asked for.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Kind {
    Restore { with_rbac: bool },
    Fork { source: TenantId },
    Undelete { collection: Arc<str>, name: Arc<str> },
}

/// A restore as the cluster's store remembers it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Job {
    /// The manager's; asked again with the same one, nothing is done twice.
    request: String,
    kind: Kind,
    pub(super) generation: u64,
    pub(super) revision: u64,
    pub(super) at_ms: i64,
    /// Where the cluster was before; restoring to it undoes this.
    pub(super) previous_revision: u64,
    pub(super) written: u64,
    pub(super) deleted: u64,
    pub(super) rbac_withheld: u64,
}

/// Keeps a leader's loops and a restore apart.
#[derive(Default)]
pub(crate) struct Gate {
    /// One restore at a time. Inside: the last request that failed for a reason that does not pass, and since when.
    turn: Mutex<Option<(String, Instant)>>,
    loops: watch::Sender<Loops>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Loops {
    #[default]
    Free,
    AskedToStop,
    Stopped,
}

/// Lets the loops run again when dropped.
struct Closed<'a>(&'a Gate);

impl Gate {
    /// Whether the leader's loops may run.
    pub(crate) fn is_open(&self, space: &Space) -> bool {
        *self.loops.borrow() == Loops::Free && !is_pending(space)
    }

    /// Returns when [`Gate::is_open`] may no longer say `was_open`. If that is false, the caller has stopped the loops.
    pub(crate) async fn changed(&self, was_open: bool) {
        let mut loops = self.loops.subscribe();
        if was_open {
            let _ = loops.wait_for(|loops| *loops != Loops::Free).await;
            return;
        }
        self.loops.send_if_modified(|loops| {
            let asked = *loops == Loops::AskedToStop;
            if asked {
                *loops = Loops::Stopped;
            }
            asked
        });
        // A job may also end by a write whose answer was lost, which nobody announces.
        let _ = tokio::time::timeout(GATE_POLL, loops.changed()).await;
    }

    /// Whether a restore is under way, or waits to be taken up.
    pub(super) fn is_restoring(&self, space: &Space) -> bool {
        self.turn.try_lock().is_err() || is_pending(space)
    }

    /// Whether a job is half done and nobody is at it.
    pub(super) fn is_abandoned(&self, space: &Space) -> bool {
        is_pending(space) && self.turn.try_lock().is_ok()
    }

    async fn close(&self) -> Result<Closed<'_>, RestoreError> {
        let (closed, mut loops) = (Closed(self), self.loops.subscribe());
        self.loops.send_replace(Loops::AskedToStop);
        let stopped = loops.wait_for(|loops| *loops == Loops::Stopped);
        // Nobody answers for a cluster that is being closed.
        match tokio::time::timeout(crate::STOP_PATIENCE, stopped).await {
            Ok(_) => Ok(closed),
            Err(_) => Err(RestoreError::Interrupted),
        }
    }
}

impl Drop for Closed<'_> {
    fn drop(&mut self) {
        self.0.loops.send_replace(Loops::Free);
    }
}

/// Carries out a request. An undo finds its `point` by itself.
pub(super) async fn start(
    archiver: &Archiver,
    hosted: &Hosted,
    request: String,
    kind: Kind,
    point: Point,
) -> Result<Job, RestoreError> {
    let _turn = hosted.archiving.gate.turn.lock().await;
    let term = lead(hosted).await?;
    let (id, space) = (hosted.id(), hosted.group().space());
    if let Some(job) = stored(space, &FINISHED).filter(|job| job.request == request) {
        return Ok(job);
    }
    if let Some(job) = stored(space, &PENDING).filter(|job| job.request == request) {
        return finish(archiver, hosted, term, job).await;
    }
    let past = match &kind {
        Kind::Fork { source } => archiver.read(*source, None, point).await?,
        // It takes the place of one that is half done, and so is the way out of one that cannot be finished.
        Kind::Restore { .. } => {
            // What is about to be overwritten has to be in the archive.
            archiver.flush(hosted).await?;
            archiver.read(id, None, point).await?
        }
        Kind::Undelete { .. } if is_pending(space) => return Err(RestoreError::Unfinished),
        Kind::Undelete { collection, name } => {
            archiver.flush(hosted).await?;
            before_deletion(archiver, id, Key::new(collection.clone(), name.clone())).await?
        }
    };
    let job = Job {
        request,
        kind,
        generation: past.generation,
        revision: past.at.revision.0,
        at_ms: past.at.at_ms,
        previous_revision: space.revision().0,
        written: 0,
        deleted: 0,
        rbac_withheld: 0,
    };
    apply(archiver, hosted, term, job, past).await
}

/// Finishes the job that a crash or a change of leader left half done, if there is one.
pub(super) async fn resume(archiver: &Archiver, hosted: &Hosted) -> Result<(), RestoreError> {
    let space = hosted.group().space();
    if !is_pending(space) {
        return Ok(());
    }
    let Ok(mut stuck) = hosted.archiving.gate.turn.try_lock() else { return Ok(()) };
    let term = lead(hosted).await?;
    let Some(job) = stored(space, &PENDING) else { return Ok(()) };
    tracing::warn!(tenant = %hosted.id(), revision = job.revision, "finishing an interrupted restore");
    let request = job.request.clone();
    stuck.take_if(|(earlier, _)| *earlier != request);
    let outcome = finish(archiver, hosted, term, job).await.map(drop);
    if let Err(error) = &outcome
        && !error.is_transient()
    {
        let (_, since) = stuck.get_or_insert((request, Instant::now()));
        if since.elapsed() >= GIVE_UP_AFTER {
            tracing::error!(tenant = %hosted.id(), %error, "a restore is given up half done");
            give_up(hosted.group(), term, archiver.clock.now()).await?;
        }
    }
    outcome
}

/// Leaves a half-done job as it is, if there is one, so that the leader's loops run again. The write shrinks the
/// store, so no quota refuses it.
pub(crate) async fn give_up(group: &Group, term: Term, now: Timestamp) -> Result<(), WriteError> {
    if !is_pending(group.space()) {
        return Ok(());
    }
    let ops = vec![delete(&PENDING), put(&INCOMPLETE, Vec::new())];
    group
        .write(Command { ops, fence: Some(term), at_ms: now.as_millisecond(), ..Command::default() })
        .await
        .map(drop)
}

/// Whether a job was given up, and no restore has taken its place.
pub(super) fn is_incomplete(space: &Space) -> bool {
    space.get(&INCOMPLETE).is_some()
}

/// Whether a fork of `past` is within the quota that a new cluster has, its own first objects aside.
pub(super) fn fits_new_cluster(past: &Past, now: Timestamp) -> bool {
    let plan = tenant_restore::fork(&Entries::default(), &past.entries, now);
    plan.growth_bytes + JOB_BYTES <= Limits::DEFAULT.quota_bytes.cast_signed()
        && plan.growth_keys < Limits::DEFAULT.quota_keys.cast_signed()
}

async fn finish(archiver: &Archiver, hosted: &Hosted, term: Term, job: Job) -> Result<Job, RestoreError> {
    let source = if let Kind::Fork { source } = job.kind {
        source
    } else {
        // Clients have gone on writing since it was interrupted, and that is about to be overwritten too.
        archiver.flush(hosted).await?;
        hosted.id()
    };
    let point = Point::Exact { generation: job.generation, revision: Revision(job.revision) };
    let past = archiver.read(source, None, point).await?;
    apply(archiver, hosted, term, job, past).await
}

/// The term in which this replica leads, once it has applied all that was acknowledged.
async fn lead(hosted: &Hosted) -> Result<Term, RestoreError> {
    if hosted.hibernated_by_person().is_some() {
        return Err(RestoreError::Hibernated);
    }
    hosted.group().read_index().await?;
    let mut leadership = hosted.group().leadership();
    // A replica that was just founded or woken hears that it leads a moment after it does.
    let leading = tokio::time::timeout(super::ROUND, leadership.wait_for(Option::is_some)).await;
    leading.ok().and_then(|term| *term.ok()?).ok_or(RestoreError::NotLeader)
}

async fn before_deletion(archiver: &Archiver, id: TenantId, root: Key) -> Result<Past, RestoreError> {
    let key = root.clone();
    let found =
        archiver.call(&archiver.reads, move |archive| archive.last_with(id, &key, tenant_restore::is_live));
    let point = found.await?.ok_or(UndeleteError::NotArchived(root))?;
    archiver.read(id, None, point).await
}

async fn apply(
    archiver: &Archiver,
    hosted: &Hosted,
    term: Term,
    mut job: Job,
    past: Past,
) -> Result<Job, RestoreError> {
    let _closed = hosted.archiving.gate.close().await?;
    let (past, mut plans) = (Arc::new(past), 0);
    loop {
        plans += 1;
        let now = archiver.clock.now();
        let (kind, space, past) = (job.kind.clone(), hosted.group().space().clone(), past.clone());
        let plan = tokio::task::spawn_blocking(move || plan(&kind, &space, &past, now));
        let plan = plan.await.map_err(|_| RestoreError::Interrupted)??;
        job.rbac_withheld = plan.rbac_withheld as u64;
        match write(hosted, term, &mut job, plan.ops, now).await {
            Err(WriteError::Rejected(Rejected::Conflict { .. })) if plans < PLANS => {}
            Err(error) => return Err(error.into()),
            Ok(()) => {
                tracing::info!(tenant = %hosted.id(), ?job, "restored");
                return Ok(job);
            }
        }
    }
}

fn plan(kind: &Kind, space: &Space, past: &Past, now: Timestamp) -> Result<Plan, RestoreError> {
    let current = space.entries();
    let plan = match kind {
        Kind::Restore { with_rbac } => tenant_restore::restore(&current, &past.entries, *with_rbac, now),
        Kind::Fork { .. } => tenant_restore::fork(&current, &past.entries, now),
        Kind::Undelete { collection, name } => {
            let root = Key::new(collection.clone(), name.clone());
            if !is_pending(space) {
                tenant_restore::check_undelete(&current, &past.entries, &root)?;
            }
            tenant_restore::undelete(&current, &past.entries, &root, now)?
        }
    };
    let (usage, quota) = (space.usage(), space.quota());
    let fits = usage.bytes.saturating_add_signed(plan.growth_bytes + JOB_BYTES) <= quota.bytes
        && usage.keys.saturating_add_signed(plan.growth_keys + 1) <= quota.keys;
    if fits { Ok(plan) } else { Err(RestoreError::OverQuota) }
}

/// Commits `ops`, each command together with how far the job is then. They all have one time, so that no point in
/// time is in the middle of them.
async fn write(
    hosted: &Hosted,
    term: Term,
    job: &mut Job,
    ops: Vec<Op>,
    now: Timestamp,
) -> Result<(), WriteError> {
    let mut rest = ops.into_iter();
    loop {
        let (mut ops, mut bytes, mut next) = (Vec::new(), 0, job.clone());
        while bytes < COMMAND_BYTES
            && let Some(op) = rest.next()
        {
            let replaced = hosted.group().space().get(op.key());
            bytes += OP_BYTES + op.weight() + replaced.map_or(0, |entry| entry.value.len());
            match op {
                Op::Put { .. } => next.written += 1,
                Op::Delete { .. } => next.deleted += 1,
            }
            ops.push(op);
        }
        let is_last = rest.as_slice().is_empty();
        let (key, other): (&Key, &Key) = if is_last { (&FINISHED, &PENDING) } else { (&PENDING, &FINISHED) };
        ops.extend([put(key, serde_json::to_vec(&next).expect("texts and numbers are JSON")), delete(other)]);
        if is_last && matches!(job.kind, Kind::Restore { .. }) {
            ops.push(delete(&INCOMPLETE));
        }
        hosted
            .group()
            .write(Command { ops, fence: Some(term), at_ms: now.as_millisecond(), ..Command::default() })
            .await?;
        // This writes faster than the cell's rounds look.
        hosted.archiving.backlog.collect(hosted.group().space());
        *job = next;
        if is_last {
            return Ok(());
        }
    }
}

fn put(key: &Key, body: Vec<u8>) -> Op {
    let value = Value { body: body.into(), ..Value::default() };
    Op::Put { key: key.clone(), value, expect: Expect::Any, expires_at_ms: None, shared: false }
}

fn delete(key: &Key) -> Op {
    Op::Delete { key: key.clone(), expect: Expect::Any }
}

fn is_pending(space: &Space) -> bool {
    space.get(&PENDING).is_some()
}

fn stored(space: &Space, key: &Key) -> Option<Job> {
    serde_json::from_slice(&space.get(key)?.value.body).ok()
}

#[cfg(test)]
mod tests {
    use store_mvcc::Quota;

    use super::*;

    #[tokio::test]
    async fn giving_up_opens_the_gate_even_over_quota_but_only_for_the_leader() {
        let group =
            Group::in_memory_with(Space::from_entries(Limits::DEFAULT, Revision(1), Entries::default()));
        let (gate, term) = (Gate::default(), group.leadership().borrow().unwrap());
        for op in [put(&PENDING, vec![0; 100]), Quota { bytes: 1, keys: 1 }.to_op()] {
            group.write(Command { ops: vec![op], ..Command::default() }).await.unwrap();
        }
        give_up(&group, Term(term.0 + 1), Timestamp::UNIX_EPOCH).await.unwrap_err();
        assert!(!gate.is_open(group.space()));
        give_up(&group, term, Timestamp::UNIX_EPOCH).await.unwrap();
        assert!(gate.is_open(group.space()) && is_incomplete(group.space()));
    }
}
