//! Implements openraft's network traits with our messages over the host's [`PeerTransport`].
//!
//! A host without a transport has no peers. Its groups have a single replica each, and any attempt to send
//! fails.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use base_backoff::ExponentialBackoff;
use base_ids::{CellId, ClusterId};
use bytes::Bytes;
use openraft::alias::{SnapshotOf, VoteOf};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{Backoff, RPCOption};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{OptionalSend, RaftNetworkFactory, RaftNetworkV2};
use store_log::LogPosition;

use crate::failure_detector::FailureDetector;
use crate::membership::MembershipRegistry;
use crate::message::{MessageAddress, PeerRequest, PeerResponse};
use crate::storage::SnapshotSource;
use crate::tick::ActiveGroups;
use crate::transport::{PeerStatus, PeerTransport, TransportError};
use crate::types::{RaftTypes, ReplicaId, ReplicaLocation, position};

/// Timeout for an append. It is long because the replica's disk may be busy, and an earlier retry would only
/// add load.
const APPEND_TIMEOUT: Duration = Duration::from_secs(5);
const SNAPSHOT_PART_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for the last snapshot part, whose response is sent only after the state is on disk and in memory.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(120);
/// Size of one snapshot part. It is small compared to a connection's window, so that other groups are not
/// starved.
const PART_BYTES: usize = 512 << 10;
/// Backoff for a replica whose cell is up.
const UP_BACKOFF: ExponentialBackoff =
    ExponentialBackoff { initial: Duration::from_millis(20), max: Duration::from_millis(500) };
/// Backoff while the replica's cell is down. The cell's return ends the wait early (`tick`). It is long
/// because every attempt reads entries from disk, and thousands of groups retry a dead cell.
const DOWN_BACKOFF: Duration = Duration::from_secs(3);

/// Creates the peer links of one group.
pub(crate) struct GroupNetwork {
    pub(crate) tenant: ClusterId,
    pub(crate) transport: Option<Arc<dyn PeerTransport>>,
    pub(crate) failure_detector: Arc<FailureDetector>,
    pub(crate) me: ReplicaId,
    pub(crate) registry: Arc<MembershipRegistry>,
    pub(crate) active_groups: Arc<ActiveGroups>,
}

/// The client for one replica on another cell.
#[derive(Clone)]
pub(crate) struct PeerLink {
    tenant: ClusterId,
    cell: CellId,
    transport: Option<Arc<dyn PeerTransport>>,
    failure_detector: Arc<FailureDetector>,
    address: MessageAddress,
    /// True once the replica was found to lack an entry of an earlier term.
    is_lagging: bool,
    registry: Arc<MembershipRegistry>,
    active_groups: Arc<ActiveGroups>,
}

impl PeerLink {
    /// Sends a request and waits for the response. A call to a failed cell ends immediately, so `timeout`
    /// matters only for a slow one.
    async fn call(
        &self,
        request: PeerRequest,
        timeout: Duration,
    ) -> Result<PeerResponse, RPCError<RaftTypes>> {
        let Some(transport) = &self.transport else {
            let message =
                format!("{} hosts a replica, but this host has no connection to other cells", self.cell);
            return Err(Unreachable::from_string(message).into());
        };
        if self.registry.is_removed(self.tenant, self.address.from) {
            return Err(Unreachable::from_string("this replica is no longer a member").into());
        }

        let pending_response = transport.call(self.cell, self.tenant, request.encode(self.address));
        let encoded = match tokio::time::timeout(timeout, pending_response).await {
            Ok(Ok(encoded)) => encoded,
            Ok(Err(error @ TransportError::Unreachable { .. })) => {
                return Err(Unreachable::new(&error).into());
            }
            Ok(Err(error @ TransportError::Broken { .. })) => return Err(NetworkError::new(&error).into()),
            Err(elapsed) => return Err(NetworkError::new(&elapsed).into()),
        };

        match PeerResponse::decode(&encoded) {
            Ok(PeerResponse::Failed { reason }) => Err(Unreachable::from_string(reason).into()),
            Ok(PeerResponse::Removed { reason }) => {
                self.registry.mark_removed(self.tenant, self.address.from, &reason);
                Err(Unreachable::from_string(reason).into())
            }
            Ok(response) => Ok(response),
            Err(error) => Err(NetworkError::new(&error).into()),
        }
    }

