//! Maintains the Node object and the Lease of a simulated node.

use std::sync::Arc;
use std::time::Duration;

use api_helpers::links::CARRIER_ANNOTATION;
use api_machinery::json::items;
use base_clock::{rfc3339, rfc3339_micro};
use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Node;
use kube::ResourceExt;
use kube::api::{DynamicObject, Patch, PatchParams};
use node_runtime::images::architecture;
use serde_json::{Value, json};
use tracing::warn;

use super::{LABEL, NOTICE, SimulatedNode, api, create_if_missing};
use crate::network::confinement::CONFINES_PODS;

/// These are the kubelet's defaults.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);
const LEASE_DURATION_S: u32 = 40;

/// The prefix of the annotations with which the built-in provisioner asks a node to delete a volume.
const VOLUME_DELETION_PREFIX: &str = "local-path.roadstead.dev/";

impl SimulatedNode {
    /// Creates the Node if it is missing, and reports it as Ready.
    /// Reserved resources are ignored.
    pub(super) async fn register(&self) -> kube::Result<()> {
        let name = &self.config.name;
        let mut labels = json!(self.config.labels);
        labels[LABEL] = json!("true");
        labels["kubernetes.io/hostname"] = json!(name);
        labels["kubernetes.io/os"] = json!("linux");
        labels["kubernetes.io/arch"] = json!(architecture());

        let pinned_version = json!(self.config.machine)["kubernetesVersion"].as_str().map(str::to_owned);
        let annotations = json!({
            "roadstead.dev/follows-cluster-version": pinned_version.is_none().to_string(),
            // A simulated pod opens no connections.
            CONFINES_PODS: "true",
            CARRIER_ANNOTATION: "true",
        });
        let node = json!({
            "apiVersion": "v1",
            "kind": "Node",
            "metadata": {"name": name, "labels": labels, "annotations": annotations},
            "spec": {"taints": self.config.taints},
        });
        let nodes = api::<Node>(&self.client, None);
        create_if_missing(&nodes, node).await?;

        let version = match pinned_version {
            Some(version) => version,
            None => self.cluster_version().await?,
        };
        let patch = Patch::Strategic(json!({"status": self.status(&version)}));
        let node = nodes.patch_status(name, &PatchParams::default(), &patch).await?;

        // An earlier release may have created the Node.
        if !node.annotations().contains_key(CARRIER_ANNOTATION) {
            let patch = Patch::Merge(json!({"metadata": {"annotations": {CARRIER_ANNOTATION: "true"}}}));
            nodes.patch(name, &PatchParams::default(), &patch).await?;
        }
        self.renew_lease(&node).await
    }

    /// Sends heartbeats. Never returns.
    pub(super) async fn maintain_node(self: Arc<Self>) {
        let mut nodes = self.nodes.clone();
        let mut is_cordoned = false;
        loop {
            let _ = tokio::time::timeout(HEARTBEAT_INTERVAL, nodes.changed()).await;
            let node = nodes.borrow_and_update().values().next().cloned();
            let result = match node {
                Some(node) => {
                    is_cordoned = node.data["spec"]["unschedulable"] == true;
                    self.send_heartbeat(&node).await
                }
                // The deletion was the last step of a drain.
                None if is_cordoned => Ok(()),
                None => self.register().await,
            };
            if let Err(error) = result {
                warn!(node = self.config.name, error = %base_error::chain(&error), "failed to update node; retrying");
            }
        }
    }

    async fn send_heartbeat(&self, node: &DynamicObject) -> kube::Result<()> {
        // The node controller overwrites the status after missed heartbeats, as when a laptop was suspended.
        let is_ready = |condition: &Value| condition["type"] == "Ready" && condition["status"] == "True";
        if !items(&node.data["status"]["conditions"]).iter().any(is_ready) {
            return self.register().await;
        }
        self.renew_lease(node).await?;

        // No volume was ever mounted, so there is nothing to delete.
        for (key, value) in node.annotations() {
            if key.starts_with(VOLUME_DELETION_PREFIX) && value == "delete" {
                let metadata =
                    json!({"resourceVersion": node.resource_version(), "annotations": {key: "deleted"}});
                let patch = Patch::Merge(json!({"metadata": metadata}));
                let nodes = api::<Node>(&self.client, None);
                return nodes.patch(&self.config.name, &PatchParams::default(), &patch).await.map(drop);
            }
        }
        Ok(())
    }

    async fn renew_lease(&self, node: &DynamicObject) -> kube::Result<()> {
        let name = &self.config.name;
        let owner = json!({"apiVersion": "v1", "kind": "Node", "name": name, "uid": node.uid()});
        let now = rfc3339_micro(Timestamp::now());
        let lease = json!({
            "apiVersion": "coordination.k8s.io/v1",
            "kind": "Lease",
            "metadata": {"name": name, "ownerReferences": [owner]},
            "spec": {"holderIdentity": name, "leaseDurationSeconds": LEASE_DURATION_S, "renewTime": now},
        });

        let leases = api::<Lease>(&self.client, Some("kube-node-lease"));
        match leases.patch(name, &PatchParams::default(), &Patch::Merge(lease.clone())).await {
            Err(kube::Error::Api(status)) if status.code == 404 => create_if_missing(&leases, lease).await,
            result => result.map(drop),
        }
    }

    /// Returns the version of the served API, such as `v1.36.0`.
    async fn cluster_version(&self) -> kube::Result<String> {
        let request = http::Request::get("/version").body(Vec::new()).map_err(kube::Error::HttpError)?;
        let version: Value = self.client.request(request).await?;
        let minor = version["emulationMinor"].as_str().or(version["minor"].as_str()).unwrap_or_default();
        Ok(format!("v1.{minor}.0"))
    }

    fn status(&self, version: &str) -> Value {
        let capacity = self.config.capacity.as_ref().map(|capacity| {
            json!({
                "cpu": format!("{}m", capacity.cpu_millis),
                "memory": format!("{}Ki", capacity.memory_bytes >> 10),
                "ephemeral-storage": format!("{}Ki", capacity.ephemeral_storage_bytes >> 10),
                "pods": self.config.max_pods.unwrap_or(capacity.pods).to_string(),
            })
        });

        let now = rfc3339(Timestamp::now());
        let condition = |kind: &str, status: &str, message: &str| {
            json!({
                "type": kind, "status": status, "reason": "Simulated", "message": message,
                "lastHeartbeatTime": now, "lastTransitionTime": now,
            })
        };

        json!({
            "addresses": [
                {"type": "InternalIP", "address": self.address},
                {"type": "Hostname", "address": self.config.name},
            ],
            "capacity": capacity,
            "allocatable": capacity,
            "conditions": [
                condition("MemoryPressure", "False", ""),
                condition("DiskPressure", "False", ""),
                condition("PIDPressure", "False", ""),
                condition("Ready", "True", NOTICE),
            ],
            "nodeInfo": {
                "architecture": architecture(),
                "bootID": self.boot_id,
                "containerRuntimeVersion": "simulated://no-containers",
                "kubeletVersion": version,
                "operatingSystem": "linux",
                "osImage": "Simulated",
            },
        })
    }
}
