//! Makes the claims of generic ephemeral volumes (KEP-1698). The pod owns them, so the garbage collector ends them.

#[cfg(test)]
mod tests;

use api_machinery::Object;
use api_reconcile::{Action, EventText, Plan};
use serde_json::json;

use super::ClaimUse;
use crate::catalog::{ResourceId, res};
use crate::controller::{Change, ChangeKind, Controller, Key, Now};
use crate::convert;
use crate::draft::create;
use crate::references::References;
use crate::world::World;

#[derive(Default)]
pub struct EphemeralVolumes {
    /// Pods, by the claims of their ephemeral volumes.
    pods: References,
}

impl Controller for EphemeralVolumes {
    fn name(&self) -> &'static str {
        "ephemeral-volume-controller"
    }
    fn source(&self) -> &'static str {
        "ephemeral_volume"
    }
    fn resources(&self) -> &'static [ResourceId] {
        &[res::PODS, res::CLAIMS]
    }

    fn concerns(&mut self, _world: &World, change: &Change<'_>, _now: Now, wake: &mut dyn FnMut(Key)) {
        // A pod's volumes never change, and of a claim only its existence matters.
        let is_same = change.old.is_some_and(|old| old.header.uid == change.object.header.uid);
        if change.kind == ChangeKind::Changed && is_same {
            return;
        }
        let claims = |pod: &Object| {
            ClaimUse::all(pod).into_iter().filter_map(|used| used.template.and(Some(used.claim)))
        };
        if change.of == res::CLAIMS {
            self.pods.to(&Key::of(res::CLAIMS, change.object)).for_each(wake);
        } else if !self.pods.follow(change, claims).is_empty() {
            wake(Key::of(res::PODS, change.object));
        }
    }

    fn plan(&mut self, world: &World, key: &Key, _now: Now) -> Plan {
        let mut plan = Plan::nothing();
        let Some(pod) = world.at(key).filter(|pod| !world.is_deleting(pod)) else { return plan };
        let gvk = &world.catalog().get(res::PODS).gvk;
        let about = convert::regarding(gvk, pod);
        for used in ClaimUse::all(pod) {
            let Some(template) = &used.template else { continue };
            let Key { namespace, name, .. } = &used.claim;
            let volume = &name[key.name.len() + 1..];
            let warning =
                |why| EventText::warning("FailedBinding", format!("ephemeral volume {volume}: {why}"));
            match world.at(&used.claim) {
                Some(claim) if used.means(pod, claim) => {}
                Some(_) => {
                    let pod = format!("{namespace}/{}", key.name);
                    let why =
                        format!("PVC {namespace}/{name} was not created for pod {pod} (pod is not owner)");
                    plan.push(Action::Event(about.clone(), warning(why)));
                }
                None => {
                    let owner = convert::controller_reference(gvk, pod);
                    let mut metadata =
                        json!({"name": name, "namespace": namespace, "ownerReferences": [owner]});
                    for field in ["labels", "annotations"] {
                        if let Some(value) = template["metadata"].get(field) {
                            metadata[field] = value.clone();
                        }
                    }
                    let claim =
                        create(world, res::CLAIMS, json!({"metadata": metadata, "spec": template["spec"]}));
                    plan.push(claim.reported(&about, None, warning(format!("create PVC {name}: "))));
                }
            }
        }
        plan
    }
}
