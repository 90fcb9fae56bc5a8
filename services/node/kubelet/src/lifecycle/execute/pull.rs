//! Gets the images that one start needs: the container's own, and those of volumes that are not mounted yet.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use node_runtime::cri::Image;

use super::{field, trouble};
use crate::events::Kind;
use crate::images::{self, Presence, Wanted};
use crate::lifecycle::backoff::Backoff;
use crate::lifecycle::memory::ImageState;
use crate::lifecycle::worker::Worker;
use crate::shared::Shared;

/// The images in the order of `wanted`, if all are here. Otherwise the worker's memory says why not, under the
/// container's name, and pulls are under way where they may be.
pub async fn ensure(
    worker: &mut Worker,
    pod: &Arc<Pod>,
    name: &str,
    wanted: &[Wanted],
) -> Option<Vec<Image>> {
    let shared = worker.shared.clone();
    let (pulled, backoff) = match worker.memory.lock().images.get(name) {
        Some(ImageState::Pulled { images }) => (images.clone(), Backoff::default()),
        Some(ImageState::Failed { backoff, .. }) => (Vec::new(), *backoff),
        Some(ImageState::Pulling) | None => (Vec::new(), Backoff::default()),
    };
    let (mut here, mut missing) = (Vec::new(), Vec::new());
    for one in wanted {
        let presence = images::presence(&shared, pod, one, pulled.contains(&one.reference)).await;
        match presence.unwrap_or_else(|error| Presence::Refused("ImageInspectError", error.message)) {
            Presence::Here(image) => here.push(*image),
            Presence::MustPull => missing.push(one.reference.clone()),
            Presence::Refused(reason, message) => {
                let event = if reason == "ErrImageNeverPull" { reason } else { "InspectFailed" };
                shared.events.pod(pod, field(pod, name), Kind::Warning, event, &message);
                // No registry was troubled, so the pause does not grow: the image may be imported any moment.
                worker
                    .memory
                    .lock()
                    .images
                    .insert(name.to_owned(), failed(&shared, reason, message, Backoff::default()));
                return None;
            }
        }
    }
    if missing.is_empty() {
        for one in wanted.iter().filter(|one| !pulled.contains(&one.reference)) {
            let message = format!(
                "Container image \"{}\" already present on machine and can be accessed by the pod",
                one.reference
            );
            shared.events.pod(pod, field(pod, name), Kind::Normal, "Pulled", message);
        }
        return Some(here);
    }
    worker.memory.lock().images.insert(name.to_owned(), ImageState::Pulling);
    let (memory, pod, container) = (worker.memory.clone(), pod.clone(), name.to_owned());
    let task = worker.beside(async move {
        let pulls = missing.iter().map(|image| pull(&shared, &pod, &container, image));
        let state = match futures::future::join_all(pulls).await.into_iter().find_map(Result::err) {
            None => ImageState::Pulled { images: [pulled, missing].concat() },
            Some(message) => failed(&shared, "ErrImagePull", message, backoff),
        };
        memory.lock().images.insert(container, state);
    });
    worker.pulls.insert(name.to_owned(), task);
    None
}

async fn pull(shared: &Shared, pod: &Pod, container: &str, image: &str) -> Result<(), String> {
    let tell =
        |kind, reason, message: String| shared.events.pod(pod, field(pod, container), kind, reason, message);
    tell(Kind::Normal, "Pulling", format!("Pulling image \"{image}\""));
    let _turn = shared.pulls.acquire().await;
    let started = shared.config.clock.monotonic();
    images::pull(shared, pod, image).await.inspect_err(|message| {
        tell(Kind::Warning, "Failed", format!("Failed to pull image \"{image}\": {message}"));
        tell(Kind::Warning, "Failed", "Error: ErrImagePull".to_owned());
        tell(Kind::Normal, "BackOff", format!("Back-off pulling image \"{image}\""));
    })?;
    let took_ms = (shared.config.clock.monotonic() - started).as_millis();
    tell(Kind::Normal, "Pulled", format!("Successfully pulled image \"{image}\" in {took_ms}ms"));
    Ok(())
}

fn failed(shared: &Shared, reason: &str, message: String, backoff: Backoff) -> ImageState {
    let now = shared.config.clock.now();
    let backoff = backoff.next(now);
    ImageState::Failed { trouble: trouble(reason, message, now, backoff.pause().as_secs()), backoff }
}
