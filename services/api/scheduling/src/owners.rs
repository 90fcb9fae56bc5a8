//! Derives the selector for default topology spreading from a pod's Services and its controller, such as a
//! ReplicaSet.

use std::collections::HashMap;

use api_machinery::{LabelRequirement, LabelSelector as Selector, steps};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;

use crate::model::{Labels, PodInfo};
use crate::selector::compile;

/// The selectors of Services and pod controllers, by namespace.
#[derive(Debug, Default)]
pub struct OwnerSelectors {
    by_namespace: HashMap<String, HashMap<(String, String), Selector>>,
}

/// The only kind here that selects pods without controlling them.
const SERVICE: &str = "Service";

impl OwnerSelectors {
    /// Sets an object's selector. Pass `None` if the object was deleted or has no selector.
    pub fn update(&mut self, kind: &str, namespace: &str, name: &str, selector: Option<Selector>) {
        let key = (kind.to_owned(), name.to_owned());
        match selector {
            Some(selector) => {
                self.by_namespace.entry(namespace.to_owned()).or_default().insert(key, selector);
            }
            None => {
                let Some(selectors) = self.by_namespace.get_mut(namespace) else { return };
                selectors.remove(&key);
                if selectors.is_empty() {
                    self.by_namespace.remove(namespace);
                }
            }
        }
    }
    pub fn from_labels(labels: &Labels) -> Selector {
        Selector::from_map(labels)
    }
    pub fn from_selector(selector: &LabelSelector) -> Selector {
        compile(selector)
    }
    /// Namespace and name of every object of a kind.
    pub fn names(&self, kind: &str) -> impl Iterator<Item = (&str, &str)> {
        let entries = self.by_namespace.iter();
        let entries = entries
            .flat_map(|(namespace, selectors)| selectors.keys().map(move |key| (namespace.as_str(), key)));
        entries
            .filter(move |(_, (entry_kind, _))| entry_kind == kind)
            .map(|(namespace, (_, name))| (namespace, name.as_str()))
    }

    /// Returns the selector for the pod's peers, or `None` if no Service or controller selects the pod.
    pub(crate) fn selector_of(&self, pod: &PodInfo) -> Option<Selector> {
        let selectors = self.by_namespace.get(&pod.namespace)?;
        let services = selectors.iter().filter(|((kind, _), selector)| {
            kind == SERVICE && !selector.is_everything() && selector.matches(&pod.labels)
        });
        let owner = pod.owner.as_ref().and_then(|owner| selectors.get(owner));
        let matching = services.map(|(_, selector)| selector).chain(owner);
        let mut requirements: Vec<LabelRequirement> =
            matching.flat_map(|selector| &selector.requirements).cloned().collect();
        // Use a canonical order, so that equal selectors hit the same cached query.
        requirements.sort_by_cached_key(|requirement| {
            steps::charge(steps::LARGE_STEP);
            format!("{requirement:?}")
        });
        requirements.dedup();
        let selector = Selector { requirements };
        (!selector.is_everything()).then_some(selector)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::testing::pod;
    use serde_json::{Value, json};

    #[test]
    fn combines_service_and_controller_selectors() {
        let mut owners = OwnerSelectors::default();
        let selector = |labels: Value| OwnerSelectors::from_labels(&serde_json::from_value(labels).unwrap());
        owners.update(SERVICE, "d", "web", Some(selector(json!({"app": "web"}))));
        owners.update(SERVICE, "d", "all", Some(selector(json!({}))));
        owners.update(SERVICE, "other", "web", Some(selector(json!({"app": "web", "x": "y"}))));
        owners.update("ReplicaSet", "d", "web-1", Some(selector(json!({"app": "web", "hash": "1"}))));
        let owned = json!([{"kind": "ReplicaSet", "name": "web-1", "controller": true, "apiVersion": "apps/v1", "uid": "u"}]);
        for (labels, owner, expected) in [
            (json!({"app": "db"}), json!([]), None),
            (json!({"app": "web"}), json!([]), Some(json!({"app": "web"}))),
            (json!({"app": "web", "hash": "1"}), owned.clone(), Some(json!({"app": "web", "hash": "1"}))),
            (json!({"app": "db"}), owned, Some(json!({"app": "web", "hash": "1"}))),
        ] {
            let pending = pod("p", json!({"labels": labels, "owner": owner}));
            assert_eq!(owners.selector_of(&pending), expected.map(selector), "{labels}");
        }
        assert_eq!(owners.names("ReplicaSet").collect::<Vec<_>>(), [("d", "web-1")]);
        owners.update(SERVICE, "d", "web", None);
        assert_eq!(owners.selector_of(&pod("p", json!({"labels": {"app": "web"}}))), None);
    }
}
