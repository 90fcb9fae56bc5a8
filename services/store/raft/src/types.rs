//! The openraft type configuration: IDs, entries and responses.
//!
//! It uses one leader per term (`leader_id_std`), because a fence carries a term that must identify a single
//! leader.

use std::fmt;
use std::sync::Arc;

use base_ids::CellId;
use bytes::Bytes;
use openraft::impls::leader_id_std;
use store_log::LogPosition;
use store_mvcc::{ApplyResult, WriteCommand};

openraft::declare_raft_types!(
    pub(crate) RaftTypes:
        D = CommandProposal,
        R = ApplyResponse,
        NodeId = u64,
        Node = ReplicaLocation,
        Term = u64,
        AsyncRuntime = crate::runtime::InstanceRuntime,
        LeaderId = leader_id_std::LeaderId<Self::Term, Self::NodeId>,
);

pub(crate) type LogId = openraft::alias::LogIdOf<RaftTypes>;
pub(crate) type Vote = openraft::alias::VoteOf<RaftTypes>;
pub(crate) type Entry = openraft::alias::EntryOf<RaftTypes>;
pub(crate) type Payload = openraft::alias::PayloadOf<RaftTypes>;
pub(crate) type Membership = openraft::Membership<u64, ReplicaLocation>;
pub(crate) type StoredMembership = openraft::alias::StoredMembershipOf<RaftTypes>;
pub(crate) type Metrics = openraft::RaftMetrics<RaftTypes>;
pub(crate) type LeaderId = openraft::alias::LeaderIdOf<RaftTypes>;

/// Identifies one replica within its group. IDs are never reused.
pub(crate) type ReplicaId = u64;

/// The cell that hosts a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ReplicaLocation {
    pub(crate) cell: CellId,
}

/// A command as the payload of a Raft entry.
#[derive(Clone)]
pub(crate) struct CommandProposal {
    /// `None` in an entry that was read only to be sent to a peer.
    command: Option<Arc<WriteCommand>>,
    /// The encoded entry body for the log and for peers. The proposer encodes it, to keep that work off the
    /// group's Raft task.
    pub(crate) encoded: Bytes,
}

impl CommandProposal {
    pub(crate) fn new(command: Arc<WriteCommand>, encoded: Bytes) -> CommandProposal {
        CommandProposal { command: Some(command), encoded }
    }

    /// Creates a proposal that is only sent to a peer, which decodes it. It cannot be applied here.
    pub(crate) fn in_transit(encoded: Bytes) -> CommandProposal {
        CommandProposal { command: None, encoded }
    }

    pub(crate) fn command(&self) -> &Arc<WriteCommand> {
        self.command.as_ref().expect("a proposal in transit is never applied")
    }
}

impl fmt::Debug for CommandProposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.encoded.len())
    }
}
impl fmt::Display for CommandProposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// The result of applying an entry. `None` for entries that are not commands.
pub(crate) struct ApplyResponse(pub(crate) Option<ApplyResult>);

pub(crate) fn log_id(position: LogPosition) -> LogId {
    LogId::new(leader_id_std_committed(position.term), position.index)
}

pub(crate) fn position(log_id: &LogId) -> LogPosition {
    LogPosition { term: log_id.committed_leader_id().term, index: log_id.index() }
}

fn leader_id_std_committed(term: u64) -> openraft::alias::CommittedLeaderIdOf<RaftTypes> {
    use openraft::vote::RaftLeaderId;
    LeaderId::new(term, 0).to_committed()
}
