//! Image volumes (KEP-4639). The kubelet mounts the image into the pod's folder, and containers get it from there
//! like any other volume: that works on every containerd, while CRI's own way needs 2.1.

use std::io;
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::Pod;
use node_runtime::ImageView;

use super::Wanted;
use crate::pod::PodExt;
use crate::shared::Shared;

/// One image volume of a pod.
pub struct ImageVolume {
    pub name: String,
    pub image: Wanted,
    pub view: ImageView,
    /// Among the pod's volumes, and so unmounted with them.
    pub path: PathBuf,
}

/// All that the pod has.
pub fn of(shared: &Shared, pod: &Pod) -> Vec<ImageVolume> {
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    let images = volumes.filter_map(|volume| Some((&volume.name, volume.image.as_ref()?)));
    images
        .map(|(name, source)| ImageVolume {
            name: name.clone(),
            image: Wanted::new(source.reference.as_deref(), source.pull_policy.as_deref()),
            view: ImageView {
                snapshotter: shared.runtime.snapshotter.clone(),
                key: format!("{}-{name}", pod.uid()),
            },
            path: shared.volumes.pod_folder(pod.uid()).join("volumes/kubernetes.io~image").join(name),
        })
        .collect()
}

impl ImageVolume {
    /// The folder is empty unless it is. An image without any file is mounted anew for each start, which is harmless.
    pub fn is_mounted(&self) -> bool {
        Path::read_dir(&self.path).is_ok_and(|mut entries| entries.next().is_some())
    }

    /// Mounts the image of that id. The pod's sandbox must exist.
    pub async fn mount(&self, shared: &Shared, image_id: &str) -> io::Result<()> {
        std::fs::create_dir_all(&self.path)?;
        shared.cri.mount_image(image_id, &self.view, &self.path).await
    }
}
