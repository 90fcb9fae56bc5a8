//! The strategy of PodCertificateRequests, and the validation of the volume source that causes them (KEP-4317).
//!
//! A kubelet creates a request. Its signer then writes the status once, to issue, deny or fail it.
//!
//! Not here: whether a node's request matches its pod, which NodeRestriction checks.
//!
//! Upstream: `pkg/registry/certificates/podcertificaterequest` and `pkg/apis/certificates/validation`.

use api_machinery::{Document, FieldError};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use x509_parser::oid_registry::OID_SIG_ED25519;
use x509_parser::pem::Pem;
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate, X509CertificationRequest};
use x509_parser::public_key::PublicKey;

use super::certificates::check_signer;
use crate::strategy::{Strategy, WriteContext, WriteScope};
use crate::validation::cursor::{ErrorList, FieldCursor};
use crate::validation::{conditions, names};

const OUTCOMES: [&str; 3] = ["Issued", "Denied", "Failed"];
const KEY_TYPES: [&str; 6] = ["RSA3072", "RSA4096", "ECDSAP256", "ECDSAP384", "ECDSAP521", "ED25519"];

const MAX_UID_BYTES: usize = 128;
const MAX_REQUEST_BYTES: usize = 10 << 10;
const MAX_CHAIN_BYTES: usize = 100 << 10;
const MAX_ANNOTATION_BYTES: usize = 256 << 10;
const MIN_LIFETIME_S: i64 = 3600;
const MAX_CLOCK_SKEW_S: i64 = 300;
/// The least time between `beginRefreshAt` and either end of the certificate's lifetime.
const REFRESH_MARGIN_S: i64 = 600;

pub(crate) struct PodCertificateStrategy;

impl Strategy for PodCertificateStrategy {
    fn allow_unconditional_update(&self) -> bool {
        false
    }
    fn validate(&self, new: &Document) -> ErrorList {
        let mut errors = ErrorList::new();
        let spec = FieldCursor::top(new, "spec");
        check_signer(&spec.get("signerName"), &mut errors);
        check_annotations(&spec.get("unverifiedUserAnnotations"), &mut errors);

        for subject in ["pod", "serviceAccount", "node"] {
            let name = spec.get(&format!("{subject}Name"));
            name.report_invalid(&mut errors, names::dns_subdomain(name.text()));
            let uid = spec.get(&format!("{subject}UID"));
            if uid.is_empty() {
                errors.push(uid.invalid("must not be empty"));
            } else if uid.text().len() > MAX_UID_BYTES {
                errors.push(uid.field.too_long(MAX_UID_BYTES));
            }
        }

        let lifetime = spec.get("maxExpirationSeconds");
        let max_s = max_lifetime_s(&spec);
        if !(MIN_LIFETIME_S..=max_s).contains(&lifetime.number()) {
            errors.push(lifetime.invalid(format!("must be in the range [{MIN_LIFETIME_S}, {max_s}]")));
        }
        errors.extend(requested_key(&spec).err());
        errors
    }
    fn validate_update(&self, new: &Document, old: &Document) -> ErrorList {
        let mut errors = ErrorList::new();
        FieldCursor::top(new, "spec").require_unchanged(&mut errors, &FieldCursor::top(old, "spec"));
        errors
    }
    fn validate_in_context(
        &self,
        write_ctx: &WriteContext<'_>,
        new: &Document,
        old: Option<&Document>,
        write: WriteScope,
    ) -> ErrorList {
        let mut errors = ErrorList::new();
        let Some(old) = old.filter(|old| write == WriteScope::Status && old.status() != new.status()) else {
            return errors;
        };

        check_conditions(&FieldCursor::top(new, "status").get("conditions"), &mut errors);
        if errors.is_empty() {
            errors.extend(check_outcome(new, old, write_ctx.now).err());
        }

        let signer = FieldCursor::top(old, "spec").get("signerName");
        let WriteContext { user, lookup, .. } = write_ctx;
        if errors.is_empty()
            && !tenant_admission::may_use_signer(lookup.authorizer(), user, "sign", signer.text())
        {
            let detail =
                format!("User {:?} is not permitted to \"sign\" for signer {:?}", user.name, signer.text());
            errors.push(signer.forbidden(detail));
        }
        errors
    }
    fn selectable_fields(&self) -> &'static [&'static str] {
        &["spec.signerName", "spec.podName", "spec.nodeName"]
    }
}

