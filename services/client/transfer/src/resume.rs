//! Sends the requests that [`api_copy::resume`] plans to any API server, until it plans no more.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use api_copy::Consent;
use api_copy::resume::{
    Action, FIELD_MANAGER, Finding, RESOURCES, Request, ResumeOptions, ResumePlan, plan, trim,
};
use api_machinery::Document;
use fleet_model::resume::{HeldObject, ResumeCluster, ResumeReport};
use jiff::Timestamp;
use reqwest::Method;
use serde_json::json;

use crate::api::{KubernetesClient, encode_segment, group_path};
use crate::read::list_latest;

/// A claim needs seven rounds. The others are for conflicts, and for controllers that are busy with a large copy.
const MAX_ROUNDS: u32 = 60;
/// The rounds end after this many in which the target has refused every request. A refusal that lasts for ten seconds
/// is unlikely to end by itself.
const MAX_REFUSED_ROUNDS: u32 = 10;
/// Lets the target's controllers follow the writes of a round.
const ROUND_DELAY: Duration = Duration::from_secs(1);

/// The state after the last round.
struct Outcome {
    objects: Vec<Document>,
    plan: ResumePlan,
    /// The holds that the first round has found.
    resumed: Vec<Finding>,
    failures: Vec<String>,
}

/// Shows what [`resume_copy`] would do.
///
/// # Errors
/// Fails if the target cannot be read.
pub async fn preview_resume(target: &KubernetesClient, request: &ResumeCluster) -> Result<ResumeReport> {
    run(target, &options_of(request), 0).await.map(to_report)
}

/// Lifts the holds of a copy in `target`. It waits about a minute at most for the target's controllers.
///
/// # Errors
/// Fails if the target cannot be read. The report has the writes that have failed.
pub async fn resume_copy(target: &KubernetesClient, request: &ResumeCluster) -> Result<ResumeReport> {
    run(target, &options_of(request), MAX_ROUNDS).await.map(to_report)
}

/// Starts the workloads whose webhooks exist. Returns the target's trimmed objects of [`RESOURCES`] afterward.
///
/// # Errors
/// Fails if the target cannot be read, keeps rejecting a request, or its controllers do not follow.
pub(crate) async fn lift_webhook_gates(target: &KubernetesClient) -> Result<Vec<Document>> {
    let options = ResumeOptions { now: Timestamp::now(), ..ResumeOptions::default() };
    let outcome = run(target, &options, MAX_ROUNDS).await?;
    match outcome.failures.first() {
        _ if outcome.plan.is_done() => Ok(outcome.objects),
        Some(failure) => bail!("{failure}"),
        None => bail!("the target's controllers have not replaced the gated pods"),
    }
}

async fn run(target: &KubernetesClient, options: &ResumeOptions, max_rounds: u32) -> Result<Outcome> {
    if let Some(namespace) = &options.namespace {
        let path = format!("/api/v1/namespaces/{}", encode_segment(namespace));
        let response = target.send(Method::GET, &path, None).await?;
        ensure!(response.code != 404, "the cluster has no namespace {namespace}");
    }

    let objects = read(target).await?;
    let first = plan(&objects, options);
    let mut outcome = Outcome { objects, resumed: first.resumed.clone(), plan: first, failures: Vec::new() };

    let mut refused_rounds = 0;
    for _ in 0..max_rounds {
        if outcome.plan.is_done() || refused_rounds == MAX_REFUSED_ROUNDS {
            break;
        }

        outcome.failures.clear();
        for request in &outcome.plan.requests {
            if let Err(error) = send(target, request).await {
                outcome.failures.push(request.failure(&format!("{error:#}")));
            }
        }
        if outcome.failures.len() == outcome.plan.requests.len() && !outcome.plan.is_waiting {
            refused_rounds += 1;
        }

        tokio::time::sleep(ROUND_DELAY).await;
        outcome.objects = read(target).await?;
        outcome.plan = plan(&outcome.objects, options);
    }
    Ok(outcome)
}

async fn read(target: &KubernetesClient) -> Result<Vec<Document>> {
    let mut objects = Vec::new();
    for resource in RESOURCES {
        let listed =
            list_latest(target, resource.api_version, resource.kind, resource.plural, resource.label).await;
        let listed = listed.with_context(|| format!("failed to list {}", resource.plural))?;
        objects.extend(listed.into_iter().filter_map(Document::from_value).map(trim));
    }
    Ok(objects)
}

async fn send(target: &KubernetesClient, request: &Request) -> Result<()> {
    let Request { resource, namespace, name, action } = request;
    let scope = match namespace.as_str() {
        "" => String::new(),
        namespace => format!("/namespaces/{}", encode_segment(namespace)),
    };
    let collection = format!("{}{scope}/{}", group_path(resource.api_version), resource.plural);
    let object = format!("{collection}/{}", encode_segment(name));
    let query = format!("?fieldManager={FIELD_MANAGER}");

    let (method, path, body) = match action {
        Action::Create(body) => (Method::POST, format!("{collection}{query}"), body.clone().into_value()),
        Action::Patch(patch) => (Method::PATCH, format!("{object}{query}"), patch.clone()),
        Action::PatchStatus(patch) => (Method::PATCH, format!("{object}/status{query}"), patch.clone()),
        Action::Delete { uid, orphans_dependents } => {
            let policy = if *orphans_dependents { "Orphan" } else { "Background" };
            (Method::DELETE, object, json!({"preconditions": {"uid": uid}, "propagationPolicy": policy}))
        }
    };

    let response = target.send(method, &path, Some(&body)).await?;
    if matches!(response.code, 404 | 409) { Ok(()) } else { response.into_body().map(drop) }
}

fn options_of(request: &ResumeCluster) -> ResumeOptions {
    let run_jobs = request.runs_jobs();
    let ResumeCluster { namespace, share_volumes, replace_lost_volumes, .. } = request.clone();
    let consent = Consent { run_jobs, share_volumes, replace_lost_volumes, ..Consent::default() };
    ResumeOptions { consent, namespace, now: Timestamp::now() }
}

fn to_report(outcome: Outcome) -> ResumeReport {
    let to_object = |Finding { resource, namespace, name, reason, message }| {
        HeldObject::new(resource, namespace, name, reason.as_str(), &message)
    };
    let is_complete = outcome.plan.is_done();
    let [resumed, held] = [outcome.resumed, outcome.plan.held].map(|list| list.into_iter().map(to_object));
    ResumeReport::new(resumed, held, is_complete, outcome.failures)
}
