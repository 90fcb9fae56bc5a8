//! Finds the claims whose data must be from one moment, because one pod writes to them.

use std::collections::{BTreeMap, HashMap, HashSet};

use api_machinery::Document;
use api_machinery::json::text;
use base_fair_cpu::pace;
use jiff::Timestamp;
use store_mvcc::EntryMap;

use super::documents;
use super::ledger::{created_entries, snapshot_origin};
use super::volumes::CLAIMS;
use crate::disjoint_sets::DisjointSets;
use crate::entries_of;

/// The collections of the workloads that have a pod template.
const WORKLOADS: [&str; 7] = [
    "cronjobs",
    "daemonsets",
    "deployments",
    "jobs",
    "replicasets",
    "replicationcontrollers",
    "statefulsets",
];

/// Divides the claims of `state` into groups, and returns them as `namespace/name`.
///
/// A group has the claims of one pod, joined transitively. So it has those of a template or a StatefulSet ordinal, whose
/// pod may be missing while another one mounts only some of them. A claim that many nodes can mount forms its own
/// group, because its users do not expect it to agree with their other volumes. Claims with neither a pod nor a
/// template are grouped by [`join_unused_claims`].
pub(super) fn claim_groups(state: &EntryMap) -> Vec<Vec<String>> {
    let claims: Vec<(&str, bool)> =
        documents(entries_of(state, CLAIMS)).map(|(key, claim)| (&*key.name, is_shared(&claim))).collect();
    let mut positions: HashMap<&str, usize> = HashMap::new();
    for (position, (name, _)) in claims.iter().enumerate().filter(|(_, (_, is_shared))| !is_shared) {
        positions.insert(*name, position);
    }
    let mut groups = DisjointSets::new(claims.len());

    let mut mounted = HashSet::new();
    for (_, pod) in documents(entries_of(state, "pods")).filter(|(_, pod)| !api_copy::has_finished(pod)) {
        let members = written_claims(&pod, &positions);
        groups.join(members.iter().copied());
        mounted.extend(members);
    }

    // The claims of StatefulSets are named TEMPLATE-SET-ORDINAL.
    let mut by_prefix: HashMap<&str, Vec<(&str, usize)>> = HashMap::new();
    for (&name, &position) in &positions {
        pace();
        if let Some((prefix, ordinal)) =
            name.rsplit_once('-').filter(|(_, ordinal)| ordinal.parse::<u32>().is_ok())
        {
            by_prefix.entry(prefix).or_default().push((ordinal, position));
        }
    }

    let mut used = mounted.clone();
    for (_, workload) in documents(WORKLOADS.into_iter().flat_map(|collection| entries_of(state, collection)))
    {
        // An earlier revision of a Deployment may name other claims.
        let is_revision = workload.owners().iter().any(|owner| owner.kind == "Deployment");
        if is_revision || api_copy::has_finished(&workload) {
            continue;
        }

        // A backup Job can name the claims of several running pods, which no set of snapshots has together.
        let mut common = written_claims(&workload, &positions);
        if matches!(workload.kind(), "CronJob" | "Job") {
            common.retain(|position| !mounted.contains(position));
        } else {
            used.extend(&common);
        }
        groups.join(common.iter().copied());

        let mut by_ordinal: HashMap<&str, Vec<usize>> = HashMap::new();
        for template in workload.get_array("spec.volumeClaimTemplates") {
            let prefix = format!(
                "{}/{}-{}",
                workload.namespace(),
                text(&template["metadata"]["name"]),
                workload.name()
            );
            for (ordinal, position) in by_prefix.remove(prefix.as_str()).unwrap_or_default() {
                by_ordinal.entry(ordinal).or_default().push(position);
                used.insert(position);
            }
        }
        for mut members in by_ordinal.into_values() {
            // The pods of the running ordinals have joined their claims already.
            members.extend(common.first().filter(|position| !mounted.contains(*position)));
            groups.join(members);
        }
    }

    positions.retain(|_, position| !used.contains(&*position));
    join_unused_claims(state, &positions, &mut groups);

    let mut by_root: BTreeMap<usize, Vec<String>> = BTreeMap::new();
    for ((name, _), root) in claims.into_iter().zip(groups.roots()) {
        pace();
        by_root.entry(root).or_default().push(name.to_owned());
    }
    by_root.into_values().collect()
}

/// Groups the claims in `positions`, such as those of an operator that has stopped its pods.
///
/// A claim belongs with the others in its latest set of several snapshots. If it has no such set, all claims of its
/// controller belong together.
fn join_unused_claims(state: &EntryMap, positions: &HashMap<&str, usize>, groups: &mut DisjointSets) {
    if positions.len() < 2 {
        return;
    }

    let mut members: HashMap<String, Vec<usize>> = HashMap::new();
    let mut latest: HashMap<usize, (Timestamp, String)> = HashMap::new();
    for entry in created_entries(state) {
        let origin = snapshot_origin(&entry.body);
        let Some(&position) = positions.get(text(&origin["claim"])) else { continue };
        if origin["set"]["size"].as_u64().is_none_or(|size| size < 2) {
            continue;
        }

        let id = text(&origin["set"]["id"]).to_owned();
        members.entry(id.clone()).or_default().push(position);
        let taken_at: Timestamp = text(&entry.body["createdAt"]).parse().unwrap_or_default();
        if latest.get(&position).is_none_or(|(time, _)| *time < taken_at) {
            latest.insert(position, (taken_at, id));
        }
    }
    for (_, id) in latest.values() {
        groups.join(members.remove(id).unwrap_or_default());
    }

    let mut by_controller: HashMap<String, Vec<usize>> = HashMap::new();
    for (key, claim) in documents(entries_of(state, CLAIMS)) {
        if let Some(&position) = positions.get(&*key.name)
            && let Some(owner) = claim.owners().into_iter().find(|owner| owner.controller == Some(true))
        {
            by_controller.entry(owner.uid).or_default().push(position);
        }
    }
    for owned in by_controller.into_values() {
        if owned.iter().any(|position| !latest.contains_key(position)) {
            groups.join(owned);
        }
    }
}

fn is_shared(claim: &Document) -> bool {
    claim.get_array("spec.accessModes").iter().any(|mode| mode == "ReadWriteMany" || mode == "ReadOnlyMany")
}

/// Returns the positions of the claims to which a pod, or the pods of a workload, can write.
fn written_claims(workload: &Document, positions: &HashMap<&str, usize>) -> Vec<usize> {
    let volumes =
        api_copy::pod_spec(workload).and_then(|spec| spec["volumes"].as_array()).into_iter().flatten();
    let sources =
        volumes.map(|volume| &volume["persistentVolumeClaim"]).filter(|source| source["readOnly"] != true);
    let names = sources.filter_map(|source| source["claimName"].as_str());
    names
        .filter_map(|name| positions.get(format!("{}/{name}", workload.namespace()).as_str()).copied())
        .collect()
}
