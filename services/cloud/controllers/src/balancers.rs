//! Executes load balancer actions against the cloud provider. Each call handles one Service or one orphaned
//! load balancer.

use std::time::Duration;

use api_machinery::Status;
use api_reconcile::{EventText, InvolvedObject};
use cloud_interface::{
    ClientToken, CloudLoadBalancer, LoadBalancerSpec, LoadBalancerState, LoadBalancerTarget, SharedCloud,
};
use serde_json::{Value, json};
use tenant_client::PatchRequest;

use crate::ledger::{LedgerEntry, LedgerPhase, LedgerResource};
use crate::pools::CALL_SETTLE_TIME;
use crate::runner::{CloudContext, JobOutcome, SERVICES};
use crate::services::{BalancerNeed, FINALIZER, ServiceView, balancer_status, targets};

/// Polling interval while the provider is creating or deleting a load balancer.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The only provider that can verify a node that is not one of its machines: a demo node on its own bridge.
const LOCAL_PROVIDER: &str = "local";

/// Creates, updates or deletes a Service's load balancer to match the Service.
pub(crate) async fn reconcile_service(context: &CloudContext, key: &str) -> JobOutcome {
    let (view, draining) = {
        let state = context.state.lock();
        let Some(view) = state.services.get(key).cloned() else { return JobOutcome::done() };
        (view, state.draining)
    };
    if draining {
        return JobOutcome::done();
    }
    let mut events = Vec::new();
    let result = match view.need() {
        BalancerNeed::Nothing => Ok(None),
        BalancerNeed::Cleanup => clean_up(context, &view, &mut events).await,
        BalancerNeed::Balancer => ensure_balancer(context, &view, &mut events).await,
    };
    let regarding = regarding(&view);
    let (requeue_after, failure) = match result {
        Ok(requeue_after) => {
            context.state.lock().balancer_errors.remove(key);
            (requeue_after, None)
        }
        // The Service was changed or deleted concurrently. Retry after a short delay, which gives the watch
        // time to deliver the change.
        Err(SyncError::Stale) => (Some(Duration::from_millis(100)), None),
        Err(SyncError::Reported(reason)) => {
            context.state.lock().balancer_errors.insert(key.to_owned(), reason.clone());
            let text = format!("Error syncing load balancer: {reason}");
            events.push(EventText::warning("SyncLoadBalancerFailed", text));
            (None, Some(reason))
        }
        Err(SyncError::Internal(reason)) => (None, Some(reason)),
    };
    let events = events.into_iter().map(|text| (regarding.clone(), text)).collect();
    JobOutcome { requeue_after, events, failure, enqueue: Vec::new() }
}

enum SyncError {
    /// The write conflicted with another one.
    Stale,
    /// An error that is reported to the user in an Event.
    Reported(String),
    /// An internal error that is only logged.
    Internal(String),
}

impl From<Status> for SyncError {
    fn from(status: Status) -> SyncError {
        if status.is_conflict() || status.is_not_found() {
            SyncError::Stale
        } else {
            SyncError::Internal(status.message)
        }
    }
}
impl From<crate::LedgerError> for SyncError {
    fn from(error: crate::LedgerError) -> SyncError {
        SyncError::Internal(error.to_string())
    }
}

type SyncResult = Result<Option<Duration>, SyncError>;

