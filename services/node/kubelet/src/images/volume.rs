//! Image volumes (KEP-4639). The kubelet mounts the image in the pod's directory, and containers mount it
//! from there like any other volume. This works with every containerd, while native CRI support needs 2.1.

use std::io;
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::Pod;
use node_runtime::ImageView;

use super::ImageRequest;
use crate::context::KubeletContext;
use crate::pod::PodExt;

/// One image volume of a pod.
pub struct ImageVolume {
    pub name: String,
    pub image: ImageRequest,
    pub view: ImageView,
    /// The mount point. It is inside the pod's volume directory, so it is unmounted with the other volumes.
    pub path: PathBuf,
}

/// Returns the pod's image volumes.
pub fn image_volumes(kubelet: &KubeletContext, pod: &Pod) -> Vec<ImageVolume> {
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    let images = volumes.filter_map(|volume| Some((&volume.name, volume.image.as_ref()?)));
    images
        .map(|(name, source)| ImageVolume {
            name: name.clone(),
            image: ImageRequest::new(source.reference.as_deref(), source.pull_policy.as_deref()),
            view: ImageView {
                snapshotter: kubelet.runtime_features.snapshotter.clone(),
                key: format!("{}-{name}", pod.uid()),
            },
            path: kubelet.volumes.pod_dir(pod.uid()).join("volumes/kubernetes.io~image").join(name),
        })
        .collect()
}

impl ImageVolume {
    /// Returns true if the directory is not empty. An image without files is therefore mounted again on each
    /// start, which is harmless.
    pub fn is_mounted(&self) -> bool {
        Path::read_dir(&self.path).is_ok_and(|mut entries| entries.next().is_some())
    }

    /// Mounts the image with this ID. The pod's sandbox must exist.
    pub async fn mount(&self, kubelet: &KubeletContext, image_id: &str) -> io::Result<()> {
        std::fs::create_dir_all(&self.path)?;
        kubelet.cri.mount_image(image_id, &self.view, &self.path).await
    }
}
