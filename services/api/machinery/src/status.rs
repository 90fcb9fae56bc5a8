//! `metav1.Status`, the type of every error that a Kubernetes client receives.
//!
//! The constructors use the same messages as upstream's `k8s.io/apimachinery/pkg/api/errors`.

use std::collections::HashSet;

use serde::{Deserialize, Serialize};

use crate::field::FieldError;
use crate::names::Gvr;

/// The body of an API error response, and of some successful deletes.
///
/// `code` is the HTTP status code, `reason` is the machine-readable category, and `message` is shown to
/// users. Build one with a named constructor such as [`Status::not_found`] or [`Status::invalid`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Status {
    #[serde(default = "Status::kind")]
    kind: String,
    #[serde(default = "Status::api_version", rename = "apiVersion")]
    api_version: String,
    #[serde(default)]
    metadata: StatusMeta,
    /// `Success` or `Failure`
    pub status: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub message: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<StatusReason>,
    /// A reason from outside this server, such as a webhook. Serialized in place of `reason`.
    #[serde(rename = "reason", skip_deserializing, skip_serializing_if = "Option::is_none")]
    custom_reason: Option<Box<str>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub details: Option<StatusDetails>,
    /// The HTTP status code. Omitted when 0, as in the response to a successful delete.
    #[serde(default, skip_serializing_if = "has_none")]
    pub code: u16,
    /// The part of this server that has failed, if a caller decides by it. It is never sent or received.
    #[serde(skip)]
    pub origin: Option<StatusOrigin>,
}

/// The failures that the server must tell apart from others with the same code and reason.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StatusOrigin {
    /// The store has no leader, or has not responded to a write.
    Store,
    /// The store has not responded to a read barrier, which changes nothing.
    ReadBarrier,
    ConversionWebhook,
}

fn has_none(code: &u16) -> bool {
    *code == 0
}

/// The `ListMeta` of a status. It is empty except for the new token that replaces an expired `continue`
/// token.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
struct StatusMeta {
    #[serde(default, rename = "continue", skip_serializing_if = "Option::is_none")]
    continue_token: Option<String>,
}

/// An `Invalid` status reports no further errors once their text has this size. A few bytes of a request can
/// cause an error of several hundred.
const MAX_REPORTED_ERROR_BYTES: usize = 1 << 20;

/// The cause that tells clients that the requested revision is in the future.
const RESOURCE_VERSION_TOO_LARGE: &str = "ResourceVersionTooLarge";

/// `metav1.StatusReason`. This server produces only the listed reasons; any other value deserializes as
/// `Unknown`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum StatusReason {
    Unauthorized,
    Forbidden,
    NotFound,
    AlreadyExists,
    Conflict,
    Gone,
    Invalid,
    ServerTimeout,
    StoreReadError,
    Timeout,
    TooManyRequests,
    BadRequest,
    MethodNotAllowed,
    NotAcceptable,
    RequestEntityTooLarge,
    UnsupportedMediaType,
    InternalError,
    Expired,
    ServiceUnavailable,
    #[serde(other)]
    Unknown,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct StatusDetails {
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub group: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub kind: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub uid: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub causes: Vec<StatusCause>,
    #[serde(skip_serializing_if = "is_zero")]
    pub retry_after_seconds: u32,
}

