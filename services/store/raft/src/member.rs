//! One group on this cell: its replica, and its Raft while there is something to do.
//!
//! An open Raft costs tasks and rings of some hundred KiB, so it is closed when it is not needed; state, leadership
//! and watches do not notice. A replica that is the whole group needs none to know that it leads, nor to write
//! (`alone`); one with peers keeps a Raft open, a new one now and then (`renewal`), looks after its leader (`tend`),
//! and tells who leads from what Raft says.
//!
//! Clients' reads and writes, and what other replicas ask, are in `route`.

mod alone;
mod renewal;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use base_ids::{CellId, TenantId};
use openraft::async_runtime::WatchReceiver;
use parking_lot::RwLock;
use store_mvcc::{Space, Term};
use tokio::sync::{Mutex, Semaphore, watch};
use tokio::time::Instant;

use crate::membership::Directory;
use crate::message::{Address, Request, Response};
use crate::network::Network;
use crate::peers::{Beliefs, Reign, View};
use crate::reconfigure::until;
use crate::replica::Replica;
use crate::route::{ReadGate, Receiving};
use crate::storage::{self, LogStore, Machine};
use crate::tend::Awake;
use crate::transport::{Standing, Transport};
use crate::types::{Metrics, ReplicaId, Types};
use crate::{HostError, WriteError};

/// When asking again makes sense after an answer that says nothing.
const RETRY_AFTER_MS: u64 = 1000;
/// Index of a group's first command: a membership and a leader's blank entry come before it.
pub(crate) const FIRST_COMMAND: u64 = 2;
/// Before Raft is asked again, or opened again after it has failed.
pub(crate) const RETRY_PAUSE: Duration = Duration::from_secs(1);

pub(crate) type Raft = openraft::Raft<Types, Machine>;

/// How Raft is run, alone and among others.
pub(crate) struct RaftConfigs {
    /// A leader that was closed leads on when it is opened again: nobody else could have taken over.
    pub(crate) alone: Arc<openraft::Config>,
    /// It does not: followers may hold entries of its term that were not on its own disk yet.
    pub(crate) among_peers: Arc<openraft::Config>,
    pub(crate) entries_kept: u64,
}

/// What a host's members have in common.
#[derive(Clone)]
pub(crate) struct Common {
    pub(crate) raft_configs: Arc<RaftConfigs>,
    pub(crate) transport: Option<Arc<dyn Transport>>,
    /// Bytes of commands in flight in the whole host, in units of [`WEIGHT_UNIT`].
    pub(crate) in_flight: Arc<Semaphore>,
    pub(crate) awake: Arc<Awake>,
    pub(crate) directory: Arc<Directory>,
    /// Places in the batch of elections.
    pub(crate) elections: Arc<Semaphore>,
}

pub(crate) struct Member {
    pub(crate) replica: Arc<Replica>,
    raft_configs: Arc<RaftConfigs>,
    awake: Arc<Awake>,
    pub(crate) transport: Option<Arc<dyn Transport>>,
    pub(crate) in_flight: Arc<Semaphore>,
    pub(crate) directory: Arc<Directory>,
    pub(crate) elections: Arc<Semaphore>,
    /// Held while this replica stands for election, or waits to.
    pub(crate) campaigning: Mutex<()>,
    /// Held while it changes the group's members or hands leadership over.
    pub(crate) changing: Mutex<()>,
    /// What is left of this group's [`GROUP_UNITS`].
    pub(crate) share: Semaphore,
    open: RwLock<Option<Arc<Open>>>,
    /// Held while Raft is being opened or closed, and shared by those who change the log without it.
    door: tokio::sync::RwLock<()>,
    run: parking_lot::Mutex<Option<alone::Run>>,
    closed: AtomicBool,
    /// This replica has just made the group: all others are made having voted for it, so it leads at once.
    founder: AtomicBool,
    leadership: watch::Sender<Option<Term>>,
    pub(crate) beliefs: Arc<Beliefs>,
    pub(crate) reads: ReadGate,
    /// A snapshot that is arriving.
    pub(crate) receiving: Mutex<Option<Receiving>>,
}

/// Granularity of the limit on bytes in flight.
pub(crate) const WEIGHT_UNIT: usize = 1024;