    /// Returns the highest index that the replica has acknowledged in `term`, or 0 if there is none.
    fn acknowledged_index(&self, term: u64) -> u64 {
        let newest = self.failure_detector.acknowledged.lock().get(&self.address.to).copied();
        newest.filter(|newest| newest.term == term).map_or(0, |newest| newest.index)
    }

    async fn append(
        &self,
        rpc: AppendEntriesRequest<RaftTypes>,
    ) -> Result<AppendEntriesResponse<RaftTypes>, RPCError<RaftTypes>> {
        let term = rpc.vote.leader_id.term;
        let previous = rpc.prev_log_id.map_or(0, |log_id| log_id.index());
        let index = rpc.entries.last().map_or(previous, |entry| entry.log_id.index());
        let acknowledged_index = self.acknowledged_index(term);
        match self.call(PeerRequest::Append(rpc), APPEND_TIMEOUT).await? {
            PeerResponse::Append(AppendEntriesResponse::Success) => {
                let mut acknowledged = self.failure_detector.acknowledged.lock();
                let newest = acknowledged.entry(self.address.to).or_default();
                *newest = LogPosition { term, index }.max(*newest);
                Ok(AppendEntriesResponse::Success)
            }
            // The replica's disk was rolled back, including its votes. It must be rebuilt under a new ID.
            PeerResponse::Append(AppendEntriesResponse::Conflict)
                if (1..=acknowledged_index).contains(&previous) =>
            {
                self.call(PeerRequest::Reverted { index: previous }, APPEND_TIMEOUT).await?;
                Err(unexpected_response_error().into())
            }
            PeerResponse::Append(response) => Ok(response),
            _ => Err(unexpected_response_error().into()),
        }
    }

    /// Sends a checkpoint in parts, each after the previous one was acknowledged.
    async fn send_parts(
        &self,
        vote: VoteOf<RaftTypes>,
        checkpoint: Bytes,
    ) -> Result<VoteOf<RaftTypes>, RPCError<RaftTypes>> {
        static NEXT_SNAPSHOT_NUMBER: AtomicU64 = AtomicU64::new(1);
        let number = NEXT_SNAPSHOT_NUMBER.fetch_add(1, Ordering::Relaxed);
        let total = checkpoint.len() as u64;
        let mut offset = 0;
        loop {
            let part = checkpoint.slice(offset..checkpoint.len().min(offset + PART_BYTES));
            let part_offset = offset as u64;
            offset += part.len();
            let timeout = if offset == checkpoint.len() { INSTALL_TIMEOUT } else { SNAPSHOT_PART_TIMEOUT };
            let request = PeerRequest::Snapshot { vote, number, offset: part_offset, total, part };
            match self.call(request, timeout).await? {
                PeerResponse::More if offset < checkpoint.len() => {}
                PeerResponse::Snapshot { vote } => return Ok(vote),
                _ => return Err(unexpected_response_error().into()),
            }
        }
    }
}

fn unexpected_response_error() -> NetworkError<RaftTypes> {
    NetworkError::from_string("the response does not match the request")
}

impl RaftNetworkFactory<RaftTypes> for GroupNetwork {
    type Network = PeerLink;

    async fn new_client(&mut self, target: u64, node: &ReplicaLocation) -> PeerLink {
        PeerLink {
            tenant: self.tenant,
            cell: node.cell,
            transport: self.transport.clone(),
            failure_detector: self.failure_detector.clone(),
            address: MessageAddress { from: self.me, to: target },
            is_lagging: false,
            registry: self.registry.clone(),
            active_groups: self.active_groups.clone(),
        }
    }
}

