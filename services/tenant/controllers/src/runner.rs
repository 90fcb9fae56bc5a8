//! Applies a plan through the API.
//!
//! Thin on purpose: it decides nothing but the order of requests and when to stop. What it did comes back
//! as a value for the supervisor to take in.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api_machinery::{Document, Gvr, Object, Quantity, Reason, Status};
use api_reconcile::{Action, Deletion, EventText, PatchKind, Regarding, Reported, Spread, Subject};
use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use futures::StreamExt;
use futures::future::{BoxFuture, join_all};
use serde_json::json;
use tenant_client::{CreateOptions, DeleteOptions, ListOptions, Patch, Propagation, SharedApi};

use crate::catalog::{Catalog, ResourceId};
use crate::controller::{Key, News};

/// Signs certificates with the cluster's CA. The key stays behind this trait.
pub trait Signer: Send + Sync + 'static {
    /// A PEM chain for the PEM request. The profile is what policy has allowed, whatever the request asks.
    fn sign(&self, request_pem: &str, profile: &SignProfile) -> Result<String, SignError>;
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SignProfile {
    /// `kubernetes.io/kube-apiserver-client-kubelet` and the like.
    pub signer_name: String,
    /// `client auth`, `server auth`, `digital signature`, `key encipherment`.
    pub usages: Vec<String>,
    /// From `spec.expirationSeconds`; the signer caps it.
    pub lifetime: Option<Duration>,
}

#[derive(Debug, thiserror::Error)]
pub enum SignError {
    /// Nothing anybody does will make this request a good one.
    #[error("the certificate request cannot be signed: {0}")]
    BadRequest(String),
    /// Try again.
    #[error("the signer is temporarily unavailable: {0}")]
    Unavailable(String),
}

/// Creates or deletes in flight at a time for one key: enough to hide a write's latency, few enough to leave
/// the tenant's request seats to others.
const SPREAD_MOST: usize = 64;
/// Deletes in flight when a namespace is emptied: as many share one sync of the log.
const PURGE_MOST: usize = 128;
/// Bytes of objects that are counted against a quota before other clusters get their turn.
const COUNT_BYTES: usize = 256 << 10;
/// Of all that one round reads as bytes: a budget asks a tenant's server once for each owner of its pods.
const READ_BYTES: usize = 8 << 20;
/// Of the message with which such a read is refused.
const REFUSAL_CHARS: usize = 512;

pub(crate) struct Job {
    pub controller: usize,
    pub key: Key,
    pub actions: Vec<Action>,
    pub again_after: Option<Duration>,
    pub api: SharedApi,
    pub catalog: Arc<Catalog>,
    pub signer: Option<Arc<dyn Signer>>,
}

/// What became of a [`Job`].
pub(crate) struct Done {
    pub controller: usize,
    pub key: Key,
    pub again_after: Option<Duration>,
    pub result: Result<(), Status>,
    pub wrote: Vec<(ResourceId, Arc<Object>)>,
    pub deleted: Vec<(ResourceId, Deletion)>,
    pub events: Vec<(Regarding, EventText)>,
    pub news: Vec<News>,
}

impl Job {
    pub(crate) async fn run(self) -> Done {
        let Job { controller, key, actions, again_after, api, catalog, signer } = self;
        let done = Done {
            controller,
            key,
            again_after,
            result: Ok(()),
            wrote: Vec::new(),
            deleted: Vec::new(),
            events: Vec::new(),
            news: Vec::new(),
        };
        let mut hands = Hands { api, catalog, signer, done, read_room: READ_BYTES };
        for action in actions {
            if let Err(status) = hands.apply(action).await {
                hands.done.result = Err(status);
                break;
            }
        }
        hands.done
    }
}

struct Hands {
    api: SharedApi,
    catalog: Arc<Catalog>,
    signer: Option<Arc<dyn Signer>>,
    done: Done,
    /// What is left of [`READ_BYTES`].
    read_room: usize,
}

