//! `resource.k8s.io`: device classes, claims and their templates. Rules as in upstream's
//! `pkg/apis/resource/validation`, with the gates that are on in 1.36.
//!
//! What drivers say they have is in `slices`, what a claim was given in `allocation`.
//!
//! Not here: allocation itself, which is a scheduler's.

mod allocation;
mod slices;

use std::collections::HashSet;

use api_cel::Type;
use api_machinery::{Document, Field, Gvr};
use serde_json::{Map, Value};

pub(crate) use self::slices::Slices;
use super::csi::driver_name;
use super::pod_defaults::{items, text};
use crate::metadata;
use crate::strategy::{Generation, Moment, Strategy, Write};
use crate::validation::at::{At, Errors, few};
use crate::validation::{meta, names};

/// Requests in one claim and what it refers to them in, alternatives in one request, and so on.
const MAX_REQUESTS: usize = 32;
const MAX_ALTERNATIVES: usize = 8;
const MAX_SELECTORS: usize = 32;
const MAX_CONSTRAINTS: usize = 32;
const MAX_CONFIGS: usize = 32;
const MAX_PARAMETER_BYTES: usize = 10 << 10;
const MAX_EXPRESSION_BYTES: usize = 10 << 10;
const MAX_EXPRESSION_COST: u64 = 1_000_000;

const EFFECTS: [&str; 3] = ["NoExecute", "NoSchedule", "None"];
/// On a namespace whose claims may reach devices that others use.
const ADMIN_ACCESS: &str = "resource.kubernetes.io/admin-access";

pub(crate) struct Claims;

impl Strategy for Claims {
    fn returns_deleted(&self) -> bool {
        true
    }
    fn defaults(&self, new: &mut Document) {
        default_requests(new.get_mut("spec.devices"));
    }
    fn prepare_for_status_update(&self, _moment: &Moment<'_>, new: &mut Document, old: &Document) {
        metadata::keep_but_managers(new, old);
        allocation::forget_given_back(new, old);
    }
    fn validate(&self, new: &Document) -> Errors {
        let mut errors = Vec::new();
        check_claim(&At::top(new, "spec").get("devices"), &mut errors);
        errors
    }
    fn validate_update(&self, new: &Document, old: &Document) -> Errors {
        same_spec(new, old)
    }
    fn validate_status_update(&self, new: &Document, old: &Document) -> Errors {
        allocation::check(new, old)
    }
    fn validate_within(
        &self,
        moment: &Moment<'_>,
        new: &Document,
        old: Option<&Document>,
        write: Write,
    ) -> Errors {
        match (write, old) {
            (Write::Object, None) => admin_access(moment, new, &At::top(new, "spec").get("devices")),
            (Write::Status, Some(old)) => allocation::authorize(moment, new, old),
            _ => Vec::new(),
        }
    }
}

pub(crate) struct Templates;

impl Strategy for Templates {
    fn returns_deleted(&self) -> bool {
        true
    }
    fn defaults(&self, new: &mut Document) {
        default_requests(new.get_mut("spec.spec.devices"));
    }
    fn validate(&self, new: &Document) -> Errors {
        let mut errors = Vec::new();
        let metadata = At::top(new, "spec").get("metadata");
        let (annotations, labels) = (metadata.get("annotations"), metadata.get("labels"));
        errors.extend(meta::annotations(Some(annotations.value), &annotations.field));
        errors.extend(meta::labels(Some(labels.value), &labels.field));
        for (name, _) in metadata.value.as_object().into_iter().flatten() {
            if !matches!(name.as_str(), "annotations" | "labels") {
                errors.push(metadata.get(name).forbidden("cannot be set"));
            }
        }
        check_claim(&At::top(new, "spec").get("spec").get("devices"), &mut errors);
        errors
    }
    fn validate_update(&self, new: &Document, old: &Document) -> Errors {
        same_spec(new, old)
    }
    fn validate_within(
        &self,
        moment: &Moment<'_>,
        new: &Document,
        old: Option<&Document>,
        _write: Write,
    ) -> Errors {
        match old {
            None => admin_access(moment, new, &At::top(new, "spec").get("spec").get("devices")),
            Some(_) => Vec::new(),
        }
    }
}

