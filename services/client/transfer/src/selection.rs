//! Decides which objects move to another cluster.
//!
//! [`exclusion`] judges each object alone. [`select`] then follows references, and leaves out whatever cannot work
//! without an object that is left out. A user's workload is never left out for a reference in its pods, because its
//! owner can repair that; `blocked` names it.

use std::collections::{HashMap, HashSet};

use api_copy::{
    has_finished, is_automatic_token, is_declared, is_join_token, is_runtime_state, is_snapshot_mirror,
    is_temporary_hook,
};
use api_machinery::Document;
use api_machinery::json::{items, list_at, str_at, text};
use serde_json::Value;

use crate::guards::is_guard;
use crate::object::{
    ADMISSION_GROUP, ObjectKey, RBAC_GROUP, annotation, built_in_kind, document, edit, group_of, label,
    name_of, namespace_of, owners_of, pod_spec,
};
use crate::report::{TransferOutcome, TransferResult};
use crate::{providers, storage, webhooks};

/// The kinds that a controller creates again. Other owned objects, such as Secrets, may hold state.
const GENERATED_KINDS: [&str; 6] =
    ["ControllerRevision", "EndpointSlice", "Job", "Pod", "ReplicaSet", "ResourceClaim"];

/// The objects in `kube-system` that describe their own cluster.
const GENERATED_SYSTEM_OBJECTS: [(&str, &str); 5] = [
    ("ConfigMap", "kubeadm-config"),
    ("ConfigMap", "kubelet-config"),
    ("EndpointSlice", "kube-dns-built-in"),
    ("Service", "kube-dns"),
    ("ServiceAccount", "default"),
];

/// Cluster-scoped kinds that stay useful without the release that has installed them.
const STANDALONE_KINDS: [&str; 5] =
    ["CustomResourceDefinition", "Namespace", "PersistentVolume", "PriorityClass", "StorageClass"];

/// The user's choices that decide what is left out.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SelectionOptions {
    pub include_kube_system: bool,
    /// True if provisioned volumes move too, as references to the same storage.
    pub with_volumes: bool,
}

/// The objects that move, and a result for each of the others.
pub(crate) struct Selection {
    pub objects: Vec<Value>,
    pub results: Vec<TransferResult>,
    /// The objects that the target will lack.
    pub skipped: HashSet<ObjectKey>,
}

/// The reason why an object does not move.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Exclusion {
    /// The target creates its own.
    Generated,
    /// The objects that refer to it still move.
    Alone(&'static str),
    /// The objects that depend on it stay behind too.
    WithDependents(String),
}

/// A reason to leave an object out, which applies once all of `keys` are left out.
struct Dependency {
    keys: Vec<ObjectKey>,
    /// The start of the reason, such as "is served by".
    relation: &'static str,
}

pub(crate) fn select(mut objects: Vec<Value>, options: SelectionOptions) -> Selection {
    objects.retain_mut(|object| !edit(object, |object| is_snapshot_mirror(object)));

    let index = SourceIndex::new(&objects);
    let mut exclusions: Vec<Option<Exclusion>> =
        objects.iter().map(|object| index.exclusion(object, options)).collect();
    let dependencies: Vec<Vec<Dependency>> =
        objects.iter().map(|object| index.dependencies(object)).collect();

    // Each round follows one more reference, and chains are short.
    loop {
        let is_left_out = |key: &ObjectKey| {
            let position = index.positions.get(key);
            position
                .is_some_and(|position| matches!(exclusions[*position], Some(Exclusion::WithDependents(_))))
        };
        let is_broken =
            |dependency: &&Dependency| !dependency.keys.is_empty() && dependency.keys.iter().all(is_left_out);

        let mut found = Vec::new();
        for position in (0..objects.len()).filter(|position| exclusions[*position].is_none()) {
            if let Some(Dependency { keys, relation }) = dependencies[position].iter().find(is_broken) {
                found.push((position, format!("{relation} {}, which is left out", keys[0])));
            }
        }
        if found.is_empty() {
            break;
        }
        for (position, reason) in found {
            exclusions[position] = Some(Exclusion::WithDependents(reason));
        }
    }

    let mut selection = Selection { objects: Vec::new(), results: Vec::new(), skipped: HashSet::new() };
    for (object, exclusion) in objects.into_iter().zip(exclusions) {
        let (outcome, reason) = match exclusion {
            None => {
                selection.objects.push(object);
                continue;
            }
            Some(Exclusion::Generated) => (TransferOutcome::Generated, String::new()),
            Some(Exclusion::Alone(reason)) => (TransferOutcome::Skipped, reason.to_owned()),
            Some(Exclusion::WithDependents(reason)) => (TransferOutcome::Skipped, reason),
        };
        if outcome == TransferOutcome::Skipped {
            selection.skipped.insert(ObjectKey::of(&object));
        }
        selection.results.push(TransferResult::new(&object, outcome, reason));
    }
    selection
}

