//! An in-memory cluster with all controllers running, and test helpers for it.

use std::sync::Arc;

use api_machinery::Gvr;
use base_clock::SharedClock;
use serde_json::{Value, json};
use tenant_client::fake::{FakeApi, TokioClock};
use tenant_client::{ApiClient, ListOptions, PatchRequest, SharedApi};
use tenant_controllers::{ControllerManager, ControllerManagerConfig};
use tokio_util::sync::CancellationToken;

pub const PODS: Gvr = Gvr::core("pods");
pub const NODES: Gvr = Gvr::core("nodes");
pub const NAMESPACES: Gvr = Gvr::core("namespaces");
pub const SERVICES: Gvr = Gvr::core("services");
pub const ENDPOINTS: Gvr = Gvr::core("endpoints");
pub const CONFIG_MAPS: Gvr = Gvr::core("configmaps");
pub const ACCOUNTS: Gvr = Gvr::core("serviceaccounts");
pub const SECRETS: Gvr = Gvr::core("secrets");
pub const EVENTS: Gvr = Gvr::core("events");
pub const DEPLOYMENTS: Gvr = Gvr::new("apps", "v1", "deployments");
pub const REPLICA_SETS: Gvr = Gvr::new("apps", "v1", "replicasets");
pub const STATEFUL_SETS: Gvr = Gvr::new("apps", "v1", "statefulsets");
pub const DAEMON_SETS: Gvr = Gvr::new("apps", "v1", "daemonsets");
pub const JOBS: Gvr = Gvr::new("batch", "v1", "jobs");
pub const CRON_JOBS: Gvr = Gvr::new("batch", "v1", "cronjobs");
pub const SLICES: Gvr = Gvr::new("discovery.k8s.io", "v1", "endpointslices");
pub const LEASES: Gvr = Gvr::new("coordination.k8s.io", "v1", "leases");
pub const REQUESTS: Gvr = Gvr::new("certificates.k8s.io", "v1", "certificatesigningrequests");
pub const BUDGETS: Gvr = Gvr::new("policy", "v1", "poddisruptionbudgets");
pub const QUOTAS: Gvr = Gvr::core("resourcequotas");

pub struct FakeCluster {
    pub api: FakeApi,
    pub clock: SharedClock,
    pub stop: CancellationToken,
}

impl Drop for FakeCluster {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

pub fn config() -> ControllerManagerConfig {
    ControllerManagerConfig::new("cell-1", "-----BEGIN CERTIFICATE-----\n")
}

pub fn cluster() -> FakeCluster {
    cluster_with(config())
}

pub fn cluster_with(config: ControllerManagerConfig) -> FakeCluster {
    let clock = TokioClock::shared();
    let api = FakeApi::new(clock.clone());
    let stop = CancellationToken::new();
    let shared: SharedApi = Arc::new(api.clone());
    tokio::spawn(ControllerManager::run(move |_| shared.clone(), clock.clone(), config, stop.clone()));
    FakeCluster { api, clock, stop }
}

impl FakeCluster {
    /// Simulates a kubelet: makes every new pod Running and Ready with an IP address, and removes terminating
    /// pods. Stops with the cluster, or when the returned token is canceled.
    pub fn run_pods(&self) -> CancellationToken {
        let api = self.api.clone();
        let stop = self.stop.child_token();
        let handle = stop.clone();

        tokio::spawn(async move {
            let mut last = 0u8;
            while !stop.is_cancelled() {
                let pods =
                    api.list(&PODS, ListOptions::default()).await.map(|list| list.items).unwrap_or_default();
                for pod in pods {
                    let header = &pod.header;
                    let namespace = header.namespace.as_deref().unwrap_or_default();
                    if header.deleting_since.is_some() {
                        if header.finalizers.is_empty() {
                            api.remove(&PODS, namespace, &header.name);
                        }
                        continue;
                    }

                    let mut value = pod.to_document().unwrap().into_value();
                    let image =
                        value["spec"]["containers"][0]["image"].as_str().unwrap_or_default().to_owned();
                    if value["status"]["phase"] != "Pending" || image == "broken" {
                        continue;
                    }

                    last = last.wrapping_add(1);
                    let timestamp = base_clock::rfc3339(header.created);
                    let ip = format!("10.244.0.{last}");
                    value["status"] = json!({"phase": "Running", "podIP": ip, "podIPs": [{"ip": ip}],
                        "conditions": [{"type": "Ready", "status": "True", "lastTransitionTime": timestamp}]});
                    if image == "task" {
                        value["status"] = json!({"phase": "Succeeded"});
                    }
                    let patch = PatchRequest::Merge(json!({"status": value["status"]}));
                    let _ = api.patch(&PODS, Some("status"), Some(namespace), &header.name, patch).await;
                }
                tokio::time::sleep(std::time::Duration::from_millis(20)).await;
            }
        });

        handle
    }
    pub fn namespace(&self, name: &str) {
        self.api.put(
            &NAMESPACES,
            json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name},
            "spec": {"finalizers": ["kubernetes"]}, "status": {"phase": "Active"}}),
        );
    }
    pub fn read(&self, resource: &Gvr, name: &str) -> Value {
        self.api.read(resource, "d", name).unwrap_or(Value::Null)
    }
    pub fn names(&self, resource: &Gvr) -> Vec<String> {
        let names = self.api.all(resource).into_iter();
        names.filter_map(|object| Some(object["metadata"]["name"].as_str()?.to_owned())).collect()
    }
    pub fn count(&self, resource: &Gvr) -> usize {
        self.api.all(resource).len()
    }
    pub async fn patch(&self, resource: &Gvr, name: &str, patch: Value) {
        self.api.patch(resource, None, Some("d"), name, PatchRequest::Merge(patch)).await.unwrap();
    }
    pub fn events(&self, reason: &str) -> Vec<String> {
        let events = self.api.all(&EVENTS).into_iter().filter(|event| event["reason"] == reason);
        let mut texts: Vec<String> =
            events.filter_map(|event| Some(event["message"].as_str()?.to_owned())).collect();
        texts.sort();
        texts
    }
}

pub fn deployment(name: &str, image: &str, replicas: i64) -> Value {
    json!({
        "apiVersion": "apps/v1", "kind": "Deployment",
        "metadata": {"name": name, "namespace": "d", "annotations": {"note": "x"}},
        "spec": {
            "replicas": replicas, "revisionHistoryLimit": 2, "progressDeadlineSeconds": 600,
            "selector": {"matchLabels": {"app": name}},
            "strategy": {"type": "RollingUpdate", "rollingUpdate": {"maxSurge": "25%", "maxUnavailable": "25%"}},
            "template": template(name, image),
        },
    })
}

pub fn template(app: &str, image: &str) -> Value {
    json!({"metadata": {"labels": {"app": app}, "creationTimestamp": null},
        "spec": {"containers": [{"name": "c", "image": image, "ports": [{"name": "http", "containerPort": 8080}]}]}})
}
