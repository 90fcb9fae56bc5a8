//! The [`Strategy`] trait, which holds the kind-specific behavior of the generic verbs.
//!
//! Upstream: `RESTCreateStrategy`, `RESTUpdateStrategy` and `RESTDeleteStrategy` in
//! `apiserver/pkg/registry/rest/` (`create.go`, `update.go`, `delete.go`).

use api_kinds::ResourceInfo;
use api_machinery::{Document, ErrorList, Gvr, Object, Status};
use jiff::Timestamp;
use store_mvcc::{KeySpace, WriteOp};
use tenant_admission::ClusterLookup;
use tenant_client::UserInfo;

/// The time, user and cluster state that a strategy may use during a write.
pub struct WriteContext<'a> {
    pub now: Timestamp,
    pub user: &'a UserInfo,
    /// The request's verb, as in authorization: `create`, `update`, `patch` or `delete`.
    pub verb: &'static str,
    /// The resource in the version that the request used. The document is in the storage version.
    pub requested: &'a Gvr,
    pub resource: &'a ResourceInfo,
    pub lookup: &'a dyn ClusterLookup,
    /// Gives access to internal collections, such as the allocated node ports.
    pub space: &'a KeySpace,
    pub emulation_version: crate::EmulationVersion,
}

/// The format that `metadata.name` must have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NameRule {
    /// `a.b-c`, at most 253 bytes.
    DnsSubdomain,
    /// `a-b`, at most 63 bytes.
    DnsLabel,
    /// Any valid URL path segment. RBAC uses this.
    PathSegment,
    /// An IP address in canonical form. An IPAddress object is named after its address.
    IpAddress,
}

/// The default deletion propagation of a kind, used if the client specifies none.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GarbageCollectionPolicy {
    Background,
    Orphan,
    /// The kind has no dependents and takes no garbage collection finalizers. Events use this.
    Unsupported,
}

/// Specifies which changes increment `metadata.generation`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GenerationPolicy {
    /// The kind has no generation.
    Never,
    OnSpec,
    /// Used by Deployments, whose annotations are copied to their ReplicaSets.
    OnSpecOrAnnotations,
    /// Any change outside metadata and status. Used by kinds without a spec.
    OnContent,
    /// Used by EndpointSlices, which are selected by their labels.
    OnContentOrLabels,
    /// The generation is always 1. Used by PriorityClasses.
    AlwaysOne,
    /// Any change outside metadata. Used by custom resources without a status subresource.
    OnEverything,
}

/// Specifies whether a write targets the object or its status subresource.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteScope {
    Object,
    Status,
}

