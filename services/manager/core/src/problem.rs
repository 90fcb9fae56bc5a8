//! Errors of the REST API, as `application/problem+json` (RFC 9457).
//!
//! Handlers return an [`ApiError`], and collect validation errors of a body in [`FieldErrors`].
//!
//! Not here: parsing bodies (`rest/body.rs`).

use std::net::IpAddr;
use std::time::Duration;

use axum::Json;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use fleet_model::{FieldProblem, Problem, ProblemType};
use manager_db::DbError;

/// A handler's error. Details for the operator are logged, and the caller receives a [`Problem`].
#[derive(Debug)]
pub enum ApiError {
    Unauthorized,
    WrongPassword(&'static str),
    /// The first factor is right, but the field `totp_code` is missing or wrong.
    SecondFactor(&'static str),
    /// Rate limited. The caller may retry after this duration.
    RateLimited(Duration),
    /// The caller has used up a rate that has a name, such as `requests_per_minute` of a plan.
    RateQuotaExceeded {
        name: &'static str,
        limit: u32,
        wait: Duration,
    },
    /// An earlier request with this idempotency key is still in progress.
    StillRunning,
    /// Another request changed the resource first. This one had no effect, and the caller should retry.
    ConcurrentModification,
    /// The idempotency key was used for a different request.
    KeyReused,
    /// Also returned for an existing resource that the caller may not see (`docs/architecture.md`).
    NotFound(&'static str),
    Forbidden(&'static str),
    /// The caller's address is not among the cluster's `allowed_sources`.
    SourceNotAllowed(IpAddr),
    /// An invalid part of the request other than a body field.
    Invalid(String),
    /// Invalid fields of the body. See [`FieldErrors`].
    Fields(Vec<FieldProblem>),
    /// Fields that match the OpenAPI schema but cannot be used, such as CEL that does not compile.
    Unusable(Vec<FieldProblem>),
    /// Each field is valid, but not with the others or with the present state. `field` is the one to change.
    Contradiction {
        field: &'static str,
        reason: &'static str,
    },
    TooLarge,
    /// The body did not arrive in time.
    BodyTimeout,
    UnsupportedMediaType,
    MethodNotAllowed,
    Conflict(String),
    /// A refusal that clients tell from others of its status, such as a taken name.
    Typed(ProblemType, String),
    /// The cluster is in a state that ends by itself, such as its creation. The caller should retry. A workflow's step
    /// must not return this, because it would fail the operation.
    NotReady(String),
    /// `If-Match` does not name the resource's current tag.
    PreconditionFailed(&'static str),
    /// A temporary failure. The caller should retry.
    Unavailable(String),
    /// The database's disk is full.
    NoSpace,
    Internal(Box<dyn std::error::Error + Send + Sync>),
}

impl ApiError {
    /// Builds the error for one invalid body field, identified by its JSON pointer.
    pub fn field(field: impl Into<String>, detail: impl Into<String>) -> ApiError {
        ApiError::Fields(vec![FieldProblem::new(field, detail)])
    }

    pub fn name_taken(detail: impl Into<String>) -> ApiError {
        ApiError::Typed(ProblemType::NameTaken, detail.into())
    }

    pub fn quota_exceeded(detail: impl Into<String>) -> ApiError {
        ApiError::Typed(ProblemType::QuotaExceeded, detail.into())
    }

    /// Prefixes the pointers of invalid fields with `pointer`, the location of the value that was checked.
    pub fn nested_under(self, pointer: &str) -> ApiError {
        let nest = |problems: Vec<FieldProblem>| -> Vec<FieldProblem> {
            problems.into_iter().map(|problem| problem.nested_under(pointer)).collect()
        };
        match self {
            ApiError::Fields(problems) => ApiError::Fields(nest(problems)),
            ApiError::Unusable(problems) => ApiError::Unusable(nest(problems)),
            other => other,
        }
    }
}

/// Maximum number of attempts to apply a patch when it conflicts with concurrent changes.
pub const MAX_PATCH_ATTEMPTS: usize = 5;

/// The error for a request that conflicted with concurrent changes: 409 with `Retry-After`, which clients retry.
pub fn concurrent_modification() -> ApiError {
    ApiError::ConcurrentModification
}

/// Collects validation errors per field, so that one response reports all of them.
#[derive(Debug, Default)]
pub struct FieldErrors(Vec<FieldProblem>);

impl FieldErrors {
    /// Records the error of `outcome`, if any, for the field at the JSON pointer `field`.
    pub fn check<T, E: std::fmt::Display>(&mut self, field: &str, outcome: Result<T, E>) {
        if let Err(reason) = outcome {
            self.0.push(FieldProblem::new(field, reason.to_string()));
        }
    }

    /// Records errors found inside the field at the JSON pointer `field`.
    pub fn add_nested(&mut self, field: &str, problems: Vec<FieldProblem>) {
        self.0.extend(problems.into_iter().map(|problem| problem.nested_under(field)));
    }

    /// Like `into_result`, but returns `Unusable` if `is_beyond_schema` holds for the pointer of every error. A request
    /// that matches the OpenAPI schema must never get 400.
    pub fn into_unusable(self, is_beyond_schema: impl Fn(&str) -> bool) -> Result<(), ApiError> {
        if !self.0.is_empty() && self.0.iter().all(|problem| is_beyond_schema(&problem.field)) {
            return Err(ApiError::Unusable(self.0));
        }
        self.into_result()
    }

    /// Returns an error if any was recorded.
    pub fn into_result(self) -> Result<(), ApiError> {
        if self.0.is_empty() { Ok(()) } else { Err(ApiError::Fields(self.0)) }
    }
}

impl From<FieldProblem> for ApiError {
    fn from(problem: FieldProblem) -> ApiError {
        ApiError::Fields(vec![problem])
    }
}

impl From<DbError> for ApiError {
    fn from(error: DbError) -> ApiError {
        match error {
            DbError::QuotaExceeded(message) => ApiError::quota_exceeded(message),
            DbError::LockOut(reason) => ApiError::Conflict(reason.to_owned()),
            DbError::Nul => ApiError::Invalid("a text value contains a NUL character".to_owned()),
            DbError::Busy(_) | DbError::Restoring | DbError::Unreachable { .. } => {
                tracing::warn!(error = %base_error::chain(&error), "failed to handle request");
                ApiError::Unavailable("the manager's database is busy or unavailable".to_owned())
            }
            DbError::Full(_) => {
                tracing::error!(error = %base_error::chain(&error), "failed to handle request");
                ApiError::NoSpace
            }
            DbError::Constraint
            | DbError::Open { .. }
            | DbError::OldSchema { .. }
            | DbError::SharedSessions
            | DbError::DumpVersion(_)
            | DbError::Migrate { .. }
            | DbError::Sql(_) => ApiError::Internal(Box::new(error)),
        }
    }
}

fn status_code(problem_type: ProblemType) -> StatusCode {
    StatusCode::from_u16(problem_type.status()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR)
}

/// Joins `errors` into one line for `detail`.
fn join_errors(errors: &[FieldProblem]) -> String {
    errors.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
}

impl ApiError {
    /// Returns the status, title and detail of the response. Logs internal errors.
    pub fn response_parts(&self) -> (StatusCode, &'static str, String) {
        let (problem_type, detail) = self.classify();
        (status_code(problem_type), problem_type.title(), detail)
    }

    /// Returns the type and detail of the response. Logs internal errors.
    fn classify(&self) -> (ProblemType, String) {
        let fixed = |problem_type, detail: &str| (problem_type, detail.to_owned());
        match self {
            ApiError::Unauthorized => {
                fixed(ProblemType::NotSignedIn, "the session or API token is missing, expired or revoked")
            }
            ApiError::SecondFactor(reason) => fixed(ProblemType::SecondFactorRequired, reason),
            ApiError::WrongPassword(reason) => fixed(ProblemType::WrongCredentials, reason),
            ApiError::RateLimited(_) => fixed(
                ProblemType::RateLimited,
                "too many requests; retry after the time given in Retry-After",
            ),
            ApiError::RateQuotaExceeded { name, limit, .. } => (
                ProblemType::RateQuotaExceeded,
                format!(
                    "exceeded quota for {name}: limit {limit}, used {limit}; retry after the time given in Retry-After"
                ),
            ),
            ApiError::StillRunning => fixed(
                ProblemType::RequestInProgress,
                "an earlier request with this Idempotency-Key is still in progress",
            ),
            ApiError::ConcurrentModification => fixed(
                ProblemType::ConcurrentModification,
                "the resource was modified concurrently; try again",
            ),
            ApiError::KeyReused => fixed(
                ProblemType::IdempotencyKeyReused,
                "this Idempotency-Key was used for a different request",
            ),
            ApiError::NotFound(kind) => (ProblemType::NotFound, format!("there is no such {kind}")),
            ApiError::Forbidden(reason) => fixed(ProblemType::Forbidden, reason),
            ApiError::SourceNotAllowed(address) => (
                ProblemType::SourceNotAllowed,
                format!(
                    "your address {address} is not among the cluster's allowed_sources; an admin can change that \
                     setting from any address"
                ),
            ),
            ApiError::Invalid(reason) => fixed(ProblemType::InvalidRequest, reason),
            ApiError::Fields(errors) => (ProblemType::InvalidRequest, join_errors(errors)),
            ApiError::Unusable(errors) => (ProblemType::UnusableValue, join_errors(errors)),
            ApiError::Contradiction { reason, .. } => fixed(ProblemType::UnusableValue, reason),
            ApiError::TooLarge => {
                fixed(ProblemType::RequestTooLarge, "the request body must not exceed 64 KiB")
            }
            ApiError::BodyTimeout => {
                fixed(ProblemType::RequestTimeout, "the request's body did not arrive in time")
            }
            ApiError::UnsupportedMediaType => {
                fixed(ProblemType::UnsupportedMediaType, "send Content-Type: application/json")
            }
            ApiError::MethodNotAllowed => fixed(
                ProblemType::MethodNotAllowed,
                "this path does not support that method; see /openapi.json",
            ),
            ApiError::PreconditionFailed(reason) => fixed(ProblemType::PreconditionFailed, reason),
            ApiError::Conflict(reason) => fixed(ProblemType::Conflict, reason),
            ApiError::Typed(problem_type, reason) => fixed(*problem_type, reason),
            ApiError::NotReady(reason) => fixed(ProblemType::NotReady, reason),
            ApiError::Unavailable(reason) => fixed(ProblemType::Unavailable, reason),
            ApiError::NoSpace => fixed(
                ProblemType::NoSpace,
                "the disk of the manager's database is full; the operator must free up space",
            ),
            ApiError::Internal(error) => {
                tracing::error!(error = %base_error::chain(&**error), "failed to handle request");
                fixed(
                    ProblemType::Internal,
                    "the request failed in the server; report its ID to the operator",
                )
            }
        }
    }

    /// Returns the value for the `Retry-After` header, in seconds.
    fn retry_after_seconds(&self) -> Option<u64> {
        match self {
            ApiError::RateLimited(wait) | ApiError::RateQuotaExceeded { wait, .. } => {
                Some(wait.as_secs() + 1)
            }
            ApiError::Unavailable(_)
            | ApiError::NotReady(_)
            | ApiError::StillRunning
            | ApiError::ConcurrentModification => Some(1),
            _ => None,
        }
    }
}

/// An extension of an error response: the reason, for the audit log.
#[derive(Debug, Clone)]
pub struct RefusalReason {
    /// A fixed text, which reveals nothing about any organization.
    pub general: String,
    /// A text that may name resources of the organization in the request's path, but does not quote the request's body.
    pub specific: Option<String>,
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let (problem_type, detail) = self.classify();
        let status = status_code(problem_type);
        let title = problem_type.title();
        let reason = match &self {
            ApiError::WrongPassword(_)
            | ApiError::SecondFactor(_)
            | ApiError::Forbidden(_)
            | ApiError::NotFound(_) => RefusalReason { general: detail.clone(), specific: None },
            ApiError::Conflict(text) | ApiError::Typed(_, text) => {
                RefusalReason { general: title.to_owned(), specific: Some(text.clone()) }
            }
            _ => RefusalReason { general: title.to_owned(), specific: None },
        };
        let retry_after_seconds = self.retry_after_seconds();
        let errors = match self {
            ApiError::Fields(errors) | ApiError::Unusable(errors) => errors,
            ApiError::SecondFactor(reason) => {
                vec![FieldProblem::new(fleet_model::accounts::TOTP_CODE_FIELD, reason)]
            }
            ApiError::Contradiction { field, reason } => vec![FieldProblem::new(field, reason)],
            _ => Vec::new(),
        };
        let problem = Problem { errors, ..Problem::new(problem_type, detail) };
        let mut response = (status, Json(&problem)).into_response();
        // The outermost middleware adds the request's ID to it.
        response.extensions_mut().insert(problem);
        response.extensions_mut().insert(reason);
        let headers = response.headers_mut();
        headers.insert(header::CONTENT_TYPE, header::HeaderValue::from_static("application/problem+json"));
        if status == StatusCode::UNAUTHORIZED {
            headers.insert(header::WWW_AUTHENTICATE, header::HeaderValue::from_static("Bearer"));
        }
        if let Some(seconds) = retry_after_seconds {
            headers.insert(header::RETRY_AFTER, header::HeaderValue::from(seconds));
        }
        response
    }
}
