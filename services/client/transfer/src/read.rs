//! Lists every object of a cluster, as it was at one revision. Each list asks for the same `resourceVersion`, which
//! works with any Kubernetes server and needs no backup.

use std::collections::HashSet;

use anyhow::{Context, Result, anyhow};
use api_copy::is_built_in_group;
use api_machinery::json::{items, list_at, str_at, text};
use futures::future::BoxFuture;
use reqwest::Method;
use serde_json::{Value, json};

use crate::api::{KubernetesClient, encode_segment, group_path};
use crate::object::built_in_kind;
use crate::report::{TransferOutcome, TransferResult};

/// The page size of kubectl.
const PAGE_SIZE: usize = 500;

/// A server forgets old revisions, so a slow read may have to start again.
const MAX_ATTEMPTS: u32 = 3;

/// Events are never copied, and change so often that their old revisions would be the first to expire.
const UNREAD_RESOURCE: &str = "events";

/// The contents of a source cluster.
#[derive(Debug, Default)]
pub struct SourceObjects {
    pub objects: Vec<Value>,
    /// The revision of all objects, except Leases and those of aggregated APIs, which have stores of their own. `None` if
    /// the source has changed too fast, so that each resource was read at another revision.
    pub revision: Option<u64>,
    /// A result for each resource that could not be read.
    pub failures: Vec<TransferResult>,
}

/// A resource in the version in which it is read.
struct SourceResource {
    api_version: String,
    kind: String,
    plural: String,
}

enum ListError {
    /// The server no longer has the revision, or has deleted the resource since.
    Outdated,
    /// The server does not have the resource.
    NotServed,
    Other(anyhow::Error),
}

/// Returns all objects of a cluster.
///
/// # Errors
/// Fails if the namespaces or the API groups cannot be read.
pub fn read_all(source: &KubernetesClient) -> BoxFuture<'_, Result<SourceObjects>> {
    Box::pin(async move {
        for _ in 0..MAX_ATTEMPTS {
            let page = source
                .get("/api/v1/namespaces?limit=1")
                .await
                .context("failed to read the source cluster")?;
            let Ok(revision) = str_at(&page, "metadata.resourceVersion").parse() else { break };
            if let Some(objects) = read_at(source, Some(revision)).await? {
                return Ok(objects);
            }
        }
        read_at(source, None).await?.context("the source's API changes while it is being read")
    })
}

/// Returns `None` if the source cannot show all resources at `revision`.
async fn read_at(source: &KubernetesClient, revision: Option<u64>) -> Result<Option<SourceObjects>> {
    let mut read = SourceObjects { revision, ..SourceObjects::default() };
    let groups = source.get("/apis").await.context("failed to read the source cluster")?;
    let core = json!({"name": "", "versions": [{"groupVersion": "v1"}]});
    let (built_in, others): (Vec<&Value>, Vec<&Value>) = std::iter::once(&core)
        .chain(items(&groups["groups"]))
        .partition(|group| is_built_in_group(text(&group["name"])));

    let mut resources = Vec::new();
    for group in built_in {
        resources.extend(discover(source, group, &mut read.failures).await);
    }
    if !list_each(source, &resources, revision, &mut read).await {
        return Ok(None);
    }

    // The definitions of that revision decide, because discovery shows only the present.
    let definitions =
        read.objects.iter().filter(|object| built_in_kind(object) == "CustomResourceDefinition");
    let custom_groups: HashSet<String> =
        definitions.clone().map(|item| str_at(item, "spec.group").into()).collect();
    let resources: Vec<SourceResource> = definitions.filter_map(custom_resource).collect();
    if !list_each(source, &resources, revision, &mut read).await {
        return Ok(None);
    }

    // The metrics APIs store nothing, and are often unavailable.
    let is_aggregated = |name: &str| !custom_groups.contains(name) && !name.ends_with("metrics.k8s.io");
    for group in others.into_iter().filter(|group| is_aggregated(text(&group["name"]))) {
        let resources = discover(source, group, &mut read.failures).await;
        list_each(source, &resources, None, &mut read).await;
    }
    Ok(Some(read))
}

fn failure(kind: &str, error: &anyhow::Error) -> TransferResult {
    let all = json!({"kind": kind, "metadata": {"name": "*"}});
    TransferResult::new(&all, TransferOutcome::Failed, format!("cannot be read: {error:#}"))
}

