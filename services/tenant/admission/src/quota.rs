//! ResourceQuota: limits the resources that a namespace can use.
//!
//! The new usage is committed atomically with the object that causes it, so two requests cannot both take the
//! last slot. The second request is admitted again and sees the first one's usage. Usage decreases only
//! through the quota controller, which recounts it.
//!
//! Upstream: `apiserver/pkg/admission/plugin/resourcequota`.

use std::collections::BTreeMap;
use std::sync::Arc;

use api_helpers::{PodView, QosClass, is_pod_level_resource};
use api_machinery::{Document, Gvr, Object, Quantity, Status};
use async_trait::async_trait;
use serde_json::{Map, Value};

use crate::attributes::{AdmissionAttributes, AdmissionOperation, SideWrite};
use crate::chain::AdmissionPlugin;
use crate::resources::ResourceList;
use crate::storage::class_of;

pub(crate) struct ResourceQuota;

const QUOTAS: Gvr = Gvr::core("resourcequotas");
/// The charge for a request for all matching devices: the most that one claim can be allocated.
const MAX_DEVICES_PER_CLAIM: i64 = 32;

#[async_trait]
impl AdmissionPlugin for ResourceQuota {
    async fn validate(
        &self,
        attributes: &AdmissionAttributes<'_>,
        object: Option<&Document>,
        old: Option<&Document>,
    ) -> Result<Vec<SideWrite>, Status> {
        let Some(new) = object else { return Ok(Vec::new()) };
        let counted = attributes.subresource.is_empty() || attributes.subresource == "resize";
        if attributes.namespace.is_empty() || !counted || attributes.options.exempt {
            return Ok(Vec::new());
        }
        let quotas = attributes.lookup.list(&QUOTAS, Some(attributes.namespace));
        if quotas.is_empty() {
            return Ok(Vec::new());
        }
        let group_resource = attributes.gvr.group_resource();
        let usage = object_usage(attributes.gvr, new);
        let mut increase = usage.clone();
        if attributes.operation == AdmissionOperation::Update
            && let Some(old) = old
        {
            let before = object_usage(attributes.gvr, old);
            for (name, amount) in &mut increase {
                if let Some(before) = before.get(name) {
                    *amount = amount.minus(*before);
                }
            }
            // Admission charges only increases. The quota controller handles decreases.
            increase.retain(|_, amount| *amount > Quantity::ZERO);
        }
        let mut writes = Vec::new();
        for quota in quotas {
            let spec = quota.field("spec").unwrap_or_default();
            if !in_scope(&spec, new, &group_resource) {
                continue;
            }
            // An update can move an object into the quota's scope. Nothing has been charged for it there yet.
            let was_counted = old.is_some_and(|old| in_scope(&spec, old, &group_resource));
            let amounts = if was_counted { &increase } else { &usage };
            if let Some(write) = charge(attributes, &quota, new, amounts, &group_resource)? {
                writes.push(write);
            }
        }
        Ok(writes)
    }
}

fn charge(
    attributes: &AdmissionAttributes<'_>,
    quota: &Arc<Object>,
    new: &Document,
    increase: &ResourceList,
    group_resource: &str,
) -> Result<Option<SideWrite>, Status> {
    let amounts = |path: &str| crate::resources::amounts(quota.field(path).as_ref());
    let hard = amounts("spec.hard");
    let name = &quota.header.name;
    if group_resource == "pods"
        && (attributes.operation == AdmissionOperation::Create || attributes.subresource == "resize")
    {
        check_required_resources(attributes, name, &hard, new)?;
    }
    let requested: ResourceList = increase
        .iter()
        .filter(|(name, _)| hard.contains_key(*name))
        .map(|(name, amount)| (name.clone(), *amount))
        .collect();
    if requested.is_empty() {
        return Ok(None);
    }
    let status_hard = quota.field("status.hard");
    let used = amounts("status.used");
    if status_hard.is_none() {
        let names: Vec<&str> = requested.keys().map(String::as_str).collect();
        return Err(
            attributes.forbidden(format!("status unknown for quota: {name}, resources: {}", names.join(",")))
        );
    }
    let exceeded: Vec<&String> = requested
        .iter()
        .filter(|(name, amount)| {
            let used = used.get(*name).copied().unwrap_or(Quantity::ZERO);
            hard.get(*name).is_some_and(|hard| used.plus(**amount) > *hard)
        })
        .map(|(name, _)| name)
        .collect();
    if !exceeded.is_empty() {
        let format_amounts = |amounts: &ResourceList| {
            let entries = exceeded
                .iter()
                .map(|name| format!("{name}={}", amounts.get(*name).copied().unwrap_or(Quantity::ZERO)));
            entries.collect::<Vec<_>>().join(",")
        };
        return Err(attributes.forbidden(format!(
            "exceeded quota: {name}, requested: {}, used: {}, limited: {}",
            format_amounts(&requested),
            format_amounts(&used),
            format_amounts(&hard)
        )));
    }
    if attributes.dry_run {
        return Ok(None);
    }
    let mut document = quota.to_document().map_err(|cause| Status::internal(cause.to_string()))?;
    document.set("apiVersion", "v1");
    document.set("kind", "ResourceQuota");
    let mut new_used: Map<String, Value> =
        document.get("status.used").and_then(Value::as_object).cloned().unwrap_or_default();
    for (name, amount) in &requested {
        let used = used.get(name).copied().unwrap_or(Quantity::ZERO);
        new_used.insert(name.clone(), used.plus(*amount).to_string().into());
    }
    document.set("status.used", new_used);
    Ok(Some(SideWrite {
        gvr: QUOTAS,
        namespace: Some(attributes.namespace.to_owned()),
        name: name.to_string(),
        document,
        read_revision: quota.header.revision,
    }))
}

