//! The Pods API (KEP-4188) on `pods-api/pods-api.sock`. It gives programs on the node the kubelet's own view of its
//! pods, even while the API server is unreachable. The socket's file permissions restrict access.
//!
//! A watch sends the difference from what it has sent before. A slow client therefore skips states, and needs no queue.
//!
//! Upstream: `pkg/kubelet/apis/pods`.

use std::collections::BTreeMap;
use std::time::Duration;

use api_kinds::FeatureGate;
use api_machinery::Gvk;
use futures::stream::{self, BoxStream, StreamExt};
use k8s_openapi::api::core::v1::Pod;
use node_devices::proto::v1alpha1::pod_event::Kind;
use node_devices::proto::v1alpha1::pods_server::{Pods, PodsServer};
use node_devices::proto::v1alpha1::{AllPods, EncodedPod, EncodedPods, PodEvent, PodUid};
use tonic::service::Routes;
use tonic::{Request, Response, Status};

use super::PodManager;
use crate::pod::PodExt;

/// The least time between two comparisons of all pods for one watch.
const WATCH_INTERVAL: Duration = Duration::from_millis(100);

type PodsByUid = BTreeMap<String, Pod>;

/// Serves the API until the kubelet stops.
pub fn start(pods: PodManager) {
    let kubelet = pods.kubelet.clone();
    let routes = Routes::new(PodsServer::new(PodsService(pods)));
    node_devices::socket::start(
        kubelet.config.root_dir.join("pods-api"),
        "pods-api.sock",
        routes,
        &kubelet.tasks,
    );
}

#[derive(Clone)]
struct PodsService(PodManager);

#[tonic::async_trait]
impl Pods for PodsService {
    type WatchPodsStream = BoxStream<'static, tonic::Result<PodEvent>>;

    async fn list_pods(&self, _: Request<AllPods>) -> tonic::Result<Response<EncodedPods>> {
        let pods = self.current()?.values().map(encode).collect::<tonic::Result<_>>()?;
        Ok(Response::new(EncodedPods { pods }))
    }

    async fn get_pod(&self, request: Request<PodUid>) -> tonic::Result<Response<EncodedPod>> {
        let uid = request.into_inner().uid;
        let pod = self
            .current()?
            .remove(&uid)
            .ok_or_else(|| Status::not_found(format!("pod with UID {uid} not found")))?;
        Ok(Response::new(EncodedPod { pod: encode(&pod)? }))
    }

    async fn watch_pods(&self, _: Request<AllPods>) -> tonic::Result<Response<Self::WatchPodsStream>> {
        let changes = self.0.kubelet.pod_changes.subscribe();
        let pods = self.current()?;
        let mut initial = events_between(&PodsByUid::new(), &pods);
        initial.push(Ok(PodEvent { kind: Kind::InitialSyncComplete.into(), pod: Vec::new() }));

        let later =
            stream::unfold((self.clone(), changes, pods), |(service, mut changes, sent)| async move {
                tokio::time::sleep(WATCH_INTERVAL).await;
                changes.changed().await.ok()?;
                let pods = service.current().ok()?;
                Some((stream::iter(events_between(&sent, &pods)), (service, changes, pods)))
            });
        Ok(Response::new(stream::iter(initial).chain(later.flatten()).boxed()))
    }
}

impl PodsService {
    fn current(&self) -> tonic::Result<PodsByUid> {
        let kubelet = &self.0.kubelet;
        if !self.0.is_synced() || kubelet.cluster.node().borrow().is_none() {
            return Err(Status::failed_precondition("Kubelet is initializing"));
        }
        if !crate::version::emulated(kubelet).has(FeatureGate::PodsApi) {
            return Err(Status::unimplemented("the Pods API needs Kubernetes 1.37"));
        }

        let mut pods = PodsByUid::new();
        for (pod, snapshot) in self.0.all() {
            let mut status = snapshot.status;
            status.phase.get_or_insert_with(|| "Pending".to_owned());
            pods.insert(pod.uid().to_owned(), Pod { status: Some(status), ..Pod::clone(&pod) });
        }
        Ok(pods)
    }
}

fn events_between(old: &PodsByUid, new: &PodsByUid) -> Vec<tonic::Result<PodEvent>> {
    let deleted = old.iter().filter(|(uid, _)| !new.contains_key(*uid)).map(|(_, pod)| (Kind::Deleted, pod));
    let changed = new.iter().filter_map(|(uid, pod)| match old.get(uid) {
        None => Some((Kind::Added, pod)),
        Some(before) => (before != pod).then_some((Kind::Modified, pod)),
    });
    deleted.chain(changed).map(|(kind, pod)| Ok(PodEvent { kind: kind.into(), pod: encode(pod)? })).collect()
}

fn encode(pod: &Pod) -> tonic::Result<Vec<u8>> {
    let encoded = api_wire::protobuf::encode_bare(&Gvk::new("", "v1", "Pod"), &serde_json::json!(pod));
    encoded.map_err(|error| Status::internal(format!("failed to encode the pod {}: {error}", pod.name())))
}
