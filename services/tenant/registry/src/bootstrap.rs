//! Builds the first command of a cluster, which creates its default objects.
//!
//! Everything is written in one log entry. Objects that are identical in every cluster are encoded once per
//! process and stored as shared bodies, so a new cluster only pays for their stamps. Only a few entries
//! (keys, CA bundles) are specific to the cluster.
//!
//! Not here: objects created by controllers (default ServiceAccounts, `kube-root-ca.crt`), and the
//! definitions of the RBAC objects (`tenant_auth::policy`, passed in).

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, LazyLock};

use api_kinds::{ResourceInfo, defaults, kinds};
use api_machinery::{Document, Gvr, ObjectStamp};
use base_clock::rfc3339;
use bytes::Bytes;
use ipnet::Ipv4Net;
use jiff::Timestamp;
use parking_lot::Mutex;
use serde_json::{Value, json};
use store_mvcc::{KeyPrecondition, KeySpace, StoreKey, WriteCommand, WriteOp};
use uuid::Uuid;

use crate::kinds::service_allocation::ip_address;
use crate::kinds::strategy;
use crate::registry::{key, key_name, stored_value};
use crate::strategy::GenerationPolicy;

/// The internal collection that holds keys and certificates. It is not reachable through the API.
pub const KEYS_COLLECTION: &str = "_keys";
const DEFAULT_SERVICE_RANGE: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(10, 96, 0, 0), 16);

/// This key exists in a dual-stack cluster. It is internal, so that neither editing a ServiceCIDR nor a
/// restore can give Services different IP families than pods.
static DUAL_STACK_KEY: LazyLock<StoreKey> = LazyLock::new(|| StoreKey::new("_network", "dual-stack"));

