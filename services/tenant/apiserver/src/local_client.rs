//! The API client for in-process controllers. It uses the same authorization, admission and registry as HTTP
//! requests, without serialization.

use std::sync::{Arc, Weak};
use std::time::Duration;

use api_machinery::{Document, FieldSelector, Gvr, Object, Status};
use api_reconcile::NamedQueueStats;
use async_trait::async_trait;
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt};
use http::Method;
use http::header::{ACCEPT, CONTENT_TYPE};
use store_mvcc::Term;
use tenant_auth::{issue_token, review};
use tenant_client::{
    AggregatedApis, ApiClient, AuthorizationTarget, CreateOptions, DeleteOptions, ListOptions, ObjectList,
    PatchRequest, RequestAttributes, UserInfo, WatchEvent, WatchOptions, WatchStream,
};
use tenant_registry::{GetOptions, RegistryResponse, RequestContext, WatchEventType, WatchItem};
use tenant_request_budget::RequestPriority;

use crate::aggregation::{self, RemoteClient};
use crate::control_plane::ControlPlane;
use crate::pipeline;
use crate::request::context::PreauthorizedUser;
use crate::request::query::encode;
use crate::transport::body;

/// Maximum size of a raw response, which may come from a tenant's server. Enough for the metrics of 10,000
/// pods.
const MAX_RAW_BYTES: usize = 6 << 20;
/// Timeout for a whole raw response. The request occupies a controller worker meanwhile.
const RAW_TIMEOUT: Duration = Duration::from_secs(20);

/// An in-process client for one identity. With a fence, its writes succeed only during that Raft term.
pub struct LocalClient {
    plane: Arc<ControlPlane>,
    user: UserInfo,
    fence: Option<Term>,
    manager: String,
    /// See [`ControlPlane::exempt_client`].
    exempt: bool,
    /// See [`ControlPlane::audited_client`].
    is_audited: bool,
}

impl LocalClient {
    pub(crate) fn new(plane: Arc<ControlPlane>, user: UserInfo, fence: Option<Term>) -> LocalClient {
        let manager = field_manager_for(&user.name);
        LocalClient { plane, user, fence, manager, exempt: false, is_audited: false }
    }

    pub(crate) fn exempt(self) -> LocalClient {
        LocalClient { exempt: true, ..self }
    }

    pub(crate) fn audited(self, manager: &str) -> LocalClient {
        LocalClient { is_audited: true, manager: manager.to_owned(), ..self }
    }

    /// Records a write that has succeeded. Controllers write so much that only their deletions are recorded.
    fn audit(&self, method: Method, ctx: &RequestContext, gvr: &Gvr, target: RequestTarget<'_>) {
        if !self.is_audited && method != Method::DELETE {
            return;
        }

        let prefix = if gvr.group.is_empty() { "api" } else { "apis" };
        let scope = target.namespace.map(|namespace| format!("/namespaces/{namespace}")).unwrap_or_default();
        let mut path = format!("/{prefix}/{}{scope}/{}", gvr.api_version(), gvr.resource);
        for segment in [target.name, target.subresource].into_iter().filter(|segment| !segment.is_empty()) {
            path += &format!("/{}", encode(segment));
        }
        self.plane.audit_write(&self.user, &ctx.annotations, method, &path);
    }

    fn context(&self) -> RequestContext {
        RequestContext {
            field_manager: self.manager.clone(),
            fence: self.fence,
            exempt: self.exempt,
            ..RequestContext::for_user(self.user.clone())
        }
    }

    /// Runs a write within the cluster's memory budget. Reads return shared objects and need no reservation.
    async fn write<T>(
        &self,
        priority: RequestPriority,
        work: BoxFuture<'_, Result<T, Status>>,
    ) -> Result<T, Status> {
        self.plane.budget.for_priority(priority).run(work).await
    }

