//! The `token` subresource of service accounts (TokenRequest).
//!
//! Upstream: `pkg/registry/core/serviceaccount/storage/token.go`.

use api_machinery::{Document, FieldPath, Gvr, JsonCursor, Status, StatusReason};
use base_clock::rfc3339;
use jiff::{SignedDuration, Timestamp};
use serde_json::Value;
use store_mvcc::KeySpace;
use tenant_client::UserInfo;

use crate::stored::{self, StoredObject};
use crate::token::{ObjectRef, TokenBinding, TokenClaims, TokenIssuer};

const MIN_SECONDS: i64 = 10 * 60;
const MAX_SECONDS: i64 = 1 << 32;
const DEFAULT_SECONDS: i64 = 60 * 60;

/// The lifetime that the ServiceAccount admission plug-in requests for a pod's projected token. Clients that
/// never reload the file must not break after an hour, so such a token is valid for a year and gets a
/// `warnafter` claim.
const INJECTED_SECONDS: i64 = 60 * 60 + 7;
const EXTENDED_SECONDS: i64 = 365 * 24 * 60 * 60;

/// Handles a TokenRequest for the service account `namespace`/`name`.
///
/// Missing `spec` fields get their defaults: a lifetime of one hour and the API server's audience. Returns
/// the request with `status.token` and `status.expirationTimestamp` set.
///
/// # Errors
/// `NotFound` (404) if the account or bound object is missing, `Conflict` (409) for a UID mismatch, `Invalid`
/// (422) for a lifetime out of range or a mismatched name, and `BadRequest` (400) for an unsupported binding.
pub fn issue_token(
    key_space: &KeySpace,
    issuer: &TokenIssuer,
    requester: &UserInfo,
    namespace: &str,
    name: &str,
    mut request: Document,
    now: Timestamp,
) -> Result<Document, Status> {
    let accounts = Gvr::core("serviceaccounts");
    let invalid =
        |name: &str, error| Status::invalid("authentication.k8s.io", "TokenRequest", name, &[error]);
    let metadata = FieldPath::new("metadata");
    for (field, actual, expected) in
        [("name", request.name(), name), ("namespace", request.namespace(), namespace)]
    {
        if !actual.is_empty() && actual != expected {
            let detail = format!("must match the service account {field} if specified");
            return Err(invalid(name, metadata.child(field).invalid(actual, detail)));
        }
    }
    let account = find(key_space, &accounts, namespace, name)?;
    if !request.uid().is_empty() && request.uid() != account.uid {
        return Err(conflict(
            "TokenRequest.authentication.k8s.io",
            name,
            &format!(
                "the UID in the token request ({}) does not match the UID of the service account ({})",
                request.uid(),
                account.uid
            ),
        ));
    }

    let seconds = request.get_i64("spec.expirationSeconds").unwrap_or(DEFAULT_SECONDS);
    let expiration = FieldPath::new("spec").child("expirationSeconds");
    if seconds < MIN_SECONDS {
        let error = expiration.invalid(seconds, "may not specify a duration less than 10 minutes");
        return Err(invalid("", error));
    }
    if seconds > MAX_SECONDS {
        let error = expiration.invalid(seconds, "may not specify a duration larger than 2^32 seconds");
        return Err(invalid("", error));
    }
    let api_audience = issuer.keys().api_audience();
    let mut audiences: Vec<String> =
        request.get_array("spec.audiences").iter().filter_map(Value::as_str).map(str::to_owned).collect();
    if audiences.is_empty() {
        audiences.push(api_audience.to_owned());
    }

    let bound = bound_object(key_space, namespace, name, &request)?;
    let injected = seconds == INJECTED_SECONDS
        && matches!(bound, TokenBinding::Pod(..))
        && audiences.iter().all(|audience| audience == api_audience);
    let lifetime = if injected { EXTENDED_SECONDS } else { seconds };
    let reference = ObjectRef { name: name.to_owned(), uid: account.uid.clone() };
    let mut claims = TokenClaims::new(namespace, reference, bound, audiences.clone(), now, lifetime);
    if injected {
        claims.kubernetes.warnafter = Some(now.as_second().saturating_add(seconds));
    }
    // An origin names a person, which other audiences must not learn.
    if audiences.iter().any(|audience| audience == api_audience) {
        claims.origins = requester.origins().join("\n");
    }
    let token = issuer.sign(&claims).map_err(|_| Status::internal("failed to generate token"))?;

    request.set("apiVersion", "authentication.k8s.io/v1");
    request.set("kind", "TokenRequest");
    request.set("metadata.name", name);
    request.set("metadata.namespace", namespace);
    request.set("metadata.uid", account.uid);
    request.set("metadata.creationTimestamp", rfc3339(now));
    request.set("spec.audiences", audiences);
    request.set("spec.expirationSeconds", seconds);
    request.set_default("spec.boundObjectRef", Value::Null);
    request.clear_status();
    let expires_at = now.checked_add(SignedDuration::from_secs(seconds)).unwrap_or(Timestamp::MAX);
    request.set("status.token", token);
    request.set("status.expirationTimestamp", rfc3339(expires_at));
    Ok(request)
}