impl Hands {
    async fn apply(&mut self, action: Action) -> Result<(), Status> {
        match action {
            Action::Create { of, namespace, object } => {
                let options = CreateOptions { namespace, subresource: None };
                match self.api.create(&of, object, options).await {
                    Ok(object) => self.wrote(&of, object),
                    Err(status) if status.is_already_exists() => {}
                    Err(status) => return Err(status),
                }
            }
            Action::CreateSub { of, namespace, name, subresource, object } => {
                let options = CreateOptions { namespace, subresource: Some((name, subresource)) };
                self.api.create(&of, object, options).await?;
            }
            // Answered with a Scale, which the world must not take for the object.
            Action::Update { of, subresource: Some("scale"), object } => {
                self.api.update(&of, Some("scale"), object).await?;
            }
            Action::Update { of, subresource, object } => {
                let object = self.api.update(&of, subresource, object).await?;
                self.wrote(&of, object);
            }
            Action::Patch { of, subresource, namespace, name, kind, patch } => {
                let patch = match kind {
                    PatchKind::Json => Patch::Json(patch),
                    PatchKind::Merge => Patch::Merge(patch),
                    PatchKind::Strategic => Patch::Strategic(patch),
                };
                let object = self.api.patch(&of, subresource, namespace.as_deref(), &name, patch).await?;
                self.wrote(&of, object);
            }
            Action::Delete(deletion) => {
                let deletion = delete(self.api.clone(), deletion).await?;
                self.deleted(deletion);
            }
            Action::Spread(spread) => self.spread(spread).await?,
            Action::Each(actions) => self.each(actions).await?,
            Action::Reported(reported) => {
                let Reported { action, regarding, done, mut failed } = *reported;
                let outcome = self.apart(action).await;
                let result = self.merge(outcome);
                match &result {
                    Ok(()) => self.done.events.extend(done.map(|text| (regarding, text))),
                    Err(status) if is_refusal(status) => {
                        failed.message.push_str(&status.message);
                        self.done.events.push((regarding, failed));
                    }
                    Err(_) => {}
                }
                result?;
            }
            Action::Require { of, namespace, name, uid } => {
                let found = self.api.get(&of, namespace.as_deref(), &name).await?;
                if found.header.uid.to_string() != uid || found.header.deleting_since.is_some() {
                    return Err(Status::stale(&of, &name));
                }
            }
            Action::Event(regarding, text) => self.done.events.push((regarding, text)),
            Action::Verify { of, namespace, name, uid } => {
                let found = match self.api.get(&of, namespace.as_deref(), &name).await {
                    Ok(object) => Some(object).filter(|object| object.header.uid.to_string() == uid),
                    Err(status) if status.is_not_found() => None,
                    Err(status) => return Err(status),
                };
                let waits = found.as_ref().is_some_and(|object| {
                    object.header.deleting_since.is_some()
                        && object.header.finalizers.iter().any(|one| &**one == "foregroundDeletion")
                });
                let exists = found.is_some();
                self.done.news.push(News::Verified { uid, exists, waits_for_dependents: waits });
            }
            Action::Review { user, of, verb, subresource } => {
                let allowed = self.review(user, &of, verb, subresource).await?;
                self.done.news.push(News::Reviewed { subresource, allowed });
            }
            Action::Read { path } => {
                let answer = bounded(self.api.get_raw(&path).await, &mut self.read_room);
                self.done.news.push(News::Read { path, answer });
            }
            Action::Rewrite { of } => {
                for object in self.api.list(&of, ListOptions::default()).await?.items {
                    let (namespace, name) = (object.header.namespace.as_deref(), &object.header.name);
                    match self.api.patch(&of, None, namespace, name, Patch::Merge(json!({}))).await {
                        Err(status) if !status.is_not_found() => return Err(status),
                        _ => tokio::task::yield_now().await,
                    }
                }
            }
            Action::Discover => {
                let elsewhere = self.api.elsewhere().await;
                self.done.news.push(News::Discovered(elsewhere));
            }
            Action::Purge { of, namespace } => {
                let news = self.purge(&of, &namespace).await;
                self.done.news.push(news);
            }
            Action::Count { of, quota } => {
                let news = count(&self.api, &of, &quota).await?;
                self.done.news.push(news);
            }
            Action::Sign { object, profile } => self.sign(object, profile).await?,
        }
        Ok(())
    }

    async fn each(&mut self, actions: Vec<Action>) -> Result<(), Status> {
        let (mut actions, mut size) = (actions.into_iter().peekable(), 1);
        let (mut conflict, mut failure) = (None, None);
        while actions.peek().is_some() && failure.is_none() {
            let batch: Vec<_> = actions.by_ref().take(size).map(|action| self.apart(action)).collect();
            for outcome in join_all(batch).await {
                match self.merge(outcome) {
                    Err(status) if status.is_conflict() => conflict = Some(status),
                    Err(status) if !status.is_not_found() => failure = Some(status),
                    _ => {}
                }
            }
            size = (size * 2).min(SPREAD_MOST);
        }
        failure.or(conflict).map_or(Ok(()), Err)
    }

