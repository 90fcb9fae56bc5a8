//! Makes the ResourceClaims that pods ask for by template, and gives back what finished pods held.
//!
//! A key is a pod (make its claims, name them in its status, reserve them if it came to its node without a
//! scheduler) or a claim (strike pods that are done from `reservedFor`, deallocate, lift the finalizer, delete).
//! Every write to a claim names its version: the scheduler may be handing it to the next pod.
//!
//! Source: <https://kubernetes.io/docs/concepts/scheduling-eviction/dynamic-resource-allocation/>.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use api_machinery::{Document, Object};
use api_reconcile::{Action, EventText, PatchKind, Plan};
use serde_json::{Value, json};

use super::list;
use crate::catalog::{ResourceId, res};
use crate::controller::{Change, ChangeKind, Controller, Key, News, Now};
use crate::convert;
use crate::world::World;

/// Set by the scheduler: the allocation is its own, and ends with the last reservation.
const FINALIZER: &str = "resource.kubernetes.io/delete-protection";
/// Which entry of its pod a claim was made for.
const ENTRY: &str = "resource.kubernetes.io/pod-claim-name";
const NOT_CREATED: &str = "FailedResourceClaimCreation";
/// What the API allows in `status.reservedFor`.
const USERS_PER_CLAIM: usize = 256;
/// Claims made for one pod in one round: each is a copy of a template that may have a megabyte.
const CREATES_PER_ROUND: usize = 16;
/// Until the next look at a pod that the API has and the watch has not shown.
const WATCH_LAG: Duration = Duration::from_secs(1);

#[derive(Default)]
pub struct ResourceClaims {
    /// Claims and templates with the names of the pods that refer to them.
    users: BTreeSet<(Key, Arc<str>)>,
    /// By claim: whether the API has the pod with this uid. For one round.
    verified: BTreeMap<Key, BTreeMap<String, bool>>,
    /// Claims whose last change took their allocation. Any other with the finalizer alone is about to get one.
    deallocated: BTreeSet<Key>,
}

impl Controller for ResourceClaims {
    fn name(&self) -> &'static str {
        "resource-claim-controller"
    }
    fn source(&self) -> &'static str {
        "resource_claim"
    }
    fn resources(&self) -> &'static [ResourceId] {
        &[res::PODS, res::RESOURCE_CLAIMS, res::CLAIM_TEMPLATES]
    }

    fn concerns(&mut self, _world: &World, change: &Change<'_>, _now: Now, wake: &mut dyn FnMut(Key)) {
        let is_there = change.kind != ChangeKind::Gone;
        if change.of == res::PODS {
            let before = change.old.map(|old| (old, false));
            for (pod, is_there) in before.into_iter().chain([(change.object, is_there)]) {
                self.follow(pod, is_there, wake);
            }
            return;
        }
        let key = Key::of(change.of, change.object);
        let users = self.users.range((key.clone(), Arc::from(""))..).take_while(|(used, _)| *used == key);
        let owner = change.object.controller().filter(|owner| owner.kind == "Pod");
        for pod in users.map(|(_, pod)| &**pod).chain(owner.map(|owner| owner.name.as_str())) {
            wake(Key::new(res::PODS, &key.namespace, pod));
        }
        if change.of == res::RESOURCE_CLAIMS {
            if is_there && change.old.is_some_and(|old| is_allocated(old)) && !is_allocated(change.object) {
                self.deallocated.insert(key.clone());
            } else {
                self.deallocated.remove(&key);
            }
            wake(key);
        }
    }

    fn plan(&mut self, world: &World, key: &Key, _now: Now) -> Plan {
        let verified = self.verified.remove(key).unwrap_or_default();
        match world.at(key) {
            None => Plan::nothing(),
            Some(pod) if key.of == res::PODS => plan_pod(world, key, pod),
            Some(claim) => plan_claim(world, key, claim, &verified, self.deallocated.contains(key)),
        }
    }

    fn learn(&mut self, key: &Key, news: &News) {
        if let News::Verified { uid, exists, .. } = news {
            self.verified.entry(key.clone()).or_default().insert(uid.clone(), *exists);
        }
    }
}

impl ResourceClaims {
    fn follow(&mut self, pod: &Object, is_there: bool, wake: &mut dyn FnMut(Key)) {
        for Entry { claim, template, .. } in entries(pod) {
            let key = Key::of(res::PODS, pod);
            let claim = claim.map(|name| Key::new(res::RESOURCE_CLAIMS, &key.namespace, &name));
            let template = template.map(|name| Key::new(res::CLAIM_TEMPLATES, &key.namespace, &name));
            for used in claim.clone().into_iter().chain(template) {
                match is_there {
                    true => self.users.insert((used, key.name.clone())),
                    false => self.users.remove(&(used, key.name.clone())),
                };
            }
            claim.into_iter().chain([key]).for_each(&mut *wake);
        }
    }
}

/// One of a pod's `spec.resourceClaims`.
struct Entry {
    name: String,
    /// As named by the spec, or by the status once it is made.
    claim: Option<String>,
    template: Option<String>,
}

