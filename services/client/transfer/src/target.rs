//! Inspects the target: what it offers before a transfer, and whether it still works afterward.

use std::collections::{HashMap, HashSet};

use anyhow::{Context, Result};
use api_copy::{blocked, is_built_in_group};
use api_machinery::json::{items, list_at, text};
use futures::future::BoxFuture;
use reqwest::Method;
use serde_json::{Value, json};

use crate::api::{KubernetesClient, encode_segment, group_path};
use crate::object::{ObjectKey, built_in_kind, label, name_of, namespace_of};
use crate::read::list_latest;

/// The parts of a target that decide what it gets.
#[derive(Debug, Default)]
pub struct TargetFacts {
    /// The API version and the kind of each resource.
    pub(crate) kinds: HashSet<(String, String)>,
    pub(crate) storage_classes: Vec<Value>,
    pub(crate) csi_drivers: Vec<String>,
    /// Its objects of the source's kinds, its admission policies, and those that decide whether pods and webhooks
    /// start.
    pub(crate) existing: HashMap<ObjectKey, Value>,
}

impl TargetFacts {
    /// Reads the facts that matter to the `source` objects, and changes nothing.
    ///
    /// # Errors
    /// Fails if the target cannot be reached, or its storage classes and drivers cannot be listed.
    pub fn read<'a>(target: &'a KubernetesClient, source: &[Value]) -> BoxFuture<'a, Result<TargetFacts>> {
        let source_kinds: HashSet<(String, String)> = source.iter().map(version_and_kind).collect();
        Box::pin(async move {
            let mut facts = TargetFacts::default();
            for (api_version, resources) in
                discover_all(target).await.context("failed to read the target cluster")?
            {
                let resources = resources.unwrap_or_default();
                let is_built_in =
                    is_built_in_group(api_version.split_once('/').map_or("", |(group, _)| group));
                for resource in items(&resources["resources"]) {
                    let plural = text(&resource["name"]);
                    let kind = (api_version.clone(), text(&resource["kind"]).to_owned());
                    let affects_start = blocked::RESOURCES.contains(&plural) || plural == "endpointslices";
                    let may_be_guard = kind.1.contains("AdmissionPolicy");

                    if !plural.contains('/')
                        && (source_kinds.contains(&kind) || (is_built_in && (affects_start || may_be_guard)))
                    {
                        // The user may be allowed to create what they cannot list. The writer then finds the objects.
                        let listed = list_latest(target, &api_version, &kind.1, plural, None).await;
                        for object in listed.unwrap_or_default() {
                            facts.existing.insert(ObjectKey::of(&object), object);
                        }
                    }
                    facts.kinds.insert(kind);
                }
            }

            let classes = target.get("/apis/storage.k8s.io/v1/storageclasses").await;
            facts.storage_classes =
                items(&classes.context("failed to list the target's classes")?["items"]).to_vec();
            let drivers = target.get("/apis/storage.k8s.io/v1/csidrivers").await;
            let drivers = drivers.context("failed to list the target's drivers")?;
            facts.csi_drivers =
                items(&drivers["items"]).iter().map(|driver| name_of(driver).to_owned()).collect();
            Ok(facts)
        })
    }

    pub(crate) fn serves(&self, object: &Value) -> bool {
        self.kinds.contains(&version_and_kind(object))
    }

    pub(crate) fn nodes(&self) -> Vec<&Value> {
        self.existing.values().filter(|object| built_in_kind(object) == "Node").collect()
    }

    /// Returns true if a node is Ready. Without one, waiting for a server's pods is of no use.
    pub(crate) fn has_ready_node(&self) -> bool {
        let is_ready = |condition: &Value| condition["type"] == "Ready" && condition["status"] == "True";
        self.nodes().into_iter().any(|node| list_at(node, "status.conditions").iter().any(is_ready))
    }

    pub(crate) fn has_ready_endpoint(&self, service: &ObjectKey) -> bool {
        self.existing.values().any(|object| {
            built_in_kind(object) == "EndpointSlice"
                && namespace_of(object) == service.namespace
                && label(object, "kubernetes.io/service-name") == service.name
                && is_slice_ready(object)
        })
    }
}

pub(crate) fn version_and_kind(object: &Value) -> (String, String) {
    (text(&object["apiVersion"]).to_owned(), text(&object["kind"]).to_owned())
}

fn is_slice_ready(slice: &Value) -> bool {
    items(&slice["endpoints"]).iter().any(|endpoint| endpoint["conditions"]["ready"] != false)
}

