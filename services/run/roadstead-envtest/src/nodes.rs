//! Simulated nodes. They run no containers, but report each of their pods as ready, and confirm its deletion.
//!
//! Not here: the decisions about pods (`api-simulation`).

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use api_machinery::{Document, FieldSelector, Gvr, Object, Status};
use api_simulation::{PodAction, true_condition};
use base_clock::{SharedClock, rfc3339, rfc3339_micro};
use futures::StreamExt;
use serde_json::{Value, json};
use tenant_apiserver::ControlPlane;
use tenant_client::{
    CreateOptions, DeleteOptions, ListOptions, PatchRequest, ResourceWatcher, SharedApi, UserInfo,
    WatchEvent, WatchUpdate,
};

const NODES: Gvr = Gvr::core("nodes");
const PODS: Gvr = Gvr::core("pods");
const LEASES: Gvr = Gvr::new("coordination.k8s.io", "v1", "leases");

/// Three nodes in three zones are enough for workloads that spread a quorum.
const NODE_COUNT: u8 = 3;
/// The kubelet's default.
const LEASE_RENEWAL_INTERVAL: Duration = Duration::from_secs(10);
/// Delay before a node lists its pods again after an error.
const RETRY_DELAY: Duration = Duration::from_secs(1);

#[derive(Clone)]
struct SimulatedNode {
    api: SharedApi,
    clock: SharedClock,
    name: String,
    number: u8,
    /// The number of pods that have started, which determines the next pod's address.
    started_pods: u16,
}

/// Registers the nodes, which then run until the process ends.
pub async fn start(plane: &Arc<ControlPlane>) -> Result<(), Status> {
    let mut user = UserInfo::component("kubelet");
    user.groups.push(UserInfo::MASTERS.to_owned());

    for number in 1..=NODE_COUNT {
        let node = SimulatedNode {
            api: plane.client(user.clone(), None),
            clock: plane.registry().clock().clone(),
            name: format!("node-{number}"),
            number,
            started_pods: 0,
        };
        node.register(plane.registry().emulation_version().minor()).await?;
        tokio::spawn(plane.with_cpu_share(node.clone().renew_lease()));
        tokio::spawn(plane.with_cpu_share(node.run_pods()));
    }
    Ok(())
}

impl SimulatedNode {
    /// Returns an address from a range for documentation (RFC 5737).
    fn address(&self) -> Ipv4Addr {
        Ipv4Addr::new(192, 0, 2, self.number)
    }

    async fn register(&self, minor: u8) -> Result<(), Status> {
        let labels = json!({
            "kubernetes.io/arch": "amd64",
            "kubernetes.io/hostname": self.name,
            "kubernetes.io/os": "linux",
            "topology.kubernetes.io/zone": format!("zone-{}", self.number),
        });
        let status = json!({
            "addresses": [{"type": "InternalIP", "address": self.address()}],
            "capacity": {"cpu": "256", "memory": "1Ti", "ephemeral-storage": "10Ti", "pods": "1000"},
            "conditions": [true_condition("Ready", &rfc3339(self.clock.now()))],
            "nodeInfo": {"kubeletVersion": format!("v1.{minor}.0")},
        });

        let mut node = Document::default();
        node.set("metadata", json!({"name": self.name, "labels": labels}));
        node.set("status", status);
        self.api.create(&NODES, node, CreateOptions::default()).await.map(drop)
    }

    async fn renew_lease(self) {
        loop {
            let mut lease = Document::default();
            lease.set("apiVersion", LEASES.api_version());
            lease.set("kind", "Lease");
            lease.set("metadata.name", self.name.as_str());
            lease.set(
                "spec",
                json!({"holderIdentity": self.name, "renewTime": rfc3339_micro(self.clock.now())}),
            );

            let apply =
                PatchRequest::Apply { document: lease.into_value(), manager: self.name.clone(), force: true };
            if let Err(status) =
                self.api.patch(&LEASES, None, Some("kube-node-lease"), &self.name, apply).await
            {
                tracing::warn!(node = self.name, reason = status.message, "failed to renew a node's Lease");
            }
            tokio::time::sleep(LEASE_RENEWAL_INTERVAL).await;
        }
    }

    async fn run_pods(mut self) {
        loop {
            if let Err(status) = self.follow_pods().await {
                tracing::warn!(node = self.name, reason = status.message, "failed to update a simulated pod");
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    async fn follow_pods(&mut self) -> Result<(), Status> {
        let fields = FieldSelector { terms: vec![("spec.nodeName".to_owned(), self.name.clone(), true)] };
        let options = ListOptions { fields, ..ListOptions::default() };
        let mut updates = ResourceWatcher::new(self.api.clone(), (PODS, options));
        while let Some(((), update)) = updates.next().await {
            // A webhook that refuses one pod must not hold up the others.
            let mut result = Ok(());
            for pod in update.listed() {
                result = result.and(self.sync_pod(pod).await);
            }
            result?;

            if let WatchUpdate::Event(WatchEvent::Added(pod) | WatchEvent::Modified(pod)) = update {
                self.sync_pod(&pod).await?;
            }
        }
        Ok(())
    }

    async fn sync_pod(&mut self, pod: &Object) -> Result<(), Status> {
        let namespace = pod.header.namespace.as_deref();
        let name = &pod.header.name;
        let status = pod.field("status").unwrap_or_default();

        let result = match api_simulation::plan(&status, pod.header.deleting_since.is_some()) {
            Some(PodAction::Start) => {
                self.started_pods = self.started_pods.wrapping_add(1);
                self.patch_status(pod, self.running_status(&pod.field("spec").unwrap_or_default())).await
            }
            Some(PodAction::Stop(status)) => self.patch_status(pod, status).await,
            Some(PodAction::Delete) => {
                let uid = Some(pod.header.uid.to_string());
                let options =
                    DeleteOptions { grace_period_seconds: Some(0), uid, ..DeleteOptions::default() };
                self.api.delete(&PODS, namespace, name, options).await
            }
            None => Ok(()),
        };

        // The watch delivers the change that has caused these errors.
        result.or_else(
            |status| if status.is_conflict() || status.is_not_found() { Ok(()) } else { Err(status) },
        )
    }

    async fn patch_status(&self, pod: &Object, status: Value) -> Result<(), Status> {
        let patch =
            json!({"metadata": {"resourceVersion": pod.header.revision.to_string()}, "status": status});
        let namespace = pod.header.namespace.as_deref();
        self.api
            .patch(&PODS, Some("status"), namespace, &pod.header.name, PatchRequest::Strategic(patch))
            .await
            .map(drop)
    }

    fn running_status(&self, spec: &Value) -> Value {
        let now = rfc3339(self.clock.now());
        let [high, low] = self.started_pods.to_be_bytes();
        let pod_ip = Ipv4Addr::new(10, 240 + self.number, high, low);
        api_simulation::running_status(spec, self.address().into(), pod_ip.into(), &now)
    }
}
