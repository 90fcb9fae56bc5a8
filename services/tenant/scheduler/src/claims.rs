//! Pre-bind for DynamicResources: ResourceClaims get their allocation, and the pod its place in `reservedFor`.
//!
//! Every write names the version it was decided on, so that none overtakes the claim controller or a driver.

use std::time::Duration;

use api_machinery::{Gvk, Gvr, Status};
use api_placement::{PodInfo, Reservation};
use k8s_openapi::api::resource::v1::{
    AllocationResult, ResourceClaim, ResourceClaimConsumerReference, ResourceClaimStatus,
};
use serde_json::{Value, json};
use tenant_client::{Patch, SharedApi};

use crate::writes::LOOK_AGAIN;

pub(crate) const CLAIMS: Gvr = Gvr::new("resource.k8s.io", "v1", "resourceclaims");
const CLAIM: Gvk = Gvk::new("resource.k8s.io", "v1", "ResourceClaim");
const FINALIZER: &str = "resource.kubernetes.io/delete-protection";
/// Of the 256 pods that may reserve one claim at the same time, one gets through each time.
const TRIES: usize = 300;

/// `now` becomes the time of a new allocation.
pub(crate) async fn reserve(
    api: &SharedApi,
    pod: &PodInfo,
    one: &Reservation,
    now: &str,
) -> Result<(), Status> {
    for _ in 0..TRIES {
        match try_to_reserve(api, pod, one, now).await {
            Err(status) if status.is_conflict() => {}
            done => return done,
        }
    }
    Err(Status::stale(&CLAIMS, &one.claim.1))
}

async fn try_to_reserve(api: &SharedApi, pod: &PodInfo, one: &Reservation, now: &str) -> Result<(), Status> {
    let mut claim = read(api, one).await?;
    let status = claim.status.take().unwrap_or_default();
    if claim.metadata.deletion_timestamp.is_some() {
        return Err(trouble(one, "got deleted in the meantime"));
    }
    let mut change = json!({});
    match &status.allocation {
        Some(has) if is_same(has, &one.allocation) => {}
        Some(_) => return Err(trouble(one, "got allocated elsewhere in the meantime")),
        None if !one.is_new => return Err(trouble(one, "got deallocated in the meantime")),
        None => {
            // First, so that no claim vanishes while its devices are in use.
            let mut finalizers = claim.metadata.finalizers.take().unwrap_or_default();
            if !finalizers.iter().any(|one| one == FINALIZER) {
                finalizers.push(FINALIZER.to_owned());
                write(api, &mut claim, None, json!({"metadata": {"finalizers": finalizers}})).await?;
            }
            change["allocation"] = json!(one.allocation);
            change["allocation"]["allocationTimestamp"] = json!(now);
        }
    }
    let mut users = status.reserved_for.unwrap_or_default();
    if users.iter().any(|user| user.uid == pod.uid) {
        return Ok(());
    }
    let (name, uid) = (pod.name.clone(), pod.uid.clone());
    users.push(ResourceClaimConsumerReference { api_group: None, resource: "pods".to_owned(), name, uid });
    change["reservedFor"] = json!(users);
    write(api, &mut claim, Some("status"), json!({"status": change})).await
}

/// Takes a pod that is known not to be bound out of the claim, and the devices too if nobody else is in it.
pub(crate) async fn release(api: &SharedApi, pod: &PodInfo, one: &Reservation) -> Result<(), Status> {
    for _ in 0..TRIES {
        let mut claim = read(api, one).await?;
        let status = claim.status.take().unwrap_or_default();
        if !status.allocation.is_some_and(|has| is_same(&has, &one.allocation)) {
            return Ok(());
        }
        let others: Vec<_> =
            status.reserved_for.iter().flatten().filter(|user| user.uid != pod.uid).collect();
        let change = match others.is_empty() {
            true => json!({"reservedFor": null, "allocation": null, "devices": null}),
            false => json!({"reservedFor": others}),
        };
        match write(api, &mut claim, Some("status"), json!({"status": change})).await {
            Err(status) if status.is_conflict() => {}
            done => return done,
        }
    }
    Err(Status::stale(&CLAIMS, &one.claim.1))
}

