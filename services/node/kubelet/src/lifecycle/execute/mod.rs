//! Carries out one step of a pod's plan.
//!
//! [`execute`] is true when the world changed and should be looked at again at once. Failures go into the worker's
//! memory with a time to try again, and into an event: they are part of what the next plan sees.

mod hooks;
mod pull;
mod resize;
mod sandbox;
mod start;

use std::sync::Arc;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Pod, Volume};
use kube::Api;
use kube::api::{DeleteParams, Preconditions};

use crate::events::Kind;
use crate::lifecycle::backoff::{Backoff, MOUNTS};
use crate::lifecycle::memory::{Trouble, VolumesState};
use crate::lifecycle::observed::Observed;
use crate::lifecycle::plan::Action;
use crate::lifecycle::worker::Worker;
use crate::pod::{PodExt, Role};
use crate::shared::Shared;
use crate::translate::container::chain;

/// Content of volumes is looked at this often; upstream's order of magnitude.
const REFRESH_S: i64 = 60;

/// A refresh that takes longer is left to the next: an API server that hangs must not keep containers from restarting.
const REFRESH_WITHIN: Duration = Duration::from_secs(15);

/// After a failure of sandboxes and starts.
const RETRY_S: i64 = 2;

/// A deletion that was confirmed and has no effect yet is confirmed again.
const CONFIRM_AGAIN: Duration = Duration::from_secs(5);

pub async fn execute(worker: &mut Worker, pod: &Arc<Pod>, seen: &Observed, action: &Action) -> bool {
    let shared = worker.shared.clone();
    let container = |id: &str| seen.containers.iter().find(|one| one.id == id);
    match action {
        Action::MountVolumes => mount_volumes(worker, pod).await,
        Action::CreateSandbox { attempt } => sandbox::create(worker, pod, seen, *attempt).await,
        Action::StopSandbox { id } => sandbox::stop(worker, pod, id).await,
        Action::RemoveSandbox { id } => {
            logged(pod, "failed to remove old sandbox", shared.cri.remove_pod_sandbox(id).await)
        }
        Action::Start { name, attempt, after } => {
            start::start(worker, pod, seen, name, *attempt, *after).await;
            true
        }
        Action::PreStop { id } => container(id).map(|one| hooks::pre_stop(worker, pod, seen, one)).is_some(),
        Action::Stop { id, grace_s, why, replace } => {
            worker.memory.lock().replaced.extend(replace.then(|| id.clone()));
            container(id).inspect(|one| hooks::stop(worker, pod, seen, one, *grace_s, why)).is_some()
        }
        Action::Resize => {
            resize::resize(worker, pod, seen).await;
            true
        }
        Action::RemoveContainer { id } => {
            if let Some(one) = container(id) {
                // Otherwise it goes with the pod's folder.
                let _ = std::fs::remove_file(start::message_file(&shared, pod, &one.name, one.attempt));
            }
            logged(pod, "failed to remove old container", shared.cri.remove_container(id).await)
        }
        Action::Release => sandbox::stop_all(worker, pod, seen).await && release(worker, pod).await,
        Action::ConfirmDeletion => {
            confirm_deletion(worker, pod).await;
            false
        }
    }
}

/// Removes just this pod's document from the cluster, without a grace period.
pub async fn delete_now(shared: &Shared, pod: &Pod) -> Result<(), kube::Error> {
    let only_this = Preconditions { uid: pod.metadata.uid.clone(), resource_version: None };
    let how = DeleteParams::default().grace_period(0).preconditions(only_this);
    match Api::<Pod>::namespaced(shared.config.client.clone(), pod.namespace()).delete(pod.name(), &how).await
    {
        Err(kube::Error::Api(answer)) if matches!(answer.code, 404 | 409) => Ok(()),
        answer => answer.map(drop),
    }
}

