//! The strategies of DeviceClasses, ResourceClaims and ResourceClaimTemplates (`resource.k8s.io`), with the
//! feature gates that are enabled by default.
//!
//! ResourceSlices are in `slices`, and the status of a claim is in `allocation`.
//!
//! Not here: allocating devices, which a scheduler does.
//!
//! Upstream: `pkg/registry/resource/*/strategy.go` and `pkg/apis/resource/validation/validation.go`.

mod allocation;
mod slices;
mod taint_rules;

use std::collections::HashSet;

use api_cel::Type;
use api_machinery::{Document, FieldPath, Gvr};
use serde_json::{Map, Value};

pub(crate) use self::slices::ResourceSliceStrategy;
pub(crate) use self::taint_rules::DeviceTaintRuleStrategy;
use super::csi::validate_driver_name;
use super::pod_defaults::{default_string, objects_mut};
use crate::strategy::{GenerationPolicy, Strategy, WriteContext, WriteScope};
use crate::validation::cursor::{ErrorList, FieldCursor, items_up_to};
use crate::validation::{meta, names};

/// Upstream's size limits. `MAX_REQUESTS` limits both a claim's requests and the lists that refer to them.
const MAX_REQUESTS: usize = 32;
const MAX_ALTERNATIVES: usize = 8;
const MAX_SELECTORS: usize = 32;
const MAX_CONSTRAINTS: usize = 32;
const MAX_CONFIGS: usize = 32;
const MAX_PARAMETER_BYTES: usize = 10 << 10;
const MAX_EXPRESSION_BYTES: usize = 10 << 10;
const MAX_EXPRESSION_COST: u64 = 1_000_000;

const EFFECTS: [&str; 3] = ["NoExecute", "NoSchedule", "None"];
/// The namespace label that allows claims to request admin access to devices that are in use by others.
const ADMIN_ACCESS: &str = "resource.kubernetes.io/admin-access";

pub(crate) struct ResourceClaimStrategy;

impl Strategy for ResourceClaimStrategy {
    fn return_deleted_object(&self) -> bool {
        true
    }
    fn defaults(&self, new: &mut Document) {
        default_requests(new.get_mut("spec.devices"));
    }
    fn prepare_for_status_update(&self, _write_ctx: &WriteContext<'_>, new: &mut Document, old: &Document) {
        allocation::drop_deallocated_device_status(new, old);
    }
    fn validate(&self, new: &Document) -> ErrorList {
        let mut errors = ErrorList::new();
        check_claim(&FieldCursor::top(new, "spec").get("devices"), &mut errors);
        errors
    }
    fn validate_update(&self, new: &Document, old: &Document) -> ErrorList {
        validate_spec_unchanged(new, old)
    }
    fn validate_status_update(&self, new: &Document, old: &Document) -> ErrorList {
        allocation::validate_claim_status(new, old)
    }
    fn validate_in_context(
        &self,
        write_ctx: &WriteContext<'_>,
        new: &Document,
        old: Option<&Document>,
        write: WriteScope,
    ) -> ErrorList {
        match (write, old) {
            (WriteScope::Object, None) => {
                validate_admin_access(write_ctx, new, &FieldCursor::top(new, "spec").get("devices"))
            }
            (WriteScope::Status, Some(old)) => allocation::authorize(write_ctx, new, old),
            _ => ErrorList::new(),
        }
    }
}

pub(crate) struct ResourceClaimTemplateStrategy;