/// The names of a pod's claims.
pub(super) fn used_by(pod: &Object) -> impl Iterator<Item = String> {
    entries(pod).into_iter().filter_map(|entry| entry.claim)
}

fn entries(pod: &Object) -> Vec<Entry> {
    // Asked of every pod at every change, and hardly any has claims.
    if memchr::memmem::find(pod.body(), b"\"resourceClaims\"").is_none() {
        return Vec::new();
    }
    let text = |value: &Value| value.as_str().map(str::to_owned);
    let made = list(pod, "status.resourceClaimStatuses");
    let made: BTreeMap<_, _> = made.iter().map(|one| (one["name"].as_str(), one)).collect();
    let entry = |one: &Value| {
        let claim = match (text(&one["resourceClaimName"]), made.get(&one["name"].as_str())) {
            // A status without a name says that no claim is needed.
            (None, Some(made)) => Some(text(&made["resourceClaimName"])?),
            (named, _) => named,
        };
        Some(Entry { name: text(&one["name"])?, claim, template: text(&one["resourceClaimTemplateName"]) })
    };
    list(pod, "spec.resourceClaims").iter().filter_map(entry).collect()
}

fn plan_pod(world: &World, key: &Key, pod: &Object) -> Plan {
    let mut plan = Plan::nothing();
    if world.is_deleting(pod) || is_done(world, pod) {
        return plan;
    }
    let about = convert::regarding(&world.catalog().get(res::PODS).gvk, pod);
    let own = world.controlled_by(res::RESOURCE_CLAIMS, &key.namespace, &pod.header.uid).into_iter();
    let entries = entries(pod);
    // Should a webhook take the annotation off, no claim would be known again and more be made without end.
    let most = (2 * entries.len()).saturating_sub(own.len()).min(CREATES_PER_ROUND);
    let own: BTreeMap<String, &str> =
        own.filter_map(|claim| Some((entry_of(claim)?, &*claim.header.name))).collect();
    let (mut statuses, mut creates, mut usable) = (Vec::new(), Vec::new(), BTreeMap::new());
    for Entry { name, claim, template } in entries {
        let claim = claim.and_then(|name| world.get(res::RESOURCE_CLAIMS, &key.namespace, &name));
        // Somebody else's claim under the name of its own is none.
        let claim = claim.filter(|claim| template.is_none() || is_controlled(claim, pod));
        let failed = |why: &str| EventText::warning(NOT_CREATED, format!("PodResourceClaim {name}: {why}"));
        match (claim, template, own.get(&name)) {
            (Some(claim), ..) => drop(usable.insert(&claim.header.name, claim)),
            (None, Some(_), Some(made)) => statuses.push(json!({"name": name, "resourceClaimName": made})),
            (None, Some(template), None) if creates.len() < most => {
                creates.push(match world.get(res::CLAIM_TEMPLATES, &key.namespace, &template) {
                    Some(template) => {
                        create(world, pod, &name, template).reported(&about, None, failed("create ResourceClaim: "))
                    }
                    None => {
                        let why = format!(
                            "resource claim template {template:?}: resourceclaimtemplate.resource.k8s.io {template:?} not found"
                        );
                        Action::Event(about.clone(), failed(&why))
                    }
                });
            }
            (None, ..) => {}
        }
    }
    if !statuses.is_empty() {
        let mut all = list(pod, "status.resourceClaimStatuses");
        let renewed: BTreeSet<_> = statuses.iter().map(|one| one["name"].as_str()).collect();
        all.retain(|one| !renewed.contains(&one["name"].as_str()));
        all.extend(statuses);
        plan.push(patch(world, res::PODS, pod, json!({"status": {"resourceClaimStatuses": all}})));
    }
    plan.actions.extend(creates);
    if world.node_of(pod).is_some() {
        plan.actions.extend(usable.values().filter_map(|claim| reserve(world, pod, claim)));
    }
    plan
}

fn create(world: &World, pod: &Object, entry: &str, template: &Object) -> Action {
    let resource = world.catalog().get(res::RESOURCE_CLAIMS);
    let mut template = template.field("spec").unwrap_or_default();
    let mut claim = Document::default();
    claim.set("apiVersion", resource.gvk.api_version());
    claim.set("kind", "ResourceClaim");
    claim.set("spec", template["spec"].take());
    for part in ["labels", "annotations"] {
        if let Some(given) = template["metadata"].get(part) {
            claim.metadata_mut().insert(part.to_owned(), given.clone());
        }
    }
    claim.object_mut("metadata.annotations").insert(ENTRY.to_owned(), json!(entry));
    claim.set("metadata.generateName", prefix(&pod.header.name, entry));
    let owner = convert::controller_reference(&world.catalog().get(res::PODS).gvk, pod);
    claim.set("metadata.ownerReferences", json!([owner]));
    let namespace = pod.header.namespace.as_deref().map(str::to_owned);
    Action::Create { of: resource.gvr.clone(), namespace, object: claim }
}

