//! StatefulSets: pods with names that last, in order.
//!
//! A round fills the wanted ordinals from below, removes the others from above, and replaces pods of an old template
//! from above; unless pods are managed in parallel, each step waits for all before it. What becomes of a pod's claims
//! is in `claims`. Sources: the StatefulSet concept page, KEP-961 (`maxUnavailable`), KEP-3335 (start ordinal).

mod claims;

use std::collections::BTreeMap;
use std::ops::Range;

use api_machinery::{Document, Object};
use api_reconcile::{Action, EventText, Plan, Regarding};
use serde_json::{Value, json};

use crate::catalog::{ResourceId, res};
use crate::controller::{Change, ChangeKind, Controller, Key, Now};
use crate::convert::{self, set_count};
use crate::world::World;

use super::owners;
use super::pods::{self, BURST, MOMENT, Phase, Pod};
use super::revisions::{HASH, History, Revision};

const POD_NAME: &str = "statefulset.kubernetes.io/pod-name";
const POD_INDEX: &str = "apps.kubernetes.io/pod-index";
/// Every round looks up each of them for each pod. Machines attach fewer disks than this.
const CLAIM_TEMPLATES: usize = 128;

#[derive(Default)]
pub struct StatefulSets;

impl Controller for StatefulSets {
    fn name(&self) -> &'static str {
        "statefulset-controller"
    }
    fn resources(&self) -> &'static [ResourceId] {
        &[res::STATEFUL_SETS, res::PODS, res::REVISIONS, res::CLAIMS]
    }

    fn concerns(&mut self, world: &World, change: &Change<'_>, _now: Now, wake: &mut dyn FnMut(Key)) {
        if change.of != res::CLAIMS {
            owners::wake(world, change, res::STATEFUL_SETS, wake);
        }
        // A set also waits for names to become free, whoever had them.
        if change.of == res::CLAIMS || (change.of == res::PODS && change.kind == ChangeKind::Gone) {
            let header = &change.object.header;
            let stem = header.name.rsplit_once('-').map_or("", |(stem, _)| stem);
            let sets = world.within(res::STATEFUL_SETS, header.namespace.as_deref().unwrap_or_default());
            sets.filter(|set| stem.ends_with(&*set.header.name))
                .for_each(|set| wake(Key::of(res::STATEFUL_SETS, set)));
        }
    }

    fn plan(&mut self, world: &World, key: &Key, now: Now) -> Plan {
        plan(world, key, now).unwrap_or_else(|first| first)
    }
}

/// `Err` is what has to be done before there can be a plan for pods.
fn plan(world: &World, key: &Key, now: Now) -> Result<Plan, Plan> {
    let (object, set) = convert::open(world, key).ok_or_else(Plan::nothing)?;
    let ordinal = |pod: &Object| -> Option<i64> {
        let text = pod.header.name.strip_prefix(&*key.name)?.strip_prefix('-')?;
        text.parse::<u32>().ok().filter(|number| number.to_string() == text).map(i64::from)
    };
    let claimed = owners::claim(world, (key.of, object), res::PODS, |pod| ordinal(pod).is_some(), now)?;
    let pods = Pod::all(world, claimed);
    let history = History::of(world, (key.of, object), &set, now)?;
    let (update, mut plan) = (&history.newest, Plan::nothing());
    let current =
        set.get_str("status.currentRevision").and_then(|name| history.named(name)).unwrap_or(update);
    let min_ready = set.get_i64("spec.minReadySeconds").unwrap_or(0);
    let members = pods.iter().filter_map(|pod| {
        let available =
            pod.state.phase == Phase::Running && pod.state.is_available(min_ready, now, &mut plan);
        Some((ordinal(pod.object)?, Member { pod: *pod, available }))
    });
    let first = set.get_i64("spec.ordinals.start").unwrap_or(0);
    let round = Round {
        world,
        object,
        about: convert::regarding(&world.catalog().get(key.of).gvk, object),
        wanted: first..first + set.get_i64("spec.replicas").unwrap_or(1).max(0),
        ordered: set.get_str("spec.podManagementPolicy") != Some("Parallel"),
        members: members.collect(),
        set: &set,
        current,
        update,
    };
    plan.actions.extend(convert::write_status(world, key.of, &set, round.status()));
    if !world.is_deleting(object) {
        round.run(now, &mut plan);
        plan.each(history.surplus(world, &set, &pods, &current.name));
    }
    Ok(plan)
}

struct Member<'a> {
    pod: Pod<'a>,
    available: bool,
}

impl Member<'_> {
    fn is_healthy(&self) -> bool {
        self.available && !self.pod.deleting
    }
    fn is_of(&self, revision: &Revision) -> bool {
        self.pod.object.header.labels.get(HASH) == Some(&revision.label)
    }
}

