//! How the network's parts read the API.
//!
//! Every watch is a list first and again whenever it was cut too long, so a lost event costs time and nothing else.
//!
//! A node may not read other Nodes ([Node authorization]), so most is read as `system:kube-proxy`, whom RBAC lets
//! nodes impersonate; a stock cluster gives each node a kube-proxy with a token of its own.
//!
//! [Node authorization]: https://kubernetes.io/docs/reference/access-authn-authz/node/

use std::collections::HashSet;
use std::time::Duration;

use futures::StreamExt;
use kube::runtime::watcher::{self, Event};
use kube::runtime::{WatchStreamExt, watcher as watch_objects};
use kube::{Api, Client, Resource};
use serde::de::DeserializeOwned;
use tracing::warn;

/// Whose rights the network's watches need: upstream's `system:node-proxier`, and `roadstead:network-policy`.
pub const KUBE_PROXY: &str = "system:kube-proxy";

/// Of the administrator's policies: the only kinds read here that a cluster may not serve.
pub const POLICY_GROUP: &str = "policy.networking.k8s.io";

/// Pause after all identities were refused.
const REFUSED_PAUSE: Duration = Duration::from_secs(5);

/// The two identities of a node.
#[derive(Clone)]
pub struct Reader {
    pub as_proxy: Client,
    pub as_node: Client,
}

impl Reader {
    /// As kube-proxy; as the node itself where the cluster gives the rights to that.
    pub fn either<K>(&self, api: impl Fn(Client) -> Api<K>) -> Vec<Api<K>> {
        vec![api(self.as_proxy.clone()), api(self.as_node.clone())]
    }
}

/// Namespace (empty for none) and name.
pub type Key = (String, String);

/// What [`follow`] tells.
pub enum Heard<'a, K> {
    Is(Key, &'a K),
    Gone(Key, &'a K),
    /// A list is through: nothing but these is there.
    Complete(&'a HashSet<Key>),
}

/// Follows the objects with `fields` for ever, through the first of `apis` that is allowed to. A watch that fails
/// is said and tried again with back-off.
pub async fn follow<K>(apis: Vec<Api<K>>, fields: Option<String>, mut hear: impl FnMut(Heard<'_, K>) + Send)
where
    K: Resource + Clone + std::fmt::Debug + DeserializeOwned + Send + 'static,
{
    let what = apis.first().map_or("", Api::resource_url);
    let config = watcher::Config { field_selector: fields, ..watcher::Config::default() };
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
                        hear(Heard::Is(key(&object), &object));
                    }
                    Ok(Event::InitDone) => hear(Heard::Complete(&std::mem::take(&mut present))),
                    Ok(Event::Apply(object)) => hear(Heard::Is(key(&object), &object)),
                    Ok(Event::Delete(object)) => hear(Heard::Gone(key(&object), &object)),
                    Err(error) if has_code(&error, 403) => break,
                    Err(error) if has_code(&error, 404) && what.contains(POLICY_GROUP) => {
                        warn!(%what, "resource is not served; treating it as empty");
                        hear(Heard::Complete(&HashSet::new()));
                    }
                    Err(error) => {
                        warn!(%what, error = &error as &dyn std::error::Error, "failed to watch; retrying")
                    }
                }
            }
        }
        warn!(%what, "failed to watch: forbidden for all identities");
        tokio::time::sleep(REFUSED_PAUSE).await;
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
