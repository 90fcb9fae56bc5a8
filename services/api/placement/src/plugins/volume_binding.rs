//! VolumeBinding: a pod goes where its volumes are, or can be.
//!
//! Claims that wait for their first consumer are decided about together with the pod: a volume that is there,
//! or one to be made for the node. The writes that follow are the scheduler's ([`VolumeWrite`]).

use std::borrow::Cow;
use std::collections::HashMap;

use crate::change::Change;
use crate::model::{NodeFacts, NodeInfo, PodInfo};
use crate::plugins::{Ask, Refusal, Verdict};
use crate::storage::{Attachment, ClaimInfo, Name, Storage, VolumeInfo};

const NONE_TO_BIND: &str = "node(s) didn't find available persistent volumes to bind";
const ELSEWHERE: &str = "node(s) didn't match PersistentVolume's node affinity";
const NO_SPACE: &str = "node(s) did not have enough free storage";
const NO_VOLUME: &str = "node(s) unavailable due to one or more pvc(s) bound to non-existent pv(s)";

/// What has to be written before the pod can start.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum VolumeWrite {
    /// This volume is for this claim, which has a uid.
    Bind { volume: String, claim: Name, uid: String },
    /// A volume is to be made for the claim where the node is.
    Provision { claim: Name, node: String },
}

/// The pod's claims, and what would otherwise be searched for again on every node.
#[derive(Debug, Default)]
pub(crate) struct Volumes<'a> {
    pub claims: Vec<(Name, &'a ClaimInfo)>,
    /// Volumes that are nobody's, or meant for one of the claims.
    open: Vec<(&'a String, &'a VolumeInfo)>,
    /// By node.
    pub attachments: HashMap<&'a str, Vec<&'a Attachment>>,
}

impl<'a> Volumes<'a> {
    /// What is wrong with the pod's claims wherever it goes, in upstream's words.
    pub fn new(pod: &PodInfo, storage: &'a Storage) -> Result<Volumes<'a>, String> {
        let mut claims = Vec::new();
        for claim in &pod.needs.claims {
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
                let (space, pod) = (&pod.namespace, &pod.name);
                let claim = &claim.name;
                return Err(format!(
                    "PVC {space}/{claim} was not created for pod {space}/{pod} (pod is not owner)"
                ));
            }
            claims.push((name, info));
        }
        let waits = |claim: &ClaimInfo| {
            let class = storage.classes.get(&claim.class);
            class.is_some_and(|class| class.waits == Some(true)) && claim.volume.is_empty()
        };
        if claims.iter().any(|(_, claim)| !claim.is_bound && !waits(claim)) {
            return Err("pod has unbound immediate PersistentVolumeClaims".to_owned());
        }
        for (_, claim) in claims.iter().filter(|(_, claim)| claim.is_bound) {
            if !storage.volumes.contains_key(&claim.volume) {
                return Err(format!("persistentvolume {:?} not found", claim.volume));
            }
        }
        let is_ours = |(name, _): &(Name, String)| claims.iter().any(|(own, _)| own == name);
        let open =
            storage.volumes.iter().filter(|(_, volume)| volume.claim.as_ref().is_none_or(is_ours)).collect();
        let mut attachments: HashMap<&str, Vec<&Attachment>> = HashMap::new();
        for one in storage.attachments.values() {
            attachments.entry(&one.node).or_default().push(one);
        }
        Ok(Volumes { claims, open, attachments })
    }
}

pub(crate) fn filter(ask: &Ask<'_>, node: &NodeInfo) -> Verdict {
    let Some(volumes) = ask.volumes else { return Ok(()) };
    choose(volumes, ask.storage, node).map(drop)
}

