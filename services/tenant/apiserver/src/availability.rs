//! Whether aggregated API servers answer, written into their APIServices; and the APIServices of what is served here.
//!
//! One loop per cluster, on the replica that leads. It sleeps until an APIService or a definition changes, or what
//! stands behind an aggregated API, and asks again from time to time only while there is something to ask.
//!
//! Facts: upstream's `kube-aggregator/pkg/controllers/status/remote`, `autoregister` and `crdregistration`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use api_machinery::{Document, Gvr, Object, Status};
use futures::future::join_all;
use serde_json::{Value, json};
use store_mvcc::{Event, ReadError, Revision, Space, Term};
use tenant_client::{CreateOptions, DeleteOptions, SharedApi};
use tenant_outbound::{Directory, port_name, ready_endpoints};
use tenant_registry::{bootstrap, object};

use crate::aggregate::{self, COLLECTION, Elsewhere};
use crate::plane::ControlPlane;
use crate::services::Services;

const API_SERVICES: Gvr = Gvr::new("apiregistration.k8s.io", "v1", "apiservices");
const DEFINITIONS: &str = "customresourcedefinitions";
/// Marks what this loop made and may remove: `true`, or `onstart` for what every cluster has.
const MANAGED: &str = "kube-aggregator.kubernetes.io/automanaged";

/// Between looks at servers that all answered, and while one does not.
const CALM: Duration = Duration::from_secs(30);
const WORRIED: Duration = Duration::from_secs(5);

/// Runs until it is dropped, or the cluster is closed. Writes are refused in any other term.
pub async fn keep(plane: Arc<ControlPlane>, term: Term) {
    let api = plane.own_client(term);
    let space = plane.registry().group().space().clone();
    let mut built_in_are_todays = false;
    loop {
        let watches = (space.watch(COLLECTION, space.revision()), space.watch(DEFINITIONS, space.revision()));
        let (mut services, mut definitions) = match watches {
            (Ok(services), Ok(definitions)) => (services, definitions),
            (Err(ReadError::Closed), _) | (_, Err(ReadError::Closed)) => return,
            // Replaced in between by a peer's state.
            _ => continue,
        };
        loop {
            // Before looking: what changes meanwhile is looked at again.
            let since = space.revision();
            // A cluster may refuse these for as long as it likes, and what it aggregates is looked after all the same.
            if !built_in_are_todays {
                match register_built_in(&plane, &api, &space).await {
                    Ok(()) => built_in_are_todays = true,
                    Err(status) => {
                        tracing::debug!(error = %status, "failed to reconcile APIServices of built-in groups");
                    }
                }
            }
            let again_in = round(&plane, &api, &space).await;
            let again_in = if built_in_are_todays { again_in } else { Some(again_in.unwrap_or(CALM)) };
            let timer = async {
                match again_in {
                    Some(wait) => tokio::time::sleep(wait).await,
                    None => std::future::pending().await,
                }
            };
            let changed = tokio::select! {
                changed = services.next() => changed.map(drop),
                changed = definitions.next() => changed.map(drop),
                () = behind_changed(&plane, &space, since) => Ok(()),
                () = timer => Ok(()),
            };
            match changed {
                Ok(()) => {}
                Err(ReadError::Closed) => return,
                Err(_) => break,
            }
        }
    }
}

/// Waits until a Service changes that an aggregated API is behind, or who is ready behind that. For ever where there
/// are none; and where it cannot be told, since there is a timer as well.
async fn behind_changed(plane: &ControlPlane, space: &Arc<Space>, since: Revision) {
    let registered = aggregate::registered(plane);
    if registered.elsewhere.is_empty() {
        return std::future::pending().await;
    }
    let behind = |namespace: &str, name: &str| {
        registered.elsewhere.iter().any(|one| one.namespace == namespace && one.service == name)
    };
    let concerned = |event: &Event| {
        let (namespace, name) = event.entry.key.name.split_once('/').unwrap_or_default();
        if &*event.entry.key.collection == "services" {
            return behind(namespace, name);
        }
        let Ok(slice) = object(&event.entry) else { return false };
        slice.header.labels.get("kubernetes.io/service-name").is_some_and(|name| behind(namespace, name))
    };
    let next = |collection: &'static str| async move {
        if let Ok(mut watch) = space.watch(collection, since) {
            while let Ok(batch) = watch.next().await {
                if batch.events.iter().any(|event| concerned(event)) {
                    return;
                }
            }
        }
        std::future::pending().await
    };
    tokio::select! {
        () = next("services") => {}
        () = next("endpointslices") => {}
    }
}

