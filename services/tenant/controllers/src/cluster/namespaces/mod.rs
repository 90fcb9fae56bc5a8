//! Deletes what is in a namespace that is being deleted, and then lets go of it.
//!
//! Pods first: nothing else is touched while one is left, so that what a pod's end needs is still there.
//! What is in a namespace is asked of the API each time, never taken from memory: a namespace must not go
//! while anything is left in it. That goes for aggregated APIs too: while one does not say what it has, no
//! namespace is known to be empty.
//!
//! Facts: upstream's `pkg/controller/namespace/deletion`.

use std::collections::HashMap;
use std::time::Duration;

use api_machinery::{Document, Gvr};
use api_reconcile::{Action, Plan};
use base_clock::Timestamp;
use serde_json::{Value, json};
use tenant_client::{Elsewhere, ServedElsewhere};

use crate::catalog::{ResourceId, res};
use crate::controller::{Change, ChangeKind, Controller, Key, News, Now};
use crate::convert;
use crate::world::World;

const FINALIZER: &str = "kubernetes";
/// How long to wait for what takes its time, if nothing tells before.
const ASK_AGAIN: Duration = Duration::from_secs(5);

#[derive(Default)]
pub struct Namespaces {
    /// What the API said about the content of each, since it was last asked.
    heard: HashMap<Key, Heard>,
}

#[derive(Default)]
struct Heard {
    elsewhere: Elsewhere,
    purged: Vec<Purged>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Purged {
    resource: String,
    left: usize,
    finalizers: Vec<String>,
    error: Option<String>,
}

impl Controller for Namespaces {
    fn name(&self) -> &'static str {
        "namespace-controller"
    }
    fn resources(&self) -> &'static [ResourceId] {
        &[res::NAMESPACES, res::PODS]
    }

    fn concerns(&mut self, world: &World, change: &Change<'_>, _now: Now, wake: &mut dyn FnMut(Key)) {
        if change.of == res::NAMESPACES {
            if change.object.header.deleting_since.is_some() || change.kind == ChangeKind::Gone {
                wake(Key::of(res::NAMESPACES, change.object));
            }
        } else if change.kind == ChangeKind::Gone {
            let namespace = change.object.header.namespace.as_deref().unwrap_or_default();
            if world.get(res::NAMESPACES, "", namespace).is_some_and(|one| world.is_deleting(one))
                && world.within(res::PODS, namespace).next().is_none()
            {
                wake(Key::new(res::NAMESPACES, "", namespace));
            }
        }
    }

    fn plan(&mut self, world: &World, key: &Key, now: Now) -> Plan {
        let heard = self.heard.remove(key).unwrap_or_default();
        let Some(object) = world.at(key) else { return Plan::nothing() };
        let resource = world.catalog().get(res::NAMESPACES);
        let Some(mut document) = convert::document(resource, object) else { return Plan::nothing() };
        if object.header.deleting_since.is_none() {
            return Plan::nothing();
        }
        let finalizers = document.get_array("spec.finalizers").to_vec();
        if !finalizers.iter().any(|one| one == FINALIZER) {
            return Plan::nothing();
        }
        let pods = world.catalog().get(res::PODS).gvr.group_resource();
        let settled = |purged: &Purged| purged.left == 0 && purged.error.is_none();
        if heard.purged.is_empty() {
            return Plan::of(vec![Action::Discover, purge(world, res::PODS, key)]);
        }
        if heard.purged.iter().all(settled) && heard.purged.iter().all(|purged| purged.resource == pods) {
            let own = world.catalog().ids().filter(|id| {
                let resource = world.catalog().get(*id);
                *id != res::PODS && resource.namespaced && resource.collectable && !resource.is_elsewhere()
            });
            let mut plan = Plan::of(own.map(|id| purge(world, id, key)).collect());
            // Not in the catalog, since nobody watches them.
            plan.push(Action::Purge { of: Gvr::core("events"), namespace: key.name.to_string() });
            let deletable =
                |one: &&ServedElsewhere| one.namespaced && one.verbs.iter().any(|verb| verb == "delete");
            for one in heard.elsewhere.served.iter().filter(deletable) {
                plan.push(Action::Purge { of: one.gvr.clone(), namespace: key.name.to_string() });
            }
            self.heard.insert(key.clone(), Heard { purged: Vec::new(), ..heard });
            return plan;
        }
        let mut plan = Plan::nothing();
        let mut reported = document.clone();
        let news = report(&mut reported, &heard, now.wall);
        let status =
            Action::Update { of: resource.gvr.clone(), subresource: Some("status"), object: reported };
        if heard.purged.iter().all(settled) && heard.elsewhere.silent.is_empty() {
            let kept: Vec<Value> = finalizers.into_iter().filter(|one| one != FINALIZER).collect();
            // Whoever else holds it will want to know that this is not the reason.
            if !kept.is_empty() && news {
                plan.push(status);
                return plan;
            }
            document.set("spec.finalizers", kept);
            plan.push(Action::Update {
                of: resource.gvr.clone(),
                subresource: Some("finalize"),
                object: document,
            });
            return plan;
        }
        plan.again(ASK_AGAIN);
        if news {
            plan.push(status);
        }
        plan
    }

    fn learn(&mut self, key: &Key, news: &News) {
        match news {
            News::Discovered(elsewhere) => {
                self.heard.entry(key.clone()).or_default().elsewhere = elsewhere.clone();
            }
            News::Purged { resource, left, finalizers, error } => {
                self.heard.entry(key.clone()).or_default().purged.push(Purged {
                    resource: resource.clone(),
                    left: *left,
                    finalizers: finalizers.clone(),
                    error: error.clone(),
                });
            }
            _ => {}
        }
    }

    fn workers(&self) -> usize {
        // Test suites delete hundreds at once; each mostly waits.
        10
    }
}