/// Some of its devices have to be attached before a pod is bound (KEP-5007).
pub(crate) fn has_conditions(one: &Reservation) -> bool {
    is_ready(one, &ResourceClaimStatus::default()).is_ok_and(|ready| !ready)
}

/// Until drivers have set all binding conditions, or one that says they never will.
pub(crate) async fn attached(api: &SharedApi, all: &[Reservation], within: Duration) -> Result<(), Status> {
    let wait = async {
        for one in all.iter().filter(|one| has_conditions(one)) {
            let mut looks = 0;
            while !is_ready(one, &read(api, one).await?.status.unwrap_or_default())? {
                looks += 1;
                tokio::time::sleep(LOOK_AGAIN.after(looks)).await;
            }
        }
        Ok(())
    };
    tokio::time::timeout(within, wait)
        .await
        .unwrap_or_else(|_| Err(Status::unclassified("device binding timeout")))
}

fn is_ready(one: &Reservation, status: &ResourceClaimStatus) -> Result<bool, Status> {
    let mut ready = true;
    for result in one.allocation.devices.iter().flat_map(|devices| devices.results.iter().flatten()) {
        let id = (&result.driver, &result.pool, &result.device);
        let holds = |name: &String| {
            let said = status.devices.iter().flatten().filter(|of| (&of.driver, &of.pool, &of.device) == id);
            said.flat_map(|of| of.conditions.iter().flatten())
                .any(|it| it.type_ == *name && it.status == "True")
        };
        if let Some(name) = result.binding_failure_conditions.iter().flatten().find(|name| holds(name)) {
            return Err(trouble(one, &format!("binding failed: device {} is {name}", result.device)));
        }
        ready &= result.binding_conditions.iter().flatten().all(holds);
    }
    Ok(ready)
}

/// The claims that were to be allocated, as they are now. Does not give up: a write that seemed to fail may
/// have happened, and until that is known its devices must not go to anybody else.
pub(crate) async fn read_back(api: &SharedApi, all: &[Reservation]) -> Vec<ResourceClaim> {
    let mut claims = Vec::new();
    for one in all.iter().filter(|one| one.is_new) {
        let mut failures = 0u32;
        claims.extend(loop {
            match read(api, one).await {
                Err(status) if !status.is_not_found() => failures = failures.saturating_add(1),
                known => break known.ok(),
            }
            tokio::time::sleep(LOOK_AGAIN.after(failures)).await;
        });
    }
    claims
}

/// A namesake is not found.
async fn read(api: &SharedApi, one: &Reservation) -> Result<ResourceClaim, Status> {
    let (namespace, name) = &one.claim;
    let claim = api.get(&CLAIMS, Some(namespace), name).await?;
    if claim.header.uid.to_string() != one.uid {
        return Err(Status::not_found(&CLAIMS, name));
    }
    claim.view(&CLAIM).map_err(|error| Status::internal(error.to_string()))
}

/// Moves the resourceVersion of `claim` on.
async fn write(
    api: &SharedApi,
    claim: &mut ResourceClaim,
    subresource: Option<&str>,
    mut patch: Value,
) -> Result<(), Status> {
    let meta = &mut claim.metadata;
    patch["metadata"]["resourceVersion"] = json!(meta.resource_version);
    let (namespace, name) = (meta.namespace.as_deref(), meta.name.as_deref().unwrap_or_default());
    let written = api.patch(&CLAIMS, subresource, namespace, name, Patch::Merge(patch)).await?;
    meta.resource_version = Some(written.header.revision.to_string());
    Ok(())
}

/// The same devices for the same nodes, however the API has spelled the rest.
fn is_same(one: &AllocationResult, other: &AllocationResult) -> bool {
    let [ours, theirs] = [one, other].map(|allocation| {
        let results = allocation.devices.iter().flat_map(|devices| devices.results.iter().flatten());
        results.map(|result| (&result.driver, &result.pool, &result.device, &result.share_id))
    });
    one.node_selector == other.node_selector && ours.eq(theirs)
}

fn trouble(one: &Reservation, what: &str) -> Status {
    Status::unclassified(format!("claim {}/{} {what}", one.claim.0, one.claim.1))
}
