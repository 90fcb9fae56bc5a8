//! The object store interface that backups need. It requires no more than S3 and similar services offer.

use std::{fmt, io};

use base_ids::ClusterId;

/// Any cell of a shard can write to its store, and must not exhaust a reader's memory that way. A real object has up to
/// about 8 MiB, and the largest backup about 300,000 objects.
pub(crate) const MAX_OBJECT_BYTES: u64 = 64 << 20;
pub(crate) const MAX_LISTED_OBJECTS: usize = 1 << 20;

/// The precondition of a put on the current content of the object.
#[derive(Clone, Copy, Debug)]
pub enum PutCondition<'a> {
    Any,
    /// `If-None-Match: *`
    Absent,
    /// `If-Match`, expressed as the content that was read or written.
    Matches(&'a [u8]),
}

/// Stores named objects under one prefix per tenant. All calls block.
///
/// # Errors
/// A full store fails with [`io::ErrorKind::StorageFull`]. An unreachable store must fail, and must never
/// report that an object is absent.
pub trait ObjectStore: fmt::Debug + Send + Sync {
    /// Returns the content of an object, or `None` if it does not exist. An object of an impossible size is
    /// returned as empty, and so counts as damaged.
    fn get(&self, tenant: ClusterId, name: &str) -> io::Result<Option<Vec<u8>>>;
    /// Writes an object atomically. The write is durable when the call returns. Returns false if `condition`
    /// did not hold.
    fn put(
        &self,
        tenant: ClusterId,
        name: &str,
        bytes: &[u8],
        condition: PutCondition<'_>,
    ) -> io::Result<bool>;
    /// Returns the names of a tenant's objects, in any order.
    fn list(&self, tenant: ClusterId) -> io::Result<Vec<String>>;
    /// Deletes an object. Succeeds if the object does not exist.
    fn delete(&self, tenant: ClusterId, name: &str) -> io::Result<()>;
    /// Deletes all of a tenant's objects. The object named by `secret_name` is erased first, as thoroughly as
    /// the store allows.
    fn destroy(&self, tenant: ClusterId, secret_name: &str) -> io::Result<()>;
}