/// The cluster-specific inputs of the bootstrap command.
pub struct BootstrapOptions {
    pub now: Timestamp,
    /// Names and contents of the entries in [`KEYS_COLLECTION`].
    pub keys: Vec<(&'static str, Bytes)>,
    /// The client CA, published in the ConfigMap `kube-system/extension-apiserver-authentication`.
    pub client_ca_pem: String,
    pub front_proxy_ca_pem: String,
    /// Additional objects that are identical in every cluster, such as the RBAC defaults.
    pub defaults: &'static [(Gvr, Document)],
    /// Pods and Services get IPv6 addresses as well as IPv4 ones (KEP-563), for the cluster's whole life.
    pub dual_stack: bool,
}

#[derive(Debug, thiserror::Error)]
pub enum BootstrapError {
    #[error("unknown built-in resource {0}")]
    UnknownResource(Gvr),
}

/// Builds the command that initializes an empty key space. It stores the keys, system namespaces, priority
/// classes, flow control objects, APIServices, `options.defaults` and the `kubernetes` Service.
///
/// Every put requires its key to be absent, so the command cannot overwrite an existing cluster.
///
/// # Errors
/// `UnknownResource` if a default object is not of a built-in resource.
pub fn command(options: &BootstrapOptions) -> Result<WriteCommand, BootstrapError> {
    command_with_service_range(options, DEFAULT_SERVICE_RANGE)
}

/// Like [`command`], for a cluster whose Services get their IPv4 addresses from `service_range`.
pub fn command_with_service_range(
    options: &BootstrapOptions,
    service_range: Ipv4Net,
) -> Result<WriteCommand, BootstrapError> {
    let mut ops = Vec::new();
    let keys =
        options.keys.iter().map(|(name, content)| (StoreKey::new(KEYS_COLLECTION, *name), content.clone()));
    let dual_stack = options.dual_stack.then(|| (DUAL_STACK_KEY.clone(), Bytes::new()));
    for (key, body) in keys.chain(dual_stack) {
        ops.push(WriteOp::Put {
            key,
            value: store_mvcc::StoredValue { body, stamp: Bytes::new() },
            expect: KeyPrecondition::Absent,
            expires_at_ms: None,
            shared: false,
        });
    }

    // Clusters share the bodies of the default objects. Only the stamp belongs to this cluster.
    for template in shared_templates(options.defaults)?.iter() {
        let stamp = ObjectStamp {
            uid: Uuid::new_v4(),
            created: options.now,
            api_version: template.api_version.clone(),
        };
        ops.push(WriteOp::Put {
            key: template.key.clone(),
            value: store_mvcc::StoredValue { body: template.body.clone(), stamp: stamp.encode() },
            expect: KeyPrecondition::Absent,
            expires_at_ms: None,
            shared: true,
        });
    }

    for (gvr, document) in cluster_objects(options, service_range) {
        let resource = kinds().resource(&gvr).ok_or(BootstrapError::UnknownResource(gvr))?;
        ops.push(WriteOp::Put {
            key: key(resource, document.namespace(), document.name()),
            value: stored_value(&document),
            expect: KeyPrecondition::Absent,
            expires_at_ms: None,
            shared: false,
        });
    }

    Ok(WriteCommand { ops, at_ms: options.now.as_millisecond(), ..WriteCommand::default() })
}

/// Returns true if the cluster was created with [`BootstrapOptions::dual_stack`].
pub fn is_dual_stack(space: &KeySpace) -> bool {
    space.get(&DUAL_STACK_KEY).is_some()
}

/// Returns the ranges of the default ServiceCIDR, with the primary family first.
pub fn service_cidrs(ipv4: Ipv4Net, dual_stack: bool) -> Vec<String> {
    [ipv4.to_string()].into_iter().chain(dual_stack.then(|| "fd52:10:96::/112".to_owned())).collect()
}

/// Returns the entries of `defaults` that are missing from the cluster or differ from those of a new cluster.
///
/// Bodies are compared without parsing, because this runs whenever a cluster's controllers start and usually
/// finds nothing.
pub fn outdated_defaults(
    space: &KeySpace,
    defaults: &'static [(Gvr, Document)],
) -> Result<Vec<&'static (Gvr, Document)>, BootstrapError> {
    let templates = shared_templates(defaults)?;
    let default_templates = templates.iter().skip(templates.len() - defaults.len());
    let is_up_to_date = |template: &ObjectTemplate| {
        space.get(&template.key).is_some_and(|entry| entry.value.body == template.body)
    };
    let changed = defaults.iter().zip(default_templates).filter(|(_, template)| !is_up_to_date(template));
    Ok(changed.map(|(default, _)| default).collect())
}

struct ObjectTemplate {
    key: StoreKey,
    body: Bytes,
    api_version: String,
}

type SharedTemplates = Arc<Vec<ObjectTemplate>>;

/// Maximum number of cached template sets. In practice there is one set, plus one per emulated version.
const MAX_CACHED_SETS: usize = 8;

fn shared_templates(extra: &'static [(Gvr, Document)]) -> Result<SharedTemplates, BootstrapError> {
    static SETS: LazyLock<Mutex<HashMap<(usize, usize), SharedTemplates>>> = LazyLock::new(Mutex::default);
    // A static slice is identified by its address and length.
    let cache_key = (extra.as_ptr().addr(), extra.len());
    if let Some(cached) = SETS.lock().get(&cache_key) {
        return Ok(cached.clone());
    }
    let mut templates = Vec::new();
    for (gvr, document) in builtin_objects().iter().chain(extra) {
        let resource = kinds().resource(gvr).ok_or_else(|| BootstrapError::UnknownResource(gvr.clone()))?;
        let document = with_defaults(resource, document);
        let (body, _) = document.to_stored();
        let name = key_name(resource, document.namespace(), document.name());
        let key = StoreKey::new(&*resource.collection, name);
        templates.push(ObjectTemplate { key, body, api_version: resource.storage.api_version() });
    }
    let templates = Arc::new(templates);
    let mut sets = SETS.lock();
    if sets.len() < MAX_CACHED_SETS {
        sets.insert(cache_key, templates.clone());
    }
    Ok(templates)
}

