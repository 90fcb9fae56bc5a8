//! Executes a plan against the API.
//!
//! This layer is deliberately thin: it decides only the order of requests and when to stop. It returns the
//! results as a value for the supervisor to process.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api_machinery::{Document, FieldSelector, Gvr, Object, Quantity, Status, StatusReason, steps};
use api_reconcile::{
    ActionWithEvents, DeleteRequest, EventText, InvolvedObject, MAX_PLAN_CPU_TIME, PatchKind,
    ReconcileAction, ReviewSubject, SlowStartBatch,
};
use base_fair_cpu::{work_limit, yield_if_overdue};
use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use futures::StreamExt;
use futures::future::{BoxFuture, join_all};
use serde_json::json;
use tenant_admission::QuotaEvaluator;
use tenant_client::{CreateOptions, DeleteOptions, ListOptions, PatchRequest, PropagationPolicy, SharedApi};

use crate::catalog::{ResourceCatalog, ResourceId};
use crate::controller::{ActionResult, ObjectKey};

/// Signs certificates with the cluster's CA. The controllers never have access to the private key.
pub trait CertificateSigner: Send + Sync + 'static {
    /// Signs a PEM certificate request and returns a PEM chain. `profile` holds the properties that policy
    /// has allowed, and overrides those in the request.
    ///
    /// # Errors
    /// `BadRequest` if the request can never be signed, `Unavailable` if it should be retried.
    fn sign(&self, request_pem: &str, profile: &SignProfile) -> Result<String, SignError>;
}

/// The allowed properties of a certificate.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SignProfile {
    /// The signer name, such as `kubernetes.io/kube-apiserver-client-kubelet`.
    pub signer_name: String,
    /// `client auth`, `server auth`, `digital signature`, `key encipherment`.
    pub usages: Vec<String>,
    /// From `spec.expirationSeconds`; the signer caps it.
    pub lifetime: Option<Duration>,
    /// The credentials from which the certificate is derived, as the API server recorded them in `spec.extra`.
    pub origins: Vec<String>,
    /// From `spec.username`.
    pub requester: String,
    /// From `spec.groups`.
    pub requester_groups: Vec<String>,
}

/// An error from [`CertificateSigner::sign`].
#[derive(Debug, thiserror::Error)]
pub enum SignError {
    /// The request is permanently invalid.
    #[error("the certificate request cannot be signed: {0}")]
    BadRequest(String),
    /// A temporary failure. Retry later.
    #[error("the signer is temporarily unavailable: {0}")]
    Unavailable(String),
}

/// Maximum concurrent creates or deletes for one key. This is enough to hide write latency, and leaves API
/// Priority and Fairness seats for the tenant's other clients.
const MAX_BATCH_SIZE: usize = 64;
/// Maximum concurrent deletes when a namespace is emptied. Concurrent deletes share one sync of the log.
const MAX_CONCURRENT_PURGE_DELETES: usize = 128;
/// Bytes of objects that a quota count processes before it yields to other clusters.
const COUNT_YIELD_BYTES: usize = 256 << 10;
/// Maximum total size of the raw responses in one reconcile. A disruption budget sends one request per pod
/// owner, possibly to a tenant's own server.
const MAX_READ_BYTES: usize = 8 << 20;
/// Maximum length of the error message that is kept from a failed read.
const MAX_ERROR_CHARS: usize = 512;

pub(crate) struct PlanJob {
    pub controller: usize,
    pub key: ObjectKey,
    pub actions: Vec<ReconcileAction>,
    pub requeue_after: Option<Duration>,
    pub api: SharedApi,
    pub catalog: Arc<ResourceCatalog>,
    pub signer: Option<Arc<dyn CertificateSigner>>,
}

/// The outcome of a [`PlanJob`].
pub(crate) struct PlanOutcome {
    pub controller: usize,
    pub key: ObjectKey,
    pub requeue_after: Option<Duration>,
    pub result: Result<(), Status>,
    pub written: Vec<(ResourceId, Arc<Object>)>,
    pub deleted: Vec<(ResourceId, DeleteRequest)>,
    pub events: Vec<(InvolvedObject, EventText)>,
    pub results: Vec<ActionResult>,
}