impl RaftNetworkV2<RaftTypes> for PeerLink {
    type SnapshotData = SnapshotSource;

    fn backoff(&self) -> Option<Backoff> {
        let link = self.clone();
        let mut delays = UP_BACKOFF.delays();
        Some(Backoff::new(std::iter::repeat_with(move || {
            if link
                .transport
                .as_ref()
                .is_some_and(|transport| transport.peer_status(link.cell) == PeerStatus::Down)
            {
                link.failure_detector.down_replicas.lock().insert(link.address.to, link.cell);
                link.active_groups.mark_dirty(link.tenant);
                return DOWN_BACKOFF;
            }
            delays.next_delay()
        })))
    }

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<RaftTypes>,
        _option: RPCOption,
    ) -> Result<AppendEntriesResponse<RaftTypes>, RPCError<RaftTypes>> {
        // A new leader finds the end of a replica's log by binary search, and sends the entries that it
        // visits. The replica almost always has them already, and matching their last entry proves as much as
        // sending them.
        let term = rpc.vote.leader_id.term;
        let acknowledged = self.acknowledged_index(term);
        let likely_present = rpc.entries.partition_point(|entry| {
            let entry_position = position(&entry.log_id);
            (acknowledged > 0 && entry_position.index <= acknowledged)
                || (entry_position.term < term && !self.is_lagging)
        });
        if let ([.., last], rest) = rpc.entries.split_at(likely_present) {
            let shortened_request =
                AppendEntriesRequest { prev_log_id: Some(last.log_id), entries: rest.to_vec(), ..rpc };
            match self.append(shortened_request).await? {
                AppendEntriesResponse::Conflict => self.is_lagging = true,
                response => return Ok(response),
            }
        }
        self.append(rpc).await
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<RaftTypes>,
        option: RPCOption,
    ) -> Result<VoteResponse<RaftTypes>, RPCError<RaftTypes>> {
        match self.call(PeerRequest::Vote(rpc), option.hard_ttl()).await? {
            PeerResponse::Vote(response) => Ok(response),
            _ => Err(unexpected_response_error().into()),
        }
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<RaftTypes>,
        option: RPCOption,
    ) -> Result<VoteResponse<RaftTypes>, RPCError<RaftTypes>> {
        let request = PeerRequest::PreVote { vote: rpc, deposed: self.failure_detector.is_deposed() };
        let result = self.call(request, option.hard_ttl()).await;
        if !matches!(&result, Ok(PeerResponse::Vote(response)) if response.vote_granted) {
            self.failure_detector.refused_pre_votes.send_modify(|refusals| *refusals += 1);
        }
        match result? {
            PeerResponse::Vote(response) => Ok(response),
            _ => Err(unexpected_response_error().into()),
        }
    }

    async fn full_snapshot(
        &mut self,
        vote: VoteOf<RaftTypes>,
        snapshot: SnapshotOf<RaftTypes, SnapshotSource>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<RaftTypes>, StreamingError<RaftTypes>> {
        let checkpoint = match snapshot.snapshot.encode(self.tenant).await {
            Ok(bytes) => bytes,
            Err(error) => return Err(NetworkError::new(&error).into()),
        };
        tokio::select! {
            closed = cancel => Err(closed.into()),
            response = self.send_parts(vote, checkpoint) => match response {
                Ok(vote) => Ok(SnapshotResponse::new(vote)),
                Err(RPCError::Unreachable(error)) => Err(error.into()),
                Err(error) => Err(NetworkError::from_string(error.to_string()).into()),
            },
        }
    }

    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<RaftTypes>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<RaftTypes>, RPCError<RaftTypes>> {
        match self.call(PeerRequest::Transfer(req), option.hard_ttl()).await? {
            PeerResponse::Transfer { accepted: true } => Ok(Ok(())),
            // The reason is not transmitted. The requesting leader stays leader either way.
            PeerResponse::Transfer { accepted: false } => Err(NetworkError::from_string("declined").into()),
            _ => Err(unexpected_response_error().into()),
        }
    }
}