pub(crate) struct Classes;

impl Strategy for Classes {
    fn returns_deleted(&self) -> bool {
        true
    }
    fn generation(&self) -> Generation {
        Generation::OnSpec
    }
    fn validate(&self, new: &Document) -> Errors {
        let mut errors = Vec::new();
        let spec = At::top(new, "spec");
        check_selectors(&spec.get("selectors"), &mut errors);
        for config in few(&spec.get("config"), MAX_CONFIGS, &mut errors) {
            check_opaque(&config.get("opaque"), &mut errors);
        }
        let resource = spec.get("extendedResourceName");
        if resource.is_set() && !is_extended_resource(resource.text()) {
            errors.push(resource.invalid("must be a valid extended resource name"));
        }
        errors
    }
}

fn same_spec(new: &Document, old: &Document) -> Errors {
    meta::immutable(new.0.get("spec"), old.0.get("spec"), &Field::new("spec")).into_iter().collect()
}

/// Of somebody's domain, and short enough for a quota to name it.
fn is_extended_resource(name: &str) -> bool {
    let is_native = !name.contains('/') || name.contains("kubernetes.io/");
    !is_native
        && !name.starts_with("requests.")
        && names::qualified_name(&format!("requests.{name}")).is_empty()
}

// ---- defaults ----

/// Exactly one device, unless the request says otherwise.
fn default_requests(devices: Option<&mut Value>) {
    let Some(Value::Object(devices)) = devices else { return };
    for request in items(devices.get_mut("requests")) {
        if let Some(Value::Object(exactly)) = request.get_mut("exactly") {
            default_count(exactly);
        }
        for alternative in items(request.get_mut("firstAvailable")) {
            default_count(alternative);
        }
    }
}

fn default_count(request: &mut Map<String, Value>) {
    text(request, "allocationMode", "ExactCount");
    let counts = request.get("allocationMode").and_then(Value::as_str) == Some("ExactCount");
    if counts && request.get("count").and_then(Value::as_i64).unwrap_or(0) == 0 {
        request.insert("count".to_owned(), 1.into());
    }
}

// ---- lists ----

