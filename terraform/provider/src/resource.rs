//! The interfaces of resources and data sources, and their shared helpers.
//!
//! A resource declares its attributes ([`Schema`]) and implements create, read, update and delete. Planning
//! needs no resource-specific code, because it follows from the schema. To add a resource, copy
//! `resources/webhook.rs`, register it in `resources/mod.rs` and write its example in `terraform/examples`.

use std::future::Future;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use base_backoff::ExponentialBackoff;
use base_ids::Slug;
use client_rest::{ClientError, ManagerClient, UnconfirmedChanges};
use fleet_model::ProblemType;
use jiff::Timestamp;
use serde::Serialize;
use tokio_util::sync::CancellationToken;

use crate::diagnostic::Diagnostic;
use crate::journal::CreationJournal;
use crate::schema::Schema;
use crate::value::AttributeMap;

/// A Terraform resource type that is backed by the manager's REST API.
#[async_trait]
pub trait Resource: Send + Sync {
    /// Returns the type name, which starts with `roadstead_`.
    fn type_name(&self) -> &'static str;
    fn schema(&self) -> Schema;
    /// Returns the path of the REST object if the attributes are its fields. The coverage test compares them.
    #[cfg(test)]
    fn rest_path(&self) -> Option<&'static str> {
        None
    }
    /// Returns the time limit for [`create`](Resource::create), `update` and `delete` if `timeouts` does not
    /// set one.
    fn default_timeout(&self) -> Duration {
        Duration::from_secs(5 * 60)
    }
    /// Validates rules that involve several attributes. Values may be unknown.
    fn validate(&self, _config: &AttributeMap) -> Vec<Diagnostic> {
        Vec::new()
    }
    /// Validates rules that apply only to a resource that does not exist yet. Values may be unknown.
    fn validate_new(&self, _config: &AttributeMap) -> Vec<Diagnostic> {
        Vec::new()
    }
    /// Returns false if this configuration belongs to the fleet, so that the provider's default organization
    /// does not apply to it.
    fn has_organization(&self, _config: &AttributeMap) -> bool {
        true
    }

    /// Creates the planned resource and returns its state, in which every value is known.
    async fn create(&self, ctx: &RequestContext, planned: &AttributeMap) -> Result<AttributeMap, ApplyError>;
    /// Returns the current state, or `None` if the resource no longer exists.
    async fn read(
        &self,
        ctx: &RequestContext,
        state: &AttributeMap,
    ) -> Result<Option<AttributeMap>, Diagnostic>;
    /// Updates the resource in place from `state` to `planned`.
    async fn update(
        &self,
        ctx: &RequestContext,
        state: &AttributeMap,
        planned: &AttributeMap,
    ) -> Result<AttributeMap, ApplyError>;
    /// Deletes the resource and waits until it is deleted. Succeeds if it does not exist.
    async fn delete(&self, ctx: &RequestContext, state: &AttributeMap) -> Result<(), Diagnostic>;
    /// Returns enough state for `read`, given the ID that the user passed to `terraform import`.
    async fn import(&self, ctx: &RequestContext, id: &str) -> Result<AttributeMap, Diagnostic>;
}

#[async_trait]
pub trait DataSource: Send + Sync {
    fn type_name(&self) -> &'static str;
    fn schema(&self) -> Schema;
    async fn read(&self, ctx: &RequestContext, config: &AttributeMap) -> Result<AttributeMap, Diagnostic>;
}

/// A type whose values Terraform obtains in every plan and apply, and never stores.
#[async_trait]
pub trait EphemeralResource: Send + Sync {
    fn type_name(&self) -> &'static str;
    fn schema(&self) -> Schema;
    /// Returns the values of the computed attributes. `planned` is the configuration with its defaults.
    async fn open(&self, ctx: &RequestContext, planned: &AttributeMap) -> Result<AttributeMap, Diagnostic>;
    /// Ends the use of the result of `open`, which no longer has its sensitive attributes.
    async fn close(&self, _ctx: &RequestContext, _result: &AttributeMap) -> Result<(), Diagnostic> {
        Ok(())
    }
}

/// A create or update that did not complete.
#[derive(Debug)]
pub struct ApplyError {
    /// The state of the resource, if it exists despite the error. Terraform must save it to find the resource
    /// again.
    pub partial_state: Option<AttributeMap>,
    pub diagnostic: Diagnostic,
}

