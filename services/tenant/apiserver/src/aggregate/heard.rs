//! What aggregated servers say they have, asked when somebody wants to know and remembered for a while.
//!
//! Their answers are a tenant's: each is bounded, as is what all of them come to.

use std::borrow::Cow;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use api_kinds::{ResourceInfo, Subresource, kinds};
use api_machinery::{Gvk, Gvr};
use api_schema::Foreign;
use bytes::Bytes;
use futures::future::join_all;
use http::StatusCode;
use http::header::ACCEPT;
use parking_lot::Mutex;
use serde_json::Value;
use tenant_client::UserInfo;
use tenant_outbound::Limits;

use super::{Elsewhere, Registered, forward, registered};
use crate::home;
use crate::plane::ControlPlane;

/// All servers behind this one are asked together, and one that is dead must not hold up the others for long.
const PATIENCE: Duration = Duration::from_secs(5);
/// A list of resources, or of documents.
pub const LIST_BYTES: usize = 1 << 20;
/// An OpenAPI 2 document.
const DESCRIPTION_BYTES: usize = 4 << 20;
/// Versions whose servers are asked what they have. Those beyond are shown as if their servers were silent.
const ASKED: usize = 32;
/// Of one version. A resource is a few bytes in a list, and much more here.
const RESOURCES: usize = 1000;
/// Verbs of a resource, or other names.
const NAMES: usize = 16;
/// What servers said of themselves is asked again after this.
const FRESH: Duration = Duration::from_secs(15);
/// Descriptions of all servers together, as JSON: more than any cluster has. Taken apart to be merged, it is ten
/// times that.
const DESCRIPTIONS_BYTES: usize = 8 << 20;

#[derive(Default)]
pub struct Heard {
    resources: Shelf<Vec<ResourceInfo>>,
    /// The hash of a server's OpenAPI 3 document; `None` if it speaks OpenAPI 2 alone.
    openapi_v3: Shelf<Option<String>>,
    openapi_v2: Shelf<Foreign>,
}

/// The last answer of each server to one question.
struct Shelf<T>(Mutex<HashMap<String, Arc<Slot<T>>>>);

/// Locked while the server is asked, so that it is asked once however many want to know.
type Slot<T> = tokio::sync::Mutex<Option<Kept<T>>>;

struct Kept<T> {
    /// Of the APIService that was asked for.
    revision: u64,
    at: Duration,
    answer: Answer<T>,
}

type Answer<T> = Result<Arc<T>, String>;

/// What a version that is served elsewhere has, if its server says so.
pub type Resources = Option<Arc<Vec<ResourceInfo>>>;

impl<T> Default for Shelf<T> {
    fn default() -> Shelf<T> {
        Shelf(Mutex::default())
    }
}

impl<T> Shelf<T> {
    async fn get(
        &self,
        plane: &ControlPlane,
        of: &Elsewhere,
        ask: impl Future<Output = Result<T, String>>,
    ) -> Answer<T> {
        let slot = self.0.lock().entry(of.name.clone()).or_default().clone();
        let mut slot = slot.lock().await;
        let now = plane.clock.monotonic();
        if let Some(kept) = &*slot
            && kept.revision == of.revision
            && now.saturating_sub(kept.at) < FRESH
        {
            return kept.answer.clone();
        }
        let answer = ask.await.map(Arc::new);
        if let Err(why) = &answer {
            tracing::info!(service = %of.name, why, "failed to fetch discovery or OpenAPI from aggregated API");
        }
        *slot = Some(Kept { revision: of.revision, at: now, answer: answer.clone() });
        answer
    }

    /// APIServices come and go; what their servers said goes with them.
    fn keep(&self, registered: &Registered) {
        let known = |name: &String| registered.elsewhere.iter().any(|one| one.name == *name);
        self.0.lock().retain(|name, _| known(name));
    }
}

/// Every version that is served elsewhere, and its resources in the same order.
pub async fn discovered(plane: &ControlPlane) -> (Arc<Registered>, Vec<Resources>) {
    let registered = registered(plane);
    let shelf = &plane.aggregated.heard.resources;
    shelf.keep(&registered);
    let asked = registered.elsewhere.iter().enumerate().map(|(at, one)| async move {
        if !one.available || at >= ASKED {
            return None;
        }
        let ask = async {
            let list = said(plane, one, &one.path(), LIST_BYTES).await?;
            Ok(read(&list, &one.group, &one.version))
        };
        shelf.get(plane, one, ask).await.ok()
    });
    let heard = join_all(asked).await;
    (registered, heard)
}