    /// One action as a job of its own, whose outcome is for [`Hands::merge`].
    fn apart(&self, action: Action) -> BoxFuture<'static, Done> {
        let job = Job {
            controller: self.done.controller,
            key: self.done.key.clone(),
            actions: vec![action],
            again_after: None,
            api: self.api.clone(),
            catalog: self.catalog.clone(),
            signer: self.signer.clone(),
        };
        Box::pin(job.run())
    }
    fn merge(&mut self, other: Done) -> Result<(), Status> {
        self.done.wrote.extend(other.wrote);
        self.done.deleted.extend(other.deleted);
        self.done.events.extend(other.events);
        self.done.news.extend(other.news);
        other.result
    }

    /// A SubjectAccessReview, so that RBAC and whatever else authorizes has its say.
    async fn review(&self, user: Subject, of: &Gvr, verb: &str, subresource: &str) -> Result<bool, Status> {
        let review = json!({
            "apiVersion": "authorization.k8s.io/v1", "kind": "SubjectAccessReview",
            "spec": {
                "user": user.name, "uid": user.uid, "groups": user.groups, "extra": user.extra,
                "resourceAttributes": {
                    "group": of.group, "version": "*", "resource": of.resource,
                    "subresource": subresource, "verb": verb,
                },
            },
        });
        let reviews = Gvr::new("authorization.k8s.io", "v1", "subjectaccessreviews");
        let review = Document::from_value(review).unwrap_or_default();
        let answer = self.api.create(&reviews, review, CreateOptions::default()).await?;
        Ok(answer.field("status.allowed").is_some_and(|allowed| allowed == true))
    }

    fn wrote(&mut self, of: &Gvr, object: Arc<Object>) {
        if let Some(id) = self.catalog.by_gvr(of) {
            self.done.wrote.push((id, object));
        }
    }
    fn deleted(&mut self, deletion: Deletion) {
        if let Some(id) = self.catalog.by_gvr(&deletion.of) {
            self.done.deleted.push((id, deletion));
        }
    }

    /// Creates, then deletes, in batches of 1, 2, 4, …; stops behind the first batch with a failure.
    async fn spread(&mut self, spread: Spread) -> Result<(), Status> {
        let Spread { regarding, creates, deletes, created, create_failed, deleted, delete_failed } = spread;
        let mut say = |warning: bool, (reason, words): (&'static str, &'static str), rest: &str| {
            if let Some(regarding) = &regarding
                && !reason.is_empty()
            {
                let text = EventText { warning, reason, message: format!("{words}{rest}"), action: "" };
                self.done.events.push((regarding.clone(), text));
            }
        };
        let (mut wrote, mut gone) = (Vec::new(), Vec::new());
        let (mut failure, mut in_doubt) = (None, None);
        let mut creates = creates.into_iter().peekable();
        let mut size = 1;
        while creates.peek().is_some() && failure.is_none() {
            let mut batch = Vec::new();
            for (of, namespace, object) in creates.by_ref().take(size) {
                batch.push(create_one(self.api.clone(), of, namespace, object));
            }
            for (of, answer) in join_all(batch).await {
                match answer {
                    Ok(object) => {
                        say(false, created, &object.header.name);
                        wrote.push((of, object));
                    }
                    Err(status) => {
                        // Nothing can be made in a namespace that is going away, and everybody knows.
                        if !is_namespace_terminating(&status) {
                            say(true, create_failed, &status.message);
                        }
                        if matches!(status.code, 503 | 504) {
                            in_doubt = Some(of);
                        }
                        failure = Some(status);
                    }
                }
            }
            size = (size * 2).min(SPREAD_MOST);
        }
        if let Some(of) = in_doubt {
            outwait(&self.api, &of, &self.done.key.namespace).await;
        }
        // Whatever became of the creates: it may be these that make room for them.
        let refused = failure.take();
        let mut deletes = deletes.into_iter().peekable();
        size = 1;
        while deletes.peek().is_some() && failure.is_none() {
            let mut batch = Vec::new();
            for deletion in deletes.by_ref().take(size) {
                batch.push(delete(self.api.clone(), deletion));
            }
            for answer in join_all(batch).await {
                match answer {
                    Ok(deletion) => {
                        say(false, deleted, &deletion.name);
                        gone.push(deletion);
                    }
                    Err(status) => {
                        say(true, delete_failed, &status.message);
                        failure = Some(status);
                    }
                }
            }
            size = (size * 2).min(SPREAD_MOST);
        }
        for (of, object) in wrote {
            self.wrote(&of, object);
        }
        for deletion in gone {
            self.deleted(deletion);
        }
        refused.or(failure).map_or(Ok(()), Err)
    }

    async fn purge(&mut self, of: &Gvr, namespace: &str) -> News {
        let resource = of.group_resource();
        // No namespace: all of the cluster.
        let within = Some(namespace.to_owned()).filter(|namespace| !namespace.is_empty());
        let options = ListOptions { namespace: within, ..ListOptions::default() };
        let mut failed = None;
        let found = match self.api.list(of, options.clone()).await {
            Ok(list) => list.items,
            // Not served: nothing of it can be there.
            Err(status) if matches!(status.code, 404 | 405) => Vec::new(),
            Err(status) => {
                let error = Some(status.message);
                return News::Purged { resource, left: 0, finalizers: Vec::new(), error };
            }
        };
        if found.is_empty() {
            return News::Purged { resource, left: 0, finalizers: Vec::new(), error: None };
        }
        let living: Vec<_> =
            found.iter().filter(|one| one.header.deleting_since.is_none()).cloned().collect();
        let (api, gvr) = (self.api.clone(), of.clone());
        let deletes = living.into_iter().map(move |object| purge_one(api.clone(), gvr.clone(), object));
        let mut answers = futures::stream::iter(deletes).buffer_unordered(PURGE_MOST).boxed();
        while let Some(answer) = answers.next().await {
            match answer {
                Err(status) if !status.is_not_found() && !status.is_conflict() => {
                    failed = Some(status.message)
                }
                _ => {}
            }
        }
        drop(answers);
        let left = match self.api.list(of, options).await {
            Ok(list) => list.items,
            Err(status) => {
                failed = Some(status.message);
                found
            }
        };
        let mut finalizers: Vec<String> =
            left.iter().flat_map(|object| &object.header.finalizers).map(ToString::to_string).collect();
        finalizers.sort();
        News::Purged { resource, left: left.len(), finalizers, error: failed }
    }

    async fn sign(&mut self, mut object: Document, profile: &'static str) -> Result<(), Status> {
        let Some(signer) = &self.signer else { return Ok(()) };
        let request = object.get_str("spec.request").and_then(|text| BASE64.decode(text).ok());
        let request = request.and_then(|bytes| String::from_utf8(bytes).ok());
        let usages = object.get_array("spec.usages").iter().filter_map(|one| one.as_str().map(str::to_owned));
        let lifetime =
            object.get_i64("spec.expirationSeconds").and_then(|seconds| u64::try_from(seconds).ok());
        let profile = SignProfile {
            signer_name: profile.to_owned(),
            usages: usages.collect(),
            lifetime: lifetime.map(Duration::from_secs),
        };
        let signed = match request {
            Some(request) => signer.sign(&request, &profile),
            None => Err(SignError::BadRequest("spec.request is not a base64-encoded PEM block".to_owned())),
        };
        match signed {
            Ok(chain) => {
                object.set("status.certificate", BASE64.encode(chain));
                let of = Gvr::new("certificates.k8s.io", "v1", "certificatesigningrequests");
                let object = self.api.update(&of, Some("status"), object).await?;
                self.wrote(&of, object);
            }
            Err(SignError::BadRequest(message)) => self.done.news.push(News::SignFailed { message }),
            Err(err @ SignError::Unavailable(_)) => {
                tracing::warn!(request = object.name(), error = %err, "failed to sign certificate");
                return Err(Status::unavailable("the signer is not available"));
            }
        }
        Ok(())
    }
}