/// Returns `document` with defaults applied, as if it had been created through the API.
fn with_defaults(resource: &ResourceInfo, document: &Document) -> Document {
    let mut document = document.clone();
    document.set("apiVersion", resource.storage.api_version());
    document.set("kind", resource.gvk.kind.to_string());
    defaults::apply(resource.message, &mut document);
    strategy(resource).defaults(&mut document);
    if strategy(resource).generation_policy() != GenerationPolicy::Never {
        document.set_generation(1);
    }
    document
}

fn document(value: Value) -> Document {
    Document::from_value(value).unwrap_or_default()
}

// ---- objects that are identical in every cluster ----

fn builtin_objects() -> Vec<(Gvr, Document)> {
    let mut objects = Vec::new();
    // The entry has no time, which would differ between clusters.
    let managed_fields = json!([{"manager": "kube-apiserver", "operation": "Update", "apiVersion": "v1",
        "fieldsType": "FieldsV1",
        "fieldsV1": {"f:metadata": {"f:labels": {".": {}, "f:kubernetes.io/metadata.name": {}}}}}]);
    for name in ["default", "kube-node-lease", "kube-public", "kube-system"] {
        let value = json!({"metadata": {"name": name, "managedFields": managed_fields},
            "spec": {"finalizers": ["kubernetes"]}, "status": {"phase": "Active"}});
        objects.push((Gvr::core("namespaces"), document(value)));
    }

    for (name, value, description) in [
        (
            "system-cluster-critical",
            2_000_000_000,
            "Used for system critical pods that must run in the cluster, but can be moved to another node if necessary.",
        ),
        (
            "system-node-critical",
            2_000_001_000,
            "Used for system critical pods that must not be moved from their current node.",
        ),
    ] {
        let value = json!({"metadata": {"name": name}, "value": value, "description": description});
        objects.push((Gvr::new("scheduling.k8s.io", "v1", "priorityclasses"), document(value)));
    }

    objects.extend(priority_levels());
    objects.extend(flow_schemas());
    objects.extend(api_services().iter().cloned());
    objects
}

/// Returns the APIServices of the built-in groups, as listed by `kubectl get apiservices`. The priorities are
/// upstream's (`pkg/controlplane/apiserver/aggregator.go`, `cmd/kube-apiserver/app/aggregator.go`).
pub fn api_services() -> &'static [(Gvr, Document)] {
    static API_SERVICES: LazyLock<Vec<(Gvr, Document)>> = LazyLock::new(make_api_services);
    &API_SERVICES
}

fn make_api_services() -> Vec<(Gvr, Document)> {
    let gvr = Gvr::new("apiregistration.k8s.io", "v1", "apiservices");
    let mut services = Vec::new();
    for (group, versions) in kinds().groups() {
        let group_priority = match group {
            "" => 18_000,
            "apps" => 17_800,
            "events.k8s.io" => 17_750,
            "authentication.k8s.io" => 17_700,
            "authorization.k8s.io" => 17_600,
            "autoscaling" => 17_500,
            "batch" => 17_400,
            "certificates.k8s.io" => 17_300,
            "networking.k8s.io" => 17_200,
            "policy" => 17_100,
            "rbac.authorization.k8s.io" => 17_000,
            "storage.k8s.io" => 16_800,
            "apiextensions.k8s.io" | "admissionregistration.k8s.io" => 16_700,
            "scheduling.k8s.io" => 16_600,
            "coordination.k8s.io" => 16_500,
            "node.k8s.io" => 16_300,
            "discovery.k8s.io" | "resource.k8s.io" => 16_200,
            "flowcontrol.apiserver.k8s.io" => 16_100,
            // The aggregator's own group has no APIService. Nor has a group that only some versions serve.
            _ => continue,
        };

        for version in versions {
            let version_priority = match (group, version) {
                ("", _) => 1,
                ("autoscaling", "v2") => 30,
                ("flowcontrol.apiserver.k8s.io" | "resource.k8s.io", "v1") => 21,
                _ => 15,
            };

            let value = json!({
                "metadata": {"name": format!("{version}.{group}"),
                    "labels": {"kube-aggregator.kubernetes.io/automanaged": "onstart"}},
                "spec": {"version": version, "groupPriorityMinimum": group_priority, "versionPriority": version_priority},
                "status": {"conditions": [{"type": "Available", "status": "True", "reason": "Local",
                    "message": "Local APIServices are always available"}]},
            });
            let mut service = document(value);
            if !group.is_empty() {
                service.set("spec.group", group);
            }
            services.push((gvr.clone(), service));
        }
    }
    services
}

