//! Keeps a fork from acting on the outside world, as far as that depends on its objects.
//!
//! It reads the desired state and not the written entries, so that a repeated plan reaches the same state.
//!
//! Not here: Jobs (`work`), webhooks (`webhooks`), and outbound connections and load balancers, which the fork's settings
//! restrict for as long as it lives.

use std::collections::BTreeSet;

use api_copy::{
    Hold, SUSPENDED_LABEL, has_finished, hold_claim, is_active, is_unfinished_work, pod_spec, reserve_volume,
    share_volume,
};
use api_machinery::Document;
use store_mvcc::StoreKey;
use tenant_admission::{is_cluster_volume, pod_escape};

use super::{Review, document_at, documents, str_at};
use crate::warnings::WarningReason;

/// The collections of the pods and of the objects that create pods.
pub(super) const WORKLOADS: [&str; 8] = [
    "cronjobs",
    "daemonsets",
    "deployments",
    "jobs",
    "pods",
    "replicasets",
    "replicationcontrollers",
    "statefulsets",
];

impl Review<'_> {
    /// Handles the volumes that are neither cloud volumes nor `local-path`, and whose storage is therefore not copied. It
    /// runs before the other checks of volumes, which then see unbound claims.
    pub(super) fn confine_volumes(&mut self) {
        let rules = self.rules();
        if !rules.source_keeps_running {
            return;
        }

        let mut reserved = BTreeSet::new();
        for (key, mut volume) in documents(&self.desired_entries("persistentvolumes")) {
            if is_cluster_volume(&volume) {
                continue;
            }

            if self.options.share_volumes {
                share_volume(&mut volume);
            } else {
                reserve_volume(&mut volume, rules);
                reserved.insert(volume.name().to_owned());
            }
            self.write(key, &volume);
        }

        for (key, mut claim) in documents(&self.desired_entries("persistentvolumeclaims")) {
            let volume = str_at(&claim, "spec.volumeName").to_owned();
            if reserved.contains(&volume) {
                hold_claim(&mut claim, Hold::SharedVolume, rules);
                self.write(key, &claim);
                self.warnings.add_with_detail(WarningReason::VolumeNotShared, key, &volume);
            } else if Hold::of(&claim) == Some(Hold::SharedVolume) {
                // The source is a fork that holds this claim.
                Hold::SharedVolume.unmark(&mut claim);
                self.write(key, &claim);
            }
        }
    }

    /// Reports the workloads that run in the source too. Call it once the work is suspended.
    pub(super) fn report_second_copies(&mut self) {
        if !self.rules().source_keeps_running {
            return;
        }

        let network = document_at(self.past, &StoreKey::new("configmaps", "kube-system/roadstead-network"));
        let has_custom_network = network.is_some_and(|map| str_at(&map, "data.customPodNetwork") == "true");

        for collection in WORKLOADS {
            for (key, workload) in documents(&self.desired_entries(collection)) {
                if !starts_pods(collection, &workload) {
                    continue;
                }

                let escape = match has_custom_network {
                    true => Some("the pod network is custom".to_owned()),
                    false => pod_spec(&workload).and_then(pod_escape),
                };
                // `RunsAgain` reports Jobs and their like.
                let is_finite = is_unfinished_work(&workload);
                match (self.options.allow_outbound, escape) {
                    (false, Some(escape)) => {
                        self.warnings.add_with_detail(WarningReason::PodNotConfined, key, &escape)
                    }
                    _ if is_finite => {}
                    (false, None) => self.warnings.add(WarningReason::OutboundBlocked, key),
                    (true, _) => self.warnings.add(WarningReason::SecondCopy, key),
                }
            }
        }
    }
}

/// Returns true if a written workload starts pods, and has no owner that stands for it.
pub(super) fn starts_pods(collection: &str, workload: &Document) -> bool {
    let is_due = match collection {
        "pods" => str_at(workload, "status.phase") == "Pending" && workload.label(SUSPENDED_LABEL).is_none(),
        "replicasets" => workload.owners().is_empty(),
        "jobs" => !has_finished(workload),
        _ => true,
    };
    is_due && is_active(workload) && workload.get_i64("spec.replicas") != Some(0)
}
