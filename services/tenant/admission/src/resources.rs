//! Sums a pod's resource requests or limits over its containers.

use std::collections::BTreeMap;

use api_machinery::{Document, Quantity};
use serde_json::Value;

pub(crate) type ResourceList = BTreeMap<String, Quantity>;

pub(crate) fn amounts(value: Option<&Value>) -> ResourceList {
    let members = value.and_then(Value::as_object).into_iter().flatten();
    members.filter_map(|(name, amount)| Some((name.clone(), Quantity::from_json(amount).ok()?))).collect()
}

fn add(sum: &mut ResourceList, more: &ResourceList) {
    for (name, amount) in more {
        let entry = sum.entry(name.clone()).or_insert(Quantity::ZERO);
        *entry = entry.plus(*amount);
    }
}

fn raise_to(sum: &mut ResourceList, other: &ResourceList) {
    for (name, amount) in other {
        let entry = sum.entry(name.clone()).or_insert(*amount);
        if *amount > *entry {
            *entry = *amount;
        }
    }
}

/// Returns the pod's total `requests` or `limits`, as selected by `kind`. Containers and sidecars are summed.
/// Each init container counts together with the sidecars that start before it. Overhead is added on top.
pub(crate) fn pod_resources(pod: &Document, kind: &str) -> ResourceList {
    let container_amounts = |container: &Value| amounts(container.pointer(&format!("/resources/{kind}")));
    let mut sum = ResourceList::new();
    for container in pod.get_array("spec.containers") {
        add(&mut sum, &container_amounts(container));
    }
    let mut sidecars = ResourceList::new();
    let mut peak = ResourceList::new();
    for container in pod.get_array("spec.initContainers") {
        if container["restartPolicy"] == "Always" {
            add(&mut sum, &container_amounts(container));
            add(&mut sidecars, &container_amounts(container));
            raise_to(&mut peak, &sidecars);
        } else {
            let mut now = sidecars.clone();
            add(&mut now, &container_amounts(container));
            raise_to(&mut peak, &now);
        }
    }
    raise_to(&mut sum, &peak);
    // Pod-level resources replace the sum.
    for (name, amount) in amounts(pod.get(&format!("spec.resources.{kind}"))) {
        sum.insert(name, amount);
    }
    let overhead = amounts(pod.get("spec.overhead"));
    for (name, amount) in &overhead {
        if kind == "requests" || sum.contains_key(name) {
            let entry = sum.entry(name.clone()).or_insert(Quantity::ZERO);
            *entry = entry.plus(*amount);
        }
    }
    sum
}