fn is_zero(value: &u32) -> bool {
    *value == 0
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct StatusCause {
    #[serde(skip_serializing_if = "String::is_empty")]
    pub reason: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub message: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub field: String,
}

impl Status {
    fn kind() -> String {
        "Status".to_owned()
    }
    fn api_version() -> String {
        "v1".to_owned()
    }

    /// Creates a failure with a custom message. Prefer the named constructors.
    pub fn failure(code: u16, reason: StatusReason, message: impl Into<String>) -> Status {
        Status {
            kind: Status::kind(),
            api_version: Status::api_version(),
            metadata: StatusMeta::default(),
            status: "Failure".to_owned(),
            message: message.into(),
            reason: Some(reason),
            custom_reason: None,
            details: None,
            code,
            origin: None,
        }
    }

    /// Replaces the reason with an arbitrary string, so that clients see the reason that a webhook returned.
    pub fn with_custom_reason(self, reason: &str) -> Status {
        Status { reason: None, custom_reason: Some(reason.into()), ..self }
    }

    /// The response to a delete that removed the object permanently.
    pub fn success(details: StatusDetails) -> Status {
        Status {
            status: "Success".to_owned(),
            reason: None,
            details: Some(details),
            ..Status::failure(200, StatusReason::Unknown, "")
        }
    }

    pub fn not_found(gvr: &Gvr, name: &str) -> Status {
        Status::failure(404, StatusReason::NotFound, format!("{} {name:?} not found", gvr.group_resource()))
            .with_object(gvr, name)
    }
    pub fn already_exists(gvr: &Gvr, name: &str) -> Status {
        Status::failure(
            409,
            StatusReason::AlreadyExists,
            format!("{} {name:?} already exists", gvr.group_resource()),
        )
        .with_object(gvr, name)
    }
    pub fn conflict(gvr: &Gvr, name: &str, reason: &str) -> Status {
        let message = format!("Operation cannot be fulfilled on {} {name:?}: {reason}", gvr.group_resource());
        Status::failure(409, StatusReason::Conflict, message).with_object(gvr, name)
    }
    /// A conflict caused by an outdated `resourceVersion`.
    pub fn stale(gvr: &Gvr, name: &str) -> Status {
        Status::conflict(
            gvr,
            name,
            "the object has been modified; please apply your changes to the latest version and try again",
        )
    }
    pub fn forbidden(gvr: &Gvr, name: &str, reason: &str) -> Status {
        let subject = gvr.group_resource();
        let message = if name.is_empty() {
            format!("{subject} is forbidden: {reason}")
        } else {
            format!("{subject} {name:?} is forbidden: {reason}")
        };
        Status::failure(403, StatusReason::Forbidden, message).with_object(gvr, name)
    }
    /// An `Invalid` (422) status for the object with this group, kind and name, with one cause per error.
    /// Errors after the first MiB of text are only counted.
    pub fn invalid(group: &str, kind: &str, name: &str, errors: &[FieldError]) -> Status {
        // The message lists each distinct error once, but every error becomes a cause. Use a set, because the
        // number of errors can grow with the request size.
        let mut unique = HashSet::new();
        let mut bytes = 0;
        let within_limit = errors.iter().map(FieldError::to_string).take_while(|text| {
            let has_room = bytes < MAX_REPORTED_ERROR_BYTES;
            bytes += text.len();
            has_room
        });
        let mut messages: Vec<String> = within_limit.collect();
        let (errors, omitted) = errors.split_at(messages.len());
        messages.retain(|text| unique.insert(text.clone()));
        if !omitted.is_empty() {
            messages.push(format!("and {} more errors", omitted.len()));
        }

        let list =
            if messages.len() == 1 { messages[0].clone() } else { format!("[{}]", messages.join(", ")) };
        let subject = if group.is_empty() { kind.to_owned() } else { format!("{kind}.{group}") };
        let mut status =
            Status::failure(422, StatusReason::Invalid, format!("{subject} {name:?} is invalid: {list}"));
        status.details = Some(StatusDetails {
            name: name.to_owned(),
            group: group.to_owned(),
            kind: kind.to_owned(),
            causes: errors.iter().map(FieldError::to_cause).collect(),
            ..StatusDetails::default()
        });
        status
    }
    pub fn bad_request(message: impl Into<String>) -> Status {
        Status::failure(400, StatusReason::BadRequest, message)
    }
    pub fn unauthorized() -> Status {
        Status::failure(401, StatusReason::Unauthorized, "Unauthorized")
    }
    /// A 404 for a URL that matches no route.
    pub fn no_route() -> Status {
        let mut status =
            Status::failure(404, StatusReason::NotFound, "the server could not find the requested resource");
        status.details = Some(StatusDetails::default());
        status
    }
    pub fn method_not_allowed() -> Status {
        let mut status = Status::failure(
            405,
            StatusReason::MethodNotAllowed,
            "the server does not allow this method on the requested resource",
        );
        status.details = Some(StatusDetails::default());
        status
    }
    pub fn not_acceptable(message: impl Into<String>) -> Status {
        Status::failure(406, StatusReason::NotAcceptable, message)
    }
    /// The message does not include the given media type, as upstream.
    pub fn unsupported_media_type(_media_type: &str, supported: &[&str]) -> Status {
        let message = format!(
            "the body of the request was in an unknown format - accepted media types include: {}",
            supported.join(", ")
        );
        Status::failure(415, StatusReason::UnsupportedMediaType, message)
    }
    pub fn too_large(message: impl Into<String>) -> Status {
        Status::failure(413, StatusReason::RequestEntityTooLarge, message)
    }
    pub fn gone(message: impl Into<String>) -> Status {
        Status::failure(410, StatusReason::Gone, message)
    }
    pub fn expired(message: impl Into<String>) -> Status {
        Status::failure(410, StatusReason::Expired, message)
    }
    /// An `Expired` status with a token that continues the list at a newer revision, without consistency.
    pub fn expired_with_continue(message: impl Into<String>, token: String) -> Status {
        let mut status = Status::expired(message);
        status.metadata.continue_token = Some(token);
        status
    }
    /// The requested `resourceVersion` is newer than this server's current revision.
    pub fn too_large_resource_version(requested: u64, current: u64) -> Status {
        let message = format!("Too large resource version: {requested}, current: {current}");
        let mut status = Status::failure(504, StatusReason::Timeout, format!("Timeout: {message}"));
        status.details = Some(StatusDetails {
            causes: vec![StatusCause {
                reason: RESOURCE_VERSION_TOO_LARGE.to_owned(),
                message: "Too large resource version".to_owned(),
                field: String::new(),
            }],
            retry_after_seconds: 1,
            ..StatusDetails::default()
        });
        status
    }
    pub fn timeout(message: impl Into<String>) -> Status {
        Status::failure(504, StatusReason::Timeout, message)
    }
    pub fn too_many_requests(message: impl Into<String>, retry_after_seconds: u32) -> Status {
        Status::failure(429, StatusReason::TooManyRequests, message).retry_after(retry_after_seconds)
    }
    /// The cluster's memory budget has no room for the data (507). Kubernetes has no reason for this code.
    pub fn insufficient_storage(message: impl Into<String>) -> Status {
        Status { reason: None, ..Status::failure(507, StatusReason::Unknown, message) }
    }
    pub fn unavailable(message: impl Into<String>) -> Status {
        Status::failure(503, StatusReason::ServiceUnavailable, message)
    }
    /// An internal error (500). Clients see `message`, so details for the operator belong in the log instead.
    pub fn internal(message: impl Into<String>) -> Status {
        let message = message.into();
        let mut status =
            Status::failure(500, StatusReason::InternalError, format!("Internal error occurred: {message}"));
        status.details = Some(StatusDetails {
            causes: vec![StatusCause { message, ..StatusCause::default() }],
            ..StatusDetails::default()
        });
        status
    }

    /// A failure (500) without a reason, used to pass on another program's error message unchanged.
    pub fn unclassified(message: impl Into<String>) -> Status {
        Status { reason: None, ..Status::failure(500, StatusReason::Unknown, message) }
    }

    pub fn retry_after(mut self, seconds: u32) -> Status {
        self.details.get_or_insert_default().retry_after_seconds = seconds;
        self
    }
    pub fn with_origin(self, origin: StatusOrigin) -> Status {
        Status { origin: Some(origin), ..self }
    }
    pub fn with_cause(mut self, cause: StatusCause) -> Status {
        self.details.get_or_insert_default().causes.push(cause);
        self
    }

    fn with_object(mut self, gvr: &Gvr, name: &str) -> Status {
        self.details = Some(StatusDetails {
            name: name.to_owned(),
            group: gvr.group.to_string(),
            // Upstream puts the resource here, not the kind, for these errors.
            kind: gvr.resource.to_string(),
            ..StatusDetails::default()
        });
        self
    }

    pub fn is(&self, reason: StatusReason) -> bool {
        self.reason == Some(reason)
    }
    pub fn is_not_found(&self) -> bool {
        self.is(StatusReason::NotFound)
    }
    pub fn is_conflict(&self) -> bool {
        self.is(StatusReason::Conflict)
    }
    pub fn is_already_exists(&self) -> bool {
        self.is(StatusReason::AlreadyExists)
    }
    pub fn is_too_large_resource_version(&self) -> bool {
        self.details.as_ref().is_some_and(|details| {
            details.causes.iter().any(|cause| cause.reason == RESOURCE_VERSION_TOO_LARGE)
        })
    }
}

impl std::fmt::Display for Status {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.message)
    }
}
impl std::error::Error for Status {}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::FieldPath;

    #[test]
    fn the_origin_is_neither_sent_nor_received() {
        let status = Status::internal("failed");
        let mut sent = serde_json::json!(status.clone().with_origin(StatusOrigin::Store));
        assert_eq!(sent, serde_json::json!(status));
        sent["origin"] = "Store".into();
        assert_eq!(serde_json::from_value::<Status>(sent).unwrap(), status);
    }

    #[test]
    fn invalid_message_lists_duplicate_errors_once() {
        let errors = |count: usize| -> Vec<FieldError> {
            (0..count).map(|index| FieldPath::new("data").index(index / 2).required("")).collect()
        };
        let status = Status::invalid("apps", "Deployment", "web", &errors(3));
        assert_eq!(
            status.message,
            "Deployment.apps \"web\" is invalid: [data[0]: Required value, data[1]: Required value]"
        );
        assert_eq!(status.details.unwrap().causes.len(), 3);
        // As many errors as a maximum-size body can cause.
        let status = Status::invalid("", "ConfigMap", "web", &errors(400_000));
        let omitted = 400_000 - status.details.unwrap().causes.len();
        assert!(status.message.ends_with(&format!("Required value, and {omitted} more errors]")));
        assert!(status.message.len() < 2 * MAX_REPORTED_ERROR_BYTES);
    }
}