/// The API keeps 58 characters of it: long names are cut in proportion, so that something of both is left.
fn prefix(pod: &str, entry: &str) -> String {
    const ROOM: usize = 56;
    let kept = pod.len() * ROOM / (pod.len() + entry.len()).max(ROOM);
    let pod = pod.get(..kept.max(1)).unwrap_or(pod).trim_end_matches('.');
    format!("{pod}-{entry:.rest$}-", rest = ROOM.saturating_sub(pod.len()))
}

/// A kubelet starts no pod that its claims are not reserved for.
fn reserve(world: &World, pod: &Object, claim: &Object) -> Option<Action> {
    let (mut users, uid) = (list(claim, "status.reservedFor"), pod.header.uid.to_string());
    let is_open = is_allocated(claim) && !world.is_deleting(claim) && users.len() < USERS_PER_CLAIM;
    if !is_open || users.iter().any(|user| user["uid"] == uid) {
        return None;
    }
    users.push(json!({"resource": "pods", "name": pod.header.name, "uid": uid}));
    Some(patch(world, res::RESOURCE_CLAIMS, claim, json!({"status": {"reservedFor": users}})))
}

fn plan_claim(
    world: &World,
    key: &Key,
    claim: &Object,
    verified: &BTreeMap<String, bool>,
    was_deallocated: bool,
) -> Plan {
    let known = |name: &str, uid: &str| {
        world.get(res::PODS, &key.namespace, name).filter(|pod| pod.header.uid.to_string() == uid)
    };
    let (mut plan, users) = (Plan::nothing(), list(claim, "status.reservedFor"));
    let (mut staying, mut questions, mut is_sure) = (Vec::new(), Vec::new(), true);
    for user in &users {
        let [group, resource, name, uid] =
            ["apiGroup", "resource", "name", "uid"].map(|part| user[part].as_str().unwrap_or_default());
        let stays = match known(name, uid) {
            _ if (group, resource) != ("", "pods") => true,
            Some(pod) => !is_done(world, pod),
            // The watch of pods may be behind that of claims: only the API can say that a pod is gone.
            None => {
                let (of, namespace) =
                    (world.catalog().get(res::PODS).gvr.clone(), Some(key.namespace.to_string()));
                questions.push(Action::Verify { of, namespace, name: name.to_owned(), uid: uid.to_owned() });
                is_sure &= verified.contains_key(uid);
                let exists = verified.get(uid) == Some(&true);
                if exists {
                    plan.again(WATCH_LAG);
                }
                exists
            }
        };
        staying.extend(stays.then_some(user));
    }
    if !is_sure {
        return Plan::of(questions);
    }
    let others: Vec<&str> =
        claim.header.finalizers.iter().map(|one| &**one).filter(|one| *one != FINALIZER).collect();
    let is_ours_to_free = staying.is_empty() && others.len() < claim.header.finalizers.len();
    let (some_left, is_deleting) = (staying.len() < users.len(), world.is_deleting(claim));
    let write = |change: Value| patch(world, res::RESOURCE_CLAIMS, claim, change);
    if is_ours_to_free && is_allocated(claim) && (some_left || is_deleting) {
        plan.push(write(json!({"status": {"reservedFor": null, "allocation": null, "devices": null}})));
    } else if some_left {
        plan.push(write(json!({"status": {"reservedFor": staying}})));
    } else if is_ours_to_free && (was_deallocated || is_deleting) {
        plan.push(write(json!({"metadata": {"finalizers": others}})));
    } else if staying.is_empty() && !is_deleting && entry_of(claim).is_some() {
        // That of a pod that is gone is the garbage collector's.
        let owner = claim.controller().and_then(|owner| known(&owner.name, &owner.uid));
        if owner.is_some_and(|pod| is_done(world, pod)) {
            plan.push(Action::Delete(convert::deletion(world, res::RESOURCE_CLAIMS, claim)));
        }
    }
    plan
}

/// None of its containers runs, or ever will. Only the stored pod counts: one that somebody here has just asked
/// to be deleted may have been bound a moment before.
fn is_done(world: &World, pod: &Object) -> bool {
    pod.field("status.phase").is_some_and(|phase| phase == "Succeeded" || phase == "Failed")
        || (pod.header.deleting_since.is_some() && world.node_of(pod).is_none())
}
fn is_allocated(claim: &Object) -> bool {
    claim.field("status.allocation").is_some_and(|allocation| allocation.is_object())
}
fn is_controlled(claim: &Object, pod: &Object) -> bool {
    claim.controller().is_some_and(|owner| owner.uid == pod.header.uid.to_string())
}
fn entry_of(claim: &Object) -> Option<String> {
    claim.field("metadata.annotations")?[ENTRY].as_str().map(str::to_owned)
}

/// Of this very version; to the status, if that is what it changes.
fn patch(world: &World, of: ResourceId, object: &Object, mut patch: Value) -> Action {
    patch["metadata"]["resourceVersion"] = json!(object.header.revision.to_string());
    Action::Patch {
        of: world.catalog().get(of).gvr.clone(),
        subresource: patch.get("status").map(|_| "status"),
        namespace: object.header.namespace.as_deref().map(str::to_owned),
        name: object.header.name.to_string(),
        kind: PatchKind::Merge,
        patch,
    }
}
