//! What the scheduler writes, as futures that say how it went.

use std::sync::Arc;
use std::time::Duration;

use api_machinery::{Document, Gvr, Status};
use api_placement::{Placement, PodInfo, Reservation, VolumeWrite};
use api_reconcile::Backoff;
use k8s_openapi::api::resource::v1::ResourceClaim;
use serde_json::{Value, json};
use tenant_client::{CreateOptions, DeleteOptions, Patch, SharedApi};

use crate::claims;
use crate::waiting::Key;

const PODS: Gvr = Gvr::core("pods");
const VOLUMES: Gvr = Gvr::core("persistentvolumes");
const CLAIMS: Gvr = Gvr::core("persistentvolumeclaims");
const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
const BIND_COMPLETED: &str = "pv.kubernetes.io/bind-completed";

/// Reasons of the condition `PodScheduled`.
pub(crate) const UNSCHEDULABLE: &str = "Unschedulable";
pub(crate) const SCHEDULER_ERROR: &str = "SchedulerError";

pub(crate) enum Written {
    Bound {
        key: Key,
        pod: Arc<PodInfo>,
        placement: Placement,
        /// Those it allocated, as they were afterwards.
        claims: Vec<ResourceClaim>,
        /// What to tell the pod.
        result: Result<(), String>,
    },
    /// Asked to leave to make room for the pod `by`.
    Evicted {
        victim: Arc<PodInfo>,
        by: Key,
        result: Result<(), Status>,
    },
    Told {
        pod: Arc<PodInfo>,
        result: Result<(), Status>,
    },
}

/// What only a pod with volumes or devices needs.
pub(crate) struct Preparation {
    pub volumes_timeout: Duration,
    pub devices_timeout: Duration,
    /// RFC 3339.
    pub now: String,
}

/// Binds a pod that needs nothing else.
pub(crate) async fn bind(api: SharedApi, key: Key, pod: Arc<PodInfo>, placement: Placement) -> Written {
    let result = post_binding(&api, &pod, &placement.node).await;
    Written::Bound { key, pod, placement, claims: Vec::new(), result }
}

/// Binds the pod after its volumes and devices.
pub(crate) async fn prepare_and_bind(
    api: SharedApi,
    key: Key,
    pod: Arc<PodInfo>,
    placement: Placement,
    how: Preparation,
) -> Written {
    let result = match pre_bind(&api, &pod, &placement, &how).await {
        // Should this fail, the claims stay the pod's: it may have been bound all the same.
        Ok(()) => post_binding(&api, &pod, &placement.node).await,
        Err(why) => {
            for one in &placement.claims {
                if let Err(status) = release(&api, &pod, one).await {
                    tracing::debug!(pod = %pod.name, %status, "failed to release resource claim; it stays reserved until the next attempt");
                }
            }
            Err(why)
        }
    };
    let claims = claims::read_back(&api, &placement.claims).await;
    Written::Bound { key, pod, placement, claims, result }
}

async fn pre_bind(
    api: &SharedApi,
    pod: &PodInfo,
    placement: &Placement,
    how: &Preparation,
) -> Result<(), String> {
    let by = |plugin: &'static str| {
        move |why: Status| format!("running PreBind plugin {plugin:?}: {}", why.message)
    };
    // So that autoscalers and the next leader know of it while it waits (KEP-5278).
    if (!placement.volumes.is_empty() || placement.claims.iter().any(claims::has_conditions))
        && let Err(status) = patch_status(api, pod, json!({"nominatedNodeName": placement.node})).await
    {
        tracing::debug!(pod = %pod.name, %status, "failed to set nominatedNodeName before pre-bind");
    }
    prepare(api, &placement.volumes, how.volumes_timeout).await.map_err(by("VolumeBinding"))?;
    for one in &placement.claims {
        claims::reserve(api, pod, one, &how.now).await.map_err(by("DynamicResources"))?;
    }
    claims::attached(api, &placement.claims, how.devices_timeout).await.map_err(by("DynamicResources"))
}

/// Post-filter: gives up a claim's devices, so that it may get others.
pub(crate) async fn deallocate(api: SharedApi, pod: Arc<PodInfo>, claim: Box<Reservation>) -> Written {
    let result = release(&api, &pod, &claim).await;
    Written::Told { pod, result }
}