/// Path and hash of the OpenAPI 3 documents that servers behind this one have of their groups.
pub async fn openapi_hashes(plane: &ControlPlane) -> Vec<(String, Arc<str>)> {
    let registered = registered(plane);
    plane.aggregated.heard.openapi_v3.keep(&registered);
    let asked = available(&registered).map(|one| async move {
        let hash = match &*openapi_v3(plane, one).await? {
            Some(hash) => hash.as_str().into(),
            None => openapi_v2(plane, one).await?.v3_hash(),
        };
        Some((format!("apis/{}", one.api_version()), hash))
    });
    join_all(asked).await.into_iter().flatten().collect()
}

/// What a server says of its group in OpenAPI 2, if it speaks nothing newer.
pub async fn openapi_v2_alone(plane: &ControlPlane, of: &Elsewhere) -> Option<Arc<Foreign>> {
    match *openapi_v3(plane, of).await? {
        Some(_) => None,
        None => openapi_v2(plane, of).await,
    }
}

/// What servers behind this one add to the OpenAPI 2 document.
pub async fn openapi_parts(plane: &ControlPlane) -> Vec<Arc<Foreign>> {
    let registered = registered(plane);
    plane.aggregated.heard.openapi_v2.keep(&registered);
    let asked = available(&registered).map(|one| openapi_v2(plane, one));
    let mut left = DESCRIPTIONS_BYTES;
    let mut parts: Vec<Arc<Foreign>> = join_all(asked).await.into_iter().flatten().collect();
    parts.retain(|part| match left.checked_sub(part.len()) {
        Some(rest) => {
            left = rest;
            true
        }
        None => false,
    });
    parts
}

/// Those that are asked for documents.
fn available(registered: &Registered) -> impl Iterator<Item = &Arc<Elsewhere>> {
    registered.elsewhere.iter().filter(|one| one.available).take(ASKED)
}

async fn openapi_v3(plane: &ControlPlane, of: &Elsewhere) -> Option<Arc<Option<String>>> {
    let ask = async {
        let (code, body) = ask(plane, of, "/openapi/v3", LIST_BYTES).await?;
        if code == StatusCode::NOT_FOUND {
            return Ok(None);
        }
        let index = parsed("/openapi/v3", code, &body)?;
        let own = format!("apis/{}", of.api_version());
        let url = index["paths"][&own]["serverRelativeURL"].as_str();
        let hash = url.and_then(|url| Some(url.split_once("?hash=")?.1.to_owned()));
        hash.ok_or_else(|| format!("/openapi/v3 has no {own}")).map(Some)
    };
    plane.aggregated.heard.openapi_v3.get(plane, of, ask).await.ok()
}

async fn openapi_v2(plane: &ControlPlane, of: &Elsewhere) -> Option<Arc<Foreign>> {
    let ask = async {
        let document = said(plane, of, "/openapi/v2", DESCRIPTION_BYTES).await?;
        Ok(Foreign::read(document, &format!("{}/", of.path())))
    };
    plane.aggregated.heard.openapi_v2.get(plane, of, ask).await.ok()
}

async fn said(plane: &ControlPlane, of: &Elsewhere, path: &str, most: usize) -> Result<Value, String> {
    let (code, body) = ask(plane, of, path, most).await?;
    parsed(path, code, &body)
}

fn parsed(path: &str, code: StatusCode, body: &[u8]) -> Result<Value, String> {
    if !code.is_success() {
        return Err(format!("{path}: {}", code.as_u16()));
    }
    serde_json::from_slice(body).map_err(|cause| format!("{path}: {cause}"))
}

