//! The claims of a StatefulSet's pods, and `persistentVolumeClaimRetentionPolicy` (KEP-1847).
//!
//! No claim is deleted here. One that is to go with its pod or its set gets that as its owner, and the garbage
//! collector does the rest.

use api_machinery::{Document, Object, OwnerReference};
use api_reconcile::{Action, EventText, Plan};
use serde_json::{Value, json};

use crate::catalog::res;
use crate::convert;

use super::Round;

impl Round<'_> {
    /// Name and template of each claim of one ordinal.
    pub(super) fn claims_of(&self, at: i64) -> impl Iterator<Item = (String, &Value)> {
        self.set.get_array("spec.volumeClaimTemplates").iter().map(move |template| {
            let volume = template["metadata"]["name"].as_str().unwrap_or_default();
            (format!("{volume}-{}", self.pod_name(at)), template)
        })
    }

    /// A claim that is on its way out with an earlier pod of this ordinal: a new pod must not begin to use it.
    pub(super) fn dying_claim(&self, at: i64) -> Option<String> {
        let is_dying = |claim: &Object| {
            let is_pods = claim.header.owners.iter().any(|one| one.kind == "Pod" && self.is_ours(one, at));
            is_pods || self.world.is_deleting(claim)
        };
        self.claims_of(at).map(|(name, _)| name).find(|name| self.claim(name).is_some_and(is_dying))
    }

    pub(super) fn missing_claims(&self, at: i64) -> impl Iterator<Item = Action> {
        self.claims_of(at).filter(|(name, _)| self.claim(name).is_none()).map(move |(name, template)| {
            let mut claim = Document::from_value(template.clone()).unwrap_or_default();
            claim.clear_status();
            claim.set("metadata.name", name.clone());
            claim.set("metadata.namespace", self.set.namespace());
            if let Some(labels) = self.set.get("spec.selector.matchLabels").and_then(Value::as_object) {
                claim.object_mut("metadata.labels").extend(labels.clone());
            }
            if let Some(owner) = self.claim_owner(at).filter(|_| claim.owners().is_empty()) {
                claim.set("metadata.ownerReferences", vec![owner]);
            }
            let whose = format!("Pod {} in StatefulSet {}", self.pod_name(at), self.set.name());
            convert::create(self.world, res::CLAIMS, claim).reported(
                &self.about,
                Some(EventText::normal("SuccessfulCreate", format!("Create Claim {name} {whose} success"))),
                EventText::warning("FailedCreate", format!("Create Claim {name} for {whose} failed error: ")),
            )
        })
    }

    /// Gives the claims of all pods the owners that the policy asks for.
    pub(super) fn retain_claims(&self, plan: &mut Plan) {
        let resource = self.world.catalog().get(res::CLAIMS);
        let mut updates = Vec::new();
        for &at in self.members.keys() {
            for claim in self.claims_of(at).filter_map(|(name, _)| self.claim(&name)) {
                let (ours, others): (Vec<_>, Vec<_>) =
                    claim.header.owners.iter().partition(|one| self.is_ours(one, at));
                let mut wanted = self.claim_owner(at);
                if others.iter().any(|one| one.controller == Some(true)) && wanted.take().is_some() {
                    let text = format!(
                        "PersistentVolumeClaim {} has a conflicting OwnerReference that acts as a manging controller, \
                         the retention policy is ignored for this claim",
                        claim.header.name
                    );
                    plan.push(Action::Event(
                        self.about.clone(),
                        EventText::warning("ConflictingController", text),
                    ));
                }
                if !ours.iter().map(|one| json!(one)).eq(wanted.clone())
                    && let Some(mut object) = convert::document(resource, claim)
                {
                    let owners: Vec<Value> = others.iter().map(|one| json!(one)).chain(wanted).collect();
                    object.set("metadata.ownerReferences", owners);
                    updates.push(Action::Update { of: resource.gvr.clone(), subresource: None, object });
                }
            }
        }
        if !updates.is_empty() {
            plan.push(convert::require(self.world, res::STATEFUL_SETS, self.object));
            plan.each(updates);
        }
    }

    fn claim_owner(&self, at: i64) -> Option<Value> {
        let policy = self.set.get("spec.persistentVolumeClaimRetentionPolicy")?;
        let (of, owner) = if policy["whenScaled"] == "Delete" && !self.wanted.contains(&at) {
            (res::PODS, &**self.members.get(&at)?.pod.object)
        } else if policy["whenDeleted"] == "Delete" {
            (res::STATEFUL_SETS, self.object)
        } else {
            return None;
        };
        Some(convert::controller_reference(&self.world.catalog().get(of).gvk, owner))
    }
    fn is_ours(&self, owner: &OwnerReference, at: i64) -> bool {
        match (&*owner.api_version, &*owner.kind) {
            ("v1", "Pod") => owner.name == self.pod_name(at),
            ("apps/v1", "StatefulSet") => owner.name == self.set.name(),
            _ => false,
        }
    }
    fn claim(&self, name: &str) -> Option<&Object> {
        self.world.get(res::CLAIMS, self.set.namespace(), name).map(|claim| &**claim)
    }
}
