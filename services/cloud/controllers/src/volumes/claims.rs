//! Provisions the volumes of claims. Upstream: `kubernetes-csi/external-provisioner`.
//!
//! An entry stays an intent until its PersistentVolume exists. The volume of an intent has therefore never been written
//! to, and can be deleted with its claim.

use std::collections::BTreeMap;

use api_copy::{BIND_COMPLETED, IGNORE_DATA_SOURCE_ANNOTATION, TAKEN_OVER_ANNOTATION};
use api_machinery::Document;
use api_reconcile::EventText;
use cloud_interface::{ClientToken, DesiredResource, ResourceState, VolumeSpec};
use serde_json::{Value, json};

use super::objects::{CLAIMS, CLASSES, FINALIZER, SNAPSHOT_GROUP, VOLUMES, bytes_at, format_bytes, str_at};
use super::resources::{fields_of, resting_spec};
use super::{DRIVER, JobProgress, JobResult, StorageError, VolumeController, VolumeKey, install, restored};
use crate::ledger::{LedgerEntry, LedgerPhase, LedgerResource, SnapshotReason};

pub(super) const STORAGE_PROVISIONER: &str = "volume.kubernetes.io/storage-provisioner";
pub(super) const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";

const ZONE_LABEL: &str = "topology.kubernetes.io/zone";
pub(super) const FS_TYPE: &str = "csi.storage.k8s.io/fstype";
pub(super) const FILE_SYSTEMS: [&str; 3] = ["ext4", "ext3", "xfs"];

/// The choices for a claim's volume and its PersistentVolume.
pub(super) struct NewVolume<'a> {
    pub desired: VolumeSpec,
    pub fs_type: &'a str,
    pub class_name: &'a str,
    /// Empty if a restored claim's class is gone.
    pub class: &'a Document,
}

/// Returns true if the claim is not newer than the class. Timestamps in RFC 3339 sort as text.
pub(super) fn predates(claim: &Document, class: &Document) -> bool {
    str_at(claim, "metadata.creationTimestamp") <= str_at(class, "metadata.creationTimestamp")
}

/// Returns true if the claim's first contents come from a data source. A claim that replaces a lost one keeps the fields,
/// which are immutable, but starts empty.
pub(super) fn uses_data_source(claim: &Document) -> bool {
    let has_source = claim.get("spec.dataSource").is_some() || claim.get("spec.dataSourceRef").is_some();
    has_source && claim.annotation(IGNORE_DATA_SOURCE_ANNOTATION).is_none()
}

pub(super) fn provisioning_failed(message: impl Into<String>) -> StorageError {
    StorageError::new("ProvisioningFailed", message)
}

impl VolumeController {
    pub(super) async fn sync_claim(&mut self, namespace: &str, name: &str, uid: &str) -> JobResult {
        let token: ClientToken = uid.parse()?;
        let entry = self.entry(&token);
        if let Some(entry) = entry.as_ref().filter(|entry| entry.is_deleting()) {
            return self.delete_resource(entry).await.map(|_| JobProgress::Waiting);
        }

        let intent = entry.clone().filter(|entry| entry.phase == LedgerPhase::Intended);
        if self.read(&VOLUMES, "", &format!("pvc-{uid}")).await?.is_some() {
            // An earlier attempt ended just before its last write.
            let Some(intent) = intent else { return Ok(JobProgress::Done) };
            let Some(resource) = self.find_resources(&intent).await?.pop() else {
                return Ok(JobProgress::Waiting);
            };
            return self.record_provisioned(&intent, &resource.id, resource.size_bytes).await;
        }

        let claim = self.read(&CLAIMS, namespace, name).await?.filter(|claim| {
            let is_unbound =
                str_at(claim, "spec.volumeName").is_empty() || restored::is_being_restored(claim);
            claim.uid() == uid && !claim.is_deleting() && is_unbound
        });
        match (claim, intent) {
            (None, None) => Ok(JobProgress::Done),
            (None, Some(intent)) => self.delete_resource(&intent).await,
            (Some(claim), _) => {
                let result = match restored::is_being_restored(&claim) {
                    true => self.provision_restored(&claim, token.clone(), entry).await,
                    false => self.provision(&claim, token.clone(), entry).await,
                };
                self.report_on_claim(&claim, &result).await?;

                let has_no_capacity = matches!(&result, Err(error) if error.reason == "NoCapacity");
                if has_no_capacity
                    && self.entry(&token).is_none()
                    && let Some(claim) = self.read(&CLAIMS, namespace, name).await?
                    && claim.annotation(SELECTED_NODE).is_some()
                {
                    // The scheduler then selects a node again.
                    self.patch(&CLAIMS, &claim, json!({"metadata": {"annotations": {SELECTED_NODE: null}}}))
                        .await?;
                }
                result
            }
        }
    }

