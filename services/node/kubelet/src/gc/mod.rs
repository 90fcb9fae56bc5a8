//! Keeps the disk from filling with what nobody needs: large logs, dead containers, unused images, and the folders
//! of pods that went while the kubelet was away (kubernetes.io/docs, "Garbage Collection").
//!
//! Not here: the older dead containers of a pod that lives, which its own plan removes.

pub mod images;

use std::collections::{BTreeSet, HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use node_runtime::CriError;
use node_volumes::remove_tree;

use self::images::Goal;
use crate::events::Kind;
use crate::eviction::EVICTED;
use crate::lifecycle::observed::label;
use crate::pod::PodExt;
use crate::pods::Pods;
use crate::shared::Shared;
use crate::translate::container::log_path;
use crate::translate::sandbox::log_folder;
use crate::{collectors, logs, stats};

/// Housekeeping intervals between two collections: upstream's minute.
const COLLECT_EVERY: u32 = 6;

/// Collects, for ever.
pub async fn run(shared: Arc<Shared>, pods: Pods) {
    let config = &shared.config.machine;
    // Until the cluster has answered, everything looks like garbage.
    while !pods.is_synced() {
        tokio::time::sleep(config.interval()).await;
    }
    loop {
        remove_dead_containers(&shared, &pods, false).await;
        let short_bytes = stats::node::image_fs(&shared).await.map_or(0, |fs| {
            let (least, enough) = config.image_gc_bytes(fs.bytes.capacity);
            if fs.bytes.available < least { enough - fs.bytes.available } else { 0 }
        });
        match remove_images(&shared, &pods, short_bytes).await {
            Ok(freed_bytes) if freed_bytes < short_bytes => {
                let message = "Failed to garbage collect required amount of images.";
                shared.events.node(&shared.config.node_name, Kind::Warning, "FreeDiskSpaceFailed", message);
            }
            Ok(_) => {}
            Err(error) => tracing::warn!(%error, "failed to garbage collect images"),
        }
        if let Err(error) = remove_orphans(&shared, &pods).await {
            tracing::warn!(%error, "failed to remove directories of deleted pods");
        }
        if let Err(error) = collectors::tidy(&shared.config.root_dir, &pods) {
            tracing::warn!(%error, "failed to remove dangling log symlinks");
        }
        tokio::time::sleep(config.interval() * COLLECT_EVERY).await;
    }
}

/// Frees all that can be freed without ending a pod.
pub async fn reclaim(shared: &Shared, pods: &Pods) {
    remove_dead_containers(shared, pods, true).await;
    if let Err(error) = remove_images(shared, pods, u64::MAX).await {
        tracing::warn!(%error, "failed to garbage collect images");
    }
}

/// Moves logs that have grown too large out of the way, for ever.
pub async fn rotate_logs(shared: Arc<Shared>, pods: Pods) {
    loop {
        tokio::time::sleep(shared.config.machine.interval()).await;
        for (pod, view) in pods.all() {
            for one in view.seen.running() {
                let path = log_folder(&shared.around.logs, &pod).join(log_path(&one.name, one.attempt));
                if let Err(error) = rotate_log(&shared, &one.id, &path).await {
                    tracing::warn!(path = %path.display(), %error, "failed to rotate log");
                }
            }
        }
    }
}

async fn rotate_log(shared: &Shared, id: &str, path: &Path) -> io::Result<()> {
    let moved = logs::rotate(path, shared.config.clock.now())?;
    // Also missing when the last kubelet was killed right after the move.
    if path.exists() {
        return Ok(());
    }
    let reopened = shared.cri.reopen_container_log(id).await;
    if let Some(moved) = moved.filter(|_| reopened.is_err() && !path.exists()) {
        fs::rename(moved, path)?;
    }
    reopened.map_err(io::Error::other)
}

/// Removes logs of containers that nobody can ask for, and containers and logs of evicted pods, or with `urgent` of
/// all that have ended. Only once the cluster knows how they ended.
async fn remove_dead_containers(shared: &Shared, pods: &Pods, urgent: bool) {
    for (pod, view) in pods.all() {
        let was_evicted = pod.status.as_ref().is_some_and(|status| status.reason.as_deref() == Some(EVICTED));
        let all = pod.is_terminal() && (urgent || was_evicted);
        for one in view.seen.containers.iter().filter(|one| all && !one.is_running()) {
            if let Err(error) = shared.cri.remove_container(&one.id).await {
                tracing::warn!(pod = pod.name(), %error, "failed to remove dead container");
            }
        }
        for folder in entries(&log_folder(&shared.around.logs, &pod)) {
            // The one before the latest is what `kubectl logs --previous` reads.
            let kept_from =
                view.seen.latest(name_of(&folder)).map_or(0, |latest| latest.attempt.saturating_sub(1));
            for file in entries(&folder) {
                let attempt = name_of(&file).split('.').next().and_then(|text| text.parse::<u32>().ok());
                if (all || attempt.is_some_and(|attempt| attempt < kept_from))
                    && let Err(error) = fs::remove_file(&file)
                {
                    tracing::debug!(path = %file.display(), %error, "failed to remove old log");
                }
            }
        }
    }
}

/// Gives how many bytes the removed images had.
async fn remove_images(shared: &Shared, pods: &Pods, free_bytes: u64) -> Result<u64, CriError> {
    let images = shared.cri.list_images().await?;
    let mut used = HashSet::new();
    for container in shared.cri.list_containers(HashMap::new()).await? {
        used.extend(container.image.map(|spec| spec.image).into_iter().chain([container.image_ref]));
    }
    // What pods will start later or mount as a volume, too. Only the runtime knows which image a name means.
    let mut named = BTreeSet::new();
    for (pod, _) in pods.all().iter().filter(|(pod, _)| !pod.is_terminal()) {
        named.extend(pod.roles().into_iter().filter_map(|(_, container)| container.image));
        let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
        named.extend(volumes.filter_map(|volume| volume.image.as_ref()?.reference.clone()));
    }
    for name in named {
        match shared.cri.image_status(&name).await {
            Err(error) if error.is_unavailable() => return Err(error),
            found => used.extend(found.ok().flatten().map(|image| image.id)),
        }
    }
    let config = &shared.config.machine;
    let maximum_age = Some(config.image_maximum_gc_age.unsigned_abs()).filter(|age| !age.is_zero());
    let goal = Goal { free_bytes, minimum_age: config.image_minimum_gc_age.unsigned_abs(), maximum_age };
    let chosen = shared.unused_images.lock().choose(&images, &used, goal, shared.config.clock.monotonic());
    let mut freed_bytes = 0;
    for image in chosen {
        match shared.cri.remove_image(&image.id).await {
            Ok(()) => freed_bytes += image.size,
            Err(error) => tracing::warn!(image = image.id, %error, "failed to remove unused image"),
        }
    }
    Ok(freed_bytes)
}

/// Removes volumes and logs of pods that neither the cluster nor the runtime has.
async fn remove_orphans(shared: &Shared, pods: &Pods) -> io::Result<()> {
    // Folders first: a pod that arrives meanwhile has its worker before it has a folder.
    let (folders, logs) = (shared.volumes.orphans(&BTreeSet::new())?, entries(&shared.around.logs));
    let mut live: HashSet<String> = pods.all().iter().map(|(pod, _)| pod.uid().to_owned()).collect();
    let sandboxes = shared.cri.list_pod_sandboxes(HashMap::new()).await.map_err(io::Error::other)?;
    live.extend(sandboxes.into_iter().filter_map(|mut sandbox| sandbox.labels.remove(label::POD_UID)));
    for uid in folders {
        if !live.contains(&uid)
            && let Err(error) = shared.volumes.release(&uid).await.and_then(|()| shared.volumes.remove(&uid))
        {
            tracing::warn!(uid, %error, "failed to remove the directory of a deleted pod");
        }
    }
    // `<namespace>_<name>_<uid>`
    let is_orphan =
        |folder: &&PathBuf| name_of(folder).rsplit_once('_').is_some_and(|(_, uid)| !live.contains(uid));
    logs.iter().filter(is_orphan).try_for_each(|folder| remove_tree(folder))
}

fn entries(folder: &Path) -> Vec<PathBuf> {
    fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

fn name_of(path: &Path) -> &str {
    path.file_name().and_then(|name| name.to_str()).unwrap_or_default()
}