async fn ensure_balancer(
    context: &CloudContext,
    view: &ServiceView,
    events: &mut Vec<EventText>,
) -> SyncResult {
    let token = view
        .token()
        .ok_or_else(|| SyncError::Internal("the Service UID is not a valid client token".to_owned()))?;
    let entry = context.state.lock().entries.get(&token).cloned();
    if entry.as_ref().is_some_and(LedgerEntry::is_deleting) {
        // The Service's previous load balancer, which has the same token, is still being deleted.
        return Ok(Some(POLL_INTERVAL));
    }
    let desired = context.desired();
    let provider = match &entry {
        Some(entry) => entry.provider.clone(),
        None => context.providers.choose("", &desired.provider).map_err(SyncError::Reported)?.0.clone(),
    };
    let cloud = context.cloud(&provider).map_err(SyncError::Reported)?;
    let Some(targets) = current_targets(context, &provider) else { return Ok(Some(POLL_INTERVAL)) };
    let spec = view.spec(context.cluster, token.clone(), targets).map_err(SyncError::Reported)?;
    let (applied, cached_balancer) = {
        let state = context.state.lock();
        (state.applied_specs.get(&view.key()).cloned(), state.balancers.get(&token).cloned())
    };
    let is_active = cached_balancer.as_ref().is_some_and(|item| item.state == LoadBalancerState::Active);
    if applied.as_ref() == Some(&spec) && is_active {
        // The load balancer is unchanged, but the Service's status may need to be updated.
        if let Some(balancer) = cached_balancer {
            update_service_status(context, view, &balancer).await?;
        }
        return Ok(None);
    }
    let only_targets_changed = applied
        .as_ref()
        .is_some_and(|item| LoadBalancerSpec { targets: spec.targets.clone(), ..item.clone() } == spec);
    if !only_targets_changed {
        events.push(EventText::normal("EnsuringLoadBalancer", "Ensuring load balancer"));
    }
    if !view.has_finalizer() {
        // Add the finalizer before creating anything, so that the Service cannot be deleted while its load
        // balancer may exist.
        let mut finalizers = view.finalizers.clone();
        finalizers.push(FINALIZER.to_owned());
        patch_service(context, view, json!({"finalizers": finalizers}), None).await?;
    }
    let entry = match entry {
        Some(entry) => entry,
        None => {
            let resource = LedgerResource::Balancer { uid: view.uid.clone(), service: view.key() };
            let created_at = context.now();
            let entry = LedgerEntry { token, provider, resource, phase: LedgerPhase::Intended, created_at };
            reserve_balancer(context, desired.balancer_quota)?;
            let stored = context.put(entry.clone()).await;
            context.state.lock().reserved_balancers -= 1;
            stored?;
            entry
        }
    };
    if spec.targets.is_empty() {
        let text = "There are no available nodes for LoadBalancer";
        events.push(EventText::warning("UnAvailableLoadBalancer", text));
    }
    let balancer = ensure_at_provider(&cloud, &spec)
        .await
        .map_err(|reason| SyncError::Reported(format!("failed to ensure load balancer: {reason}")))?;
    if entry.id() != Some(&balancer.id) {
        context.put(entry.as_created(&balancer.id, context.now())).await?;
    }
    {
        let mut state = context.state.lock();
        state.applied_specs.insert(view.key(), spec);
        state.balancers.insert(balancer.client_token.clone(), balancer.clone());
    }
    if balancer.state != LoadBalancerState::Active {
        // The next reconcile calls the provider again, which also shows when the load balancer becomes
        // active.
        context.state.lock().applied_specs.remove(&view.key());
        return Ok(Some(POLL_INTERVAL));
    }
    let latest_view = context.state.lock().services.get(&view.key()).cloned();
    update_service_status(context, latest_view.as_ref().unwrap_or(view), &balancer).await?;
    events.push(match only_targets_changed {
        true => EventText::normal("UpdatedLoadBalancer", "Updated load balancer with new hosts"),
        false => EventText::normal("EnsuredLoadBalancer", "Ensured load balancer"),
    });
    Ok(None)
}

/// Counts one more load balancer against `quota`. Several Services are reconciled at the same time.
fn reserve_balancer(context: &CloudContext, quota: Option<crate::BalancerQuota>) -> Result<(), SyncError> {
    let mut state = context.state.lock();
    let is_balancer = |entry: &&LedgerEntry| matches!(entry.resource, LedgerResource::Balancer { .. });
    let used = state.entries.values().filter(is_balancer).count() + state.reserved_balancers;
    if let Some(quota) = quota.filter(|quota| used >= quota.granted as usize) {
        return Err(SyncError::Reported(format!(
            "waiting for quota for load_balancers: limit {} for the organization, used {used} by this cluster; see \
             `roadstead billing quotas`",
            quota.limit
        )));
    }
    state.reserved_balancers += 1;
    Ok(())
}