impl PlanJob {
    pub(crate) async fn run(self) -> PlanOutcome {
        let PlanJob { controller, key, actions, requeue_after: again_after, api, catalog, signer } = self;
        let outcome = PlanOutcome {
            controller,
            key,
            requeue_after: again_after,
            result: Ok(()),
            written: Vec::new(),
            deleted: Vec::new(),
            events: Vec::new(),
            results: Vec::new(),
        };
        let mut executor = PlanExecutor { api, catalog, signer, outcome, read_budget: MAX_READ_BYTES };
        for action in actions {
            if let Err(status) = executor.apply(action).await {
                executor.outcome.result = Err(status);
                break;
            }
        }
        executor.outcome
    }
}

struct PlanExecutor {
    api: SharedApi,
    catalog: Arc<ResourceCatalog>,
    signer: Option<Arc<dyn CertificateSigner>>,
    outcome: PlanOutcome,
    /// The unused part of [`MAX_READ_BYTES`].
    read_budget: usize,
}

impl PlanExecutor {
    async fn apply(&mut self, action: ReconcileAction) -> Result<(), Status> {
        match action {
            ReconcileAction::Create { gvr, namespace, object } => {
                let options = CreateOptions { namespace, subresource: None };
                match self.api.create(&gvr, object, options).await {
                    Ok(object) => self.record_write(&gvr, object),
                    Err(status) if status.is_already_exists() => {}
                    Err(status) => return Err(status),
                }
            }
            // The response is a Scale, which must not be cached as the object.
            ReconcileAction::Update { gvr, subresource: Some("scale"), object } => {
                self.api.update(&gvr, Some("scale"), object).await?;
            }
            ReconcileAction::Update { gvr, subresource, object } => {
                let object = self.api.update(&gvr, subresource, object).await?;
                self.record_write(&gvr, object);
            }
            ReconcileAction::Patch { gvr, subresource, namespace, name, kind, patch } => {
                let patch = match kind {
                    PatchKind::Json => PatchRequest::Json(patch),
                    PatchKind::Merge => PatchRequest::Merge(patch),
                    PatchKind::Strategic => PatchRequest::Strategic(patch),
                };
                let object = self.api.patch(&gvr, subresource, namespace.as_deref(), &name, patch).await?;
                self.record_write(&gvr, object);
            }
            ReconcileAction::Delete(deletion) => {
                let deletion = delete(self.api.clone(), deletion).await?;
                self.record_deletion(deletion);
            }
            ReconcileAction::SlowStart(slow_start) => self.run_slow_start(slow_start).await?,
            ReconcileAction::Concurrent(actions) => self.run_concurrent(actions).await?,
            ReconcileAction::WithEvents(reported) => {
                let ActionWithEvents { action, regarding, done, mut failed } = *reported;
                let outcome = self.run_separately(action).await;
                let result = self.merge(outcome);
                match &result {
                    Ok(()) => self.outcome.events.extend(done.map(|text| (regarding, text))),
                    Err(status) if is_reportable(status) => {
                        failed.message.push_str(&status.message);
                        self.outcome.events.push((regarding, failed));
                    }
                    Err(_) => {}
                }
                result?;
            }
            ReconcileAction::RequireLive { gvr, namespace, name, uid } => {
                let current = self.api.get(&gvr, namespace.as_deref(), &name).await?;
                if current.header.uid.to_string() != uid || current.header.deleting_since.is_some() {
                    return Err(Status::stale(&gvr, &name));
                }
            }
            ReconcileAction::Event(regarding, text) => self.outcome.events.push((regarding, text)),
            ReconcileAction::CheckExists { gvr, namespace, name, uid } => {
                let current = match self.api.get(&gvr, namespace.as_deref(), &name).await {
                    Ok(object) => Some(object).filter(|object| object.header.uid.to_string() == uid),
                    Err(status) if status.is_not_found() => None,
                    Err(status) => return Err(status),
                };
                let waits_for_dependents = current.as_ref().is_some_and(|object| {
                    object.header.deleting_since.is_some()
                        && object
                            .header
                            .finalizers
                            .iter()
                            .any(|finalizer| &**finalizer == "foregroundDeletion")
                });
                let exists = current.is_some();
                self.outcome.results.push(ActionResult::Verified { uid, exists, waits_for_dependents });
            }
            ReconcileAction::IfInAnyNamespace { gvr, name, uid, action } => {
                let fields = FieldSelector { terms: vec![("metadata.name".to_owned(), name, true)] };
                let found = self.api.list(&gvr, ListOptions { fields, ..ListOptions::default() }).await;
                if found
                    .is_ok_and(|list| list.items.iter().any(|object| object.header.uid.to_string() == uid))
                {
                    let outcome = self.run_separately(*action).await;
                    self.merge(outcome)?;
                }
            }
            ReconcileAction::ReviewAccess { user, gvr, verb, subresource } => {
                let allowed = self.review(user, &gvr, verb, subresource).await?;
                self.outcome.results.push(ActionResult::Reviewed { subresource, allowed });
            }
            ReconcileAction::Read { path } => {
                let response = limit_response(self.api.get_raw(&path).await, &mut self.read_budget);
                self.outcome.results.push(ActionResult::Read { path, response });
            }
            ReconcileAction::Rewrite { gvr } => {
                for object in self.api.list(&gvr, ListOptions::default()).await?.items {
                    let namespace = object.header.namespace.as_deref();
                    let name = &object.header.name;
                    match self.api.patch(&gvr, None, namespace, name, PatchRequest::Merge(json!({}))).await {
                        Err(status) if !status.is_not_found() => return Err(status),
                        _ => tokio::task::yield_now().await,
                    }
                }
            }
            ReconcileAction::Discover => {
                let aggregated = self.api.aggregated_apis().await;
                self.outcome.results.push(ActionResult::Discovered(aggregated));
            }
            ReconcileAction::Purge { gvr, namespace } => {
                let action_result = self.purge(&gvr, &namespace).await;
                self.outcome.results.push(action_result);
            }
            ReconcileAction::CountQuotaUsage { gvr, quota, now_s } => {
                let action_result = count_quota_usage(&self.api, &gvr, &quota, now_s).await?;
                self.outcome.results.push(action_result);
            }
            ReconcileAction::Sign { object, profile } => self.sign(object, profile).await?,
        }
        Ok(())
    }