/// The behavior that is specific to one kind: defaults, validation, warnings and deletion rules.
///
/// Every method has a default, so a kind implements only its differences. Documents are in the storage
/// version, and `old` is the stored object. The generic code handles metadata and `resourceVersion`.
///
/// A write calls `defaults`, `prepare_for_create` or `prepare_for_update`, `allocate`, the validation methods
/// and `warnings`, in that order.
pub trait Strategy: Send + Sync {
    fn name_rule(&self) -> NameRule {
        NameRule::DnsSubdomain
    }
    fn generation_policy(&self) -> GenerationPolicy {
        GenerationPolicy::Never
    }
    /// Returns true if a field that `prepare_for_update` drops still increments the generation.
    fn counts_dropped_fields(&self) -> bool {
        false
    }
    /// Applies the parts of upstream's `SetDefaults_*` that the field table cannot express. It runs before
    /// and after admission, so it must be idempotent.
    fn defaults(&self, _new: &mut Document) {}
    fn prepare_for_create(&self, _write_ctx: &WriteContext<'_>, _new: &mut Document) {}
    /// Runs after `prepare_for_create` if the client sent no labels.
    fn inherit_labels(&self, _new: &mut Document) {}
    fn prepare_for_update(&self, _write_ctx: &WriteContext<'_>, _new: &mut Document, _old: &Document) {}
    /// Prepares a status update. `new` has the client's status, and the rest comes from `old`.
    fn prepare_for_status_update(&self, _write_ctx: &WriteContext<'_>, _new: &mut Document, _old: &Document) {
    }
    fn validate(&self, _new: &Document) -> ErrorList {
        ErrorList::new()
    }
    /// Called instead of [`Strategy::validate`], which it may use.
    fn validate_update(&self, new: &Document, _old: &Document) -> ErrorList {
        self.validate(new)
    }
    fn validate_status_update(&self, _new: &Document, _old: &Document) -> ErrorList {
        ErrorList::new()
    }
    /// Checks rules that depend on more than the object, such as the requested version, the user's
    /// permissions or the namespace. It runs in addition to the other validation.
    fn validate_in_context(
        &self,
        _write_ctx: &WriteContext<'_>,
        _new: &Document,
        _old: Option<&Document>,
        _write: WriteScope,
    ) -> ErrorList {
        ErrorList::new()
    }
    fn warnings(&self, _new: &Document, _old: Option<&Document>) -> Vec<String> {
        Vec::new()
    }
    /// Like [`Strategy::warnings`], for a status update.
    fn status_warnings(&self, _new: &Document) -> Vec<String> {
        Vec::new()
    }
    /// Runs the validation that applies to `write`. Warnings found during validation are added to `warnings`.
    fn validate_write(
        &self,
        new: &Document,
        old: Option<&Document>,
        write: WriteScope,
        _warnings: &mut Vec<String>,
    ) -> ErrorList {
        match (write, old) {
            (WriteScope::Status, Some(old)) => self.validate_status_update(new, old),
            (WriteScope::Object, Some(old)) => self.validate_update(new, old),
            (_, None) => self.validate(new),
        }
    }
    /// Like [`Strategy::validate_write`], but returns `None` if validation would be slow enough to delay
    /// other clusters, for example because it compiles or evaluates CEL. The caller then offloads it.
    fn try_validate_inline(
        &self,
        new: &Document,
        old: Option<&Document>,
        write: WriteScope,
        warnings: &mut Vec<String>,
    ) -> Option<ErrorList> {
        Some(self.validate_write(new, old, write, warnings))
    }
    /// Returns the warning for a deletion that specifies no propagation policy.
    fn warning_on_default_deletion(&self) -> Option<&'static str> {
        None
    }
    /// Allocates or releases the object's exclusive resources (addresses, ports) before validation. Writes
    /// them into `new` and returns the operations to commit in the same command. `new` is `None` on delete.
    fn allocate(
        &self,
        _write_ctx: &WriteContext<'_>,
        _new: Option<&mut Document>,
        _old: Option<&Document>,
    ) -> Result<Vec<WriteOp>, Status> {
        Ok(Vec::new())
    }
    /// Returns the paths that field selectors may use, besides `metadata.name` and `metadata.namespace`.
    fn selectable_fields(&self) -> &'static [&'static str] {
        &[]
    }
    /// Returns true if field selectors may use `path`.
    fn is_selectable(&self, path: &str) -> bool {
        self.selectable_fields().contains(&path)
    }
    /// Returns the value of a selectable field as a string.
    fn field_value(&self, object: &Object, path: &str) -> String {
        field_text(object, path)
    }
    /// Returns true if a PUT creates an object that does not exist.
    fn allow_create_on_update(&self) -> bool {
        false
    }
    /// Returns true if a PUT without a `resourceVersion` overwrites the stored object.
    fn allow_unconditional_update(&self) -> bool {
        true
    }
    fn garbage_policy(&self) -> GarbageCollectionPolicy {
        GarbageCollectionPolicy::Background
    }
    /// Returns the grace period of a deletion in seconds, or `None` if the kind has no graceful deletion.
    fn grace_period_seconds(&self, _object: &Document, _requested: Option<i64>) -> Option<i64> {
        None
    }
    /// Returns true if an object that is marked for deletion may be removed once it has no finalizers and no
    /// grace period left.
    fn can_remove(&self, _object: &Document) -> bool {
        true
    }
    /// Returns true if other objects cannot be deleted until a controller has written this one. Such writes
    /// are allowed even on a full disk.
    fn blocks_deletions(&self) -> bool {
        false
    }
    /// Makes kind-specific changes, such as setting a phase, when an object is marked for deletion.
    fn mark_for_deletion(&self, _object: &mut Document, _now: Timestamp) {}
    /// Returns true if DELETE responds with the object instead of a `Status`.
    fn return_deleted_object(&self) -> bool {
        false
    }
    /// Returns the time to live in milliseconds, counted from the last write.
    fn ttl_ms(&self) -> Option<i64> {
        None
    }
    /// Returns true if only the status subresource may change the status.
    fn separates_status(&self) -> bool {
        true
    }
    /// Returns true if a new object gets an empty status. Upstream's status is a struct, so it is always
    /// present.
    fn has_empty_status(&self) -> bool {
        true
    }
    /// Returns true if finalizer names need no domain prefix. Upstream checks some kinds less strictly.
    fn allow_unqualified_finalizers(&self) -> bool {
        false
    }
    /// Returns the reason why objects cannot currently be created, if any.
    fn create_forbidden_reason(&self) -> Option<&'static str> {
        None
    }
    /// Returns the reason why the object with this name can never be deleted, if any.
    fn delete_forbidden_reason(&self, _name: &str) -> Option<&'static str> {
        None
    }
    /// Returns a finalizer that is added on deletion, so that cleanup runs before the object is removed.
    fn deletion_finalizer(&self) -> Option<&'static str> {
        None
    }
}

/// Validates a write and returns its errors and warnings. Slow validation is offloaded so that it does not
/// delay other clusters.
pub(crate) async fn run_validation(
    strategy: &dyn Strategy,
    version: crate::EmulationVersion,
    resource: &crate::resource::ResourceHandle,
    new: &Document,
    old: Option<&Document>,
    write: WriteScope,
) -> (ErrorList, Vec<String>) {
    // Patches, defaults and webhooks may have enlarged the object.
    tenant_request_budget::reserve_to_write(tenant_request_budget::estimate::map_bytes(&new.0)).await;
    tenant_request_budget::yield_if_offloaded().await;
    let with_warnings = |mut errors: ErrorList, mut warnings: Vec<String>| {
        crate::emulation::excuse(version, resource, old, &mut errors);
        if errors.is_empty() {
            warnings.extend(match write {
                WriteScope::Object => strategy.warnings(new, old),
                WriteScope::Status => strategy.status_warnings(new),
            });
        }
        (errors, warnings)
    };
    let mut warnings = Vec::new();
    if let Some(errors) = strategy.try_validate_inline(new, old, write, &mut warnings) {
        return with_warnings(errors, warnings);
    }
    tenant_request_budget::offload_cel(|| {
        let mut warnings = Vec::new();
        let errors = strategy.validate_write(new, old, write, &mut warnings);
        with_warnings(errors, warnings)
    })
    .await
}

/// The strategy of kinds without specific behavior.
pub(crate) struct DefaultStrategy(pub GenerationPolicy);

impl Strategy for DefaultStrategy {
    fn generation_policy(&self) -> GenerationPolicy {
        self.0
    }
}

/// Returns a scalar field as the string that selectors compare. A missing field is empty.
pub(crate) fn field_text(object: &Object, path: &str) -> String {
    match object.field(path) {
        None | Some(serde_json::Value::Null) => String::new(),
        Some(serde_json::Value::String(text)) => text,
        Some(other) => other.to_string(),
    }
}