/// The parts of the source that other objects refer to.
#[derive(Default)]
struct SourceIndex {
    positions: HashMap<ObjectKey, usize>,
    /// The objects of any kind, by their namespace and name.
    by_name: HashMap<(String, String), Vec<ObjectKey>>,
    /// The Services whose Endpoints a controller writes.
    services_with_selectors: HashSet<ObjectKey>,
    /// The CustomResourceDefinition of each group and kind.
    definitions: HashMap<(String, String), ObjectKey>,
    /// The bindings of each role.
    bindings: HashMap<ObjectKey, Vec<ObjectKey>>,
    /// The Secrets of each Helm release, by its namespace and name.
    releases: HashMap<(String, String), Vec<ObjectKey>>,
    /// Each DaemonSet, with the text of its pod's spec. A CSI driver's name is in the path of its socket.
    daemons: Vec<(ObjectKey, String)>,
}

impl SourceIndex {
    fn new(objects: &[Value]) -> SourceIndex {
        let mut index = SourceIndex::default();
        for (position, object) in objects.iter().enumerate() {
            let key = ObjectKey::of(object);
            index.positions.insert(key.clone(), position);
            index.by_name.entry((key.namespace.clone(), key.name.clone())).or_default().push(key.clone());
            match built_in_kind(object) {
                "Service" if object["spec"]["selector"].is_object() => {
                    index.services_with_selectors.insert(key);
                }
                "CustomResourceDefinition" => {
                    let kind =
                        (str_at(object, "spec.group").into(), str_at(object, "spec.names.kind").into());
                    index.definitions.insert(kind, key);
                }
                "ClusterRoleBinding" | "RoleBinding" => {
                    index.bindings.entry(role_of(object)).or_default().push(key)
                }
                "Secret" if label(object, "owner") == "helm" => {
                    let release = (namespace_of(object).into(), label(object, "name").into());
                    index.releases.entry(release).or_default().push(key);
                }
                "DaemonSet" => index.daemons.extend(pod_spec(object).map(|spec| (key, spec.to_string()))),
                _ => {}
            }
        }
        index
    }

    fn exclusion(&self, object: &Value, options: SelectionOptions) -> Option<Exclusion> {
        let service = ObjectKey::new("", "Service", namespace_of(object), name_of(object));
        if built_in_kind(object) == "Endpoints" && self.services_with_selectors.contains(&service) {
            return Some(Exclusion::Generated);
        }

        exclusion(object, options).or_else(|| {
            let mut called = webhooks::called_services(object).into_iter();
            let missing = called.find(|service| !self.positions.contains_key(service))?;
            Some(Exclusion::WithDependents(format!("is served by {missing}, which the source does not have")))
        })
    }