/// Returns each API version with its list of resources.
async fn discover_all(target: &KubernetesClient) -> Result<Vec<(String, Result<Value>)>> {
    let groups = target.get("/apis").await?;
    let versions = items(&groups["groups"]).iter().flat_map(|group| items(&group["versions"]));

    let mut lists = Vec::new();
    for api_version in std::iter::once("v1").chain(versions.map(|version| text(&version["groupVersion"]))) {
        lists.push((api_version.to_owned(), target.get(&group_path(api_version)).await));
    }
    Ok(lists)
}

/// Returns true if the Service has a ready endpoint, or names a server outside the cluster.
pub(crate) async fn is_service_ready(target: &KubernetesClient, service: &ObjectKey) -> bool {
    let namespace = encode_segment(&service.namespace);
    let name = encode_segment(&service.name);
    let object =
        target.get(&format!("/api/v1/namespaces/{namespace}/services/{name}")).await.unwrap_or_default();
    if object["spec"]["type"] == "ExternalName" {
        return true;
    }

    let path = format!(
        "/apis/discovery.k8s.io/v1/namespaces/{namespace}/endpointslices?labelSelector=kubernetes.io/service-name%3D{name}"
    );
    let slices = target.get(&path).await.unwrap_or_default();
    items(&slices["items"]).iter().any(is_slice_ready)
}

/// Returns the reasons why the target does not serve discovery, does not accept new objects in `namespaces`, or does not
/// accept changes of the objects at `paths`.
///
/// The writes are dry runs. One that a policy denies counts as accepted, because the policy works.
pub(crate) async fn find_problems(
    target: &KubernetesClient,
    namespaces: &[&str],
    paths: &[&str],
) -> Result<Vec<String>> {
    let mut problems = Vec::new();
    for (api_version, resources) in discover_all(target).await? {
        problems
            .extend(resources.err().map(|error| format!("the discovery of {api_version} fails: {error:#}")));
    }

    for path in paths {
        let patch = json!({"metadata": {"annotations": {"roadstead.dev/check": "true"}}});
        let response = target.send(Method::PATCH, &format!("{path}?dryRun=All"), Some(&patch)).await?;
        if response.code >= 500 {
            problems.push(format!("{path} cannot be changed: {}", text(&response.body["message"])));
        }
    }

    for (api_version, kind, plural, spec) in sample_objects() {
        // Many webhooks patch in a label or an annotation, and fail on an object that has none yet.
        let marks = json!({"roadstead.dev/check": "true"});
        let metadata = json!({"generateName": "roadstead-check-", "labels": marks, "annotations": marks});
        let mut object = json!({"apiVersion": api_version, "kind": kind, "metadata": metadata});
        if !spec.is_null() {
            object["spec"] = spec;
        }

        let scope = |namespace: &&str| format!("/namespaces/{}", encode_segment(namespace));
        let scopes =
            if kind == "Namespace" { vec![String::new()] } else { namespaces.iter().map(scope).collect() };
        for scope in scopes {
            let path = format!("{}{scope}/{plural}?dryRun=All", group_path(api_version));
            let response = target.send(Method::POST, &path, Some(&object)).await?;
            if response.code >= 500 {
                problems.push(format!("no {kind} can be created: {}", text(&response.body["message"])));
                break;
            }
        }
    }
    Ok(problems)
}

/// Returns the API version, the kind, the resource and a valid spec of the kinds that applications need most.
fn sample_objects() -> [(&'static str, &'static str, &'static str, Value); 10] {
    let labels = json!({"app": "roadstead-check"});
    let containers = json!([{"name": "check", "image": "roadstead-check"}]);
    let template = json!({"metadata": {"labels": labels}, "spec": {"containers": containers}});
    let job = json!({"template": {"spec": {"containers": containers, "restartPolicy": "Never"}}});
    let claim = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}});
    let backend = json!({"service": {"name": "check", "port": {"number": 80}}});
    [
        ("v1", "Namespace", "namespaces", Value::Null),
        ("v1", "ConfigMap", "configmaps", Value::Null),
        ("v1", "Secret", "secrets", Value::Null),
        ("v1", "Service", "services", json!({"clusterIP": "None"})),
        ("v1", "Pod", "pods", json!({"containers": containers})),
        ("v1", "PersistentVolumeClaim", "persistentvolumeclaims", claim),
        (
            "apps/v1",
            "Deployment",
            "deployments",
            json!({"selector": {"matchLabels": labels}, "template": template}),
        ),
        ("batch/v1", "CronJob", "cronjobs", json!({"schedule": "@daily", "jobTemplate": {"spec": job}})),
        ("batch/v1", "Job", "jobs", job),
        ("networking.k8s.io/v1", "Ingress", "ingresses", json!({"defaultBackend": backend})),
    ]
}