impl Strategy for ResourceClaimTemplateStrategy {
    fn return_deleted_object(&self) -> bool {
        true
    }
    fn defaults(&self, new: &mut Document) {
        default_requests(new.get_mut("spec.spec.devices"));
    }
    fn validate(&self, new: &Document) -> ErrorList {
        let mut errors = ErrorList::new();
        let metadata = FieldCursor::top(new, "spec").get("metadata");
        let annotations = metadata.get("annotations");
        let labels = metadata.get("labels");
        errors.extend(meta::validate_annotations(Some(annotations.value), &annotations.field));
        errors.extend(meta::validate_labels(Some(labels.value), &labels.field));
        for (name, _) in metadata.value.as_object().into_iter().flatten() {
            if !matches!(name.as_str(), "annotations" | "labels") {
                errors.push(metadata.get(name).forbidden("cannot be set"));
            }
        }
        check_claim(&FieldCursor::top(new, "spec").get("spec").get("devices"), &mut errors);
        errors
    }
    fn validate_update(&self, new: &Document, old: &Document) -> ErrorList {
        validate_spec_unchanged(new, old)
    }
    fn validate_in_context(
        &self,
        write_ctx: &WriteContext<'_>,
        new: &Document,
        old: Option<&Document>,
        _write: WriteScope,
    ) -> ErrorList {
        match old {
            None => validate_admin_access(
                write_ctx,
                new,
                &FieldCursor::top(new, "spec").get("spec").get("devices"),
            ),
            Some(_) => ErrorList::new(),
        }
    }
}

pub(crate) struct DeviceClassStrategy;

impl Strategy for DeviceClassStrategy {
    fn return_deleted_object(&self) -> bool {
        true
    }
    fn generation_policy(&self) -> GenerationPolicy {
        GenerationPolicy::OnSpec
    }
    fn validate(&self, new: &Document) -> ErrorList {
        let mut errors = ErrorList::new();
        let spec = FieldCursor::top(new, "spec");
        check_selectors(&spec.get("selectors"), &mut errors);
        for config in items_up_to(&spec.get("config"), MAX_CONFIGS, &mut errors) {
            check_opaque(&config.get("opaque"), &mut errors);
        }
        let resource = spec.get("extendedResourceName");
        if resource.is_set() && !is_extended_resource(resource.text()) {
            errors.push(resource.invalid("must be a valid extended resource name"));
        }
        errors
    }
}

fn validate_spec_unchanged(new: &Document, old: &Document) -> ErrorList {
    meta::check_immutable(new.0.get("spec"), old.0.get("spec"), &FieldPath::new("spec")).into_iter().collect()
}

/// Returns true if `name` has a non-Kubernetes domain and is still a valid name with the quota prefix
/// `requests.`.
fn is_extended_resource(name: &str) -> bool {
    let is_native = !name.contains('/') || name.contains("kubernetes.io/");
    !is_native
        && !name.starts_with("requests.")
        && names::qualified_name(&format!("requests.{name}")).is_empty()
}

// ---- defaults ----

/// Defaults each request to exactly one device.
fn default_requests(devices: Option<&mut Value>) {
    let Some(Value::Object(devices)) = devices else { return };
    for request in objects_mut(devices.get_mut("requests")) {
        if let Some(Value::Object(exactly)) = request.get_mut("exactly") {
            default_count(exactly);
        }
        for alternative in objects_mut(request.get_mut("firstAvailable")) {
            default_count(alternative);
        }
    }
}

fn default_count(request: &mut Map<String, Value>) {
    default_string(request, "allocationMode", "ExactCount");
    let is_exact_count = request.get("allocationMode").and_then(Value::as_str) == Some("ExactCount");
    if is_exact_count && request.get("count").and_then(Value::as_i64).unwrap_or(0) == 0 {
        request.insert("count".to_owned(), 1.into());
    }
}

// ---- lists ----

