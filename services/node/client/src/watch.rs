//! API watches for the network components.
//!
//! Every watch starts with a list, and lists again after a long interruption, so a lost event only causes a
//! delay.
//!
//! A node may not read other Nodes ([Node authorization]), so most objects are read as `system:kube-proxy`,
//! which RBAC allows nodes to impersonate. A stock cluster instead gives each node a kube-proxy with its own
//! token.
//!
//! [Node authorization]: https://kubernetes.io/docs/reference/access-authn-authz/node/

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use futures::StreamExt;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::api::ListParams;
use kube::runtime::watcher::{self, Event};
use kube::runtime::{WatchStreamExt, watcher as watch_objects};
use kube::{Api, Client, Resource, ResourceExt};
use serde::de::DeserializeOwned;
use tokio_util::task::TaskTracker;
use tracing::warn;

use crate::{ApiConnector, ClientError};

/// The user that has the roles these watches need: upstream's `system:node-proxier`, and
/// `roadstead:network-policy`.
pub const KUBE_PROXY: &str = "system:kube-proxy";

/// The API group of admin network policies, the only kinds read here that a cluster may not serve.
pub const POLICY_GROUP: &str = "policy.networking.k8s.io";

const SERVICE_NAME: &str = "kubernetes.io/service-name";

/// Delay before retrying after every identity was denied.
const FORBIDDEN_RETRY_DELAY: Duration = Duration::from_secs(5);

/// The page size of lists with a field selector, such as a node's pods. They are short, but one decoded Pod can take
/// over 100 MiB.
const SELECTED_PAGE_SIZE: u32 = 8;

/// The page size of NetworkPolicies. A page is decoded at once, and one policy can take 25 MiB.
const POLICY_PAGE_SIZE: u32 = 16;

/// Clients for the two identities of a node.
#[derive(Clone)]
pub struct WatchClients {
    pub as_proxy: Client,
    pub as_node: Client,
}

impl WatchClients {
    pub fn new(connector: &ApiConnector) -> Result<WatchClients, ClientError> {
        Ok(WatchClients { as_proxy: connector.client_as(KUBE_PROXY), as_node: connector.client(None)? })
    }

    /// Returns the APIs to try in order: as kube-proxy, then as the node itself.
    pub fn apis<K>(&self, api: impl Fn(Client) -> Api<K>) -> Vec<Api<K>> {
        vec![api(self.as_proxy.clone()), api(self.as_node.clone())]
    }
}

/// Namespace (empty for none) and name.
pub type ObjectKey = (String, String);

