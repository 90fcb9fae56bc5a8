//! The strategy of CertificateSigningRequests. The spec is immutable and records the requesting user.
//!
//! Approvers write `approval` and signers write `status`, so each subresource may change only its own fields.
//!
//! Upstream: `pkg/registry/certificates/certificates/strategy.go` and
//! `pkg/apis/certificates/validation/validation.go`.

use std::collections::{HashMap, HashSet};

use api_machinery::{Document, FieldPath};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Map, Value};
use tenant_client::UserInfo;
use x509_parser::pem::Pem;
use x509_parser::prelude::{FromDer, X509Certificate, X509CertificationRequest};

use crate::strategy::{NameRule, Strategy, WriteContext};
use crate::validation::cursor::{ErrorList, FieldCursor};
use crate::validation::names;

pub(crate) struct CsrStrategy;

const USAGES: [&str; 23] = [
    "any",
    "cert sign",
    "client auth",
    "code signing",
    "content commitment",
    "crl sign",
    "data encipherment",
    "decipher only",
    "digital signature",
    "email protection",
    "encipher only",
    "ipsec end system",
    "ipsec tunnel",
    "ipsec user",
    "key agreement",
    "key encipherment",
    "microsoft sgc",
    "netscape sgc",
    "ocsp signing",
    "s/mime",
    "server auth",
    "signing",
    "timestamping",
];

/// Conditions whose status must be `True`. The first two are set through `approval`.
const TRUE_ONLY_CONDITIONS: [&str; 3] = ["Approved", "Denied", "Failed"];
const APPROVAL_CONDITIONS: [&str; 2] = ["Approved", "Denied"];

impl Strategy for CsrStrategy {
    fn name_rule(&self) -> NameRule {
        NameRule::PathSegment
    }
    fn prepare_for_create(&self, write_ctx: &WriteContext<'_>, new: &mut Document) {
        // The requester is the authenticated user, regardless of the body.
        let user = write_ctx.user;
        let spec = new.object_mut("spec");
        spec.insert("username".to_owned(), user.name.as_str().into());
        for name in ["uid", "groups", "extra"] {
            spec.remove(name);
        }
        if !user.uid.is_empty() {
            spec.insert("uid".to_owned(), user.uid.as_str().into());
        }
        if !user.groups.is_empty() {
            spec.insert("groups".to_owned(), Value::from(user.groups.clone()));
        }
        if !user.extra.is_empty() {
            let extra: Map<String, Value> =
                user.extra.iter().map(|(key, values)| (key.clone(), Value::from(values.clone()))).collect();
            spec.insert("extra".to_owned(), extra.into());
        }
        new.set("status", Map::new());
    }
    fn prepare_for_update(&self, _write_ctx: &WriteContext<'_>, new: &mut Document, old: &Document) {
        if let Some(spec) = old.spec() {
            new.set("spec", spec.clone());
        }
    }
    fn prepare_for_status_update(&self, write_ctx: &WriteContext<'_>, new: &mut Document, old: &Document) {
        // Restore the stored approval conditions. If their number changed, leave them for validation to
        // reject.
        for kind in APPROVAL_CONDITIONS {
            let old_conditions = conditions(old, kind);
            if old_conditions.len() != conditions(new, kind).len() {
                continue;
            }
            if let Some(Value::Array(new_conditions)) = new.get_mut("status.conditions") {
                let of_kind = new_conditions.iter_mut().filter(|condition| condition["type"] == kind);
                for (condition, old_condition) in of_kind.zip(old_conditions) {
                    *condition = old_condition.clone();
                }
            }
        }
        stamp_conditions(new, old, write_ctx.now);
    }
    fn validate(&self, new: &Document) -> ErrorList {
        validate_csr(new, None)
    }
    fn validate_update(&self, new: &Document, old: &Document) -> ErrorList {
        validate_csr(new, Some(old))
    }
    fn validate_status_update(&self, new: &Document, old: &Document) -> ErrorList {
        let mut errors = validate_csr(new, Some(old));
        errors.extend(forbid_condition_removal(new, old));
        for kind in APPROVAL_CONDITIONS {
            let new_conditions = conditions(new, kind);
            let previous = conditions(old, kind);
            let field = FieldPath::new("status.conditions");
            if new_conditions.len() > previous.len() {
                errors.push(field.forbidden(format!("updates may not add a condition of type {kind:?}")));
            }
        }
        let previous = certificate(old);
        let certificate = certificate(new);
        if !previous.is_empty() && certificate.value != previous.value {
            errors.push(certificate.field.forbidden("updates may not modify existing certificate content"));
        }
        errors
    }
    fn selectable_fields(&self) -> &'static [&'static str] {
        &["spec.signerName"]
    }
}

