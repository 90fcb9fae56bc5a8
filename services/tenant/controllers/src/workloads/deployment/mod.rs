//! Deployments.
//!
//! [`Deployments::plan`] is one round: find the ReplicaSet that has the template, make it if there is none,
//! move replicas towards it, say how far it is. A round does one kind of write and is followed by another,
//! since its own writes wake it. The arithmetic is in `rollout`, what is read of a ReplicaSet in `sets`, what
//! is reported in `status`.

mod rollback;
mod rollout;
mod sets;
mod status;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use api_machinery::{Document, Object, Status};
use api_reconcile::{Action, EventText, Plan, Regarding};
use serde_json::{Value, json};

use crate::catalog::{ResourceId, res};
use crate::controller::{Change, ChangeKind, Controller, Key, Now};
use crate::convert;
use crate::runner::is_refusal;
use crate::world::World;

use super::pods::{MOMENT, is_brand_new};
use super::{hash, owners};
use rollout::{Limits, Size};
use sets::{HASH_LABEL, REVISION, Set};

#[derive(Default)]
pub struct Deployments {
    /// Why the ReplicaSet could not be made, for the condition Progressing.
    failures: HashMap<Key, String>,
}

const RESOURCES: &[ResourceId] = &[res::DEPLOYMENTS, res::REPLICA_SETS, res::PODS];

impl Controller for Deployments {
    fn name(&self) -> &'static str {
        "deployment-controller"
    }
    fn resources(&self) -> &'static [ResourceId] {
        RESOURCES
    }

    fn concerns(&mut self, world: &World, change: &Change<'_>, _now: Now, wake: &mut dyn FnMut(Key)) {
        match change.of {
            res::DEPLOYMENTS | res::REPLICA_SETS => owners::wake(world, change, res::DEPLOYMENTS, wake),
            // Only a Recreate rollout waits for pods to be gone.
            res::PODS if change.kind == ChangeKind::Gone || world.state(change.object).is_over() => {
                let namespace = change.object.header.namespace.as_deref().unwrap_or_default();
                let set = change.object.controller().and_then(|owner| world.owner(namespace, owner));
                if let Some(owner) = set.and_then(|set| set.controller())
                    && owner.kind == "Deployment"
                {
                    wake(Key::new(res::DEPLOYMENTS, namespace, &owner.name));
                }
            }
            _ => {}
        }
    }

    fn plan(&mut self, world: &World, key: &Key, now: Now) -> Plan {
        let Some((object, document)) = convert::open(world, key) else {
            self.failures.remove(key);
            return Plan::nothing();
        };
        let mut sets: Vec<Set> =
            match owners::claim(world, (key.of, object), res::REPLICA_SETS, |_| true, now) {
                Ok(claimed) => claimed.into_iter().filter_map(|set| Set::read(world, set)).collect(),
                Err(first) => return first,
            };
        sets.sort_by_key(|set| set.created);
        let template = document.get("spec.template").unwrap_or(&Value::Null);
        let new = sets.iter().position(|set| set.has_template(template));
        let failure = self.failures.get(key).cloned();
        let mut round = Round { world, object, document, sets, new, now, plan: Plan::nothing(), failure };
        round.run();
        if round.new_set().is_some() {
            self.failures.remove(key);
        }
        round.plan
    }

    fn failed(&mut self, key: &Key, status: &Status) {
        if is_refusal(status) {
            self.failures.entry(key.clone()).or_insert_with(|| status.message.clone());
        }
    }
}

struct Round<'a> {
    world: &'a World,
    object: &'a Arc<Object>,
    document: Document,
    /// Oldest first.
    sets: Vec<Set>,
    /// Which of them has the template.
    new: Option<usize>,
    now: Now,
    plan: Plan,
    failure: Option<String>,
}