/// One look at everything; how long until the next, if there has to be one.
async fn round(plane: &Arc<ControlPlane>, api: &SharedApi, space: &Arc<Space>) -> Option<Duration> {
    let objects: Vec<Arc<Object>> =
        space.snapshot(COLLECTION).range("", None).filter_map(|entry| object(entry).ok()).collect();
    if let Err(status) = register_custom(plane, api, &objects).await {
        tracing::debug!(error = %status, "failed to reconcile APIServices of custom groups");
        return Some(WORRIED);
    }
    let elsewhere: Vec<(Arc<Object>, Elsewhere)> =
        objects.iter().filter_map(|object| Some((object.clone(), Elsewhere::of(object)?))).collect();
    if elsewhere.is_empty() {
        return None;
    }
    let services = Services(space.clone());
    let looks = elsewhere.iter().map(|(object, service)| async {
        let found = look(plane, &services, service).await;
        let fine = found.0;
        if let Err(status) = note(plane, api, object, found).await {
            tracing::debug!(service = %service.name, error = %status, "failed to update APIService availability");
            return false;
        }
        fine
    });
    let all_fine = join_all(looks).await.into_iter().all(|fine| fine);
    Some(if all_fine { CALM } else { WORRIED })
}

type Found = (bool, &'static str, String);

/// Available or not, why, and in which words.
async fn look(plane: &ControlPlane, services: &Services, to: &Elsewhere) -> Found {
    let (namespace, name, port) = (&to.namespace, &to.service, to.port);
    let Some(service) = services.service(namespace, name) else {
        return (false, "ServiceNotFound", format!("service/{name} in {namespace:?} is not present"));
    };
    if service.get_str("spec.type").unwrap_or("ClusterIP") == "ClusterIP" {
        let Some(port_name) = port_name(&service, &port.to_string()) else {
            let why = format!("service/{name} in {namespace:?} is not listening on port {port}");
            return (false, "ServicePortError", why);
        };
        let slices = services.endpoint_slices(namespace, name);
        if slices.is_empty() {
            let why = format!("cannot find endpointslices for service/{name} in {namespace:?}");
            return (false, "EndpointsNotFound", why);
        }
        if slices.iter().all(|slice| ready_endpoints(slice, &port_name).is_empty()) {
            let why = format!(
                "endpointslices for service/{name} in {namespace:?} have no addresses with port name {port_name:?}"
            );
            return (false, "MissingEndpoints", why);
        }
    }
    let at = ["spec.externalName", "spec.clusterIP"].iter().find_map(|one| service.get_str(one));
    let at = at.unwrap_or_default();
    let url = format!("https://{at}:{port}{}", to.path());
    let why = match aggregate::ask(plane, to, &to.path(), aggregate::LIST_BYTES).await {
        Ok((code, _)) if code.is_success() => return (true, "Passed", "all checks passed".to_owned()),
        Ok((code, _)) => format!("bad status from {url}: {}", code.as_u16()),
        Err(cause) => format!("Get {url:?}: {cause}"),
    };
    (false, "FailedDiscoveryCheck", format!("failing or missing response from {url}: {why}"))
}

async fn note(
    plane: &ControlPlane,
    api: &SharedApi,
    service: &Object,
    (available, reason, message): Found,
) -> Result<(), Status> {
    let mut document = service.to_document().map_err(|cause| Status::internal(cause.to_string()))?;
    let mut conditions = document.get_array("status.conditions").to_vec();
    let now = base_clock::rfc3339(plane.clock.now());
    if !say(&mut conditions, available, reason, &message, &now) {
        return Ok(());
    }
    document.set("apiVersion", API_SERVICES.api_version());
    document.set("kind", "APIService");
    document.set("status.conditions", conditions);
    api.update(&API_SERVICES, Some("status"), document).await.map(drop)
}

/// Brings `Available` up to date and leaves all other conditions to whoever set them. False when it was.
fn say(conditions: &mut Vec<Value>, available: bool, reason: &str, message: &str, now: &str) -> bool {
    let status = if available { "True" } else { "False" };
    let Some(known) = conditions.iter_mut().find(|one| one["type"] == "Available") else {
        conditions.push(json!({"type": "Available", "status": status, "reason": reason, "message": message,
            "lastTransitionTime": now}));
        return true;
    };
    let before = known.clone();
    if known["status"] != status {
        known["status"] = status.into();
        known["lastTransitionTime"] = now.into();
    }
    known["reason"] = reason.into();
    known["message"] = message.into();
    *known != before
}

/// APIServices of what every cluster serves, once as its loops begin: those of an earlier version become today's,
/// but for any that somebody took the label from.
async fn register_built_in(plane: &ControlPlane, api: &SharedApi, space: &Space) -> Result<(), Status> {
    let wanted = bootstrap::api_services();
    let existing: Vec<Arc<Object>> =
        space.snapshot(COLLECTION).range("", None).filter_map(|entry| object(entry).ok()).collect();
    for (_, service) in wanted {
        let Some(known) = existing.iter().find(|one| *one.header.name == *service.name()) else {
            register(plane, api, service.clone()).await?;
            continue;
        };
        if known.field("spec").as_ref() == service.get("spec") || !known.header.labels.contains_key(MANAGED) {
            continue;
        }
        let mut renewed = known.to_document().map_err(|cause| Status::internal(cause.to_string()))?;
        renewed.set("apiVersion", API_SERVICES.api_version());
        renewed.set("kind", "APIService");
        renewed.set("spec", service.get("spec").cloned().unwrap_or_default());
        api.update(&API_SERVICES, None, renewed).await?;
    }
    let is_over = |one: &&Arc<Object>| {
        one.header.labels.get(MANAGED).is_some_and(|how| how == "onstart")
            && wanted.iter().all(|(_, service)| *one.header.name != *service.name())
    };
    for one in existing.iter().filter(is_over) {
        unregister(api, one).await?;
    }
    Ok(())
}

/// Makes an APIService that says that its version is served here, unless somebody was faster.
async fn register(plane: &ControlPlane, api: &SharedApi, mut service: Document) -> Result<(), Status> {
    service.set("apiVersion", API_SERVICES.api_version());
    service.set("kind", "APIService");
    let made = match api.create(&API_SERVICES, service, CreateOptions::default()).await {
        Err(status) if status.is_already_exists() => return Ok(()),
        made => made?,
    };
    note(plane, api, &made, (true, "Local", "Local APIServices are always available".to_owned())).await
}

async fn unregister(api: &SharedApi, service: &Object) -> Result<(), Status> {
    match api.delete(&API_SERVICES, None, &service.header.name, DeleteOptions::default()).await {
        Err(status) if !status.is_not_found() => Err(status),
        _ => Ok(()),
    }
}

/// Each version of a custom group that is served has an APIService that says it is served here.
async fn register_custom(
    plane: &ControlPlane,
    api: &SharedApi,
    existing: &[Arc<Object>],
) -> Result<(), Status> {
    let catalogue = plane.registry().catalogue();
    let wanted: BTreeSet<(String, String)> = catalogue
        .served()
        .iter()
        .filter(|one| one.is_served() && !one.is_terminating())
        .map(|one| (one.info().gvr.group.to_string(), one.info().gvr.version.to_string()))
        .collect();
    for (group, version) in &wanted {
        let name = format!("{version}.{group}");
        // Whoever registered a server for it has the say.
        if existing.iter().any(|one| *one.header.name == *name) {
            continue;
        }
        let service = json!({
            "metadata": {"name": name, "labels": {MANAGED: "true"}},
            "spec": {"group": group, "version": version, "groupPriorityMinimum": 1000, "versionPriority": 100},
        });
        register(plane, api, Document::from_value(service).unwrap_or_default()).await?;
    }
    for one in existing {
        let of = (text(one, "spec.group"), text(one, "spec.version"));
        let ours = one.header.labels.get(MANAGED).is_some_and(|how| how == "true");
        if ours && !wanted.contains(&of) && Elsewhere::of(one).is_none() {
            unregister(api, one).await?;
        }
    }
    Ok(())
}

fn text(object: &Object, path: &str) -> String {
    object.field(path).and_then(|value| value.as_str().map(str::to_owned)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_condition_is_ours() {
        let other = json!({"type": "StatusUpdated", "status": "True"});
        let mut conditions = vec![other.clone()];
        for (available, reason, now, changed, since) in [
            (false, "ServiceNotFound", "t1", true, "t1"),
            (false, "ServiceNotFound", "t2", false, "t1"),
            (false, "MissingEndpoints", "t3", true, "t1"),
            (true, "Passed", "t4", true, "t4"),
        ] {
            assert_eq!(say(&mut conditions, available, reason, "m", now), changed, "{reason}");
            assert_eq!(conditions[0], other);
            assert_eq!(
                (&conditions[1]["reason"], &conditions[1]["lastTransitionTime"]),
                (&json!(reason), &json!(since))
            );
            assert_eq!(conditions.len(), 2);
        }
    }
}
