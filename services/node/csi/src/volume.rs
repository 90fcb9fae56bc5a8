//! What to ask of a driver for one volume of a pod: decided from documents alone.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{CSIPersistentVolumeSource, Pod, SecretReference};
use k8s_openapi::api::storage::v1::CSIDriverSpec;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use node_volumes::{Bound, CsiSource, quantity};

use crate::digest;
use crate::proto::access_mode::Mode;
use crate::proto::rpc::Type as Capability;
use crate::proto::volume_capability::AccessType;
use crate::proto::{AccessMode, Empty, MountVolume, VolumeCapability};
use crate::records::{Lifecycle, Record};

/// A persistent or an inline volume, in one shape.
#[derive(Debug, Clone)]
pub(crate) struct Volume {
    /// Names its folder in the pod's.
    pub name: String,
    pub source: CSIPersistentVolumeSource,
    pub read_only: bool,
    lifecycle: Lifecycle,
    block: bool,
    access_modes: Vec<String>,
    mount_options: Vec<String>,
    fs_group: Option<i64>,
}

impl Volume {
    pub fn of(pod: &Pod, source: CsiSource<'_>) -> Volume {
        let fs_group = pod.spec.as_ref().and_then(|spec| spec.security_context.as_ref()?.fs_group);
        match source {
            CsiSource::Claim(bound) => {
                let spec = bound.volume.spec.clone().unwrap_or_default();
                let source = spec.csi.unwrap_or_default();
                Volume {
                    name: bound.name().to_owned(),
                    read_only: bound.read_only || source.read_only == Some(true),
                    source,
                    lifecycle: Lifecycle::Persistent,
                    block: bound.is_block(),
                    access_modes: spec.access_modes.unwrap_or_default(),
                    mount_options: spec.mount_options.unwrap_or_default(),
                    fs_group,
                }
            }
            CsiSource::Inline { name, source } => {
                let uid = pod.metadata.uid.as_deref().unwrap_or_default();
                let secret = source.node_publish_secret_ref.as_ref().map(|secret| SecretReference {
                    name: Some(secret.name.clone()),
                    namespace: pod.metadata.namespace.clone(),
                });
                Volume {
                    name: name.to_owned(),
                    read_only: source.read_only == Some(true),
                    source: CSIPersistentVolumeSource {
                        driver: source.driver.clone(),
                        volume_handle: format!("csi-{}", digest(&[uid, name])),
                        fs_type: source.fs_type.clone(),
                        volume_attributes: source.volume_attributes.clone(),
                        node_publish_secret_ref: secret,
                        ..CSIPersistentVolumeSource::default()
                    },
                    lifecycle: Lifecycle::Ephemeral,
                    block: false,
                    access_modes: vec!["ReadWriteOnce".to_owned()],
                    mount_options: Vec::new(),
                    fs_group,
                }
            }
        }
    }

    /// What is written down of it, if its driver takes volumes of this kind. Inline ones must be allowed
    /// expressly, since whoever may make pods chooses their attributes.
    pub fn record(&self, spec: &CSIDriverSpec, node: &str) -> Result<Record, String> {
        let CSIPersistentVolumeSource { driver, volume_handle, .. } = &self.source;
        let (mode, persistent) = (format!("{:?}", self.lifecycle), self.lifecycle == Lifecycle::Persistent);
        if !spec.volume_lifecycle_modes.as_ref().map_or(persistent, |modes| modes.contains(&mode)) {
            return Err(format!("volume mode {mode:?} not supported by driver {driver}"));
        }
        let attaches = persistent && spec.attach_required != Some(false);
        Ok(Record {
            driver_name: driver.clone(),
            volume_handle: volume_handle.clone(),
            volume_lifecycle_mode: self.lifecycle,
            attachment: attaches.then(|| format!("csi-{}", digest(&[volume_handle, driver, node]))),
        })
    }

    pub fn capability(&self, offered: &[Capability]) -> VolumeCapability {
        let counts_writers = offered.contains(&Capability::SingleNodeMultiWriter);
        let mode = match self.access_modes.first().map(String::as_str) {
            Some("ReadOnlyMany") => Mode::MultiNodeReaderOnly,
            Some("ReadWriteMany") => Mode::MultiNodeMultiWriter,
            Some("ReadWriteOncePod") if counts_writers => Mode::SingleNodeSingleWriter,
            _ if counts_writers => Mode::SingleNodeMultiWriter,
            _ => Mode::SingleNodeWriter,
        };
        let group = self.fs_group.filter(|_| offered.contains(&Capability::VolumeMountGroup));
        let mount = MountVolume {
            fs_type: self.source.fs_type.clone().unwrap_or_default(),
            mount_flags: self.mount_options.clone(),
            volume_mount_group: group.map(|gid| gid.to_string()).unwrap_or_default(),
        };
        VolumeCapability {
            access_type: Some(if self.block {
                AccessType::Block(Empty {})
            } else {
                AccessType::Mount(mount)
            }),
            access_mode: Some(AccessMode { mode: mode.into() }),
        }
    }

    /// Whether the node changes the files' group: by `fsGroupPolicy` (KEP-1682), unless the driver does (KEP-2317).
    pub fn takes_group(&self, spec: &CSIDriverSpec, offered: &[Capability]) -> bool {
        let by_policy = match spec.fs_group_policy.as_deref() {
            Some("None") => false,
            Some("File") => true,
            _ => {
                self.source.fs_type.as_ref().is_some_and(|kind| !kind.is_empty())
                    && self.access_modes.iter().any(|mode| mode.starts_with("ReadWriteOnce"))
            }
        };
        by_policy && !self.block && !offered.contains(&Capability::VolumeMountGroup)
    }

