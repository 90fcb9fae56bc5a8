//! Pulls the images needed to start a container: its own, and those of image volumes that are not mounted
//! yet.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use node_runtime::cri::Image;

use super::{container_field_path, retry_after};
use crate::context::KubeletContext;
use crate::events::EventType;
use crate::images::{self, ImagePresence, ImageRequest};
use crate::lifecycle::backoff::RetryBackoff;
use crate::lifecycle::worker::PodWorker;
use crate::lifecycle::worker_state::ImageState;
use crate::pod::PodExt;

/// Returns the images in the order of `requests` if all are present. Otherwise starts the pulls that the
/// policy allows, records the state under the container's name, and returns `None`.
pub async fn ensure_images(
    worker: &mut PodWorker,
    pod: &Arc<Pod>,
    name: &str,
    requests: &[ImageRequest],
) -> Option<Vec<Image>> {
    let kubelet = worker.kubelet.clone();
    let (pulled, backoff) = match worker.state.lock().images.get(name) {
        Some(ImageState::Pulled { images }) => (images.clone(), RetryBackoff::default()),
        Some(ImageState::Failed { backoff, .. }) => (Vec::new(), *backoff),
        Some(ImageState::Pulling) | None => (Vec::new(), RetryBackoff::default()),
    };

    let mut present = Vec::new();
    let mut missing = Vec::new();
    for request in requests {
        let presence =
            images::check_presence(&kubelet, pod, request, pulled.contains(&request.reference)).await;
        match presence.unwrap_or_else(|error| ImagePresence::Rejected("ImageInspectError", error.message)) {
            ImagePresence::Present(image) => present.push(*image),
            ImagePresence::MustPull => missing.push(request.reference.clone()),
            ImagePresence::Rejected(reason, message) => {
                let event = if reason == "ErrImageNeverPull" { reason } else { "InspectFailed" };
                kubelet.events.pod(pod, container_field_path(pod, name), EventType::Warning, event, &message);
                // No registry was contacted, so the delay does not grow. The image may be imported at any
                // time.
                worker.state.lock().images.insert(
                    name.to_owned(),
                    failed_image_state(&kubelet, reason, message, RetryBackoff::default()),
                );
                return None;
            }
        }
    }

    if missing.is_empty() {
        for request in requests.iter().filter(|request| !pulled.contains(&request.reference)) {
            let message = format!(
                "Container image \"{}\" already present on machine and can be accessed by the pod",
                request.reference
            );
            kubelet.events.pod(pod, container_field_path(pod, name), EventType::Normal, "Pulled", message);
        }
        return Some(present);
    }

    worker.state.lock().images.insert(name.to_owned(), ImageState::Pulling);
    let worker_state = worker.state.clone();
    let pod = pod.clone();
    let container = name.to_owned();
    let task = worker.spawn_background(async move {
        let pulls = missing.iter().map(|image| pull(&kubelet, &pod, &container, image));
        let state = match futures::future::join_all(pulls).await.into_iter().find_map(Result::err) {
            None => ImageState::Pulled { images: [pulled, missing].concat() },
            Some(message) => failed_image_state(&kubelet, "ErrImagePull", message, backoff),
        };
        worker_state.lock().images.insert(container, state);
    });
    worker.pulls.insert(name.to_owned(), task);
    None
}

async fn pull(kubelet: &KubeletContext, pod: &Pod, container: &str, image: &str) -> Result<(), String> {
    let record_event = |kind, reason, message: String| {
        kubelet.events.pod(pod, container_field_path(pod, container), kind, reason, message)
    };
    record_event(EventType::Normal, "Pulling", format!("Pulling image \"{image}\""));
    let _permit = kubelet.pull_permits.acquire(pod.namespace().to_owned()).await;
    let started = kubelet.config.clock.monotonic();
    images::pull(kubelet, pod, image).await.inspect_err(|message| {
        record_event(EventType::Warning, "Failed", format!("Failed to pull image \"{image}\": {message}"));
        record_event(EventType::Warning, "Failed", "Error: ErrImagePull".to_owned());
        record_event(EventType::Normal, "BackOff", format!("Back-off pulling image \"{image}\""));
    })?;
    let took_ms = (kubelet.config.clock.monotonic() - started).as_millis();
    record_event(
        EventType::Normal,
        "Pulled",
        format!("Successfully pulled image \"{image}\" in {took_ms}ms"),
    );
    Ok(())
}

fn failed_image_state(
    kubelet: &KubeletContext,
    reason: &str,
    message: String,
    backoff: RetryBackoff,
) -> ImageState {
    let now = kubelet.config.clock.now();
    let backoff = backoff.after_failure(now);
    ImageState::Failed { failure: retry_after(reason, message, now, backoff.delay().as_secs()), backoff }
}