/// What to write if the pod goes to this node.
pub(crate) fn choose(
    volumes: &Volumes<'_>,
    storage: &Storage,
    node: &NodeFacts,
) -> Result<Vec<VolumeWrite>, Refusal> {
    let mut reasons: Vec<Cow<'static, str>> = Vec::new();
    let mut refuse = |reason: &'static str| {
        if !reasons.contains(&reason.into()) {
            reasons.push(reason.into());
        }
    };
    let mut writes = Vec::new();
    let mut taken: Vec<&str> = Vec::new();
    let mut waiting = Vec::new();
    for (name, claim) in &volumes.claims {
        if !claim.is_bound {
            waiting.push((name, claim));
            continue;
        }
        match storage.volumes.get(&claim.volume) {
            None => refuse(NO_VOLUME),
            Some(volume) if !volume.is_reachable(node) => refuse(ELSEWHERE),
            Some(_) => {}
        }
    }
    // The smallest first, so that it doesn't take what only a larger one could use.
    waiting.sort_by_key(|(_, claim)| claim.size);
    for (name, claim) in waiting {
        let selected = claim.selected_node.as_ref().or_else(|| storage.assumed_nodes.get(name));
        if let Some(selected) = selected {
            if *selected != node.name {
                refuse(NONE_TO_BIND);
                continue;
            }
        } else if let Some(volume) = matching(name, claim, volumes, storage, node, &taken) {
            taken.push(volume);
            let (volume, claim_name) = (volume.to_owned(), name.clone());
            writes.push(VolumeWrite::Bind { volume, claim: claim_name, uid: claim.uid.clone() });
            continue;
        }
        match can_provision(claim, storage, node) {
            Ok(()) => writes.push(VolumeWrite::Provision { claim: name.clone(), node: node.name.clone() }),
            Err(reason) => refuse(reason),
        }
    }
    if reasons.is_empty() { Ok(writes) } else { Err(Refusal { reasons, for_good: true }) }
}

/// The volume meant for the claim, or the smallest that will do.
fn matching<'a>(
    name: &Name,
    claim: &ClaimInfo,
    volumes: &Volumes<'a>,
    storage: &Storage,
    node: &NodeFacts,
    taken: &[&str],
) -> Option<&'a str> {
    let mut best: Option<(i64, &str)> = None;
    for (volume_name, volume) in volumes.open.iter().copied() {
        let for_claim = match &volume.claim {
            Some((other, uid)) if other == name && (uid.is_empty() || *uid == claim.uid) => true,
            Some(_) => continue,
            None => false,
        };
        let is_free = !taken.contains(&volume_name.as_str())
            && storage.assumed_volumes.get(volume_name).is_none_or(|other| other == name);
        if !is_free || !volume.suits(claim) {
            continue;
        }
        if for_claim {
            return volume.is_reachable(node).then_some(volume_name);
        }
        let fits = volume.is_available
            && volume.class == claim.class
            && claim.selector.as_ref().is_none_or(|selector| selector.matches(&volume.labels))
            && claim.modes.iter().all(|mode| volume.modes.contains(mode))
            && volume.is_reachable(node);
        // By name among equals, so that the same question has one answer.
        if fits && best.is_none_or(|best| (volume.size, volume_name.as_str()) < best) {
            best = Some((volume.size, volume_name));
        }
    }
    best.map(|(_, name)| name)
}

impl VolumeInfo {
    fn suits(&self, claim: &ClaimInfo) -> bool {
        self.size >= claim.size
            && self.volume_mode == claim.volume_mode
            && self.attributes == claim.attributes
            && !self.is_deleting
    }
    pub fn is_reachable(&self, node: &NodeFacts) -> bool {
        self.drawn.as_ref().is_none_or(|drawn| drawn.admits(node))
    }
}

fn can_provision(claim: &ClaimInfo, storage: &Storage, node: &NodeFacts) -> Result<(), &'static str> {
    let class = storage.classes.get(&claim.class).ok_or(NONE_TO_BIND)?;
    let is_static = matches!(class.provisioner.as_str(), "" | "kubernetes.io/no-provisioner");
    if is_static || !class.reaches(node) {
        return Err(NONE_TO_BIND);
    }
    let reports = storage.drivers.get(&class.provisioner).is_some_and(|driver| driver.reports_capacity);
    let has_room = || {
        storage.capacities.values().any(|capacity| {
            capacity.class == claim.class
                && capacity.most.is_some_and(|most| most >= claim.size)
                && capacity.nodes.as_ref().is_some_and(|nodes| nodes.matches(&node.labels))
        })
    };
    if reports && !has_room() { Err(NO_SPACE) } else { Ok(()) }
}

