//! The strategy of validating and mutating webhook configurations.
//!
//! Admission policies, which share the rule and match condition checks, are in `policies`.
//!
//! Upstream: `pkg/apis/admissionregistration/{v1/defaults.go,validation/validation.go}`.

use std::collections::HashSet;

use api_machinery::Document;
use serde_json::{Value, json};
use tenant_admission::policy::{ExpressionChecker, ExpressionPurpose};

use super::pod_defaults::{default_string, objects_mut};
use crate::strategy::{GenerationPolicy, Strategy, WriteScope};
use crate::validation::cursor::{ErrorList, FieldCursor, items_up_to};
use crate::validation::{names, selector};

/// Upstream's limit on the match conditions of one webhook or policy.
const MAX_CONDITIONS: usize = 64;
/// Maximum number of webhooks in one configuration. This limit is not upstream's. It bounds the work of
/// compiling their conditions.
const MAX_WEBHOOKS: usize = 1000;

/// ValidatingWebhookConfiguration and MutatingWebhookConfiguration.
pub(crate) struct WebhookConfigStrategy {
    pub(crate) mutating: bool,
}

impl Strategy for WebhookConfigStrategy {
    fn allow_unconditional_update(&self) -> bool {
        false
    }
    fn allow_unqualified_finalizers(&self) -> bool {
        true
    }
    fn generation_policy(&self) -> GenerationPolicy {
        GenerationPolicy::OnContent
    }
    fn defaults(&self, new: &mut Document) {
        for webhook in objects_mut(new.0.get_mut("webhooks")) {
            default_string(webhook, "failurePolicy", "Fail");
            default_string(webhook, "matchPolicy", "Equivalent");
            for name in ["namespaceSelector", "objectSelector"] {
                webhook.entry(name).or_insert_with(|| json!({}));
            }
            webhook.entry("timeoutSeconds").or_insert_with(|| 10.into());
            if self.mutating {
                default_string(webhook, "reinvocationPolicy", "Never");
            }
            for rule in objects_mut(webhook.get_mut("rules")) {
                default_string(rule, "scope", "*");
            }
            if let Some(Value::Object(client)) = webhook.get_mut("clientConfig")
                && let Some(Value::Object(service)) = client.get_mut("service")
            {
                service.entry("port").or_insert_with(|| 443.into());
            }
        }
    }
    fn validate(&self, new: &Document) -> ErrorList {
        self.check(new, None)
    }
    fn validate_update(&self, new: &Document, old: &Document) -> ErrorList {
        self.check(new, Some(old))
    }
    fn warnings(&self, new: &Document, _old: Option<&Document>) -> Vec<String> {
        reserved_name_warnings(new)
    }
    fn try_validate_inline(
        &self,
        new: &Document,
        old: Option<&Document>,
        write: WriteScope,
        warnings: &mut Vec<String>,
    ) -> Option<ErrorList> {
        // Any other write compiles CEL expressions, which is slow.
        (write == WriteScope::Status).then(|| self.validate_write(new, old, write, warnings))
    }
}

impl WebhookConfigStrategy {
    fn check(&self, new: &Document, old: Option<&Document>) -> ErrorList {
        let mut errors = Vec::new();
        let mut seen = HashSet::new();
        // Stored match conditions stay valid, even if the compiler has become stricter.
        let conditions = |document: &Document| -> Vec<Value> {
            let hooks = document.get_array("webhooks").iter();
            hooks.map(|hook| hook.get("matchConditions").cloned().unwrap_or_default()).collect()
        };
        let unchanged = old.is_some_and(|old| conditions(old) == conditions(new));
        for webhook in items_up_to(&FieldCursor::top(new, "webhooks"), MAX_WEBHOOKS, &mut errors) {
            let name = webhook.get("name");
            fully_qualified(&name, &mut errors);
            for rule in webhook.get("rules").items() {
                match_rule(&rule, &mut errors);
            }
            webhook.get("failurePolicy").one_of(&mut errors, &["Fail", "Ignore"]);
            webhook.get("matchPolicy").one_of(&mut errors, &["Equivalent", "Exact"]);
            let effects = webhook.get("sideEffects");
            if effects.is_set() {
                effects.one_of(&mut errors, &["None", "NoneOnDryRun"]);
            } else {
                errors.push(effects.required("must specify one of None, NoneOnDryRun"));
            }
            let timeout = webhook.get("timeoutSeconds");
            if timeout.int().is_some_and(|seconds| !(1..=30).contains(&seconds)) {
                errors.push(timeout.invalid("the timeout value must be between 1 and 30 seconds"));
            }
            for name in ["namespaceSelector", "objectSelector"] {
                let at = webhook.get(name);
                errors.extend(selector::validate(Some(at.value), &at.field));
            }
            if self.mutating {
                webhook.get("reinvocationPolicy").one_of(&mut errors, &["IfNeeded", "Never"]);
            }
            let client = webhook.get("clientConfig");
            api_structural::validate_client_config(&client.field, client.value, &mut errors);
            if !unchanged {
                match_conditions(
                    &webhook.get("matchConditions"),
                    &ExpressionChecker::new(false),
                    &mut errors,
                );
            }
            review_versions(&webhook.get("admissionReviewVersions"), &mut errors);
            if !name.is_empty() && !seen.insert(name.text()) {
                errors.push(name.duplicate());
            }
        }
        errors
    }
}