    fn dependencies(&self, object: &Value) -> Vec<Dependency> {
        let key = ObjectKey::of(object);
        let kind = built_in_kind(object);
        let mut dependencies = Vec::new();
        let mut add = |relation, keys| dependencies.push(Dependency { keys, relation });

        if !key.namespace.is_empty() {
            add("is in", vec![ObjectKey::new("", "Namespace", "", &key.namespace)]);
        }
        let definition = self.definitions.get(&(key.group.clone(), key.kind.clone()));
        // The target brings its own snapshot API.
        if !providers::is_snapshot(object) {
            add("is defined by", definition.cloned().into_iter().collect());
        }
        for service in webhooks::called_services(object) {
            add("is served by", vec![service]);
        }

        // A claim stays even without its owner, because it is the only record of where the data is.
        if kind != "PersistentVolumeClaim" {
            let find = |owner: &Value| {
                let [namespaced, global] = ObjectKey::of_owner(owner, &key.namespace);
                if self.positions.contains_key(&namespaced) { namespaced } else { global }
            };
            add("is owned by", owners_of(object).iter().map(find).collect());
        }

        let release_namespace = annotation(object, "meta.helm.sh/release-namespace");
        if !STANDALONE_KINDS.contains(&kind)
            && (key.namespace.is_empty() || key.namespace == release_namespace)
        {
            let release = (release_namespace.into(), annotation(object, "meta.helm.sh/release-name").into());
            add("belongs to the Helm release in", self.releases.get(&release).cloned().unwrap_or_default());
        }

        match kind {
            "ClusterRoleBinding" | "RoleBinding" => {
                add("grants", vec![role_of(object)]);
                let account = |subject: &Value| {
                    let namespace = subject["namespace"].as_str().unwrap_or(&key.namespace);
                    ObjectKey::new("", text(&subject["kind"]), namespace, text(&subject["name"]))
                };
                add("is only for", items(&object["subjects"]).iter().map(account).collect());
            }
            "ClusterRole" if !object["metadata"]["labels"].to_string().contains("aggregate-to") => {
                add("is only used by", self.bindings.get(&key).cloned().unwrap_or_default());
            }
            "MutatingAdmissionPolicyBinding" | "ValidatingAdmissionPolicyBinding" => {
                let policy_kind = kind.trim_end_matches("Binding");
                add(
                    "binds",
                    vec![ObjectKey::new(ADMISSION_GROUP, policy_kind, "", str_at(object, "spec.policyName"))],
                );

                // A binding whose parameters are missing can deny every request.
                let namespace = str_at(object, "spec.paramRef.namespace");
                let name = str_at(object, "spec.paramRef.name");
                let parameters = self.by_name.get(&(namespace.into(), name.into()));
                add("has its parameters in", parameters.cloned().unwrap_or_default());
            }
            "MutatingAdmissionPolicy" | "ValidatingAdmissionPolicy" => {
                let group = group_of(&object["spec"]["paramKind"]);
                let definition =
                    self.definitions.get(&(group.into(), str_at(object, "spec.paramKind.kind").into()));
                add("has parameters of", definition.cloned().into_iter().collect());
            }
            "CSIDriver" => {
                let servers = self.daemons.iter().filter(|(_, spec)| spec.contains(&key.name));
                add("is served by", servers.map(|(daemon, _)| daemon.clone()).collect());
            }
            _ => {}
        }
        dependencies
    }
}

pub(crate) fn role_of(binding: &Value) -> ObjectKey {
    let kind = str_at(binding, "roleRef.kind");
    let namespace = if kind == "Role" { namespace_of(binding) } else { "" };
    ObjectKey::new(RBAC_GROUP, kind, namespace, str_at(binding, "roleRef.name"))
}

/// Returns true if the target, or a controller in it, creates its own `object`. `document` is the same object.
fn is_generated(object: &Value, document: &Document) -> bool {
    let kind = built_in_kind(object);
    let namespace = namespace_of(object);
    let name = name_of(object);
    let controller = owners_of(object).into_iter().find(|owner| owner["controller"] == true);

    is_runtime_state(document)
        || is_guard(object)
        || (is_default_of_control_plane(object) && !is_declared(document))
        || (controller.is_some() && GENERATED_KINDS.contains(&kind))
        || !label(object, "kube-aggregator.kubernetes.io/automanaged").is_empty()
        || (namespace == "kube-system" && GENERATED_SYSTEM_OBJECTS.contains(&(kind, name)))
        || match kind {
            "Namespace" => matches!(name, "kube-system" | "kube-public" | "kube-node-lease"),
            "PriorityClass" => name.starts_with("system-"),
            "Service" | "Endpoints" | "EndpointSlice" => (namespace, name) == ("default", "kubernetes"),
            // The claim of an ephemeral volume.
            "PersistentVolumeClaim" => controller.is_some_and(|owner| owner["kind"] == "Pod"),
            _ => false,
        }
}