impl From<Diagnostic> for ApplyError {
    fn from(diagnostic: Diagnostic) -> ApplyError {
        ApplyError { partial_state: None, diagnostic }
    }
}

impl Diagnostic {
    /// Converts the diagnostic into an error for a resource that exists with `state`.
    pub fn with_partial_state(self, state: AttributeMap) -> ApplyError {
        ApplyError { partial_state: Some(state), diagnostic: self }
    }
}

/// The configured provider: the manager client and the default organization.
#[derive(Debug, Clone)]
pub struct ProviderContext {
    pub client: ManagerClient,
    /// The default for resources that do not set `organization`.
    pub organization: Option<Slug>,
    pub journal: CreationJournal,
    /// If false, invitation codes are left out of the state.
    pub store_invitation_codes: bool,
    /// Canceled when Terraform is interrupted.
    pub stop: CancellationToken,
}

/// The context of one request from Terraform, with its deadline.
#[derive(Debug, Clone)]
pub struct RequestContext {
    pub provider: ProviderContext,
    pub deadline: Instant,
    /// The idempotency key, chosen at plan time. A saved plan that is applied twice sends the same key.
    pub idempotency_key: String,
}

impl RequestContext {
    pub fn client(&self) -> &ManagerClient {
        &self.provider.client
    }

    /// Makes a change that replicas have not confirmed succeed, and adds it to `changes`. It is in force, so the state
    /// must record it.
    pub fn with_unconfirmed_changes(mut self, changes: &UnconfirmedChanges) -> RequestContext {
        self.provider.client = self.provider.client.with_unconfirmed_changes(changes.clone());
        self
    }

    /// Returns the object's `organization`, or else the provider's default.
    pub fn organization(&self, object: &AttributeMap) -> Result<Slug, Diagnostic> {
        match object.text("organization") {
            Some(text) => text.parse().map_err(|_| {
                Diagnostic::error(
                    "Invalid organization",
                    format!("{text:?} is not a valid organization name."),
                )
                .for_attribute("organization")
            }),
            None => self.provider.organization.clone().ok_or_else(no_organization),
        }
    }

    /// Creates a resource exactly once, even if Terraform or the provider is killed in between (see
    /// `journal`).
    ///
    /// `request` is the request body and `scope` identifies the parent resource. `send` sends the request
    /// with the given client. `exists` checks that the resource in a replayed response has not been deleted
    /// since. `id` returns the ID of the created resource.
    pub async fn create_once<T, S, SF, L, LF>(
        &self,
        type_name: &str,
        scope: &str,
        request: &impl Serialize,
        send: S,
        exists: L,
        id: impl Fn(&T) -> String,
    ) -> Result<T, CreateError>
    where
        S: Fn(ManagerClient) -> SF,
        SF: Future<Output = Result<T, ClientError>>,
        L: Fn(ManagerClient, String) -> LF,
        LF: Future<Output = Result<bool, ClientError>>,
    {
        let journal = &self.provider.journal;
        let body = serde_json::to_string(request).map_err(CreateError::Request)?;
        let digest = CreationJournal::digest(&[self.client().server(), type_name, scope, &body]);
        let mut new_key = self.idempotency_key.clone();

        loop {
            let creation_key =
                journal.begin(&digest, &new_key, Timestamp::now()).map_err(CreateError::Journal)?;
            let keyed_client = self.client().with_idempotency_key(&creation_key.key)?;
            match send(keyed_client).await {
                Ok(created) => {
                    let id = id(&created);
                    if creation_key.repeated && !exists(self.client().clone(), id.clone()).await? {
                        journal.forget(&creation_key.key).map_err(CreateError::Journal)?;
                        new_key = new_idempotency_key();
                        continue;
                    }

                    journal.record_created(&creation_key.key, &id).map_err(CreateError::Journal)?;
                    return Ok(created);
                }
                Err(error) => {
                    // A rejected request created nothing, so its entry is removed. Keep the entry if there
                    // was no response or the request was not authorized, because an earlier attempt may have
                    // succeeded.
                    if error.status().is_some_and(is_definite_rejection) {
                        journal.forget(&creation_key.key).map_err(CreateError::Journal)?;
                    }
                    return Err(error.into());
                }
            }
        }
    }

