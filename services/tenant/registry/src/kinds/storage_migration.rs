//! The strategy of StorageVersionMigrations (KEP-4192). The spec and the outcome are immutable.
//!
//! Upstream: `pkg/apis/storagemigration/validation/validation.go`.

use api_machinery::{Document, validation};

use crate::strategy::Strategy;
use crate::validation::conditions;
use crate::validation::cursor::{ErrorList, FieldCursor};

pub(crate) struct MigrationStrategy;

impl Strategy for MigrationStrategy {
    fn allow_unconditional_update(&self) -> bool {
        false
    }
    fn validate(&self, new: &Document) -> ErrorList {
        let mut errors = ErrorList::new();
        let target = FieldCursor::top(new, "spec").get("resource");
        let plural = target.get("resource");
        let group = target.get("group");
        if plural.is_empty() {
            errors.push(plural.required("resource is required to be set"));
        }

        for (name, reasons) in [
            (&plural, validation::dns_1035_label(plural.text())),
            (&group, validation::dns_subdomain(group.text())),
        ] {
            if !name.is_empty() && !reasons.is_empty() {
                errors.push(name.invalid(reasons.join(",")));
            }
        }
        errors
    }
    fn validate_update(&self, new: &Document, old: &Document) -> ErrorList {
        let mut errors = self.validate(new);
        FieldCursor::top(new, "spec").require_unchanged(&mut errors, &FieldCursor::top(old, "spec"));
        errors
    }
    fn validate_status_update(&self, new: &Document, old: &Document) -> ErrorList {
        let mut errors = ErrorList::new();
        let status = FieldCursor::top(new, "status");
        let revision = status.get("resourceVersion");
        let text = revision.text();
        if text.starts_with('0') || !text.bytes().all(|byte| byte.is_ascii_digit()) {
            errors.push(revision.invalid(format!("resource version is not well formed: {text:.64}")));
        }

        let list = status.get("conditions");
        conditions::validate(&list, &mut errors);
        let old_revision = FieldCursor::top(old, "status").get("resourceVersion");
        if old_revision.is_set() {
            revision.require_unchanged(&mut errors, &old_revision);
        }

        if conditions::is_true(new, "Succeeded") && conditions::is_true(new, "Failed") {
            errors.push(list.invalid("Both success and failed conditions cannot be true at the same time"));
        }
        for (kind, name) in [("Succeeded", "Success"), ("Failed", "Failed")] {
            if conditions::is_true(old, kind) && !conditions::is_true(new, kind) {
                errors.push(list.invalid(format!("{name} condition cannot be set to false once it is true")));
            }
        }
        errors
    }
}