/// [`few`], none of which has another's key.
fn distinct<'a>(
    list: &At<'a>,
    max: usize,
    key: impl Fn(&At<'a>) -> String,
    errors: &mut Errors,
    mut check: impl FnMut(&At<'a>, &mut Errors),
) {
    let all = few(list, max, errors);
    all.iter().for_each(|one| check(one, errors));
    let mut seen = HashSet::new();
    for one in &all {
        let key = key(one);
        if !seen.insert(key.clone()) {
            errors.push(one.field.duplicate(key));
        }
    }
}

fn name_of(at: &At<'_>) -> String {
    at.get("name").text().to_owned()
}

fn text_of(at: &At<'_>) -> String {
    at.text().to_owned()
}

fn label(at: &At<'_>, errors: &mut Errors) {
    at.reasons(errors, names::dns_label(at.text()));
}

/// Subdomains with slashes between them.
fn pool_name(at: &At<'_>, errors: &mut Errors) {
    if !at.require(errors) {
        return;
    }
    if at.text().len() > 253 {
        errors.push(at.field.too_long(253));
    }
    for part in at.text().split('/') {
        errors.extend(names::dns_subdomain(part).into_iter().map(|why| at.field.invalid(part, why)));
    }
}

// ---- claims ----

fn check_claim(devices: &At<'_>, errors: &mut Errors) {
    let known = RequestNames::of(devices);
    distinct(&devices.get("requests"), MAX_REQUESTS, name_of, errors, |request, errors| {
        check_request(request, errors);
    });
    for constraint in few(&devices.get("constraints"), MAX_CONSTRAINTS, errors) {
        known.check_all(&constraint.get("requests"), errors);
        let (same, different) = (constraint.get("matchAttribute"), constraint.get("distinctAttribute"));
        if same.is_set() {
            full_name(&same, errors);
        } else if different.is_set() {
            full_name(&different, errors);
        } else {
            errors.push(constraint.required(
                "exactly one of \"matchAttribute\" or \"distinctAttribute\" is required, but multiple fields are set",
            ));
        }
    }
    for config in few(&devices.get("config"), MAX_CONFIGS, errors) {
        known.check_all(&config.get("requests"), errors);
        check_opaque(&config.get("opaque"), errors);
    }
}

/// What a claim's other parts may call its requests: `request`, or `request/alternative`.
struct RequestNames<'a>(HashSet<(&'a str, &'a str)>);

impl<'a> RequestNames<'a> {
    fn of(devices: &At<'a>) -> RequestNames<'a> {
        let mut all = HashSet::new();
        for request in devices.get("requests").items() {
            let name = request.get("name").text();
            all.insert((name, ""));
            all.extend(request.get("firstAvailable").items().map(|one| (name, one.get("name").text())));
        }
        RequestNames(all)
    }
    fn check_all(&self, names: &At<'_>, errors: &mut Errors) {
        distinct(names, MAX_REQUESTS, text_of, errors, |name, errors| self.check(name, errors));
    }
    fn check(&self, name: &At<'_>, errors: &mut Errors) {
        const WHY: &str = "must be the name of a request in the claim or the name of a request and a subrequest separated by '/'";
        let (request, alternative) = name.text().split_once('/').unwrap_or((name.text(), ""));
        if alternative.contains('/') {
            errors.push(name.invalid(WHY));
            return;
        }
        for part in name.text().split('/') {
            errors.extend(names::dns_label(part).into_iter().map(|why| name.field.invalid(part, why)));
        }
        let is_whole = !name.text().ends_with('/');
        if !is_whole || !self.0.contains(&(request, alternative)) {
            errors.push(name.invalid(WHY));
        }
    }
}

fn check_request(request: &At<'_>, errors: &mut Errors) {
    label(&request.get("name"), errors);
    let (exactly, alternatives) = (request.get("exactly"), request.get("firstAvailable"));
    match (exactly.is_set(), !alternatives.is_empty()) {
        (false, false) => {
            errors.push(request.required("exactly one of `exactly` or `firstAvailable` is required"));
        }
        (true, true) => errors.push(request.field.invalid(
            Value::Null,
            "exactly one of `exactly` or `firstAvailable` is required, but multiple fields are set",
        )),
        (true, false) => check_wanted(&exactly, errors),
        (false, true) => distinct(&alternatives, MAX_ALTERNATIVES, name_of, errors, |one, errors| {
            label(&one.get("name"), errors);
            check_wanted(one, errors);
        }),
    }
}

fn check_wanted(request: &At<'_>, errors: &mut Errors) {
    let class = request.get("deviceClassName");
    if class.require(errors) {
        class.reasons(errors, names::dns_subdomain(class.text()));
    }
    check_selectors(&request.get("selectors"), errors);
    let (mode, count) = (request.get("allocationMode"), request.get("count"));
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
        let (key, operator) = (toleration.get("key"), toleration.get("operator"));
        let (value, effect) = (toleration.get("value"), toleration.get("effect"));
        if !key.is_empty() {
            key.reasons(errors, names::qualified_name(key.text()));
        }
        match operator.text() {
            "Exists" if !value.is_empty() => {
                errors.push(value.invalid("must be empty for operator `Exists`"));
            }
            "Exists" => {}
            "Equal" => value.reasons(errors, names::label_value(value.text())),
            _ => operator.must_be_one_of(errors, &["Equal", "Exists"]),
        }
        if !effect.is_empty() {
            effect.one_of(errors, &EFFECTS);
        }
    }
}

fn check_selectors(selectors: &At<'_>, errors: &mut Errors) {
    for selector in few(selectors, MAX_SELECTORS, errors) {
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
                let why = format!("compilation failed: {}", api_cel::render(&issues));
                errors.push(expression.field.invalid(expression.text(), why));
            }
            Ok(program) if !matches!(program.output(), Type::Bool | Type::Dyn) => {
                let why = format!("must evaluate to bool or the unknown type, not {}", program.output());
                errors.push(expression.field.invalid(expression.text(), why));
            }
            Ok(program) if program.cost().max > MAX_EXPRESSION_COST => {
                errors.push(expression.forbidden("too complex, exceeds cost limit"));
            }
            Ok(_) => {}
        }
    }
}

