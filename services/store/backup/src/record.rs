//! The record format shared by snapshots and logs, and the digest that ties a log to a state.

use std::sync::Arc;

use store_mvcc::{
    DecodeError, EntryMark, EventKind, MemoSlot, Revision, StoreEvent, StoreKey, StoredEntry, StoredValue,
    WireReader, WireWriter,
};

use crate::TimedRevision;

const DELETE: u8 = 0;
const PUT: u8 = 1;
const PUT_SHARED: u8 = 2;

/// The entry stored under `key` from `at` on. `None` is a deletion.
pub(crate) struct BackupRecord {
    pub(crate) at: TimedRevision,
    pub(crate) key: StoreKey,
    pub(crate) entry: Option<Arc<StoredEntry>>,
}

pub(crate) fn encode(at: TimedRevision, key: &StoreKey, entry: Option<&Arc<StoredEntry>>) -> Vec<u8> {
    let mut writer = WireWriter::with_capacity(128 + entry.map_or(0, |entry| entry.value.len()));
    at.write(&mut writer);
    writer.bytes(key.collection.as_bytes());
    writer.bytes(key.name.as_bytes());
    match entry {
        None => writer.byte(DELETE),
        Some(entry) => {
            writer.byte(if entry.shared { PUT_SHARED } else { PUT });
            writer.varint(entry.created.0);
            writer.optional_signed(entry.expires_at_ms);
            writer.bytes(&entry.value.stamp);
            writer.bytes(&entry.value.body);
        }
    }
    writer.finish()
}

pub(crate) fn decode(reader: &mut WireReader<'_>) -> Result<BackupRecord, DecodeError> {
    let at = TimedRevision::read(reader)?;
    let key = StoreKey::new(reader.text()?, reader.text()?);
    let entry = match reader.byte()? {
        DELETE => None,
        tag @ (PUT | PUT_SHARED) => Some(Arc::new(StoredEntry {
            key: key.clone(),
            created: Revision(reader.varint()?),
            modified: at.revision,
            expires_at_ms: reader.optional_signed()?,
            value: StoredValue { stamp: reader.bytes()?, body: reader.bytes()? },
            shared: tag == PUT_SHARED,
            memo: MemoSlot::default(),
            mark: EntryMark::default(),
            field_hash: Default::default(),
        })),
        _ => return Err(reader.invalid("record")),
    };
    Ok(BackupRecord { at, key, entry })
}

/// Returns the entries stored under the event's key before and after the event.
pub(crate) fn before_and_after(event: &StoreEvent) -> (Option<&Arc<StoredEntry>>, Option<&Arc<StoredEntry>>) {
    match event.kind {
        EventKind::Put => (event.previous.as_ref(), Some(&event.entry)),
        EventKind::Delete => (Some(&event.entry), None),
    }
}

/// Returns the sum of the entries' checksums. Because it is a sum, a change can update it without reading
/// other entries. It distinguishes two histories with the same revisions. It does not protect against
/// forgery; authenticated encryption does.
pub(crate) fn digest<'a>(entries: impl IntoIterator<Item = &'a Arc<StoredEntry>>) -> u64 {
    let checksum = |entry: &Arc<StoredEntry>| {
        let mut hasher = crc32fast::Hasher::new();
        hasher.update(entry.key.collection.as_bytes());
        hasher.update(entry.key.name.as_bytes());
        hasher.update(&entry.modified.0.to_le_bytes());
        hasher.update(&entry.value.stamp);
        hasher.update(&entry.value.body);
        u64::from(hasher.finalize())
    };
    entries.into_iter().map(checksum).fold(0, u64::wrapping_add)
}

/// Returns the amount that `event` adds to the digest.
pub(crate) fn digest_change(event: &StoreEvent) -> u64 {
    let (before, after) = before_and_after(event);
    digest(after).wrapping_sub(digest(before))
}
