//! Sends the requests that [`api_copy::resume`] plans to a cluster's in-process API.
//!
//! A query works for a few seconds. The plan is level-triggered, so the next query continues where this one has ended.

use std::time::Duration;

use api_copy::Consent;
use api_copy::resume::{
    Action, FIELD_MANAGER, Finding, RESOURCES, Request, ResumeOptions, ResumePlan, plan, trim,
};
use api_machinery::{Gvr, LabelSelector};
use fleet_model::resume::{HeldObject, ResumeCluster, ResumeQuery, ResumeReport};
use futures::future::join_all;
use tenant_client::{
    ApiClient, CreateOptions, DeleteOptions, ListOptions, PatchRequest, PropagationPolicy, UserInfo,
};
use tokio::time::Instant;
use tonic::Status;

use crate::rpc::management::unavailable;
use crate::rpc::service::CellService;

/// No write begins later than this after the first one.
const WORK_TIME: Duration = Duration::from_secs(3);
/// A write that waits for a webhook is abandoned this long after the first one has begun. A query has 10 s.
const WRITE_TIMEOUT: Duration = Duration::from_secs(7);
/// Lets the cluster's controllers follow the writes of a round.
const ROUND_DELAY: Duration = Duration::from_millis(200);
/// Concurrent writes share Raft entries, but must leave room for the cluster's own requests.
const MAX_CONCURRENT_WRITES: usize = 16;

/// Handles a [`ResumeQuery`]. The manager has checked that the user is an admin of the whole cluster.
pub(crate) async fn handle(
    service: &CellService,
    id: &str,
    query: ResumeQuery,
) -> Result<ResumeReport, Status> {
    let hosted = service.served(id).await?;
    let run_jobs = query.request.runs_jobs();
    let ResumeCluster { namespace, share_volumes, replace_lost_volumes, .. } = query.request;
    let consent = Consent { run_jobs, share_volumes, replace_lost_volumes, ..Consent::default() };
    let options = ResumeOptions { consent, namespace, now: service.0.clock.now() };

    let user = UserInfo {
        name: query.requested_by,
        groups: vec![UserInfo::MASTERS.to_owned(), UserInfo::AUTHENTICATED.to_owned()],
        ..UserInfo::default()
    };
    let api = hosted.plane().audited_client(user, FIELD_MANAGER);
    hosted.frontend.run("resuming a copy", resume(&*api, &options, query.is_preview)).await
}

async fn resume(
    api: &dyn ApiClient,
    options: &ResumeOptions,
    is_preview: bool,
) -> Result<ResumeReport, Status> {
    if let Some(namespace) = &options.namespace {
        require_namespace(api, namespace).await?;
    }

    let mut step = next_step(api, options).await?;
    let resumed = std::mem::take(&mut step.resumed);

    let start = Instant::now();
    let mut failures = Vec::new();
    while !is_preview && !step.is_done() && start.elapsed() < WORK_TIME {
        failures.clear();
        for requests in step.requests.chunks(MAX_CONCURRENT_WRITES) {
            if start.elapsed() >= WORK_TIME {
                break;
            }
            let writes: Vec<_> =
                requests.iter().map(|request| try_send(api, request, start + WRITE_TIMEOUT)).collect();
            let results = join_all(writes).await;
            failures.extend(results.into_iter().flatten());
        }

        tokio::time::sleep(ROUND_DELAY).await;
        step = next_step(api, options).await?;
    }

    let to_object = |Finding { resource, namespace, name, reason, message }| {
        HeldObject::new(resource, namespace, name, reason.as_str(), &message)
    };
    let is_complete = step.is_done();
    let [resumed, held] = [resumed, step.held].map(|list| list.into_iter().map(to_object));
    Ok(ResumeReport::new(resumed, held, is_complete, failures))
}

async fn require_namespace(api: &dyn ApiClient, name: &str) -> Result<(), Status> {
    match api.get(&Gvr::new("", "v1", "namespaces"), None, name).await {
        Ok(_) => Ok(()),
        Err(status) if status.code == 404 => {
            Err(Status::invalid_argument(format!("the cluster has no namespace {name}")))
        }
        Err(status) => Err(unavailable(status)),
    }
}

async fn next_step(api: &dyn ApiClient, options: &ResumeOptions) -> Result<ResumePlan, Status> {
    let mut objects = Vec::new();
    for resource in RESOURCES {
        let labels = resource.label.and_then(|label| LabelSelector::parse(label).ok()).unwrap_or_default();
        let list = match api.list(&resource.gvr(), ListOptions { labels, ..ListOptions::default() }).await {
            Ok(list) => list,
            Err(status) if status.code == 404 => continue,
            Err(status) => return Err(unavailable(status)),
        };

        for object in list.items {
            base_fair_cpu::yield_if_overdue().await;
            let mut object = object.to_document().map_err(|error| Status::internal(error.to_string()))?;
            object.set("apiVersion", resource.api_version);
            object.set("kind", resource.kind);
            objects.push(trim(object));
        }
    }
    Ok(plan(&objects, options))
}

/// Returns the description of a failure.
async fn try_send(api: &dyn ApiClient, request: &Request, deadline: Instant) -> Option<String> {
    match tokio::time::timeout_at(deadline, send(api, request)).await {
        Ok(Ok(())) => None,
        Ok(Err(status)) if matches!(status.code, 404 | 409) => None,
        Ok(Err(status)) => Some(request.failure(&status.message)),
        Err(_) => Some(request.failure("the request timed out; check the cluster's webhooks")),
    }
}

async fn send(api: &dyn ApiClient, request: &Request) -> Result<(), api_machinery::Status> {
    let gvr = request.resource.gvr();
    let namespace = Some(request.namespace.as_str()).filter(|namespace| !namespace.is_empty());
    let name = request.name.as_str();

    match request.action.clone() {
        Action::Create(object) => {
            let options = CreateOptions { namespace: namespace.map(str::to_owned), subresource: None };
            api.create(&gvr, object, options).await.map(drop)
        }
        Action::Patch(patch) => {
            api.patch(&gvr, None, namespace, name, PatchRequest::Merge(patch)).await.map(drop)
        }
        Action::PatchStatus(patch) => {
            api.patch(&gvr, Some("status"), namespace, name, PatchRequest::Merge(patch)).await.map(drop)
        }
        Action::Delete { uid, orphans_dependents } => {
            let policy =
                if orphans_dependents { PropagationPolicy::Orphan } else { PropagationPolicy::Background };
            let options =
                DeleteOptions { propagation: Some(policy), uid: Some(uid), ..DeleteOptions::default() };
            api.delete(&gvr, namespace, name, options).await
        }
    }
}
