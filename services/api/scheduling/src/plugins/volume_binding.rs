//! VolumeBinding: restricts a pod to nodes where its volumes are accessible or can be provisioned.
//!
//! `WaitForFirstConsumer` claims are resolved together with the pod: each is matched to an existing volume or
//! marked for provisioning on the node. The scheduler performs the resulting writes ([`VolumeWrite`]).
//!
//! Upstream: `pkg/scheduler/framework/plugins/volumebinding`.

use std::borrow::Cow;
use std::collections::HashMap;

use api_machinery::steps;

use crate::change::ClusterEvent;
use crate::model::{NodeInfo, NodeProperties, PodInfo};
use crate::plugins::resources_fit::interpolate;
use crate::plugins::{FilterRejection, FilterResult, PluginContext};
use crate::storage::{AttachmentInfo, CapacityInfo, ClaimInfo, NamespacedName, StorageCache, VolumeInfo};

const NO_VOLUME_TO_BIND: &str = "node(s) didn't find available persistent volumes to bind";
const NODE_AFFINITY_CONFLICT: &str = "node(s) didn't match PersistentVolume's node affinity";
const NO_SPACE: &str = "node(s) did not have enough free storage";
const BOUND_VOLUME_MISSING: &str =
    "node(s) unavailable due to one or more pvc(s) bound to non-existent pv(s)";

/// An API write that is needed before the pod can be bound.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum VolumeWrite {
    /// Binds the volume to the claim with this name and UID.
    Bind { volume: String, claim: NamespacedName, uid: String },
    /// Requests dynamic provisioning for the claim on this node.
    Provision { claim: NamespacedName, node: String },
}

/// The pre-filter state of the volume plug-ins: the pod's claims, and lookups that would otherwise be
/// repeated for every node.
#[derive(Debug, Default)]
pub(crate) struct PodVolumes<'a> {
    pub claims: Vec<(NamespacedName, &'a ClaimInfo)>,
    /// Volumes that are unclaimed or pre-bound to one of the pod's claims.
    candidates: Vec<(&'a String, &'a VolumeInfo)>,
    /// By node.
    pub attachments: HashMap<&'a str, Vec<&'a AttachmentInfo>>,
}

impl<'a> PodVolumes<'a> {
    /// Looks up the pod's claims. An error applies to all nodes and uses upstream's wording.
    pub fn new(pod: &PodInfo, storage: &'a StorageCache) -> Result<PodVolumes<'a>, String> {
        let mut claims = Vec::new();
        for claim in &pod.requirements.claims {
            let name = (pod.namespace.clone(), claim.name.clone());
            let Some(info) = storage.claims.get(&name) else {
                return Err(match claim.ephemeral {
                    true => format!(
                        "waiting for ephemeral volume controller to create the persistentvolumeclaim {:?}",
                        claim.name
                    ),
                    false => format!("persistentvolumeclaim {:?} not found", claim.name),
                });
            };

            if info.is_lost {
                let volume = &info.volume;
                let name = &claim.name;
                return Err(format!(
                    "persistentvolumeclaim {name:?} bound to non-existent persistentvolume {volume:?}"
                ));
            }
            if info.is_deleting {
                return Err(format!("persistentvolumeclaim {:?} is being deleted", claim.name));
            }
            if claim.ephemeral && !info.owners.contains(&pod.uid) {
                let namespace = &pod.namespace;
                let pod = &pod.name;
                let claim = &claim.name;
                return Err(format!(
                    "PVC {namespace}/{claim} was not created for pod {namespace}/{pod} (pod is not owner)"
                ));
            }

            claims.push((name, info));
        }

        let waits_for_consumer = |claim: &ClaimInfo| {
            let class = storage.classes.get(&claim.class);
            class.is_some_and(|class| class.waits_for_consumer == Some(true)) && claim.volume.is_empty()
        };
        if claims.iter().any(|(_, claim)| !claim.is_bound && !waits_for_consumer(claim)) {
            return Err("pod has unbound immediate PersistentVolumeClaims".to_owned());
        }
        for (_, claim) in claims.iter().filter(|(_, claim)| claim.is_bound) {
            if !storage.volumes.contains_key(&claim.volume) {
                return Err(format!("persistentvolume {:?} not found", claim.volume));
            }
        }

        let is_pod_claim = |(name, _): &(NamespacedName, String)| {
            steps::charge(claims.len());
            claims.iter().any(|(claim_name, _)| claim_name == name)
        };
        let candidates = storage
            .volumes
            .iter()
            .filter(|(_, volume)| volume.claim.as_ref().is_none_or(is_pod_claim))
            .collect();

        let mut attachments: HashMap<&str, Vec<&AttachmentInfo>> = HashMap::new();
        for attachment in storage.attachments.values() {
            attachments.entry(&attachment.node).or_default().push(attachment);
        }
        Ok(PodVolumes { claims, candidates, attachments })
    }
}

pub(crate) fn filter(context: &PluginContext<'_>, node: &NodeInfo) -> FilterResult {
    let Some(volumes) = context.volumes else { return Ok(()) };
    plan_volume_writes(volumes, context.storage, node).map(drop)
}

/// Returns the writes needed if the pod is assigned to this node.
pub(crate) fn plan_volume_writes(
    volumes: &PodVolumes<'_>,
    storage: &StorageCache,
    node: &NodeProperties,
) -> Result<Vec<VolumeWrite>, FilterRejection> {
    let mut reasons: Vec<Cow<'static, str>> = Vec::new();
    let mut reject = |reason: &'static str| {
        if !reasons.contains(&reason.into()) {
            reasons.push(reason.into());
        }
    };