/// Validates a list with at most `max` items and unique keys, and runs `check` on each item.
fn validate_set<'a>(
    list: &FieldCursor<'a>,
    max: usize,
    key: impl Fn(&FieldCursor<'a>) -> String,
    errors: &mut ErrorList,
    mut check: impl FnMut(&FieldCursor<'a>, &mut ErrorList),
) {
    let items = items_up_to(list, max, errors);
    items.iter().for_each(|item| check(item, errors));
    let mut seen = HashSet::new();
    for item in &items {
        let key = key(item);
        if !seen.insert(key.clone()) {
            errors.push(item.field.duplicate(key));
        }
    }
}

fn name_of(cursor: &FieldCursor<'_>) -> String {
    cursor.get("name").text().to_owned()
}

fn text_of(cursor: &FieldCursor<'_>) -> String {
    cursor.text().to_owned()
}

fn validate_dns_label(cursor: &FieldCursor<'_>, errors: &mut ErrorList) {
    cursor.report_invalid(errors, names::dns_label(cursor.text()));
}

/// Validates a pool name: DNS subdomains separated by slashes.
fn validate_pool_name(cursor: &FieldCursor<'_>, errors: &mut ErrorList) {
    if !cursor.require(errors) {
        return;
    }
    if cursor.text().len() > 253 {
        errors.push(cursor.field.too_long(253));
    }
    for part in cursor.text().split('/') {
        errors
            .extend(names::dns_subdomain(part).into_iter().map(|detail| cursor.field.invalid(part, detail)));
    }
}

// ---- claims ----

fn check_claim(devices: &FieldCursor<'_>, errors: &mut ErrorList) {
    let request_names = RequestNames::from_devices(devices);
    validate_set(&devices.get("requests"), MAX_REQUESTS, name_of, errors, |request, errors| {
        check_request(request, errors);
    });
    for constraint in items_up_to(&devices.get("constraints"), MAX_CONSTRAINTS, errors) {
        request_names.check_all(&constraint.get("requests"), errors);
        let match_attribute = constraint.get("matchAttribute");
        let distinct_attribute = constraint.get("distinctAttribute");
        if match_attribute.is_set() {
            validate_fully_qualified_name(&match_attribute, errors);
        } else if distinct_attribute.is_set() {
            validate_fully_qualified_name(&distinct_attribute, errors);
        } else {
            errors.push(constraint.required(
                "exactly one of \"matchAttribute\" or \"distinctAttribute\" is required, but multiple fields are set",
            ));
        }
    }
    for config in items_up_to(&devices.get("config"), MAX_CONFIGS, errors) {
        request_names.check_all(&config.get("requests"), errors);
        check_opaque(&config.get("opaque"), errors);
    }
}

/// The names by which other parts of a claim may refer to its requests: `request` or `request/alternative`.
struct RequestNames<'a>(HashSet<(&'a str, &'a str)>);

impl<'a> RequestNames<'a> {
    fn from_devices(devices: &FieldCursor<'a>) -> RequestNames<'a> {
        let mut names = HashSet::new();
        for request in devices.get("requests").items() {
            let name = request.get("name").text();
            names.insert((name, ""));
            names.extend(
                request.get("firstAvailable").items().map(|subrequest| (name, subrequest.get("name").text())),
            );
        }
        RequestNames(names)
    }
    fn check_all(&self, names: &FieldCursor<'_>, errors: &mut ErrorList) {
        validate_set(names, MAX_REQUESTS, text_of, errors, |name, errors| self.check(name, errors));
    }
    fn check(&self, name: &FieldCursor<'_>, errors: &mut ErrorList) {
        const DETAIL: &str = "must be the name of a request in the claim or the name of a request and a subrequest separated by '/'";
        let (request, alternative) = name.text().split_once('/').unwrap_or((name.text(), ""));
        if alternative.contains('/') {
            errors.push(name.invalid(DETAIL));
            return;
        }
        for part in name.text().split('/') {
            errors.extend(names::dns_label(part).into_iter().map(|detail| name.field.invalid(part, detail)));
        }
        let is_complete = !name.text().ends_with('/');
        if !is_complete || !self.0.contains(&(request, alternative)) {
            errors.push(name.invalid(DETAIL));
        }
    }
}

fn check_request(request: &FieldCursor<'_>, errors: &mut ErrorList) {
    validate_dns_label(&request.get("name"), errors);
    let exactly = request.get("exactly");
    let alternatives = request.get("firstAvailable");
    match (exactly.is_set(), !alternatives.is_empty()) {
        (false, false) => {
            errors.push(request.required("exactly one of `exactly` or `firstAvailable` is required"));
        }
        (true, true) => errors.push(request.field.invalid(
            Value::Null,
            "exactly one of `exactly` or `firstAvailable` is required, but multiple fields are set",
        )),
        (true, false) => check_device_request(&exactly, errors),
        (false, true) => {
            validate_set(&alternatives, MAX_ALTERNATIVES, name_of, errors, |subrequest, errors| {
                validate_dns_label(&subrequest.get("name"), errors);
                check_device_request(subrequest, errors);
            })
        }
    }
}

fn check_device_request(request: &FieldCursor<'_>, errors: &mut ErrorList) {
    let class = request.get("deviceClassName");
    if class.require(errors) {
        class.report_invalid(errors, names::dns_subdomain(class.text()));
    }
    check_selectors(&request.get("selectors"), errors);

    let mode = request.get("allocationMode");
    let count = request.get("count");
    match mode.text() {
        "All" if count.int().unwrap_or(0) != 0 => {
            errors.push(count.invalid("must not be specified when allocationMode is 'All'"));
        }
        "ExactCount" if count.int().unwrap_or(0) <= 0 => {
            errors.push(count.invalid("must be greater than zero"));
        }
        "All" | "ExactCount" => {}
        _ => errors.push(mode.unsupported(&["All", "ExactCount"])),
    }

    for toleration in request.get("tolerations").items() {
        let key = toleration.get("key");
        let operator = toleration.get("operator");
        let value = toleration.get("value");
        let effect = toleration.get("effect");
        if !key.is_empty() {
            key.report_invalid(errors, names::qualified_name(key.text()));
        }
        match operator.text() {
            "Exists" if !value.is_empty() => {
                errors.push(value.invalid("must be empty for operator `Exists`"));
            }
            "Exists" => {}
            "Equal" => value.report_invalid(errors, names::label_value(value.text())),
            _ => operator.must_be_one_of(errors, &["Equal", "Exists"]),
        }
        if !effect.is_empty() {
            effect.check_one_of(errors, &EFFECTS);
        }
    }
}

fn check_selectors(selectors: &FieldCursor<'_>, errors: &mut ErrorList) {
    for selector in items_up_to(selectors, MAX_SELECTORS, errors) {
        let cel = selector.get("cel");
        if !cel.is_set() {
            errors.push(cel.required(""));
            continue;
        }

        let expression = cel.get("expression");
        if expression.text().len() > MAX_EXPRESSION_BYTES {
            errors.push(expression.field.too_long(MAX_EXPRESSION_BYTES));
            continue;
        }

        match api_cel::compile(&api_cel::device::ENV, expression.text()) {
            Err(issues) => {
                let detail = format!("compilation failed: {}", api_cel::join_issues(&issues));
                errors.push(expression.field.invalid(expression.text(), detail));
            }
            Ok(program) if !matches!(program.output(), Type::Bool | Type::Dyn) => {
                let detail = format!("must evaluate to bool or the unknown type, not {}", program.output());
                errors.push(expression.field.invalid(expression.text(), detail));
            }
            Ok(program) if program.cost().max > MAX_EXPRESSION_COST => {
                errors.push(expression.forbidden("too complex, exceeds cost limit"));
            }
            Ok(_) => {}
        }
    }
}

fn check_opaque(opaque: &FieldCursor<'_>, errors: &mut ErrorList) {
    if !opaque.is_set() {
        errors.push(opaque.required(""));
        return;
    }
    validate_driver_name(&opaque.get("driver"), errors);
    check_data(&opaque.get("parameters"), errors);
}

/// Validates opaque data: any JSON object within the size limit.
fn check_data(data: &FieldCursor<'_>, errors: &mut ErrorList) {
    if !data.is_set() {
        errors.push(data.required(""));
    } else if data.value.to_string().len() > MAX_PARAMETER_BYTES {
        errors.push(data.field.too_long(MAX_PARAMETER_BYTES));
    } else if !data.value.is_object() {
        errors.push(data.field.invalid("<value omitted>", "must be a valid JSON object"));
    }
}

/// Validates a fully qualified name: `domain/identifier`.
fn validate_fully_qualified_name(cursor: &FieldCursor<'_>, errors: &mut ErrorList) {
    check_qualified_name(cursor, cursor.text(), errors);
    if !cursor.text().contains('/') {
        errors
            .push(cursor.invalid("a fully qualified name must be a domain and a name separated by a slash"));
    }
}

/// Validates `domain/identifier`, or a plain `identifier` in the driver's own domain.
fn check_qualified_name(cursor: &FieldCursor<'_>, name: &str, errors: &mut ErrorList) {
    let mut check_identifier = |id: &str| {
        const DETAIL: &str = "a valid C identifier must start with alphabetic character or '_', followed by a string of alphanumeric characters or '_' (e.g. 'my_name',  or 'MY_NAME',  or 'MyName', regex used for validation is '[A-Za-z_][A-Za-z0-9_]*')";
        if id.len() > 32 {
            errors.push(cursor.field.too_long(32));
        }
        let is_identifier_byte = |b: u8| b.is_ascii_alphanumeric() || b == b'_';
        let has_valid_start = id.bytes().next().is_some_and(|b| is_identifier_byte(b) && !b.is_ascii_digit());
        if !has_valid_start || !id.bytes().all(is_identifier_byte) {
            errors.push(cursor.field.invalid(id, DETAIL));
        }
    };

    match name.split('/').collect::<Vec<_>>()[..] {
        [id] => check_identifier(id),
        [domain, id] => {
            if id.is_empty() {
                errors.push(cursor.field.invalid("", "the name must not be empty"));
            } else {
                check_identifier(id);
            }
            if domain.is_empty() {
                errors.push(cursor.field.invalid("", "the domain must not be empty"));
            } else {
                validate_driver_name(
                    &FieldCursor { value: &Value::from(domain), field: cursor.field.clone() },
                    errors,
                );
            }
        }
        // Upstream accepts names with more than one slash.
        _ => {}
    }
}

/// Checks that a claim that requests admin access is in a namespace labeled to allow it.
fn validate_admin_access(
    write_ctx: &WriteContext<'_>,
    new: &Document,
    devices: &FieldCursor<'_>,
) -> ErrorList {
    let requests_admin_access = |request: &FieldCursor<'_>| request.get("exactly").get("adminAccess").flag();
    let Some(index) = devices.get("requests").items().position(|request| requests_admin_access(&request))
    else {
        return ErrorList::new();
    };
    // Upstream uses the claim's field path for templates too.
    let field = FieldPath::new("spec.devices.requests").index(index).child("adminAccess");
    validate_admin_namespace(write_ctx, new, &field)
}

fn validate_admin_namespace(write_ctx: &WriteContext<'_>, new: &Document, field: &FieldPath) -> ErrorList {
    const NAMESPACES: Gvr = Gvr::core("namespaces");
    let namespace = write_ctx.lookup.get(&NAMESPACES, None, new.namespace());
    let is_for_admins = namespace.is_some_and(|namespace| {
        namespace.header.labels.get(ADMIN_ACCESS).is_some_and(|value| value == "true")
    });
    if is_for_admins {
        return ErrorList::new();
    }
    let detail = format!(
        "admin access to devices requires the `{ADMIN_ACCESS}: true` label on the containing namespace"
    );
    ErrorList::from(field.forbidden(detail))
}
