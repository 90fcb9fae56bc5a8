//! The result of one reconcile: a list of actions and an optional requeue delay.

use std::time::Duration;

use api_machinery::{Document, Gvr};
use serde_json::Value;

use crate::events::{EventText, InvolvedObject};

/// The actions to take for one key, and when to reconcile it again without a new event.
///
/// A plan is plain data. Reconcilers return it from a pure function, and an executor applies it through the
/// API, so tests can compare plans without a server.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ReconcilePlan {
    /// Applied in order. The first failure ends this reconcile, and the next reconcile is the retry.
    pub actions: Vec<ReconcileAction>,
    pub requeue_after: Option<Duration>,
}

/// One step of a plan. It is executed through the API with the reconciler's own identity.
#[derive(Debug, Clone, PartialEq)]
pub enum ReconcileAction {
    /// Creates an object. `AlreadyExists` is not a failure: the next reconcile observes the existing object.
    Create {
        gvr: Gvr,
        namespace: Option<String>,
        object: Document,
    },
    /// Replaces an object, with optimistic concurrency on the document's `resourceVersion`.
    Update {
        gvr: Gvr,
        subresource: Option<&'static str>,
        object: Document,
    },
    Patch {
        gvr: Gvr,
        subresource: Option<&'static str>,
        namespace: Option<String>,
        name: String,
        kind: PatchKind,
        patch: Value,
    },
    Delete(DeleteRequest),
    /// Runs many independent creates or deletes in batches of 1, 2, 4, … (slow start), so that a quota or a
    /// broken webhook costs one rejected request instead of a thousand.
    SlowStart(SlowStartBatch),
    /// Runs independent actions concurrently, with the same slow start as a [`SlowStartBatch`]. `NotFound` is
    /// not a failure, and a conflict fails the reconcile only after all actions were tried.
    Concurrent(Vec<ReconcileAction>),
    /// Runs an action and records an Event about its outcome; see [`ReconcileAction::with_events`].
    WithEvents(Box<ActionWithEvents>),
    /// Ends the reconcile with a conflict unless the object with this UID exists in the API and is not being
    /// deleted.
    RequireLive {
        gvr: Gvr,
        namespace: Option<String>,
        name: String,
        uid: String,
    },
    /// Records an Event on a best-effort basis: a failed write does not fail the plan.
    Event(InvolvedObject, EventText),
    /// Checks in the API whether the object with this UID still exists, and reports the result to the
    /// reconciler.
    CheckExists {
        gvr: Gvr,
        namespace: Option<String>,
        name: String,
        uid: String,
    },
    /// Runs `action` if an object with this name and UID is found in any namespace. A failed search finds nothing.
    IfInAnyNamespace {
        gvr: Gvr,
        name: String,
        uid: String,
        action: Box<ReconcileAction>,
    },
    /// Checks whether a user is authorized for a request, and reports the result to the reconciler.
    ReviewAccess {
        user: ReviewSubject,
        gvr: Gvr,
        verb: &'static str,
        subresource: &'static str,
    },
    /// Rewrites every object of a resource unchanged, which migrates it to the current storage version.
    Rewrite {
        gvr: Gvr,
    },
    /// Sends a GET request for `path` and reports the response or error to the reconciler.
    Read {
        path: String,
    },
    /// Fetches the discovery data of aggregated API servers and reports it to the reconciler.
    Discover,
    /// Deletes all objects of one resource in one namespace, and reports to the reconciler how many remain.
    Purge {
        gvr: Gvr,
        namespace: String,
    },
    /// Computes the ResourceQuota usage of one resource and reports it to the reconciler.
    CountQuotaUsage {
        gvr: Gvr,
        quota: Document,
        /// The current time in Unix seconds. Pods stop counting some time after their deletion.
        now_s: i64,
    },
    /// Signs a CertificateSigningRequest. `object` is its last observed state.
    Sign {
        object: Document,
        profile: &'static str,
    },
}

impl ReconcileAction {
    /// Wraps the action so that it records the Event `done` on success, and `failed` followed by the API's
    /// message on failure.
    pub fn with_events(
        self,
        regarding: &InvolvedObject,
        done: Option<EventText>,
        failed: EventText,
    ) -> ReconcileAction {
        ReconcileAction::WithEvents(Box::new(ActionWithEvents {
            action: self,
            regarding: regarding.clone(),
            done,
            failed,
        }))
    }
}

/// An action and the Events for its outcome; see [`ReconcileAction::with_events`].
#[derive(Debug, Clone, PartialEq)]
pub struct ActionWithEvents {
    pub action: ReconcileAction,
    pub regarding: InvolvedObject,
    pub done: Option<EventText>,
    pub failed: EventText,
}

/// The user that a [`ReconcileAction::ReviewAccess`] checks.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ReviewSubject {
    pub name: String,
    pub uid: String,
    pub groups: Vec<String>,
    /// A JSON object that maps names to lists of strings.
    pub extra: Value,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PatchKind {
    Json,
    Merge,
    Strategic,
}

/// A delete request. `NotFound` is not a failure.
#[derive(Debug, Clone, PartialEq)]
pub struct DeleteRequest {
    pub gvr: Gvr,
    pub namespace: Option<String>,
    pub name: String,
    /// A precondition that protects a newer object with the same name from being deleted.
    pub uid: String,
    pub resource_version: Option<String>,
    pub grace_period_seconds: Option<i64>,
    /// `Background`, `Foreground` or `Orphan`. `None` uses the kind's default.
    pub propagation: Option<&'static str>,
}

#[derive(Debug, Clone, PartialEq)]
pub struct SlowStartBatch {
    pub regarding: Option<InvolvedObject>,
    pub creates: Vec<(Gvr, Option<String>, Document)>,
    pub deletes: Vec<DeleteRequest>,
    /// The Events for each successful or failed request, as `(reason, message prefix)`. On success, the
    /// object's name follows the prefix.
    pub created: (&'static str, &'static str),
    pub create_failed: (&'static str, &'static str),
    pub deleted: (&'static str, &'static str),
    pub delete_failed: (&'static str, &'static str),
}

impl ReconcilePlan {
    pub fn empty() -> ReconcilePlan {
        ReconcilePlan::default()
    }
    pub fn from_actions(actions: Vec<ReconcileAction>) -> ReconcilePlan {
        ReconcilePlan { actions, requeue_after: None }
    }
    /// Returns a plan with no actions that requeues the key after `wait`.
    pub fn after(wait: Duration) -> ReconcilePlan {
        ReconcilePlan { actions: Vec::new(), requeue_after: Some(wait) }
    }
    /// Adds a [`ReconcileAction::Concurrent`], unless `actions` is empty.
    pub fn push_concurrent(&mut self, actions: impl IntoIterator<Item = ReconcileAction>) {
        let actions: Vec<ReconcileAction> = actions.into_iter().collect();
        if !actions.is_empty() {
            self.push(ReconcileAction::Concurrent(actions));
        }
    }
    pub fn push(&mut self, action: ReconcileAction) {
        self.actions.push(action);
    }
    /// Requeues the key after at most `wait`. An earlier requeue time is kept.
    pub fn requeue_within(&mut self, wait: Duration) {
        self.requeue_after = Some(self.requeue_after.map_or(wait, |existing| existing.min(wait)));
    }
    pub fn has_no_actions(&self) -> bool {
        self.actions.is_empty()
    }
}
