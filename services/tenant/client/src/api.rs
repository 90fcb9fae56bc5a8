//! The `ApiClient` trait and its request and response types.

use std::sync::{Arc, Weak};

use api_machinery::{Document, FieldSelector, Gvk, Gvr, LabelSelector, Object, Status};
use api_reconcile::NamedQueueStats;
use async_trait::async_trait;
use futures::stream::BoxStream;
use serde_json::Value;

/// Access to one cluster's API under one identity. Every error is the [`Status`] that a remote client would
/// get.
///
/// `namespace` is `None` for cluster-scoped resources, and for lists and watches across all namespaces.
/// `subresource` is `None` for the object itself, or a name such as `"status"`, `"scale"` or `"binding"`.
#[async_trait]
pub trait ApiClient: Send + Sync + 'static {
    async fn get(&self, gvr: &Gvr, namespace: Option<&str>, name: &str) -> Result<Arc<Object>, Status>;
    async fn list(&self, gvr: &Gvr, options: ListOptions) -> Result<ObjectList, Status>;
    async fn watch(&self, gvr: &Gvr, options: WatchOptions) -> Result<WatchStream, Status>;
    /// Creates an object, or posts to a subresource such as `pods/NAME/binding` if `options.subresource` is
    /// set.
    async fn create(
        &self,
        gvr: &Gvr,
        object: Document,
        options: CreateOptions,
    ) -> Result<Arc<Object>, Status>;
    /// Returns the object as [`ApiClient::create`] would store it after defaulting and admission, but stores nothing.
    async fn create_dry_run(
        &self,
        _gvr: &Gvr,
        _namespace: Option<&str>,
        _object: Document,
    ) -> Result<Arc<Object>, Status> {
        Err(Status::method_not_allowed())
    }
    /// Replaces an object. The name, namespace and `resourceVersion` are taken from the document.
    async fn update(
        &self,
        gvr: &Gvr,
        subresource: Option<&str>,
        object: Document,
    ) -> Result<Arc<Object>, Status>;
    async fn patch(
        &self,
        gvr: &Gvr,
        subresource: Option<&str>,
        namespace: Option<&str>,
        name: &str,
        patch: PatchRequest,
    ) -> Result<Arc<Object>, Status>;
    async fn delete(
        &self,
        gvr: &Gvr,
        namespace: Option<&str>,
        name: &str,
        options: DeleteOptions,
    ) -> Result<(), Status>;
    /// Returns the JSON response to a GET of `path`, which includes the escaped query. Use it for data that
    /// is not a stored object, such as a scale, metrics or one page of a list.
    async fn get_raw(&self, _path: &str) -> Result<Arc<[u8]>, Status> {
        Err(Status::method_not_allowed())
    }
    /// Returns the resources of aggregated API servers, or an empty result if there are none. These resources
    /// are accessed like any others.
    async fn aggregated_apis(&self) -> AggregatedApis {
        AggregatedApis::default()
    }
    /// Publishes the controllers' work queues in the cluster's metrics, until their statistics are dropped.
    fn publish_work_queues(&self, _queues: Weak<NamedQueueStats>) {}
    /// Adds an error to the log that the cluster's admins can read. See [`crate::ErrorLog`].
    fn log_error(&self, _component: &'static str, _message: &str) {}
}

pub type SharedApi = Arc<dyn ApiClient>;

/// The discovery result for aggregated API servers; see [`ApiClient::aggregated_apis`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AggregatedApis {
    /// The resources, each in its preferred version.
    pub served: Vec<AggregatedResource>,
    /// The group versions (`wardle.example.com/v1alpha1`) for which discovery failed.
    pub unavailable: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AggregatedResource {
    pub gvr: Gvr,
    pub gvk: Gvk,
    pub namespaced: bool,
    pub verbs: Vec<String>,
}

#[derive(Debug, Clone, Default)]
pub struct CreateOptions {
    pub namespace: Option<String>,
    /// To create a subresource: the object's name, and `binding`, `eviction` or `token`.
    pub subresource: Option<(String, &'static str)>,
}

#[derive(Debug, Clone, Default)]
pub struct ListOptions {
    pub namespace: Option<String>,
    pub labels: LabelSelector,
    pub fields: FieldSelector,
}

#[derive(Debug, Clone)]
pub struct ObjectList {
    /// The revision of the list. A watch that starts here misses no events.
    pub revision: u64,
    pub items: Vec<Arc<Object>>,
}

#[derive(Debug, Clone, Default)]
pub struct WatchOptions {
    pub namespace: Option<String>,
    pub labels: LabelSelector,
    pub fields: FieldSelector,
    /// The watch delivers events after this revision.
    pub after: u64,
}

#[derive(Debug, Clone)]
pub enum WatchEvent {
    Added(Arc<Object>),
    Modified(Arc<Object>),
    Deleted(Arc<Object>),
    /// All events up to this revision have been delivered.
    Bookmark(u64),
}

/// A stream of watch events that ends after its first error. After a 410 error, the client must list again.
pub type WatchStream = BoxStream<'static, Result<WatchEvent, Status>>;

#[derive(Debug, Clone)]
pub enum PatchRequest {
    /// RFC 6902
    Json(Value),
    /// RFC 7396
    Merge(Value),
    Strategic(Value),
    /// Server-side apply
    Apply {
        document: Value,
        manager: String,
        force: bool,
    },
}

#[derive(Debug, Clone, Default)]
pub struct DeleteOptions {
    pub propagation: Option<PropagationPolicy>,
    pub grace_period_seconds: Option<i64>,
    /// Preconditions. The request fails with 409 if they do not hold.
    pub uid: Option<String>,
    pub resource_version: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PropagationPolicy {
    Background,
    Foreground,
    Orphan,
}