    async fn run_concurrent(&mut self, actions: Vec<ReconcileAction>) -> Result<(), Status> {
        let mut actions = actions.into_iter().peekable();
        let mut batch_size = 1;
        let mut conflict = None;
        let mut failure = None;
        while actions.peek().is_some() && failure.is_none() {
            let batch: Vec<_> =
                actions.by_ref().take(batch_size).map(|action| self.run_separately(action)).collect();
            for outcome in join_all(batch).await {
                match self.merge(outcome) {
                    Err(status) if status.is_conflict() => conflict = Some(status),
                    Err(status) if !status.is_not_found() => failure = Some(status),
                    _ => {}
                }
            }
            batch_size = (batch_size * 2).min(MAX_BATCH_SIZE);
        }
        failure.or(conflict).map_or(Ok(()), Err)
    }

    /// Runs one action as a separate job. Pass its outcome to [`PlanExecutor::merge`].
    fn run_separately(&self, action: ReconcileAction) -> BoxFuture<'static, PlanOutcome> {
        let job = PlanJob {
            controller: self.outcome.controller,
            key: self.outcome.key.clone(),
            actions: vec![action],
            requeue_after: None,
            api: self.api.clone(),
            catalog: self.catalog.clone(),
            signer: self.signer.clone(),
        };
        Box::pin(job.run())
    }
    fn merge(&mut self, other: PlanOutcome) -> Result<(), Status> {
        self.outcome.written.extend(other.written);
        self.outcome.deleted.extend(other.deleted);
        self.outcome.events.extend(other.events);
        self.outcome.results.extend(other.results);
        other.result
    }

    /// Checks access with a SubjectAccessReview, so that all configured authorizers apply.
    async fn review(
        &self,
        user: ReviewSubject,
        gvr: &Gvr,
        verb: &str,
        subresource: &str,
    ) -> Result<bool, Status> {
        let review = json!({
            "apiVersion": "authorization.k8s.io/v1", "kind": "SubjectAccessReview",
            "spec": {
                "user": user.name, "uid": user.uid, "groups": user.groups, "extra": user.extra,
                "resourceAttributes": {
                    "group": gvr.group, "version": "*", "resource": gvr.resource,
                    "subresource": subresource, "verb": verb,
                },
            },
        });
        let reviews = Gvr::new("authorization.k8s.io", "v1", "subjectaccessreviews");
        let review = Document::from_value(review).unwrap_or_default();
        let response = self.api.create(&reviews, review, CreateOptions::default()).await?;
        Ok(response.field("status.allowed").is_some_and(|allowed| allowed == true))
    }

    fn record_write(&mut self, gvr: &Gvr, object: Arc<Object>) {
        if let Some(id) = self.catalog.by_gvr(gvr) {
            self.outcome.written.push((id, object));
        }
    }
    fn record_deletion(&mut self, deletion: DeleteRequest) {
        if let Some(id) = self.catalog.by_gvr(&deletion.gvr) {
            self.outcome.deleted.push((id, deletion));
        }
    }

    /// Runs the creates and then the deletes in slow-start batches of 1, 2, 4, and so on. Each phase stops
    /// after the first batch with a failure.
    async fn run_slow_start(&mut self, slow_start: SlowStartBatch) -> Result<(), Status> {
        let SlowStartBatch { regarding, creates, deletes, created, create_failed, deleted, delete_failed } =
            slow_start;
        let mut record_event = |warning: bool,
                                (reason, prefix): (&'static str, &'static str),
                                detail: &str| {
            if let Some(regarding) = &regarding
                && !reason.is_empty()
            {
                let text = EventText { warning, reason, message: format!("{prefix}{detail}"), action: "" };
                self.outcome.events.push((regarding.clone(), text));
            }
        };

        let mut written = Vec::new();
        let mut deletions = Vec::new();
        let mut failure = None;
        let mut ambiguous_create = None;

        // The batches start small, so that an error that affects every create costs few requests.
        let mut creates = creates.into_iter().peekable();
        let mut batch_size = 1;
        while creates.peek().is_some() && failure.is_none() {
            let mut batch = Vec::new();
            for (gvr, namespace, object) in creates.by_ref().take(batch_size) {
                batch.push(create_one(self.api.clone(), gvr, namespace, object));
            }

            for (gvr, response) in join_all(batch).await {
                match response {
                    Ok(object) => {
                        record_event(false, created, &object.header.name);
                        written.push((gvr, object));
                    }
                    Err(status) => {
                        // Creates always fail in a terminating namespace, which needs no Event.
                        if !is_namespace_terminating(&status) {
                            record_event(true, create_failed, &status.message);
                        }
                        if matches!(status.code, 503 | 504) {
                            ambiguous_create = Some(gvr);
                        }
                        failure = Some(status);
                    }
                }
            }
            batch_size = (batch_size * 2).min(MAX_BATCH_SIZE);
        }

        if let Some(gvr) = ambiguous_create {
            wait_for_quorum(&self.api, &gvr, &self.outcome.key.namespace).await;
        }

        // Run the deletes even if a create failed, because they may free up room for the creates.
        let create_failure = failure.take();
        let mut deletes = deletes.into_iter().peekable();
        batch_size = 1;
        while deletes.peek().is_some() && failure.is_none() {
            let mut batch = Vec::new();
            for deletion in deletes.by_ref().take(batch_size) {
                batch.push(delete(self.api.clone(), deletion));
            }

            for response in join_all(batch).await {
                match response {
                    Ok(deletion) => {
                        record_event(false, deleted, &deletion.name);
                        deletions.push(deletion);
                    }
                    Err(status) => {
                        record_event(true, delete_failed, &status.message);
                        failure = Some(status);
                    }
                }
            }
            batch_size = (batch_size * 2).min(MAX_BATCH_SIZE);
        }

        for (gvr, object) in written {
            self.record_write(&gvr, object);
        }
        for deletion in deletions {
            self.record_deletion(deletion);
        }
        create_failure.or(failure).map_or(Ok(()), Err)
    }

    async fn purge(&mut self, target: &Gvr, namespace: &str) -> ActionResult {
        let resource = target.group_resource();
        // An empty namespace means all namespaces.
        let namespace_filter = Some(namespace.to_owned()).filter(|namespace| !namespace.is_empty());
        let options = ListOptions { namespace: namespace_filter, ..ListOptions::default() };

        let mut last_error = None;
        let listed = match self.api.list(target, options.clone()).await {
            Ok(list) => list.items,
            // The resource is not served, so it has no objects.
            Err(status) if matches!(status.code, 404 | 405) => Vec::new(),
            Err(status) => {
                let error = Some(status.message);
                return ActionResult::Purged { resource, remaining: 0, finalizers: Vec::new(), error };
            }
        };
        if listed.is_empty() {
            return ActionResult::Purged { resource, remaining: 0, finalizers: Vec::new(), error: None };
        }

        let not_deleting: Vec<_> =
            listed.iter().filter(|item| item.header.deleting_since.is_none()).cloned().collect();
        let api = self.api.clone();
        let gvr = target.clone();
        let deletes = not_deleting.into_iter().map(move |object| purge_one(api.clone(), gvr.clone(), object));
        let mut responses =
            futures::stream::iter(deletes).buffer_unordered(MAX_CONCURRENT_PURGE_DELETES).boxed();
        while let Some(response) = responses.next().await {
            match response {
                Err(status) if !status.is_not_found() && !status.is_conflict() => {
                    last_error = Some(status.message)
                }
                _ => {}
            }
        }
        drop(responses);

        // List again, because finalizers and grace periods can keep an object after its deletion was requested.
        let remaining = match self.api.list(target, options).await {
            Ok(list) => list.items,
            Err(status) => {
                last_error = Some(status.message);
                listed
            }
        };

        let mut finalizers: Vec<String> =
            remaining.iter().flat_map(|object| &object.header.finalizers).map(ToString::to_string).collect();
        finalizers.sort();
        ActionResult::Purged { resource, remaining: remaining.len(), finalizers, error: last_error }
    }

    async fn sign(&mut self, mut object: Document, profile: &'static str) -> Result<(), Status> {
        let Some(signer) = &self.signer else { return Ok(()) };
        let request = object.get_str("spec.request").and_then(|text| BASE64.decode(text).ok());
        let request = request.and_then(|bytes| String::from_utf8(bytes).ok());
        let strings =
            |path| object.get_array(path).iter().filter_map(|item| item.as_str().map(str::to_owned));
        let lifetime =
            object.get_i64("spec.expirationSeconds").and_then(|seconds| u64::try_from(seconds).ok());

        let extra = object.get("spec.extra");
        let origins = extra.and_then(|extra| extra[tenant_client::UserInfo::ORIGIN_KEY].as_array());
        let origins = origins.into_iter().flatten().filter_map(|origin| origin.as_str().map(str::to_owned));

        let profile = SignProfile {
            signer_name: profile.to_owned(),
            usages: strings("spec.usages").collect(),
            lifetime: lifetime.map(Duration::from_secs),
            origins: origins.collect(),
            requester: object.get_str("spec.username").unwrap_or_default().to_owned(),
            requester_groups: strings("spec.groups").collect(),
        };

        let signed = match request {
            Some(request) => signer.sign(&request, &profile),
            None => Err(SignError::BadRequest("spec.request is not a base64-encoded PEM block".to_owned())),
        };

        match signed {
            Ok(chain) => {
                object.set("status.certificate", BASE64.encode(chain));
                let gvr = Gvr::new("certificates.k8s.io", "v1", "certificatesigningrequests");
                let object = self.api.update(&gvr, Some("status"), object).await?;
                self.record_write(&gvr, object);
            }
            Err(SignError::BadRequest(message)) => {
                self.outcome.results.push(ActionResult::SignFailed { message })
            }
            Err(err @ SignError::Unavailable(_)) => {
                tracing::warn!(
                    request = object.name(),
                    error = %base_error::chain(&err),
                    "failed to sign certificate"
                );
                return Err(Status::unavailable("the signer is not available"));
            }
        }
        Ok(())
    }
}