/// Runs the checks that apply to every write. An unchanged certificate is not validated again.
fn validate_csr(new: &Document, old: Option<&Document>) -> ErrorList {
    let spec = FieldCursor::top(new, "spec");
    let mut errors = ErrorList::new();
    let request = spec.get("request");
    if let Err(detail) = check_request(request.text()) {
        errors.push(request.invalid(detail));
    }

    let usages = spec.get("usages");
    if usages.is_empty() {
        errors.push(usages.required(""));
    }
    for usage in usages.items() {
        usage.check_one_of(&mut errors, &USAGES);
    }
    let mut seen = HashSet::new();
    errors.extend(usages.items().filter(|usage| !seen.insert(usage.text())).map(|usage| usage.duplicate()));

    let signer = spec.get("signerName");
    if signer.text() == "kubernetes.io/legacy-unknown" {
        errors.push(signer.invalid("the legacy signerName is not allowed via this API version"));
    } else {
        check_signer(&signer, &mut errors);
    }

    let seconds = spec.get("expirationSeconds");
    if seconds.int().is_some_and(|seconds| seconds < 600) {
        errors.push(seconds.invalid("may not specify a duration less than 600 seconds (10 minutes)"));
    }

    check_conditions(new, &mut errors);
    let certificate = certificate(new);
    let is_new = old.is_none_or(|old| self::certificate(old).value != certificate.value);
    if let Err(detail) = check_certificate(certificate.text())
        && is_new
    {
        errors.push(certificate.field.invalid("<certificate data>", detail));
    }
    errors
}

fn certificate(document: &Document) -> FieldCursor<'_> {
    FieldCursor::top(document, "status").get("certificate")
}

fn conditions<'a>(document: &'a Document, kind: &str) -> Vec<&'a Value> {
    document.get_array("status.conditions").iter().filter(|condition| condition["type"] == kind).collect()
}

/// Checks that the PEM request is valid and signed with its own key.
fn check_request(encoded: &str) -> Result<(), String> {
    const BLOCK: &str = "PEM block type must be CERTIFICATE REQUEST";
    let text = STANDARD.decode(encoded).map_err(|_| BLOCK.to_owned())?;
    let block = Pem::iter_from_buffer(&text).next().and_then(Result::ok);
    let block = block.filter(|block| block.label == "CERTIFICATE REQUEST").ok_or(BLOCK)?;
    let (rest, request) = X509CertificationRequest::from_der(&block.contents)
        .map_err(|_| "asn1: structure error: tags don't match".to_owned())?;
    if !rest.is_empty() {
        return Err("asn1: syntax error: trailing data".to_owned());
    }
    if !base_net::csr::has_valid_signature(&request) {
        return Err(
            "x509: signature does not match the request's own key, or its algorithm is not supported"
                .to_owned(),
        );
    }
    Ok(())
}

fn check_certificate(encoded: &str) -> Result<(), String> {
    if encoded.is_empty() {
        return Ok(());
    }
    let text = STANDARD.decode(encoded).unwrap_or_default();
    let mut blocks = 0;
    for block in Pem::iter_from_buffer(&text).map_while(Result::ok) {
        if block.label != "CERTIFICATE" {
            return Err(format!("only CERTIFICATE PEM blocks are allowed, found {:?}", block.label));
        }
        if block.contents.is_empty() {
            return Err("found CERTIFICATE PEM block containing 0 certificates".to_owned());
        }
        X509Certificate::from_der(&block.contents).map_err(|_| "x509: malformed certificate".to_owned())?;
        blocks += 1;
    }
    if blocks == 0 { Err("must contain at least one CERTIFICATE PEM block".to_owned()) } else { Ok(()) }
}

