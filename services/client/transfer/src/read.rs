//! Lists every object of a cluster.

use std::collections::HashSet;

use anyhow::{Context, Result};
use api_machinery::json::{items, text};
use futures::future::BoxFuture;
use serde_json::{Value, json};

use crate::api::{KubernetesClient, encode_segment, group_path};
use crate::portable::{self, TransferOutcome, TransferResult};

/// The page size of kubectl.
const PAGE_SIZE: usize = 500;

/// Returns the portable objects of a cluster, and a result for each other object and for each unreadable resource.
///
/// # Errors
/// Fails if the list of API groups cannot be read.
pub fn read_all(
    source: &KubernetesClient,
    include_kube_system: bool,
) -> BoxFuture<'_, Result<(Vec<Value>, Vec<TransferResult>)>> {
    Box::pin(async move {
        let groups = source.get("/apis").await.context("failed to read the source cluster")?;
        let mut api_versions = vec![("", "v1")];
        for group in items(&groups["groups"]) {
            let others =
                items(&group["versions"]).iter().filter(|version| **version != group["preferredVersion"]);
            let versions = std::iter::once(&group["preferredVersion"]).chain(others);
            api_versions
                .extend(versions.map(|version| (text(&group["name"]), text(&version["groupVersion"]))));
        }

        let failure = |kind: &str, error: anyhow::Error| {
            let all = json!({"kind": kind, "metadata": {"name": "*"}});
            TransferResult::new(&all, TransferOutcome::Failed, format!("cannot be read: {error:#}"))
        };

        let mut objects = Vec::new();
        let mut failures = Vec::new();
        let mut seen = HashSet::new();
        for (group, api_version) in api_versions {
            let list = match source.get(&group_path(api_version)).await {
                Ok(list) => list,
                // The metrics APIs store nothing, and are often unavailable.
                Err(_) if group.ends_with("metrics.k8s.io") => continue,
                Err(error) => {
                    failures.push(failure(api_version, error));
                    continue;
                }
            };

            for resource in items(&list["resources"]) {
                let name = text(&resource["name"]);
                let kind = text(&resource["kind"]);
                let allows = |verb: &str| items(&resource["verbs"]).iter().any(|allowed| allowed == verb);
                let is_event = name == "events" && matches!(group, "" | "events.k8s.io");
                if name.contains('/') || is_event || !allows("list") || !allows("create") {
                    continue;
                }
                if seen.insert((group, name.to_owned()))
                    && let Err(error) = list_into(source, api_version, resource, &mut objects).await
                {
                    failures.push(failure(kind, error));
                }
            }
        }

        let (objects, results) = portable::select(objects, include_kube_system);
        failures.extend(results);
        Ok((objects, failures))
    })
}

async fn list_into(
    source: &KubernetesClient,
    api_version: &str,
    resource: &Value,
    objects: &mut Vec<Value>,
) -> Result<()> {
    let first =
        format!("{}/{}?limit={PAGE_SIZE}", group_path(api_version), encode_segment(text(&resource["name"])));
    let mut path = first.clone();
    loop {
        let page = source.get(&path).await?;
        for mut object in items(&page["items"]).iter().filter(|item| item.is_object()).cloned() {
            // The items of a built-in list do not have these.
            object["apiVersion"] = api_version.into();
            object["kind"] = resource["kind"].clone();
            objects.push(object);
        }
        match text(&page["metadata"]["continue"]) {
            "" => return Ok(()),
            token => path = format!("{first}&continue={}", encode_segment(token)),
        }
    }
}
