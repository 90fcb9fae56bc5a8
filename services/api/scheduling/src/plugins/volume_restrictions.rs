//! VolumeRestrictions: prevents conflicting use of inline disks and of `ReadWriteOncePod` claims.
//!
//! Upstream: `pkg/scheduler/framework/plugins/volumerestrictions/volume_restrictions.go`.

use std::sync::Arc;

use api_machinery::steps;

use crate::change::ClusterEvent;
use crate::model::{InlineDisk, NodeInfo, PodInfo};
use crate::plugins::{FilterRejection, FilterResult, PluginContext, volume_binding};
use crate::storage::ClaimInfo;

const IN_USE: &str = "node(s) unavailable due to PersistentVolumeClaim with ReadWriteOncePod access mode already in-use by another pod";

pub(crate) fn filter(context: &PluginContext<'_>, node: &NodeInfo) -> FilterResult {
    let requested = &context.pod.requirements.disks;
    if !requested.is_empty() && node.pods.iter().any(|pod| any_conflict(requested, &pod.requirements.disks)) {
        return Err(FilterRejection::unschedulable("node(s) had no available disk"));
    }
    if is_used_elsewhere(context, node) {
        return Err(FilterRejection::unschedulable(IN_USE));
    }
    Ok(())
}

/// Returns true if another pod on any node uses one of the pod's `ReadWriteOncePod` claims. Pods that a
/// preemption dry run removed from `node` do not count.
fn is_used_elsewhere(context: &PluginContext<'_>, node: &NodeInfo) -> bool {
    let Some(volumes) = context.volumes else { return false };
    let is_read_write_once_pod =
        |claim: &ClaimInfo| claim.modes.iter().any(|mode| mode == "ReadWriteOncePod");
    let cached_node = context.nodes.slot(&node.name).and_then(|slot| context.nodes.get(slot));
    volumes.claims.iter().filter(|(_, claim)| is_read_write_once_pod(claim)).any(|((namespace, name), _)| {
        let uses_claim = |pod: &&Arc<PodInfo>| {
            steps::charge(1 + pod.requirements.claims.len());
            pod.namespace == *namespace && pod.requirements.claims.iter().any(|claim| claim.name == *name)
        };
        let cached = cached_node.map_or(0, |cached| cached.pods.iter().filter(uses_claim).count());
        let total_users = context.storage.uses.get(&(namespace.clone(), name.clone())).copied().unwrap_or(0);
        total_users.saturating_sub(cached) + node.pods.iter().filter(uses_claim).count() > 0
    })
}

pub(crate) fn queueing_hint(pod: &PodInfo, change: &ClusterEvent<'_>) -> bool {
    match change {
        ClusterEvent::NodeAdded(_) => true,
        ClusterEvent::PodDeleted(removed) => {
            let claims = &pod.requirements.claims;
            any_conflict(&pod.requirements.disks, &removed.requirements.disks)
                || (removed.namespace == pod.namespace
                    && removed.requirements.claims.iter().any(|claim| claims.contains(claim)))
        }
        change => matches!(change, ClusterEvent::Claim(..)) && volume_binding::queueing_hint(pod, change),
    }
}

/// Both slices must be sorted by ID.
fn any_conflict(requested: &[InlineDisk], used: &[InlineDisk]) -> bool {
    used.iter().any(|used| {
        let candidates = &requested[requested.partition_point(|requested| requested.id < used.id)..];
        let mut candidates = candidates.iter().take_while(|requested| requested.id == used.id);
        candidates.any(|requested| {
            steps::charge(1);
            !(requested.read_only && used.read_only)
        })
    })
}

#[cfg(test)]
mod tests {
    use crate::model::testing::{cluster, node, pod};
    use crate::plugins::default_preemption::preempt;
    use crate::plugins::testing::rejection_text;
    use crate::profile::SchedulerProfile;
    use crate::schedule::schedule_pod;
    use serde_json::{Value, json};

    #[test]
    fn read_write_once_pod_claim_is_exclusive() {
        let pod_with_claim = |name: &str, priority: i32| {
            let volume = json!({"name": "v", "persistentVolumeClaim": {"claimName": "c"}});
            pod(name, json!({"volumes": [volume], "priority": priority}))
        };
        let mut a = node("a", json!({}));
        a.add(pod_with_claim("there", 1).into());
        let mut cluster = cluster(vec![a, node("b", json!({}))]);
        let claim = json!({"metadata": {"name": "c", "namespace": "d", "annotations": {"pv.kubernetes.io/bind-completed": "yes"}},
            "spec": {"volumeName": "v", "accessModes": ["ReadWriteOncePod"]}});
        cluster.storage.update_claim(&serde_json::from_value(claim).unwrap());
        let volume = json!({"metadata": {"name": "v"}, "spec": {}});
        cluster.storage.update_volume(&serde_json::from_value(volume).unwrap());
        let pending = pod_with_claim("p", 5);
        let profile = SchedulerProfile::default();
        let mut diagnosis = schedule_pod(&pending, &mut cluster, &profile, 0).unwrap_err();
        assert_eq!(diagnosis.to_string(), format!("0/2 nodes are available: 2 {}.", super::IN_USE));
        let candidate = preempt(&pending, &mut cluster, &profile, &mut diagnosis, 0).unwrap();
        assert_eq!(candidate.node, "a");
        cluster.remove_pod(&candidate.victims[0]);
        assert!(schedule_pod(&pending, &mut cluster, &profile, 0).is_ok());
    }

    #[test]
    fn disk_is_exclusive_unless_all_users_are_read_only() {
        let pod_with_volume = |volume: &Value| {
            let mut volume = volume.clone();
            volume["name"] = json!("v");
            pod("p", json!({"volumes": [volume]}))
        };

        let gce = |name: &str, read: bool| json!({"gcePersistentDisk": {"pdName": name, "readOnly": read}});
        let aws = |id: &str| json!({"awsElasticBlockStore": {"volumeID": id, "readOnly": true}});
        let iscsi = |iqn: &str| json!({"iscsi": {"iqn": iqn, "lun": 0, "targetPortal": "x"}});
        let rbd = |monitors: &[&str], image: &str| json!({"rbd": {"monitors": monitors, "image": image}});

        for (requested, used, fits) in [
            (gce("a", false), gce("a", false), false),
            (gce("a", true), gce("a", false), false),
            (gce("a", true), gce("a", true), true),
            (gce("a", false), gce("b", false), true),
            (aws("a"), aws("a"), false),
            (aws("a"), gce("a", false), true),
            (iscsi("a"), iscsi("a"), false),
            (rbd(&["m1", "m2"], "i"), rbd(&["m2"], "i"), false),
            (rbd(&["m1"], "i"), rbd(&["m2"], "i"), true),
            (rbd(&["m1"], "i"), rbd(&["m1"], "j"), true),
        ] {
            let mut node = node("n", json!({}));
            node.add(pod_with_volume(&used).into());
            let rejected = "VolumeRestrictions: node(s) had no available disk";
            assert_eq!(
                rejection_text(&pod_with_volume(&requested), &node),
                if fits { "" } else { rejected },
                "{requested} beside {used}"
            );
        }
    }
}