    async fn authorize(
        &self,
        verb: &str,
        gvr: &Gvr,
        location: RequestTarget<'_>,
        fields: &FieldSelector,
    ) -> Result<(), Status> {
        // A controller starts many requests in one poll, and each may have to scan large roles.
        base_fair_cpu::yield_if_overdue().await;

        // As over HTTP, a list or watch that selects one name is authorized for that name.
        let name =
            if location.name.is_empty() { fields.single_name().unwrap_or_default() } else { location.name };
        let authorization_target = AuthorizationTarget::Resource {
            group: gvr.group.to_string(),
            version: gvr.version.to_string(),
            resource: gvr.resource.to_string(),
            subresource: location.subresource.to_owned(),
            namespace: location.namespace.unwrap_or_default().to_owned(),
            name: name.to_owned(),
        };
        let access =
            RequestAttributes { verb: verb.to_owned(), target: authorization_target, fields: fields.clone() };
        self.plane.authorizer.require(&self.user, &access)
    }

    /// Returns a client for the aggregated server that serves this resource, if any.
    fn remote(&self, gvr: &Gvr) -> Option<RemoteClient<'_>> {
        let api = aggregation::api_for_group_version(&self.plane, &gvr.group, &gvr.version)?;
        Some(RemoteClient { plane: &self.plane, user: &self.user, api })
    }

    /// Sends a request through the HTTP pipeline. It is not fenced, so do not use it to write to the store.
    async fn request(&self, method: Method, path: &str, json: String) -> Result<Arc<[u8]>, Status> {
        let request = http::Request::builder()
            .method(method)
            .uri(path)
            .header(ACCEPT, "application/json")
            .header(CONTENT_TYPE, "application/json")
            .extension(PreauthorizedUser(self.user.clone()))
            .body(body::full(json))
            .map_err(|cause| Status::bad_request(cause.to_string()))?;
        let exchange = Box::pin(async {
            let response = pipeline::handle(self.plane.clone(), Arc::default(), request).await;
            let code = response.status();
            let bytes = body::read_within(response.into_body(), MAX_RAW_BYTES).await?;
            if code.is_success() {
                Ok(Arc::from(&*bytes))
            } else {
                Err(aggregation::status_from_response(code, &bytes))
            }
        });
        let result = tokio::time::timeout(RAW_TIMEOUT, exchange).await;
        result.unwrap_or_else(|_| Err(Status::timeout("context deadline exceeded")))
    }

    /// Converts a subresource's output to an object.
    fn output_to_object(&self, gvr: &Gvr, output: RegistryResponse) -> Result<Arc<Object>, Status> {
        match output {
            RegistryResponse::Object(object) => Ok(object),
            RegistryResponse::Document(document) => from_document(&document),
            RegistryResponse::Status(status) if status.status == "Success" => {
                let mut document = Document::default();
                if let Some(details) = &status.details {
                    document.set("metadata.name", details.name.clone());
                    document.set("metadata.uid", details.uid.clone());
                }
                document.set("apiVersion", gvr.api_version());
                from_document(&document)
            }
            RegistryResponse::Status(status) => Err(*status),
        }
    }
}

/// The namespace, name and subresource of a request.
#[derive(Clone, Copy, Default)]
struct RequestTarget<'a> {
    namespace: Option<&'a str>,
    name: &'a str,
    subresource: &'a str,
}

fn from_document(document: &Document) -> Result<Arc<Object>, Status> {
    Object::from_document(document).map(Arc::new).map_err(|cause| Status::internal(cause.to_string()))
}

/// Returns the field manager name that the corresponding upstream component uses.
fn field_manager_for(user: &str) -> String {
    if user.starts_with("system:serviceaccount:kube-system:") {
        return "kube-controller-manager".to_owned();
    }
    user.rsplit(':').next().unwrap_or(user).to_owned()
}

#[async_trait]
impl ApiClient for LocalClient {
    async fn get(&self, gvr: &Gvr, namespace: Option<&str>, name: &str) -> Result<Arc<Object>, Status> {
        let target = RequestTarget { namespace, name, ..RequestTarget::default() };
        self.authorize("get", gvr, target, &FieldSelector::default()).await?;
        if let Some(remote) = self.remote(gvr) {
            return remote.get(gvr, namespace, name).await;
        }
        self.plane.registry().get(&self.context(), gvr, namespace, name, &GetOptions::default()).await
    }

