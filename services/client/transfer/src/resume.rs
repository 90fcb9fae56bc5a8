//! Sends the requests that [`api_copy::resume`] plans, until it plans no more.

use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use api_copy::resume::{Action, RESOURCES, Request, plan};
use api_machinery::Document;
use reqwest::Method;
use serde_json::json;

use crate::api::{KubernetesClient, encode_segment, group_path};
use crate::read::list_latest;

/// A StatefulSet needs four rounds. The others are for conflicts, and for controllers that are busy with a large copy.
const MAX_ROUNDS: u32 = 60;
const ROUND_DELAY: Duration = Duration::from_secs(1);

/// It differs from the manager of a transfer, which marks unfinished copies.
const FIELD_MANAGER: &str = "roadstead-resume";

/// Starts the workloads whose webhooks exist. Returns the target's objects of [`RESOURCES`] afterward.
///
/// # Errors
/// Fails if the target cannot be read, keeps rejecting a request, or its controllers do not follow.
pub(crate) async fn resume(target: &KubernetesClient) -> Result<Vec<Document>> {
    let mut last_error = None;
    for _ in 0..MAX_ROUNDS {
        let mut objects = Vec::new();
        for resource in RESOURCES {
            let listed = list_latest(target, resource.api_version, resource.kind, resource.plural).await;
            let listed = listed.with_context(|| format!("failed to list {}", resource.plural))?;
            objects.extend(listed.into_iter().filter_map(Document::from_value));
        }

        let plan = plan(&objects);
        if plan.is_done() {
            return Ok(objects);
        }

        last_error = None;
        for request in &plan.requests {
            if let Err(error) = send(target, request).await {
                let Request { resource, namespace, name, .. } = request;
                last_error =
                    Some(error.context(format!("failed to change {} {namespace}/{name}", resource.kind)));
            }
        }
        tokio::time::sleep(ROUND_DELAY).await;
    }
    Err(last_error.unwrap_or_else(|| anyhow!("the target's controllers have not replaced the gated pods")))
}

async fn send(target: &KubernetesClient, request: &Request) -> Result<()> {
    let Request { resource, namespace, name, action } = request;
    let scope = match namespace.as_str() {
        "" => String::new(),
        namespace => format!("/namespaces/{}", encode_segment(namespace)),
    };
    let path =
        format!("{}{scope}/{}/{}", group_path(resource.api_version), resource.plural, encode_segment(name));

    let response = match action {
        Action::Patch(patch) => {
            target.send(Method::PATCH, &format!("{path}?fieldManager={FIELD_MANAGER}"), Some(patch)).await?
        }
        Action::Delete { uid } => {
            let options = json!({"preconditions": {"uid": uid}, "propagationPolicy": "Background"});
            target.send(Method::DELETE, &path, Some(&options)).await?
        }
    };
    response.into_body().map(drop)
}
