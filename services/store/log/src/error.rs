//! Errors of the write-ahead log.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use crate::frame::GroupId;

/// The location and cause of a failed write or fsync. It is permanent: the process must stop writing.
#[derive(Debug, thiserror::Error)]
#[error("{path} failed at offset {offset}; no write of that batch was acknowledged")]
pub struct DiskFailure {
    pub path: PathBuf,
    pub offset: u64,
    #[source]
    pub source: io::Error,
}

/// A failed operation on the write-ahead log.
#[derive(Debug, Clone, thiserror::Error)]
pub enum LogError {
    /// Another process has locked the directory. `holder` is the content of the lock file.
    #[error("{path} is in use by {holder}; stop it, or use a different directory for this process")]
    Locked { path: PathBuf, holder: String },
    #[error("failed to {operation} {path}")]
    Io {
        operation: &'static str,
        path: PathBuf,
        #[source]
        source: Arc<io::Error>,
    },
    /// A frame that was once synced is unreadable: the disk lost acknowledged data.
    #[error("{path} is damaged at offset {offset}: {reason}")]
    Corrupt { path: PathBuf, offset: u64, reason: String },
    /// The file has an unsupported format. It is intact and was not modified, so the version that wrote it
    /// can still read it.
    #[error(
        "{path} was written by another version of Roadstead, and only that version can read it: {detail}"
    )]
    Format { path: PathBuf, detail: String },
    /// One group's entries are incomplete; other groups are not affected.
    #[error("the log of group {group} is missing entry {index}")]
    MissingEntry { group: GroupId, index: u64 },
    #[error("group {group} expects entry {expected} next, not {given}")]
    UnexpectedIndex { group: GroupId, expected: u64, given: u64 },
    #[error("a record of {length} bytes exceeds the limit of {limit}")]
    TooLarge { length: usize, limit: usize },
    /// A write or fsync failed. It is never retried, and the owner of the log must stop.
    #[error("the log has failed")]
    Failed(#[source] Arc<DiskFailure>),
    #[error("the log is closed")]
    Closed,
}

impl LogError {
    pub(crate) fn io(operation: &'static str, path: impl Into<PathBuf>, source: io::Error) -> LogError {
        LogError::Io { operation, path: path.into(), source: Arc::new(source) }
    }

    /// Converts to an [`io::Error`], for interfaces that accept no other error type.
    pub fn into_io(self) -> io::Error {
        io::Error::other(self)
    }
}