/// Raft while it is open.
pub(crate) struct Open {
    pub(crate) raft: Raft,
    users: AtomicUsize,
    /// How many there have been.
    uses: AtomicU64,
    pub(crate) started: Instant,
    /// Milliseconds after `started`.
    used_at_ms: AtomicU64,
    pub(crate) writes: AtomicU64,
}

impl Open {
    /// For how long nobody has used it; `None` while somebody does.
    fn unused_for(&self) -> Option<Duration> {
        let used_at = || Duration::from_millis(self.used_at_ms.load(Ordering::Relaxed));
        (self.users.load(Ordering::Acquire) == 0).then(|| self.started.elapsed().saturating_sub(used_at()))
    }
}

/// Keeps Raft from being closed under its user.
pub(crate) struct Use(pub(crate) Arc<Open>);

impl Use {
    fn new(open: &Arc<Open>) -> Use {
        open.users.fetch_add(1, Ordering::AcqRel);
        open.uses.fetch_add(1, Ordering::Relaxed);
        Use(open.clone())
    }
}
impl Drop for Use {
    fn drop(&mut self) {
        let now_ms = self.0.started.elapsed().as_millis() as u64;
        self.0.used_at_ms.store(now_ms, Ordering::Relaxed);
        self.0.users.fetch_sub(1, Ordering::AcqRel);
    }
}

impl Member {
    pub(crate) fn new(replica: Replica, common: Common, founder: bool) -> Result<Member, HostError> {
        let Common { raft_configs, transport, in_flight, directory, elections, awake } = common;
        let tenant = replica.tenant;
        let unreadable = |error: std::io::Error| HostError::Consensus { tenant, reason: error.to_string() };
        let vote = replica.vote().map_err(unreadable)?;
        let leads = vote.filter(|vote| {
            vote.committed && vote.leader_id.voted_for == replica.id && replica.is_sole_voter()
        });
        let (leadership, _) = watch::channel(leads.map(|vote| Term(vote.leader_id.term)));
        let salt = crc32fast::hash(&[tenant.as_uuid().as_bytes(), &replica.id.to_le_bytes()[..]].concat());
        Ok(Member {
            replica: Arc::new(replica),
            raft_configs,
            awake,
            transport,
            in_flight,
            directory,
            elections,
            campaigning: Mutex::new(()),
            changing: Mutex::new(()),
            share: Semaphore::new(GROUP_UNITS),
            open: RwLock::new(None),
            door: tokio::sync::RwLock::new(()),
            run: parking_lot::Mutex::default(),
            closed: AtomicBool::new(false),
            founder: AtomicBool::new(founder),
            leadership,
            beliefs: Arc::new(Beliefs::new(salt)),
            reads: ReadGate::default(),
            receiving: Mutex::default(),
        })
    }

    pub(crate) fn tenant(&self) -> TenantId {
        self.replica.tenant
    }

    pub(crate) fn space(&self) -> &Arc<Space> {
        &self.replica.space
    }

    pub(crate) fn leads_in(&self) -> Option<Term> {
        *self.leadership.borrow()
    }