/// Returns the usage that `object`, of the resource `gvr`, has under a quota with this `spec`.
///
/// The result is keyed by quota resource name and has only names in `spec.hard`. It is empty if the object is
/// outside the quota's scopes. The quota controller uses this same function, so its recount always agrees
/// with admission.
pub fn quota_usage(spec: &Value, gvr: &Gvr, object: &Document) -> BTreeMap<String, Quantity> {
    if !in_scope(spec, object, &gvr.group_resource()) {
        return ResourceList::new();
    }
    let mut usage = object_usage(gvr, object);
    usage.retain(|name, _| spec["hard"].get(name).is_some());
    usage
}

/// Returns the usage of one object, keyed by quota resource name.
fn object_usage(gvr: &Gvr, object: &Document) -> ResourceList {
    let one = Quantity::whole(1);
    let mut usage = ResourceList::new();
    let generic = if gvr.group.is_empty() {
        format!("count/{}", gvr.resource)
    } else {
        format!("count/{}.{}", gvr.resource, gvr.group)
    };
    usage.insert(generic, one);
    if gvr.group == "resource.k8s.io" && gvr.resource == "resourceclaims" {
        add_device_usage(object, &mut usage);
    }
    if !gvr.group.is_empty() {
        return usage;
    }
    match &*gvr.resource {
        "pods" => add_pod_usage(object, &mut usage),
        "services" => {
            usage.insert("services".to_owned(), one);
            let ports =
                Quantity::whole(i64::try_from(object.get_array("spec.ports").len()).unwrap_or(i64::MAX));
            match object.get_str("spec.type") {
                Some("NodePort") => {
                    usage.insert("services.nodeports".to_owned(), ports);
                }
                Some("LoadBalancer") => {
                    usage.insert("services.loadbalancers".to_owned(), one);
                    if object.get("spec.allocateLoadBalancerNodePorts") != Some(&Value::Bool(false)) {
                        usage.insert("services.nodeports".to_owned(), ports);
                    } else {
                        let ports = object.get_array("spec.ports").iter();
                        let explicit_node_ports =
                            ports.map(|port| i64::from(port["nodePort"].as_i64() > Some(0))).sum();
                        if explicit_node_ports > 0 {
                            usage.insert(
                                "services.nodeports".to_owned(),
                                Quantity::whole(explicit_node_ports),
                            );
                        }
                    }
                }
                _ => {}
            }
        }
        "persistentvolumeclaims" => {
            usage.insert("persistentvolumeclaims".to_owned(), one);
            // After a failed expansion the request can be lowered, but the volume may already have grown.
            let size = ["/spec/resources/requests/storage", "/status/allocatedResources/storage"]
                .into_iter()
                .filter_map(|pointer| Quantity::from_json(object.pointer(pointer)?).ok())
                .reduce(|requested, allocated| if allocated > requested { allocated } else { requested });
            let class = class_of(object);
            let class_resource = |rest: &str| format!("{class}.storageclass.storage.k8s.io/{rest}");
            if !class.is_empty() {
                usage.insert(class_resource("persistentvolumeclaims"), one);
            }
            if let Some(size) = size {
                usage.insert("requests.storage".to_owned(), size);
                if !class.is_empty() {
                    usage.insert(class_resource("requests.storage"), size);
                }
            }
        }
        name @ ("configmaps" | "secrets" | "resourcequotas" | "replicationcontrollers") => {
            usage.insert(name.to_owned(), one);
        }
        _ => {}
    }
    usage
}