    let mut writes = Vec::new();
    let mut chosen_volumes: Vec<&str> = Vec::new();
    let mut unbound = Vec::new();
    for (name, claim) in &volumes.claims {
        if !claim.is_bound {
            unbound.push((name, claim));
            continue;
        }
        match storage.volumes.get(&claim.volume) {
            None => reject(BOUND_VOLUME_MISSING),
            Some(volume) if !volume.is_reachable(node) => reject(NODE_AFFINITY_CONFLICT),
            Some(_) => {}
        }
    }

    // Match the smallest claim first, so that it does not take a volume that only a larger claim could use.
    unbound.sort_by_key(|(_, claim)| claim.size);
    for (name, claim) in unbound {
        let selected = claim.selected_node.as_ref().or_else(|| storage.assumed_nodes.get(name));
        if let Some(selected) = selected {
            if *selected != node.name {
                reject(NO_VOLUME_TO_BIND);
                continue;
            }
        } else if let Some(volume) =
            find_matching_volume(name, claim, volumes, storage, node, &chosen_volumes)
        {
            chosen_volumes.push(volume);
            let volume = volume.to_owned();
            let claim_name = name.clone();
            writes.push(VolumeWrite::Bind { volume, claim: claim_name, uid: claim.uid.clone() });
            continue;
        }

        match can_provision(claim, storage, node) {
            Ok(()) => writes.push(VolumeWrite::Provision { claim: name.clone(), node: node.name.clone() }),
            Err(reason) => reject(reason),
        }
    }

    if reasons.is_empty() { Ok(writes) } else { Err(FilterRejection { reasons, is_unresolvable: true }) }
}