    pub(crate) fn leadership(&self) -> watch::Receiver<Option<Term>> {
        self.leadership.subscribe()
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Acquire)
    }

    /// Writes a checkpoint now, if anything was applied since the last one.
    pub(crate) async fn checkpoint(&self) -> Result<(), WriteError> {
        if self.is_closed() {
            return Err(WriteError::Closed);
        }
        let applied = self.replica.applied();
        if self.replica.saved_checkpoint().map(|saved| saved.applied) != applied {
            let saved = storage::save(&self.replica).await;
            saved.map_err(|error| unavailable(format!("failed to write the checkpoint: {error}")))?;
        }
        self.shorten_log().await
    }

    /// Begins a checkpoint beside the writes that go on, if one is due.
    pub(crate) fn checkpoint_if_due(self: &Arc<Self>) {
        if !self.replica.checkpoint_is_due() {
            return;
        }
        let (member, tenant) = (self.clone(), self.tenant());
        tokio::spawn(async move {
            if let Err(error) = storage::save(&member.replica).await {
                tracing::warn!(%tenant, %error, "failed to write a checkpoint; the log keeps growing");
            } else if let Err(error) = member.shorten_log().await {
                tracing::warn!(%tenant, %error, "failed to shorten the log");
            } else {
                // A burst may have ended meanwhile.
                member.checkpoint_if_due();
            }
        });
    }

    /// Purges the log up to the checkpoint on disk, but for what lagging peers may need.
    async fn shorten_log(&self) -> Result<(), WriteError> {
        let Some(saved) = self.replica.saved_checkpoint().map(|saved| saved.applied) else { return Ok(()) };
        if self.purge_alone(saved).await? {
            return Ok(());
        }
        let using = self.open().await?;
        let (raft, replica, deadline) = (&using.0.raft, &self.replica, Instant::now() + CHECKPOINT_TIMEOUT);
        // Asked until it is done: Raft drops the request while it is busy with an earlier one.
        while Instant::now() < deadline {
            raft.trigger().snapshot().await.map_err(|fatal| unavailable(fatal.to_string()))?;
            if until(raft, RETRY_PAUSE, |now| now.snapshot.map(|id| id.index()) >= Some(saved.index)).await {
                break;
            }
        }
        let state = replica.log.state(replica.group).ok().flatten().unwrap_or_default();
        let (is_alone, fitting) = (!self.has_peers(), KEPT_BYTES * state.entries / state.bytes.max(1));
        let kept = if is_alone { 0 } else { self.raft_configs.entries_kept.min(fitting) };
        let Some(up_to) = saved.index.checked_sub(kept) else { return Ok(()) };
        raft.trigger().purge_log(up_to).await.map_err(|fatal| unavailable(fatal.to_string()))?;
        // A leader with peers purges nothing that it is just sending, which may take long.
        let is_purged = |now: &Metrics| now.purged.map(|id| id.index()) >= Some(up_to);
        if is_alone && !until(raft, CHECKPOINT_TIMEOUT, is_purged).await {
            return Err(unavailable("timed out purging the log".to_owned()));
        }
        Ok(())
    }

    /// Raft, opened if it is not.
    pub(crate) async fn open(&self) -> Result<Use, WriteError> {
        if let Some(open) = &*self.open.read() {
            return Ok(Use::new(open));
        }
        let _door = self.door.write().await;
        if self.is_closed() {
            return Err(WriteError::Closed);
        }
        // Somebody else may have been at the door before.
        if let Some(open) = &*self.open.read() {
            return Ok(Use::new(open));
        }
        // Taken only once: after a second opening the group may have had other leaders.
        self.start(self.founder.swap(false, Ordering::AcqRel)).await
    }

    /// Opens Raft; the caller holds the door. With `leads_on`, a leader among peers stays one.
    async fn start(&self, leads_on: bool) -> Result<Use, WriteError> {
        self.end_run().await?;
        // Raft takes what it finds in the log for durable, and a sole voter for committed.
        self.replica.log.synced(self.replica.group).await.map_err(|error| unavailable(error.to_string()))?;
        let generation = self.replica.next_generation();
        let machine = Machine { replica: self.replica.clone(), generation };
        let store = LogStore { replica: self.replica.clone() };
        let network = Network {
            tenant: self.tenant(),
            transport: self.transport.clone(),
            beliefs: self.beliefs.clone(),
            me: self.replica.id,
            directory: self.directory.clone(),
            awake: self.awake.clone(),
        };
        let leads_on = leads_on || self.replica.is_sole_voter();
        let configs = &self.raft_configs;
        let config = if leads_on { configs.alone.clone() } else { configs.among_peers.clone() };
        let raft = Raft::new(self.replica.id, config, network, store, machine)
            .await
            .map_err(|fatal| unavailable(fatal.to_string()))?;
        if self.has_peers() && generation > 1 {
            // Before its first report it says that nobody leads, whatever the one before it knew.
            until(&raft, RETRY_PAUSE, |now| now.current_term > 0).await;
        }
        let open = Arc::new(Open {
            raft,
            users: AtomicUsize::new(0),
            uses: AtomicU64::new(0),
            started: Instant::now(),
            used_at_ms: AtomicU64::new(0),
            writes: AtomicU64::new(0),
        });
        let using = Use::new(&open);
        self.awake.wakes(self.tenant());
        *self.open.write() = Some(open);
        if self.transport.is_some() {
            tokio::spawn(follow_leadership(
                using.0.raft.clone(),
                generation,
                self.replica.clone(),
                self.leadership.clone(),
                self.awake.clone(),
            ));
        }
        Ok(using)
    }

    /// Takes a Raft that has stopped out of use; whoever needs one opens another.
    pub(crate) fn discard(&self, broken: &Arc<Open>) {
        let mut open = self.open.write();
        if open.as_ref().is_some_and(|open| Arc::ptr_eq(open, broken)) {
            *open = None;
            self.awake.rests(self.tenant());
        }
    }

    /// Closes Raft if it has not been used for `idle`, or has taken `writes` since it was opened.
    /// Says whether it is open still.
    pub(crate) async fn rest(&self, idle: Duration, writes: u64) -> bool {
        let _door = self.door.write().await;
        let taken = {
            let mut slot = self.open.write();
            let Some(open) = &*slot else { return false };
            // Only new users come through the slot, and the slot is ours.
            let tired = |since| since >= idle || open.writes.load(Ordering::Relaxed) >= writes;
            let leads_alone = self.replica.is_sole_voter() && self.leads_in().is_some();
            if !(leads_alone && open.unused_for().is_some_and(tired)) {
                return true;
            }
            slot.take()
        };
        self.shut(taken).await;
        false
    }

    /// Raft if it is open; it may be closed under whoever looks.
    pub(crate) fn peek(&self) -> Option<Arc<Open>> {
        self.open.read().clone()
    }

    /// Raft if it is open, which it then stays.
    pub(crate) fn use_if_open(&self) -> Option<Use> {
        self.open.read().as_ref().map(Use::new)
    }

    /// Has the host's next round look at this group.
    pub(crate) fn stir(&self) {
        self.awake.stir(self.tenant());
    }

    /// Notes that a leader leads no more, and sees to an election.
    pub(crate) fn depose(&self, reign: Reign) {
        self.beliefs.depose(reign);
        self.stir();
    }

    /// The group as it looks from here.
    pub(crate) fn view(&self, raft: &Raft) -> View {
        let (leader, may_stand) = {
            let metrics = raft.metrics();
            let metrics = metrics.borrow_watched();
            let leader = metrics.current_leader.map(|leader| (metrics.current_term, leader));
            (leader, metrics.last_log_index >= Some(FIRST_COMMAND))
        };
        let standing = leader.map_or(Standing::Down, |(_, leader)| self.standing(leader));
        View { me: self.replica.id, leader, standing, may_stand }
    }

    pub(crate) fn standing(&self, replica: ReplicaId) -> Standing {
        match (&self.transport, self.replica.seat(replica)) {
            (Some(transport), Some(cell)) => transport.standing(cell),
            _ => Standing::Down,
        }
    }

    /// Whether enough of the other replicas' cells are there to commit anything.
    pub(crate) fn has_quorum(&self) -> bool {
        let configs = self.replica.with_membership(|stored| stored.membership().get_joint_config().clone());
        let is_there = |id: &&ReplicaId| **id == self.replica.id || self.standing(**id) != Standing::Down;
        configs.iter().all(|voters| voters.iter().filter(is_there).count() * 2 > voters.len())
    }

    /// Sends a request to another replica, and learns from the answer whether it leads.
    pub(crate) async fn ask(&self, replica: ReplicaId, request: Request) -> Result<Response, Unanswered> {
        let (Some(transport), Some(cell)) = (&self.transport, self.replica.seat(replica)) else {
            return Err(Unanswered::NotSent);
        };
        let reign = self.reign().filter(|(_, leader)| *leader == replica);
        let is_question = matches!(request, Request::ReadIndex);
        let address = Address { from: self.replica.id, to: replica };
        let answer = match transport.call(cell, self.tenant(), request.encode(address)).await {
            Ok(answer) => Response::decode(&answer).map_err(|error| Unanswered::Lost(error.to_string()))?,
            Err(crate::TransportError::Unreachable { .. }) => return Err(Unanswered::NotSent),
            Err(broken @ crate::TransportError::Broken { .. }) => {
                return Err(Unanswered::Lost(broken.to_string()));
            }
        };
        if let Response::Ousted { reason } = &answer {
            self.directory.oust(self.tenant(), self.replica.id, reason);
            return Ok(Response::NotLeader);
        }
        if let Some(reign) = reign {
            match &answer {
                Response::ReadAt { .. } | Response::Written { .. } => self.beliefs.heard(reign),
                Response::NotLeader => self.depose(reign),
                // It could not even look: the group is not there, or cannot be opened.
                Response::Failed { .. } if is_question => self.depose(reign),
                _ => {}
            }
        }
        Ok(answer)
    }

    /// The leader, in the newest term this replica has seen.
    pub(crate) fn reign(&self) -> Option<Reign> {
        let open = self.peek()?;
        self.view(&open.raft).leader
    }

    pub(crate) fn leading_cell(&self) -> Option<(CellId, Term)> {
        let reign = match self.leads_in() {
            Some(Term(term)) => Some((term, self.replica.id)),
            None => self.reign(),
        };
        let (term, leader) = reign?;
        Some((self.replica.seat(leader)?, Term(term)))
    }

    pub(crate) fn cells(&self) -> Vec<CellId> {
        let (members, roster) = (self.members(), self.directory.roster(self.tenant()));
        let mut cells = [members.voters, members.learners, roster.staying, roster.leaving].concat();
        cells.sort_unstable();
        cells.dedup();
        cells
    }

    /// Asks a peer that is there to lead in this replica's place, if it leads.
    async fn hand_over(&self) {
        let Some(open) = self.peek() else { return };
        // In vain is no harm: the others will find the cell gone.
        let _ = self.transfer(&open.raft, None).await;
    }

    /// As [`Member::close`], without a word to the other replicas.
    pub(crate) async fn close_silently(&self) {
        self.closed.store(true, Ordering::Release);
        self.close().await;
    }

    pub(crate) async fn close(&self) {
        if !self.closed.load(Ordering::Acquire) {
            self.hand_over().await;
        }
        self.closed.store(true, Ordering::Release);
        let _door = self.door.write().await;
        let taken = self.open.write().take();
        self.shut(taken).await;
        // Whoever closes goes by the state as it is afterwards, so nothing is acknowledged later.
        let _ = self.end_run().await;
        self.replica.next_generation();
        let replica = self.replica.clone();
        if let Err(error) = crate::blocking::spawn(move || replica.retire()).await {
            tracing::error!(tenant = %self.tenant(), %error, "failed to wait for a running checkpoint");
        }
        self.replica.space.close();
        self.leadership.send_replace(None);
    }

    async fn shut(&self, open: Option<Arc<Open>>) {
        let Some(open) = open else { return };
        self.awake.rests(self.tenant());
        if let Err(error) = open.raft.shutdown().await {
            tracing::error!(tenant = %self.tenant(), %error, "Raft did not stop cleanly");
        }
    }

    /// The disk has failed: nothing can be acknowledged any more, so nobody leads here.
    pub(crate) fn resign(&self) {
        self.leadership.send_replace(None);
    }
}