/// Unless the pod has a node after all, by a binding that seemed to fail.
async fn release(api: &SharedApi, pod: &PodInfo, claim: &Reservation) -> Result<(), Status> {
    match api.get(&PODS, Some(&pod.namespace), &pod.name).await {
        Ok(live) if live.field("spec.nodeName").is_some_and(|node| node != "") => Ok(()),
        Err(status) if !status.is_not_found() => Err(status),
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
    let answer = api.create(&PODS, binding, options).await;
    answer.map(drop).map_err(|why| format!("running Bind plugin \"DefaultBinder\": {}", why.message))
}

pub(crate) const LOOK_AGAIN: Backoff =
    Backoff { first: Duration::from_millis(50), most: Duration::from_secs(1) };

/// Says which volumes the claims get, or where theirs are to be made, and waits until that is done.
async fn prepare(api: &SharedApi, writes: &[VolumeWrite], within: Duration) -> Result<(), Status> {
    for write in writes {
        match write {
            VolumeWrite::Bind { volume, claim: (namespace, name), uid } => {
                let known = api.get(&VOLUMES, None, volume).await?;
                let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim",
                    "namespace": namespace, "name": name, "uid": uid});
                // Refused should somebody else have been quicker.
                let patch = json!({"metadata": {"resourceVersion": known.header.revision.to_string(),
                    "annotations": {"pv.kubernetes.io/bound-by-controller": "yes"}}, "spec": {"claimRef": claim}});
                api.patch(&VOLUMES, None, None, volume, Patch::Merge(patch)).await?;
            }
            VolumeWrite::Provision { claim: (namespace, name), node } => {
                let patch = json!({"metadata": {"annotations": {SELECTED_NODE: node}}});
                api.patch(&CLAIMS, None, Some(namespace), name, Patch::Merge(patch)).await?;
            }
        }
    }
    if writes.is_empty() {
        return Ok(());
    }
    match tokio::time::timeout(within, bound(api, writes)).await {
        Ok(done) => done,
        Err(_) => Err(Status::unclassified("binding volumes: context deadline exceeded")),
    }
}

async fn bound(api: &SharedApi, writes: &[VolumeWrite]) -> Result<(), Status> {
    for write in writes {
        let (VolumeWrite::Bind { claim, .. } | VolumeWrite::Provision { claim, .. }) = write;
        let (namespace, name) = claim;
        let mut looks = 0;
        loop {
            let claim = api.get(&CLAIMS, Some(namespace), name).await?;
            let annotations = claim.field("metadata.annotations").unwrap_or_default();
            let has_volume = claim.field("spec.volumeName").is_some_and(|volume| volume != "");
            if has_volume && !annotations[BIND_COMPLETED].is_null() {
                break;
            }
            // A provisioner that can't help there takes the node away again.
            let gave_up =
                matches!(write, VolumeWrite::Provision { node, .. } if annotations[SELECTED_NODE] != **node);
            if gave_up {
                return Err(Status::unclassified(format!(
                    "binding volumes: provisioning failed for PVC {name:?}"
                )));
            }
            looks += 1;
            tokio::time::sleep(LOOK_AGAIN.after(looks)).await;
        }
    }
    Ok(())
}

/// Why a pod waits, `since` when that is new; with `nominated`, where room is made for it (nowhere if empty).
pub(crate) async fn tell(
    api: SharedApi,
    pod: Arc<PodInfo>,
    reason: &'static str,
    message: String,
    nominated: Option<String>,
    since: Option<String>,
) -> Written {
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
    Written::Told { pod, result }
}

/// Somebody else may have bound the pod, or a binding of ours that seemed to fail: it is scheduled then.
async fn patch_status_while_unbound(api: &SharedApi, pod: &PodInfo, status: Value) -> Result<(), Status> {
    let live = api.get(&PODS, Some(&pod.namespace), &pod.name).await?;
    if live.field("spec.nodeName").is_some_and(|node| node != "") {
        return Ok(());
    }
    patch_status(api, pod, status).await
}

pub(crate) async fn clear_nomination(api: SharedApi, pod: Arc<PodInfo>) -> Written {
    let result = patch_status(&api, &pod, json!({"nominatedNodeName": null})).await;
    Written::Told { pod, result }
}

/// For a more important pod of this scheduler.
pub(crate) async fn evict(
    api: SharedApi,
    victim: Arc<PodInfo>,
    by: Key,
    scheduler: String,
    now: String,
) -> Written {
    let condition = json!({"conditions": [{
        "type": "DisruptionTarget", "status": "True", "reason": "PreemptionByScheduler",
        "message": format!("{scheduler}: preempting to accommodate a higher priority pod"),
        "observedGeneration": victim.generation, "lastTransitionTime": now,
    }]});
    // The mark is a courtesy to whoever counts disruptions; the delete is what makes room.
    if let Err(status) = patch_status(&api, &victim, condition).await {
        tracing::debug!(pod = %victim.name, %status, "failed to set DisruptionTarget condition on victim");
    }
    let options = DeleteOptions { uid: Some(victim.uid.clone()), ..DeleteOptions::default() };
    let result = match api.delete(&PODS, Some(&victim.namespace), &victim.name, options).await {
        Err(status) if status.is_not_found() => Ok(()),
        answer => answer,
    };
    Written::Evicted { victim, by, result }
}

async fn patch_status(api: &SharedApi, pod: &PodInfo, status: Value) -> Result<(), Status> {
    let patch = Patch::Strategic(json!({"metadata": {"uid": pod.uid}, "status": status}));
    api.patch(&PODS, Some("status"), Some(&pod.namespace), &pod.name, patch).await.map(drop)
}
