//! The write-ahead log: one per cell, shared by all tenants.
//!
//! A single writer thread takes the queued writes of all Raft groups, writes them as one batch and syncs once
//! (group commit), so the number of fsyncs per second does not grow with the number of tenants. Start at
//! [`WriteAheadLog::open`] and [`WriteAheadLog::submit`]. Each group has an in-memory index with the location
//! of its entries. Segments form a first-in first-out queue of files; the live records of the oldest segment
//! are copied forward when that frees enough space.
//!
//! Guarantees:
//! - `done` is called after the bytes are on disk.
//! - Entries are readable as soon as `submit` returns.
//! - A torn tail is truncated on open. A bad frame before the tail is an error with file and offset, which
//!   affects only its own group if that group can be identified.
//! - A failed fsync is permanent ([`LogError::Failed`]).
//! - A full disk rejects writes before any fsync ([`WriteAheadLog::is_accepting`]), and the log recovers
//!   automatically.
//! - A disk that does not respond shows in [`WriteAheadLog::busy_for`] while the operation is still running.
//!
//! Not here: the meaning of entries, compression and encryption (bodies arrive already encoded), and the
//! rules of Raft.

mod damage;
mod error;
mod files;
mod frame;
mod index;
mod log;
pub mod memory;
mod queue;
mod recover;
mod reserve;
mod segment;
mod watermark;
mod writer;
mod writer_waiter;

pub use error::{DiskFailure, LogError};
pub use files::{FileSystem, OsFiles, StorageFile};
pub use frame::GroupId;
pub use index::{GroupState, LogPosition};
pub use log::{LogChange, LogConfig, LogRecord, LogStats, SpaceShortageGuard, SyncUrgency, WriteAheadLog};
pub use writer_waiter::SyncLatency;
