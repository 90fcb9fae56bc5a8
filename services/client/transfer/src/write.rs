//! Creates portable objects in a cluster, and connects them to their owners.

use std::collections::HashMap;
use std::time::Duration;

use anyhow::{Context, Result};
use api_machinery::json::{items, text};
use futures::future::BoxFuture;
use futures::stream::{self, StreamExt};
use reqwest::Method;
use serde_json::{Value, json};

use crate::api::{KubernetesClient, encode_segment, group_path};
use crate::portable::{
    LAST_STAGE, OWNERS_ANNOTATION, TransferOutcome, TransferResult, built_in_kind, caveat, identity, stage,
};

/// Concurrent writes share Raft entries, but must leave room for the cluster's own requests.
const MAX_CONCURRENT_WRITES: usize = 16;

/// An object may need something that a controller creates moments later, such as a CustomResourceDefinition's
/// endpoint. A failed one is therefore tried this often, with a pause of [`RETRY_DELAY`].
const MAX_ATTEMPTS: u32 = 6;
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// An object that the target has now.
struct StoredObject {
    path: String,
    /// The metadata in the target.
    metadata: Value,
    result: TransferResult,
}

/// Creates `objects`, and returns one result for each. Existing objects stay as they are, so it can be repeated.
pub fn create_all<'a>(
    target: &'a KubernetesClient,
    objects: &'a [Value],
) -> BoxFuture<'a, Result<Vec<TransferResult>>> {
    Box::pin(async move {
        let mut stored = Vec::new();
        let mut results = Vec::new();
        for current in 0..=LAST_STAGE {
            if current == LAST_STAGE {
                // The webhooks that follow may reject these patches until their servers run.
                connect_owners(target, &mut stored).await;
            }

            let mut pending: Vec<&Value> = objects.iter().filter(|object| stage(object) == current).collect();
            for attempt in 1..=MAX_ATTEMPTS {
                let discovery = discover(target, &pending).await?;
                let writes: Vec<_> =
                    pending.iter().map(|object| create(target, &discovery, object)).collect();
                let outcomes: Vec<_> = stream::iter(writes).buffered(MAX_CONCURRENT_WRITES).collect().await;
                for (object, outcome) in std::mem::take(&mut pending).into_iter().zip(outcomes) {
                    match outcome {
                        Ok(created) => stored.push(created),
                        Err(_) if attempt < MAX_ATTEMPTS => pending.push(object),
                        Err(error) => results.push(TransferResult::new(
                            object,
                            TransferOutcome::Failed,
                            format!("{error:#}"),
                        )),
                    }
                }

                if pending.is_empty() {
                    break;
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }

        results.extend(stored.into_iter().map(|object| object.result));
        Ok(results)
    })
}

/// Returns the target's resource list for each API version of `objects`.
async fn discover(target: &KubernetesClient, objects: &[&Value]) -> Result<HashMap<String, Value>> {
    let mut lists: HashMap<String, Value> = HashMap::new();
    for object in objects {
        let api_version = text(&object["apiVersion"]);
        if lists.contains_key(api_version) {
            continue;
        }
        let response = target.send(Method::GET, &group_path(api_version), None).await;
        let response = response.context("failed to reach the cluster; repeat the import to continue it")?;
        // These concern only one API, whose objects are then reported.
        let list = if matches!(response.code, 404 | 503) { Value::Null } else { response.into_body()? };
        lists.insert(api_version.to_owned(), list);
    }
    Ok(lists)
}

async fn create(
    target: &KubernetesClient,
    discovery: &HashMap<String, Value>,
    object: &Value,
) -> Result<StoredObject> {
    let (api_version, (kind, namespace, name)) = (text(&object["apiVersion"]), identity(object));
    let resources = discovery.get(api_version).map(|list| items(&list["resources"])).unwrap_or_default();
    let resource =
        resources.iter().find(|resource| resource["kind"] == kind && !text(&resource["name"]).contains('/'));
    let resource = resource.with_context(|| format!("the cluster does not serve {kind} in {api_version}"))?;

    let namespace = if namespace.is_empty() { "default" } else { namespace };
    let scope = if resource["namespaced"] == true {
        format!("/namespaces/{}", encode_segment(namespace))
    } else {
        String::new()
    };
    let collection = format!("{}{scope}/{}", group_path(api_version), text(&resource["name"]));
    let path = format!("{collection}/{}", encode_segment(name));

    let mut response = target.send(Method::POST, &collection, Some(object)).await?;
    if response.code == 409
        && name == "default"
        && matches!(built_in_kind(object), "Namespace" | "ServiceAccount")
    {
        // Every cluster creates these, but without the source's labels and image pull secrets.
        response = target.send(Method::PATCH, &path, Some(object)).await?;
    }

    // A server can reject an existing object for another reason first, such as its node port being taken.
    if response.code >= 300
        && let Ok(existing) = target.get(&path).await
    {
        let result = TransferResult::new(object, TransferOutcome::Exists, "was left unchanged");
        return Ok(StoredObject { path, metadata: existing["metadata"].clone(), result });
    }

    let mut notes = std::mem::take(&mut response.warnings);
    notes.extend(Some(caveat(object).to_owned()).filter(|note| !note.is_empty()));
    let metadata = response.into_body()?["metadata"].clone();
    Ok(StoredObject {
        path,
        metadata,
        result: TransferResult::new(object, TransferOutcome::Copied, notes.join("; ")),
    })
}

/// Replaces [`OWNERS_ANNOTATION`] with references to the owners' copies.
async fn connect_owners(target: &KubernetesClient, stored: &mut [StoredObject]) {
    // Kinds of different groups can have the same name, so the key begins with the path of the group.
    let key = |path: &str, kind: &str, namespace: &str, name: &str| {
        let group = path.strip_prefix("/apis/").and_then(|rest| rest.split('/').next()).unwrap_or_default();
        format!("{group}/{kind}/{namespace}/{name}")
    };

    let uids: HashMap<String, Value> = stored
        .iter()
        .map(|StoredObject { path, metadata, result }| {
            (key(path, &result.kind, &result.namespace, &result.name), metadata["uid"].clone())
        })
        .collect();

    for StoredObject { path, metadata, result } in stored {
        let Ok(owners) =
            serde_json::from_str::<Vec<Value>>(text(&metadata["annotations"][OWNERS_ANNOTATION]))
        else {
            continue;
        };

        let mut references = items(&metadata["ownerReferences"]).to_vec();
        let mut is_complete = true;
        let is_adopted = !references.is_empty();
        for mut owner in owners.into_iter().filter(|_| !is_adopted) {
            let group = group_path(text(&owner["apiVersion"]));
            let find = |namespace: &str| key(&group, text(&owner["kind"]), namespace, text(&owner["name"]));
            match uids.get(&find(&result.namespace)).or(uids.get(&find(""))) {
                Some(uid) => {
                    owner["uid"] = uid.clone();
                    references.push(owner);
                }
                None => is_complete = false,
            }
        }

        let note = if is_complete {
            let patch = json!({"metadata": {"ownerReferences": references, "annotations": {OWNERS_ANNOTATION: null}}});
            match target
                .send(Method::PATCH, path, Some(&patch))
                .await
                .and_then(|response| response.into_body())
            {
                Ok(_) => continue,
                Err(error) => format!("has no owner: {error:#}"),
            }
        } else {
            "has no owner, because that was not copied".to_owned()
        };
        result.detail = if result.detail.is_empty() { note } else { format!("{}; {note}", result.detail) };
    }
}
