//! Finds the pods and the nodes that can write to a set's volumes.

use std::collections::{BTreeMap, BTreeSet};

use api_machinery::Object;
use api_machinery::json::items;
use serde_json::Value;
use tenant_client::ListOptions;

use crate::drain::{claim_names, is_finished};
use crate::ledger::LedgerEntry;
use crate::parse::parse_each;
use crate::runner::{NODES, PODS};
use crate::volumes::attachments::is_in_use;
use crate::volumes::objects::{ATTACHMENTS, str_at};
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
}
