//! The API for loops of this process: the same authorization, admission and registry as over HTTP, without
//! the bytes.

use std::sync::Arc;
use std::time::Duration;

use api_machinery::{Document, FieldSelector, Gvr, Object, Status};
use async_trait::async_trait;
use futures::StreamExt;
use http::Method;
use http::header::{ACCEPT, CONTENT_TYPE};
use store_mvcc::Term;
use tenant_auth::{issue_token, review};
use tenant_client::{
    Access, Api, CreateOptions, DeleteOptions, Elsewhere, ListOptions, ObjectList, Patch, Target, UserInfo,
    WatchEvent, WatchOptions, WatchStream,
};
use tenant_registry::{Change, Context, GetOptions, Output, WatchItem};

use crate::aggregate::{self, Remote};
use crate::past::Admitted;
use crate::plane::ControlPlane;
use crate::query::encode;
use crate::{body, pipeline};

/// Of an answer that a loop reads as bytes, which may be a tenant's server's: the metrics of 10,000 pods.
const RAW_BYTES: usize = 6 << 20;
/// Until its last byte; the loop has a worker less meanwhile.
const RAW_TIMEOUT: Duration = Duration::from_secs(20);

/// One identity's access, for as long as it leads.
pub struct LocalClient {
    plane: Arc<ControlPlane>,
    user: UserInfo,
    fence: Option<Term>,
    manager: String,
}

impl LocalClient {
    pub(crate) fn new(plane: Arc<ControlPlane>, user: UserInfo, fence: Option<Term>) -> LocalClient {
        let manager = manager_of(&user.name);
        LocalClient { plane, user, fence, manager }
    }

    fn context(&self) -> Context {
        Context { field_manager: self.manager.clone(), fence: self.fence, ..Context::of(self.user.clone()) }
    }

    fn authorize(
        &self,
        verb: &str,
        of: &Gvr,
        place: Place<'_>,
        fields: &FieldSelector,
    ) -> Result<(), Status> {
        // A list or watch of one name is about that name, as it is over HTTP.
        let name = if place.name.is_empty() { fields.single_name().unwrap_or_default() } else { place.name };
        let target = Target::Resource {
            group: of.group.to_string(),
            version: of.version.to_string(),
            resource: of.resource.to_string(),
            subresource: place.subresource.to_owned(),
            namespace: place.namespace.unwrap_or_default().to_owned(),
            name: name.to_owned(),
        };
        let access = Access { verb: verb.to_owned(), target, fields: fields.clone() };
        self.plane.authority.require(&self.user, &access)
    }

    /// The API of the aggregated server that has this resource, if one has.
    fn remote(&self, of: &Gvr) -> Option<Remote<'_>> {
        let to = aggregate::serving(&self.plane, &of.group, &of.version)?;
        Some(Remote { plane: &self.plane, user: &self.user, to })
    }

    /// A request along the path of those from outside. It carries no fence, so it is not for writes to the store.
    async fn request(&self, method: Method, path: &str, json: String) -> Result<Arc<[u8]>, Status> {
        let request = http::Request::builder()
            .method(method)
            .uri(path)
            .header(ACCEPT, "application/json")
            .header(CONTENT_TYPE, "application/json")
            .extension(Admitted(self.user.clone()))
            .body(body::full(json))
            .map_err(|cause| Status::bad_request(cause.to_string()))?;
        let exchange = Box::pin(async {
            let response = pipeline::handle(self.plane.clone(), Arc::default(), request).await;
            let code = response.status();
            let bytes = body::read_within(response.into_body(), RAW_BYTES).await?;
            if code.is_success() { Ok(Arc::from(&*bytes)) } else { Err(aggregate::refusal(code, &bytes)) }
        });
        let answer = tokio::time::timeout(RAW_TIMEOUT, exchange).await;
        answer.unwrap_or_else(|_| Err(Status::timeout("context deadline exceeded")))
    }

    /// What a subresource answered, as the object it is about.
    fn object(&self, of: &Gvr, output: Output) -> Result<Arc<Object>, Status> {
        match output {
            Output::Object(object) => Ok(object),
            Output::Document(document) => from_document(&document),
            Output::Status(status) if status.status == "Success" => {
                let mut document = Document::default();
                if let Some(details) = &status.details {
                    document.set("metadata.name", details.name.clone());
                    document.set("metadata.uid", details.uid.clone());
                }
                document.set("apiVersion", of.api_version());
                from_document(&document)
            }
            Output::Status(status) => Err(*status),
        }
    }
}