/// Validates a `podCertificate` source. Returns its paths, which the caller checks with those of the volume.
pub(crate) fn validate_projection<'a>(
    source: &FieldCursor<'a>,
    errors: &mut ErrorList,
) -> Vec<FieldCursor<'a>> {
    check_signer(&source.get("signerName"), errors);
    check_annotations(&source.get("userAnnotations"), errors);
    let key_type = source.get("keyType");
    if !KEY_TYPES.contains(&key_type.text()) {
        errors.push(key_type.unsupported(&KEY_TYPES));
    }

    let lifetime = source.get("maxExpirationSeconds");
    let max_s = max_lifetime_s(source);
    let missed_bound = match lifetime.int() {
        Some(seconds) if seconds < MIN_LIFETIME_S => Some(format!(">= {MIN_LIFETIME_S}")),
        Some(seconds) if seconds > max_s => Some(format!("<= {max_s}")),
        _ => None,
    };
    errors.extend(
        missed_bound
            .map(|bound| lifetime.invalid(format!("if provided, maxExpirationSeconds must be {bound}"))),
    );

    let mut paths =
        vec![source.get("credentialBundlePath"), source.get("keyPath"), source.get("certificateChainPath")];
    paths.retain(|path| !path.is_empty());
    if paths.is_empty() {
        errors.push(
            source
                .required("specify at least one of credentialBundlePath, keyPath, and certificateChainPath"),
        );
    }
    paths
}

/// Kubernetes' own signers issue certificates for at most a day, and others for 91 days.
fn max_lifetime_s(spec: &FieldCursor<'_>) -> i64 {
    let domain = spec.get("signerName").text().split('/').next().unwrap_or_default();
    let days = if domain == "kubernetes.io" || domain.ends_with(".kubernetes.io") { 1 } else { 91 };
    days * 24 * 3600
}

fn check_annotations(annotations: &FieldCursor<'_>, errors: &mut ErrorList) {
    let mut bytes = 0;
    for (key, value) in annotations.members() {
        bytes += key.len() + value.text().len();
        let key = key.to_lowercase();
        let mut reasons = names::qualified_name(&key);
        if reasons.is_empty() && !key.contains('/') {
            reasons.push(r#"must be a domain-prefixed key (such as "acme.io/foo")"#.to_owned());
        }
        errors.extend(reasons.into_iter().map(|reason| annotations.field.invalid(key.as_str(), reason)));
    }
    if bytes > MAX_ANNOTATION_BYTES {
        errors.push(annotations.field.too_long(MAX_ANNOTATION_BYTES));
    }
}

/// Returns the public key of the request, as a SubjectPublicKeyInfo, if the requester has proven that it owns it.
fn requested_key(spec: &FieldCursor<'_>) -> Result<Vec<u8>, FieldError> {
    let stub = spec.get("stubPKCS10Request");
    if stub.is_empty() {
        let detail = "exactly one of (stubPKCS10Request) or (pkixPublicKey, proofOfPossession) must be set";
        return Err(spec.field.invalid_without_value(detail));
    }
    let der = STANDARD.decode(stub.text()).unwrap_or_default();
    if der.len() > MAX_REQUEST_BYTES {
        return Err(stub.field.too_long(MAX_REQUEST_BYTES));
    }
    let Ok(([], request)) = X509CertificationRequest::from_der(&der) else {
        return Err(stub.field.invalid_without_value("must be a valid PKCS#10 CSR"));
    };

    let key = &request.certification_request_info.subject_pki;
    match key.parsed() {
        Ok(PublicKey::RSA(rsa)) if !matches!(rsa.key_size(), 3072 | 4096) => {
            let size = format!("{}-bit modulus", rsa.key_size());
            return Err(stub.field.invalid(size, "RSA keys must have modulus size 3072 or 4096"));
        }
        // The signature check below supports only the three permitted curves.
        Ok(PublicKey::RSA(_) | PublicKey::EC(_)) => {}
        _ if key.algorithm.algorithm == OID_SIG_ED25519 => {}
        _ => {
            let detail = "unknown public key type; supported types are Ed25519, ECDSA, and RSA";
            return Err(stub.field.invalid_without_value(detail));
        }
    }

    if !base_net::csr::has_valid_signature(&request) {
        return Err(stub.field.invalid_without_value("invalid signature"));
    }
    Ok(key.raw.to_vec())
}

fn check_conditions(list: &FieldCursor<'_>, errors: &mut ErrorList) {
    let mut has_outcome = false;
    for (index, condition) in list.items().enumerate() {
        // Upstream's paths have a dot before this index.
        let condition = FieldCursor::new(Some(condition.value), list.field.child(&format!("[{index}]")));
        let kind = condition.get("type");
        if !OUTCOMES.contains(&kind.text()) {
            errors.push(kind.unsupported(&OUTCOMES));
            continue;
        }

        if std::mem::replace(&mut has_outcome, true) {
            errors.push(
                kind.invalid(
                    r#"There may be at most one condition with type "Issued", "Denied", or "Failed""#,
                ),
            );
        }
        condition.get("status").check_one_of(errors, &["True"]);
    }
    conditions::validate(list, errors);
}

/// Checks a changed status whose conditions are valid.
fn check_outcome(new: &Document, old: &Document, now: Timestamp) -> Result<(), FieldError> {
    let status = FieldCursor::top(new, "status");
    let outcome = |request: &Document| OUTCOMES.into_iter().find(|kind| conditions::is_true(request, kind));
    let detail = match (outcome(old), outcome(new)) {
        (Some(_), _) => "immutable after PodCertificateRequest is issued, denied, or failed",
        (None, None) => r#"status is immutable unless transitioning to "Issued", "Denied", or "Failed""#,
        (None, Some("Issued")) => return check_issued(&FieldCursor::top(old, "spec"), &status, now),
        (None, Some(_)) if status.members().all(|(name, _)| name == "conditions") => return Ok(()),
        (None, Some(_)) => {
            "non-condition status fields must be empty when denying or failing the PodCertificateRequest"
        }
    };
    Err(status.field.invalid_without_value(detail))
}

fn check_issued(spec: &FieldCursor<'_>, status: &FieldCursor<'_>, now: Timestamp) -> Result<(), FieldError> {
    let chain = status.get("certificateChain");
    if chain.text().len() > MAX_CHAIN_BYTES {
        return Err(chain.field.too_long(MAX_CHAIN_BYTES));
    }
    let blocks = Pem::iter_from_buffer(chain.text().as_bytes());
    let blocks: Option<Vec<Pem>> =
        blocks.map(|block| block.ok().filter(|block| block.label == "CERTIFICATE")).collect();
    let Some(blocks) = blocks else {
        return Err(chain.invalid("issued certificate chain must consist entirely of CERTIFICATE PEM blocks"));
    };
    let Some((leaf, intermediates)) = blocks.split_first() else {
        return Err(chain.invalid("issued certificate chain must contain at least one certificate"));
    };

    let leaf =
        leaf.parse_x509().map_err(|_| chain.invalid("leaf certificate does not parse as valid X.509"))?;
    if let Some((name, detail)) = find_invalid_name(&leaf) {
        return Err(chain.field.invalid(name, detail));
    }
    if leaf.public_key().raw != requested_key(spec)? {
        return Err(chain.invalid("leaf certificate was not issued to the requested public key"));
    }
    check_times(&leaf, spec.get("maxExpirationSeconds").number(), status, now)?;

    if intermediates.iter().any(|block| block.parse_x509().is_err()) {
        return Err(chain.invalid("intermediate certificate does not parse as valid X.509"));
    }
    Ok(())
}

/// Returns the first malformed alternative name, with the reason.
fn find_invalid_name<'a>(leaf: &X509Certificate<'a>) -> Option<(&'a str, &'static str)> {
    let is_address = |text: &str| {
        text.rsplit_once('@').is_some_and(|(user, domain)| !user.is_empty() && !domain.is_empty())
    };
    let extension = leaf.subject_alternative_name().ok()??;
    extension.value.general_names.iter().find_map(|name| match *name {
        GeneralName::DNSName("") => Some(("", "leaf certificate should not contain empty DNSName")),
        GeneralName::DNSName(name) if name.contains("..") => {
            Some((name, "leaf certificate's DNSName should not contain '..'"))
        }
        GeneralName::DNSName(name) if name.starts_with('.') || name.ends_with('.') => {
            Some((name, "leaf certificate's DNSName should not start or end with '.'"))
        }
        GeneralName::RFC822Name(name) if !is_address(name) => {
            Some((name, "leaf certificate should not contain invalid EmailAddress"))
        }
        _ => None,
    })
}

