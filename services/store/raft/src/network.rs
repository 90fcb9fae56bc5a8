//! What openraft sees of other cells: our messages over the host's [`Transport`].
//!
//! A host without a transport has no peers: its groups have a single replica each, and whatever openraft
//! would send says so.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use base_ids::{CellId, TenantId};
use bytes::Bytes;
use openraft::alias::{SnapshotOf, VoteOf};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{Backoff, RPCOption};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{OptionalSend, RaftNetworkFactory, RaftNetworkV2};
use store_log::Position;

use crate::membership::Directory;
use crate::message::{Address, Request, Response};
use crate::peers::Beliefs;
use crate::storage::Parcel;
use crate::tend::Awake;
use crate::transport::{Standing, Transport, TransportError};
use crate::types::{ReplicaId, Seat, Types, position};

/// A replica that appends to a disk that is busy gets this long; asking again sooner would only add to it.
const APPEND_PATIENCE: Duration = Duration::from_secs(5);
const PART_PATIENCE: Duration = Duration::from_secs(10);
/// The last part is answered once the state is on disk and in memory there.
const INSTALL_PATIENCE: Duration = Duration::from_secs(120);
/// A part of a snapshot. Small beside what a connection may have in flight, so that others get their turn.
const PART_BYTES: usize = 512 << 10;
/// Between tries to reach a replica whose cell is there: doubling from the one to the other.
const FIRST_BACKOFF: Duration = Duration::from_millis(20);
const LONGEST_BACKOFF: Duration = Duration::from_millis(500);
/// The same while its cell is down, whose return ends the wait (`tend`). Every try reads entries from the disk, and a
/// dead cell is tried by thousands of groups.
const DOWN_BACKOFF: Duration = Duration::from_secs(3);

/// Makes the links of one group.
pub(crate) struct Network {
    pub(crate) tenant: TenantId,
    pub(crate) transport: Option<Arc<dyn Transport>>,
    pub(crate) beliefs: Arc<Beliefs>,
    pub(crate) me: ReplicaId,
    pub(crate) directory: Arc<Directory>,
    pub(crate) awake: Arc<Awake>,
}

/// The way to one replica elsewhere.
#[derive(Clone)]
pub(crate) struct Link {
    tenant: TenantId,
    cell: CellId,
    transport: Option<Arc<dyn Transport>>,
    beliefs: Arc<Beliefs>,
    address: Address,
    /// The replica has lacked an entry of an earlier term.
    lags: bool,
    directory: Arc<Directory>,
    awake: Arc<Awake>,
}

impl Link {
    /// Sends and waits. A cell that is gone ends the call at once, so `patience` is for one that is slow.
    async fn call(&self, request: Request, patience: Duration) -> Result<Response, RPCError<Types>> {
        let Some(transport) = &self.transport else {
            let message =
                format!("{} hosts a replica, but this host has no connection to other cells", self.cell);
            return Err(Unreachable::from_string(message).into());
        };
        if self.directory.is_ousted(self.tenant, self.address.from) {
            return Err(Unreachable::from_string("this replica is no longer a member").into());
        }
        let call = transport.call(self.cell, self.tenant, request.encode(self.address));
        let answer = match tokio::time::timeout(patience, call).await {
            Ok(Ok(answer)) => answer,
            Ok(Err(error @ TransportError::Unreachable { .. })) => {
                return Err(Unreachable::new(&error).into());
            }
            Ok(Err(error @ TransportError::Broken { .. })) => return Err(NetworkError::new(&error).into()),
            Err(late) => return Err(NetworkError::new(&late).into()),
        };
        match Response::decode(&answer) {
            Ok(Response::Failed { reason }) => Err(Unreachable::from_string(reason).into()),
            Ok(Response::Ousted { reason }) => {
                self.directory.oust(self.tenant, self.address.from, &reason);
                Err(Unreachable::from_string(reason).into())
            }
            Ok(response) => Ok(response),
            Err(error) => Err(NetworkError::new(&error).into()),
        }
    }

    /// Up to which index the replica has acknowledged entries in `term`; 0 also for none.
    fn acknowledged(&self, term: u64) -> u64 {
        let newest = self.beliefs.acknowledged.lock().get(&self.address.to).copied();
        newest.filter(|newest| newest.term == term).map_or(0, |newest| newest.index)
    }

    async fn append(
        &self,
        rpc: AppendEntriesRequest<Types>,
    ) -> Result<AppendEntriesResponse<Types>, RPCError<Types>> {
        let term = rpc.vote.leader_id.term;
        let previous = rpc.prev_log_id.map_or(0, |at| at.index());
        let index = rpc.entries.last().map_or(previous, |entry| entry.log_id.index());
        let up_to = self.acknowledged(term);
        match self.call(Request::Append(rpc), APPEND_PATIENCE).await? {
            Response::Append(AppendEntriesResponse::Success) => {
                let mut all = self.beliefs.acknowledged.lock();
                let newest = all.entry(self.address.to).or_default();
                *newest = Position { term, index }.max(*newest);
                Ok(AppendEntriesResponse::Success)
            }
            // Its disk has gone back in time, and its votes with it: it must be rebuilt under another number.
            Response::Append(AppendEntriesResponse::Conflict) if (1..=up_to).contains(&previous) => {
                self.call(Request::Reverted { index: previous }, APPEND_PATIENCE).await?;
                Err(unexpected().into())
            }
            Response::Append(response) => Ok(response),
            _ => Err(unexpected().into()),
        }
    }