pub(crate) fn helped_by(pod: &PodInfo, change: &Change<'_>) -> bool {
    match change {
        Change::Claim(namespace, name) => {
            *namespace == pod.namespace && pod.needs.claims.iter().any(|claim| claim.name == *name)
        }
        Change::Storage | Change::NodeAdded(_) => true,
        Change::NodeChanged(before, after) => before.labels != after.labels,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::Cluster;
    use crate::model::testing::{cluster, node, pod};
    use crate::place::place;
    use crate::profile::Profile;
    use serde_json::{Value, json};

    /// Zones a and b, a class that waits (`wait`), one that doesn't (`now`), and one without a provisioner
    /// (`local`) with a volume of 10Gi in zone b.
    fn storage(claim: Value) -> Cluster {
        let zone = |name: &str| node(name, json!({"labels": {"zone": name}}));
        let mut cluster = cluster(vec![zone("a"), zone("b")]);
        let of = |value: Value| serde_json::from_value(value).unwrap();
        for (name, mode, provisioner) in [
            ("wait", "WaitForFirstConsumer", "x.io/csi"),
            ("now", "Immediate", "x.io/csi"),
            ("local", "WaitForFirstConsumer", "kubernetes.io/no-provisioner"),
        ] {
            let class =
                json!({"metadata": {"name": name}, "provisioner": provisioner, "volumeBindingMode": mode});
            cluster.storage.see_class(&of(class));
        }
        let affinity = json!({"required": {"nodeSelectorTerms":
            [{"matchExpressions": [{"key": "zone", "operator": "In", "values": ["b"]}]}]}});
        let volume = json!({"metadata": {"name": "v1"}, "status": {"phase": "Available"}, "spec": {
            "storageClassName": "local", "capacity": {"storage": "10Gi"}, "accessModes": ["ReadWriteOnce"],
            "nodeAffinity": affinity}});
        cluster.storage.see_volume(&serde_json::from_value(volume).unwrap());
        if !claim.is_null() {
            let mut claim = claim;
            claim["metadata"]["name"] = json!("c");
            claim["metadata"]["namespace"] = json!("d");
            claim["metadata"]["uid"] = json!("u");
            cluster.storage.see_claim(&serde_json::from_value(claim).unwrap());
        }
        cluster
    }
    fn claim(class: &str, size: &str) -> Value {
        json!({"metadata": {}, "spec": {"storageClassName": class, "accessModes": ["ReadWriteOnce"],
            "resources": {"requests": {"storage": size}}}})
    }
    fn bound(to: &str) -> Value {
        json!({"metadata": {"annotations": {"pv.kubernetes.io/bind-completed": "yes"}}, "spec": {"volumeName": to}})
    }
    fn uses() -> PodInfo {
        pod("p", json!({"volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "c"}}]}))
    }

    #[test]
    fn a_pod_goes_where_its_volume_can_be() {
        let name = || ("d".to_owned(), "c".to_owned());
        let bind = VolumeWrite::Bind { volume: "v1".to_owned(), claim: name(), uid: "u".to_owned() };
        let make = VolumeWrite::Provision { claim: name(), node: "a".to_owned() };
        for (claim, wanted) in [
            (claim("wait", "1Gi"), Ok(("a", vec![make]))),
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
            let got = place(&uses(), &mut storage(claim.clone()), &Profile::default(), 0);
            let got = got.map(|placed| (placed.node, placed.volumes)).map_err(|why| why.to_string());
            let wanted = wanted.map(|(node, writes)| (node.to_owned(), writes)).map_err(str::to_owned);
            assert_eq!(got, wanted, "{claim}");
        }
    }

    #[test]
    fn a_volume_is_given_once() {
        let mut cluster = storage(claim("local", "1Gi"));
        let placed = place(&uses(), &mut cluster, &Profile::default(), 0).unwrap();
        cluster.storage.assume(&placed.volumes);
        let mut other = claim("local", "1Gi");
        other["metadata"] = json!({"name": "other", "namespace": "d", "uid": "o"});
        cluster.storage.see_claim(&serde_json::from_value(other).unwrap());
        let second =
            pod("q", json!({"volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "other"}}]}));
        assert!(place(&second, &mut cluster, &Profile::default(), 0).is_err());
        cluster.storage.forget(&placed.volumes);
        assert!(place(&second, &mut cluster, &Profile::default(), 0).is_ok());
    }

    #[test]
    fn a_driver_that_counts_its_room_is_asked() {
        let mut cluster = storage(claim("wait", "5Gi"));
        let driver = json!({"metadata": {"name": "x.io/csi"}, "spec": {"storageCapacity": true}});
        cluster.storage.see_driver(&serde_json::from_value(driver).unwrap());
        let mut room = |size: &str| {
            let capacity = json!({"metadata": {"name": "r", "namespace": "d"}, "storageClassName": "wait",
                "capacity": size, "nodeTopology": {"matchLabels": {"zone": "b"}}});
            cluster.storage.see_capacity(&serde_json::from_value(capacity).unwrap());
            let placed = place(&uses(), &mut cluster, &Profile::default(), 0);
            placed.map(|placed| placed.node).map_err(|why| why.to_string())
        };
        let full = "0/2 nodes are available: 2 node(s) did not have enough free storage.";
        assert_eq!((room("1Gi"), room("5Gi")), (Err(full.to_owned()), Ok("b".to_owned())));
    }
}