fn check_times(
    leaf: &X509Certificate<'_>,
    max_lifetime_s: i64,
    status: &FieldCursor<'_>,
    now: Timestamp,
) -> Result<(), FieldError> {
    const CONSISTENT: &str = "must be present and consistent with the issued certificate";
    let seconds = |name: &str, detail: &str| {
        let time = status.get(name);
        time.text().parse().map(Timestamp::as_second).map_err(|_| time.required(detail))
    };
    let start = seconds("notBefore", CONSISTENT)?;
    let end = seconds("notAfter", CONSISTENT)?;
    let refresh =
        seconds("beginRefreshAt", "must be present and in the range [notbefore+10min, notafter-10min]")?;

    let too_long =
        format!("leaf certificate lifetime must be <= spec.maxExpirationSeconds ({max_lifetime_s})");
    let (name, detail) = if start != leaf.validity().not_before.timestamp() {
        ("notBefore", "must be set to the NotBefore time encoded in the leaf certificate")
    } else if (start - now.as_second()).abs() >= MAX_CLOCK_SKEW_S {
        ("notBefore", "must be set to within 5 minutes of kube-apiserver's current time")
    } else if end != leaf.validity().not_after.timestamp() {
        ("notAfter", "must be set to the NotAfter time encoded in the leaf certificate")
    } else if end - start < MIN_LIFETIME_S {
        ("certificateChain", "leaf certificate lifetime must be >= 1 hour")
    } else if end - start > max_lifetime_s {
        ("certificateChain", too_long.as_str())
    } else if refresh < start + REFRESH_MARGIN_S {
        ("beginRefreshAt", "must be at least 10 minutes after status.notBefore")
    } else if refresh > end - REFRESH_MARGIN_S {
        ("beginRefreshAt", "must be at least 10 minutes before status.notAfter")
    } else {
        return Ok(());
    };
    Err(status.get(name).invalid(detail))
}