fn purge(world: &World, of: ResourceId, key: &Key) -> Action {
    Action::Purge { of: world.catalog().get(of).gvr.clone(), namespace: key.name.to_string() }
}

/// The conditions that say what a deletion waits for. True when they are news.
fn report(document: &mut Document, heard: &Heard, now: Timestamp) -> bool {
    let mut conditions = document.get_array("status.conditions").to_vec();
    let Heard { elsewhere, purged } = heard;
    let mut errors: Vec<&str> = purged.iter().filter_map(|one| one.error.as_deref()).collect();
    errors.sort_unstable();
    let left = purged.iter().filter(|one| one.left > 0);
    let mut left: Vec<String> = left
        .map(|one| {
            // `<resource>.<group>`, whose group may be empty.
            let dot = if one.resource.contains('.') { "" } else { "." };
            format!("{}{dot} has {} resource instances", one.resource, one.left)
        })
        .collect();
    left.sort();
    let mut finalizers: std::collections::BTreeMap<&str, usize> = Default::default();
    for finalizer in purged.iter().flat_map(|one| &one.finalizers) {
        *finalizers.entry(finalizer).or_default() += 1;
    }
    let finalizers: Vec<String> =
        finalizers.iter().map(|(name, count)| format!("{name} in {count} resource instances")).collect();
    let mut changed = false;
    let mut say = |kind: &str, bad: bool, reason: (&str, &str), message: String| {
        let (status, reason) = if bad { ("True", reason.0) } else { ("False", reason.1) };
        changed |= convert::set_condition(&mut conditions, kind, status, reason, &message, now, false);
    };
    let words = |bad: bool, text: String, good: &str| if bad { text } else { good.to_owned() };
    let mut silent: Vec<String> = elsewhere
        .silent
        .iter()
        .map(|version| format!("{version}: stale GroupVersion discovery: {version}"))
        .collect();
    silent.sort();
    let text = format!(
        "Discovery failed for some groups, {} failing: unable to retrieve the complete list of server APIs: {}",
        silent.len(),
        silent.join(", ")
    );
    say(
        "NamespaceDeletionDiscoveryFailure",
        !silent.is_empty(),
        ("DiscoveryFailed", "ResourcesDiscovered"),
        words(!silent.is_empty(), text, "All resources successfully discovered"),
    );
    say(
        "NamespaceDeletionGroupVersionParsingFailure",
        false,
        ("GroupVersionParsingFailed", "ParsedGroupVersions"),
        "All legacy kube types successfully parsed".to_owned(),
    );
    let failed = !errors.is_empty();
    let text =
        format!("Failed to delete all resource types, {} remaining: {}", errors.len(), errors.join(", "));
    let good = "All content successfully deleted, may be waiting on finalization";
    say(
        "NamespaceDeletionContentFailure",
        failed,
        ("ContentDeletionFailed", "ContentDeleted"),
        words(failed, text, good),
    );
    let text = format!("Some resources are remaining: {}", left.join(", "));
    say(
        "NamespaceContentRemaining",
        !left.is_empty(),
        ("SomeResourcesRemain", "ContentRemoved"),
        words(!left.is_empty(), text, "All content successfully removed"),
    );
    let text = format!("Some content in the namespace has finalizers remaining: {}", finalizers.join(", "));
    say(
        "NamespaceFinalizersRemaining",
        !finalizers.is_empty(),
        ("SomeFinalizersRemain", "ContentHasNoFinalizers"),
        words(!finalizers.is_empty(), text, "All content-preserving finalizers finished"),
    );
    document.set("status.conditions", conditions);
    if document.get_str("status.phase") != Some("Terminating") {
        document.set("status.phase", json!("Terminating"));
        changed = true;
    }
    changed
}

#[cfg(test)]
mod tests;