async fn ensure_at_provider(
    cloud: &SharedCloud,
    spec: &LoadBalancerSpec,
) -> Result<CloudLoadBalancer, String> {
    let balancer = cloud.ensure_balancer(spec).await.map_err(|error| error.to_string())?;
    match balancer.client_token == spec.client_token && balancer.cluster == spec.cluster {
        true => Ok(balancer),
        false => Err("the provider returned a different load balancer".to_owned()),
    }
}

/// Returns the targets for a load balancer at `provider`. Returns `None` until the cluster's machines there have
/// been listed, because a new leader would otherwise remove all targets.
fn current_targets(context: &CloudContext, provider: &str) -> Option<Vec<LoadBalancerTarget>> {
    let state = context.state.lock();
    let is_being_deleted =
        |name: &str| state.entries.values().any(|entry| entry.is_deleting() && entry.name() == name);
    // After a recovery, an older load balancer may have targets that the ledger does not know.
    let implies_machines = |entry: &LedgerEntry| {
        entry.provider == provider
            && (matches!(entry.resource, LedgerResource::Machine { .. })
                || context.recovered_at.is_some_and(|recovered_at| entry.created_at <= recovered_at))
    };
    let machines = match state.listings.get(provider) {
        Some(listing) => listing.machines.as_slice(),
        None if state.entries.values().any(implies_machines) => return None,
        None => &[],
    };
    Some(targets(&state.nodes, &is_being_deleted, machines, provider == LOCAL_PROVIDER))
}

/// Writes the load balancer's addresses to the Service's status if they differ.
async fn update_service_status(
    context: &CloudContext,
    view: &ServiceView,
    balancer: &CloudLoadBalancer,
) -> Result<(), SyncError> {
    let status = balancer_status(balancer);
    let ingress = |status: &Value| status["ingress"].as_array().cloned().unwrap_or_default();
    if ingress(&view.balancer_status) == ingress(&status) {
        return Ok(());
    }
    patch_service(context, view, Value::Null, Some(status)).await
}

/// Patches the Service through the status subresource, as upstream does. This can also change finalizers, so
/// the controller needs no write permission on Services themselves.
async fn patch_service(
    context: &CloudContext,
    view: &ServiceView,
    metadata: Value,
    balancer: Option<Value>,
) -> Result<(), SyncError> {
    let mut change = json!({"metadata": {"uid": view.uid}});
    if let Value::Object(fields) = metadata {
        for (field, value) in fields {
            change["metadata"][field] = value;
        }
        // A merge patch replaces a whole list, so make it conditional on the version that was read.
        change["metadata"]["resourceVersion"] = json!(view.revision.to_string());
    }
    if let Some(balancer) = balancer {
        // Set `ingress` explicitly, because a merge patch would keep an omitted field.
        let ingress = balancer.get("ingress").cloned().unwrap_or(Value::Null);
        change["status"] = json!({"loadBalancer": {"ingress": ingress}});
    }
    let namespace = Some(view.namespace.as_str());
    let patch = PatchRequest::Merge(change);
    let written = context.service_api.patch(&SERVICES, Some("status"), namespace, &view.name, patch).await?;
    // Later steps of this reconcile need the version that was just written.
    let mut state = context.state.lock();
    if let Some(cached) = state.services.get_mut(&view.key())
        && cached.uid == view.uid
        && cached.revision < written.header.revision
    {
        *cached = ServiceView::from_object(&written);
    }
    Ok(())
}

