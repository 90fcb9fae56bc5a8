//! The strategy of Leases, which are used for heartbeats and leader election.
//!
//! Upstream: `pkg/registry/coordination/lease/strategy.go` and
//! `pkg/apis/coordination/validation/validation.go`.

use api_machinery::Document;

use crate::strategy::{Strategy, WriteContext};
use crate::validation::cursor::{ErrorList, FieldCursor};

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
