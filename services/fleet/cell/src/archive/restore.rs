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
use store_archive::{Backlog, Past, Point};
use store_mvcc::{Command, Entries, Expect, Key, Limits, Op, Quota, Rejected, Revision, Space, Term, Value};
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
/// Up to here a fork whose quota is raised gets room to grow: the largest quota that the manager sets.
const LARGEST_QUOTA: u64 = 1 << 30;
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
    Restore {
        with_rbac: bool,
    },
    Fork {
        source: TenantId,
        #[serde(default)]
        may_raise_quota: bool,
    },
    Undelete {
        collection: Arc<str>,
        name: Arc<str>,
    },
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
    /// Where the cluster was before the first command; restoring to it undoes this.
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
        Kind::Fork { source, .. } => archiver.read(*source, None, point).await?,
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
        previous_revision: 0,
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
            tracing::error!(tenant = %hosted.id(), %error, "failed to finish restore; abandoning it with a partial state");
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

/// Refuses a fork of `past` that is over the quota of a new cluster with `limits`, its own first objects aside.
pub(super) fn check_fork(past: &Past, limits: Limits, now: Timestamp) -> Result<(), RestoreError> {
    let plan = tenant_restore::fork(&Entries::default(), &past.entries, now);
    let fits = larger_quota(&Space::new(limits), &plan).is_none();
    if fits { Ok(()) } else { Err(RestoreError::TooLargeToFork) }
}

