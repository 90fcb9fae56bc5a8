//! Resolves a pod's PersistentVolumeClaim to its PersistentVolume and that volume's storage. Includes the
//! claims of generic ephemeral volumes (KEP-1698).

use k8s_openapi::api::core::v1::{
    HostPathVolumeSource, LocalVolumeSource, NFSVolumeSource, PersistentVolume, PersistentVolumeClaim, Pod,
    Volume,
};

use crate::VolumeSources;

const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";
const LOCAL_PATH: &str = "roadstead.dev/local-path";

/// A claim and the volume that is bound to it.
#[derive(Debug, Clone)]
pub struct BoundClaim {
    pub claim: PersistentVolumeClaim,
    pub volume: PersistentVolume,
    /// The `readOnly` field of the pod's volume.
    pub read_only: bool,
}

/// The storage behind a PersistentVolume.
#[derive(Debug, PartialEq)]
pub(crate) enum VolumeBacking<'a> {
    /// A directory of the built-in provisioner. The path in its `hostPath` is only used by stock kubelets.
    LocalPath,
    HostPath(&'a HostPathVolumeSource),
    Local(&'a LocalVolumeSource),
    Nfs(&'a NFSVolumeSource),
    Csi,
    Unsupported,
}

impl BoundClaim {
    /// Reads the claim and PersistentVolume behind `volume` of `pod`. Returns `None` if the volume is not a
    /// claim.
    ///
    /// # Errors
    /// Fails if the claim is missing, unbound or being deleted, if an ephemeral claim is not owned by the
    /// pod, or if the PersistentVolume is bound to another claim.
    pub async fn read(
        pod: &Pod,
        volume: &Volume,
        sources: &dyn VolumeSources,
    ) -> Result<Option<BoundClaim>, String> {
        let (name, read_only) = match (&volume.persistent_volume_claim, &volume.ephemeral) {
            (Some(source), _) => (source.claim_name.clone(), source.read_only == Some(true)),
            (None, Some(_)) => {
                (format!("{}-{}", pod.metadata.name.as_deref().unwrap_or_default(), volume.name), false)
            }
            (None, None) => return Ok(None),
        };
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        let read = async {
            let claim = sources.claim(namespace, &name).await?;
            let owner = volume.ephemeral.is_some().then_some(pod);
            let volume = sources.persistent_volume(volume_name(&claim, owner)?).await?;
            let reference = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref());
            if reference.is_none_or(|reference| reference.uid != claim.metadata.uid) {
                return Err("its PersistentVolume is bound to another claim".to_owned());
            }
            Ok(Some(BoundClaim { claim, volume, read_only }))
        };
        read.await.map_err(|reason| format!("error processing PVC {namespace}/{name}: {reason}"))
    }

    /// The PersistentVolume's name.
    pub fn name(&self) -> &str {
        self.volume.metadata.name.as_deref().unwrap_or_default()
    }

    /// Returns true for `volumeMode: Block`.
    pub fn is_block(&self) -> bool {
        self.volume.spec.as_ref().is_some_and(|spec| spec.volume_mode.as_deref() == Some("Block"))
    }

    pub(crate) fn mount_options(&self) -> Vec<String> {
        self.volume.spec.as_ref().and_then(|spec| spec.mount_options.clone()).unwrap_or_default()
    }

    /// Returns the group that the PersistentVolume's annotation adds to every pod that uses it.
    pub(crate) fn supplemental_group(&self) -> Option<u32> {
        self.volume.metadata.annotations.as_ref()?.get("pv.beta.kubernetes.io/gid")?.parse().ok()
    }

    pub(crate) fn backing(&self) -> VolumeBacking<'_> {
        let provisioner =
            self.volume.metadata.annotations.as_ref().and_then(|annotations| annotations.get(PROVISIONED_BY));
        let Some(spec) = &self.volume.spec else { return VolumeBacking::Unsupported };
        match (&spec.host_path, &spec.local, &spec.csi) {
            (Some(_), ..) if provisioner.is_some_and(|name| name == LOCAL_PATH) => VolumeBacking::LocalPath,
            (Some(source), ..) => VolumeBacking::HostPath(source),
            (_, Some(source), _) => VolumeBacking::Local(source),
            (.., Some(_)) => VolumeBacking::Csi,
            (None, None, None) => spec.nfs.as_ref().map_or(VolumeBacking::Unsupported, VolumeBacking::Nfs),
        }
    }

    /// Returns true if a missing directory must not be created. A restore says so for a volume that was deleted.
    pub(crate) fn requires_directory(&self) -> bool {
        let source = self.volume.spec.as_ref().and_then(|spec| spec.host_path.as_ref());
        source.is_some_and(|source| source.type_.as_deref() == Some("Directory"))
    }
}

/// Checks that the claim may be mounted, and returns the name of its PersistentVolume. The claim of an
/// ephemeral volume is found by a name that any user could have taken, so it must be controlled by `owner`.
fn volume_name<'a>(claim: &'a PersistentVolumeClaim, owner: Option<&Pod>) -> Result<&'a str, &'static str> {
    let meta = &claim.metadata;
    let controller = meta.owner_references.iter().flatten().find(|entry| entry.controller == Some(true));
    if owner.is_some_and(|pod| controller.map(|entry| &entry.uid) != pod.metadata.uid.as_ref()) {
        return Err("PVC was not created for this pod (pod is not owner)");
    }
    let is_protected = meta.finalizers.iter().flatten().any(|entry| entry == "kubernetes.io/pvc-protection");
    if meta.deletion_timestamp.is_some() && !is_protected {
        return Err("PVC is being deleted");
    }
    let is_bound = claim.status.as_ref().is_some_and(|status| status.phase.as_deref() == Some("Bound"));
    let name = claim.spec.as_ref().and_then(|spec| spec.volume_name.as_deref());
    name.filter(|name| is_bound && !name.is_empty()).ok_or("PVC is not bound")
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn only_a_bound_claim_of_the_right_pod_is_mounted() {
        let pod: Pod = from_value(json!({ "metadata": { "uid": "u1" } })).unwrap();
        let owned = |uid: &str| json!({ "ownerReferences": [{ "uid": uid, "controller": true }] });
        let deleted = |by: &str| json!({ "deletionTimestamp": "2026-01-01T00:00:00Z", "finalizers": [by] });
        let foreign = Err("PVC was not created for this pod (pod is not owner)");
        for (meta, phase, owner, expected) in [
            (json!({}), "Bound", None, Ok("pv")),
            (json!({}), "Pending", None, Err("PVC is not bound")),
            (json!({}), "Lost", None, Err("PVC is not bound")),
            (deleted("kubernetes.io/pvc-protection"), "Bound", None, Ok("pv")),
            (deleted("other"), "Bound", None, Err("PVC is being deleted")),
            (owned("u1"), "Bound", Some(&pod), Ok("pv")),
            (owned("u2"), "Bound", Some(&pod), foreign),
            (json!({}), "Bound", Some(&pod), foreign),
        ] {
            let claim =
                json!({ "metadata": meta, "spec": { "volumeName": "pv" }, "status": { "phase": phase } });
            assert_eq!(volume_name(&from_value(claim.clone()).unwrap(), owner), expected, "{claim}");
        }
    }
}