/// Returns true if `object` has the namespace, the name or the marks of a control plane's defaults. Manifests use
/// those too.
fn is_default_of_control_plane(object: &Value) -> bool {
    let name = name_of(object);
    matches!(namespace_of(object), "kube-public" | "kube-node-lease")
        || !label(object, "kubernetes.io/bootstrapping").is_empty()
        || annotation(object, "apf.kubernetes.io/autoupdate-spec") == "true"
        || match built_in_kind(object) {
            "ClusterTrustBundle" => name.starts_with("kubernetes.io:"),
            "ClusterRole" | "ClusterRoleBinding" | "Role" | "RoleBinding" => {
                name.starts_with("kubeadm:")
                    || (name.starts_with("roadstead:") && !name.starts_with("roadstead:addon:"))
            }
            _ => false,
        }
}

/// Returns true for finished work that keeps its manifest from running it again. Helm runs a hook again anyway, and the
/// source removes a Job with a time to live too.
fn is_record_of_work(work: &Document) -> bool {
    is_declared(work)
        && work.annotation("helm.sh/hook").is_none()
        && work.get("spec.ttlSecondsAfterFinished").is_none()
}

/// Returns true for the content of a snapshot that a manifest names. It moves with the policy `Retain`, because its
/// manifest would otherwise create it in the target, and with a policy that can delete the source's snapshot.
fn is_declared_content(snapshot: &Document) -> bool {
    let sources = ["spec.source.snapshotHandle", "spec.source.groupSnapshotHandles"];
    is_declared(snapshot) && sources.into_iter().any(|path| snapshot.get(path).is_some())
}

/// Returns the reason why `object` does not move, whatever else does.
fn exclusion(object: &Value, options: SelectionOptions) -> Option<Exclusion> {
    let with_dependents = |reason: &str| Some(Exclusion::WithDependents(reason.to_owned()));
    let is_for_provider = |subject: &Value| providers::is_provider_user(text(&subject["name"]));
    let document = document(object);
    let is_token = is_join_token(&document) || is_automatic_token(&document);

    let reason = match built_in_kind(object) {
        "Node" => return with_dependents("machines must join the new cluster themselves"),
        _ if is_token => "is a token of the source cluster",
        _ if is_generated(object, &document) => return Some(Exclusion::Generated),
        _ if object["metadata"]["deletionTimestamp"].is_string() => "is being deleted",
        _ if providers::is_machinery(object) => return with_dependents("belongs to the source's provider"),
        _ if namespace_of(object) == "kube-system" && !options.include_kube_system => {
            return with_dependents("is in kube-system; see --include-kube-system");
        }
        "ClusterRoleBinding" | "RoleBinding"
            if !list_at(object, "subjects").is_empty()
                && list_at(object, "subjects").iter().all(is_for_provider) =>
        {
            return with_dependents("is only for users of the source's provider");
        }
        _ if providers::is_snapshot(object) && !is_declared_content(&document) => {
            "refers to a snapshot of the source"
        }
        "PersistentVolume" => storage::volume_exclusion(object, options.with_volumes)?,
        _ if is_temporary_hook(&document) => "belongs to a Helm hook, and would make the next upgrade fail",
        _ if has_finished(&document) && !is_record_of_work(&document) => "has finished, and would run again",
        _ => return None,
    };

    let is_deleted_parent = matches!(built_in_kind(object), "Namespace" | "CustomResourceDefinition");
    if is_deleted_parent { with_dependents(reason) } else { Some(Exclusion::Alone(reason)) }
}
