//! What a caller of the archive can do about a failure.

use std::io;

use store_mvcc::Revision;

use crate::{Point, Window};

/// Messages are fit for the tenant; paths and the like are in the `source`.
#[derive(Debug, thiserror::Error)]
pub enum ArchiveError {
    #[error("{asked} is not in the backup, which contains {}", listed(held))]
    UnknownPoint { asked: Point, held: Vec<Window> },
    #[error("the backup is encrypted with a key that this fleet does not have")]
    ForeignKey(#[source] io::Error),
    #[error("the key service is unavailable or rejects the backup key")]
    KeyService(#[source] io::Error),
    /// Points that do not need this object are not affected.
    #[error("the backup is damaged: its object {object} {problem}")]
    Damaged { object: String, problem: &'static str },
    #[error("backup object {object} is in format {found}, which this version cannot read")]
    Format { object: String, found: u8 },
    #[error("the backup store is unreachable")]
    Unreachable(#[source] io::Error),
    #[error("the backup store is full")]
    Full(#[source] io::Error),
    /// Try again.
    #[error("another replica wrote to the backup at the same time")]
    Raced,
    /// The replica lags, or its group lost revisions; see [`crate::Backlog::confirm_rewind`].
    #[error("the backup is at revision {0}, ahead of this replica")]
    Ahead(Revision),
}

impl ArchiveError {
    /// Whether the same call may succeed later without anybody repairing the archive.
    pub fn is_transient(&self) -> bool {
        match self {
            Self::UnknownPoint { .. } | Self::ForeignKey(_) | Self::Damaged { .. } | Self::Format { .. } => {
                false
            }
            Self::KeyService(_) | Self::Unreachable(_) | Self::Full(_) | Self::Raced | Self::Ahead(_) => true,
        }
    }

    pub(crate) fn of_store(error: io::Error) -> ArchiveError {
        match error.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => ArchiveError::Full(error),
            io::ErrorKind::WouldBlock => ArchiveError::Raced,
            _ => ArchiveError::Unreachable(error),
        }
    }

    pub(crate) fn damaged(object: &str, problem: &'static str) -> ArchiveError {
        ArchiveError::Damaged { object: object.to_owned(), problem }
    }
}

/// Windows that a message spells out, the newest ones; it has to stay a line or two.
const LISTED: usize = 3;

fn listed(windows: &[Window]) -> String {
    let earlier = windows.len().saturating_sub(LISTED);
    let newest = windows[earlier..].iter().map(Window::to_string).collect::<Vec<_>>().join(" and ");
    match earlier {
        _ if windows.is_empty() => "no data of this cluster".to_owned(),
        0 => newest,
        _ => format!("{newest}, and {earlier} earlier windows"),
    }
}
