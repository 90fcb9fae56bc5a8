//! VolumeZone: enforces the zone and region labels that legacy volumes have instead of node affinity.
//!
//! Upstream: `pkg/scheduler/framework/plugins/volumezone/volume_zone.go`.

use crate::change::ClusterEvent;
use crate::model::{NodeInfo, PodInfo};
use crate::plugins::{FilterRejection, FilterResult, PluginContext, volume_binding};

/// The topology label keys, each with its current name.
const TOPOLOGY_LABEL_KEYS: [(&str, &str); 4] = [
    ("failure-domain.beta.kubernetes.io/zone", "topology.kubernetes.io/zone"),
    ("failure-domain.beta.kubernetes.io/region", "topology.kubernetes.io/region"),
    ("topology.kubernetes.io/zone", "topology.kubernetes.io/zone"),
    ("topology.kubernetes.io/region", "topology.kubernetes.io/region"),
];

pub(crate) fn filter(context: &PluginContext<'_>, node: &NodeInfo) -> FilterResult {
    let Some(volumes) = context.volumes else { return Ok(()) };
    if !TOPOLOGY_LABEL_KEYS.iter().any(|(key, _)| node.labels.contains_key(*key)) {
        return Ok(());
    }
    for volume in volumes.claims.iter().filter_map(|(_, claim)| context.storage.volumes.get(&claim.volume)) {
        for (key, current_key) in TOPOLOGY_LABEL_KEYS {
            let Some(zones) = volume.labels.get(key) else { continue };
            let node_value = node.labels.get(key).or_else(|| node.labels.get(current_key));
            if !node_value.is_some_and(|node_value| zones.split("__").any(|zone| zone == node_value)) {
                return Err(FilterRejection::unresolvable("node(s) had no available volume zone"));
            }
        }
    }
    Ok(())
}

pub(crate) fn queueing_hint(pod: &PodInfo, change: &ClusterEvent<'_>) -> bool {
    volume_binding::queueing_hint(pod, change)
}

#[cfg(test)]
mod tests {
    use crate::model::testing::{cluster, node, pod};
    use crate::profile::SchedulerProfile;
    use crate::schedule::schedule_pod;
    use serde_json::json;

    #[test]
    fn labeled_volume_restricts_pod_to_its_zone() {
        let zone = "topology.kubernetes.io/zone";
        for (labels, zones, expected) in [
            (json!({zone: "a"}), "a", true),
            (json!({zone: "a"}), "b", false),
            (json!({zone: "a"}), "b__a", true),
            (json!({"topology.kubernetes.io/region": "x"}), "a", false),
            (json!({}), "a", true),
        ] {
            let mut cluster = cluster(vec![node("n", json!({"labels": labels}))]);
            let volume = json!({"metadata": {"name": "v", "labels": {"failure-domain.beta.kubernetes.io/zone": zones}}, "spec": {}});
            cluster.storage.update_volume(&serde_json::from_value(volume).unwrap());
            let claim = json!({"metadata": {"name": "c", "namespace": "d", "annotations": {"pv.kubernetes.io/bind-completed": "yes"}},
                "spec": {"volumeName": "v"}});
            cluster.storage.update_claim(&serde_json::from_value(claim).unwrap());
            let pending =
                pod("p", json!({"volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "c"}}]}));
            let result = schedule_pod(&pending, &mut cluster, &SchedulerProfile::default(), 0);
            assert_eq!(result.is_ok(), expected, "{labels} for {zones}");
        }
    }
}
