//! A client of aggregated API servers for in-process controllers.
//!
//! The namespace controller and the garbage collector also handle objects stored in aggregated servers. They
//! only need metadata, so only metadata is requested.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use api_machinery::{Document, Gvr, Object, Status, StatusReason};
use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use http::header::{ACCEPT, CONTENT_TYPE};
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use http_body_util::BodyExt;
use serde_json::{Value, json};
use tenant_client::{
    AggregatedResource, DeleteOptions, ListOptions, ObjectList, PatchRequest, PropagationPolicy, UserInfo,
    WatchEvent, WatchOptions, WatchStream,
};
use tenant_outbound::CallLimits;

use super::{AggregatedApi, discovery_cache, forward};
use crate::control_plane::ControlPlane;
use crate::proxy::{kubelet, upgrade};
use crate::request::query::encode;
use crate::transport::body::{BodyError, empty, erase, read_within};

const LIMITS: CallLimits = CallLimits { timeout: Duration::from_secs(30), response_bytes: 4 << 20 };
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// Objects requested per list page.
const PAGE_SIZE: usize = 250;
/// Maximum objects per list, which limits the memory that a tenant's server can use in this process.
/// Upstream's garbage collector has no limit, but does not share its machine.
const MAX_LIST_OBJECTS: usize = 20_000;
/// Maximum size of an object after removing the fields that controllers do not read.
const MAX_OBJECT_BYTES: usize = 8 * 1024;
/// Maximum number of aggregated resources that controllers watch.
const MAX_WATCHED_RESOURCES: usize = 256;
/// Maximum size of a watch event: the largest object that this server accepts, plus its envelope.
const MAX_EVENT_BYTES: usize = 4 << 20;

const ACCEPT_METADATA: &str = "application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1,application/json";
const ACCEPT_METADATA_LIST: &str =
    "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1,application/json";

/// Returns the resources of all aggregated servers, each in one version only.
pub async fn served_resources(plane: &ControlPlane) -> tenant_client::AggregatedApis {
    let (registered, discovered) = discovery_cache::discover(plane).await;
    let mut apis = tenant_client::AggregatedApis::default();
    let mut seen_resources = HashSet::new();
    for (api, discovered) in registered.aggregated.iter().zip(discovered) {
        let Some(resources) = discovered else {
            apis.unavailable.push(api.api_version());
            continue;
        };
        for info in resources.iter() {
            let is_new = seen_resources.insert((info.gvr.group.clone(), info.gvr.resource.clone()));
            if is_new && apis.served.len() < MAX_WATCHED_RESOURCES {
                apis.served.push(AggregatedResource {
                    gvr: info.gvr.clone(),
                    gvk: info.gvk.clone(),
                    namespaced: info.namespaced,
                    verbs: info.verbs.iter().map(ToString::to_string).collect(),
                });
            }
        }
    }
    apis
}

/// A client of one aggregated group version, acting as one user.
pub struct RemoteClient<'a> {
    pub plane: &'a Arc<ControlPlane>,
    pub user: &'a UserInfo,
    pub api: Arc<AggregatedApi>,
}