/// Why a replica elsewhere has not answered.
pub(crate) enum Unanswered {
    /// The request never left.
    NotSent,
    /// It may have arrived, and may have had its effect.
    Lost(String),
}

/// Tells whether this replica leads, from what Raft says, for as long as that opening of it lasts. To lead
/// means: to have applied everything of earlier terms, which is so once an entry of the leader's own term is.
async fn follow_leadership(
    raft: Raft,
    generation: u64,
    replica: Arc<Replica>,
    leadership: watch::Sender<Option<Term>>,
    awake: Arc<Awake>,
) {
    let mut metrics = raft.metrics();
    loop {
        let (leads, running) = {
            let now = metrics.borrow_and_update();
            let caught_up = now.last_applied.as_ref().map(|id| id.committed_leader_id().term);
            let leads = now.state.is_leader() && caught_up == Some(now.current_term);
            (leads.then_some(Term(now.current_term)), now.running_state.is_ok())
        };
        // Without peers leadership can be won, by the last one of a group that shrank, and never lost.
        if (!replica.is_sole_voter() || (running && leads.is_some())) && replica.generation() == generation {
            let said = if running { leads } else { None };
            leadership.send_if_modified(|term| std::mem::replace(term, said) != said);
        }
        awake.stir(replica.tenant);
        if !running || metrics.changed().await.is_err() {
            break;
        }
    }
    if !replica.is_sole_voter() && replica.generation() == generation {
        leadership.send_if_modified(|term| term.take().is_some());
    }
}

/// Units that one group may have in flight, so that one that is stuck leaves the others room.
pub(crate) const GROUP_UNITS: usize = MAX_UNITS / 16;
/// Units that one command may hold at most; a larger one waits for all of them and goes alone.
pub(crate) const MAX_UNITS: usize = 64 << 10;
/// What the entries that are kept for lagging peers may take of the disk, about. No quota counts them.
const KEPT_BYTES: u64 = 32 << 20;
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) fn unavailable(reason: String) -> WriteError {
    WriteError::Unavailable { retry_after_ms: RETRY_AFTER_MS, reason }
}