    /// Returns the claim's class, if it belongs to this driver. Any user who can create claims can set their annotations.
    pub(super) async fn class_of(&self, claim: &Document) -> Result<Option<Document>, StorageError> {
        let is_taken_over = claim.annotation(TAKEN_OVER_ANNOTATION).is_some();
        let name = match claim.annotation("volume.beta.kubernetes.io/storage-class") {
            _ if is_taken_over => install::CLASS,
            Some(name) => name,
            None => str_at(claim, "spec.storageClassName"),
        };
        let class = self.read(&CLASSES, "", name).await?;
        Ok(class.filter(|class| {
            str_at(class, "provisioner") == DRIVER && (!is_taken_over || predates(claim, class))
        }))
    }

    async fn provision(
        &mut self,
        claim: &Document,
        token: ClientToken,
        entry: Option<LedgerEntry>,
    ) -> JobResult {
        let Some(class) = self.class_of(claim).await? else { return Ok(JobProgress::Done) };
        let selected = claim.annotation(SELECTED_NODE);
        let source_group = str_at(claim, "spec.dataSourceRef.apiGroup");
        // A data source of another group belongs to a volume populator.
        let has_populator =
            uses_data_source(claim) && !source_group.is_empty() && source_group != SNAPSHOT_GROUP;
        // The binder takes such a claim for Lost, and would not bind the new volume.
        let is_lost = claim.annotation(BIND_COMPLETED).is_some();
        if has_populator
            || is_lost
            || (selected.is_none() && str_at(&class, "volumeBindingMode") == "WaitForFirstConsumer")
        {
            return Ok(JobProgress::Done);
        }

        if let Some(reason) = unsupported_reason(claim, &class) {
            return Err(provisioning_failed(reason));
        }

        let size_bytes = bytes_at(claim, "spec.resources.requests.storage");
        let entry = match entry {
            Some(entry) => entry,
            None => {
                let (provider, zone) = self.choose_zone(selected, &class)?;
                let retain = str_at(&class, "reclaimPolicy") == "Retain";
                let claim = format!("{}/{}", claim.namespace(), claim.name());
                let resource =
                    LedgerResource::Volume { claim, size_bytes, zone, retain, owner: None, idle_since: None };
                LedgerEntry {
                    token,
                    provider,
                    resource,
                    phase: LedgerPhase::Intended,
                    created_at: self.context.now(),
                }
            }
        };

        let mut parameters = parameters_of(&class);
        let mut fs_type = parameters.remove(FS_TYPE).unwrap_or_else(|| "ext4".to_owned());
        let mut desired = VolumeSpec { size_bytes, parameters, ..resting_spec(&entry) };
        if uses_data_source(claim) {
            let snapshot = self.snapshot_for(claim).await?;
            let snapshot_bytes = fields_of(&snapshot).size_bytes;
            if snapshot.provider != entry.provider || snapshot_bytes > size_bytes {
                let size = format_bytes(snapshot_bytes);
                let provider = &snapshot.provider;
                return Err(provisioning_failed(format!(
                    "the snapshot needs a volume of at least {size} at provider {provider}"
                )));
            }
            desired.snapshot_id = snapshot.id().map(str::to_owned);

            if let Some(origin) = snapshot.snapshot_origin() {
                // The data is formatted already, whatever the class says.
                if !origin.fs_type.is_empty() {
                    fs_type.clone_from(&origin.fs_type);
                }
                // With an owner, a cloud whose snapshots stay in their zone creates the volume there, and the pod follows.
                if origin.reason != SnapshotReason::Requested {
                    desired.snapshot_owner = Some(self.context.cluster);
                }
            }
        }

        let volume = NewVolume { desired, fs_type: &fs_type, class_name: class.name(), class: &class };
        self.create_volume(claim, entry, volume).await
    }