    async fn list(&self, gvr: &Gvr, options: ListOptions) -> Result<ObjectList, Status> {
        let namespace = options.namespace.as_deref();
        self.authorize("list", gvr, RequestTarget { namespace, ..RequestTarget::default() }, &options.fields)
            .await?;
        if let Some(remote) = self.remote(gvr) {
            return remote.list(gvr, &options).await;
        }
        let list_options = tenant_registry::ListOptions {
            labels: options.labels.clone(),
            fields: options.fields.clone(),
            ..tenant_registry::ListOptions::default()
        };
        let list = self.plane.registry().list(&self.context(), gvr, namespace, &list_options).await?;
        Ok(ObjectList { revision: list.revision, items: list.items })
    }

    async fn watch(&self, gvr: &Gvr, options: WatchOptions) -> Result<WatchStream, Status> {
        let namespace = options.namespace.as_deref();
        self.authorize(
            "watch",
            gvr,
            RequestTarget { namespace, ..RequestTarget::default() },
            &options.fields,
        )
        .await?;

        if let Some(remote) = self.remote(gvr) {
            return remote.watch(gvr, &options).await;
        }

        let watch_options = tenant_registry::WatchOptions {
            labels: options.labels.clone(),
            fields: options.fields.clone(),
            resource_version: options.after.to_string(),
            // No bookmarks: they need a timer per watch, and in-process controllers resume by listing.
            allow_bookmarks: false,
            ..tenant_registry::WatchOptions::default()
        };
        let watch = self.plane.registry().watch(&self.context(), gvr, namespace, &watch_options).await?;

        let events = futures::stream::unfold(Some(watch), |watch| async move {
            let mut watch = watch?;
            match watch.next().await? {
                Err(status) => Some((Err(status), None)),
                Ok(WatchItem::Bookmark { revision, .. }) => {
                    Some((Ok(WatchEvent::Bookmark(revision)), Some(watch)))
                }
                Ok(WatchItem::Change { change, object, .. }) => {
                    let event = match change {
                        WatchEventType::Added => WatchEvent::Added(object),
                        WatchEventType::Modified => WatchEvent::Modified(object),
                        WatchEventType::Deleted => WatchEvent::Deleted(object),
                    };
                    Some((Ok(event), Some(watch)))
                }
            }
        });
        Ok(events.boxed())
    }

    async fn create(
        &self,
        gvr: &Gvr,
        object: Document,
        options: CreateOptions,
    ) -> Result<Arc<Object>, Status> {
        let namespace = options.namespace.as_deref();
        let Some((name, subresource)) = &options.subresource else {
            self.authorize(
                "create",
                gvr,
                RequestTarget { namespace, ..RequestTarget::default() },
                &FieldSelector::default(),
            )
            .await?;

            if review::GROUPS.contains(&&*gvr.group) {
                let plane = &self.plane;
                let namespace = namespace.unwrap_or_default();
                let result = review::evaluate(
                    &gvr.resource,
                    &plane.authenticator,
                    &plane.authorizer,
                    &self.user,
                    namespace,
                    object,
                );
                return from_document(&result.ok_or_else(Status::no_route)??);
            }

            let ctx = self.context();
            let creation = self.plane.registry().create(&ctx, gvr, namespace, object).boxed();
            let written = self.write(RequestPriority::Normal, creation).await?;
            self.audit(Method::POST, &ctx, gvr, RequestTarget { namespace, ..RequestTarget::default() });
            return Ok(written.object);
        };

        self.authorize(
            "create",
            gvr,
            RequestTarget { namespace, name, subresource },
            &FieldSelector::default(),
        )
        .await?;

        let registry = self.plane.registry();
        if *subresource == "token" {
            let namespace = namespace.unwrap_or_default();
            let now = self.plane.clock.now();
            let pki = self.plane.pki();
            let issuer = pki.issuer();
            let issued =
                issue_token(registry.group().space(), issuer, &self.user, namespace, name, object, now)?;
            return from_document(&issued);
        }

        let output = self
            .write(
                RequestPriority::Normal,
                registry
                    .create_subresource(&self.context(), gvr, namespace, name, subresource, object)
                    .boxed(),
            )
            .await?;
        self.output_to_object(gvr, output)
    }

    async fn create_dry_run(
        &self,
        gvr: &Gvr,
        namespace: Option<&str>,
        object: Document,
    ) -> Result<Arc<Object>, Status> {
        let target = RequestTarget { namespace, ..RequestTarget::default() };
        self.authorize("create", gvr, target, &FieldSelector::default()).await?;

        let context = RequestContext { dry_run: true, ..self.context() };
        let creation = self.plane.registry().create(&context, gvr, namespace, object).boxed();
        let written = self.write(RequestPriority::Normal, creation).await?;
        Ok(written.object)
    }