/// What is kept of the answer to a read; its size is taken from `room`.
fn bounded(answer: Result<Arc<[u8]>, Status>, room: &mut usize) -> Result<Arc<[u8]>, Box<Status>> {
    let json = answer.map_err(|Status { code, reason, message, .. }| {
        Status::failure(code, reason.unwrap_or(Reason::Unknown), format!("{message:.REFUSAL_CHARS$}"))
    })?;
    *room = room.checked_sub(json.len()).ok_or_else(|| Status::too_large("the responses are too large"))?;
    Ok(json)
}

/// A create that got no answer may still be applied, and its name is not known. So the round goes on until the store
/// has a quorum again and the watch has had time to tell.
async fn outwait(api: &SharedApi, of: &Gvr, namespace: &str) {
    let options = ListOptions { namespace: Some(namespace.to_owned()), ..ListOptions::default() };
    loop {
        let is_away =
            api.list(of, options.clone()).await.is_err_and(|status| matches!(status.code, 503 | 504));
        tokio::time::sleep(Duration::from_secs(1)).await;
        if !is_away {
            return;
        }
    }
}

async fn count(api: &SharedApi, of: &Gvr, quota: &Document) -> Result<News, Status> {
    let options = ListOptions { namespace: Some(quota.namespace().to_owned()), ..ListOptions::default() };
    let (objects, spec) = (api.list(of, options).await?.items, quota.spec().cloned().unwrap_or_default());
    let (mut used, mut bytes) = (BTreeMap::<String, Quantity>::new(), 0);
    for object in &objects {
        let document = object.to_document().map_err(|cause| Status::internal(cause.to_string()))?;
        for (name, amount) in tenant_admission::quota_usage(&spec, of, &document) {
            used.entry(name).and_modify(|sum| *sum = sum.plus(amount)).or_insert(amount);
        }
        bytes += object.body().len();
        if bytes > COUNT_BYTES {
            bytes = 0;
            tokio::task::yield_now().await;
        }
    }
    Ok(News::Counted { used, objects: objects.len() })
}

