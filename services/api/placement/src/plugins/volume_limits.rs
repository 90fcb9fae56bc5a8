//! NodeVolumeLimits: a CSI driver attaches only so many volumes to a node.

use std::collections::{HashMap, HashSet};

use crate::change::Change;
use crate::model::{NodeInfo, PodInfo};
use crate::plugins::volume_binding::{self, Volumes};
use crate::plugins::{Ask, Refusal, Verdict};
use crate::storage::Storage;

pub(crate) fn filter(ask: &Ask<'_>, node: &NodeInfo) -> Verdict {
    let Some(volumes) = ask.volumes else { return Ok(()) };
    let storage = ask.storage;
    let here = storage.csi_nodes.get(&node.name);
    let mut wanted: HashSet<(&str, String)> =
        volumes.claims.iter().filter_map(|(name, _)| storage.attachable(name)).collect();
    for (driver, _) in &wanted {
        let is_missing = !here.is_some_and(|here| here.drivers.contains(*driver));
        if is_missing && storage.drivers.get(*driver).is_some_and(|driver| driver.must_be_on_node) {
            let reason = format!("{driver} CSI driver is not installed on the node");
            return Err(Refusal { reasons: vec![reason.into()], for_good: false });
        }
    }
    let Some(here) = here.filter(|here| !here.limits.is_empty()) else { return Ok(()) };
    let attached = attached(node, volumes, storage);
    wanted.retain(|volume| !attached.contains(volume));
    let mut counts: HashMap<&str, i64> = HashMap::new();
    wanted.iter().for_each(|(driver, _)| *counts.entry(driver).or_default() += 1);
    for (driver, more) in counts {
        let Some(limit) = here.limits.get(driver) else { continue };
        let now = attached.iter().filter(|(of, _)| *of == driver).count();
        if i64::try_from(now).unwrap_or(i64::MAX).saturating_add(more) > *limit {
            return Err(Refusal::for_now("node(s) exceed max volume count"));
        }
    }
    Ok(())
}

/// By pods that are there, and volumes that are still attached though their pods left.
fn attached<'a>(node: &NodeInfo, volumes: &Volumes<'a>, storage: &'a Storage) -> HashSet<(&'a str, String)> {
    let of_pod = |pod: &PodInfo| -> Vec<(&'a str, String)> {
        let claims = pod.needs.claims.iter();
        claims.filter_map(|claim| storage.attachable(&(pod.namespace.clone(), claim.name.clone()))).collect()
    };
    let still = volumes.attachments.get(node.name.as_str()).into_iter().flatten().filter_map(|one| {
        let (_, handle) = storage.volumes.get(&one.volume)?.csi.as_ref()?;
        Some((one.attacher.as_str(), handle.clone()))
    });
    node.pods.iter().flat_map(|pod| of_pod(pod)).chain(still).collect()
}

pub(crate) fn helped_by(pod: &PodInfo, change: &Change<'_>) -> bool {
    match change {
        Change::PodGone(gone) => !gone.needs.claims.is_empty(),
        change => volume_binding::helped_by(pod, change),
    }
}

#[cfg(test)]
mod tests {
    use crate::model::testing::{cluster, node, pod};
    use crate::place::place;
    use crate::profile::Profile;
    use serde_json::json;

    #[test]
    fn a_full_node_takes_no_further_volume() {
        let uses = |name: &str, claim: &str| {
            pod(name, json!({"volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": claim}}]}))
        };
        for (limit, claim, wanted) in [(1, "two", false), (1, "one", true), (2, "two", true)] {
            let mut there = node("n", json!({}));
            there.add(uses("q", "one").into());
            let mut cluster = cluster(vec![there]);
            for name in ["one", "two"] {
                let volume = json!({"metadata": {"name": name}, "spec": {"csi": {"driver": "x", "volumeHandle": name}}});
                cluster.storage.see_volume(&serde_json::from_value(volume).unwrap());
                let claim = json!({"metadata": {"name": name, "namespace": "d", "annotations": {"pv.kubernetes.io/bind-completed": "yes"}},
                    "spec": {"volumeName": name}});
                cluster.storage.see_claim(&serde_json::from_value(claim).unwrap());
            }
            let csi = json!({"metadata": {"name": "n"}, "spec": {"drivers": [{"name": "x", "nodeID": "n", "allocatable": {"count": limit}}]}});
            cluster.storage.see_csi_node(&serde_json::from_value(csi).unwrap());
            let placed = place(&uses("p", claim), &mut cluster, &Profile::default(), 0);
            assert_eq!(placed.is_ok(), wanted, "{claim} with room for {limit}");
        }
    }
}
