//! ResourceQuota: limits the resources that a namespace can use.
//!
//! The new usage is committed atomically with the object that causes it, so two requests cannot both take the
//! last slot. The second request is admitted again and sees the first one's usage. Usage decreases only
//! through the quota controller, which recounts it.
//!
//! Upstream: `apiserver/pkg/admission/plugin/resourcequota` and `pkg/quota/v1/evaluator/core`.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use api_helpers::{
    ContainerRole, DEVICE_CLASS_RESOURCE_PREFIX, EXTENDED_RESOURCE_CLAIM_ANNOTATION, PodView, QosClass,
    ResourceSum, is_extended_resource, is_pod_level_resource, parse_amounts,
};
use api_machinery::{Document, Gvr, Object, Quantity, Status, steps};
use async_trait::async_trait;
use jiff::Timestamp;
use serde_json::{Map, Value};

use crate::attributes::{AdmissionAttributes, AdmissionOperation, SideWrite};
use crate::chain::AdmissionPlugin;
use crate::resources::ResourceList;
use crate::storage::class_of;

pub(crate) struct ResourceQuota;

const QUOTAS: Gvr = Gvr::core("resourcequotas");
const PODS: Gvr = Gvr::core("pods");
const DEVICE_CLASSES: Gvr = Gvr::new("resource.k8s.io", "v1", "deviceclasses");
const DEVICE_CLAIMS: &str = "resourceclaims.resource.k8s.io";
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
        let counted = counted && !is_ignored_by_quota(attributes.gvr);
        if attributes.namespace.is_empty() || !counted || attributes.options.exempt {
            return Ok(Vec::new());
        }

        let quotas = attributes.lookup.list(&QUOTAS, Some(attributes.namespace));
        if quotas.is_empty() {
            return Ok(Vec::new());
        }

        let group_resource = attributes.gvr.group_resource();
        let mut evaluator = QuotaEvaluator::new(attributes.lookup.now());
        if group_resource == DEVICE_CLAIMS {
            look_up_devices(&mut evaluator, attributes, new);
        }

        let usage = evaluator.object_usage(attributes.gvr, new);
        let mut increase = usage.clone();
        if attributes.operation == AdmissionOperation::Update
            && let Some(old) = old
        {
            let before = evaluator.object_usage(attributes.gvr, old);
            for (name, amount) in &mut increase {
                if let Some(before) = before.get(name) {
                    *amount = amount.minus(*before);
                }
            }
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
            let hard = crate::resources::amounts(spec.get("hard"));
            if group_resource == "pods" && (!was_counted || attributes.subresource == "resize") {
                check_required_resources(attributes, &quota.header.name, &hard, new)?;
            }
            if let Some(write) = charge(attributes, &quota, &hard, amounts)? {
                writes.push(write);
            }
        }
        Ok(writes)
    }
}

/// Returns true for the resources that no quota limits. Events must be written especially when a namespace
/// is at its limits, and the others are not stored.
pub fn is_ignored_by_quota(gvr: &Gvr) -> bool {
    matches!(
        (&*gvr.group, &*gvr.resource),
        ("" | "events.k8s.io", "events") | ("", "bindings") | ("authorization.k8s.io", _)
    )
}

/// Adds the objects that the usage of a ResourceClaim depends on.
fn look_up_devices(evaluator: &mut QuotaEvaluator, attributes: &AdmissionAttributes<'_>, claim: &Document) {
    let lookup = attributes.lookup;
    let namespace = Some(attributes.namespace);
    let classes = devices_by_class(claim).into_keys();
    evaluator.add_device_classes(&Vec::from_iter(
        classes.filter_map(|class| lookup.get(&DEVICE_CLASSES, None, class)),
    ));
    let owner = claim.owners().into_iter().find(|owner| owner.controller == Some(true));
    if let Some(pod) = owner
        .filter(|_| claim.annotation(EXTENDED_RESOURCE_CLAIM_ANNOTATION).is_some())
        .and_then(|owner| lookup.get(&PODS, namespace, &owner.name))
    {
        evaluator.add_pods(&[pod], &lookup.list(attributes.gvr, namespace));
    }
}