/// What a verb is on, beside the resource.
#[derive(Clone, Copy, Default)]
struct Place<'a> {
    namespace: Option<&'a str>,
    name: &'a str,
    subresource: &'a str,
}

fn from_document(document: &Document) -> Result<Arc<Object>, Status> {
    Object::from_document(document).map(Arc::new).map_err(|cause| Status::internal(cause.to_string()))
}

/// Field managers as upstream's processes call themselves.
fn manager_of(user: &str) -> String {
    if user.starts_with("system:serviceaccount:kube-system:") {
        return "kube-controller-manager".to_owned();
    }
    user.rsplit(':').next().unwrap_or(user).to_owned()
}

#[async_trait]
impl Api for LocalClient {
    async fn get(&self, of: &Gvr, namespace: Option<&str>, name: &str) -> Result<Arc<Object>, Status> {
        let place = Place { namespace, name, ..Place::default() };
        self.authorize("get", of, place, &FieldSelector::default())?;
        if let Some(remote) = self.remote(of) {
            return remote.get(of, namespace, name).await;
        }
        self.plane.registry().get(&self.context(), of, namespace, name, &GetOptions::default()).await
    }

    async fn list(&self, of: &Gvr, options: ListOptions) -> Result<ObjectList, Status> {
        let namespace = options.namespace.as_deref();
        self.authorize("list", of, Place { namespace, ..Place::default() }, &options.fields)?;
        if let Some(remote) = self.remote(of) {
            return remote.list(of, &options).await;
        }
        let wanted = tenant_registry::ListOptions {
            labels: options.labels.clone(),
            fields: options.fields.clone(),
            ..tenant_registry::ListOptions::default()
        };
        let list = self.plane.registry().list(&self.context(), of, namespace, &wanted).await?;
        Ok(ObjectList { revision: list.revision, items: list.items })
    }

    async fn watch(&self, of: &Gvr, options: WatchOptions) -> Result<WatchStream, Status> {
        let namespace = options.namespace.as_deref();
        self.authorize("watch", of, Place { namespace, ..Place::default() }, &options.fields)?;
        if let Some(remote) = self.remote(of) {
            return remote.watch(of, &options).await;
        }
        let wanted = tenant_registry::WatchOptions {
            labels: options.labels.clone(),
            fields: options.fields.clone(),
            resource_version: options.after.to_string(),
            // No bookmarks: they need a timer per watch, and a loop in this process resumes by listing.
            allow_bookmarks: false,
            ..tenant_registry::WatchOptions::default()
        };
        let watch = self.plane.registry().watch(&self.context(), of, namespace, &wanted).await?;
        let events = futures::stream::unfold(Some(watch), |watch| async move {
            let mut watch = watch?;
            match watch.next().await? {
                Err(status) => Some((Err(status), None)),
                Ok(WatchItem::Bookmark { revision, .. }) => {
                    Some((Ok(WatchEvent::Bookmark(revision)), Some(watch)))
                }
                Ok(WatchItem::Change { change, object, .. }) => {
                    let event = match change {
                        Change::Added => WatchEvent::Added(object),
                        Change::Modified => WatchEvent::Modified(object),
                        Change::Deleted => WatchEvent::Deleted(object),
                    };
                    Some((Ok(event), Some(watch)))
                }
            }
        });
        Ok(events.boxed())
    }