/// Returns the volume that is pre-bound to the claim, or else the smallest suitable volume.
fn find_matching_volume<'a>(
    name: &NamespacedName,
    claim: &ClaimInfo,
    volumes: &PodVolumes<'a>,
    storage: &StorageCache,
    node: &NodeProperties,
    chosen_volumes: &[&str],
) -> Option<&'a str> {
    let mut best: Option<(i64, &str)> = None;
    for (volume_name, volume) in volumes.candidates.iter().copied() {
        steps::charge(1 + chosen_volumes.len());
        let is_prebound = match &volume.claim {
            Some((other, uid)) if other == name && (uid.is_empty() || *uid == claim.uid) => true,
            Some(_) => continue,
            None => false,
        };

        let is_free = !chosen_volumes.contains(&volume_name.as_str())
            && storage.assumed_volumes.get(volume_name).is_none_or(|other| other == name);
        if !is_free || !volume.is_compatible_with(claim) {
            continue;
        }
        if is_prebound {
            return volume.is_reachable(node).then_some(volume_name);
        }

        let fits = volume.is_available
            && volume.class == claim.class
            && claim.selector.as_ref().is_none_or(|selector| selector.matches(&volume.labels))
            && claim.modes.iter().all(|mode| volume.modes.contains(mode))
            && volume.is_reachable(node);
        // Break ties by name, so that the result is deterministic.
        if fits && best.is_none_or(|best| (volume.size, volume_name.as_str()) < best) {
            best = Some((volume.size, volume_name));
        }
    }

    best.map(|(_, name)| name)
}

impl VolumeInfo {
    fn is_compatible_with(&self, claim: &ClaimInfo) -> bool {
        self.size >= claim.size
            && self.volume_mode == claim.volume_mode
            && self.attributes == claim.attributes
            && !self.is_deleting
    }
    pub fn is_reachable(&self, node: &NodeProperties) -> bool {
        self.node_affinity.as_ref().is_none_or(|node_affinity| node_affinity.matches(node))
    }
}

fn can_provision(
    claim: &ClaimInfo,
    storage: &StorageCache,
    node: &NodeProperties,
) -> Result<(), &'static str> {
    let class = storage.classes.get(&claim.class).ok_or(NO_VOLUME_TO_BIND)?;
    let is_static = matches!(class.provisioner.as_str(), "" | "kubernetes.io/no-provisioner");
    if is_static || !class.allows_node(node) {
        return Err(NO_VOLUME_TO_BIND);
    }
    let reports_capacity =
        storage.drivers.get(&class.provisioner).is_some_and(|driver| driver.reports_capacity);
    if reports_capacity && capacities_for(claim, storage, node).next().is_none() {
        Err(NO_SPACE)
    } else {
        Ok(())
    }
}

/// Returns the node's storage pools that are large enough for the claim.
fn capacities_for<'a>(
    claim: &ClaimInfo,
    storage: &'a StorageCache,
    node: &NodeProperties,
) -> impl Iterator<Item = &'a CapacityInfo> {
    steps::charge(storage.capacities.len());
    storage.capacities.values().filter(move |capacity| {
        capacity.class == claim.class
            && capacity.max_volume_size.is_some_and(|max| max >= claim.size)
            && capacity.nodes.as_ref().is_some_and(|nodes| nodes.matches(&node.labels))
    })
}

/// Scores a node by the share of its storage that the pod's unbound claims would take (KEP-4049). If the pod gets
/// existing volumes, only those count.
pub(crate) fn score(
    volumes: &PodVolumes<'_>,
    storage: &StorageCache,
    node: &NodeProperties,
    shape: &[(i64, i64)],
) -> i64 {
    let writes = plan_volume_writes(volumes, storage, node).unwrap_or_default();
    let binds_volumes = writes.iter().any(|write| matches!(write, VolumeWrite::Bind { .. }));

    // The requested and the available bytes of each class.
    let mut by_class: HashMap<&str, (i128, i128)> = HashMap::new();
    for write in &writes {
        let (VolumeWrite::Bind { claim, .. } | VolumeWrite::Provision { claim, .. }) = write;
        let claim = &storage.claims[claim];
        let available = match write {
            VolumeWrite::Bind { volume, .. } => Some(storage.volumes[volume].size),
            VolumeWrite::Provision { .. } if binds_volumes => None,
            VolumeWrite::Provision { .. } => {
                capacities_for(claim, storage, node).map(|pool| pool.free_bytes).max()
            }
        };
        let Some(available) = available.map(i128::from) else { continue };
        let (requested, total) = by_class.entry(&claim.class).or_default();
        *requested += i128::from(claim.size);
        // New volumes of one class come from the same pool.
        *total = if binds_volumes { *total + available } else { available };
    }

    let percentages =
        by_class.values().map(|(requested, total)| (requested * 100 / total.max(&1)).min(100) as i64);
    percentages.map(|percent| interpolate(shape, percent)).sum::<i64>() / by_class.len().max(1) as i64
}