fn bound_object(
    key_space: &KeySpace,
    namespace: &str,
    account: &str,
    request: &Document,
) -> Result<TokenBinding, Status> {
    let text = |field: &str| request.get_str(&format!("spec.boundObjectRef.{field}")).unwrap_or_default();
    if request.get("spec.boundObjectRef").is_none_or(Value::is_null) {
        return Ok(TokenBinding::Nothing);
    }

    let kind = text("kind");
    let name = text("name");
    let is_core_group = matches!(text("apiVersion"), "v1" | "");
    let (resource, object_namespace) = match kind {
        "Pod" if is_core_group => ("pods", namespace),
        "Secret" if is_core_group => ("secrets", namespace),
        "Node" if is_core_group => ("nodes", ""),
        _ => {
            let version = text("apiVersion");
            let version = if version.contains('/') { version.to_owned() } else { format!("/{version}") };
            let message = format!("cannot bind token to object of type {version}, Kind={kind}");
            return Err(Status::bad_request(message));
        }
    };

    let object = find(key_space, &Gvr::core(resource), object_namespace, name)?;
    let expected = text("uid");
    if !expected.is_empty() && expected != object.uid {
        return Err(conflict(
            kind,
            name,
            &format!(
                "the UID in the bound object reference ({expected}) does not match the UID in record. The object might have been deleted and then recreated"
            ),
        ));
    }

    let reference = ObjectRef { name: name.to_owned(), uid: object.uid.clone() };
    Ok(match kind {
        "Secret" => TokenBinding::Secret(reference),
        "Node" => TokenBinding::Node(reference),
        _ => {
            let spec = JsonCursor::new(&object.entry.value.body).at("spec");
            let field = |name: &str| spec.at(name).text();
            if field("serviceAccountName") != account {
                return Err(Status::bad_request(format!(
                    "cannot bind token for serviceaccount {account:?} to pod running with different serviceaccount name."
                )));
            }

            let node = Some(field("nodeName")).filter(|name| !name.is_empty()).map(|name| ObjectRef {
                name: name.to_string(),
                uid: stored::find(key_space, &stored::key("nodes", "", &name))
                    .map(|node| node.uid)
                    .unwrap_or_default(),
            });
            TokenBinding::Pod(reference, node)
        }
    })
}

fn find(key_space: &KeySpace, gvr: &Gvr, namespace: &str, name: &str) -> Result<StoredObject, Status> {
    stored::find(key_space, &stored::key(&gvr.resource, namespace, name))
        .ok_or_else(|| Status::not_found(gvr, name))
}

fn conflict(kind: &str, name: &str, reason: &str) -> Status {
    Status::failure(
        409,
        StatusReason::Conflict,
        format!("Operation cannot be fulfilled on {kind} {name:?}: {reason}"),
    )
}
