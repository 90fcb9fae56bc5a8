//! Converts a search result to a claim's `status.allocation`.

use std::collections::HashSet;
use std::rc::Rc;

use k8s_openapi::api::core::v1::{NodeSelector, NodeSelectorRequirement, NodeSelectorTerm};
use k8s_openapi::api::resource::v1::{
    AllocationResult, DeviceAllocationConfiguration, DeviceAllocationResult, DeviceRequestAllocationResult,
    ResourceClaim,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as Text;
use uuid::Uuid;

use super::pool::NodeAccess;
use super::request::RequestAlternative;
use super::search::DevicePick;
use crate::model::NodeProperties;

pub(super) fn build_result(
    claim: &ResourceClaim,
    picks: &[Rc<DevicePick<'_>>],
    node: &NodeProperties,
) -> AllocationResult {
    let picks: Vec<&DevicePick<'_>> =
        picks.iter().map(Rc::as_ref).filter(|pick| pick.alternative.belongs_to(claim)).collect();
    let mut served: Vec<&RequestAlternative<'_>> = picks.iter().map(|pick| pick.alternative).collect();
    served.dedup_by_key(|alternative| &alternative.name);
    let devices = DeviceAllocationResult {
        config: non_empty(configuration(claim, &served)),
        results: non_empty(picks.iter().map(|pick| device_result(pick)).collect()),
    };
    AllocationResult {
        allocation_timestamp: None,
        devices: Some(devices),
        node_selector: node_selector_for(&picks, node),
    }
}

fn device_result(pick: &DevicePick<'_>) -> DeviceRequestAllocationResult {
    let alternative = pick.alternative;
    let id = pick.candidate.id;
    let device = pick.candidate.device;
    // The ID is unique without randomness, because each resource version of a claim is allocated at most
    // once.
    let share_id = || {
        let claim = &alternative.claim.metadata;
        let parts = (&claim.uid, &claim.resource_version, &alternative.name, id, &device.name);
        Uuid::new_v5(&Uuid::NAMESPACE_OID, format!("{parts:?}").as_bytes()).to_string()
    };
    let consumed =
        device.capacity.keys().cloned().zip(pick.consumed.iter().map(|amount| Text(amount.to_string())));
    DeviceRequestAllocationResult {
        request: alternative.name.clone(),
        driver: id.driver.clone(),
        pool: id.name.clone(),
        device: device.name.clone(),
        admin_access: alternative.is_admin.then_some(true),
        tolerations: alternative.spec.tolerations.clone(),
        share_id: device.is_shareable.then(share_id),
        consumed_capacity: (device.is_shareable && !pick.consumed.is_empty()).then(|| consumed.collect()),
        binding_conditions: device.binding_conditions.clone(),
        binding_failure_conditions: device.binding_failure_conditions.clone(),
        skip_node_operations: None,
    }
}

/// Returns the configuration of each class once, followed by that of the claim. Drivers give later entries
/// precedence.
fn configuration(
    claim: &ResourceClaim,
    served: &[&RequestAlternative<'_>],
) -> Vec<DeviceAllocationConfiguration> {
    let mut configs = Vec::new();
    for (index, first) in served.iter().enumerate() {
        let has_same_class =
            |other: &&RequestAlternative<'_>| other.spec.device_class_name == first.spec.device_class_name;
        if served[..index].iter().any(has_same_class) {
            continue;
        }

        // The configuration of a class is added once, for all requests that use the class.
        let names: Vec<String> = served
            .iter()
            .copied()
            .filter(has_same_class)
            .map(|alternative| alternative.name.clone())
            .collect();
        configs.extend(first.class.config.iter().flatten().map(|config| DeviceAllocationConfiguration {
            opaque: config.opaque.clone(),
            requests: (names.len() < served.len()).then(|| names.clone()),
            source: "FromClass".to_owned(),
        }));
    }

    for config in
        super::device_claim_of(claim).into_iter().flat_map(|devices| devices.config.iter().flatten())
    {
        if config.requests.is_none()
            || served.iter().any(|alternative| alternative.is_among(&config.requests))
        {
            let opaque = config.opaque.clone();
            let requests = config.requests.clone();
            configs.push(DeviceAllocationConfiguration { opaque, requests, source: "FromClaim".to_owned() });
        }
    }

    configs
}

/// Returns a selector for the nodes that can access all picked devices, or `None` if every node can.
fn node_selector_for(picks: &[&DevicePick<'_>], node: &NodeProperties) -> Option<NodeSelector> {
    let mut labels = Vec::new();
    let mut fields = Vec::new();
    for device in picks.iter().map(|pick| pick.candidate.device) {
        if device.binds_to_node || matches!(*device.node_access, NodeAccess::Node(_)) {
            let key = "metadata.name".to_owned();
            let operator = "In".to_owned();
            labels.clear();
            fields = vec![NodeSelectorRequirement { key, operator, values: Some(vec![node.name.clone()]) }];
            break;
        }

        // The API allows exactly one term in a slice's node selector.
        if let NodeAccess::Selected(selector, _) = &*device.node_access
            && let Some(term) = selector.node_selector_terms.first()
        {
            for (merged, requirements) in
                [(&mut labels, &term.match_expressions), (&mut fields, &term.match_fields)]
            {
                let existing: HashSet<_> = merged
                    .iter()
                    .map(|item: &NodeSelectorRequirement| (&item.key, &item.operator, &item.values))
                    .collect();
                let is_new = |item: &&NodeSelectorRequirement| {
                    !existing.contains(&(&item.key, &item.operator, &item.values))
                };
                let new: Vec<_> = requirements.iter().flatten().filter(is_new).cloned().collect();
                merged.extend(new);
            }
        }
    }

    let term = NodeSelectorTerm { match_expressions: non_empty(labels), match_fields: non_empty(fields) };
    (term != NodeSelectorTerm::default()).then(|| NodeSelector { node_selector_terms: vec![term] })
}

fn non_empty<T>(list: Vec<T>) -> Option<Vec<T>> {
    (!list.is_empty()).then_some(list)
}