async fn finish(archiver: &Archiver, hosted: &Hosted, term: Term, job: Job) -> Result<Job, RestoreError> {
    let source = if let Kind::Fork { source, .. } = job.kind {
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
        make_room(hosted.group(), term, &job.kind, &plan, now).await?;
        match write(hosted.group(), &hosted.archiving.backlog, term, &mut job, plan.ops, now).await {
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
    Ok(match kind {
        Kind::Restore { with_rbac } => tenant_restore::restore(&current, &past.entries, *with_rbac, now),
        Kind::Fork { .. } => tenant_restore::fork(&current, &past.entries, now),
        Kind::Undelete { collection, name } => {
            let root = Key::new(collection.clone(), name.clone());
            if !is_pending(space) {
                tenant_restore::check_undelete(&current, &past.entries, &root)?;
            }
            tenant_restore::undelete(&current, &past.entries, &root, now)?
        }
    })
}

/// Refuses a plan that does not fit into the cluster's quota, unless the job may raise that.
async fn make_room(
    group: &Group,
    term: Term,
    kind: &Kind,
    plan: &Plan,
    now: Timestamp,
) -> Result<(), RestoreError> {
    let Some(quota) = larger_quota(group.space(), plan) else { return Ok(()) };
    if !matches!(kind, Kind::Fork { may_raise_quota: true, .. }) {
        return Err(RestoreError::OverQuota);
    }
    let ops = vec![quota.to_op()];
    group
        .write(Command { ops, fence: Some(term), at_ms: now.as_millisecond(), ..Command::default() })
        .await?;
    Ok(())
}

/// `None` if `plan` fits. Otherwise what it needs and a quarter more, so that the cluster begins without an alarm.
fn larger_quota(space: &Space, plan: &Plan) -> Option<Quota> {
    let enough = |quota: u64, needed: u64| {
        if needed <= quota { quota } else { (needed + needed / 4).min(LARGEST_QUOTA).max(needed) }
    };
    let (usage, quota) = (space.usage(), space.quota());
    let larger = Quota {
        bytes: enough(quota.bytes, usage.bytes.saturating_add_signed(plan.growth_bytes + JOB_BYTES)),
        // The job is a key, and so is a quota that is raised.
        keys: enough(quota.keys, usage.keys.saturating_add_signed(plan.growth_keys + 2)),
    };
    (larger != quota).then_some(larger)
}

/// Commits `ops`, each command together with how far the job is then. They all have one time, so that no point in
/// time is in the middle of them.
async fn write(
    group: &Group,
    backlog: &Backlog,
    term: Term,
    job: &mut Job,
    ops: Vec<Op>,
    now: Timestamp,
) -> Result<(), WriteError> {
    // Not before the plan is made: clients go on writing, and an undo has to bring back all that the plan deletes.
    if job.written + job.deleted == 0 {
        job.previous_revision = group.space().revision().0;
    }
    let mut rest = ops.into_iter();
    loop {
        let (mut ops, mut bytes, mut next) = (Vec::new(), 0, job.clone());
        while bytes < COMMAND_BYTES
            && let Some(op) = rest.next()
        {
            let replaced = group.space().get(op.key());
            bytes += OP_BYTES + op.weight() + replaced.map_or(0, |entry| entry.value.len());
            match op {
                Op::Put { .. } => next.written += 1,
                Op::Delete { .. } => next.deleted += 1,
            }
            ops.push(op);
        }
        let is_last = rest.as_slice().is_empty();
        let (key, other): (&Key, &Key) = if is_last { (&FINISHED, &PENDING) } else { (&PENDING, &FINISHED) };
        ops.extend([
            put(key, serde_json::to_vec(&next).expect("a restore job serializes to JSON")),
            delete(other),
        ]);
        if is_last && matches!(job.kind, Kind::Restore { .. }) {
            ops.push(delete(&INCOMPLETE));
        }
        group
            .write(Command { ops, fence: Some(term), at_ms: now.as_millisecond(), ..Command::default() })
            .await?;
        // This writes faster than the cell's rounds look.
        backlog.collect(group.space());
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
    use store_archive::Moment;

    use super::*;

    const NOW: Timestamp = Timestamp::UNIX_EPOCH;

    fn cluster(limits: Limits) -> (Group, Term, Backlog) {
        let group = Group::in_memory_with(Space::from_entries(limits, Revision(1), Entries::default()));
        let term = group.leads_in().unwrap();
        (group, term, Backlog::new(tenant_restore::is_archived))
    }

    fn job(kind: Kind) -> Job {
        Job {
            request: String::new(),
            kind,
            generation: 0,
            revision: 0,
            at_ms: 0,
            previous_revision: 0,
            written: 0,
            deleted: 0,
            rbac_withheld: 0,
        }
    }

    fn thing(number: usize) -> Key {
        Key::new("things", number.to_string())
    }

    /// As a client does; returns the revision.
    async fn create(group: &Group, number: usize) -> u64 {
        let ops = vec![put(&thing(number), vec![0; 1000])];
        group.write(Command { ops, ..Command::default() }).await.unwrap();
        group.space().revision().0
    }

    #[tokio::test]
    async fn only_the_provider_s_fork_gets_a_larger_quota_and_only_if_it_needs_one() {
        let (source, ..) = cluster(Limits::DEFAULT);
        for number in 0..100 {
            create(&source, number).await;
        }
        let at = Moment { revision: source.space().revision(), at_ms: 0 };
        let past = Past { generation: 0, at, entries: source.space().entries() };
        for (limits, fits) in [
            (Limits::DEFAULT, true),
            (Limits { quota_bytes: 50_000, ..Limits::DEFAULT }, false),
            (Limits { quota_keys: 50, ..Limits::DEFAULT }, false),
        ] {
            assert_eq!(matches!(check_fork(&past, limits, NOW), Err(RestoreError::TooLargeToFork)), !fits);
            let (group, term, backlog) = cluster(limits);
            let (space, default) = (group.space(), group.space().quota());
            let [tenant_s, provider_s] = [false, true]
                .map(|may_raise_quota| Kind::Fork { source: TenantId::generate(), may_raise_quota });
            let plan = plan(&tenant_s, space, &past, NOW).unwrap();
            let answer = make_room(&group, term, &tenant_s, &plan, NOW).await;
            assert_eq!((matches!(answer, Err(RestoreError::OverQuota)), space.quota()), (!fits, default));

            make_room(&group, term, &provider_s, &plan, NOW).await.unwrap();
            write(&group, &backlog, term, &mut job(provider_s), plan.ops, NOW).await.unwrap();
            assert_eq!(space.snapshot("things").entries.len(), 100);
            assert_eq!((space.quota() == default, space.alarms()), (fits, Default::default()));
        }
    }

    #[test]
    fn room_to_grow_ends_at_the_largest_quota() {
        for (state_mib, quota_mib) in [(511, None), (600, Some(750)), (1000, Some(1024)), (1050, Some(1050))]
        {
            let plan = Plan { growth_bytes: state_mib << 20, ..Plan::default() };
            let quota = larger_quota(&Space::new(Limits::DEFAULT), &plan);
            assert_eq!(quota.map(|quota| quota.bytes >> 20), quota_mib);
        }
    }

    #[tokio::test]
    async fn the_undo_point_follows_clients_until_the_first_command_is_committed() {
        let (group, term, backlog) = cluster(Limits::DEFAULT);
        let mut job = job(Kind::Restore { with_rbac: false });
        let conflict = || Op::Delete { key: thing(0), expect: Expect::At(Revision(1)) };
        create(&group, 0).await;
        write(&group, &backlog, term, &mut job, vec![conflict()], NOW).await.unwrap_err();
        let late = create(&group, 1).await;
        let two_commands = vec![delete(&thing(1)), put(&thing(2), vec![0; COMMAND_BYTES]), conflict()];
        write(&group, &backlog, term, &mut job, two_commands, NOW).await.unwrap_err();
        let mut job = stored(group.space(), &PENDING).unwrap();
        write(&group, &backlog, term, &mut job, vec![delete(&thing(0))], NOW).await.unwrap();
        assert_eq!(stored(group.space(), &FINISHED).unwrap().previous_revision, late);
    }

    #[tokio::test]
    async fn giving_up_opens_the_gate_even_over_quota_but_only_for_the_leader() {
        let (gate, (group, term, _)) = (Gate::default(), cluster(Limits::DEFAULT));
        for op in [put(&PENDING, vec![0; 100]), Quota { bytes: 1, keys: 1 }.to_op()] {
            group.write(Command { ops: vec![op], ..Command::default() }).await.unwrap();
        }
        give_up(&group, Term(term.0 + 1), Timestamp::UNIX_EPOCH).await.unwrap_err();
        assert!(!gate.is_open(group.space()));
        give_up(&group, term, Timestamp::UNIX_EPOCH).await.unwrap();
        assert!(gate.is_open(group.space()) && is_incomplete(group.space()));
    }
}