/// Deletes the load balancer and then removes the finalizer, so that the Service can be deleted or change its
/// type.
async fn clean_up(context: &CloudContext, view: &ServiceView, events: &mut Vec<EventText>) -> SyncResult {
    let token = view
        .token()
        .ok_or_else(|| SyncError::Internal("the Service UID is not a valid client token".to_owned()))?;
    let entry = context.state.lock().entries.get(&token).cloned();
    if let Some(entry) = entry {
        if !entry.is_deleting() {
            events.push(EventText::normal("DeletingLoadBalancer", "Deleting load balancer"));
        }
        let is_deleted = advance_deletion(context, &entry)
            .await
            .map_err(|reason| SyncError::Reported(format!("failed to delete load balancer: {reason}")))?;
        if !is_deleted {
            return Ok(Some(POLL_INTERVAL));
        }
        events.push(EventText::normal("DeletedLoadBalancer", "Deleted load balancer"));
    }
    context.state.lock().applied_specs.remove(&view.key());
    let finalizers: Vec<&String> = view.finalizers.iter().filter(|item| *item != FINALIZER).collect();
    patch_service(context, view, json!({"finalizers": finalizers}), Some(json!({}))).await?;
    Ok(None)
}

/// Deletes a load balancer that no Service needs.
pub(crate) async fn reconcile_orphan(context: &CloudContext, token: &ClientToken) -> JobOutcome {
    let (entry, is_needed) = {
        let state = context.state.lock();
        let Some(entry) = state.entries.get(token).cloned() else { return JobOutcome::done() };
        let has_service = state.services.values().any(|view| view.token().as_ref() == Some(token));
        (entry, has_service && !state.draining)
    };
    if is_needed {
        return JobOutcome::done();
    }
    match advance_deletion(context, &entry).await {
        Ok(true) => JobOutcome::done(),
        Ok(false) => JobOutcome::requeue_after(POLL_INTERVAL),
        Err(reason) => JobOutcome::failed(reason),
    }
}

/// Performs the next step of a deletion. Returns true once the ledger entry has been closed.
async fn advance_deletion(context: &CloudContext, entry: &LedgerEntry) -> Result<bool, String> {
    let cloud = context.cloud(&entry.provider)?;
    let mut deleting = entry.as_deleting(context.now());
    if !entry.is_deleting() {
        context.put(deleting.clone()).await.map_err(|error| error.to_string())?;
    }
    let find = async || {
        let listed_at = context.now();
        let listed = cloud.list_balancers(context.cluster).await.map_err(|error| error.to_string())?;
        Ok::<_, String>((listed_at, listed.into_iter().find(|item| item.client_token == entry.token)))
    };
    let (mut listed_at, mut listed_balancer) = find().await?;
    if let Some(balancer) = &listed_balancer {
        if deleting.id().is_none() {
            // The load balancer was created after all. Record its ID, so that its absence later proves its
            // deletion.
            deleting = deleting.as_deleting_with_id(&balancer.id);
            context.put(deleting.clone()).await.map_err(|error| error.to_string())?;
        }
        if balancer.state != LoadBalancerState::Deleting {
            cloud.delete_balancer(context.cluster, &balancer.id).await.map_err(|error| error.to_string())?;
        }
        (listed_at, listed_balancer) = find().await?;
    }
    let settled_at = match &deleting.phase {
        LedgerPhase::Deleting { id: None, since } => *since + CALL_SETTLE_TIME,
        LedgerPhase::Deleting { since, .. } => *since,
        LedgerPhase::Intended | LedgerPhase::Created { .. } => return Ok(false),
    };
    if listed_balancer.is_some() || listed_at < settled_at {
        return Ok(false);
    }
    context.close(&deleting).await.map_err(|error| error.to_string())?;
    Ok(true)
}

fn regarding(view: &ServiceView) -> InvolvedObject {
    InvolvedObject {
        api_version: "v1".to_owned(),
        kind: "Service".to_owned(),
        namespace: Some(view.namespace.clone()),
        name: view.name.clone(),
        uid: view.uid.clone(),
        resource_version: view.revision.to_string(),
    }
}