/// Adds a ResourceClaim's devices by class. Of a request's alternatives, the largest of each class counts.
fn add_device_usage(claim: &Document, usage: &mut ResourceList) {
    for request in claim.get_array("spec.devices.requests") {
        let mut counts: BTreeMap<&str, i64> = BTreeMap::new();
        for alternative in
            request["firstAvailable"].as_array().into_iter().flatten().chain(request.get("exactly"))
        {
            let Some(class) = alternative["deviceClassName"].as_str() else { continue };
            let count = match alternative["allocationMode"].as_str() {
                Some("All") => MAX_DEVICES_PER_CLAIM,
                _ => alternative["count"].as_i64().unwrap_or(1),
            };
            let largest = counts.entry(class).or_default();
            *largest = count.max(*largest);
        }
        for (class, count) in counts {
            let total =
                usage.entry(format!("{class}.deviceclass.resource.k8s.io/devices")).or_insert(Quantity::ZERO);
            *total = total.plus(Quantity::whole(count));
        }
    }
}

fn add_pod_usage(pod: &Document, usage: &mut ResourceList) {
    // A terminated pod counts as an object but uses no compute resources.
    if matches!(pod.get_str("status.phase"), Some("Succeeded" | "Failed")) {
        return;
    }
    usage.insert("pods".to_owned(), Quantity::whole(1));
    for (name, amount) in PodView::from(pod).requests() {
        match &*name {
            "cpu" | "memory" | "ephemeral-storage" => {
                usage.insert(name.clone(), amount);
                usage.insert(format!("requests.{name}"), amount);
            }
            _ if name.starts_with("hugepages-") => {
                usage.insert(name.clone(), amount);
                usage.insert(format!("requests.{name}"), amount);
            }
            _ => {
                usage.insert(format!("requests.{name}"), amount);
            }
        }
    }
    for (name, amount) in PodView::from(pod).limits() {
        if matches!(&*name, "cpu" | "memory" | "ephemeral-storage") {
            usage.insert(format!("limits.{name}"), amount);
        }
    }
}

/// If a quota limits CPU or memory, every container must specify the corresponding request or limit,
/// unless the pod sets pod-level resources.
fn check_required_resources(
    attributes: &AdmissionAttributes<'_>,
    quota: &str,
    hard: &ResourceList,
    pod: &Document,
) -> Result<(), Status> {
    let mut missing: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for name in hard.keys() {
        let (kind, resource) = match name.split_once('.') {
            Some((kind @ ("requests" | "limits"), resource)) => (kind, resource),
            None => ("requests", name.as_str()),
            Some(_) => continue,
        };
        if !matches!(resource, "cpu" | "memory") {
            continue;
        }
        for list in ["spec.containers", "spec.initContainers"] {
            for container in pod.get_array(list) {
                if container.pointer(&format!("/resources/{kind}/{resource}")).is_none() {
                    let container = container["name"].as_str().unwrap_or_default().to_owned();
                    missing.entry(name.clone()).or_default().push(container);
                }
            }
        }
    }
    let has_pod_level_resources = ["spec.resources.requests", "spec.resources.limits"]
        .into_iter()
        .filter_map(|path| pod.get(path)?.as_object())
        .any(|list| list.keys().any(|name| is_pod_level_resource(name)));
    if missing.is_empty() || has_pod_level_resources {
        return Ok(());
    }
    let descriptions: Vec<String> = missing
        .into_iter()
        .map(|(name, containers)| format!("{name} for: {}", containers.join(",")))
        .collect();
    Err(attributes.forbidden(format!("failed quota: {quota}: must specify {}", descriptions.join("; "))))
}

/// Returns true if the object matches all of the quota's scopes. `VolumeAttributesClass` applies to claims;
/// all other scopes apply to pods.
fn in_scope(spec: &Value, new: &Document, group_resource: &str) -> bool {
    // A quota can repeat a scope any number of times, and these scopes look at the whole pod.
    let mut results = BTreeMap::new();
    let mut matches = |scope: &str, operator: &str, values: &[&str]| {
        let evaluate = || scope_matches(scope, operator, values, new, group_resource);
        match scope {
            "PriorityClass" | "VolumeAttributesClass" => evaluate(),
            _ => *results.entry(scope.to_owned()).or_insert_with(evaluate),
        }
    };
    let scopes = spec.get("scopes");
    let simple = scopes
        .into_iter()
        .filter_map(Value::as_array)
        .flatten()
        .filter_map(Value::as_str)
        .all(|scope| matches(scope, "Exists", &[]));
    let selector = spec.pointer("/scopeSelector/matchExpressions");
    simple
        && selector.into_iter().filter_map(Value::as_array).flatten().all(|expression| {
            let text = |name: &str| expression.get(name).and_then(Value::as_str).unwrap_or_default();
            let values: Vec<&str> = expression
                .get("values")
                .and_then(Value::as_array)
                .into_iter()
                .flatten()
                .filter_map(Value::as_str)
                .collect();
            matches(text("scopeName"), text("operator"), &values)
        })
}

