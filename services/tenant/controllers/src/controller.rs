//! The [`Controller`] trait and the types that it receives.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api_machinery::{Object, Quantity, Status};
use api_reconcile::ReconcilePlan;
use base_clock::Timestamp;
use futures::stream::BoxStream;
use tenant_client::AggregatedApis;

use crate::cache::InformerCache;
use crate::catalog::ResourceId;
use crate::pending_work::TimerKind;

/// A work queue key: identifies the object to reconcile, usually one of the controller's own kind.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ObjectKey {
    pub resource: ResourceId,
    /// Empty for cluster-scoped objects.
    pub namespace: Arc<str>,
    pub name: Arc<str>,
}

impl ObjectKey {
    pub fn new(resource: ResourceId, namespace: &str, name: &str) -> ObjectKey {
        ObjectKey { resource, namespace: namespace.into(), name: name.into() }
    }
    /// Returns the key of `object`, which belongs to `resource`.
    pub fn for_object(resource: ResourceId, object: &Object) -> ObjectKey {
        ObjectKey::new(resource, object.header.namespace.as_deref().unwrap_or_default(), &object.header.name)
    }
}

/// The current time on both clocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClockReading {
    /// Wall clock time, for comparison with timestamps in objects.
    pub wall: Timestamp,
    /// Monotonic time since an arbitrary start, for in-memory timers.
    pub mono: Duration,
}

/// The type of an [`ObjectChange`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChangeKind {
    /// The object is new, or was returned by a list.
    Added,
    Modified,
    Deleted,
}

/// A change that has just been applied to the [`InformerCache`].
#[derive(Debug, Clone, Copy)]
pub struct ObjectChange<'a> {
    pub resource: ResourceId,
    pub kind: ChangeKind,
    pub object: &'a Arc<Object>,
    /// The previous version of the object, if it was cached.
    pub old: Option<&'a Arc<Object>>,
}

/// The result of an action in a controller's plan. It is passed to [`Controller::on_result`].
#[derive(Debug, Clone, PartialEq)]
pub enum ActionResult {
    /// Result of an existence check for the object with this UID.
    Verified { uid: String, exists: bool, waits_for_dependents: bool },
    /// Result of a SubjectAccessReview.
    Reviewed { subresource: &'static str, allowed: bool },
    /// Result of discovery: the resources of aggregated API servers.
    Discovered(AggregatedApis),
    /// Result of deleting all objects of a resource: the number that remain, their finalizers, and any error.
    Purged { resource: String, remaining: usize, finalizers: Vec<String>, error: Option<String> },
    /// Result of a GET request: the JSON body or the error.
    Read { path: String, response: Result<Arc<[u8]>, Box<Status>> },
    /// Result of a quota count: usage by quota resource name, and the number of objects counted.
    Counted { used: BTreeMap<String, Quantity>, objects: usize },
    /// A certificate request could not be signed.
    SignFailed { message: String },
}

/// A level-triggered controller for one tenant.
///
/// The supervisor calls `keys_for_event` for each change to a watched resource, and then `plan` for each
/// enqueued key. It executes the plan and reports back through `on_result` and `on_error`.
///
/// A controller may store observations, such as when a Lease last changed, but never decisions. Every
/// reconcile reads the cache again, so lost state can cause a delay but not a wrong result.
pub trait Controller: Send {
    /// The controller's name, which determines the identity that it writes as. Example:
    /// `deployment-controller`.
    fn name(&self) -> &'static str;
    /// The source component of its Events. Override this where upstream uses a name other than `name`.
    fn event_source(&self) -> &'static str {
        self.name()
    }
    /// The resources that it watches. `plan` is not called until all of them have been listed.
    fn resources(&self) -> &'static [ResourceId];
    /// Calls `enqueue` for each key that must be reconciled after `change`.
    ///
    /// It may parse the changed object, but must do only a little work for each other object. If it exceeds the time
    /// limit of a plan, its state is incomplete, and all controllers of the cluster restart.
    fn keys_for_event(
        &mut self,
        cache: &InformerCache,
        change: &ObjectChange<'_>,
        now: ClockReading,
        enqueue: &mut dyn FnMut(ObjectKey),
    );
    /// Called after `keys_for_event`. Returns a resource whose cached objects the controller must receive again, as
    /// added objects and before its next plan.
    fn take_replay_request(&mut self) -> Option<ResourceId> {
        None
    }
    /// Returns the keys to reconcile whenever an input changes that is not one of the cluster's objects. It is called
    /// once, at the start. The host must start stopped controllers for such a change.
    fn external_keys(&self) -> Option<BoxStream<'static, ObjectKey>> {
        None
    }
    /// Returns the actions that bring the object at `key` to its desired state. Performs no I/O.
    ///
    /// A call that takes too long is interrupted where it reads the cache or charges other
    /// [steps](api_machinery::steps). The controller's state must be valid at those points.
    fn plan(&mut self, cache: &InformerCache, key: &ObjectKey, now: ClockReading) -> ReconcilePlan;
    /// Receives the result of an action in the last plan. The key is reconciled again afterward.
    fn on_result(&mut self, _key: &ObjectKey, _result: &ActionResult) {}
    /// Called when the plan for `key` failed. The key is retried anyway, so use this only to report the
    /// failure, for example in a condition.
    fn on_error(&mut self, _key: &ObjectKey, _status: &Status) {}
    /// Returns true if `plan` may use the CPU for long enough to delay other clusters.
    fn is_cpu_intensive(&self) -> bool {
        false
    }
    /// Returns the kind of the controller's timers, which determines whether it may be stopped while one is
    /// pending.
    fn timer_kind(&self, _cache: &InformerCache, _now: ClockReading) -> TimerKind {
        TimerKind::InMemory
    }
    /// Maximum number of concurrent reconciles. Upstream's default for most controllers is 5.
    fn workers(&self) -> usize {
        5
    }
}