    /// Polls with exponential backoff until `poll` reports a final result. Temporary failures of the manager
    /// are retried.
    pub async fn wait_for<T, F: Future<Output = Result<PollResult<T>, ClientError>>>(
        &self,
        mut poll: impl FnMut() -> F,
    ) -> Result<T, WaitError> {
        let mut delays =
            ExponentialBackoff { initial: Duration::from_millis(100), max: Duration::from_secs(2) }.delays();
        loop {
            let progress = match poll().await {
                Ok(PollResult::Done(value)) => return Ok(value),
                Ok(PollResult::Failed(reason)) => return Err(WaitError::Failed(reason)),
                Ok(PollResult::Pending(state)) => state,
                Err(error) if is_transient(&error) => error.to_string(),
                Err(error) => return Err(WaitError::Client(error)),
            };
            let delay = delays.next_delay();
            if Instant::now() + delay > self.deadline {
                return Err(WaitError::TimedOut(progress));
            }
            tokio::select! {
                () = self.provider.stop.cancelled() => return Err(WaitError::Interrupted(progress)),
                () = tokio::time::sleep(delay) => {}
            }
        }
    }
}

pub fn new_idempotency_key() -> String {
    format!("terraform-{}", uuid::Uuid::new_v4())
}

/// Returns true if the status means that the manager evaluated the request and rejected it without any
/// effect.
fn is_definite_rejection(status: u16) -> bool {
    (400..500).contains(&status) && !matches!(status, 401 | 403 | 408 | 429)
}

fn is_transient(error: &ClientError) -> bool {
    matches!(error, ClientError::Unreachable { .. }) || error.status().is_some_and(|status| status >= 500)
}

/// The result of one poll.
#[derive(Debug)]
pub enum PollResult<T> {
    Done(T),
    /// Still in progress. The text describes the progress for the timeout message.
    Pending(String),
    Failed(String),
}