fn check_opaque(opaque: &At<'_>, errors: &mut Errors) {
    if !opaque.is_set() {
        errors.push(opaque.required(""));
        return;
    }
    driver_name(&opaque.get("driver"), errors);
    check_data(&opaque.get("parameters"), errors);
}

/// An object of whatever form its reader wants.
fn check_data(data: &At<'_>, errors: &mut Errors) {
    if !data.is_set() {
        errors.push(data.required(""));
    } else if data.value.to_string().len() > MAX_PARAMETER_BYTES {
        errors.push(data.field.too_long(MAX_PARAMETER_BYTES));
    } else if !data.value.is_object() {
        errors.push(data.field.invalid("<value omitted>", "must be a valid JSON object"));
    }
}

/// `domain/identifier`
fn full_name(at: &At<'_>, errors: &mut Errors) {
    qualified(at, at.text(), errors);
    if !at.text().contains('/') {
        errors.push(at.invalid("a fully qualified name must be a domain and a name separated by a slash"));
    }
}

/// `identifier`, of the driver's own domain, or `domain/identifier`.
fn qualified(at: &At<'_>, name: &str, errors: &mut Errors) {
    let mut identifier = |id: &str| {
        const WHY: &str = "a valid C identifier must start with alphabetic character or '_', followed by a string of alphanumeric characters or '_' (e.g. 'my_name',  or 'MY_NAME',  or 'MyName', regex used for validation is '[A-Za-z_][A-Za-z0-9_]*')";
        if id.len() > 32 {
            errors.push(at.field.too_long(32));
        }
        let word = |b: u8| b.is_ascii_alphanumeric() || b == b'_';
        let begins = id.bytes().next().is_some_and(|b| word(b) && !b.is_ascii_digit());
        if !begins || !id.bytes().all(word) {
            errors.push(at.field.invalid(id, WHY));
        }
    };
    match name.split('/').collect::<Vec<_>>()[..] {
        [id] => identifier(id),
        [domain, id] => {
            if id.is_empty() {
                errors.push(at.field.invalid("", "the name must not be empty"));
            } else {
                identifier(id);
            }
            if domain.is_empty() {
                errors.push(at.field.invalid("", "the domain must not be empty"));
            } else {
                driver_name(&At { value: &Value::from(domain), field: at.field.clone() }, errors);
            }
        }
        // More slashes than one pass upstream.
        _ => {}
    }
}

/// Who takes part in what others use must live in a namespace that says so.
fn admin_access(moment: &Moment<'_>, new: &Document, devices: &At<'_>) -> Errors {
    let wants = |request: &At<'_>| request.get("exactly").get("adminAccess").flag();
    let Some(at) = devices.get("requests").items().position(|request| wants(&request)) else {
        return Vec::new();
    };
    // Upstream's path is that of claims, also in templates.
    let field = Field::new("spec.devices.requests").index(at).child("adminAccess");
    admin_namespace(moment, new, &field)
}

fn admin_namespace(moment: &Moment<'_>, new: &Document, field: &Field) -> Errors {
    const NAMESPACES: Gvr = Gvr::core("namespaces");
    let namespace = moment.lookup.get(&NAMESPACES, None, new.namespace());
    let is_for_admins = namespace.is_some_and(|namespace| {
        namespace.header.labels.get(ADMIN_ACCESS).is_some_and(|value| value == "true")
    });
    if is_for_admins {
        return Vec::new();
    }
    let why = format!(
        "admin access to devices requires the `{ADMIN_ACCESS}: true` label on the containing namespace"
    );
    vec![field.forbidden(why)]
}
