//! Compiles API selectors into a form that can be matched, compared and hashed.

use std::collections::{HashMap, HashSet};
use std::hash::{Hash, Hasher};

use api_machinery::{LabelRequirement, LabelSelector as Selector, steps};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;

use crate::model::{Labels, PodInfo};

pub(crate) type NamespaceLabels = HashMap<String, Labels>;

pub(crate) fn compile(selector: &LabelSelector) -> Selector {
    let mut compiled = Selector::from_map(selector.match_labels.iter().flatten());
    let expressions = selector.match_expressions.iter().flatten();
    compiled.requirements.extend(
        expressions.map(|expression| {
            requirement(&expression.key, &expression.operator, expression.values.as_deref())
        }),
    );
    compiled
}

/// Compiles one requirement. An invalid one matches nothing; API validation normally rejects it earlier.
pub(crate) fn requirement(key: &str, operator: &str, values: Option<&[String]>) -> LabelRequirement {
    let key = key.to_owned();
    let values = values.unwrap_or_default().to_vec();
    let number = || values.first().and_then(|value| value.parse().ok());
    match operator {
        "In" => LabelRequirement::In(key, values),
        "NotIn" => LabelRequirement::NotIn(key, values),
        "Exists" => LabelRequirement::Exists(key),
        "DoesNotExist" => LabelRequirement::NotExists(key),
        "Gt" => number().map_or(LabelRequirement::In(key.clone(), Vec::new()), |bound| {
            LabelRequirement::GreaterThan(key, bound)
        }),
        "Lt" => number().map_or(LabelRequirement::In(key.clone(), Vec::new()), |bound| {
            LabelRequirement::LessThan(key, bound)
        }),
        _ => LabelRequirement::In(key, Vec::new()),
    }
}

/// Adds `matchLabelKeys` or `mismatchLabelKeys` to a selector, using the pod's own label values. The API
/// server does the same when the pod is created, so usually nothing changes.
pub(crate) fn merge_label_keys(
    selector: &mut Option<Selector>,
    keys: Option<&Vec<String>>,
    labels: &Labels,
    must_match: bool,
) {
    let (Some(selector), Some(keys)) = (selector, keys) else { return };
    let mut existing: HashSet<LabelRequirement> = selector.requirements.iter().cloned().collect();
    for key in keys {
        let Some(value) = labels.get(key) else { continue };
        let values = vec![value.clone()];
        let requirement = if must_match {
            LabelRequirement::In(key.clone(), values)
        } else {
            LabelRequirement::NotIn(key.clone(), values)
        };
        if existing.insert(requirement.clone()) {
            selector.requirements.push(requirement);
        }
    }
}

/// Selects pods by namespace and labels.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PodSelector {
    pub namespaces: Vec<String>,
    pub namespace_selector: Option<Selector>,
    /// `None` selects nothing, an empty selector everything.
    pub selector: Option<Selector>,
}

impl PodSelector {
    pub fn matches(&self, pod: &PodInfo, namespaces: &NamespaceLabels) -> bool {
        self.matches_namespace(&pod.namespace, namespaces)
            && self.selector.as_ref().is_some_and(|selector| selector.matches(&pod.labels))
    }
    /// Like `matches`, but assumes that a namespace selector matches every namespace.
    pub fn may_match(&self, pod: &PodInfo) -> bool {
        steps::charge(1 + self.namespaces.len());
        (self.namespace_selector.is_some() || self.namespaces.contains(&pod.namespace))
            && self.selector.as_ref().is_some_and(|selector| selector.matches(&pod.labels))
    }
    pub fn matches_namespace(&self, namespace: &str, namespaces: &NamespaceLabels) -> bool {
        steps::charge(1 + self.namespaces.len());
        if self.namespaces.iter().any(|name| name == namespace) {
            return true;
        }
        let Some(selector) = &self.namespace_selector else { return false };
        match namespaces.get(namespace) {
            Some(labels) => selector.matches(labels),
            None => selector.is_everything(),
        }
    }
}

/// Hashes enough fields to distinguish most selectors; `Eq` distinguishes the rest.
impl Hash for PodSelector {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.namespaces.hash(state);
        for requirement in self.selector.iter().flat_map(|selector| &selector.requirements) {
            match requirement {
                LabelRequirement::In(key, values) | LabelRequirement::NotIn(key, values) => {
                    (key, values).hash(state)
                }
                LabelRequirement::Exists(key) | LabelRequirement::NotExists(key) => key.hash(state),
                LabelRequirement::GreaterThan(key, bound) | LabelRequirement::LessThan(key, bound) => {
                    (key, bound).hash(state);
                }
            }
        }
    }
}
