//! Selectors of the API, ready to be matched, compared and hashed.

use std::collections::HashMap;
use std::hash::{Hash, Hasher};

use api_machinery::{LabelSelector as Selector, Requirement};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;

use crate::model::{Labels, PodInfo};

pub(crate) type Namespaces = HashMap<String, Labels>;

pub(crate) fn compile(selector: &LabelSelector) -> Selector {
    let mut compiled = Selector::from_map(selector.match_labels.iter().flatten());
    let expressions = selector.match_expressions.iter().flatten();
    compiled
        .requirements
        .extend(expressions.map(|one| requirement(&one.key, &one.operator, one.values.as_deref())));
    compiled
}

/// What cannot be understood matches nothing; validation keeps such things out.
pub(crate) fn requirement(key: &str, operator: &str, values: Option<&[String]>) -> Requirement {
    let (key, values) = (key.to_owned(), values.unwrap_or_default().to_vec());
    let number = || values.first().and_then(|value| value.parse().ok());
    match operator {
        "In" => Requirement::In(key, values),
        "NotIn" => Requirement::NotIn(key, values),
        "Exists" => Requirement::Exists(key),
        "DoesNotExist" => Requirement::NotExists(key),
        "Gt" => {
            number().map_or(Requirement::In(key.clone(), Vec::new()), |it| Requirement::GreaterThan(key, it))
        }
        "Lt" => {
            number().map_or(Requirement::In(key.clone(), Vec::new()), |it| Requirement::LessThan(key, it))
        }
        _ => Requirement::In(key, Vec::new()),
    }
}

/// `matchLabelKeys` narrow a selector to the pod's own values. The API server does the same when a pod is
/// made, so that mostly nothing is left to do.
pub(crate) fn narrow(
    selector: &mut Option<Selector>,
    keys: Option<&Vec<String>>,
    labels: &Labels,
    alike: bool,
) {
    let Some(selector) = selector else { return };
    for key in keys.into_iter().flatten() {
        let Some(value) = labels.get(key) else { continue };
        let values = vec![value.clone()];
        let wanted = if alike {
            Requirement::In(key.clone(), values)
        } else {
            Requirement::NotIn(key.clone(), values)
        };
        if !selector.requirements.contains(&wanted) {
            selector.requirements.push(wanted);
        }
    }
}

/// Which pods are meant: by namespace and labels.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Whom {
    pub namespaces: Vec<String>,
    pub namespace_selector: Option<Selector>,
    /// `None` selects nothing, an empty selector everything.
    pub selector: Option<Selector>,
}

impl Whom {
    pub fn matches(&self, pod: &PodInfo, namespaces: &Namespaces) -> bool {
        self.is_in(&pod.namespace, namespaces)
            && self.selector.as_ref().is_some_and(|selector| selector.matches(&pod.labels))
    }
    /// Whatever labels namespaces have.
    pub fn may_match(&self, pod: &PodInfo) -> bool {
        (self.namespace_selector.is_some() || self.namespaces.contains(&pod.namespace))
            && self.selector.as_ref().is_some_and(|selector| selector.matches(&pod.labels))
    }
    fn is_in(&self, namespace: &str, namespaces: &Namespaces) -> bool {
        if self.namespaces.iter().any(|one| one == namespace) {
            return true;
        }
        let Some(selector) = &self.namespace_selector else { return false };
        match namespaces.get(namespace) {
            Some(labels) => selector.matches(labels),
            None => selector.is_everything(),
        }
    }
}

/// Enough to tell most apart; equality does the rest.
impl Hash for Whom {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.namespaces.hash(state);
        for requirement in self.selector.iter().flat_map(|selector| &selector.requirements) {
            match requirement {
                Requirement::In(key, values) | Requirement::NotIn(key, values) => (key, values).hash(state),
                Requirement::Exists(key) | Requirement::NotExists(key) => key.hash(state),
                Requirement::GreaterThan(key, bound) | Requirement::LessThan(key, bound) => {
                    (key, bound).hash(state);
                }
            }
        }
    }
}
