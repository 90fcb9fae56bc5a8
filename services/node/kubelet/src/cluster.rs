//! The cluster as this node reads it: services and its own Node by watch, all else when a pod needs it.
//!
//! A node may read only what its pods refer to, one object at a time, so there is no list to watch. ConfigMaps and
//! Secrets are not cached: a pod must see every change that was made before the pod was created.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use api_placement::{NodeInfo, PodInfo, admits};
use async_trait::async_trait;
use base_clock::SharedClock;
use base_net::tasks::Tasks;
use futures::{StreamExt, TryStreamExt};
use jiff::Timestamp;
use k8s_openapi::api::authentication::v1::{BoundObjectReference, TokenRequest, TokenRequestSpec};
use k8s_openapi::api::core::v1::{
    ConfigMap, Node, NodeSelector, PersistentVolume, PersistentVolumeClaim, Pod, Secret, Service,
    ServiceAccount,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use kube::api::PostParams;
use kube::runtime::{WatchStreamExt, reflector, watcher};
use kube::{Api, Client};
use node_volumes::{Sources, Token, TokenWanted};
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::Lenient;

pub struct Cluster {
    client: Client,
    clock: SharedClock,
    allocatable: BTreeMap<String, Quantity>,
    tokens: Mutex<HashMap<TokenWanted, Token>>,
    services: reflector::Store<Service>,
    node: watch::Sender<Option<Arc<Node>>>,
}

impl Cluster {
    /// Starts to watch the services.
    pub fn start(
        client: Client,
        clock: SharedClock,
        allocatable: BTreeMap<String, Quantity>,
        tasks: &Tasks,
    ) -> Arc<Cluster> {
        let (services, writer) = reflector::store();
        let watch = watcher(Api::<Lenient<Service>>::all(client.clone()), watcher::Config::default());
        let watch = watch.map_ok(Lenient::unwrap_event).default_backoff().reflect(writer);
        tasks.spawn(async move {
            let mut watch = std::pin::pin!(watch);
            while let Some(event) = watch.next().await {
                if let Err(error) = event {
                    tracing::debug!(error = %error, "failed to watch Services; restarting the watch");
                }
            }
        });
        Arc::new(Cluster {
            client,
            clock,
            allocatable,
            tokens: Mutex::default(),
            services,
            node: watch::Sender::default(),
        })
    }

    /// This node's own Node, once [`Cluster::follow_node`] has seen it.
    pub fn node(&self) -> watch::Receiver<Option<Arc<Node>>> {
        self.node.subscribe()
    }

    /// Watches the Node of that name, for ever.
    pub async fn follow_node(self: Arc<Cluster>, name: String) {
        let own = watcher::Config::default().fields(&format!("metadata.name={name}"));
        let versions = watcher(Api::<Node>::all(self.client.clone()), own).default_backoff();
        let mut versions = versions.applied_objects().boxed();
        while let Some(version) = versions.next().await {
            match version {
                Ok(node) => drop(self.node.send_replace(Some(Arc::new(node)))),
                Err(error) => tracing::debug!(%error, "failed to watch the Node; restarting the watch"),
            }
        }
    }

    /// The services of the cluster. Waits a moment for the first list, so that no container misses them.
    pub async fn services(&self) -> Vec<Arc<Service>> {
        if tokio::time::timeout(Duration::from_secs(5), self.services.wait_until_ready()).await.is_err() {
            tracing::warn!(
                "Services have not synced yet: containers start without service environment variables"
            );
        }
        self.services.state()
    }

    pub async fn config_map_now(
        &self,
        namespace: &str,
        name: &str,
    ) -> Result<Option<Arc<ConfigMap>>, String> {
        self.read(namespace, name).await
    }

    pub async fn secret_now(&self, namespace: &str, name: &str) -> Result<Option<Arc<Secret>>, String> {
        self.read(namespace, name).await
    }

    /// Forgets the tokens of a pod that is gone.
    pub fn forget_pod(&self, uid: &str) {
        self.tokens.lock().retain(|wanted, _| wanted.pod_uid != uid);
    }

    async fn read<K>(&self, namespace: &str, name: &str) -> Result<Option<Arc<K>>, String>
    where
        K: kube::Resource<Scope = k8s_openapi::NamespaceResourceScope, DynamicType = ()>
            + Clone
            + std::fmt::Debug
            + serde::de::DeserializeOwned,
    {
        let found = Api::<K>::namespaced(self.client.clone(), namespace).get_opt(name).await;
        Ok(found.map_err(|error| crate::translate::container::chain(&error))?.map(Arc::new))
    }
}

#[async_trait]
impl Sources for Cluster {
    async fn config_map(&self, namespace: &str, name: &str) -> Result<Option<ConfigMap>, String> {
        Ok(self.config_map_now(namespace, name).await?.map(|found| (*found).clone()))
    }

    async fn secret(&self, namespace: &str, name: &str) -> Result<Option<Secret>, String> {
        Ok(self.secret_now(namespace, name).await?.map(|found| (*found).clone()))
    }

    async fn token(&self, wanted: &TokenWanted) -> Result<Token, String> {
        let now = self.clock.now();
        let known = self.tokens.lock().get(wanted).cloned();
        if let Some(token) = known.as_ref().filter(|token| !token.is_stale(now)) {
            return Ok(token.clone());
        }
        match self.request_token(wanted, now).await {
            Ok(token) => {
                self.tokens.lock().insert(wanted.clone(), token.clone());
                Ok(token)
            }
            // An old token that still holds is better than a pod that fails.
            Err(_) if known.as_ref().is_some_and(|token| now < token.expires) => {
                known.ok_or_else(String::new)
            }
            Err(reason) => Err(reason),
        }
    }

    async fn claim(&self, namespace: &str, name: &str) -> Result<PersistentVolumeClaim, String> {
        let found = Api::namespaced(self.client.clone(), namespace).get(name).await;
        found.map_err(|error| format!("failed to fetch PVC from API server: {error}"))
    }

    async fn persistent_volume(&self, name: &str) -> Result<PersistentVolume, String> {
        let found = Api::<PersistentVolume>::all(self.client.clone()).get(name).await;
        let volume = found.map_err(|error| format!("failed to fetch PV {name} from API server: {error}"))?;
        // A pod that was bound by hand would otherwise find an empty folder in the place of its data.
        if let Some(required) =
            volume.spec.as_ref().and_then(|spec| spec.node_affinity.as_ref()?.required.clone())
        {
            let node = self.node.borrow().clone().ok_or("the Node is not known yet")?;
            if !selects(required, &node) {
                return Err(format!("this node does not match the node affinity of PV {name}"));
            }
        }
        Ok(volume)
    }

    fn allocatable(&self) -> BTreeMap<String, Quantity> {
        self.allocatable.clone()
    }
}

impl Cluster {
    async fn request_token(&self, wanted: &TokenWanted, now: Timestamp) -> Result<Token, String> {
        let request = TokenRequest {
            spec: Some(TokenRequestSpec {
                audiences: Some(wanted.audience.iter().cloned().collect()),
                bound_object_ref: Some(BoundObjectReference {
                    api_version: Some("v1".to_owned()),
                    kind: Some("Pod".to_owned()),
                    name: Some(wanted.pod_name.clone()),
                    uid: Some(wanted.pod_uid.clone()),
                }),
                expiration_seconds: Some(wanted.lifetime_s),
            }),
            ..TokenRequest::default()
        };
        let accounts = Api::<ServiceAccount>::namespaced(self.client.clone(), &wanted.namespace);
        let answer =
            accounts.create_token_request(&wanted.service_account, &PostParams::default(), &request).await;
        let answer = answer.map_err(|error| {
            format!("failed to fetch token: {}", crate::translate::container::chain(&error))
        })?;
        let status = answer.status.ok_or("failed to fetch token: the response has no status")?;
        let token = status.token.filter(|token| !token.is_empty());
        let (Some(token), Some(expires)) = (token, status.expiration_timestamp) else {
            return Err("failed to fetch token: the response has no token".to_owned());
        };
        Ok(Token { token, issued: now, expires: expires.0 })
    }
}

/// By the scheduler's own rule for a pod that requires the same.
fn selects(selector: NodeSelector, node: &Node) -> bool {
    let mut pod = Pod::default();
    let affinity = pod.spec.get_or_insert_default().affinity.get_or_insert_default();
    affinity.node_affinity.get_or_insert_default().required_during_scheduling_ignored_during_execution =
        Some(selector);
    admits(&PodInfo::of(&pod), &NodeInfo::of(node)).selected
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::sync::atomic::{AtomicU32, Ordering};

    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn every_read_returns_the_current_config_map_and_secret() {
        let version = Arc::new(AtomicU32::new(0));
        let served_version = version.clone();
        let api_server = tower::service_fn(move |request: http::Request<kube::client::Body>| {
            let metadata = json!({"resourceVersion": served_version.load(Ordering::SeqCst).to_string()});
            async move {
                if request.uri().path().ends_with("/services") {
                    std::future::pending::<()>().await;
                }
                let body = json!({"metadata": metadata}).to_string().into_bytes();
                Ok::<_, Infallible>(http::Response::new(kube::client::Body::from(body)))
            }
        });
        let clock = base_clock::SystemClock::shared();
        let cluster =
            Cluster::start(Client::new(api_server, "default"), clock, BTreeMap::new(), &Tasks::default());
        for expected in 1..=2 {
            version.store(expected, Ordering::SeqCst);
            let secret = cluster.secret_now("default", "db").await.unwrap().unwrap();
            let config_map = cluster.config_map_now("default", "db").await.unwrap().unwrap();
            assert_eq!(secret.metadata.resource_version, Some(expected.to_string()));
            assert_eq!(config_map.metadata.resource_version, Some(expected.to_string()));
        }
    }
}