/// Limits the size of a read's response and subtracts it from `budget`. Error messages are truncated.
fn limit_response(response: Result<Arc<[u8]>, Status>, budget: &mut usize) -> Result<Arc<[u8]>, Box<Status>> {
    let json = response.map_err(|Status { code, reason, message, .. }| {
        Status::failure(code, reason.unwrap_or(StatusReason::Unknown), format!("{message:.MAX_ERROR_CHARS$}"))
    })?;
    *budget =
        budget.checked_sub(json.len()).ok_or_else(|| Status::too_large("the responses are too large"))?;
    Ok(json)
}

/// Waits until the store has a quorum again and the watch has had time to catch up. A create that timed out
/// may still be applied, and its generated name is unknown, so the reconcile must not end earlier.
async fn wait_for_quorum(api: &SharedApi, gvr: &Gvr, namespace: &str) {
    let options = ListOptions { namespace: Some(namespace.to_owned()), ..ListOptions::default() };
    loop {
        let is_unavailable =
            api.list(gvr, options.clone()).await.is_err_and(|status| matches!(status.code, 503 | 504));
        tokio::time::sleep(Duration::from_secs(1)).await;
        if !is_unavailable {
            return;
        }
    }
}

async fn count_quota_usage(
    api: &SharedApi,
    gvr: &Gvr,
    quota: &Document,
    now_s: i64,
) -> Result<ActionResult, Status> {
    let options = ListOptions { namespace: Some(quota.namespace().to_owned()), ..ListOptions::default() };
    let objects = api.list(gvr, options.clone()).await?.items;
    let spec = quota.spec().cloned().unwrap_or_default();
    let mut evaluator = QuotaEvaluator::new(jiff::Timestamp::from_second(now_s).unwrap_or_default());
    if gvr.group == "resource.k8s.io" && gvr.resource == "resourceclaims" && !objects.is_empty() {
        let classes = Gvr::new("resource.k8s.io", "v1", "deviceclasses");
        let classes = api.list(&classes, ListOptions::default()).await?.items;
        let pods = api.list(&Gvr::core("pods"), options).await?.items;

        yield_if_overdue().await;
        let add = || {
            evaluator.add_device_classes(&classes);
            evaluator.add_pods(&pods, &objects);
        };
        steps::run_until(work_limit(MAX_PLAN_CPU_TIME), add)
            .map_err(|cause| Status::too_large(format!("failed to count devices: {cause}")))?;
    }
    let mut used = BTreeMap::<String, Quantity>::new();
    let mut bytes = 0;
    for object in &objects {
        // The cost of one object also depends on the number of the quota's scopes.
        yield_if_overdue().await;
        let document = object.to_document().map_err(|cause| Status::internal(cause.to_string()))?;
        for (name, amount) in evaluator.usage(&spec, gvr, &document) {
            used.entry(name).and_modify(|sum| *sum = sum.plus(amount)).or_insert(amount);
        }
        bytes += object.body().len();
        if bytes > COUNT_YIELD_BYTES {
            bytes = 0;
            tokio::task::yield_now().await;
        }
    }
    Ok(ActionResult::Counted { used, objects: objects.len() })
}

