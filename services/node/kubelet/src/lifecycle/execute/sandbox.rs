//! Makes and stops a pod's sandbox.

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::node::v1::RuntimeClass;
use kube::Api;
use node_runtime::cri::{PodSandboxConfig, UserNamespace};

use super::{RETRY_S, logged, trouble};
use crate::events::Kind;
use crate::images;
use crate::lifecycle::observed::Observed;
use crate::lifecycle::worker::Worker;
use crate::pod::PodExt;
use crate::shared::Shared;
use crate::translate::container::chain;
use crate::translate::{bandwidth, sandbox, user_namespaces};

pub async fn create(worker: &mut Worker, pod: &Pod, seen: &Observed, attempt: u32) -> bool {
    if !stop_all(worker, pod, seen).await {
        return false;
    }
    let shared = &worker.shared;
    if attempt > 0 {
        let message = "Pod sandbox changed, it will be killed and re-created.";
        shared.events.pod(pod, None, Kind::Normal, "SandboxChanged", message);
    }
    let outcome = match Box::pin(shared.hardware.drivers.prepare(pod)).await {
        Ok(()) => run(shared, pod, attempt)
            .await
            .map_err(|cause| ("FailedCreatePodSandBox", format!("Failed to create pod sandbox: {cause}"))),
        Err(cause) => {
            Err(("FailedPrepareDynamicResources", format!("Failed to prepare dynamic resources: {cause:#}")))
        }
    };
    let failure = outcome.err().map(|(reason, message)| {
        shared.events.pod(pod, None, Kind::Warning, reason, &message);
        trouble(reason, message, shared.config.clock.now(), RETRY_S)
    });
    worker.memory.lock().sandbox_trouble = failure;
    true
}

pub async fn stop(worker: &mut Worker, pod: &Pod, id: &str) -> bool {
    let stopped = logged(pod, "failed to stop sandbox", worker.shared.cri.stop_pod_sandbox(id).await);
    if stopped {
        worker.memory.lock().stopped_sandboxes.insert(id.to_owned());
    }
    stopped
}

/// A sandbox that died by itself looks like one that was stopped, but still holds its address and its host ports.
pub async fn stop_all(worker: &mut Worker, pod: &Pod, seen: &Observed) -> bool {
    for sandbox in &seen.sandboxes {
        let is_stopped = worker.memory.lock().stopped_sandboxes.contains(&sandbox.id);
        if !is_stopped && !stop(worker, pod, &sandbox.id).await {
            return false;
        }
    }
    true
}

/// What the runtime is told of the sandbox, when it is made and again with each container.
pub fn config(shared: &Shared, pod: &Pod, attempt: u32) -> Result<PodSandboxConfig, String> {
    let mut config =
        sandbox::config(pod, attempt, &shared.cgroups.pod_path(pod), users(shared, pod)?, &shared.around);
    config.labels.extend(images::volume::of(shared, pod).iter().map(|volume| volume.view.label()));
    Ok(config)
}

/// The pod's user namespace, if it asks for one.
pub fn users(shared: &Shared, pod: &Pod) -> Result<Option<UserNamespace>, String> {
    has_own_users(pod).then(|| user_namespaces::of(&shared.volumes.pod_folder(pod.uid()))).transpose()
}

fn has_own_users(pod: &Pod) -> bool {
    pod.spec().is_some_and(|spec| spec.host_users == Some(false))
}

async fn run(shared: &Shared, pod: &Pod, attempt: u32) -> Result<(), String> {
    let handler = handler(shared, pod).await?;
    // An old runtime would pass over the request, and the pod's root would be the machine's.
    if has_own_users(pod) && !shared.runtime.user_namespaces.contains(&handler) {
        return Err(format!(
            "RuntimeClass handler \"{handler}\" does not support user namespaces, which need containerd 2"
        ));
    }
    let _turn = shared.sandbox_starts.acquire().await;
    let made =
        shared.cgroups.make(pod, shared.config.pods.pod_pids_limit).and_then(|()| shared.weigh_classes());
    made.map_err(|error| format!("failed to create the pod's cgroup: {error}"))?;
    let logs = sandbox::log_folder(&shared.around.logs, pod);
    std::fs::create_dir_all(&logs).map_err(|error| format!("{}: {error}", logs.display()))?;
    let mut config = config(shared, pod, attempt)?;
    if !pod.is_host_network() {
        bandwidth::normalise(&mut config.annotations)?;
    }
    shared.cri.run_pod_sandbox(config, &handler).await.map(drop).map_err(|error| error.message)
}

/// Of the pod's RuntimeClass; empty for the default.
async fn handler(shared: &Shared, pod: &Pod) -> Result<String, String> {
    let name = pod.spec().and_then(|spec| spec.runtime_class_name.as_deref());
    let Some(name) = name.filter(|name| !name.is_empty()) else { return Ok(String::new()) };
    let class = Api::<RuntimeClass>::all(shared.config.client.clone())
        .get_opt(name)
        .await
        .map_err(|error| chain(&error))?;
    class.map(|class| class.handler).ok_or_else(|| format!("runtimeclass.node.k8s.io \"{name}\" not found"))
}