/// An event from [`run_watch`].
pub enum ObjectEvent<'a, K> {
    Applied(ObjectKey, &'a K),
    Deleted(ObjectKey, &'a K),
    /// A list has completed, and only these objects exist.
    Synced(&'a HashSet<ObjectKey>),
}

/// The handler of a watch's events.
pub type EventHandler<K> = Box<dyn FnMut(ObjectEvent<'_, K>) + Send>;

/// Wraps `on_event`, so that `first_lists` counts its watch until the first list has been handled.
pub fn track_first_list<K: 'static>(
    first_lists: &TaskTracker,
    mut on_event: impl FnMut(ObjectEvent<'_, K>) + Send + 'static,
) -> EventHandler<K> {
    let mut pending = Some(first_lists.token());
    Box::new(move |event| {
        let is_synced = matches!(event, ObjectEvent::Synced(_));
        on_event(event);
        pending.take_if(|_| is_synced);
    })
}

/// Watches the objects that match `fields`, through the first of `apis` that is authorized. Failures are
/// logged and retried with backoff. Never returns.
pub async fn run_watch<K>(
    apis: Vec<Api<K>>,
    fields: Option<String>,
    mut on_event: impl FnMut(ObjectEvent<'_, K>) + Send,
) where
    K: Resource + Clone + std::fmt::Debug + DeserializeOwned + Send + 'static,
{
    let resource = apis.first().map_or("", Api::resource_url);
    let config = match fields {
        Some(fields) => watcher::Config::default().fields(&fields).page_size(SELECTED_PAGE_SIZE),
        None if resource.ends_with("/networkpolicies") => {
            watcher::Config::default().page_size(POLICY_PAGE_SIZE)
        }
        None => watcher::Config::default(),
    };
    let key = |object: &K| {
        (object.meta().namespace.clone().unwrap_or_default(), object.meta().name.clone().unwrap_or_default())
    };

    let mut present = HashSet::new();
    loop {
        for api in &apis {
            let mut events = watch_objects(api.clone(), config.clone()).default_backoff().boxed();
            while let Some(event) = events.next().await {
                match event {
                    Ok(Event::Init) => present.clear(),
                    Ok(Event::InitApply(object)) => {
                        present.insert(key(&object));
                        on_event(ObjectEvent::Applied(key(&object), &object));
                    }
                    Ok(Event::InitDone) => on_event(ObjectEvent::Synced(&std::mem::take(&mut present))),
                    Ok(Event::Apply(object)) => on_event(ObjectEvent::Applied(key(&object), &object)),
                    Ok(Event::Delete(object)) => on_event(ObjectEvent::Deleted(key(&object), &object)),
                    Err(error) if has_code(&error, 403) => break,
                    Err(error) if has_code(&error, 404) && resource.contains(POLICY_GROUP) => {
                        warn!(%resource, "resource is not served; treating it as empty");
                        on_event(ObjectEvent::Synced(&HashSet::new()));
                    }
                    Err(error) => {
                        warn!(%resource, error = %base_error::chain(&error), "failed to watch; retrying")
                    }
                }
            }
        }

        warn!(%resource, "failed to watch: forbidden for all identities; will retry");
        wait_while_forbidden(&apis, config.field_selector.clone()).await;
    }
}

/// Waits without logging, because an older or a stock control plane never grants some watches. It lists, because a
/// watcher logs each denial.
async fn wait_while_forbidden<K>(apis: &[Api<K>], field_selector: Option<String>)
where
    K: Resource + Clone + std::fmt::Debug + DeserializeOwned + Send + 'static,
{
    let params = ListParams { field_selector, limit: Some(1), ..ListParams::default() };
    loop {
        tokio::time::sleep(FORBIDDEN_RETRY_DELAY).await;
        for api in apis {
            let error = api.list(&params).await.err();
            if !matches!(error, Some(kube::Error::Api(status)) if status.code == 403) {
                return;
            }
        }
    }
}

fn has_code(error: &watcher::Error, code: u16) -> bool {
    use watcher::Error::{InitialListFailed, WatchError, WatchFailed, WatchStartFailed};
    match error {
        WatchError(status) => status.code == code,
        InitialListFailed(cause) | WatchFailed(cause) | WatchStartFailed(cause) => {
            matches!(cause, kube::Error::Api(status) if status.code == code)
        }
        _ => false,
    }
}

/// The Service of each EndpointSlice. The proxy and DNS index a slice by its Service, which changes with its label.
#[derive(Default)]
pub struct SliceOwners(HashMap<ObjectKey, String>);

impl SliceOwners {
    /// Records `event`. If a slice has left a Service, returns the slice's metadata with that Service's label.
    pub fn apply(&mut self, event: &ObjectEvent<'_, EndpointSlice>) -> Option<EndpointSlice> {
        let (former_owner, slice) = match event {
            ObjectEvent::Applied(key, slice) => {
                let owner = slice.labels().get(SERVICE_NAME);
                let former_owner = self.0.remove(key).filter(|former| Some(former) != owner);
                self.0.extend(owner.map(|owner| (key.clone(), owner.clone())));
                (former_owner?, slice)
            }
            ObjectEvent::Deleted(key, slice) => (self.0.remove(key)?, slice),
            ObjectEvent::Synced(present) => {
                self.0.retain(|key, _| present.contains(key));
                return None;
            }
        };

        let mut former = EndpointSlice { metadata: slice.metadata.clone(), ..EndpointSlice::default() };
        former.labels_mut().insert(SERVICE_NAME.to_owned(), former_owner);
        Some(former)
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::pin::pin;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};

    use k8s_openapi::api::core::v1::ConfigMap;
    use kube::client::Body;
    use tokio::time::timeout;

    use super::*;

    const DENIAL: &str = r#"{"kind": "Status", "status": "Failure", "reason": "Forbidden", "code": 403}"#;
    const EMPTY_LIST: &str = r#"{"kind": "ConfigMapList", "apiVersion": "v1", "metadata": {}, "items": []}"#;

    #[tokio::test(start_paused = true)]
    async fn a_forbidden_watch_starts_again_only_once_it_is_allowed() {
        let is_allowed = Arc::new(AtomicBool::new(false));
        let server_allows = is_allowed.clone();
        let server = tower::service_fn(move |request: http::Request<Body>| {
            // A grant for one object covers only the lists that name it.
            let is_named = request.uri().query().is_some_and(|query| query.contains("links"));
            let (code, body) = if is_named && server_allows.load(Ordering::Relaxed) {
                (200_u16, EMPTY_LIST)
            } else {
                (403, DENIAL)
            };
            let response = http::Response::builder().status(code).body(Body::from(body.as_bytes().to_vec()));
            std::future::ready(Ok::<_, Infallible>(response.unwrap()))
        });
        let apis = [Api::<ConfigMap>::all(Client::new(server, "default"))];

        let mut waiting = pin!(wait_while_forbidden(&apis, Some("metadata.name=links".to_owned())));
        assert!(timeout(FORBIDDEN_RETRY_DELAY * 10, &mut waiting).await.is_err());
        is_allowed.store(true, Ordering::Relaxed);
        timeout(FORBIDDEN_RETRY_DELAY * 2, waiting).await.unwrap();
    }
}