/// Validates a signer name of the form `domain/path`. Both parts consist of dot-separated labels.
pub(super) fn check_signer(signer: &FieldCursor<'_>, errors: &mut ErrorList) {
    const MAX_BYTES: usize = 253 + 1 + 253 + 1 + 63;
    if !signer.require(errors) {
        return;
    }

    let halves = signer.text().split_once('/').filter(|(_, path)| !path.contains('/'));
    let Some((domain, path)) = halves else {
        errors.push(
            signer.invalid("must be a fully qualified domain and path of the form 'example.com/signer-name'"),
        );
        return;
    };
    if domain.len() > 253 {
        errors.push(signer.field.too_long(253));
    }

    let mut validate_labels = |part: &str, check: fn(&str) -> names::Violations| {
        // Report only the first invalid label.
        let first_invalid =
            part.split('.').map(|label| (label, check(label))).find(|(_, detail)| !detail.is_empty());
        for (label, detail) in first_invalid
            .into_iter()
            .flat_map(|(label, violations)| violations.into_iter().map(move |detail| (label, detail)))
        {
            errors.push(signer.field.invalid(part, format!("validating label {label:?}: {detail}")));
        }
    };
    validate_labels(domain, names::dns_label);
    validate_labels(path, names::dns_subdomain);

    if !domain.contains('.') {
        let detail = "should be a domain with at least two segments separated by dots";
        errors.push(signer.field.invalid(domain, detail));
    }
    if signer.text().len() > MAX_BYTES {
        errors.push(signer.field.too_long(MAX_BYTES));
    }
}

fn check_conditions(new: &Document, errors: &mut ErrorList) {
    let condition_list = FieldCursor::top(new, "status").get("conditions");
    let mut seen = HashSet::new();
    let mut decision = None;
    for condition in condition_list.items() {
        let kind = condition.get("type");
        let status = condition.get("status");
        kind.require(errors);
        let supported: &[&str] = if TRUE_ONLY_CONDITIONS.contains(&kind.text()) {
            &["True"]
        } else {
            &["False", "True", "Unknown"]
        };
        status.must_be_one_of(errors, supported);
        if APPROVAL_CONDITIONS.contains(&kind.text()) {
            if decision.is_some_and(|other| other != kind.text()) {
                let detail = "Approved and Denied conditions are mutually exclusive";
                errors.push(condition_list.field.invalid(kind.text(), detail));
            }
            decision = Some(kind.text());
        }
        if !seen.insert(kind.text()) {
            errors.push(kind.duplicate());
        }
    }
}

/// Sets the times of conditions that changed.
pub(crate) fn stamp_conditions(new: &mut Document, old: &Document, now: jiff::Timestamp) {
    let mut old_transition_times = HashMap::new();
    for condition in old.get_array("status.conditions") {
        if let Some(transition_time) = condition.get("lastTransitionTime") {
            old_transition_times
                .entry((condition.get("type"), condition.get("status")))
                .or_insert(transition_time);
        }
    }
    let Some(Value::Array(conditions)) = new.get_mut("status.conditions") else { return };
    for condition in conditions.iter_mut().filter_map(Value::as_object_mut) {
        let transition_time =
            old_transition_times.get(&(condition.get("type"), condition.get("status"))).copied().cloned();
        let now = Value::from(base_clock::rfc3339(now));
        if !condition.contains_key("lastUpdateTime") {
            condition.insert("lastUpdateTime".to_owned(), now.clone());
        }
        if !condition.contains_key("lastTransitionTime") {
            condition.insert("lastTransitionTime".to_owned(), transition_time.unwrap_or(now));
        }
    }
}

/// Adds the origins of the approver's credentials to those of the requester, so that the certificate ends with the
/// access of either. Other signers are exempt, so that nodes keep working.
pub(crate) fn record_approver(new: &mut Document, old: &Document, approver: &UserInfo) {
    let is_approval = conditions(old, "Approved").is_empty() && !conditions(new, "Approved").is_empty();
    if !is_approval || new.get_str("spec.signerName") != Some("kubernetes.io/kube-apiserver-client") {
        return;
    }
    for origin in approver.origins().iter().map(|origin| Value::from(origin.as_str())) {
        let recorded =
            new.object_mut("spec.extra").entry(UserInfo::ORIGIN_KEY).or_insert(Value::Array(Vec::new()));
        if let Value::Array(recorded) = recorded
            && !recorded.contains(&origin)
        {
            recorded.push(origin);
        }
    }
}

/// Validates an update through `approval`. An approval or denial cannot be removed.
pub(crate) fn validate_approval(new: &Document, old: &Document) -> ErrorList {
    let mut errors = validate_csr(new, Some(old));
    errors.extend(forbid_condition_removal(new, old));
    errors
}

fn forbid_condition_removal(new: &Document, old: &Document) -> ErrorList {
    let removed = TRUE_ONLY_CONDITIONS
        .into_iter()
        .filter(|kind| conditions(old, kind).len() > conditions(new, kind).len());
    let field = FieldPath::new("status.conditions");
    removed
        .map(|kind| field.forbidden(format!("updates may not remove a condition of type {kind:?}")))
        .collect()
}
