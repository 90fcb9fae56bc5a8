//! The scheduler's API writes, as futures that return their outcome.

use std::sync::Arc;
use std::time::Duration;

use api_machinery::{Document, Gvr, Status};
use api_scheduling::{ClaimReservation, PodInfo, ScheduleResult, VolumeWrite};
use base_backoff::ExponentialBackoff;
use k8s_openapi::api::resource::v1::ResourceClaim;
use serde_json::{Value, json};
use tenant_client::{CreateOptions, DeleteOptions, PatchRequest, SharedApi};

use crate::claims;
use crate::queue::ObjectKey;

const PODS: Gvr = Gvr::core("pods");
const VOLUMES: Gvr = Gvr::core("persistentvolumes");
const CLAIMS: Gvr = Gvr::core("persistentvolumeclaims");
const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
const BIND_COMPLETED: &str = "pv.kubernetes.io/bind-completed";

/// Reasons of the condition `PodScheduled`.
pub(crate) const UNSCHEDULABLE: &str = "Unschedulable";
pub(crate) const SCHEDULER_ERROR: &str = "SchedulerError";

pub(crate) enum WriteOutcome {
    Bound {
        key: ObjectKey,
        pod: Arc<PodInfo>,
        placement: ScheduleResult,
        /// The claims that were to be allocated, as read after the writes.
        claims: Vec<ResourceClaim>,
        /// On failure, the message to report on the pod.
        result: Result<(), String>,
    },
    /// A victim was deleted to make room for the pod `preemptor`.
    Evicted {
        victim: Arc<PodInfo>,
        preemptor: ObjectKey,
        result: Result<(), Status>,
    },
    StatusWritten {
        pod: Arc<PodInfo>,
        result: Result<(), Status>,
    },
}

/// Settings for the pre-bind step of a pod with volumes or devices.
pub(crate) struct PreBindOptions {
    pub volumes_timeout: Duration,
    pub devices_timeout: Duration,
    /// RFC 3339.
    pub now: String,
}

/// Binds a pod that needs no pre-bind step.
pub(crate) async fn bind(
    api: SharedApi,
    key: ObjectKey,
    pod: Arc<PodInfo>,
    placement: ScheduleResult,
) -> WriteOutcome {
    let result = post_binding(&api, &pod, &placement.node).await;
    WriteOutcome::Bound { key, pod, placement, claims: Vec::new(), result }
}

/// Prepares the pod's volumes and devices, and then binds it.
pub(crate) async fn prepare_and_bind(
    api: SharedApi,
    key: ObjectKey,
    pod: Arc<PodInfo>,
    placement: ScheduleResult,
    options: PreBindOptions,
) -> WriteOutcome {
    let result = match pre_bind(&api, &pod, &placement, &options).await {
        // If this fails, the claims stay reserved, because the pod may have been bound anyway.
        Ok(()) => post_binding(&api, &pod, &placement.node).await,
        Err(error) => {
            for reservation in &placement.claims {
                if let Err(status) = release(&api, &pod, reservation).await {
                    tracing::debug!(
                        pod = %pod.name,
                        error = %base_error::chain(&status),
                        "failed to release resource claim; it stays reserved until the next attempt"
                    );
                }
            }
            Err(error)
        }
    };
    let claims = claims::read_back(&api, &placement.claims).await;
    WriteOutcome::Bound { key, pod, placement, claims, result }
}

async fn pre_bind(
    api: &SharedApi,
    pod: &PodInfo,
    placement: &ScheduleResult,
    options: &PreBindOptions,
) -> Result<(), String> {
    let plugin_error = |plugin: &'static str| {
        move |error: Status| format!("running PreBind plugin {plugin:?}: {}", error.message)
    };
    // Publish the node, so that autoscalers and the next leader know about it during the wait (KEP-5278).
    if (!placement.volumes.is_empty() || placement.claims.iter().any(claims::has_binding_conditions))
        && let Err(status) = patch_status(api, pod, json!({"nominatedNodeName": placement.node})).await
    {
        tracing::debug!(
            pod = %pod.name,
            error = %base_error::chain(&status),
            "failed to set nominatedNodeName before pre-bind"
        );
    }
    bind_volumes(api, &placement.volumes, options.volumes_timeout)
        .await
        .map_err(plugin_error("VolumeBinding"))?;
    for reservation in &placement.claims {
        reserve_claim(api, pod, reservation, &options.now).await.map_err(plugin_error("DynamicResources"))?;
    }
    claims::wait_until_attached(api, &placement.claims, options.devices_timeout)
        .await
        .map_err(plugin_error("DynamicResources"))
}