async fn create_one(
    api: SharedApi,
    gvr: Gvr,
    namespace: Option<String>,
    object: Document,
) -> (Gvr, Result<Arc<Object>, Status>) {
    let response = api.create(&gvr, object, CreateOptions { namespace, subresource: None }).await;
    (gvr, response)
}

async fn purge_one(api: SharedApi, gvr: Gvr, object: Arc<Object>) -> Result<(), Status> {
    let options = DeleteOptions {
        propagation: Some(PropagationPolicy::Background),
        uid: Some(object.header.uid.to_string()),
        ..DeleteOptions::default()
    };
    api.delete(&gvr, object.header.namespace.as_deref(), &object.header.name, options).await
}

/// Deletes an object. It is a success if the object no longer exists or has been replaced by one with another
/// UID.
async fn delete(api: SharedApi, deletion: DeleteRequest) -> Result<DeleteRequest, Status> {
    let options = DeleteOptions {
        propagation: match deletion.propagation {
            Some("Foreground") => Some(PropagationPolicy::Foreground),
            Some("Orphan") => Some(PropagationPolicy::Orphan),
            Some(_) => Some(PropagationPolicy::Background),
            None => None,
        },
        grace_period_seconds: deletion.grace_period_seconds,
        uid: Some(deletion.uid.clone()).filter(|uid| !uid.is_empty()),
        resource_version: deletion.resource_version.clone(),
    };
    match api.delete(&deletion.gvr, deletion.namespace.as_deref(), &deletion.name, options).await {
        Ok(()) => Ok(deletion),
        Err(status) if status.is_not_found() => Ok(deletion),
        Err(status) if status.is_conflict() && deletion.resource_version.is_none() => Ok(deletion),
        Err(status) => Err(status),
    }
}

/// Returns true if the error should be reported to the user in an Event. Errors caused by a stale cache or a
/// terminating namespace are not.
pub(crate) fn is_reportable(status: &Status) -> bool {
    !status.is_conflict() && !status.is_not_found() && !is_namespace_terminating(status)
}

pub(crate) fn is_namespace_terminating(status: &Status) -> bool {
    status.is(StatusReason::Forbidden)
        && status
            .details
            .as_ref()
            .is_some_and(|details| details.causes.iter().any(|cause| cause.reason == "NamespaceTerminating"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_total_size_of_read_responses() {
        let mut budget = 5;
        assert_eq!(
            [3, 3, 2].map(|bytes| limit_response(Ok(vec![0; bytes].into()), &mut budget).is_ok()),
            [true, false, true]
        );
        let error =
            limit_response(Err(Status::failure(404, StatusReason::NotFound, "x".repeat(9999))), &mut budget)
                .unwrap_err();
        assert_eq!((error.is_not_found(), error.message.len()), (true, MAX_ERROR_CHARS));
    }
}
