//! Finds the pods and the nodes that can write to a set's volumes, and the volumes that have no writer.

use std::collections::{BTreeMap, BTreeSet};

use api_machinery::Object;
use api_machinery::json::items;
use base_clock::Timestamp;
use cloud_interface::ResourceKind;
use serde_json::Value;
use tenant_client::ListOptions;

use crate::drain::{claim_names, is_finished};
use crate::ledger::LedgerEntry;
use crate::parse::parse_each;
use crate::runner::{NODES, PODS};
use crate::volumes::attachments::is_in_use;
use crate::volumes::objects::{ATTACHMENTS, str_at};
use crate::volumes::resources::fields_of;
use crate::volumes::{StorageError, VolumeController};

/// A pod that has claims. It may be terminating.
#[derive(Debug, Default)]
pub(super) struct MountingPod {
    pub uid: String,
    /// Empty until the pod is scheduled.
    pub node: String,
    pub claims: Vec<String>,
    pub is_finished: bool,
    /// True if the pod has all of its claims with `readOnly`.
    pub is_read_only: bool,
}

impl MountingPod {
    fn of(pod: &Object) -> Option<MountingPod> {
        let claims = claim_names(pod);
        if claims.is_empty() {
            return None;
        }

        let volumes = pod.field("spec.volumes").unwrap_or_default();
        let is_read_only = |volume: &&Value| volume["persistentVolumeClaim"]["readOnly"] == true;
        Some(MountingPod {
            uid: pod.header.uid.to_string(),
            node: pod.field("spec.nodeName").unwrap_or_default().as_str().unwrap_or_default().to_owned(),
            is_finished: is_finished(pod),
            is_read_only: items(&volumes).iter().filter(is_read_only).count() == claims.len(),
            claims,
        })
    }
}

/// The writers of a set's volumes at one time.
#[derive(Debug, Default)]
pub(super) struct Writers {
    /// The UIDs of the pods that can write, by node. A node without any still has a volume of a pod that is gone.
    pub by_node: BTreeMap<String, Vec<String>>,
    /// The UIDs of those pods, and of the ones that have finished.
    scheduled: BTreeSet<String>,
}

impl Writers {
    /// Returns true if a writer has appeared since `earlier`, even one that has finished.
    pub(super) fn has_more_than(&self, earlier: &Writers) -> bool {
        !self.scheduled.is_subset(&earlier.scheduled)
            || self.by_node.keys().any(|node| !earlier.by_node.contains_key(node))
    }
}

impl VolumeController {
    pub(super) async fn mounting_pods(&self, namespace: &str) -> Result<Vec<MountingPod>, StorageError> {
        let options = ListOptions { namespace: Some(namespace.to_owned()), ..ListOptions::default() };
        let listed = self.context.api.list(&PODS, options).await?;
        Ok(parse_each(&listed.items, MountingPod::of).await)
    }

    pub(super) async fn writers_of(
        &self,
        namespace: &str,
        members: &[LedgerEntry],
    ) -> Result<Writers, StorageError> {
        let mut claims: BTreeSet<&str> = BTreeSet::new();
        let mut volume_ids: BTreeSet<&str> = BTreeSet::new();
        for origin in members.iter().filter_map(LedgerEntry::snapshot_origin) {
            claims.extend(origin.claim.split_once('/').map(|(_, name)| name));
            volume_ids.insert(origin.volume_id.as_str());
        }

        let mut pods = self.mounting_pods(namespace).await?;
        pods.retain(|pod| {
            !pod.node.is_empty() && pod.claims.iter().any(|name| claims.contains(name.as_str()))
        });
        let mut writers = Writers::default();
        for pod in pods.iter().filter(|pod| !pod.is_read_only) {
            writers.scheduled.insert(pod.uid.clone());
            if !pod.is_finished {
                writers.by_node.entry(pod.node.clone()).or_default().push(pod.uid.clone());
            }
        }

        // The containers of a pod that was deleted by force can still run.
        let mut attachments: Vec<(&String, &str)> = Vec::new();
        for (name, volume) in self.attachments.iter().flatten() {
            let id = self.volume_id(volume);
            attachments.extend(volume_ids.contains(id).then_some((name, id)));
        }
        for (name, id) in attachments {
            let Some(attachment) = self.read(&ATTACHMENTS, "", name).await? else { continue };
            let node = str_at(&attachment, "spec.nodeName");
            if pods.iter().any(|pod| pod.node == node && !pod.is_finished) {
                continue;
            }
            if self.read(&NODES, "", node).await?.is_some_and(|node| is_in_use(&node, id)) {
                writers.by_node.entry(node.to_owned()).or_default();
            }
        }
        Ok(writers)
    }

    /// Returns the volumes that have a VolumeAttachment, and the others.
    fn attached_and_detached_volumes(&self) -> (Vec<LedgerEntry>, Vec<LedgerEntry>) {
        let attached: BTreeSet<&str> =
            self.attachments.iter().flatten().map(|(_, volume)| self.volume_id(volume)).collect();
        let state = self.context.state.lock();
        let volumes = state.entries.values().filter(|entry| {
            fields_of(entry).kind == ResourceKind::Volume && entry.id().is_some() && !entry.is_deleting()
        });
        volumes.cloned().partition(|volume| volume.id().is_some_and(|id| attached.contains(id)))
    }

    /// Returns true if a volume of `namespace` is still attached, although no pod uses it.
    pub(super) async fn has_detaching_volume(&self, namespace: &str) -> Result<bool, StorageError> {
        let (attached, _) = self.attached_and_detached_volumes();
        let prefix = format!("{namespace}/");
        let claims: Vec<&str> =
            attached.iter().filter_map(|volume| volume.name().strip_prefix(prefix.as_str())).collect();
        if claims.is_empty() {
            return Ok(false);
        }

        let mut pods = self.mounting_pods(namespace).await?;
        pods.retain(|pod| !pod.node.is_empty() && !pod.is_finished);
        let used: BTreeSet<&str> = pods.iter().flat_map(|pod| &pod.claims).map(String::as_str).collect();
        Ok(claims.iter().any(|claim| !used.contains(claim)))
    }

    /// Notes which other volumes have no writer when the last snapshot of `released` is taken.
    pub(super) async fn record_idle_volumes(
        &self,
        released: &LedgerEntry,
        now: Timestamp,
    ) -> Result<(), StorageError> {
        let (_, detached) = self.attached_and_detached_volumes();
        for mut volume in detached {
            if volume.token != released.token && volume.idle_since().is_none() {
                volume.set_idle_since(Some(now));
                self.context.put(volume).await?;
            }
        }
        Ok(())
    }
}