/// Reserves a claim. The claim for extended resources is created first, and recorded in the pod's status.
async fn reserve_claim(
    api: &SharedApi,
    pod: &PodInfo,
    reservation: &ClaimReservation,
    now: &str,
) -> Result<(), Status> {
    let Some(contents) = &reservation.extended else {
        return claims::reserve(api, pod, reservation, now).await;
    };
    let uid = claims::create(api, pod, &reservation.claim.1, contents).await?;
    claims::reserve(api, pod, &ClaimReservation { uid, ..reservation.clone() }, now).await?;
    let status = json!({"resourceClaimName": reservation.claim.1, "requestMappings": contents.mappings});
    patch_status(api, pod, json!({"extendedResourceClaimStatus": status})).await
}

/// Post-filter: deallocates a claim, so that it can get other devices.
pub(crate) async fn deallocate(
    api: SharedApi,
    pod: Arc<PodInfo>,
    claim: Box<ClaimReservation>,
) -> WriteOutcome {
    let result = release(&api, &pod, &claim).await;
    WriteOutcome::StatusWritten { pod, result }
}

/// Releases the claim, unless the pod has a node because a binding that appeared to fail succeeded.
async fn release(api: &SharedApi, pod: &PodInfo, claim: &ClaimReservation) -> Result<(), Status> {
    match api.get(&PODS, Some(&pod.namespace), &pod.name).await {
        Ok(live) if live.field("spec.nodeName").is_some_and(|node| node != "") => Ok(()),
        Err(status) if !status.is_not_found() => Err(status),
        live if claim.extended.is_some() => {
            // The next attempt may choose a node on which the pod needs no claim.
            if live.is_ok_and(|live| live.header.uid.to_string() == pod.uid) {
                patch_status(api, pod, json!({"extendedResourceClaimStatus": null})).await?;
            }
            claims::delete(api, pod, claim)
                .await
                .or_else(|status| if status.is_not_found() { Ok(()) } else { Err(status) })
        }
        _ => claims::release(api, pod, claim).await,
    }
}

async fn post_binding(api: &SharedApi, pod: &PodInfo, node: &str) -> Result<(), String> {
    let binding = json!({
        "apiVersion": "v1", "kind": "Binding",
        "metadata": {"name": pod.name, "namespace": pod.namespace, "uid": pod.uid},
        "target": {"apiVersion": "v1", "kind": "Node", "name": node},
    });
    let options = CreateOptions {
        namespace: Some(pod.namespace.clone()),
        subresource: Some((pod.name.clone(), "binding")),
    };
    let binding = Document::from_value(binding).unwrap_or_default();
    let response = api.create(&PODS, binding, options).await;
    response.map(drop).map_err(|error| format!("running Bind plugin \"DefaultBinder\": {}", error.message))
}

pub(crate) const POLL_BACKOFF: ExponentialBackoff =
    ExponentialBackoff { initial: Duration::from_millis(50), max: Duration::from_secs(1) };

/// Binds the claims to their volumes or requests provisioning, and waits until all claims are bound.
async fn bind_volumes(api: &SharedApi, writes: &[VolumeWrite], timeout: Duration) -> Result<(), Status> {
    for write in writes {
        match write {
            VolumeWrite::Bind { volume, claim: (namespace, name), uid } => {
                let current = api.get(&VOLUMES, None, volume).await?;
                let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim",
                    "namespace": namespace, "name": name, "uid": uid});
                // The `resourceVersion` makes this fail if another writer changed the volume first.
                let patch = json!({"metadata": {"resourceVersion": current.header.revision.to_string(),
                    "annotations": {"pv.kubernetes.io/bound-by-controller": "yes"}}, "spec": {"claimRef": claim}});
                api.patch(&VOLUMES, None, None, volume, PatchRequest::Merge(patch)).await?;
            }
            VolumeWrite::Provision { claim: (namespace, name), node } => {
                let patch = json!({"metadata": {"annotations": {SELECTED_NODE: node}}});
                api.patch(&CLAIMS, None, Some(namespace), name, PatchRequest::Merge(patch)).await?;
            }
        }
    }
    if writes.is_empty() {
        return Ok(());
    }
    match tokio::time::timeout(timeout, wait_until_claims_bound(api, writes)).await {
        Ok(result) => result,
        Err(_) => Err(Status::unclassified("binding volumes: context deadline exceeded")),
    }
}