    /// Its attributes, and over them who the pod is, for drivers that ask (`podInfoOnMount`).
    pub fn context(&self, pod: &Pod, spec: &CSIDriverSpec) -> BTreeMap<String, String> {
        let mut context = self.source.volume_attributes.clone().unwrap_or_default();
        if spec.pod_info_on_mount == Some(true) {
            let facts = [
                ("pod.name", pod.metadata.name.clone()),
                ("pod.namespace", pod.metadata.namespace.clone()),
                ("pod.uid", pod.metadata.uid.clone()),
                ("serviceAccount.name", pod.spec.as_ref().and_then(|spec| spec.service_account_name.clone())),
                ("ephemeral", Some((self.lifecycle == Lifecycle::Ephemeral).to_string())),
            ];
            context.extend(
                facts.map(|(key, value)| (format!("csi.storage.k8s.io/{key}"), value.unwrap_or_default())),
            );
        }
        context
    }
}

/// The size to grow a claim's file system to, once the resizer has grown the volume and hands over to the node.
pub(crate) fn pending_size(bound: &Bound) -> Option<&Quantity> {
    let status = bound.claim.status.as_ref()?;
    let state = status.allocated_resource_statuses.as_ref().and_then(|all| all.get("storage"));
    let handed_over = state
        .is_some_and(|state| state == "NodeResizePending" || state == "NodeResizeInProgress")
        || status.conditions.iter().flatten().any(|one| one.type_ == "FileSystemResizePending");
    let size = bound.volume.spec.as_ref()?.capacity.as_ref()?.get("storage")?;
    let has = status.capacity.as_ref()?.get("storage")?;
    (handed_over && quantity::whole(size) > quantity::whole(has)).then_some(size)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    fn bound(mode: &str, fs_type: &str, status: Value) -> Bound {
        let csi = json!({ "driver": "disk", "volumeHandle": "v1", "fsType": fs_type });
        let spec = json!({ "csi": csi, "accessModes": [mode], "capacity": { "storage": "2Gi" } });
        let claim = from_value(json!({ "status": status })).unwrap();
        Bound { claim, volume: from_value(json!({ "spec": spec })).unwrap(), read_only: false }
    }

    fn volume(mode: &str, fs_type: &str) -> Volume {
        Volume::of(&Pod::default(), CsiSource::Claim(&bound(mode, fs_type, json!({}))))
    }

    #[test]
    fn access_modes_are_said_in_words_that_the_driver_knows() {
        let newer = &[Capability::SingleNodeMultiWriter][..];
        for (mode, offered, expected) in [
            ("ReadWriteOnce", &[][..], Mode::SingleNodeWriter),
            ("ReadWriteOncePod", &[], Mode::SingleNodeWriter),
            ("ReadWriteOnce", newer, Mode::SingleNodeMultiWriter),
            ("ReadWriteOncePod", newer, Mode::SingleNodeSingleWriter),
            ("ReadOnlyMany", newer, Mode::MultiNodeReaderOnly),
            ("ReadWriteMany", &[], Mode::MultiNodeMultiWriter),
        ] {
            assert_eq!(volume(mode, "").capability(offered).access_mode.unwrap().mode(), expected, "{mode}");
        }
    }

    #[test]
    fn the_group_is_applied_as_the_driver_wants() {
        for (policy, mode, fs_type, offered, expected) in [
            (None, "ReadWriteOnce", "ext4", &[][..], true),
            (None, "ReadWriteOnce", "", &[], false),
            (None, "ReadWriteMany", "ext4", &[], false),
            (Some("File"), "ReadWriteMany", "", &[], true),
            (Some("None"), "ReadWriteOnce", "ext4", &[], false),
            (Some("File"), "ReadWriteOnce", "ext4", &[Capability::VolumeMountGroup], false),
        ] {
            let spec = from_value(json!({ "fsGroupPolicy": policy })).unwrap();
            assert_eq!(
                volume(mode, fs_type).takes_group(&spec, offered),
                expected,
                "{policy:?} {mode} {fs_type}"
            );
        }
    }

    #[test]
    fn a_driver_says_which_volumes_it_takes_and_attaches() {
        let source = from_value(json!({ "driver": "disk" })).unwrap();
        let inline = Volume::of(&Pod::default(), CsiSource::Inline { name: "v", source: &source });
        let persistent = volume("ReadWriteOnce", "");
        for (volume, spec, attaches) in [
            (&persistent, json!({}), Some(true)),
            (&persistent, json!({ "attachRequired": false }), Some(false)),
            (&persistent, json!({ "volumeLifecycleModes": ["Ephemeral"] }), None),
            (&inline, json!({}), None),
            (&inline, json!({ "volumeLifecycleModes": ["Ephemeral"] }), Some(false)),
        ] {
            let record = volume.record(&from_value(spec.clone()).unwrap(), "n1");
            assert_eq!(record.ok().map(|record| record.attachment.is_some()), attaches, "{spec}");
        }
    }

    #[test]
    fn a_file_system_grows_after_its_volume() {
        for (has, state, grows) in [
            ("1Gi", "NodeResizePending", true),
            ("1Gi", "NodeResizeInProgress", true),
            ("1Gi", "ControllerResizeInProgress", false),
            ("2048Mi", "NodeResizePending", false),
        ] {
            let status =
                json!({ "capacity": { "storage": has }, "allocatedResourceStatuses": { "storage": state } });
            assert_eq!(pending_size(&bound("", "", status)).is_some(), grows, "{has} {state}");
        }
    }
}
