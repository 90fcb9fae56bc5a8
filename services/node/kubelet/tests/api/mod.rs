//! An API server of one node's needs, in memory: enough of the protocol to let a kubelet live.
//!
//! It stores documents by path, answers lists and watches, merges patches and finishes deletions. It checks
//! nothing: what the kubelet sends is the test's business to look at.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt;
use http::{Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Full, StreamBody, combinators::UnsyncBoxBody};
use hyper::body::Frame;
use serde_json::{Value, json};
use tokio::sync::{Mutex, broadcast, watch};

type Body = UnsyncBoxBody<Bytes, Infallible>;

#[derive(Clone)]
pub struct FakeApi {
    state: Arc<Mutex<State>>,
    changes: broadcast::Sender<(String, Bytes)>,
    away: watch::Sender<bool>,
}

#[derive(Default)]
struct State {
    /// By path: `/api/v1/namespaces/blue/pods/web`.
    objects: BTreeMap<String, Value>,
    revision: u64,
    /// Path and line of a watch, for each revision.
    history: Vec<(String, Bytes)>,
    events: Vec<String>,
}

impl FakeApi {
    pub fn new() -> FakeApi {
        FakeApi {
            state: Arc::default(),
            changes: broadcast::channel(1000).0,
            away: watch::Sender::new(false),
        }
    }

    pub fn client(&self) -> kube::Client {
        let api = self.clone();
        let service = tower::service_fn(move |request: Request<kube::client::Body>| {
            let api = api.clone();
            async move { Ok::<_, Infallible>(api.answer(request).await) }
        });
        kube::Client::new(service, "default")
    }

    pub async fn put(&self, path: &str, object: Value) {
        let mut state = self.state.lock().await;
        let kind = if state.objects.contains_key(path) { "MODIFIED" } else { "ADDED" };
        self.commit(&mut state, kind, path, object);
    }

    /// Pods are patched as the real API server does it, all else by a plain merge.
    pub async fn patch(&self, path: &str, patch: &Value) -> Option<Value> {
        let mut state = self.state.lock().await;
        let mut object = state.objects.get(path)?.clone();
        if patch["metadata"].get("uid").is_some_and(|uid| *uid != object["metadata"]["uid"]) {
            return None;
        } else if path.contains("/pods/") {
            let pod = api_kinds::kinds().find("", "v1", "pods").unwrap().message;
            object = api_patch::strategic_merge(pod, &object, patch).unwrap();
        } else {
            merge(&mut object, patch);
        }
        Some(self.commit(&mut state, "MODIFIED", path, object))
    }

    /// While it is away, watches end and every request is answered with 503.
    pub fn set_away(&self, away: bool) {
        self.away.send_replace(away);
    }

    /// Whether there is an event with these words in its message.
    pub async fn has_event(&self, words: &str) -> bool {
        let state = self.state.lock().await;
        state
            .objects
            .values()
            .filter_map(|object| object["message"].as_str())
            .any(|message| message.contains(words))
    }

    pub async fn get(&self, path: &str) -> Option<Value> {
        self.state.lock().await.objects.get(path).cloned()
    }

    /// Reasons of the events so far.
    pub async fn events(&self) -> Vec<String> {
        self.state.lock().await.events.clone()
    }

    pub async fn remove(&self, path: &str) -> Option<Value> {
        let mut state = self.state.lock().await;
        let object = state.objects.get(path)?.clone();
        self.commit(&mut state, "DELETED", path, object);
        state.objects.remove(path)
    }

    fn commit(&self, state: &mut State, kind: &str, path: &str, mut object: Value) -> Value {
        state.revision += 1;
        object["metadata"]["resourceVersion"] = state.revision.to_string().into();
        state.objects.insert(path.to_owned(), object.clone());
        let change =
            (path.to_owned(), Bytes::from(format!("{}\n", json!({ "type": kind, "object": object }))));
        state.history.push(change.clone());
        // Nobody may be watching.
        let _ = self.changes.send(change);
        object
    }