fn scope_matches(scope: &str, operator: &str, values: &[&str], new: &Document, group_resource: &str) -> bool {
    let compare = |value: &str| match operator {
        "In" => values.contains(&value),
        "NotIn" => !values.contains(&value),
        "DoesNotExist" => value.is_empty(),
        _ => !value.is_empty(),
    };
    if scope == "VolumeAttributesClass" {
        return group_resource == "persistentvolumeclaims"
            && compare(new.get_str("spec.volumeAttributesClassName").unwrap_or_default());
    }
    if group_resource != "pods" {
        return false;
    }
    let terminating = new.get_i64("spec.activeDeadlineSeconds").is_some_and(|seconds| seconds >= 0);
    let is_best_effort = || PodView::from(new).qos_class() == QosClass::BestEffort;
    match scope {
        "Terminating" => terminating,
        "NotTerminating" => !terminating,
        "BestEffort" => is_best_effort(),
        "NotBestEffort" => !is_best_effort(),
        "PriorityClass" => compare(new.get_str("spec.priorityClassName").unwrap_or_default()),
        "CrossNamespacePodAffinity" => ["podAffinity", "podAntiAffinity"].iter().any(|kind| {
            let text = new.get(&format!("spec.affinity.{kind}")).map(Value::to_string).unwrap_or_default();
            text.contains("\"namespaces\"") || text.contains("\"namespaceSelector\"")
        }),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::{FakeCluster, assert_outcome, request};

    #[tokio::test]
    async fn requests_cannot_avoid_their_charge() {
        let (claims, device_claims) = ("v1/persistentvolumeclaims", "resource.k8s.io/v1/resourceclaims");
        let cpu = json!({"hard": {"requests.cpu": "1"}});
        let pod = |resources: Value| json!({"spec": {"resources": resources, "containers": [{"name": "c"}]}});
        let terminating = json!({"hard": {"pods": "0"}, "scopes": ["Terminating"]});
        let deadline = |seconds: i64| json!({"spec": {"activeDeadlineSeconds": seconds}});
        let gold = json!({"hard": {"gold.storageclass.storage.k8s.io/persistentvolumeclaims": "0"}});
        let annotated =
            json!({"metadata": {"annotations": {"volume.beta.kubernetes.io/storage-class": "gold"}}});
        let gpus = json!({"hard": {"gpu.deviceclass.resource.k8s.io/devices": "3"}});
        let devices = |requests: Value| json!({"spec": {"devices": {"requests": requests}}});
        let two = json!({"deviceClassName": "gpu", "count": 2});
        let all = json!({"deviceClassName": "gpu", "allocationMode": "All"});
        let quota_count = json!({"hard": {"resourcequotas": "0"}});
        for (spec, resource, new, old, expected) in [
            (&cpu, "v1/pods", pod(json!({})), None, "must specify"),
            (&cpu, "v1/pods", pod(json!({"requests": {}})), None, "must specify"),
            (&cpu, "v1/pods", pod(json!({"requests": {"cpu": "1"}})), None, ""),
            (&terminating, "v1/pods", deadline(9), Some(json!({"spec": {}})), "exceeded"),
            (&terminating, "v1/pods", deadline(9), Some(deadline(10)), ""),
            (&gold, claims, annotated, None, "exceeded"),
            (&gpus, device_claims, devices(json!([{"firstAvailable": [two, two]}])), None, ""),
            (&gpus, device_claims, devices(json!([{"exactly": two}, {"exactly": two}])), None, "exceeded"),
            (&gpus, device_claims, devices(json!([{"exactly": all}])), None, "exceeded"),
            (&quota_count, "v1/resourcequotas", json!({}), None, "exceeded"),
        ] {
            let mut cluster = FakeCluster::default();
            let metadata = json!({"name": "q", "namespace": "default"});
            cluster.put(
                "v1/resourcequotas",
                json!({"metadata": metadata, "spec": spec, "status": {"hard": spec["hard"]}}),
            );
            let row = format!("{spec} {new}");
            let (new, old) = (Document::from_value(new), old.and_then(Document::from_value));
            let operation =
                if old.is_some() { AdmissionOperation::Update } else { AdmissionOperation::Create };
            let request = request(&cluster, operation, resource, "", "default", "x");
            let outcome = ResourceQuota.validate(&request.attributes(), new.as_ref(), old.as_ref()).await;
            assert_outcome(outcome, expected, &row);
        }
    }
}