    /// Sends a checkpoint part by part, each after the one before was taken.
    async fn send_parts(
        &self,
        vote: VoteOf<Types>,
        checkpoint: Bytes,
    ) -> Result<VoteOf<Types>, RPCError<Types>> {
        static NUMBERS: AtomicU64 = AtomicU64::new(1);
        let number = NUMBERS.fetch_add(1, Ordering::Relaxed);
        let total = checkpoint.len() as u64;
        let mut offset = 0;
        loop {
            let part = checkpoint.slice(offset..checkpoint.len().min(offset + PART_BYTES));
            let at = offset as u64;
            offset += part.len();
            let patience = if offset == checkpoint.len() { INSTALL_PATIENCE } else { PART_PATIENCE };
            let request = Request::Snapshot { vote, number, offset: at, total, part };
            match self.call(request, patience).await? {
                Response::More if offset < checkpoint.len() => {}
                Response::Snapshot { vote } => return Ok(vote),
                _ => return Err(unexpected().into()),
            }
        }
    }
}

fn unexpected() -> NetworkError<Types> {
    NetworkError::from_string("the response does not match the request")
}

impl RaftNetworkFactory<Types> for Network {
    type Network = Link;

    async fn new_client(&mut self, target: u64, node: &Seat) -> Link {
        Link {
            tenant: self.tenant,
            cell: node.cell,
            transport: self.transport.clone(),
            beliefs: self.beliefs.clone(),
            address: Address { from: self.me, to: target },
            lags: false,
            directory: self.directory.clone(),
            awake: self.awake.clone(),
        }
    }
}

impl RaftNetworkV2<Types> for Link {
    type SnapshotData = Parcel;

    fn backoff(&self) -> Option<Backoff> {
        let (link, mut next) = (self.clone(), FIRST_BACKOFF);
        Some(Backoff::new(std::iter::repeat_with(move || {
            if link.transport.as_ref().is_some_and(|cells| cells.standing(link.cell) == Standing::Down) {
                link.beliefs.absent.lock().insert(link.address.to, link.cell);
                link.awake.stir(link.tenant);
                return DOWN_BACKOFF;
            }
            let wait = next;
            next = LONGEST_BACKOFF.min(2 * wait);
            wait
        })))
    }

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<Types>,
        _option: RPCOption,
    ) -> Result<AppendEntriesResponse<Types>, RPCError<Types>> {
        // A leader that begins looks for the end of a replica's log by halving its own, and sends what it finds on
        // the way. Nearly always the replica has all that; matching its last entry proves as much as taking it.
        let term = rpc.vote.leader_id.term;
        let acknowledged = self.acknowledged(term);
        let likely_there = rpc.entries.partition_point(|entry| {
            let at = position(&entry.log_id);
            (acknowledged > 0 && at.index <= acknowledged) || (at.term < term && !self.lags)
        });
        if let ([.., last], rest) = rpc.entries.split_at(likely_there) {
            let short =
                AppendEntriesRequest { prev_log_id: Some(last.log_id), entries: rest.to_vec(), ..rpc };
            match self.append(short).await? {
                AppendEntriesResponse::Conflict => self.lags = true,
                answer => return Ok(answer),
            }
        }
        self.append(rpc).await
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        match self.call(Request::Vote(rpc), option.hard_ttl()).await? {
            Response::Vote(response) => Ok(response),
            _ => Err(unexpected().into()),
        }
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        let request = Request::PreVote { vote: rpc, deposed: self.beliefs.is_deposed() };
        let answer = self.call(request, option.hard_ttl()).await;
        if !matches!(&answer, Ok(Response::Vote(response)) if response.vote_granted) {
            self.beliefs.refusals.send_modify(|refusals| *refusals += 1);
        }
        match answer? {
            Response::Vote(response) => Ok(response),
            _ => Err(unexpected().into()),
        }
    }

    async fn full_snapshot(
        &mut self,
        vote: VoteOf<Types>,
        snapshot: SnapshotOf<Types, Parcel>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let tenant = self.tenant;
        let read = crate::blocking::spawn(move || {
            snapshot.snapshot.open().map(|checkpoint| checkpoint.encode(tenant))
        });
        let checkpoint: Bytes = match read.await {
            Ok(Ok(bytes)) => bytes.into(),
            Ok(Err(error)) => return Err(NetworkError::new(&error).into()),
            Err(error) => return Err(NetworkError::new(&error).into()),
        };
        tokio::select! {
            closed = cancel => Err(closed.into()),
            answer = self.send_parts(vote, checkpoint) => match answer {
                Ok(vote) => Ok(SnapshotResponse::new(vote)),
                Err(RPCError::Unreachable(error)) => Err(error.into()),
                Err(error) => Err(NetworkError::from_string(error.to_string()).into()),
            },
        }
    }

    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<Types>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, RPCError<Types>> {
        match self.call(Request::Transfer(req), option.hard_ttl()).await? {
            Response::Transfer { accepted: true } => Ok(Ok(())),
            // Why not is the other side's business; the leader that asked stays one either way.
            Response::Transfer { accepted: false } => Err(NetworkError::from_string("declined").into()),
            _ => Err(unexpected().into()),
        }
    }
}
