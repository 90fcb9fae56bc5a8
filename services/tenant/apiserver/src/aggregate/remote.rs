//! The API of an aggregated server, for loops of this process.
//!
//! Namespaces are emptied and garbage is collected wherever objects live. These loops want metadata and nothing
//! else, so nothing else is asked for.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use api_machinery::{Document, Gvr, Object, Reason, Status};
use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use http::header::{ACCEPT, CONTENT_TYPE};
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use http_body_util::BodyExt;
use serde_json::{Value, json};
use tenant_client::{
    DeleteOptions, ListOptions, ObjectList, Patch, Propagation, ServedElsewhere, UserInfo, WatchEvent,
    WatchOptions, WatchStream,
};
use tenant_outbound::Limits;

use super::{Elsewhere, forward, heard};
use crate::body::{BodyError, empty, erase, read_within};
use crate::plane::ControlPlane;
use crate::query::encode;
use crate::{kubelet, streams};

const LIMITS: Limits = Limits { timeout: Duration::from_secs(30), response_bytes: 4 << 20 };
const CONNECT: Duration = Duration::from_secs(20);
/// Objects that a page of a list is asked for.
const PAGE: usize = 250;
/// Of one list: what this process holds of a tenant's server. Upstream's collector has no bound, and a machine of
/// its own.
const OBJECTS: usize = 20_000;
/// Of one object, without what these loops do not look at.
const OBJECT_BYTES: usize = 8 * 1024;
/// Resources that loops follow.
const FOLLOWED: usize = 256;
/// One event of a watch: an object as large as this server would take, and its envelope.
const LINE_BYTES: usize = 4 << 20;

const ONE: &str = "application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1,application/json";
const MANY: &str = "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1,application/json";

/// What servers behind this one serve, each resource once.
pub async fn served(plane: &ControlPlane) -> tenant_client::Elsewhere {
    let (registered, heard) = heard::discovered(plane).await;
    let mut all = tenant_client::Elsewhere::default();
    let mut known = HashSet::new();
    for (one, heard) in registered.elsewhere.iter().zip(heard) {
        let Some(resources) = heard else {
            all.silent.push(one.api_version());
            continue;
        };
        for info in resources.iter() {
            let is_new = known.insert((info.gvr.group.clone(), info.gvr.resource.clone()));
            if is_new && all.served.len() < FOLLOWED {
                all.served.push(ServedElsewhere {
                    gvr: info.gvr.clone(),
                    gvk: info.gvk.clone(),
                    namespaced: info.namespaced,
                    verbs: info.verbs.iter().map(ToString::to_string).collect(),
                });
            }
        }
    }
    all
}

/// One user's access to one version that is served elsewhere.
pub struct Remote<'a> {
    pub plane: &'a Arc<ControlPlane>,
    pub user: &'a UserInfo,
    pub to: Arc<Elsewhere>,
}

