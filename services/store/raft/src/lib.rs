//! One Raft group per tenant.
//!
//! [`RaftHost`] holds the groups of one cell, with one directory and one shared log. [`RaftGroup`] is one
//! tenant's replicated key space, as higher layers use it. Start at [`RaftHost::open`] and
//! [`RaftGroup::write`].
//!
//! openraft implements consensus, and none of its types appear in this crate's API. Data on disk uses our own
//! encoding (`codec`, `checkpoint`) and is encrypted with a per-cluster key (`encryption`). The state lives
//! in `replica` whether or not a Raft instance is open (`member`), so a tenant that writes nothing costs
//! little more than its objects.
//!
//! A group has a single replica ([`RaftHost::create`]) or one on each of several cells
//! ([`RaftHost::create_replicated`], [`RaftHost::join`]). Any replica accepts writes (`route`) and
//! reads (`read_index`). A leader waits only for its fastest followers (`replication`).
//! Failure detection is between cells, not per group (`failure_detector`), and uses the same interface as
//! Raft messages ([`PeerTransport`], [`RaftHost::receive`]).
//!
//! Replicas are added and removed at run time with [`RaftHost::join_as_learner`] and
//! [`RaftGroup::set_voters`] (`membership`). Open replicas check that they have the same state (`comparison`).
//!
//! Not here: the meaning of the stored bytes, and the placement of tenants on cells.

pub mod blocking;
mod checkpoint;
mod codec;
mod comparison;
mod data_keys;
mod digests;
mod election;
mod encryption;
mod error;
mod failure_detector;
mod followers;
mod group;
mod hibernate;
mod host;
mod key_file;
mod member;
mod membership;
mod message;
#[cfg(test)]
mod message_samples;
mod metadata;
mod network;
mod offline;
mod progress;
mod read_index;
mod reconfigure;
mod replica;
mod replication;
mod route;
mod runtime;
mod sender_check;
mod stall;
mod storage;
mod tick;
mod transport;
mod types;

pub use comparison::{ComparisonMode, Divergence};
pub use digests::DivergenceVerdict;
pub use encryption::{DataKey, KeyProvider, UnwrappedKey};
pub use error::{HostError, WriteError};
pub use group::RaftGroup;
pub use host::{HostConfig, RaftHost, ShareProvider, destroy_set_aside};
pub use key_file::{FixedKey, KeyFile};
pub use membership::{AssignedCells, GroupMembers, MembershipError};
pub use offline::{OfflineHost, ReplayedReplica, ReplicaDiskUsage};
pub use progress::ReplicaProgress;
pub use read_index::ReadRule;
pub use transport::{PeerStatus, PeerTransport, ResponseUrgency, TransportError};
