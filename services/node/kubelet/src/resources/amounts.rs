//! What a pod as a whole requests and is limited to: the sums of KEP-753 (sidecars), replaced by pod-level
//! resources (KEP-2837) where it has them, plus its overhead (KEP-688).

use std::collections::BTreeMap;

use api_machinery::Quantity as Amount;
use k8s_openapi::api::core::v1::{Pod, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

use crate::pod::{PodExt, Role};

/// By name of resource; none is zero.
pub type Amounts = BTreeMap<String, Amount>;

/// Amounts as the API writes them.
pub type ResourceList = BTreeMap<String, Quantity>;

/// The amounts above zero of a list.
pub fn parse(list: Option<&ResourceList>) -> Amounts {
    let parsed = list
        .into_iter()
        .flatten()
        .filter_map(|(name, text)| Some((name.clone(), Amount::parse(&text.0).ok()?)));
    parsed.filter(|(_, amount)| *amount > Amount::ZERO).collect()
}

/// `None` for no amounts.
pub fn print(amounts: &Amounts) -> Option<ResourceList> {
    let list = amounts.iter().map(|(name, amount)| (name.clone(), Quantity(amount.to_string())));
    (!amounts.is_empty()).then(|| list.collect())
}

/// A limit without a request is a request as well.
pub fn requests(set: Option<&ResourceRequirements>) -> Amounts {
    let stated = set.and_then(|set| set.requests.as_ref());
    let mut amounts = limits(set);
    amounts.retain(|name, _| stated.is_none_or(|stated| !stated.contains_key(name)));
    amounts.extend(parse(stated));
    amounts
}

/// The limits that are set.
pub fn limits(set: Option<&ResourceRequirements>) -> Amounts {
    parse(set.and_then(|set| set.limits.as_ref()))
}

/// `spec.resources`
pub fn pod_level(pod: &Pod) -> Option<&ResourceRequirements> {
    pod.spec()?.resources.as_ref()
}

/// `spec.overhead`
pub fn overhead(pod: &Pod) -> Amounts {
    parse(pod.spec().and_then(|spec| spec.overhead.as_ref()))
}

/// What the pod takes of its node.
pub fn pod_requests(pod: &Pod) -> Amounts {
    let mut total = peak(pod, requests);
    total.extend(requests(pod_level(pod)));
    add(&mut total, &overhead(pod));
    total
}

/// The containers' limits hold for the pod only where each of them has one.
pub fn pod_limits(pod: &Pod) -> Amounts {
    let mut total = peak(pod, limits);
    for (_, container) in pod.containers() {
        let own = limits(container.resources.as_ref());
        total.retain(|name, _| own.contains_key(name));
    }
    total.extend(limits(pod_level(pod)));
    let mut overhead = overhead(pod);
    overhead.retain(|name, _| total.contains_key(name));
    add(&mut total, &overhead);
    total
}

/// Adds `more` to `total`.
pub fn add(total: &mut Amounts, more: &Amounts) {
    for (name, amount) in more {
        let sum = total.entry(name.clone()).or_default();
        *sum = sum.plus(*amount);
    }
}

/// The most that the containers come to at any one time: an init container runs beside the sidecars before it.
pub fn peak(pod: &Pod, of: fn(Option<&ResourceRequirements>) -> Amounts) -> Amounts {
    let (mut staying, mut peak) = (Amounts::new(), Amounts::new());
    for (role, container) in pod.containers() {
        let mut together = staying.clone();
        add(&mut together, &of(container.resources.as_ref()));
        for (name, amount) in &together {
            let most = peak.entry(name.clone()).or_default();
            *most = (*most).max(*amount);
        }
        if role != Role::Init {
            staying = together;
        }
    }
    peak
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_pod_needs_what_runs_at_one_time() {
        let one = |cpu: &str| json!({ "name": "c", "resources": { "limits": { "cpu": cpu } } });
        let mut side = one("1");
        side["restartPolicy"] = json!("Always");
        let whole = json!({ "requests": { "cpu": "2" }, "limits": { "cpu": "4" } });
        for (spec, request, limit) in [
            (json!({ "containers": [one("1"), one("500m")] }), 1500, Some(1500)),
            (json!({ "containers": [one("1"), { "name": "free" }] }), 1000, None),
            (json!({ "initContainers": [one("3"), side], "containers": [one("1")] }), 3000, Some(3000)),
            (json!({ "initContainers": [side, one("3")], "containers": [one("1")] }), 4000, Some(4000)),
            (json!({ "overhead": { "cpu": "100m" }, "containers": [one("1")] }), 1100, Some(1100)),
            (json!({ "overhead": { "cpu": "100m" }, "containers": [{ "name": "free" }] }), 100, None),
            (json!({ "resources": whole, "containers": [one("1"), { "name": "free" }] }), 2000, Some(4000)),
        ] {
            let pod = serde_json::from_value(json!({ "spec": spec })).unwrap();
            let cpu = |amounts: Amounts| amounts.get("cpu").map(Amount::milli);
            assert_eq!((cpu(pod_requests(&pod)), cpu(pod_limits(&pod))), (Some(request), limit), "{spec}");
        }
    }
}