impl Round<'_> {
    fn run(&mut self) {
        if self.world.is_deleting(self.object) {
            self.report(false);
            return;
        }
        if self.mark_paused() {
            return;
        }
        if !self.is_paused() && self.roll_back() {
            return;
        }
        if self.keep_revision() {
            return;
        }
        if self.is_paused() || self.is_scaling() {
            self.scale();
            if self.is_paused() && self.plan.is_nothing() {
                self.clean_up();
            }
            self.report(false);
            return;
        }
        // The limits are about pods, and a set's counts say nothing of those until it has seen its last change.
        if !self.sets.iter().all(Set::is_observed) {
            if self.new.is_some() {
                self.report(true);
            }
            return;
        }
        if self.document.get_str("spec.strategy.type") == Some("Recreate") {
            self.recreate();
        } else {
            self.roll();
        }
    }

    fn roll(&mut self) {
        if self.make_new_set() {
            return;
        }
        let (new, old) = self.sizes();
        let Some(new) = new else { return };
        let limits = self.limits();
        let mut moved = Vec::new();
        let wanted = rollout::new_size(&limits, &new, &old);
        if wanted != new.replicas {
            moved.push((new.name.clone(), wanted));
        } else {
            moved = rollout::shrink_old(&limits, &new, &old);
        }
        self.resize(moved);
        self.finish();
    }

    fn recreate(&mut self) {
        let old: Vec<(String, i64)> =
            self.old_sets().filter(|set| set.replicas > 0).map(|set| (set.name.clone(), 0)).collect();
        if !old.is_empty() {
            self.resize(old);
            self.report(true);
            return;
        }
        if self.old_pods_run() {
            self.report(true);
            return;
        }
        if self.make_new_set() {
            return;
        }
        let wanted = self.replicas();
        if let Some(new) = self.new_set()
            && new.replicas != wanted
        {
            let moved = vec![(new.name.clone(), wanted)];
            self.resize(moved);
        }
        self.finish();
    }

    fn finish(&mut self) {
        if status::is_complete(&self.document, &self.counts()) {
            self.clean_up();
        }
        self.report(true);
    }

    // ---- reading ----

    fn replicas(&self) -> i64 {
        self.document.get_i64("spec.replicas").unwrap_or(1)
    }
    fn is_paused(&self) -> bool {
        self.document.get("spec.paused") == Some(&Value::Bool(true))
    }
    fn template(&self) -> Value {
        self.document.get("spec.template").cloned().unwrap_or(json!({}))
    }
    fn new_set(&self) -> Option<&Set> {
        self.sets.get(self.new?)
    }
    fn old_sets(&self) -> impl Iterator<Item = &Set> {
        let new = self.new_set().map(|set| set.name.clone());
        self.sets.iter().filter(move |set| Some(&set.name) != new.as_ref())
    }
    fn sizes(&self) -> (Option<Size>, Vec<Size>) {
        (self.new_set().map(Set::size), self.old_sets().map(Set::size).collect())
    }
    fn limits(&self) -> Limits {
        Limits::of(&self.document)
    }
    fn counts(&self) -> status::Counts {
        status::Counts::of(&self.sets, self.new_set())
    }
    /// Somebody changed `replicas` since the sets were sized.
    fn is_scaling(&self) -> bool {
        let wanted = self.replicas();
        let mut active = self.sets.iter().filter(|set| set.replicas > 0);
        active.any(|set| set.desired().is_some_and(|desired| desired != wanted))
    }
    fn old_pods_run(&self) -> bool {
        self.old_sets().any(|set| {
            let pods = self.world.controlled_by(res::PODS, self.document.namespace(), &set.uid);
            pods.into_iter().any(|pod| !self.world.state(pod).is_over())
        })
    }

    // ---- writing ----

    /// Paused and resumed deployments say so, so that no deadline runs while nothing may move.
    fn mark_paused(&mut self) -> bool {
        if !status::has_deadline(&self.document) {
            return false;
        }
        let known = convert::condition(self.document.get_array("status.conditions"), "Progressing");
        let reason = known.and_then(|known| known["reason"].as_str()).unwrap_or_default();
        if reason == "ProgressDeadlineExceeded" {
            return false;
        }
        let (reason, message) = match (self.is_paused(), reason) {
            (true, "DeploymentPaused") | (false, "") => return false,
            (true, _) => ("DeploymentPaused", "Deployment is paused"),
            (false, "DeploymentPaused") => ("DeploymentResumed", "Deployment is resumed"),
            (false, _) => return false,
        };
        self.progress("Unknown", reason, message);
        self.write_status();
        true
    }

    /// Revision annotations of the current ReplicaSet and, after it, the deployment. True when a write is
    /// needed first.
    fn keep_revision(&mut self) -> bool {
        let last = self.old_sets().map(Set::revision).max().unwrap_or(0);
        let min_ready = self.document.get_i64("spec.minReadySeconds").unwrap_or(0);
        let Some(new) = self.new_set() else { return false };
        let mut written = new.document.clone();
        let mut changed = sets::annotate(&self.document, &mut written, last + 1, true);
        if written.get_i64("spec.minReadySeconds").unwrap_or(0) != min_ready {
            written.set("spec.minReadySeconds", min_ready);
            changed = true;
        }
        if changed {
            self.update_set(written);
            return true;
        }
        let revision = new.revision();
        let found = format!("Found new replica set {:?}", new.name);
        let is_unsaid =
            convert::condition(self.document.get_array("status.conditions"), "Progressing").is_none();
        let changed =
            self.note_revision(revision) | (is_unsaid && self.progress("True", "FoundNewReplicaSet", &found));
        if changed {
            self.write_status();
        }
        changed
    }

    /// Written with the status: a change of annotations that comes the other way is a new generation.
    fn note_revision(&mut self, revision: i64) -> bool {
        let revision = revision.to_string();
        let changed = self.document.annotation(REVISION) != Some(&revision);
        if changed {
            self.document.object_mut("metadata.annotations").insert(REVISION.to_owned(), json!(revision));
        }
        changed
    }

    /// True when the ReplicaSet is only being made now.
    fn make_new_set(&mut self) -> bool {
        if self.new_set().is_some() {
            return false;
        }
        let collisions = self.document.get_i64("status.collisionCount");
        let mut template = self.template();
        let hash = hash::template(&template, collisions);
        let name = format!("{:.room$}-{hash}", self.document.name(), room = 252 - hash.len());
        // Its name is taken by a ReplicaSet with another template or owner: hash again.
        if let Some(taken) = self.world.get(res::REPLICA_SETS, self.document.namespace(), &name) {
            // A webhook may be rewriting each one we make.
            if is_brand_new(taken, self.now) {
                self.plan.again(MOMENT);
            } else {
                self.document.set("status.collisionCount", collisions.unwrap_or(0) + 1);
                self.write_status();
            }
            return true;
        }
        let refused = EventText::warning(
            "ReplicaSetCreateError",
            format!("Failed to create new replica set {name:?}: "),
        );
        if let Some(why) = self.failure.take()
            && self.progress("False", refused.reason, &format!("{}{why}", refused.message))
        {
            self.write_status();
            return true;
        }
        let last = self.sets.iter().map(Set::revision).max().unwrap_or(0);
        let (_, old) = self.sizes();
        let limits = self.limits();
        let fresh = Size { name: name.clone(), ..Size::default() };
        let replicas = if self.document.get_str("spec.strategy.type") == Some("Recreate") {
            self.replicas()
        } else {
            rollout::new_size(&limits, &fresh, &old)
        };
        set_label(&mut template, &["metadata", "labels"], &hash);
        let labels = template["metadata"]["labels"].clone();
        let mut selector = self.document.get("spec.selector").cloned().unwrap_or(json!({}));
        set_label(&mut selector, &["matchLabels"], &hash);
        let gvk = &self.world.catalog().get(res::DEPLOYMENTS).gvk;
        let value = json!({
            "apiVersion": "apps/v1", "kind": "ReplicaSet",
            "metadata": {
                "name": name, "namespace": self.document.namespace(), "labels": labels,
                "ownerReferences": [convert::controller_reference(gvk, self.object)],
            },
            "spec": {
                "replicas": replicas, "selector": selector, "template": template,
                "minReadySeconds": self.document.get_i64("spec.minReadySeconds").unwrap_or(0),
            },
        });
        let Some(mut set) = Document::from_value(value) else { return true };
        if let Some(warning) = owners::refuse_stray(self.world, (res::DEPLOYMENTS, self.object), &set) {
            self.plan.push(warning);
            return true;
        }
        sets::annotate(&self.document, &mut set, last + 1, false);
        sets::note_size(&mut set, self.replicas(), limits.most());
        self.plan.push(convert::create(self.world, res::REPLICA_SETS, set).reported(
            &self.about(),
            None,
            refused,
        ));
        if replicas > 0 {
            self.say_scaled(&name, 0, replicas);
        }
        let created = format!("Created new replica set {name:?}");
        if self.note_revision(last + 1) | self.progress("True", "NewReplicaSetCreated", &created) {
            self.write_status();
        }
        true
    }

    /// Paused or rescaled: what is there grows or shrinks in proportion.
    fn scale(&mut self) {
        let (new, old) = self.sizes();
        let rolling = self.document.get_str("spec.strategy.type") != Some("Recreate");
        let moved = rollout::proportional(&self.limits(), rolling, new.as_ref(), &old);
        self.resize_all(moved, true);
    }
    fn resize(&mut self, moved: Vec<(String, i64)>) {
        self.resize_all(moved, false);
    }

    /// `notes`: sets that keep their size note the new total all the same.
    fn resize_all(&mut self, moved: Vec<(String, i64)>, notes: bool) {
        let (wanted, most) = (self.replicas(), self.limits().most());
        let mut sizes: HashMap<String, i64> = moved.into_iter().collect();
        let mut writes = Vec::new();
        for set in &self.sets {
            let size = sizes.remove(&set.name).unwrap_or(set.replicas);
            let mut written = set.document.clone();
            let noted = (notes || size != set.replicas) && sets::note_size(&mut written, wanted, most);
            if size != set.replicas || (noted && (set.replicas > 0 || size > 0)) {
                written.set("spec.replicas", size);
                writes.push((written, set.name.clone(), set.replicas, size));
            }
        }
        for (written, name, from, to) in writes {
            self.update_set(written);
            if from != to {
                self.say_scaled(&name, from, to);
            }
        }
    }

    fn update_set(&mut self, set: Document) {
        let of = self.world.catalog().get(res::REPLICA_SETS).gvr.clone();
        self.plan.push(Action::Update { of, subresource: None, object: set });
    }

    fn say_scaled(&mut self, name: &str, from: i64, to: i64) {
        let direction = if to > from { "up" } else { "down" };
        let message = format!("Scaled {direction} replica set {name} from {from} to {to}");
        self.plan.push(Action::Event(self.about(), EventText::normal("ScalingReplicaSet", message)));
    }

    /// Old ReplicaSets beyond the history limit go.
    fn clean_up(&mut self) {
        let Some(limit) = self.document.get_i64("spec.revisionHistoryLimit") else { return };
        let mut old: Vec<&Set> = self.old_sets().filter(|set| !set.is_deleting).collect();
        let surplus = old.len().saturating_sub(usize::try_from(limit).unwrap_or(usize::MAX));
        old.sort_by_key(|set| set.revision());
        let goners: Vec<_> = old[..surplus]
            .iter()
            .filter(|set| set.replicas == 0 && set.status_replicas == 0 && set.is_observed())
            .filter_map(|set| self.world.get(res::REPLICA_SETS, self.document.namespace(), &set.name))
            .map(|set| convert::deletion(self.world, res::REPLICA_SETS, set))
            .collect();
        self.plan.actions.extend(goners.into_iter().map(Action::Delete));
    }

    /// Status; with `progress`, the deadline too.
    fn report(&mut self, progress: bool) {
        let counts = self.counts();
        let new = self.new_set().map(|set| set.name.clone());
        let (status, again) =
            status::report(&self.document, &counts, new.as_deref(), progress, self.now.wall);
        if let Some(seconds) = again {
            self.plan.again(Duration::from_secs(seconds));
        }
        if self.document.get("status") != Some(&status) {
            self.document.set("status", status);
            self.write_status();
        }
    }

    /// Sets the condition Progressing, which only a deployment with a deadline has. True when that is news.
    fn progress(&mut self, state: &str, reason: &str, message: &str) -> bool {
        let mut conditions = self.document.get_array("status.conditions").to_vec();
        let changed = status::has_deadline(&self.document)
            && convert::set_condition(
                &mut conditions,
                "Progressing",
                state,
                reason,
                message,
                self.now.wall,
                true,
            );
        if changed {
            self.document.set("status.conditions", conditions);
        }
        changed
    }

    fn about(&self) -> Regarding {
        convert::regarding(&self.world.catalog().get(res::DEPLOYMENTS).gvk, self.object)
    }

    fn write_status(&mut self) {
        let of = self.world.catalog().get(res::DEPLOYMENTS).gvr.clone();
        self.plan.push(Action::Update { of, subresource: Some("status"), object: self.document.clone() });
    }
}

fn set_label(value: &mut Value, path: &[&str], hash: &str) {
    let mut at = value;
    for part in path {
        if !at[*part].is_object() {
            at[*part] = json!({});
        }
        at = &mut at[*part];
    }
    at[HASH_LABEL] = json!(hash);
}

#[cfg(test)]
mod tests;
