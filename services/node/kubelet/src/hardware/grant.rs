//! Which containers get CPUs, memory and devices to themselves, and the part of admission that finds them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use k8s_openapi::api::core::v1::{Container, Pod};
use node_pinning::{Need, Refusal, Room, Settings};

use super::Held;
use crate::pod::{PodExt, Role};
use crate::pods::Pods;
use crate::resources::amounts::{self, Amounts, pod_level, requests};
use crate::resources::qos::qos_class;
use crate::resources::resize::Pending;
use crate::shared::Shared;

/// Grants all containers of a new pod what they need, or none of them anything.
pub async fn admit(shared: &Shared, pods: &Pods, pod: &Pod) -> Result<(), Refusal> {
    let (hardware, settings) = (&shared.hardware, &shared.config.machine.pinning);
    let plugins = &hardware.plugins;
    let peak = peak(pod, settings, |name| plugins.offers(name));
    if peak == Need::default() || hardware.held.read().contains_key(pod.uid()) {
        return Ok(());
    }
    // The pod is of the cluster's first list, whose rest tells who has ended.
    while !pod.is_static() && !pods.is_synced() {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let failed = |error: anyhow::Error| Refusal::Failed(format!("{error:#}"));
    let devices = plugins.healthy(&Vec::from_iter(peak.devices.keys())).await;
    let _turn = hardware.choosing.lock().await;
    hardware.forget_ended(pods).map_err(failed)?;
    let mut room = Room::new(
        &hardware.machine,
        &devices,
        hardware.held.read().values().flatten().map(|(_, one)| &one.grant),
    );
    let (for_all, mut held) = (room.align_pod(&peak)?, BTreeMap::new());
    let need_of = needs(pod, settings, |name| plugins.offers(name));
    for (role, container) in Vec::from_iter(pod.containers()) {
        let need = need_of(&requests(container.resources.as_ref()));
        let nodes = for_all.clone().map_or_else(|| room.align(&need), Ok)?;
        let mut wishes = BTreeMap::new();
        for (resource, &count) in &need.devices {
            let (certain, others) = room.candidates(resource, count, &nodes);
            wishes.insert(
                resource.clone(),
                plugins.preferred(resource, count, certain, others).await.map_err(failed)?,
            );
        }
        let (grant, mut allocations) = (room.take(&need, &nodes, &wishes, role == Role::Init)?, Vec::new());
        for (resource, ids) in &grant.devices {
            allocations.push(plugins.allocate(resource, ids).await.map_err(failed)?);
        }
        held.insert(container.name.clone(), Held { grant, allocations });
    }
    hardware.held.change(|all| all.extend([(pod.uid().to_owned(), held)])).map_err(failed)
}

/// As upstream, a static policy lets no Guaranteed pod change the resource that it pins.
pub fn may_resize(old: &Pod, new: &Pod, settings: &Settings) -> Result<(), Pending> {
    for (resource, pins, policy) in [
        ("cpu", settings.pins_cpus(), "CPU Manager policy \"static\""),
        ("memory", settings.pins_memory(), "Memory Manager policy \"Static\""),
    ] {
        let amount = |(_, one): (Role, &Container)| requests(one.resources.as_ref()).remove(resource);
        if pins
            && qos_class(new) == "Guaranteed"
            && old.containers().map(amount).ne(new.containers().map(amount))
        {
            let message = format!("Resize is infeasible for Guaranteed Pods alongside {policy}");
            return Err(Pending { reason: "Infeasible", message });
        }
    }
    Ok(())
}

/// The most that the pod's containers need at one time.
fn peak(pod: &Pod, settings: &Settings, is_device: impl Fn(&str) -> bool) -> Need {
    // Two halves of a CPU are no whole one.
    let most = amounts::peak(pod, |set| {
        requests(set).into_iter().filter(|(name, amount)| name != "cpu" || amount.is_whole()).collect()
    });
    needs(pod, settings, is_device)(&most)
}

/// Tells what a container of `pod` needs for its requests. The pod is read once: it may have thousands of them.
fn needs(pod: &Pod, settings: &Settings, is_device: impl Fn(&str) -> bool) -> impl Fn(&Amounts) -> Need {
    let is_pinned = qos_class(pod) == "Guaranteed" && requests(pod_level(pod)).is_empty();
    let by_claim = pod.status.as_ref().and_then(|status| status.extended_resource_claim_status.as_ref());
    let mappings = by_claim.into_iter().flat_map(|claim| &claim.request_mappings);
    let claimed = BTreeSet::from_iter(mappings.map(|one| &one.resource_name));
    move |requested| {
        let mut need = Need::default();
        for (name, amount) in requested {
            let whole = amount.value().unsigned_abs();
            if name == "cpu" && settings.pins_cpus() && amount.is_whole() && is_pinned {
                need.cpus = whole as usize;
            } else if (name == "memory" || name.starts_with("hugepages-"))
                && settings.pins_memory()
                && is_pinned
            {
                need.memory.insert(name.clone(), whole);
            } else if is_device(name) && !claimed.contains(name) {
                need.devices.insert(name.clone(), whole as usize);
            }
        }
        need
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    /// Takes minutes if the pod is read again for each.
    #[test]
    fn thousands_of_containers_are_told_their_needs() {
        let settings = from_value(json!({ "cpuManagerPolicy": "static" })).unwrap();
        let one = json!({ "resources": { "limits": { "cpu": "1", "memory": "5" } } });
        let pod: Pod = from_value(json!({ "spec": { "containers": vec![one; 8000] } })).unwrap();
        let need_of = needs(&pod, &settings, |_| false);
        assert!(pod.containers().all(|(_, one)| need_of(&requests(one.resources.as_ref())).cpus == 1));
    }

    #[test]
    fn guaranteed_pods_are_pinned_and_any_gets_devices() {
        let settings =
            from_value(json!({ "cpuManagerPolicy": "static", "memoryManagerPolicy": "Static" })).unwrap();
        let one = |cpu: &str| json!({ "resources": { "limits": { "cpu": cpu, "memory": "5", "a.com/gpu": "1", "a.com/seat": "1" } } });
        for (spec, expected) in [
            (json!({ "containers": [one("2"), one("1000m")] }), (3, 10, 2)),
            (json!({ "containers": [one("500m"), one("1500m")] }), (0, 10, 2)),
            (json!({ "initContainers": [one("3")], "containers": [one("1")] }), (3, 5, 1)),
            (json!({ "containers": [one("1"), {}] }), (0, 0, 1)),
            (json!({ "resources": one("1")["resources"], "containers": [one("1")] }), (0, 0, 1)),
        ] {
            let pod = from_value(json!({ "spec": spec })).unwrap();
            let need = peak(&pod, &settings, |name| name == "a.com/gpu");
            assert_eq!(
                (need.cpus, need.memory.values().sum::<u64>(), need.devices.values().sum::<usize>()),
                expected,
                "{spec}"
            );
            assert_eq!(peak(&pod, &Settings::default(), |_| false), Need::default());
        }
    }
}
