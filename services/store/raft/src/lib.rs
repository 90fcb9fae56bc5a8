//! A Raft group per tenant.
//!
//! [`Host`] holds the groups of one cell over one directory and one shared log; [`Group`] is one tenant's
//! replicated key space as the planes above use it. Start at [`Host::open`] and [`Group::write`].
//!
//! openraft decides, and no name of it leaves this crate; what is on disk is in our own encoding (`codec`,
//! `checkpoint`), sealed with a key per cluster (`seal`). State is kept in `replica` whether or not Raft is open
//! (`member`), so that a tenant that writes nothing costs its objects and little else.
//!
//! A group has one replica ([`Host::create`]) or one on each of several cells ([`Host::found`],
//! [`Host::join`]). Any replica takes reads and writes (`route`); cells watch one another instead of groups
//! (`peers`), through the seam that carries their messages ([`Transport`], [`Host::receive`]).
//!
//! Replicas come and go while it runs: [`Host::join_as_learner`], [`Group::set_voters`] (`membership`).
//!
//! Not here: what the bytes mean, and which tenants live on which cell.

mod admission;
pub mod blocking;
mod checkpoint;
mod codec;
mod data_keys;
mod election;
mod error;
mod group;
mod hibernate;
mod host;
mod member;
mod membership;
mod message;
mod network;
mod note;
mod offline;
mod peers;
mod reconfigure;
mod replica;
mod route;
mod seal;
mod storage;
mod tend;
mod transport;
mod types;
mod vault;

pub use error::{HostError, WriteError};
pub use group::Group;
pub use host::{Host, HostConfig};
pub use membership::{Members, MembershipError, Roster};
pub use offline::{Offline, OnDisk, Replayed};
pub use seal::{Unwrapped, Vault};
pub use transport::{Standing, Transport, TransportError};
pub use vault::KeyFile;