async fn create_one(
    api: SharedApi,
    of: Gvr,
    namespace: Option<String>,
    object: Document,
) -> (Gvr, Result<Arc<Object>, Status>) {
    let answer = api.create(&of, object, CreateOptions { namespace, subresource: None }).await;
    (of, answer)
}

async fn purge_one(api: SharedApi, of: Gvr, object: Arc<Object>) -> Result<(), Status> {
    let options = DeleteOptions {
        propagation: Some(Propagation::Background),
        uid: Some(object.header.uid.to_string()),
        ..DeleteOptions::default()
    };
    api.delete(&of, object.header.namespace.as_deref(), &object.header.name, options).await
}

/// Gone already, or another object by now, is as good as deleted.
async fn delete(api: SharedApi, deletion: Deletion) -> Result<Deletion, Status> {
    let options = DeleteOptions {
        propagation: match deletion.propagation {
            Some("Foreground") => Some(Propagation::Foreground),
            Some("Orphan") => Some(Propagation::Orphan),
            Some(_) => Some(Propagation::Background),
            None => None,
        },
        grace_period_seconds: deletion.grace_period_seconds,
        uid: Some(deletion.uid.clone()).filter(|uid| !uid.is_empty()),
        resource_version: deletion.resource_version.clone(),
    };
    match api.delete(&deletion.of, deletion.namespace.as_deref(), &deletion.name, options).await {
        Ok(()) => Ok(deletion),
        Err(status) if status.is_not_found() => Ok(deletion),
        Err(status) if status.is_conflict() && deletion.resource_version.is_none() => Ok(deletion),
        Err(status) => Err(status),
    }
}

/// Worth telling the user. Stale reads are our own affair; a namespace that goes away is everybody's.
pub(crate) fn is_refusal(status: &Status) -> bool {
    !status.is_conflict() && !status.is_not_found() && !is_namespace_terminating(status)
}

pub(crate) fn is_namespace_terminating(status: &Status) -> bool {
    status.is(Reason::Forbidden)
        && status
            .details
            .as_ref()
            .is_some_and(|details| details.causes.iter().any(|cause| cause.reason == "NamespaceTerminating"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_round_keeps_only_so_much_of_what_it_reads() {
        let mut room = 5;
        assert_eq!(
            [3, 3, 2].map(|bytes| bounded(Ok(vec![0; bytes].into()), &mut room).is_ok()),
            [true, false, true]
        );
        let refusal =
            bounded(Err(Status::failure(404, Reason::NotFound, "x".repeat(9999))), &mut room).unwrap_err();
        assert_eq!((refusal.is_not_found(), refusal.message.len()), (true, REFUSAL_CHARS));
    }
}