/// Checks that `increase` fits into the quota's `hard` limits, and returns the write of the new usage.
fn charge(
    attributes: &AdmissionAttributes<'_>,
    quota: &Arc<Object>,
    hard: &ResourceList,
    increase: &ResourceList,
) -> Result<Option<SideWrite>, Status> {
    let amounts = |path: &str| crate::resources::amounts(quota.field(path).as_ref());
    let name = &quota.header.name;

    // Admission charges only increases. The quota controller handles decreases.
    let requested: ResourceList = increase
        .iter()
        .filter(|(name, amount)| hard.contains_key(*name) && **amount > Quantity::ZERO)
        .map(|(name, amount)| (name.clone(), *amount))
        .collect();
    if requested.is_empty() {
        return Ok(None);
    }

    // Until the controller has seen a limit, its usage starts at zero. Clients create a quota and the objects
    // that it counts together, and upstream does not refuse them.
    let status_hard = amounts("status.hard");
    let used = amounts("status.used");
    if requested.keys().any(|name| status_hard.contains_key(name) && !used.contains_key(name)) {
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
            format_amounts(hard)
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

/// Computes the quota usage of objects in one namespace. Admission and the quota controller both use it, so a
/// recount always agrees with admission.
pub struct QuotaEvaluator {
    now: Timestamp,
    /// `spec.extendedResourceName` by DeviceClass name.
    extended_resources: HashMap<String, String>,
    /// Pods by UID, each with the name of the claim for its extended resources, if it has one yet.
    pods: HashMap<String, (Arc<Object>, Option<String>)>,
}

impl QuotaEvaluator {
    pub fn new(now: Timestamp) -> QuotaEvaluator {
        QuotaEvaluator { now, extended_resources: HashMap::new(), pods: HashMap::new() }
    }

    /// Adds DeviceClasses. A ResourceClaim for a class also counts toward the class's extended resource.
    pub fn add_device_classes(&mut self, classes: &[Arc<Object>]) {
        for class in classes {
            if let Some(Value::String(resource)) = class.field("spec.extendedResourceName") {
                self.extended_resources.insert(class.header.name.to_string(), resource);
            }
        }
    }

    /// Adds pods, so that the claim for a pod's extended resources is not charged for them a second time.
    /// `claims` are all ResourceClaims of the namespace.
    pub fn add_pods(&mut self, pods: &[Arc<Object>], claims: &[Arc<Object>]) {
        // Anybody can set the annotation, so only one claim per pod is exempt.
        let mut first_claims: HashMap<&str, &str> = HashMap::new();
        for claim in claims {
            let is_extended = |annotations: Value| annotations[EXTENDED_RESOURCE_CLAIM_ANNOTATION] == "true";
            if let Some(owner) = claim.controller()
                && claim.field("metadata.annotations").is_some_and(is_extended)
            {
                let name: &str = &claim.header.name;
                let first = first_claims.entry(owner.uid.as_str()).or_insert(name);
                *first = name.min(*first);
            }
        }
        for pod in pods {
            let uid = pod.header.uid.to_string();
            let recorded = pod.field("status.extendedResourceClaimStatus.resourceClaimName");
            let claim = recorded.as_ref().and_then(Value::as_str);
            let claim = claim.or(first_claims.get(uid.as_str()).copied()).map(str::to_owned);
            self.pods.insert(uid, (pod.clone(), claim));
        }
    }

    /// Returns the usage that `object`, of the resource `gvr`, has under a quota with this `spec`.
    ///
    /// The result is keyed by quota resource name and has only names in `spec.hard`. It is empty if the object
    /// is outside the quota's scopes.
    pub fn usage(&self, spec: &Value, gvr: &Gvr, object: &Document) -> BTreeMap<String, Quantity> {
        if !in_scope(spec, object, &gvr.group_resource()) {
            return ResourceList::new();
        }
        let mut usage = self.object_usage(gvr, object);
        usage.retain(|name, _| spec["hard"].get(name).is_some());
        usage
    }

    /// Returns the usage of one object, keyed by quota resource name.
    fn object_usage(&self, gvr: &Gvr, object: &Document) -> ResourceList {
        let mut usage = standalone_usage(gvr, object);
        match (&*gvr.group, &*gvr.resource) {
            ("", "pods") => usage.extend(pod_usage(object, self.now)),
            ("resource.k8s.io", "resourceclaims") => usage.extend(self.device_usage(object)),
            _ => {}
        }
        usage
    }

    /// Returns a ResourceClaim's devices under all names of their classes.
    fn device_usage(&self, claim: &Document) -> ResourceList {
        let mut usage = ResourceList::new();
        let mut extended = ResourceList::new();
        for (class, count) in devices_by_class(claim) {
            usage.insert(format!("{class}.deviceclass.resource.k8s.io/devices"), count);
            let implicit = format!("{DEVICE_CLASS_RESOURCE_PREFIX}{class}");
            for resource in [&implicit].into_iter().chain(self.extended_resources.get(class)) {
                let total = extended.entry(format!("requests.{resource}")).or_default();
                *total = total.plus(count);
            }
        }
        let charged = self.owner_usage(claim).unwrap_or_default();
        for (name, count) in extended {
            let rest = count.minus(charged.get(&name).copied().unwrap_or_default());
            usage.extend((rest > Quantity::ZERO).then_some((name, rest)));
        }
        usage
    }

    /// Returns the usage of the pod for whose extended resources the claim was created, if there is one.
    fn owner_usage(&self, claim: &Document) -> Option<ResourceList> {
        let owner = claim.owners().into_iter().find(|owner| owner.controller == Some(true))?;
        let (pod, name) = self.pods.get(&owner.uid)?;
        if claim.annotation(EXTENDED_RESOURCE_CLAIM_ANNOTATION) != Some("true")
            || name.as_ref().is_some_and(|name| name != claim.name())
        {
            return None;
        }
        Some(pod_usage(&pod.to_document().ok()?, self.now))
    }
}

/// Returns the part of an object's usage that depends on neither the time nor other objects.
fn standalone_usage(gvr: &Gvr, object: &Document) -> ResourceList {
    let one = Quantity::whole(1);
    let mut usage = ResourceList::new();
    let generic = if gvr.group.is_empty() {
        format!("count/{}", gvr.resource)
    } else {
        format!("count/{}.{}", gvr.resource, gvr.group)
    };
    usage.insert(generic, one);

    if !gvr.group.is_empty() {
        return usage;
    }

    match &*gvr.resource {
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
                .reduce(|requested, allocated| if allocated > requested { allocated } else { requested })
                .map(|size| if size.is_whole() { size } else { Quantity::whole(size.value()) });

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

/// Counts a ResourceClaim's devices by class. Of a request's alternatives, the largest of each class counts.
fn devices_by_class(claim: &Document) -> BTreeMap<&str, Quantity> {
    let mut totals: BTreeMap<&str, Quantity> = BTreeMap::new();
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
            let total = totals.entry(class).or_default();
            *total = total.plus(Quantity::whole(count));
        }
    }
    totals
}

/// Returns what a pod uses in addition to its object count.
fn pod_usage(pod: &Document, now: Timestamp) -> ResourceList {
    // A pod that is stuck in deletion, usually on a lost node, must not keep its replacement out.
    let deletion = pod.get_str("metadata.deletionTimestamp").and_then(|text| text.parse::<Timestamp>().ok());
    let is_overdue = deletion
        .zip(pod.get_i64("metadata.deletionGracePeriodSeconds"))
        .is_some_and(|(deletion, grace_s)| now.as_second() > deletion.as_second().saturating_add(grace_s));
    if is_overdue || matches!(pod.get_str("status.phase"), Some("Succeeded" | "Failed")) {
        return ResourceList::new();
    }

    let lists = ["status.initContainerStatuses", "status.containerStatuses"].into_iter();
    let statuses: HashMap<&str, &Value> = lists
        .flat_map(|list| pod.get_array(list))
        .filter_map(|status| Some((status["name"].as_str()?, status)))
        .collect();

    // During a resize, a container keeps its old amounts until the kubelet reports the new ones.
    let view = PodView::from(pod);
    let peak = |pointers: &[&str]| -> ResourceList {
        view.peak(|role, container| {
            let mut amounts: ResourceList = parse_amounts(container.pointer(pointers[0]));
            let status = statuses.get(container["name"].as_str().unwrap_or_default());
            if let Some(status) = status.filter(|_| role != ContainerRole::Init) {
                for pointer in pointers {
                    amounts.raise_to(&parse_amounts(status.pointer(pointer)));
                }
            }
            amounts
        })
    };

    let pod_level =
        |kind: &str| -> ResourceList { parse_amounts(pod.pointer(&format!("/spec/resources/{kind}"))) };
    let requests =
        view.total_requests(peak(&["/resources/requests", "/allocatedResources"]), &pod_level("requests"));
    let limits = view.total_limits(peak(&["/resources/limits"]), &pod_level("limits"));

    let is_compute = |name: &str| matches!(name, "cpu" | "memory" | "ephemeral-storage");
    let mut usage = ResourceList::from([("pods".to_owned(), Quantity::whole(1))]);
    for (name, amount) in requests {
        if is_compute(&name) || name.starts_with("hugepages-") {
            usage.insert(name.clone(), amount);
        } else if !is_extended_resource(&name) {
            continue;
        }
        usage.insert(format!("requests.{name}"), amount);
    }
    for (name, amount) in limits.into_iter().filter(|(name, _)| is_compute(name)) {
        usage.insert(format!("limits.{name}"), amount);
    }
    usage
}

/// If a quota limits CPU or memory, every container must specify the corresponding request or limit,
/// unless the pod sets pod-level resources.
fn check_required_resources(
    attributes: &AdmissionAttributes<'_>,
    quota: &str,
    hard: &ResourceList,
    pod: &Document,
) -> Result<(), Status> {
    let mut missing: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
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
                    missing.entry(name.clone()).or_default().insert(container);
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
        .map(|(name, containers)| format!("{name} for: {}", Vec::from_iter(containers).join(",")))
        .collect();
    Err(attributes.forbidden(format!("failed quota: {quota}: must specify {}", descriptions.join("; "))))
}

/// Returns true if the object matches all of the quota's scopes. `VolumeAttributesClass` applies to claims;
/// all other scopes apply to pods.
fn in_scope(spec: &Value, new: &Document, group_resource: &str) -> bool {
    // A quota can repeat a scope any number of times, and these scopes look at the whole pod.
    let mut results = BTreeMap::new();
    let mut matches = |scope: &str, operator: &str, values: &[&str]| {
        steps::charge(1 + values.len());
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
        // While a volume is being modified, it counts toward its current class and its new class.
        let paths = [
            "spec.volumeAttributesClassName",
            "status.currentVolumeAttributesClassName",
            "status.modifyVolumeStatus.targetVolumeAttributesClassName",
        ];
        let classes = Vec::from_iter(
            paths.into_iter().filter_map(|path| new.get_str(path)).filter(|class| !class.is_empty()),
        );
        return group_resource == "persistentvolumeclaims"
            && if classes.is_empty() { compare("") } else { classes.into_iter().any(compare) };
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
            let terms = |prefix: &str| {
                new.get_array(&format!("spec.affinity.{kind}.{prefix}DuringSchedulingIgnoredDuringExecution"))
            };
            let preferred = terms("preferred").iter().map(|weighted| &weighted["podAffinityTerm"]);
            terms("required")
                .iter()
                .chain(preferred)
                .any(|term| term["namespaces"].get(0).is_some() || term["namespaceSelector"].is_object())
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
        let claims = "v1/persistentvolumeclaims";
        let device_claims = "resource.k8s.io/v1/resourceclaims";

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
        let no_events = json!({"hard": {"count/events": "0"}});
        let terminating_cpu = json!({"hard": {"cpu": "1"}, "scopes": ["Terminating"]});
        let unbounded = |seconds: Option<i64>| json!({"spec": {"activeDeadlineSeconds": seconds, "containers": [{"name": "c"}]}});

        let cross_namespace = json!({"hard": {"pods": "0"}, "scopes": ["CrossNamespacePodAffinity"]});
        let affinity = |term: Value| json!({"spec": {"affinity": {"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}}}});
        let by_label = affinity(json!({"labelSelector": {"matchLabels": {"namespaces": "a"}}}));

        let fast = json!({"scopeName": "VolumeAttributesClass", "operator": "In", "values": ["fast"]});
        let no_fast =
            json!({"hard": {"persistentvolumeclaims": "0"}, "scopeSelector": {"matchExpressions": [fast]}});
        let class = |spec: &str, current: &str| json!({"spec": {"volumeAttributesClassName": spec}, "status": {"currentVolumeAttributesClassName": current}});

        for (spec, resource, new, old, expected) in [
            (&no_events, "v1/events", json!({}), None, ""),
            (&terminating_cpu, "v1/pods", unbounded(Some(9)), Some(unbounded(None)), "must specify"),
            (&cross_namespace, "v1/pods", affinity(json!({"namespaceSelector": {}})), None, "exceeded"),
            (&cross_namespace, "v1/pods", affinity(json!({"namespaces": ["a"]})), None, "exceeded"),
            (&cross_namespace, "v1/pods", by_label, None, ""),
            (&no_fast, claims, class("fast", "slow"), Some(class("slow", "slow")), "exceeded"),
            (&no_fast, claims, class("fast", "fast"), Some(class("slow", "fast")), ""),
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
            cluster.put("v1/resourcequotas", json!({"metadata": metadata, "spec": spec}));

            let row = format!("{spec} {new}");
            let new = Document::from_value(new);
            let old = old.and_then(Document::from_value);
            let operation =
                if old.is_some() { AdmissionOperation::Update } else { AdmissionOperation::Create };
            let request = request(&cluster, operation, resource, "", "default", "x");
            let outcome = ResourceQuota.validate(&request.attributes(), new.as_ref(), old.as_ref()).await;
            assert_outcome(outcome, expected, &row);
        }
    }

    #[test]
    fn pods_use_their_old_amounts_until_resized_and_nothing_once_overdue() {
        let cpu = |amount: &str| json!({"name": "c", "resources": {"requests": {"cpu": amount}, "limits": {"cpu": amount}}});
        let deleted = |grace_s: i64| json!({"deletionTimestamp": "1970-01-01T00:00:00Z", "deletionGracePeriodSeconds": grace_s});
        for (metadata, actual, expected) in [
            (json!({}), "1", Some(2)),
            (json!({}), "3", Some(3)),
            (deleted(60), "2", Some(2)),
            (deleted(59), "2", None),
        ] {
            let pod = json!({"metadata": metadata, "spec": {"containers": [cpu("2")]}, "status": {"containerStatuses": [cpu(actual)]}});
            let usage = pod_usage(&Document::from_value(pod).unwrap(), Timestamp::from_second(60).unwrap());
            for name in ["requests.cpu", "limits.cpu"] {
                assert_eq!(usage.get(name).map(Quantity::value), expected, "{name} {metadata} {actual}");
            }
        }
    }

    #[tokio::test]
    async fn claims_count_as_extended_resources_unless_their_pod_already_does() {
        const UID: &str = "0190163d-8694-739b-aea5-966c26f8ad91";
        let claims = "resource.k8s.io/v1/resourceclaims";
        let explicit = "requests.x.io/gpu";

        let claim = |name: &str, is_extended: bool, count: i64| {
            let owner =
                json!({"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": UID, "controller": true});
            json!({"metadata": {"name": name, "namespace": "default", "ownerReferences": [owner],
                    "annotations": {EXTENDED_RESOURCE_CLAIM_ANNOTATION: is_extended.to_string()}},
                "spec": {"devices": {"requests": [{"exactly": {"deviceClassName": "gpu", "count": count}}]}}})
        };

        for (limit, new, has_other_claim, expected) in [
            (explicit, claim("c", false, 1), false, "exceeded"),
            (explicit, claim("c", true, 2), false, ""),
            (explicit, claim("c", true, 3), false, "requested: requests.x.io/gpu=1,"),
            (explicit, claim("c", true, 2), true, "exceeded"),
            ("requests.deviceclass.resource.kubernetes.io/gpu", claim("c", true, 2), false, "exceeded"),
            ("gpu.deviceclass.resource.k8s.io/devices", claim("c", true, 2), false, "exceeded"),
        ] {
            let mut cluster = FakeCluster::default();
            let metadata = json!({"name": "p", "namespace": "default", "uid": UID});
            let container = json!({"resources": {"requests": {"x.io/gpu": "2"}}});
            cluster.put("v1/pods", json!({"metadata": metadata, "spec": {"containers": [container]}}));
            cluster.put("v1/resourcequotas", json!({"metadata": metadata, "spec": {"hard": {limit: "0"}}}));
            cluster.put(
                "resource.k8s.io/v1/deviceclasses",
                json!({"metadata": {"name": "gpu"}, "spec": {"extendedResourceName": "x.io/gpu"}}),
            );
            if has_other_claim {
                cluster.put(claims, claim("other", true, 2));
            }

            let row = format!("{limit} {new}");
            let new = Document::from_value(new);
            let request = request(&cluster, AdmissionOperation::Create, claims, "", "default", "c");
            let outcome = ResourceQuota.validate(&request.attributes(), new.as_ref(), None).await;
            assert_outcome(outcome, expected, &row);
        }
    }
}
