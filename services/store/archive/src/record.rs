//! The one record that snapshots and logs are made of, and the digest that ties a log to a state.

use std::sync::Arc;

use store_mvcc::{DecodeError, Entry, Event, EventKind, Key, Mark, Memo, Reader, Revision, Value, Writer};

use crate::Moment;

const DELETE: u8 = 0;
const PUT: u8 = 1;
const PUT_SHARED: u8 = 2;

/// What is under `key` from `at` on.
pub(crate) struct Record {
    pub(crate) at: Moment,
    pub(crate) key: Key,
    pub(crate) entry: Option<Arc<Entry>>,
}

pub(crate) fn encode(at: Moment, key: &Key, entry: Option<&Arc<Entry>>) -> Vec<u8> {
    let mut to = Writer::with_capacity(128 + entry.map_or(0, |entry| entry.value.len()));
    at.write(&mut to);
    to.bytes(key.collection.as_bytes());
    to.bytes(key.name.as_bytes());
    match entry {
        None => to.byte(DELETE),
        Some(entry) => {
            to.byte(if entry.shared { PUT_SHARED } else { PUT });
            to.number(entry.created.0);
            to.optional_signed(entry.expires_at_ms);
            to.bytes(&entry.value.stamp);
            to.bytes(&entry.value.body);
        }
    }
    to.finish()
}

pub(crate) fn decode(from: &mut Reader<'_>) -> Result<Record, DecodeError> {
    let at = Moment::read(from)?;
    let key = Key::new(from.text()?, from.text()?);
    let entry = match from.byte()? {
        DELETE => None,
        tag @ (PUT | PUT_SHARED) => Some(Arc::new(Entry {
            key: key.clone(),
            created: Revision(from.number()?),
            modified: at.revision,
            expires_at_ms: from.optional_signed()?,
            value: Value { stamp: from.bytes()?, body: from.bytes()? },
            shared: tag == PUT_SHARED,
            memo: Memo::default(),
            mark: Mark::default(),
        })),
        _ => return Err(from.invalid("record")),
    };
    Ok(Record { at, key, entry })
}

/// What was under the event's key before it, and after it.
pub(crate) fn sides(event: &Event) -> (Option<&Arc<Entry>>, Option<&Arc<Entry>>) {
    match event.kind {
        EventKind::Put => (event.previous.as_ref(), Some(&event.entry)),
        EventKind::Delete => (Some(&event.entry), None),
    }
}

/// The sum of the entries' checksums, so that a change updates it without a look at the rest. It tells two
/// histories with the same revisions apart; against forgery there is the seal.
pub(crate) fn digest<'a>(entries: impl IntoIterator<Item = &'a Arc<Entry>>) -> u64 {
    let checksum = |entry: &Arc<Entry>| {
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

/// What `event` adds to the digest.
pub(crate) fn digest_change(event: &Event) -> u64 {
    let (before, after) = sides(event);
    digest(after).wrapping_sub(digest(before))
}
