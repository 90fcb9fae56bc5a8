//! What the archive asks of an object store: no more than S3 and its like offer.

use std::{fmt, io};

use base_ids::TenantId;

/// What must be under a name for a put to happen.
#[derive(Clone, Copy, Debug)]
pub enum Condition<'a> {
    Any,
    /// `If-None-Match: *`
    Absent,
    /// `If-Match`, by the content that was read.
    Is(&'a [u8]),
}

/// Named objects under a prefix per tenant. Calls block.
///
/// A store without room fails with [`io::ErrorKind::StorageFull`]. One that cannot be reached must fail, and
/// never answer that an object is absent.
pub trait ObjectStore: fmt::Debug + Send + Sync {
    fn get(&self, tenant: TenantId, name: &str) -> io::Result<Option<Vec<u8>>>;
    /// Atomic, and durable when it returns. False if `condition` did not hold.
    fn put(&self, tenant: TenantId, name: &str, bytes: &[u8], condition: Condition<'_>) -> io::Result<bool>;
    /// The names of a tenant's objects, in any order.
    fn list(&self, tenant: TenantId) -> io::Result<Vec<String>>;
    /// Succeeds when it is not there.
    fn delete(&self, tenant: TenantId, name: &str) -> io::Result<()>;
    /// Removes all of a tenant's objects; `secret` first, and as thoroughly as the store can.
    fn destroy(&self, tenant: TenantId, secret: &str) -> io::Result<()>;
}
