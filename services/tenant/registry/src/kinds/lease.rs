//! The strategy of Leases, which are used for heartbeats and leader election.
//!
//! Upstream: `pkg/registry/coordination/lease/strategy.go` and
//! `pkg/apis/coordination/validation/validation.go`.

use api_copy::{declared_lease, is_declared};
use api_machinery::{Document, Status};
use store_mvcc::{KeyPrecondition, StoreKey, WriteOp};

use crate::registry::stored_value;
use crate::strategy::{Strategy, WriteContext};
use crate::validation::cursor::{ErrorList, FieldCursor};

/// The internal collection that has each Lease of a manifest, without its holder. Leases are not backed up, because their
/// renewals would keep an idle cluster's backup busy. These records are, and a copy creates the Leases from them.
pub const DECLARED_LEASES: &str = "_leases";

pub(crate) struct LeaseStrategy;

impl Strategy for LeaseStrategy {
    fn allow_create_on_update(&self) -> bool {
        true
    }
    fn allow_unconditional_update(&self) -> bool {
        false
    }
    fn allow_unqualified_finalizers(&self) -> bool {
        true
    }
    fn prepare_for_create(&self, _write_ctx: &WriteContext<'_>, new: &mut Document) {
        drop_coordination(new);
    }
    fn prepare_for_update(&self, _write_ctx: &WriteContext<'_>, new: &mut Document, _old: &Document) {
        drop_coordination(new);
    }
    fn allocate(
        &self,
        write_ctx: &WriteContext<'_>,
        new: Option<&mut Document>,
        old: Option<&Document>,
    ) -> Result<Vec<WriteOp>, Status> {
        // The update that removes the last finalizer calls this again, to delete the record.
        if new.as_deref().is_some_and(Document::is_deleting) {
            return Ok(Vec::new());
        }

        let declared = new.as_deref().and_then(declared_lease);
        let Some(lease) = declared.as_ref().or(old.filter(|old| is_declared(old))) else {
            return Ok(Vec::new());
        };

        // The Lease's own precondition orders these writes.
        let key = StoreKey::new(DECLARED_LEASES, format!("{}/{}", lease.namespace(), lease.name()));
        let expect = KeyPrecondition::Any;
        let recorded = write_ctx.space.get(&key);
        let op = match declared.as_ref().map(stored_value) {
            value if value.as_ref() == recorded.as_ref().map(|entry| &entry.value) => return Ok(Vec::new()),
            Some(value) => WriteOp::Put { key, value, expect, expires_at_ms: None, shared: false },
            None => WriteOp::Delete { key, expect },
        };
        Ok(vec![op])
    }
    fn validate(&self, new: &Document) -> ErrorList {
        let mut errors = ErrorList::new();
        let spec = FieldCursor::top(new, "spec");
        spec.get("leaseDurationSeconds").check_positive(&mut errors);
        spec.get("leaseTransitions").check_non_negative(&mut errors);
        errors
    }
}

/// Drops the fields of coordinated leader election, whose feature gate is off by default upstream.
fn drop_coordination(new: &mut Document) {
    for path in ["spec.strategy", "spec.preferredHolder"] {
        new.remove(path);
    }
}