#[derive(Debug, thiserror::Error)]
pub enum CreateError {
    #[error(transparent)]
    Client(#[from] ClientError),
    #[error(
        "failed to write the creation journal, which prevents duplicate resources, to Terraform's data \
         directory"
    )]
    Journal(#[source] std::io::Error),
    #[error("failed to serialize the request")]
    Request(#[source] serde_json::Error),
}

impl CreateError {
    pub fn status(&self) -> Option<u16> {
        match self {
            CreateError::Client(error) => error.status(),
            _ => None,
        }
    }

    /// Converts the error into a diagnostic with the failed action, the cause and a remedy.
    pub fn to_diagnostic(&self, action: &str) -> Diagnostic {
        match self {
            CreateError::Client(error) => client_diagnostic(action, error),
            CreateError::Journal(_) | CreateError::Request(_) => request_diagnostic(action, self, None),
        }
    }
}

#[derive(Debug)]
pub enum WaitError {
    TimedOut(String),
    Interrupted(String),
    Failed(String),
    Client(ClientError),
}

pub fn no_organization() -> Diagnostic {
    Diagnostic::error(
        "Missing organization",
        "Neither the resource nor the provider sets an organization. Set `organization` in the resource \
         or the provider block, or set ROADSTEAD_ORG in the environment.",
    )
    .for_attribute("organization")
}

/// Builds a diagnostic with the failed action, the chain of causes and a remedy for the manager's `response`.
fn request_diagnostic(
    action: &str,
    error: &(dyn std::error::Error + 'static),
    response: Option<&ClientError>,
) -> Diagnostic {
    let reason = base_error::chain(error).to_string();
    let hint = match response.and_then(ClientError::status) {
        Some(401) => {
            " The token is invalid or has expired. Set a valid token with `token_file` or ROADSTEAD_TOKEN_FILE."
        }
        Some(403) => " If the token lacks a role or an access entry, grant it, or use another token.",
        Some(404) => " It does not exist, or the token has no access to it. Check the names and the token.",
        Some(409) => match response.and_then(ClientError::problem_type) {
            Some(ProblemType::NameTaken) => {
                " Import the existing resource with `terraform import`, or choose another name."
            }
            Some(ProblemType::DeletionProtected) => {
                " Set `deletion_protection = false`, and apply that first."
            }
            _ => " Apply again when the conflict is resolved.",
        },
        Some(429) => " Wait a moment and apply again.",
        Some(400 | 422) => " Correct the configuration.",
        Some(_) => " Apply again when the problem is resolved.",
        None => " Check that the manager is running and that `server` and `ca_cert_file` match it.",
    };
    let period = if reason.ends_with('.') { "" } else { "." };
    let request_id = response.and_then(ClientError::request_id);
    let request_id = request_id.map(|id| format!("\n\nRequest ID: {id}")).unwrap_or_default();
    Diagnostic::error(format!("Cannot {action}"), format!("{reason}{period}{hint}{request_id}"))
}

/// Like [`request_diagnostic`], for a client error. The diagnostic points to the attribute that the manager
/// reports.
pub fn client_diagnostic(action: &str, error: &ClientError) -> Diagnostic {
    let diagnostic = request_diagnostic(action, error, Some(error));
    match error.fields() {
        [field, ..] => match field.member() {
            Some(attribute) => diagnostic.for_attribute(attribute),
            None => diagnostic,
        },
        [] => diagnostic,
    }
}

/// Like [`client_diagnostic`], for a request that only operators may send. The manager responds to most other
/// callers with 404.
pub fn operator_diagnostic(action: &str, error: &ClientError) -> Diagnostic {
    if matches!(error.status(), Some(403 | 404)) {
        let detail = "Only operators may do this. Use a token with the operator role.";
        return Diagnostic::error(format!("Cannot {action}"), detail);
    }
    client_diagnostic(action, error)
}

impl WaitError {
    /// Converts the error into a diagnostic for a request that was accepted but did not complete.
    pub fn into_diagnostic(self, action: &str) -> Diagnostic {
        match self {
            WaitError::TimedOut(progress) => Diagnostic::error(
                format!("Timed out waiting to {action}"),
                format!("The operation is still in progress: {progress}. Increase the limit in `timeouts`."),
            ),
            WaitError::Interrupted(progress) => Diagnostic::error(
                format!("Interrupted while waiting to {action}"),
                format!(
                    "The operation continues without Terraform: {progress}. Apply again to see its result."
                ),
            ),
            WaitError::Failed(reason) => Diagnostic::error(
                format!("Failed to {action}"),
                format!("{reason}. Fix the cause and apply again."),
            ),
            WaitError::Client(error) => client_diagnostic(action, &error),
        }
    }
}

/// Creates a resource. If another one with the same name is still being deleted, waits for that deletion
/// first.
pub async fn create_when_name_is_free<T, C, CF, L, LF>(
    ctx: &RequestContext,
    create: C,
    is_deleting: L,
) -> Result<T, CreateError>
where
    C: Fn(RequestContext) -> CF,
    CF: Future<Output = Result<T, CreateError>>,
    L: Fn(ManagerClient) -> LF,
    LF: Future<Output = Result<bool, ClientError>>,
{
    let mut ctx = ctx.clone();
    loop {
        let conflict = match create(ctx.clone()).await {
            Err(error) if error.status() == Some(409) => error,
            other => return other,
        };
        if !is_deleting(ctx.client().clone()).await? || ctx.provider.stop.is_cancelled() {
            return Err(conflict);
        }
        if Instant::now() >= ctx.deadline {
            return Err(conflict);
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
        // Use a new key, because the manager would replay the conflict for the old one.
        ctx.idempotency_key = new_idempotency_key();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fleet_model::{FieldProblem, Problem};

    #[test]
    fn a_conflict_gets_the_remedy_for_its_type_and_the_request_id() {
        for (problem_type, expected) in [
            (ProblemType::NameTaken, "terraform import"),
            (ProblemType::DeletionProtected, "deletion_protection = false"),
            (ProblemType::QuotaExceeded, "Apply again"),
        ] {
            let problem = Problem { request_id: Some("42".to_owned()), ..Problem::new(problem_type, "no") };
            let detail = client_diagnostic("make it", &ClientError::Problem(problem)).detail;
            assert!(detail.contains(expected) && detail.ends_with("Request ID: 42"), "{detail}");
        }
    }

    #[test]
    fn diagnostic_points_to_the_rejected_attribute() {
        for (fields, expected) in [
            (&["/size"][..], Some("size")),
            (&["/labels/example.com~1team", "/size"][..], Some("labels")),
            (&[""][..], None),
            (&[][..], None),
        ] {
            let problem = Problem {
                errors: fields.iter().map(|field| FieldProblem::new(*field, "no")).collect(),
                ..Problem::new(ProblemType::InvalidRequest, "no")
            };
            let diagnostic = CreateError::Client(ClientError::Problem(problem)).to_diagnostic("make it");
            assert_eq!(diagnostic.attribute.as_deref(), expected, "{fields:?}");
            assert!(diagnostic.detail.ends_with("Correct the configuration."), "{diagnostic}");
        }
    }
}