    async fn answer(&self, request: Request<kube::client::Body>) -> Response<Body> {
        if *self.away.borrow() {
            let status = json!({ "kind": "Status", "status": "Failure", "message": "away", "reason": "ServiceUnavailable", "code": 503 });
            return answer(StatusCode::SERVICE_UNAVAILABLE, &status);
        }
        let (parts, body) = request.into_parts();
        let path = parts.uri.path().to_owned();
        let query = parts.uri.query().unwrap_or_default().to_owned();
        let body = body.collect().await.map(|body| body.to_bytes()).unwrap_or_default();
        let mut body: Value = serde_json::from_slice(&body).unwrap_or_default();
        let object_path = path.trim_end_matches("/status").to_owned();
        match parts.method {
            Method::GET if query.contains("watch=true") => self.watch(&path, &query).await,
            Method::GET if path.ends_with("/pods") || path.ends_with("/services") => self.list(&path).await,
            Method::GET => match self.get(&path).await {
                Some(object) => answer(StatusCode::OK, &object),
                None => not_found(),
            },
            Method::POST if path.ends_with("/token") => {
                let token = json!({ "metadata": {}, "spec": body["spec"], "status": {
                    "token": "a-token", "expirationTimestamp": "2036-01-01T00:00:00Z" } });
                answer(StatusCode::CREATED, &token)
            }
            Method::POST => {
                if path.ends_with("/events") {
                    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
                    self.state.lock().await.events.push(text(&body["reason"]));
                    println!(
                        "event of {}, {}: {}",
                        text(&body["involvedObject"]["name"]),
                        text(&body["reason"]),
                        text(&body["message"])
                    );
                }
                body["metadata"]["uid"] = format!("{:032x}", rand::random::<u128>()).into();
                let name = body["metadata"]["name"].as_str().unwrap_or_default().to_owned();
                self.put(&format!("{path}/{name}"), body.clone()).await;
                answer(StatusCode::CREATED, &body)
            }
            Method::PATCH => match self.patch(&object_path, &body).await {
                Some(object) => answer(StatusCode::OK, &object),
                None => not_found(),
            },
            Method::DELETE => match self.remove(&path).await {
                Some(object) => answer(StatusCode::OK, &object),
                None => not_found(),
            },
            _ => answer(StatusCode::METHOD_NOT_ALLOWED, &json!({})),
        }
    }

    async fn list(&self, path: &str) -> Response<Body> {
        let state = self.state.lock().await;
        let plural = path.rsplit('/').next().unwrap_or_default();
        let is_one = |key: &str| key.rsplit('/').nth(1) == Some(plural);
        let items: Vec<&Value> =
            state.objects.iter().filter(|(key, _)| is_one(key)).map(|(_, object)| object).collect();
        let meta = json!({ "resourceVersion": state.revision.to_string() });
        answer(
            StatusCode::OK,
            &json!({ "apiVersion": "v1", "kind": "List", "metadata": meta, "items": items }),
        )
    }

    async fn watch(&self, path: &str, query: &str) -> Response<Body> {
        let plural = path.rsplit('/').next().unwrap_or_default().to_owned();
        let (state, mut away) = (self.state.lock().await, self.away.subscribe());
        let since = query.split('&').find_map(|pair| pair.strip_prefix("resourceVersion=")?.parse().ok());
        let changes = futures::stream::iter(state.history[since.unwrap_or(0)..].to_vec())
            .chain(tokio_stream_of(self.changes.subscribe()))
            .take_until(async move { away.wait_for(|away| *away).await.is_ok() });
        let lines = changes.filter_map(move |(path, event)| {
            let mine = path.rsplit('/').nth(1) == Some(plural.as_str());
            let line = mine.then(|| Ok(Frame::data(event)));
            async move { line }
        });
        Response::new(BodyExt::boxed_unsync(StreamBody::new(lines)))
    }
}

fn tokio_stream_of<T: Clone + Send + 'static>(
    from: broadcast::Receiver<T>,
) -> impl futures::Stream<Item = T> + Send {
    futures::stream::unfold(from, |mut from| async move { from.recv().await.ok().map(|item| (item, from)) })
}

fn answer(status: StatusCode, object: &Value) -> Response<Body> {
    let body = Full::new(Bytes::from(object.to_string()));
    let mut response = Response::new(BodyExt::boxed_unsync(body));
    *response.status_mut() = status;
    response
}

fn not_found() -> Response<Body> {
    answer(
        StatusCode::NOT_FOUND,
        &json!({ "kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Failure",
        "message": "not found", "reason": "NotFound", "code": 404 }),
    )
}

pub fn merge(object: &mut Value, patch: &Value) {
    match (object, patch) {
        (Value::Object(object), Value::Object(patch)) => {
            for (key, value) in patch {
                if value.is_null() {
                    object.remove(key);
                } else {
                    merge(object.entry(key.clone()).or_insert(Value::Null), value);
                }
            }
        }
        (object, patch) => *object = patch.clone(),
    }
}