    async fn create(
        &self,
        of: &Gvr,
        object: Document,
        options: CreateOptions,
    ) -> Result<Arc<Object>, Status> {
        let namespace = options.namespace.as_deref();
        let Some((name, subresource)) = &options.subresource else {
            self.authorize("create", of, Place { namespace, ..Place::default() }, &FieldSelector::default())?;
            if review::GROUPS.contains(&&*of.group) {
                let (plane, namespace) = (&self.plane, namespace.unwrap_or_default());
                let answer = review::evaluate(
                    &of.resource,
                    &plane.authenticator,
                    &plane.authority,
                    &self.user,
                    namespace,
                    object,
                );
                return from_document(&answer.ok_or_else(Status::no_route)??);
            }
            let written = self.plane.registry().create(&self.context(), of, namespace, object).await?;
            return Ok(written.object);
        };
        self.authorize("create", of, Place { namespace, name, subresource }, &FieldSelector::default())?;
        let registry = self.plane.registry();
        if *subresource == "token" {
            let namespace = namespace.unwrap_or_default();
            let now = self.plane.clock.now();
            let issuer = self.plane.pki().issuer();
            let issued = issue_token(registry.group().space(), issuer, namespace, name, object, now)?;
            return from_document(&issued);
        }
        let output =
            registry.create_subresource(&self.context(), of, namespace, name, subresource, object).await?;
        self.object(of, output)
    }

    async fn update(
        &self,
        of: &Gvr,
        subresource: Option<&str>,
        object: Document,
    ) -> Result<Arc<Object>, Status> {
        let (namespace, name) = (object.namespace().to_owned(), object.name().to_owned());
        let namespace = (!namespace.is_empty()).then_some(namespace.as_str());
        let place = Place { namespace, name: &name, subresource: subresource.unwrap_or_default() };
        self.authorize("update", of, place, &FieldSelector::default())?;
        if let (Some("scale"), Some(namespace)) = (subresource, namespace)
            && let Some(remote) = self.remote(of)
        {
            let (namespace, name) = (encode(namespace), encode(&name));
            let path = format!("{}/namespaces/{namespace}/{}/{name}/scale", remote.to.path(), of.resource);
            let sent = from_document(&object);
            self.request(Method::PUT, &path, object.into_value().to_string()).await?;
            return sent;
        }
        let registry = self.plane.registry();
        match subresource {
            None => Ok(registry.update(&self.context(), of, namespace, &name, object).await?.object),
            Some(subresource) => {
                let output = registry
                    .update_subresource(&self.context(), of, namespace, &name, subresource, object)
                    .await?;
                self.object(of, output)
            }
        }
    }

    async fn patch(
        &self,
        of: &Gvr,
        subresource: Option<&str>,
        namespace: Option<&str>,
        name: &str,
        patch: Patch,
    ) -> Result<Arc<Object>, Status> {
        let place = Place { namespace, name, subresource: subresource.unwrap_or_default() };
        self.authorize("patch", of, place, &FieldSelector::default())?;
        if subresource.is_none()
            && let Some(remote) = self.remote(of)
        {
            return remote.patch(of, namespace, name, &patch).await;
        }
        let registry = self.plane.registry();
        match subresource {
            None => Ok(registry.patch(&self.context(), of, namespace, name, &patch).await?.object),
            Some(subresource) => {
                let output = registry
                    .patch_subresource(&self.context(), of, namespace, name, subresource, &patch)
                    .await?;
                self.object(of, output)
            }
        }
    }

    async fn delete(
        &self,
        of: &Gvr,
        namespace: Option<&str>,
        name: &str,
        options: DeleteOptions,
    ) -> Result<(), Status> {
        self.authorize(
            "delete",
            of,
            Place { namespace, name, ..Place::default() },
            &FieldSelector::default(),
        )?;
        if let Some(remote) = self.remote(of) {
            return remote.delete(of, namespace, name, &options).await;
        }
        self.plane.registry().delete(&self.context(), of, namespace, name, &options).await.map(drop)
    }

    async fn get_raw(&self, path: &str) -> Result<Arc<[u8]>, Status> {
        self.request(Method::GET, path, String::new()).await
    }

    async fn elsewhere(&self) -> Elsewhere {
        aggregate::served(&self.plane).await
    }
}