const FLOW_CONTROL_GROUP: &str = "flowcontrol.apiserver.k8s.io";
const AUTO_UPDATE: &str = "apf.kubernetes.io/autoupdate-spec";

/// Names of the mandatory priority levels and flow schemas. These schemas are matched first and last.
pub const MANDATORY_FLOWS: [&str; 2] = ["exempt", "catch-all"];

/// Returns the default PriorityLevelConfigurations and FlowSchemas. Every cluster starts with them, and they
/// are recreated if deleted.
pub fn flow_control() -> &'static [(Gvr, Document)] {
    static API_SERVICES: LazyLock<Vec<(Gvr, Document)>> = LazyLock::new(|| {
        let objects = priority_levels().into_iter().chain(flow_schemas());
        objects
            .filter_map(|(gvr, object)| {
                let object = with_defaults(kinds().resource(&gvr)?, &object);
                Some((gvr, object))
            })
            .collect()
    });
    &API_SERVICES
}

struct PriorityLevelDefault {
    name: &'static str,
    shares: i64,
    lendable_percent: i64,
    /// Number of queues and hand size. `None` if excess requests are rejected instead of queued.
    queues: Option<(i64, i64)>,
}

const fn level(
    name: &'static str,
    shares: i64,
    lendable_percent: i64,
    queues: Option<(i64, i64)>,
) -> PriorityLevelDefault {
    PriorityLevelDefault { name, shares, lendable_percent, queues }
}

const LEVELS: [PriorityLevelDefault; 7] = [
    level("catch-all", 5, 0, None),
    level("system", 30, 33, Some((64, 6))),
    level("node-high", 40, 25, Some((64, 6))),
    level("leader-election", 10, 0, Some((16, 4))),
    level("workload-high", 40, 50, Some((128, 6))),
    level("workload-low", 100, 90, Some((128, 6))),
    level("global-default", 20, 50, Some((128, 6))),
];

fn priority_levels() -> Vec<(Gvr, Document)> {
    let gvr = Gvr::new(FLOW_CONTROL_GROUP, "v1", "prioritylevelconfigurations");
    let metadata = |name: &str| json!({"name": name, "annotations": {AUTO_UPDATE: "true"}});
    let exempt = json!({"metadata": metadata("exempt"), "spec": {"type": "Exempt",
        "exempt": {"nominalConcurrencyShares": 0, "lendablePercent": 0}}, "status": {}});
    let mut levels = vec![(gvr.clone(), document(exempt))];
    for PriorityLevelDefault { name, shares, lendable_percent: lendable, queues } in LEVELS {
        let response = match queues {
            None => json!({"type": "Reject"}),
            Some((queues, hand_size)) => json!({"type": "Queue",
                "queuing": {"queues": queues, "handSize": hand_size, "queueLengthLimit": 50}}),
        };
        let limited = json!({"nominalConcurrencyShares": shares, "lendablePercent": lendable, "limitResponse": response});
        let level = json!({"metadata": metadata(name), "spec": {"type": "Limited", "limited": limited}, "status": {}});
        levels.push((gvr.clone(), document(level)));
    }
    levels
}

/// Returns the required spec of a mandatory flow schema or priority level. These cannot be changed, because
/// every request must be able to fall back on them.
pub(crate) fn mandatory_spec(resource: &str, name: &str) -> Option<Value> {
    if !matches!(name, "catch-all" | "exempt") {
        return None;
    }
    let objects = if resource == "flowschemas" { flow_schemas() } else { priority_levels() };
    objects.iter().find(|(_, object)| object.name() == name)?.1.spec().cloned()
}