    /// Creates the volume, and then its PersistentVolume.
    pub(super) async fn create_volume(
        &mut self,
        claim: &Document,
        mut entry: LedgerEntry,
        volume: NewVolume<'_>,
    ) -> JobResult {
        let NewVolume { desired, fs_type, class_name, class } = volume;
        self.settled.remove(&entry.token);
        let resource = self.create_resource(&entry, DesiredResource::Volume(desired.clone())).await?;
        if resource.state != ResourceState::Ready {
            return Ok(JobProgress::Waiting);
        }
        // Some clouds can create a volume only in the zone of its snapshot.
        if let LedgerResource::Volume { zone, .. } = &mut entry.resource
            && !resource.zone.is_empty()
        {
            zone.clone_from(&resource.zone);
        }
        // A restore of the cluster can bring back a claim whose volume has grown since.
        self.update_entry(&mut entry, resource.size_bytes, desired.retain).await?;

        let name = format!("pvc-{}", claim.uid());
        let is_block = str_at(claim, "spec.volumeMode") == "Block";
        let in_zone = json!({"matchExpressions": [{"key": ZONE_LABEL, "operator": "In", "values": [resting_spec(&entry).zone]}]});
        let volume = json!({
            "metadata": {"name": name, "annotations": {"pv.kubernetes.io/provisioned-by": DRIVER}, "finalizers": [FINALIZER]},
            "spec": {
                "accessModes": claim.get_array("spec.accessModes"),
                "capacity": {"storage": format_bytes(resource.size_bytes)},
                "claimRef": {
                    "apiVersion": "v1", "kind": "PersistentVolumeClaim", "namespace": claim.namespace(),
                    "name": claim.name(), "uid": claim.uid(),
                },
                "csi": {"driver": DRIVER, "volumeHandle": resource.id, "fsType": fs_type},
                "mountOptions": class.get_array("mountOptions"),
                "nodeAffinity": {"required": {"nodeSelectorTerms": [in_zone]}},
                "persistentVolumeReclaimPolicy": if desired.retain { "Retain" } else { "Delete" },
                "storageClassName": class_name,
                "volumeMode": if is_block { "Block" } else { "Filesystem" },
            },
        });
        self.create(&VOLUMES, "PersistentVolume", volume).await?;

        let event =
            EventText::normal("ProvisioningSucceeded", format!("Successfully provisioned volume {name}"));
        self.record_event(&CLAIMS, "PersistentVolumeClaim", claim, event);
        self.record_provisioned(&entry, &resource.id, resource.size_bytes).await
    }

    async fn record_provisioned(&mut self, entry: &LedgerEntry, id: &str, size_bytes: u64) -> JobResult {
        let mut created = entry.as_created(id, self.context.now());
        self.update_entry(&mut created, size_bytes, fields_of(entry).retain).await?;
        self.queue.add(VolumeKey::Volume(id.to_owned()));
        Ok(JobProgress::Done)
    }

    /// Returns the provider and the zone of the selected node. Without one, any machine in an allowed zone counts.
    fn choose_zone(
        &self,
        selected: Option<&str>,
        class: &Document,
    ) -> Result<(String, String), StorageError> {
        let terms = class.get_array("allowedTopologies").iter();
        let expressions = terms.flat_map(|term| term["matchLabelExpressions"].as_array()).flatten();
        let zones = expressions.filter(|expression| expression["key"] == ZONE_LABEL);
        let zones: Vec<&Value> =
            zones.flat_map(|expression| expression["values"].as_array()).flatten().collect();
        let machines = &self.inventory.machines;
        let machine = match selected {
            Some(node) => machines.get(node),
            None => machines
                .values()
                .find(|machine| zones.is_empty() || zones.iter().any(|zone| **zone == machine.zone)),
        };
        match (machine.filter(|machine| !machine.zone.is_empty()), selected) {
            (Some(machine), _) => Ok((machine.provider.clone(), machine.zone.clone())),
            (None, Some(node)) => {
                let message = format!(
                    "node {node} is not a running machine of a node pool, so it cannot have cloud volumes"
                );
                Err(StorageError::new("NoCapacity", message))
            }
            (None, None) => Err(provisioning_failed(
                "no node pool has a machine in an allowed zone; use a class with volumeBindingMode WaitForFirstConsumer",
            )),
        }
    }
}

pub(super) fn parameters_of(class: &Document) -> BTreeMap<String, String> {
    let parameters = class.get("parameters").cloned().unwrap_or_default();
    serde_json::from_value(parameters).unwrap_or_default()
}

fn unsupported_reason(claim: &Document, class: &Document) -> Option<&'static str> {
    let is_shared = |mode: &Value| mode == "ReadWriteMany" || mode == "ReadOnlyMany";
    let checks = [
        (
            claim.get_array("spec.accessModes").iter().any(is_shared),
            "only ReadWriteOnce and ReadWriteOncePod are supported",
        ),
        (claim.get("spec.selector").is_some(), "a selector is not supported"),
        (
            !str_at(claim, "spec.volumeAttributesClassName").is_empty(),
            "a VolumeAttributesClass is not supported",
        ),
        (
            uses_data_source(claim) && str_at(claim, "spec.dataSource.kind") != "VolumeSnapshot",
            "the data source must be a VolumeSnapshot in the claim's namespace",
        ),
        (
            parameters_of(class).get(FS_TYPE).is_some_and(|name| !FILE_SYSTEMS.contains(&name.as_str())),
            "the class's file system must be ext4, ext3 or xfs",
        ),
    ];
    checks.into_iter().find(|(fails, _)| *fails).map(|(_, message)| message)
}
