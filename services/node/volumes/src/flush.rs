//! Writes the cached data of volumes to their devices before a snapshot.

use std::fs::File;
use std::io;
use std::time::Duration;

use crate::{PodVolumes, ReadyVolume, VolumeKind, access_with_timeout};

/// Flushes the claims that CSI drivers have published for these pods, and waits at most `timeout`. A failure is only
/// logged, because the device has all data that a pod has flushed itself.
pub async fn flush_claims(pods: &[PodVolumes], timeout: Duration) {
    let mut flushes = Vec::new();
    for pod in pods {
        for volume in pod.volumes.values() {
            if volume.kind == VolumeKind::Csi && volume.claim.is_some() && !volume.read_only {
                flushes.push(flush(volume, timeout));
            }
        }
    }
    futures::future::join_all(flushes).await;
}

async fn flush(volume: &ReadyVolume, timeout: Duration) {
    let path = volume.path.clone();
    let is_block = volume.block;
    let work = move || -> io::Result<()> {
        let file = File::open(path)?;
        if is_block { file.sync_all() } else { Ok(rustix::fs::syncfs(file)?) }
    };

    if let Err(error) | Ok(Err(error)) = access_with_timeout(&volume.path, timeout, work).await {
        tracing::info!(path = %volume.path.display(), error = %base_error::chain(&error), "failed to flush a volume");
    }
}
