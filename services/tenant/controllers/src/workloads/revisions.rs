//! The history of a template, kept in ControllerRevisions: for DaemonSets and StatefulSets.

use std::collections::HashSet;
use std::sync::Arc;

use api_machinery::{Document, Object};
use api_reconcile::{Action, Plan};
use serde_json::{Value, json};

use crate::catalog::{ResourceId, res};
use crate::controller::Now;
use crate::convert;
use crate::world::World;

use super::pods::{MOMENT, Pod, is_brand_new};
use super::{hash, owners};

/// The label by which a pod says which template it is of.
pub(super) const HASH: &str = "controller-revision-hash";

pub(super) struct History {
    /// Has the owner's template.
    pub newest: Revision,
    /// Oldest first.
    older: Vec<Revision>,
}

pub(super) struct Revision {
    pub name: String,
    /// What pods made from it have in [`HASH`].
    pub label: String,
    number: i64,
    pub object: Arc<Object>,
    data: Value,
}

impl Revision {
    pub fn template(&self) -> &Value {
        &self.data["spec"]["template"]
    }
}

impl History {
    /// The revisions of `owner`, or what to write so that the newest has its template.
    pub fn of(
        world: &World,
        (of, owner): (ResourceId, &Object),
        document: &Document,
        now: Now,
    ) -> Result<History, Plan> {
        let read = |object: &Arc<Object>| {
            let name = object.header.name.to_string();
            let label =
                object.header.labels.get(HASH).filter(|_| of == res::DAEMON_SETS).unwrap_or(&name).to_owned();
            let (number, data) = (object.field("revision")?.as_i64()?, object.field("data")?);
            Some(Revision { name, label, number, data, object: object.clone() })
        };
        let claimed = owners::claim(world, (of, owner), res::REVISIONS, |_| true, now)?;
        let mut older: Vec<Revision> =
            claimed.into_iter().filter(|one| !world.is_deleting(one)).filter_map(read).collect();
        older.sort_by_key(|revision| revision.number);
        let last = older.last().map_or(0, |revision| revision.number);
        let mut data = json!({"spec": {"template": document.get("spec.template")}});
        data["spec"]["template"]["$patch"] = json!("replace");
        let write = match older.iter().rposition(|revision| hash::same(&revision.data, &data)) {
            Some(at) if older[at].number == last => return Ok(History { newest: older.remove(at), older }),
            _ if world.is_deleting(owner) => return Err(Plan::nothing()),
            // Rolled back: the old template is the newest again.
            Some(at) => {
                let resource = world.catalog().get(res::REVISIONS);
                let mut object = convert::document(resource, &older[at].object).unwrap_or_default();
                object.set("revision", last.saturating_add(1));
                Action::Update { of: resource.gvr.clone(), subresource: None, object }
            }
            None => create(world, (of, owner), document, data, last.saturating_add(1), now)?,
        };
        Err(Plan::of(vec![write]))
    }

    pub fn named(&self, name: &str) -> Option<&Revision> {
        self.older.iter().chain([&self.newest]).find(|revision| revision.name == name)
    }

    /// Deletes of the oldest beyond the owner's limit that are neither any pod's nor called `kept`.
    pub fn surplus(&self, world: &World, owner: &Document, pods: &[Pod<'_>], kept: &str) -> Vec<Action> {
        let limit =
            usize::try_from(owner.get_i64("spec.revisionHistoryLimit").unwrap_or(10)).unwrap_or(usize::MAX);
        let used: HashSet<&str> = pods.iter().filter_map(|pod| pod.object.header.labels.get(HASH)).collect();
        let unused = self.older.iter().rev().filter(|one| one.name != kept && !used.contains(&*one.label));
        unused
            .skip(limit)
            .map(|one| Action::Delete(convert::deletion(world, res::REVISIONS, &one.object)))
            .collect()
    }
}

fn create(
    world: &World,
    (of, owner): (ResourceId, &Object),
    document: &Document,
    data: Value,
    number: i64,
    now: Now,
) -> Result<Action, Plan> {
    let mut collision = None;
    let (name, hash) = loop {
        let hash = hash::template(&data, collision);
        // The rest of 253 characters is the hash's.
        let name = format!("{:.223}-{hash}", owner.header.name);
        match world.get(res::REVISIONS, document.namespace(), &name) {
            None => break (name, hash),
            // A webhook may be rewriting each one we make.
            Some(taken) if is_brand_new(taken, now) => return Err(Plan::after(MOMENT)),
            Some(_) => collision = Some(collision.unwrap_or(0) + 1),
        }
    };
    let mut labels = data["spec"]["template"]["metadata"]["labels"].clone();
    labels[if of == res::DAEMON_SETS { HASH } else { "controller.kubernetes.io/hash" }] = json!(hash);
    let mut revision = json!({
        "metadata": {"name": name, "namespace": document.namespace(), "labels": labels,
            "ownerReferences": [convert::controller_reference(&world.catalog().get(of).gvk, owner)]},
        "revision": number, "data": data,
    });
    // `kubectl rollout history` reads the change cause here.
    if let Some(annotations) = document.get("metadata.annotations") {
        revision["metadata"]["annotations"] = annotations.clone();
    }
    let revision = Document::from_value(revision).unwrap_or_default();
    let warning = owners::refuse_stray(world, (of, owner), &revision);
    Ok(warning.unwrap_or_else(|| convert::create(world, res::REVISIONS, revision)))
}