struct Round<'a> {
    world: &'a World,
    object: &'a Object,
    set: &'a Document,
    about: Regarding,
    wanted: Range<i64>,
    ordered: bool,
    members: BTreeMap<i64, Member<'a>>,
    current: &'a Revision,
    update: &'a Revision,
}

impl Round<'_> {
    fn run(&self, now: Now, plan: &mut Plan) {
        if self.set.get_array("spec.volumeClaimTemplates").len() > CLAIM_TEMPLATES {
            let why = format!("a StatefulSet may have at most {CLAIM_TEMPLATES} volumeClaimTemplates");
            plan.push(self.cannot_create(self.wanted.start, &why));
            return;
        }
        // Before any pod goes: its claims' owners decide whether they go with it.
        self.retain_claims(plan);
        let is_whole = self.fill(now, plan);
        if self.ordered && !is_whole {
            return;
        }
        let is_exact = self.shrink(plan);
        if (is_exact || !self.ordered) && self.is_rolling() {
            self.roll(plan);
        }
    }

    /// True when every wanted pod is healthy.
    fn fill(&self, now: Now, plan: &mut Plan) -> bool {
        let (mut claims, mut writes) = (Vec::new(), Vec::new());
        // A claim carries the set's selector, and a pod below the partition a template that the set no longer has.
        let most = pods::burst(self.object);
        let (mut is_whole, mut room) = (true, most.min(pods::burst(&self.current.object)));
        for at in self.wanted.clone() {
            let member = self.members.get(&at);
            match member.map(|member| member.pod) {
                None => {
                    room -= 1;
                    let is_free =
                        self.world.get(res::PODS, self.set.namespace(), &self.pod_name(at)).is_none();
                    match self.dying_claim(at) {
                        Some(claim) => {
                            plan.push(self.cannot_create(at, &format!("pvc {claim} is being deleted")))
                        }
                        None if !is_free => plan.push(self.cannot_create(
                            at,
                            "a pod with that name exists but is not owned by this StatefulSet",
                        )),
                        None => {
                            let mut missing = self.missing_claims(at);
                            claims.extend(missing.by_ref().take(most - claims.len()));
                            if missing.next().is_some() {
                                is_whole = false;
                                break;
                            }
                            let create = convert::create(self.world, res::PODS, self.make_pod(at));
                            writes.push(self.reported(create, at, "SuccessfulCreate", "FailedCreate"));
                        }
                    }
                }
                Some(pod) if pod.deleting => {}
                Some(pod) if pod.state.is_over() && pods::is_brand_new(pod.object, now) => plan.again(MOMENT),
                // Its name can be used again only once it is gone.
                Some(pod) if pod.state.is_over() => writes.push(self.delete(at)),
                Some(pod) => {
                    if pod.state.phase == Phase::Pending {
                        claims.extend(self.missing_claims(at).take(most - claims.len()));
                    }
                    if pod.object.header.labels.get(POD_NAME) != Some(&pod.object.header.name) {
                        let labels =
                            json!({"labels": {POD_NAME: self.pod_name(at), POD_INDEX: at.to_string()}});
                        let patch = convert::patch_metadata(self.world, res::PODS, pod.object, labels);
                        writes.push(self.reported(patch, at, "SuccessfulUpdate", "FailedUpdate"));
                    }
                }
            }
            is_whole &= member.is_some_and(Member::is_healthy);
            if room == 0 || (self.ordered && !is_whole) {
                break;
            }
        }
        plan.each(claims);
        plan.each(writes);
        is_whole
    }

    /// Pods beyond the wanted ones go, the highest first. True when there is none.
    fn shrink(&self, plan: &mut Plan) -> bool {
        let condemned: Vec<_> = self.members.iter().filter(|(at, _)| !self.wanted.contains(at)).collect();
        let Some(((at, last), lower)) = condemned.split_last() else { return true };
        if !self.ordered {
            let living = condemned.iter().rev().filter(|(_, member)| !member.pod.deleting);
            plan.each(living.take(BURST).map(|(at, _)| self.delete(**at)));
        } else if !last.pod.deleting && (last.is_healthy() || lower.iter().all(|(_, one)| one.is_healthy())) {
            plan.push(self.delete(**at));
        }
        false
    }

    /// Pods of an old template go from above, while fewer than `maxUnavailable` are missing. Replacing one that is
    /// unavailable anyway costs nothing, so a broken template can be rolled back.
    fn roll(&self, plan: &mut Plan) {
        let replicas = self.wanted.end - self.wanted.start;
        let most = self.set.get("spec.updateStrategy.rollingUpdate.maxUnavailable");
        let most = convert::int_or_percent(most, replicas, false).unwrap_or(1).max(1);
        let healthy = self.members.range(self.wanted.clone()).filter(|(_, one)| one.is_healthy()).count();
        let (mut spare, mut places) = (most - (replicas - healthy as i64), most.min(BURST as i64));
        let mut deletes = Vec::new();
        for at in (self.partition()..self.wanted.end).rev() {
            match self.members.get(&at).filter(|member| member.pod.is_active()) {
                Some(member) if member.is_of(self.update) => places -= i64::from(!member.is_healthy()),
                Some(member) if member.is_healthy() && spare <= 0 => {}
                Some(member) => {
                    spare -= i64::from(member.is_healthy());
                    places -= 1;
                    deletes.push(self.delete(at));
                }
                None => places -= 1,
            }
            if places == 0 {
                break;
            }
        }
        plan.each(deletes);
    }

    fn is_rolling(&self) -> bool {
        self.set.get_str("spec.updateStrategy.type") != Some("OnDelete")
    }
    /// Below this ordinal the old template lives on.
    fn partition(&self) -> i64 {
        self.wanted.start + self.set.get_i64("spec.updateStrategy.rollingUpdate.partition").unwrap_or(0)
    }
    fn pod_name(&self, at: i64) -> String {
        format!("{}-{at}", self.set.name())
    }

    fn delete(&self, at: i64) -> Action {
        let deletion = convert::deletion(self.world, res::PODS, self.members[&at].pod.object);
        self.reported(Action::Delete(deletion), at, "SuccessfulDelete", "FailedDelete")
    }
    fn reported(&self, action: Action, at: i64, done: &'static str, failed: &'static str) -> Action {
        let verb = failed.trim_start_matches("Failed");
        let what = format!("{verb} Pod {} in StatefulSet {}", self.pod_name(at), self.set.name());
        let done = EventText::normal(done, format!("{what} successful"));
        action.reported(&self.about, Some(done), EventText::warning(failed, format!("{what} failed error: ")))
    }
    fn cannot_create(&self, at: i64, why: &str) -> Action {
        let text = format!(
            "Create Pod {} in StatefulSet {} failed error: {why}",
            self.pod_name(at),
            self.set.name()
        );
        Action::Event(self.about.clone(), EventText::warning("FailedCreate", text))
    }

    fn make_pod(&self, at: i64) -> Document {
        let revision = if at < self.partition() { self.current } else { self.update };
        let gvk = &self.world.catalog().get(res::STATEFUL_SETS).gvk;
        let (mut pod, name) =
            (pods::from_template(Some(revision.template()), gvk, self.object), self.pod_name(at));
        pod.set("metadata.name", name.clone());
        let labels = pod.object_mut("metadata.labels");
        labels.insert(HASH.to_owned(), json!(revision.label));
        labels.insert(POD_NAME.to_owned(), json!(name));
        labels.insert(POD_INDEX.to_owned(), json!(at.to_string()));
        pod.set("spec.hostname", name);
        if let Some(service) = self.set.get_str("spec.serviceName").filter(|name| !name.is_empty()) {
            pod.set("spec.subdomain", service);
        }
        let mut volumes: Vec<Value> = self
            .claims_of(at)
            .map(|(name, from)| json!({"name": from["metadata"]["name"], "persistentVolumeClaim": {"claimName": name}}))
            .collect();
        if !volumes.is_empty() {
            let mut own = pod.get_array("spec.volumes").to_vec();
            own.retain(|one| volumes.iter().all(|claimed| claimed["name"] != one["name"]));
            volumes.extend(own);
            pod.set("spec.volumes", volumes);
        }
        pod
    }

    /// As upstream, a pod that is being deleted is still a replica, but of no revision.
    fn status(&self) -> Value {
        let count =
            |is: &dyn Fn(&Member<'_>) -> bool| self.members.values().filter(|one| is(one)).count() as i64;
        let of = |revision: &Revision| count(&|member| !member.pod.deleting && member.is_of(revision));
        let ready = count(&|member| member.pod.state.phase == Phase::Running && member.pod.state.ready);
        let (replicas, updated) = (count(&|_| true), of(self.update));
        let complete =
            self.is_rolling() && [replicas, ready, updated] == [self.wanted.end - self.wanted.start; 3];
        let current = if complete { self.update } else { self.current };
        let mut status = self.set.status().cloned().unwrap_or(json!({}));
        set_count(&mut status, "replicas", replicas, true);
        set_count(&mut status, "readyReplicas", ready, false);
        set_count(&mut status, "availableReplicas", count(&|member| member.available), true);
        set_count(&mut status, "updatedReplicas", updated, false);
        set_count(&mut status, "currentReplicas", of(current), false);
        set_count(&mut status, "observedGeneration", self.set.generation(), false);
        set_count(
            &mut status,
            "collisionCount",
            self.set.get_i64("status.collisionCount").unwrap_or(0),
            true,
        );
        status["currentRevision"] = json!(current.name);
        status["updateRevision"] = json!(self.update.name);
        status
    }
}

#[cfg(test)]
mod tests;