/// `spec.containers{main}`: how events name a container.
pub fn field(pod: &Pod, name: &str) -> Option<String> {
    let roles = pod.roles();
    let (role, _) = roles.iter().find(|(_, container)| container.name == name)?;
    let list = match role {
        Role::Init | Role::Sidecar => "initContainers",
        Role::Main => "containers",
        Role::Ephemeral => "ephemeralContainers",
    };
    Some(format!("spec.{list}{{{name}}}"))
}

fn logged<E: std::error::Error>(pod: &Pod, what: &str, result: Result<(), E>) -> bool {
    if let Err(error) = &result {
        tracing::warn!(pod = pod.name(), namespace = pod.namespace(), error = chain(error), "{what}");
    }
    result.is_ok()
}

fn trouble(reason: &str, message: impl Into<String>, now: Timestamp, pause_s: i64) -> Trouble {
    let until = now + SignedDuration::from_secs(pause_s);
    Trouble { reason: reason.to_owned(), message: message.into(), at: now, until }
}

async fn mount_volumes(worker: &mut Worker, pod: &Arc<Pod>) -> bool {
    let shared = worker.shared.clone();
    let now = shared.config.clock.now();
    let was_ready = matches!(worker.memory.lock().volumes, VolumesState::Ready { .. });
    let set_up = async { shared.volumes.set_up(pod, &*shared.cluster, now).await.map(drop) };
    let result = match was_ready {
        true => tokio::time::timeout(REFRESH_WITHIN, set_up).await.unwrap_or(Ok(())),
        false => set_up.await,
    };
    let refresh_at = has_content(pod).then(|| now + SignedDuration::from_secs(REFRESH_S));
    let mut memory = worker.memory.lock();
    match result {
        Ok(_) => {
            memory.volumes = VolumesState::Ready { refresh_at };
            true
        }
        Err(errors) => {
            for error in &errors.0 {
                shared.events.pod(pod, None, Kind::Warning, "FailedMount", node_volumes::whole(error));
            }
            let backoff = match &memory.volumes {
                VolumesState::Failed { backoff, .. } => backoff.next(now),
                _ => Backoff::of(MOUNTS).next(now),
            };
            memory.volumes = match was_ready {
                true => VolumesState::Ready { refresh_at },
                false => {
                    let until = now + backoff.pause();
                    let (reason, message) = ("FailedMount".to_owned(), errors.to_string());
                    VolumesState::Failed { trouble: Trouble { reason, message, at: now, until }, backoff }
                }
            };
            false
        }
    }
}

/// The pod has a volume whose content can change.
fn has_content(pod: &Pod) -> bool {
    let changes = |volume: &Volume| volume.empty_dir.is_none() && volume.host_path.is_none();
    pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()).any(changes)
}

async fn release(worker: &mut Worker, pod: &Arc<Pod>) -> bool {
    let shared = worker.shared.clone();
    let released = async {
        // A driver that is away must not keep an evicted pod's files on the disk.
        let unprepared = shared.hardware.drivers.unprepare(pod.uid()).await;
        shared.volumes.release(pod.uid()).await?;
        unprepared.map_err(std::io::Error::other)?;
        let pod = pod.clone();
        tokio::task::spawn_blocking(move || shared.cgroups.remove(&pod).and_then(|()| shared.weigh_classes()))
            .await?
    };
    let done = logged(pod, "failed to release claims, volumes or cgroup; will retry", released.await);
    let mut memory = worker.memory.lock();
    memory.released = done;
    memory.volumes = VolumesState::Missing;
    done
}

/// Tells the API server the pod's last status, and then that the document may go.
async fn confirm_deletion(worker: &mut Worker, pod: &Pod) {
    let now = worker.shared.config.clock.monotonic();
    if worker.deletion_asked.is_none_or(|asked| asked + CONFIRM_AGAIN <= now)
        && worker.status.flush(CONFIRM_AGAIN).await
    {
        worker.deletion_asked = Some(now);
        logged(pod, "failed to delete Pod object; will retry", delete_now(&worker.shared, pod).await);
    }
}