async fn wait_until_claims_bound(api: &SharedApi, writes: &[VolumeWrite]) -> Result<(), Status> {
    for write in writes {
        let (VolumeWrite::Bind { claim, .. } | VolumeWrite::Provision { claim, .. }) = write;
        let (namespace, name) = claim;
        let mut attempts = 0;
        loop {
            let claim = api.get(&CLAIMS, Some(namespace), name).await?;
            let annotations = claim.field("metadata.annotations").unwrap_or_default();
            let has_volume = claim.field("spec.volumeName").is_some_and(|volume| volume != "");
            if has_volume && !annotations[BIND_COMPLETED].is_null() {
                break;
            }
            // A provisioner that cannot provision on the node removes the selected-node annotation.
            let gave_up =
                matches!(write, VolumeWrite::Provision { node, .. } if annotations[SELECTED_NODE] != **node);
            if gave_up {
                return Err(Status::unclassified(format!(
                    "binding volumes: provisioning failed for PVC {name:?}"
                )));
            }
            attempts += 1;
            tokio::time::sleep(POLL_BACKOFF.after(attempts)).await;
        }
    }
    Ok(())
}

/// Sets the `PodScheduled` condition to false. `since` is the transition time, if the condition is new.
/// `nominated` sets `nominatedNodeName`, or clears it if empty.
pub(crate) async fn write_unscheduled_condition(
    api: SharedApi,
    pod: Arc<PodInfo>,
    reason: &'static str,
    message: String,
    nominated: Option<String>,
    since: Option<String>,
) -> WriteOutcome {
    let mut condition = json!({
        "type": "PodScheduled", "status": "False", "reason": reason, "message": message,
        "lastProbeTime": null, "observedGeneration": pod.generation,
    });
    if let Some(since) = since {
        condition["lastTransitionTime"] = json!(since);
    }
    let mut status = json!({"conditions": [condition]});
    if let Some(node) = nominated {
        status["nominatedNodeName"] = if node.is_empty() { Value::Null } else { json!(node) };
    }
    let result = match reason {
        SCHEDULER_ERROR => patch_status_while_unbound(&api, &pod, status).await,
        _ => patch_status(&api, &pod, status).await,
    };
    WriteOutcome::StatusWritten { pod, result }
}

/// Patches the status unless the pod has a node. Another client may have bound it, or our binding may have
/// succeeded despite an error.
async fn patch_status_while_unbound(api: &SharedApi, pod: &PodInfo, status: Value) -> Result<(), Status> {
    let live = api.get(&PODS, Some(&pod.namespace), &pod.name).await?;
    if live.field("spec.nodeName").is_some_and(|node| node != "") {
        return Ok(());
    }
    patch_status(api, pod, status).await
}

pub(crate) async fn clear_nomination(api: SharedApi, pod: Arc<PodInfo>) -> WriteOutcome {
    let result = patch_status(&api, &pod, json!({"nominatedNodeName": null})).await;
    WriteOutcome::StatusWritten { pod, result }
}

/// Deletes a victim to make room for a higher-priority pod.
pub(crate) async fn evict(
    api: SharedApi,
    victim: Arc<PodInfo>,
    preemptor: ObjectKey,
    scheduler: String,
    now: String,
) -> WriteOutcome {
    let condition = json!({"conditions": [{
        "type": "DisruptionTarget", "status": "True", "reason": "PreemptionByScheduler",
        "message": format!("{scheduler}: preempting to accommodate a higher priority pod"),
        "observedGeneration": victim.generation, "lastTransitionTime": now,
    }]});
    // The condition only informs controllers that count disruptions, so delete the victim even if the patch
    // fails.
    if let Err(status) = patch_status(&api, &victim, condition).await {
        tracing::debug!(
            pod = %victim.name,
            error = %base_error::chain(&status),
            "failed to set DisruptionTarget condition on victim"
        );
    }
    let options = DeleteOptions { uid: Some(victim.uid.clone()), ..DeleteOptions::default() };
    let result = match api.delete(&PODS, Some(&victim.namespace), &victim.name, options).await {
        Err(status) if status.is_not_found() => Ok(()),
        response => response,
    };
    WriteOutcome::Evicted { victim, preemptor, result }
}

async fn patch_status(api: &SharedApi, pod: &PodInfo, status: Value) -> Result<(), Status> {
    let patch = PatchRequest::Strategic(json!({"metadata": {"uid": pod.uid}, "status": status}));
    api.patch(&PODS, Some("status"), Some(&pod.namespace), &pod.name, patch).await.map(drop)
}