fn fully_qualified(name: &FieldCursor<'_>, errors: &mut ErrorList) {
    if !name.require(errors) {
        return;
    }
    let reasons = names::dns_subdomain(name.text());
    if !reasons.is_empty() {
        errors.push(name.invalid(reasons.join(",")));
    } else if name.text().split('.').count() < 3 {
        errors.push(name.invalid("should be a domain with at least three segments separated by dots"));
    }
}

fn review_versions(versions: &FieldCursor<'_>, errors: &mut ErrorList) {
    if versions.is_empty() {
        errors.push(versions.required("must specify one of v1, v1beta1"));
        return;
    }
    let mut seen = HashSet::new();
    for version in versions.items() {
        if seen.insert(version.text()) {
            version.report_invalid(errors, names::dns_1035_label(version.text()));
        } else {
            errors.push(version.invalid("duplicate version"));
        }
    }
    if !seen.contains("v1") && !seen.contains("v1beta1") {
        errors.push(versions.invalid("must include at least one of v1, v1beta1"));
    }
}

/// Warns about names that upstream reserves for configurations loaded from files.
pub(super) fn reserved_name_warnings(new: &Document) -> Vec<String> {
    const FILES: &str = ".static.k8s.io";
    let warning = format!(
        "metadata.name: names ending with {FILES:?} are reserved for static manifest-based configurations and cannot be managed via the API"
    );
    if new.name().ends_with(FILES) { vec![warning] } else { Vec::new() }
}

/// Validates a `RuleWithOperations`.
pub(super) fn match_rule(rule: &FieldCursor<'_>, errors: &mut ErrorList) {
    let check_wildcard = |at: &FieldCursor<'_>, item_name: &str, errors: &mut ErrorList| {
        if at.len() > 1 && at.items().any(|one| one.text() == "*") {
            errors.push(at.invalid(format!("if '*' is present, must not specify other {item_name}")));
        }
    };
    let operations = rule.get("operations");
    operations.require(errors);
    check_wildcard(&operations, "operations", errors);
    for operation in operations.items() {
        operation.one_of(errors, &["*", "CONNECT", "CREATE", "DELETE", "UPDATE"]);
    }
    let (groups, versions) = (rule.get("apiGroups"), rule.get("apiVersions"));
    groups.require(errors);
    check_wildcard(&groups, "API groups", errors);
    versions.require(errors);
    check_wildcard(&versions, "API versions", errors);
    for version in versions.items() {
        version.require(errors);
    }
    resources(&rule.get("resources"), errors);
    rule.get("scope").one_of(errors, &["*", "Cluster", "Namespaced"]);
}

/// Validates a rule's resources. An entry may not be listed if a wildcard (`pods/*`, `*/scale`, `*` or `*/*`)
/// already covers it.
fn resources(at: &FieldCursor<'_>, errors: &mut ErrorList) {
    at.require(errors);
    let (mut whole, mut parts) = (HashSet::new(), HashSet::new());
    let (mut everything, mut all_plain, mut some_plain) = (false, false, false);
    for one in at.items() {
        let text = one.text();
        if !one.require(errors) {
            continue;
        }
        everything |= text == "*/*";
        all_plain |= text == "*";
        let Some((resource, part)) = text.split_once('/') else {
            some_plain = text != "*";
            continue;
        };
        if whole.contains(resource) {
            errors.push(one.invalid(format!("if '{resource}/*' is present, must not specify {text}")));
        }
        if parts.contains(part) {
            errors.push(one.invalid(format!("if '*/{part}' is present, must not specify {text}")));
        }
        if part == "*" {
            whole.insert(resource);
        }
        if resource == "*" {
            parts.insert(part);
        }
    }
    if at.len() > 1 && everything {
        errors.push(at.invalid("if '*/*' is present, must not specify other resources"));
    }
    if all_plain && some_plain {
        errors.push(at.invalid("if '*' is present, must not specify other resources without subresources"));
    }
}

/// Validates the `matchConditions` of a webhook or policy.
pub(super) fn match_conditions(at: &FieldCursor<'_>, checker: &ExpressionChecker, errors: &mut ErrorList) {
    let mut names = HashSet::new();
    for condition in items_up_to(at, MAX_CONDITIONS, errors) {
        let source = condition.get("expression");
        let trimmed = source.text().trim();
        if trimmed.is_empty() {
            errors.push(source.required(""));
        } else if let Err(detail) = checker.check(ExpressionPurpose::MatchCondition, trimmed) {
            errors.push(source.field.invalid(trimmed, detail));
        }
        let name = condition.get("name");
        if name.require(errors) {
            name.report_invalid(errors, names::qualified_name(name.text()));
            if !names.insert(name.text()) {
                errors.push(name.duplicate());
            }
        }
    }
}

/// Validates and compiles one required expression of a policy. Errors include surrounding whitespace only
/// where upstream's do.
pub(super) fn expression(
    at: &FieldCursor<'_>,
    checker: &ExpressionChecker,
    purpose: ExpressionPurpose,
    absent: &str,
    errors: &mut ErrorList,
) {
    let (whole, trimmed) = (at.text(), at.text().trim());
    let (source, shown) = match purpose {
        ExpressionPurpose::Configuration | ExpressionPurpose::JsonPatch => (trimmed, trimmed),
        ExpressionPurpose::Annotation => (trimmed, whole),
        _ => (whole, whole),
    };
    if trimmed.is_empty() {
        errors.push(at.required(absent));
    } else if let Err(detail) = checker.check(purpose, source) {
        errors.push(at.field.invalid(shown, detail));
    }
}
