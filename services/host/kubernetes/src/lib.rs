//! Calls the API server of the Kubernetes cluster in which a fleet runs, as the pod's own service account.
//!
//! Start with [`HostCluster::connect`]. A manager uses it to verify the pods that enroll (`enrollment`) and to publish the
//! fleet CA. The chart's Job uses it to create Secrets.
//!
//! Not here: the chart (`services/run/packaging/chart`), and the commands of its init containers (`host-setup`).

mod enrollment;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use futures::future::BoxFuture;
use host_config::KubernetesSection;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kube::Api;
use kube::api::{ObjectMeta, Patch, PatchParams, PostParams};
use manager_server::{Manager, PodVerifier};
use serde_json::json;

/// Time limit of one request. It leaves a join time to try another manager.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Interval at which the CA is compared with the one that was published.
const CA_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The CA is also published this often without a change, because the ConfigMap may have been deleted.
const CA_REFRESH_INTERVAL: Duration = Duration::from_secs(60);

/// A client for the cluster in which this process runs. Its namespace is that of the pod.
#[derive(Clone)]
pub struct HostCluster(kube::Client);

impl HostCluster {
    /// Reads the pod's service account files. It sends no request, so a manager starts while that API server is down.
    ///
    /// # Errors
    /// Fails outside a pod, or if the pod has no service account token.
    pub fn connect() -> Result<HostCluster> {
        let mut config = kube::Config::incluster().context("failed to read the pod's service account")?;
        config.connect_timeout = Some(REQUEST_TIMEOUT);
        config.read_timeout = Some(REQUEST_TIMEOUT);
        Ok(HostCluster(config.try_into().context("failed to create a Kubernetes client")?))
    }

    /// Returns the verifier that applies the rules of `section` to this cluster's pods.
    pub fn pod_verifier(&self, section: KubernetesSection) -> Arc<dyn PodVerifier> {
        Arc::new(enrollment::TokenReviewer { client: self.0.clone(), section })
    }

    /// Creates a Secret with one key, unless a Secret with this name exists. Returns true if it was created.
    ///
    /// # Errors
    /// Fails if the API server does not respond or refuses.
    pub fn create_secret(&self, name: &str, key: &str, value: String) -> BoxFuture<'static, Result<bool>> {
        let api = Api::<Secret>::default_namespaced(self.0.clone());
        let secret = Secret {
            metadata: ObjectMeta { name: Some(name.to_owned()), ..ObjectMeta::default() },
            string_data: Some(BTreeMap::from([(key.to_owned(), value)])),
            ..Secret::default()
        };

        Box::pin(async move {
            match api.create(&PostParams::default(), &secret).await {
                Ok(_) => Ok(true),
                Err(kube::Error::Api(status)) if status.reason == "AlreadyExists" => Ok(false),
                Err(error) => Err(error.into()),
            }
        })
    }

    /// Keeps the keys `fleet-ca.pem` and `ca-hash` of the ConfigMap `name` current. Never returns.
    pub fn publish_ca(&self, name: String, manager: Manager) -> BoxFuture<'static, ()> {
        let api = Api::<ConfigMap>::default_namespaced(self.0.clone());
        let params = PatchParams::apply("roadstead-manager").force();

        Box::pin(async move {
            let mut published = None;
            let mut is_failing = false;
            loop {
                let data = json!({"fleet-ca.pem": manager.ca_bundle_pem(), "ca-hash": manager.ca_hash()});
                let now = tokio::time::Instant::now();
                let is_current = published
                    .as_ref()
                    .is_some_and(|(known, at)| *known == data && now - *at < CA_REFRESH_INTERVAL);

                if !is_current {
                    let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": data});
                    match api.patch(&name, &params, &Patch::Apply(map)).await {
                        Ok(_) => (published, is_failing) = (Some((data, now)), false),
                        Err(error) if !std::mem::replace(&mut is_failing, true) => {
                            tracing::warn!(error = %base_error::chain(&error), "failed to publish the fleet CA; will retry");
                        }
                        Err(_) => {}
                    }
                }
                tokio::time::sleep(CA_CHECK_INTERVAL).await;
            }
        })
    }
}