pub(crate) fn queueing_hint(pod: &PodInfo, change: &ClusterEvent<'_>) -> bool {
    match change {
        ClusterEvent::Claim(namespace, name) => {
            *namespace == pod.namespace && pod.requirements.claims.iter().any(|claim| claim.name == *name)
        }
        ClusterEvent::Storage | ClusterEvent::NodeAdded(_) => true,
        ClusterEvent::NodeChanged(before, after) => before.labels != after.labels,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::SchedulerCache;
    use crate::model::testing::{cluster, node, pod};
    use crate::profile::SchedulerProfile;
    use crate::schedule::schedule_pod;
    use serde_json::{Value, json};

    /// Returns zones `a` and `b` with three classes: `wait` (`WaitForFirstConsumer`), `now` (`Immediate`),
    /// and `local`, which has no provisioner and one 10Gi volume in zone `b`.
    fn storage(claim: Value) -> SchedulerCache {
        let zone = |name: &str| node(name, json!({"labels": {"zone": name}}));
        let mut cluster = cluster(vec![zone("a"), zone("b")]);

        let parse_class = |value: Value| serde_json::from_value(value).unwrap();
        for (name, mode, provisioner) in [
            ("wait", "WaitForFirstConsumer", "x.io/csi"),
            ("now", "Immediate", "x.io/csi"),
            ("local", "WaitForFirstConsumer", "kubernetes.io/no-provisioner"),
        ] {
            let class =
                json!({"metadata": {"name": name}, "provisioner": provisioner, "volumeBindingMode": mode});
            cluster.storage.update_class(&parse_class(class));
        }

        let affinity = json!({"required": {"nodeSelectorTerms":
            [{"matchExpressions": [{"key": "zone", "operator": "In", "values": ["b"]}]}]}});
        let volume = json!({"metadata": {"name": "v1"}, "status": {"phase": "Available"}, "spec": {
            "storageClassName": "local", "capacity": {"storage": "10Gi"}, "accessModes": ["ReadWriteOnce"],
            "nodeAffinity": affinity}});
        cluster.storage.update_volume(&serde_json::from_value(volume).unwrap());

        if !claim.is_null() {
            let mut claim = claim;
            claim["metadata"]["name"] = json!("c");
            claim["metadata"]["namespace"] = json!("d");
            claim["metadata"]["uid"] = json!("u");
            cluster.storage.update_claim(&serde_json::from_value(claim).unwrap());
        }
        cluster
    }
    fn claim(class: &str, size: &str) -> Value {
        json!({"metadata": {}, "spec": {"storageClassName": class, "accessModes": ["ReadWriteOnce"],
            "resources": {"requests": {"storage": size}}}})
    }
    fn bound(volume: &str) -> Value {
        json!({"metadata": {"annotations": {"pv.kubernetes.io/bind-completed": "yes"}}, "spec": {"volumeName": volume}})
    }
    fn pod_with_claim() -> PodInfo {
        pod("p", json!({"volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "c"}}]}))
    }

    #[test]
    fn schedules_pod_where_its_volume_is_available() {
        let name = || ("d".to_owned(), "c".to_owned());
        let bind = VolumeWrite::Bind { volume: "v1".to_owned(), claim: name(), uid: "u".to_owned() };
        let provision = VolumeWrite::Provision { claim: name(), node: "a".to_owned() };

        for (claim, expected) in [
            (claim("wait", "1Gi"), Ok(("a", vec![provision]))),
            (claim("local", "1Gi"), Ok(("b", vec![bind]))),
            (
                claim("local", "11Gi"),
                Err("0/2 nodes are available: 2 node(s) didn't find available persistent volumes to bind."),
            ),
            (
                claim("now", "1Gi"),
                Err("0/2 nodes are available: pod has unbound immediate PersistentVolumeClaims."),
            ),
            (bound("v1"), Ok(("b", vec![]))),
            (bound("v2"), Err("0/2 nodes are available: persistentvolume \"v2\" not found.")),
            (Value::Null, Err("0/2 nodes are available: persistentvolumeclaim \"c\" not found.")),
        ] {
            let actual =
                schedule_pod(&pod_with_claim(), &mut storage(claim.clone()), &SchedulerProfile::default(), 0);
            let actual =
                actual.map(|result| (result.node, result.volumes)).map_err(|error| error.to_string());
            let expected = expected.map(|(node, writes)| (node.to_owned(), writes)).map_err(str::to_owned);
            assert_eq!(actual, expected, "{claim}");
        }
    }

    #[test]
    fn assumed_volume_is_not_bound_twice() {
        let mut cluster = storage(claim("local", "1Gi"));
        let result = schedule_pod(&pod_with_claim(), &mut cluster, &SchedulerProfile::default(), 0).unwrap();
        cluster.storage.assume(&result.volumes);
        let mut other = claim("local", "1Gi");
        other["metadata"] = json!({"name": "other", "namespace": "d", "uid": "o"});
        cluster.storage.update_claim(&serde_json::from_value(other).unwrap());
        let second =
            pod("q", json!({"volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "other"}}]}));
        assert!(schedule_pod(&second, &mut cluster, &SchedulerProfile::default(), 0).is_err());
        cluster.storage.forget(&result.volumes);
        assert!(schedule_pod(&second, &mut cluster, &SchedulerProfile::default(), 0).is_ok());
    }

    #[test]
    fn respects_csi_storage_capacity() {
        let mut cluster = storage(claim("wait", "5Gi"));
        let driver = json!({"metadata": {"name": "x.io/csi"}, "spec": {"storageCapacity": true}});
        cluster.storage.update_driver(&serde_json::from_value(driver).unwrap());
        let mut schedule_with_capacity = |size: &str| {
            let capacity = json!({"metadata": {"name": "r", "namespace": "d"}, "storageClassName": "wait",
                "capacity": size, "nodeTopology": {"matchLabels": {"zone": "b"}}});
            cluster.storage.update_capacity(&serde_json::from_value(capacity).unwrap());
            let result = schedule_pod(&pod_with_claim(), &mut cluster, &SchedulerProfile::default(), 0);
            result.map(|result| result.node).map_err(|error| error.to_string())
        };
        let full = "0/2 nodes are available: 2 node(s) did not have enough free storage.";
        assert_eq!(
            (schedule_with_capacity("1Gi"), schedule_with_capacity("5Gi")),
            (Err(full.to_owned()), Ok("b".to_owned()))
        );
    }

    #[test]
    fn the_node_with_the_most_free_storage_is_preferred() {
        let packing =
            SchedulerProfile { storage_shape: vec![(0, 0), (100, 100)], ..SchedulerProfile::default() };
        for (scores_capacity, sizes, profile, expected) in [
            (false, ["2Gi", "9Gi"], &SchedulerProfile::default(), "a"),
            (true, ["2Gi", "9Gi"], &SchedulerProfile::default(), "b"),
            (true, ["9Gi", "2Gi"], &SchedulerProfile::default(), "a"),
            (true, ["9Gi", "2Gi"], &packing, "b"),
        ] {
            let mut cluster = storage(claim("wait", "1Gi"));
            cluster.storage.scores_capacity = scores_capacity;
            for (zone, size) in ["a", "b"].into_iter().zip(sizes) {
                let capacity = json!({"metadata": {"name": zone}, "storageClassName": "wait", "capacity": size,
                    "nodeTopology": {"matchLabels": {"zone": zone}}});
                cluster.storage.update_capacity(&serde_json::from_value(capacity).unwrap());
            }
            assert_eq!(schedule_pod(&pod_with_claim(), &mut cluster, profile, 0).unwrap().node, expected);
        }
    }
}