    async fn update(
        &self,
        gvr: &Gvr,
        subresource: Option<&str>,
        object: Document,
    ) -> Result<Arc<Object>, Status> {
        let namespace = object.namespace().to_owned();
        let name = object.name().to_owned();
        let namespace = (!namespace.is_empty()).then_some(namespace.as_str());
        let target = RequestTarget { namespace, name: &name, subresource: subresource.unwrap_or_default() };
        self.authorize("update", gvr, target, &FieldSelector::default()).await?;

        if let (Some("scale"), Some(namespace)) = (subresource, namespace)
            && let Some(remote) = self.remote(gvr)
        {
            let namespace = encode(namespace);
            let name = encode(&name);
            let path = format!("{}/namespaces/{namespace}/{}/{name}/scale", remote.api.path(), gvr.resource);
            let sent = from_document(&object);
            self.request(Method::PUT, &path, object.into_value().to_string()).await?;
            return sent;
        }

        let registry = self.plane.registry();
        match subresource {
            None => Ok(self
                .write(
                    RequestPriority::Normal,
                    registry.update(&self.context(), gvr, namespace, &name, object).boxed(),
                )
                .await?
                .object),
            Some(subresource) => {
                let output = self
                    .write(
                        RequestPriority::Normal,
                        registry
                            .update_subresource(&self.context(), gvr, namespace, &name, subresource, object)
                            .boxed(),
                    )
                    .await?;
                self.output_to_object(gvr, output)
            }
        }
    }

    async fn patch(
        &self,
        gvr: &Gvr,
        subresource: Option<&str>,
        namespace: Option<&str>,
        name: &str,
        patch: PatchRequest,
    ) -> Result<Arc<Object>, Status> {
        let target = RequestTarget { namespace, name, subresource: subresource.unwrap_or_default() };
        self.authorize("patch", gvr, target, &FieldSelector::default()).await?;
        if subresource.is_none()
            && let Some(remote) = self.remote(gvr)
        {
            return remote.patch(gvr, namespace, name, &patch).await;
        }

        let registry = self.plane.registry();
        let ctx = self.context();
        let patched = match subresource {
            None => {
                let write = registry.patch(&ctx, gvr, namespace, name, &patch).boxed();
                self.write(RequestPriority::Normal, write).await?.object
            }
            Some(subresource) => {
                let write =
                    registry.patch_subresource(&ctx, gvr, namespace, name, subresource, &patch).boxed();
                let output = self.write(RequestPriority::Normal, write).await?;
                self.output_to_object(gvr, output)?
            }
        };
        self.audit(Method::PATCH, &ctx, gvr, target);
        Ok(patched)
    }

    async fn delete(
        &self,
        gvr: &Gvr,
        namespace: Option<&str>,
        name: &str,
        options: DeleteOptions,
    ) -> Result<(), Status> {
        self.authorize(
            "delete",
            gvr,
            RequestTarget { namespace, name, ..RequestTarget::default() },
            &FieldSelector::default(),
        )
        .await?;
        if let Some(remote) = self.remote(gvr) {
            return remote.delete(gvr, namespace, name, &options).await;
        }
        let ctx = self.context();
        self.write(
            RequestPriority::Essential,
            self.plane.registry().delete(&ctx, gvr, namespace, name, &options).boxed(),
        )
        .await?;
        self.audit(Method::DELETE, &ctx, gvr, RequestTarget { namespace, name, ..RequestTarget::default() });
        Ok(())
    }

    async fn get_raw(&self, path: &str) -> Result<Arc<[u8]>, Status> {
        self.request(Method::GET, path, String::new()).await
    }

    async fn aggregated_apis(&self) -> AggregatedApis {
        aggregation::served_resources(&self.plane).await
    }

    fn log_error(&self, component: &'static str, message: &str) {
        self.plane.error_log().record(component, message);
    }

    fn publish_work_queues(&self, queues: Weak<NamedQueueStats>) {
        *self.plane.metrics.work_queues.lock() = queues;
    }
}