impl RemoteClient<'_> {
    fn path(&self, gvr: &Gvr, namespace: Option<&str>, name: &str) -> String {
        let mut path = self.api.path();
        if let Some(namespace) = namespace {
            path += &format!("/namespaces/{}", encode(namespace));
        }
        path += &format!("/{}", gvr.resource);
        if !name.is_empty() {
            path += &format!("/{}", encode(name));
        }
        path
    }

    fn headers(&self, accept: &'static str, content_type: &'static str) -> HeaderMap {
        let mut headers = HeaderMap::new();
        headers.insert(ACCEPT, HeaderValue::from_static(accept));
        headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
        forward::set_identity_headers(&mut headers, self.user);
        headers
    }

    async fn send(
        &self,
        method: Method,
        target: &str,
        headers: HeaderMap,
        body: Option<Value>,
    ) -> Result<Value, Status> {
        if !self.api.available {
            return Err(Status::unavailable("service unavailable"));
        }
        let destination = self.api.destination(self.plane).map_err(Status::unavailable)?;
        let body = body.map(|body| Bytes::from(body.to_string())).unwrap_or_default();
        let mut request = http::Request::builder()
            .method(method)
            .uri(target)
            .body(body)
            .map_err(|cause| Status::internal(cause.to_string()))?;
        *request.headers_mut() = headers;
        let response = self.plane.outbound().call(&destination, request, LIMITS).await;
        let response = response
            .map_err(|cause| Status::unavailable(format!("error trying to reach service: {cause}")))?;
        if !response.status().is_success() {
            return Err(status_from_response(response.status(), response.body()));
        }
        base_json::from_slice(response.body()).map_err(|cause| Status::internal(cause.to_string()))
    }

    pub async fn get(&self, gvr: &Gvr, namespace: Option<&str>, name: &str) -> Result<Arc<Object>, Status> {
        let headers = self.headers(ACCEPT_METADATA, "application/json");
        let value = self.send(Method::GET, &self.path(gvr, namespace, name), headers, None).await?;
        metadata_only_object(gvr, value)
    }

    pub async fn list(&self, gvr: &Gvr, options: &ListOptions) -> Result<ObjectList, Status> {
        let path = self.path(gvr, options.namespace.as_deref(), "");
        let mut list = ObjectList { revision: 0, items: Vec::new() };
        let mut continue_token = String::new();
        let mut object_count = 0;

        loop {
            let target = format!("{path}?limit={PAGE_SIZE}&continue={}", encode(&continue_token));
            let mut page = self
                .send(Method::GET, &target, self.headers(ACCEPT_METADATA_LIST, "application/json"), None)
                .await?;
            let items = match page.get_mut("items").map(Value::take) {
                Some(Value::Array(items)) => items,
                _ => Vec::new(),
            };

            // Count short pages as full, so that pagination always ends.
            object_count += items.len().max(PAGE_SIZE);
            if object_count > MAX_LIST_OBJECTS {
                let reason = format!("{} has more than {MAX_LIST_OBJECTS} objects", gvr.group_resource());
                return Err(Status::internal(reason));
            }

            for item in items {
                let object = metadata_only_object(gvr, item)?;
                if options.labels.matches(&object.header.labels) {
                    list.items.push(object);
                }
            }

            let text = |name: &str| page["metadata"][name].as_str().unwrap_or_default().to_owned();
            list.revision = text("resourceVersion").parse().unwrap_or(0);
            continue_token = text("continue");
            if continue_token.is_empty() {
                return Ok(list);
            }
        }
    }

    pub async fn patch(
        &self,
        gvr: &Gvr,
        namespace: Option<&str>,
        name: &str,
        patch: &PatchRequest,
    ) -> Result<Arc<Object>, Status> {
        let (content_type, body) = match patch {
            PatchRequest::Json(patch) => ("application/json-patch+json", patch),
            PatchRequest::Merge(patch) => ("application/merge-patch+json", patch),
            PatchRequest::Strategic(patch) => ("application/strategic-merge-patch+json", patch),
            PatchRequest::Apply { .. } => return Err(Status::method_not_allowed()),
        };
        let headers = self.headers(ACCEPT_METADATA, content_type);
        let target = self.path(gvr, namespace, name);
        metadata_only_object(gvr, self.send(Method::PATCH, &target, headers, Some(body.clone())).await?)
    }

    pub async fn delete(
        &self,
        gvr: &Gvr,
        namespace: Option<&str>,
        name: &str,
        options: &DeleteOptions,
    ) -> Result<(), Status> {
        let mut body = json!({"kind": "DeleteOptions", "apiVersion": "v1"});
        if let Some(propagation) = options.propagation {
            body["propagationPolicy"] = match propagation {
                PropagationPolicy::Background => "Background",
                PropagationPolicy::Foreground => "Foreground",
                PropagationPolicy::Orphan => "Orphan",
            }
            .into();
        }
        if let Some(seconds) = options.grace_period_seconds {
            body["gracePeriodSeconds"] = seconds.into();
        }
        for (field, value) in [("uid", &options.uid), ("resourceVersion", &options.resource_version)] {
            if let Some(value) = value {
                body["preconditions"][field] = value.as_str().into();
            }
        }
        let headers = self.headers("application/json", "application/json");
        self.send(Method::DELETE, &self.path(gvr, namespace, name), headers, Some(body)).await.map(drop)
    }

    pub async fn watch(&self, gvr: &Gvr, options: &WatchOptions) -> Result<WatchStream, Status> {
        if !self.api.available {
            return Err(Status::unavailable("service unavailable"));
        }

        let unreachable =
            |cause: String| Status::unavailable(format!("error trying to reach service: {cause}"));
        let destination = self.api.destination(self.plane).map_err(unreachable)?;
        let connection = self.plane.outbound().connect(&destination, CONNECT_TIMEOUT).await;
        let connection = connection.map_err(|cause| unreachable(cause.to_string()))?;

        let mut headers = self.headers(ACCEPT_METADATA, "application/json");
        let host = HeaderValue::from_str(&connection.authority);
        headers.extend(host.map(|host| (http::header::HOST, host)));
        let mut sender = kubelet::handshake(self.plane, connection.stream).await.map_err(unreachable)?;

        let path = self.path(gvr, options.namespace.as_deref(), "");
        let target = format!("{path}?watch=true&allowWatchBookmarks=true&resourceVersion={}", options.after);
        let request = upgrade::build_request(Method::GET, &target, headers, empty())?;
        let response = base_net::http_client::send_http1(&mut sender, request)
            .await
            .map_err(|cause| unreachable(cause.to_string()))?;

        let code = response.status();
        let body = erase(response.into_body());
        if !code.is_success() {
            return Err(status_from_response(code, &read_within(body, 64 * 1024).await.unwrap_or_default()));
        }

        let gvr = gvr.clone();
        let events = lines(body.into_data_stream().boxed()).map(move |line| parse_event(&gvr, &line?));
        Ok(events.boxed())
    }
}