fn flow_schemas() -> Vec<(Gvr, Document)> {
    let gvr = Gvr::new(FLOW_CONTROL_GROUP, "v1", "flowschemas");
    let group = |name: &str| json!({"kind": "Group", "group": {"name": name}});
    let user = |name: &str| json!({"kind": "User", "user": {"name": name}});
    let system_accounts =
        || json!({"kind": "ServiceAccount", "serviceAccount": {"name": "*", "namespace": "kube-system"}});
    let all_users = || vec![group("system:unauthenticated"), group("system:authenticated")];

    let rule = |verbs: Value, api_group: &str, resources: Value, cluster: bool| {
        let mut rule =
            json!({"verbs": verbs, "apiGroups": [api_group], "resources": resources, "namespaces": ["*"]});
        if cluster {
            rule["clusterScope"] = true.into();
        }
        rule
    };
    let match_all_requests = |subjects: Vec<Value>| {
        json!({"subjects": subjects, "resourceRules": [rule(json!(["*"]), "*", json!(["*"]), true)],
            "nonResourceRules": [{"verbs": ["*"], "nonResourceURLs": ["*"]}]})
    };

    let probes = json!({"subjects": all_users(),
        "nonResourceRules": [{"verbs": ["get"], "nonResourceURLs": ["/healthz", "/readyz", "/livez"]}]});
    let election = json!({
        "subjects": [user("system:kube-controller-manager"), user("system:kube-scheduler"), system_accounts()],
        "resourceRules": [rule(json!(["get", "create", "update"]), "coordination.k8s.io", json!(["leases"]), false)]});
    let heartbeats = json!({"subjects": [group("system:nodes")], "resourceRules": [
        rule(json!(["*"]), "", json!(["nodes", "nodes/status"]), true),
        rule(json!(["*"]), "coordination.k8s.io", json!(["leases"]), false)]});

    let by_user = Some("ByUser");
    let by_namespace = Some("ByNamespace");
    let rows: Vec<(&str, &str, i64, Option<&str>, Value)> = vec![
        ("exempt", "exempt", 1, None, match_all_requests(vec![group("system:masters")])),
        ("probes", "exempt", 2, None, probes),
        ("system-leader-election", "leader-election", 100, by_user, election),
        ("system-node-high", "node-high", 400, by_user, heartbeats),
        ("system-nodes", "system", 500, by_user, match_all_requests(vec![group("system:nodes")])),
        (
            "kube-controller-manager",
            "workload-high",
            800,
            by_namespace,
            match_all_requests(vec![user("system:kube-controller-manager")]),
        ),
        (
            "kube-scheduler",
            "workload-high",
            800,
            by_namespace,
            match_all_requests(vec![user("system:kube-scheduler")]),
        ),
        (
            "kube-system-service-accounts",
            "workload-high",
            900,
            by_namespace,
            match_all_requests(vec![system_accounts()]),
        ),
        (
            "service-accounts",
            "workload-low",
            9000,
            by_user,
            match_all_requests(vec![group("system:serviceaccounts")]),
        ),
        ("global-default", "global-default", 9900, by_user, match_all_requests(all_users())),
        ("catch-all", "catch-all", 10_000, by_user, match_all_requests(all_users())),
    ];

    let schema = |(name, level, precedence, method, rule): (&str, &str, i64, Option<&str>, Value)| {
        let mut schema = json!({"metadata": {"name": name, "annotations": {AUTO_UPDATE: "true"}},
            "spec": {"priorityLevelConfiguration": {"name": level}, "matchingPrecedence": precedence, "rules": [rule]},
            // No timestamp, so that all clusters can share these bodies.
            "status": {"conditions": [{"type": "Dangling", "status": "False", "reason": "Found", "message": format!(
                "This FlowSchema references the PriorityLevelConfiguration object named {level:?} and it exists")}]}});
        if let Some(method) = method {
            schema["spec"]["distinguisherMethod"] = json!({"type": method});
        }
        (gvr.clone(), document(schema))
    };
    rows.into_iter().map(schema).collect()
}

// ---- cluster-specific objects ----