impl Remote<'_> {
    fn path(&self, of: &Gvr, namespace: Option<&str>, name: &str) -> String {
        let mut path = self.to.path();
        if let Some(namespace) = namespace {
            path += &format!("/namespaces/{}", encode(namespace));
        }
        path += &format!("/{}", of.resource);
        if !name.is_empty() {
            path += &format!("/{}", encode(name));
        }
        path
    }

    fn headers(&self, accept: &'static str, content_type: &'static str) -> HeaderMap {
        let mut headers = HeaderMap::new();
        headers.insert(ACCEPT, HeaderValue::from_static(accept));
        headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
        forward::identify(&mut headers, self.user);
        headers
    }

    async fn send(
        &self,
        method: Method,
        target: &str,
        headers: HeaderMap,
        body: Option<Value>,
    ) -> Result<Value, Status> {
        if !self.to.available {
            return Err(Status::unavailable("service unavailable"));
        }
        let destination = self.to.destination(self.plane).map_err(Status::unavailable)?;
        let body = body.map(|body| Bytes::from(body.to_string())).unwrap_or_default();
        let mut request = http::Request::builder()
            .method(method)
            .uri(target)
            .body(body)
            .map_err(|cause| Status::internal(cause.to_string()))?;
        *request.headers_mut() = headers;
        let answer = self.plane.outbound().call(&destination, request, LIMITS).await;
        let answer =
            answer.map_err(|cause| Status::unavailable(format!("error trying to reach service: {cause}")))?;
        if !answer.status().is_success() {
            return Err(refusal(answer.status(), answer.body()));
        }
        serde_json::from_slice(answer.body()).map_err(|cause| Status::internal(cause.to_string()))
    }

    pub async fn get(&self, of: &Gvr, namespace: Option<&str>, name: &str) -> Result<Arc<Object>, Status> {
        let headers = self.headers(ONE, "application/json");
        let value = self.send(Method::GET, &self.path(of, namespace, name), headers, None).await?;
        object(of, value)
    }

    pub async fn list(&self, of: &Gvr, options: &ListOptions) -> Result<ObjectList, Status> {
        let path = self.path(of, options.namespace.as_deref(), "");
        let mut list = ObjectList { revision: 0, items: Vec::new() };
        let mut next = String::new();
        let mut seen = 0;
        loop {
            let target = format!("{path}?limit={PAGE}&continue={}", encode(&next));
            let mut page =
                self.send(Method::GET, &target, self.headers(MANY, "application/json"), None).await?;
            let items = match page.get_mut("items").map(Value::take) {
                Some(Value::Array(items)) => items,
                _ => Vec::new(),
            };
            // However few there are on a page, lists end.
            seen += items.len().max(PAGE);
            if seen > OBJECTS {
                let why = format!("{} has more than {OBJECTS} objects", of.group_resource());
                return Err(Status::internal(why));
            }
            for item in items {
                let object = object(of, item)?;
                if options.labels.matches(&object.header.labels) {
                    list.items.push(object);
                }
            }
            let text = |name: &str| page["metadata"][name].as_str().unwrap_or_default().to_owned();
            list.revision = text("resourceVersion").parse().unwrap_or(0);
            next = text("continue");
            if next.is_empty() {
                return Ok(list);
            }
        }
    }

    pub async fn patch(
        &self,
        of: &Gvr,
        namespace: Option<&str>,
        name: &str,
        patch: &Patch,
    ) -> Result<Arc<Object>, Status> {
        let (content_type, body) = match patch {
            Patch::Json(patch) => ("application/json-patch+json", patch),
            Patch::Merge(patch) => ("application/merge-patch+json", patch),
            Patch::Strategic(patch) => ("application/strategic-merge-patch+json", patch),
            Patch::Apply { .. } => return Err(Status::method_not_allowed()),
        };
        let headers = self.headers(ONE, content_type);
        let target = self.path(of, namespace, name);
        object(of, self.send(Method::PATCH, &target, headers, Some(body.clone())).await?)
    }

    pub async fn delete(
        &self,
        of: &Gvr,
        namespace: Option<&str>,
        name: &str,
        options: &DeleteOptions,
    ) -> Result<(), Status> {
        let mut body = json!({"kind": "DeleteOptions", "apiVersion": "v1"});
        if let Some(propagation) = options.propagation {
            body["propagationPolicy"] = match propagation {
                Propagation::Background => "Background",
                Propagation::Foreground => "Foreground",
                Propagation::Orphan => "Orphan",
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
        self.send(Method::DELETE, &self.path(of, namespace, name), headers, Some(body)).await.map(drop)
    }

    pub async fn watch(&self, of: &Gvr, options: &WatchOptions) -> Result<WatchStream, Status> {
        if !self.to.available {
            return Err(Status::unavailable("service unavailable"));
        }
        let unreachable =
            |cause: String| Status::unavailable(format!("error trying to reach service: {cause}"));
        let destination = self.to.destination(self.plane).map_err(unreachable)?;
        let connection = self.plane.outbound().connect(&destination, CONNECT).await;
        let connection = connection.map_err(|cause| unreachable(cause.to_string()))?;
        let mut headers = self.headers(ONE, "application/json");
        let host = HeaderValue::from_str(&connection.authority);
        headers.extend(host.map(|host| (http::header::HOST, host)));
        let mut sender = kubelet::handshake(self.plane, connection.stream).await.map_err(unreachable)?;
        let path = self.path(of, options.namespace.as_deref(), "");
        let target = format!("{path}?watch=true&allowWatchBookmarks=true&resourceVersion={}", options.after);
        let request = streams::build(Method::GET, &target, headers, empty())?;
        let response = sender.send_request(request).await.map_err(|cause| unreachable(cause.to_string()))?;
        let code = response.status();
        let body = erase(response.into_body());
        if !code.is_success() {
            return Err(refusal(code, &read_within(body, 64 * 1024).await.unwrap_or_default()));
        }
        let of = of.clone();
        let events = lines(body.into_data_stream().boxed()).map(move |line| event(&of, &line?));
        Ok(events.boxed())
    }
}

/// The lines of a body, each without its end.
fn lines(body: BoxStream<'static, Result<Bytes, BodyError>>) -> BoxStream<'static, Result<Vec<u8>, Status>> {
    let broken = |cause: BodyError| Status::unavailable(cause.to_string());
    let state = (body.map_err(broken), Vec::new());
    futures::stream::try_unfold(state, |(mut body, mut read)| async move {
        loop {
            if let Some(end) = read.iter().position(|byte| *byte == b'\n') {
                let rest = read.split_off(end + 1);
                read.truncate(end);
                return Ok(Some((read, (body, rest))));
            }
            if read.len() > LINE_BYTES {
                return Err(Status::internal("watch event is too large"));
            }
            match body.try_next().await? {
                Some(more) => read.extend_from_slice(&more),
                None => return Ok(None),
            }
        }
    })
    .boxed()
}

fn event(of: &Gvr, line: &[u8]) -> Result<WatchEvent, Status> {
    let mut event: Value =
        serde_json::from_slice(line).map_err(|cause| Status::internal(cause.to_string()))?;
    let mut member = |name: &str| event.get_mut(name).map(Value::take).unwrap_or_default();
    let (kind, body) = (member("type"), member("object"));
    if kind == "ERROR" {
        let unknown = || Status::internal("the watch ended with an error");
        return Err(serde_json::from_value(body).unwrap_or_else(|_| unknown()));
    }
    let object = object(of, body)?;
    match kind.as_str() {
        Some("ADDED") => Ok(WatchEvent::Added(object)),
        Some("MODIFIED") => Ok(WatchEvent::Modified(object)),
        Some("DELETED") => Ok(WatchEvent::Deleted(object)),
        Some("BOOKMARK") => Ok(WatchEvent::Bookmark(object.header.revision)),
        _ => Err(Status::internal(format!("unknown event {kind}"))),
    }
}

/// What loops look at of an object of its own resource: who it is, whose, and what keeps it.
fn object(of: &Gvr, value: Value) -> Result<Arc<Object>, Status> {
    let wrong = |cause: String| {
        Status::internal(format!("invalid {} from aggregated API server: {cause}", of.group_resource()))
    };
    let sent = Document::from_value(value).ok_or_else(|| wrong("not an object".to_owned()))?;
    let mut document = Document::default();
    document.set("apiVersion", of.api_version());
    let mut metadata = sent.metadata().cloned().unwrap_or_default();
    for unseen in ["annotations", "managedFields"] {
        metadata.remove(unseen);
    }
    document.set("metadata", metadata);
    let object = Object::from_document(&document).map_err(|cause| wrong(cause.to_string()))?;
    if object.body().len() > OBJECT_BYTES {
        return Err(wrong(format!("an object with more than {OBJECT_BYTES} bytes of metadata")));
    }
    Ok(Arc::new(object))
}

/// What an answer that is no success says.
pub fn refusal(code: StatusCode, body: &[u8]) -> Status {
    if let Ok(status) = serde_json::from_slice::<Status>(body)
        && status.code >= 400
    {
        return status;
    }
    let text = String::from_utf8_lossy(body).trim().to_owned();
    match code.as_u16() {
        404 => Status::no_route(),
        code => Status::failure(code, Reason::Unknown, text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn events_are_lines_however_they_arrive() {
        let of = Gvr::new("wardle.example.com", "v1alpha1", "flunders");
        let sent = concat!(
            r#"{"type":"ADDED","object":{"metadata":{"name":"a","resourceVersion":"7"}}}"#,
            "\n",
            r#"{"type":"BOOKMARK","object":{"metadata":{"resourceVersion":"9"}}}"#,
            "\n",
            r#"{"type":"ERROR","object":{"kind":"Status","status":"Failure","code":410,"message":"old"}}"#,
            "\n",
        );
        for size in [1, 7, 80, 1000] {
            let pieces: Vec<_> = sent.as_bytes().chunks(size).map(|one| Ok(Bytes::from(one))).collect();
            let events = lines(futures::stream::iter(pieces).boxed()).map(|line| event(&of, &line.unwrap()));
            let shown: Vec<String> = events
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
            assert_eq!(shown, ["a@7", "9", "410"], "in pieces of {size}");
        }
    }

    #[test]
    fn little_of_an_object_is_kept() {
        let of = Gvr::new("wardle.example.com", "v1alpha1", "flunders");
        let long = "x".repeat(100_000);
        let kept = object(&of, json!({"metadata": {"name": "a", "annotations": {"a": long}}, "spec": long}));
        assert!(kept.unwrap().body().len() < 100);
        let refused = object(&of, json!({"metadata": {"name": "a", "finalizers": [long]}}));
        assert!(refused.unwrap_err().message.contains("8192 bytes"));
    }
}