/// Splits a body into lines, without the newlines.
fn lines(body: BoxStream<'static, Result<Bytes, BodyError>>) -> BoxStream<'static, Result<Vec<u8>, Status>> {
    let to_status = |cause: BodyError| Status::unavailable(cause.to_string());
    let state = (body.map_err(to_status), Vec::new());
    futures::stream::try_unfold(state, |(mut body, mut buffer)| async move {
        loop {
            if let Some(end) = buffer.iter().position(|byte| *byte == b'\n') {
                let rest = buffer.split_off(end + 1);
                buffer.truncate(end);
                return Ok(Some((buffer, (body, rest))));
            }
            if buffer.len() > MAX_EVENT_BYTES {
                return Err(Status::internal("watch event is too large"));
            }
            match body.try_next().await? {
                Some(chunk) => buffer.extend_from_slice(&chunk),
                None => return Ok(None),
            }
        }
    })
    .boxed()
}

fn parse_event(gvr: &Gvr, line: &[u8]) -> Result<WatchEvent, Status> {
    let mut event: Value =
        base_json::from_slice(line).map_err(|cause| Status::internal(cause.to_string()))?;
    let mut member = |name: &str| event.get_mut(name).map(Value::take).unwrap_or_default();
    let kind = member("type");
    let body = member("object");
    if kind == "ERROR" {
        let unknown = || Status::internal("the watch ended with an error");
        return Err(serde_json::from_value(body).unwrap_or_else(|_| unknown()));
    }
    let object = metadata_only_object(gvr, body)?;
    match kind.as_str() {
        Some("ADDED") => Ok(WatchEvent::Added(object)),
        Some("MODIFIED") => Ok(WatchEvent::Modified(object)),
        Some("DELETED") => Ok(WatchEvent::Deleted(object)),
        Some("BOOKMARK") => Ok(WatchEvent::Bookmark(object.header.revision)),
        _ => Err(Status::internal(format!("unknown event {kind}"))),
    }
}

/// Reduces an object to the metadata that controllers read: identity, owners and finalizers.
fn metadata_only_object(gvr: &Gvr, value: Value) -> Result<Arc<Object>, Status> {
    let invalid_object = |cause: String| {
        Status::internal(format!("invalid {} from aggregated API server: {cause}", gvr.group_resource()))
    };
    let received = Document::from_value(value).ok_or_else(|| invalid_object("not an object".to_owned()))?;
    let mut document = Document::default();
    document.set("apiVersion", gvr.api_version());
    let mut metadata = received.metadata().cloned().unwrap_or_default();
    for unused_field in ["annotations", "managedFields"] {
        metadata.remove(unused_field);
    }
    document.set("metadata", metadata);
    let object = Object::from_document(&document).map_err(|cause| invalid_object(cause.to_string()))?;
    if object.body().len() > MAX_OBJECT_BYTES {
        return Err(invalid_object(format!("an object with more than {MAX_OBJECT_BYTES} bytes of metadata")));
    }
    Ok(Arc::new(object))
}

/// Converts an error response to a `Status`.
pub fn status_from_response(code: StatusCode, body: &[u8]) -> Status {
    if let Ok(status) = base_json::from_slice::<Status>(body)
        && status.code >= 400
    {
        return status;
    }
    let text = String::from_utf8_lossy(body).trim().to_owned();
    match code.as_u16() {
        404 => Status::no_route(),
        code => Status::failure(code, StatusReason::Unknown, text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn parses_events_across_chunk_boundaries() {
        let gvr = Gvr::new("wardle.example.com", "v1alpha1", "flunders");
        let sent = concat!(
            r#"{"type":"ADDED","object":{"metadata":{"name":"a","resourceVersion":"7"}}}"#,
            "\n",
            r#"{"type":"BOOKMARK","object":{"metadata":{"resourceVersion":"9"}}}"#,
            "\n",
            r#"{"type":"ERROR","object":{"kind":"Status","status":"Failure","code":410,"message":"old"}}"#,
            "\n",
        );

        for size in [1, 7, 80, 1000] {
            let chunks: Vec<_> = sent.as_bytes().chunks(size).map(|chunk| Ok(Bytes::from(chunk))).collect();
            let events =
                lines(futures::stream::iter(chunks).boxed()).map(|line| parse_event(&gvr, &line.unwrap()));
            let actual: Vec<String> = events
                .map(|event| match event {
                    Ok(WatchEvent::Added(object)) => {
                        format!("{}@{}", object.header.name, object.header.revision)
                    }
                    Ok(WatchEvent::Bookmark(revision)) => revision.to_string(),
                    Ok(other) => format!("{other:?}"),
                    Err(status) => status.code.to_string(),
                })
                .collect()
                .await;
            assert_eq!(actual, ["a@7", "9", "410"], "in pieces of {size}");
        }
    }

    #[test]
    fn keeps_only_bounded_metadata() {
        let gvr = Gvr::new("wardle.example.com", "v1alpha1", "flunders");
        let long = "x".repeat(100_000);
        let reduced = metadata_only_object(
            &gvr,
            json!({"metadata": {"name": "a", "annotations": {"a": long}}, "spec": long}),
        );
        assert!(reduced.unwrap().body().len() < 100);
        let refused = metadata_only_object(&gvr, json!({"metadata": {"name": "a", "finalizers": [long]}}));
        assert!(refused.unwrap_err().message.contains("8192 bytes"));
    }
}