fn cluster_objects(options: &BootstrapOptions, service_range: Ipv4Net) -> Vec<(Gvr, Document)> {
    let now = rfc3339(options.now);
    let stamped = |value: Value| {
        let mut document = document(value);
        document.set("metadata.uid", Uuid::new_v4().to_string());
        document.set("metadata.creationTimestamp", now.as_str());
        document
    };

    let mut objects = Vec::new();
    let ranges = stamped(json!({"apiVersion": "networking.k8s.io/v1", "kind": "ServiceCIDR",
        "metadata": {"name": "kubernetes", "generation": 1,
            "finalizers": ["networking.k8s.io/service-cidr-finalizer"]},
        "spec": {"cidrs": service_cidrs(service_range, options.dual_stack)},
        "status": {"conditions": [{"type": "Ready", "status": "True", "lastTransitionTime": now,
            "reason": "", "message": "Kubernetes Service CIDR is ready"}]}}));
    objects.push((Gvr::new("networking.k8s.io", "v1", "servicecidrs"), ranges));

    let cluster_ip = IpAddr::V4(Ipv4Addr::from_bits(service_range.network().to_bits() | 1));
    let address = ip_address(cluster_ip, "default", "kubernetes", options.now);
    objects.push((Gvr::new("networking.k8s.io", "v1", "ipaddresses"), address));
    objects.push((
        Gvr::core("services"),
        stamped(json!({"apiVersion": "v1", "kind": "Service",
            "metadata": {"name": "kubernetes", "namespace": "default",
                "labels": {"component": "apiserver", "provider": "kubernetes"}},
            "spec": {"clusterIP": cluster_ip, "clusterIPs": [cluster_ip], "type": "ClusterIP",
                "internalTrafficPolicy": "Cluster", "ipFamilies": ["IPv4"], "ipFamilyPolicy": "SingleStack",
                "sessionAffinity": "None",
                "ports": [{"name": "https", "port": 443, "protocol": "TCP", "targetPort": 6443}]},
            "status": {"loadBalancer": {}}})),
    ));

    objects.push((
        Gvr::core("endpoints"),
        stamped(json!({"apiVersion": "v1", "kind": "Endpoints",
            "metadata": {"name": "kubernetes", "namespace": "default",
                "labels": {"endpointslice.kubernetes.io/skip-mirror": "true"}},
            "subsets": [{"addresses": [{"ip": API_ADDRESS}],
                "ports": [{"name": "https", "port": 6443, "protocol": "TCP"}]}]})),
    ));
    objects.push((
        Gvr::new("discovery.k8s.io", "v1", "endpointslices"),
        stamped(json!({"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
            "metadata": {"name": "kubernetes", "namespace": "default", "generation": 1,
                "labels": {"kubernetes.io/service-name": "kubernetes"}},
            "addressType": "IPv4",
            "endpoints": [{"addresses": [API_ADDRESS], "conditions": {"ready": true}}],
            "ports": [{"name": "https", "port": 6443, "protocol": "TCP"}]})),
    ));

    objects.push((
        Gvr::core("configmaps"),
        stamped(json!({"apiVersion": "v1", "kind": "ConfigMap",
            "metadata": {"name": "extension-apiserver-authentication", "namespace": "kube-system"},
            "data": {
                "client-ca-file": options.client_ca_pem,
                "requestheader-allowed-names": "[\"front-proxy-client\"]",
                "requestheader-client-ca-file": options.front_proxy_ca_pem,
                "requestheader-extra-headers-prefix": "[\"X-Remote-Extra-\"]",
                "requestheader-group-headers": "[\"X-Remote-Group\"]",
                "requestheader-uid-headers": "[\"X-Remote-Uid\"]",
                "requestheader-username-headers": "[\"X-Remote-User\"]"}})),
    ));
    objects
}

/// The endpoint address of the `kubernetes` Service. Each node redirects it to its own tunnel, so it is a
/// reserved documentation address (RFC 5737). Some test networks use the first addresses of that range for their
/// routers. The API server's certificate is valid for it.
pub const API_ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 249);
