//! Request context, options and result types of the registry.

use std::sync::Arc;

use api_machinery::{Document, FieldSelector, LabelSelector, Object, Status};
use store_mvcc::Term;
use tenant_admission::{AdmissionOptions, AuditAnnotations, WarningRecorder};
use tenant_client::{DeleteOptions, UserInfo};
use tokio::time::Instant;

/// The user and the options that apply to a whole request, independent of its verb and object.
#[derive(Debug, Clone, Default)]
pub struct RequestContext {
    pub user: UserInfo,
    /// Run admission and validation, but store nothing.
    pub dry_run: bool,
    /// The owner of the fields that this request sets. It comes from `fieldManager`, or else from the first
    /// word of the user agent.
    pub field_manager: String,
    /// True if the client set `fieldManager` explicitly. Only then is it passed to webhooks.
    pub explicit_field_manager: bool,
    pub field_validation: FieldValidation,
    /// The leader term of the in-process controller that sends the request. A write is rejected in any other
    /// term. `None` for external clients.
    pub fence: Option<Term>,
    pub request_id: Arc<str>,
    /// The request deadline, if there is one.
    pub deadline: Option<Instant>,
    /// Collects the response's `Warning` headers.
    pub warnings: WarningRecorder,
    /// Collects annotations for the audit event.
    pub annotations: AuditAnnotations,
    /// Skips admission because the enclosing request was already admitted, as when a binding or eviction
    /// updates its pod.
    pub admitted: bool,
    /// Skips the tenant's webhooks, policies and quotas. Set only for the service's own in-process writes.
    pub exempt: bool,
    /// True if the request only reads, and has already passed a read barrier.
    pub has_caught_up: bool,
}

impl RequestContext {
    /// Returns true if an in-process controller sent the request. Controllers read only the metadata of
    /// custom resources, so conversion webhooks are skipped for them and a failing webhook cannot block them.
    pub(crate) fn is_internal(&self) -> bool {
        self.fence.is_some()
    }
    /// Returns a default context for `user`, with the user's name as the field manager.
    pub fn for_user(user: UserInfo) -> RequestContext {
        RequestContext { field_manager: user.name.clone(), user, ..RequestContext::default() }
    }
    /// Returns the request options that are passed to admission.
    pub(crate) fn admission_options<'a>(&'a self, delete: Option<&'a DeleteOptions>) -> AdmissionOptions<'a> {
        let field_validation = match self.field_validation {
            FieldValidation::Ignore => "Ignore",
            // `Warn` is the server's default, so it is left unset.
            FieldValidation::Warn => "",
            FieldValidation::Strict => "Strict",
        };
        let field_manager = if self.explicit_field_manager { &*self.field_manager } else { "" };
        AdmissionOptions {
            field_manager,
            field_validation,
            delete,
            deadline: self.deadline,
            exempt: self.exempt,
        }
    }
}

/// Specifies how unknown and duplicate fields are handled. Request bodies are checked when they are decoded.
/// The registry checks patches, whose result is only known after they are applied.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum FieldValidation {
    Ignore,
    #[default]
    Warn,
    Strict,
}

/// Options of a get. `resource_version` is the client's value, or empty if unset.
#[derive(Debug, Clone, Default)]
pub struct GetOptions {
    pub resource_version: String,
}

#[derive(Debug, Clone, Default)]
pub struct ListOptions {
    pub labels: LabelSelector,
    pub fields: FieldSelector,
    /// 0 for no limit.
    pub limit: u64,
    pub continue_token: String,
    pub resource_version: String,
    /// Empty, `Exact` or `NotOlderThan`.
    pub resource_version_match: String,
    /// Valid only for watches. A list that sets it is rejected.
    pub send_initial_events: Option<bool>,
}

#[derive(Debug, Clone, Default)]
pub struct WatchOptions {
    pub labels: LabelSelector,
    pub fields: FieldSelector,
    pub resource_version: String,
    pub resource_version_match: String,
    pub send_initial_events: Option<bool>,
    pub allow_bookmarks: bool,
}

/// One page of a list, read at `revision`.
#[derive(Debug, Clone, Default)]
pub struct ObjectList {
    pub revision: u64,
    pub items: Vec<Arc<Object>>,
    /// The token for the next page. `None` on the last page.
    pub continue_token: Option<String>,
    /// The number of remaining items. It is only known for lists without selectors.
    pub remaining: Option<u64>,
}

/// The result of a create, update or patch.
#[derive(Debug, Clone)]
pub struct WrittenObject {
    pub object: Arc<Object>,
    /// True if the object was created, possibly by an update or apply. The HTTP status is then 201.
    pub created: bool,
}

#[derive(Debug, Clone)]
pub enum DeleteOutcome {
    /// The object was removed. The response is a `Status`, or for some kinds the object's last state.
    Removed(RegistryResponse),
    /// Finalizers or a grace period delay the removal. Holds the object's current state.
    Pending(Arc<Object>),
}

/// The response to a subresource request or a deletion.
#[derive(Debug, Clone)]
pub enum RegistryResponse {
    Object(Arc<Object>),
    /// An object of a kind that is not stored (`Scale`), with its `apiVersion` and `kind`.
    Document(Document),
    Status(Box<Status>),
}