/// Returns the resources of a group that hold objects, each in the preferred version if that has it.
async fn discover(
    source: &KubernetesClient,
    group: &Value,
    failures: &mut Vec<TransferResult>,
) -> Vec<SourceResource> {
    let mut versions: Vec<&Value> = items(&group["versions"]).iter().collect();
    versions.sort_by_key(|version| **version != group["preferredVersion"]);

    let mut resources: Vec<SourceResource> = Vec::new();
    for api_version in versions.into_iter().map(|version| text(&version["groupVersion"])) {
        let list = source.get(&group_path(api_version)).await.unwrap_or_else(|error| {
            failures.push(failure(api_version, &error));
            Value::Null
        });

        for resource in items(&list["resources"]) {
            let plural = text(&resource["name"]);
            let allows = |verb: &str| items(&resource["verbs"]).iter().any(|allowed| allowed == verb);
            let is_unread = is_built_in_group(text(&group["name"])) && plural == UNREAD_RESOURCE;
            let is_known = resources.iter().any(|known| known.plural == plural);
            if !plural.contains('/') && allows("list") && allows("create") && !is_unread && !is_known {
                let kind = text(&resource["kind"]).to_owned();
                resources.push(SourceResource {
                    api_version: api_version.into(),
                    kind,
                    plural: plural.into(),
                });
            }
        }
    }
    resources
}

/// Returns the resource of a definition in its storage version. The target can then store its objects before the
/// conversion webhook runs.
fn custom_resource(definition: &Value) -> Option<SourceResource> {
    let is_established =
        |condition: &Value| condition["type"] == "Established" && condition["status"] == "True";
    if !list_at(definition, "status.conditions").iter().any(is_established) {
        return None;
    }

    let served = list_at(definition, "spec.versions").iter().filter(|version| version["served"] == true);
    let version = served.min_by_key(|version| version["storage"] != true)?;
    Some(SourceResource {
        api_version: format!("{}/{}", str_at(definition, "spec.group"), text(&version["name"])),
        kind: str_at(definition, "spec.names.kind").to_owned(),
        plural: str_at(definition, "spec.names.plural").to_owned(),
    })
}

/// Adds the objects of `resources` to `read`. Returns false if `revision` is outdated.
async fn list_each(
    source: &KubernetesClient,
    resources: &[SourceResource],
    revision: Option<u64>,
    read: &mut SourceObjects,
) -> bool {
    for resource in resources {
        // Leases change as often as Events. A copy has only the declared ones, and not their holders.
        let is_lease = resource.api_version.starts_with("coordination.k8s.io/");
        match list(source, resource, revision.filter(|_| !is_lease), None).await {
            Ok(objects) => read.objects.extend(objects),
            Err(ListError::Outdated) => return false,
            Err(ListError::NotServed) => {
                read.failures.push(failure(&resource.kind, &anyhow!("the server does not serve it")));
            }
            Err(ListError::Other(error)) => read.failures.push(failure(&resource.kind, &error)),
        }
    }
    true
}

/// Returns the present objects of one resource, and none if the cluster does not serve it. With `label`, it returns only
/// those that have this label.
pub(crate) async fn list_latest(
    cluster: &KubernetesClient,
    api_version: &str,
    kind: &str,
    plural: &str,
    label: Option<&str>,
) -> Result<Vec<Value>> {
    let resource =
        SourceResource { api_version: api_version.into(), kind: kind.into(), plural: plural.into() };
    match list(cluster, &resource, None, label).await {
        Ok(objects) => Ok(objects),
        Err(ListError::NotServed | ListError::Outdated) => Ok(Vec::new()),
        Err(ListError::Other(error)) => Err(error),
    }
}

async fn list(
    source: &KubernetesClient,
    resource: &SourceResource,
    revision: Option<u64>,
    label: Option<&str>,
) -> Result<Vec<Value>, ListError> {
    let selector = label.map(|label| format!("&labelSelector={}", encode_segment(label))).unwrap_or_default();
    let collection = format!(
        "{}/{}?limit={PAGE_SIZE}{selector}",
        group_path(&resource.api_version),
        encode_segment(&resource.plural)
    );
    let mut path = match revision {
        Some(revision) => format!("{collection}&resourceVersion={revision}&resourceVersionMatch=Exact"),
        None => collection.clone(),
    };

    let mut objects = Vec::new();
    loop {
        let response = source.send(Method::GET, &path, None).await.map_err(ListError::Other)?;
        if revision.is_some() && matches!(response.code, 404 | 410) {
            return Err(ListError::Outdated);
        }
        if response.code == 404 {
            return Err(ListError::NotServed);
        }

        let page = response.into_body().map_err(ListError::Other)?;
        for mut object in items(&page["items"]).iter().filter(|item| item.is_object()).cloned() {
            // The items of a built-in list do not have these.
            object["apiVersion"] = resource.api_version.as_str().into();
            object["kind"] = resource.kind.as_str().into();
            objects.push(object);
        }
        match str_at(&page, "metadata.continue") {
            "" => return Ok(objects),
            token => path = format!("{collection}&continue={}", encode_segment(token)),
        }
    }
}