/// Asks one server for a path of its own, as the API server itself. An answer has `most` bytes.
pub async fn ask(
    plane: &ControlPlane,
    of: &Elsewhere,
    path: &str,
    most: usize,
) -> Result<(StatusCode, Bytes), String> {
    let destination = of.destination(plane)?;
    // Registered as its own aggregated server, this one would wait for itself.
    if home::is_here(&destination) {
        return Err("the APIService refers to this API server itself".to_owned());
    }
    let mut request = http::Request::get(path)
        .header(ACCEPT, "application/json")
        .body(Bytes::new())
        .map_err(|cause| cause.to_string())?;
    let own = UserInfo {
        name: "system:kube-aggregator".to_owned(),
        groups: vec![UserInfo::MASTERS.to_owned()],
        ..UserInfo::default()
    };
    forward::identify(request.headers_mut(), &own);
    let limits = Limits { timeout: PATIENCE, response_bytes: most };
    let answer = plane.outbound().call(&destination, request, limits).await;
    let answer = answer.map_err(|cause| cause.to_string())?;
    Ok((answer.status(), answer.into_body()))
}

/// An `APIResourceList` as resources. What is not understood is left out.
fn read(list: &Value, group: &str, version: &str) -> Vec<ResourceInfo> {
    let text = |value: &Value, name: &str| value[name].as_str().unwrap_or_default().to_owned();
    let texts = |value: &Value, name: &str| -> Vec<Cow<'static, str>> {
        let all = value[name].as_array().into_iter().flatten();
        all.filter_map(Value::as_str).take(NAMES).map(|text| Cow::Owned(text.to_owned())).collect()
    };
    let gvk = |one: &Value| Gvk {
        group: one["group"].as_str().filter(|own| !own.is_empty()).unwrap_or(group).to_owned().into(),
        version: one["version"].as_str().filter(|own| !own.is_empty()).unwrap_or(version).to_owned().into(),
        kind: text(one, "kind").into(),
    };
    let mut found: Vec<ResourceInfo> = Vec::new();
    for one in list["resources"].as_array().into_iter().flatten().take(RESOURCES) {
        let name = text(one, "name");
        if let Some((of, part)) = name.split_once('/') {
            if let Some(parent) = found.iter_mut().find(|parent| parent.gvr.resource == of) {
                let subresource =
                    Subresource { name: part.to_owned().into(), gvk: gvk(one), verbs: texts(one, "verbs") };
                parent.subresources.push(subresource);
            }
            continue;
        }
        let gvr = Gvr {
            group: group.to_owned().into(),
            version: version.to_owned().into(),
            resource: name.clone().into(),
        };
        found.push(ResourceInfo {
            singular: text(one, "singularName").into(),
            short_names: texts(one, "shortNames"),
            categories: texts(one, "categories"),
            list_kind: format!("{}List", text(one, "kind")).into(),
            namespaced: one["namespaced"] == true,
            verbs: texts(one, "verbs"),
            subresources: Vec::new(),
            collection: format!("{group}/{name}").into(),
            storage: gvr.clone(),
            hashed: None,
            message: kinds().custom(),
            gvk: gvk(one),
            gvr,
        });
    }
    found
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_server_tells_what_it_has() {
        let list = json!({"resources": [
            {"name": "flunders", "singularName": "flunder", "namespaced": true, "kind": "Flunder", "verbs": ["get", "list"], "shortNames": ["fl"]},
            {"name": "flunders/status", "namespaced": true, "kind": "Flunder", "verbs": ["get"]},
            {"name": "lost/status", "namespaced": true, "kind": "Lost", "verbs": ["get"]},
            {"name": "scales", "namespaced": false, "kind": "Scale", "group": "autoscaling", "version": "v1", "verbs": []},
        ]});
        let shown: Vec<String> = read(&list, "wardle.example.com", "v1alpha1")
            .iter()
            .map(|one| {
                format!(
                    "{} {} {} {} {:?}",
                    one.gvr,
                    one.gvk,
                    one.namespaced,
                    one.subresources.len(),
                    one.short_names
                )
            })
            .collect();
        assert_eq!(
            shown,
            [
                "wardle.example.com/v1alpha1/flunders wardle.example.com/v1alpha1, Kind=Flunder true 1 [\"fl\"]",
                "wardle.example.com/v1alpha1/scales autoscaling/v1, Kind=Scale false 0 []",
            ]
        );
    }

    #[test]
    fn a_server_that_says_very_much_is_heard_in_part() {
        let verbs = vec!["get"; 100];
        let resources: Vec<Value> =
            (0..20_000).map(|n| json!({"name": n.to_string(), "verbs": verbs})).collect();
        let read = read(&json!({"resources": resources}), "wardle.example.com", "v1alpha1");
        assert_eq!((read.len(), read[0].verbs.len()), (RESOURCES, NAMES));
    }
}
