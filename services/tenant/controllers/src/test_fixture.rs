//! Test support: runs one controller step by step.
//!
//! A [`ControllerFixture`] has an in-memory API, an [`InformerCache`] and a manual clock, but no tasks or
//! timers. Plans are executed by the real runner and compared as text, so each kind of test case takes a line
//! or two:
//!
//! - *normal*: [`ControllerFixture::put`], then [`ControllerFixture::reconcile`];
//! - *partial failure*: [`ControllerFixture::reject_next`] before the reconcile;
//! - *conflict*: [`ControllerFixture::edit_without_sync`] before the reconcile;
//! - *stale cache*: [`ControllerFixture::reconcile_without_sync`] twice, so that no watch has delivered the
//!   first writes;
//! - *time boundaries*: [`ControllerFixture::advance`] to one second before the deadline, and then to the
//!   deadline.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use api_machinery::{Gvr, Object, Status, StatusReason};
use api_reconcile::ReconcileAction;
use base_clock::{Clock, ManualClock, Timestamp, rfc3339};
use futures::FutureExt;
use serde_json::{Value, json};
use tenant_client::fake::FakeApi;
use tenant_client::{ApiClient, ListOptions};

use crate::cache::InformerCache;
use crate::catalog::{ResourceCatalog, ResourceId};
use crate::controller::{ChangeKind, ClockReading, Controller, ObjectChange, ObjectKey};
use crate::convert;
use crate::runner::PlanJob;

/// The initial time of every fixture: 2027-01-15T08:00:00Z.
const START: i64 = 1_800_000_000;

/// Returns the timestamp `seconds` after the fixture's initial time.
pub(crate) fn timestamp_at(seconds: i64) -> String {
    rfc3339(Timestamp::from_second(START + seconds).unwrap())
}

/// `base` with `patch` merged into it (RFC 7396).
pub(crate) fn merged(mut base: Value, patch: Value) -> Value {
    json_patch::merge(&mut base, &patch);
    base
}

/// Runs one controller against a fake API. Methods identify objects as `namespace/name`, or as `name` with
/// the default namespace `d`.
pub(crate) struct ControllerFixture<C> {
    pub controller: C,
    pub api: FakeApi,
    pub cache: InformerCache,
    /// Keys that have been enqueued and not yet reconciled.
    pub enqueued: BTreeSet<ObjectKey>,
    /// Every Event so far, as `Reason: message`.
    pub events: Vec<String>,
    catalog: Arc<ResourceCatalog>,
    clock: Arc<ManualClock>,
}

impl<C: Controller> ControllerFixture<C> {
    pub fn new(controller: C) -> ControllerFixture<C> {
        let clock = ManualClock::new(Timestamp::from_second(START).unwrap());
        let catalog = Arc::new(ResourceCatalog::well_known());
        let api = FakeApi::deterministic(clock.clone());
        let cache = InformerCache::new(catalog.clone());
        let mut fixture = ControllerFixture {
            controller,
            api,
            cache,
            enqueued: BTreeSet::new(),
            events: Vec::new(),
            catalog,
            clock,
        };
        fixture.sync();
        fixture
    }

    /// Makes the controller behave as in Kubernetes 1.`minor`.
    pub fn in_version(mut self, minor: u8) -> ControllerFixture<C> {
        self.cache.version = api_kinds::EmulationVersion::closest_to(minor);
        self
    }

    /// Creates or replaces an object, including its status, and syncs the cache.
    pub fn put(&mut self, gvr: ResourceId, name: &str, value: Value) {
        self.put_without_sync(gvr, name, value);
        self.sync();
    }
    pub fn put_without_sync(&self, gvr: ResourceId, name: &str, mut value: Value) {
        let key = self.key(gvr, name);
        value["metadata"]["name"] = json!(*key.name);
        if !key.namespace.is_empty() {
            value["metadata"]["namespace"] = json!(*key.namespace);
        }
        self.api.put(self.gvr(gvr), value);
    }
    /// Merges `patch` into an object and syncs the cache.
    pub fn edit(&mut self, gvr: ResourceId, name: &str, patch: Value) {
        self.edit_without_sync(gvr, name, patch);
        self.sync();
    }
    pub fn edit_without_sync(&self, gvr: ResourceId, name: &str, patch: Value) {
        let old = self.read(gvr, name);
        let mut new = merged(old.clone(), patch);
        let generation = old["metadata"]["generation"].as_i64().expect("the object to edit exists");
        new["metadata"]["generation"] = json!(generation + i64::from(new["spec"] != old["spec"]));
        self.put_without_sync(gvr, name, new);
    }
    /// Removes an object regardless of its finalizers and syncs the cache.
    pub fn remove(&mut self, gvr: ResourceId, name: &str) {
        self.remove_without_sync(gvr, name);
        self.sync();
    }
    pub fn remove_without_sync(&self, gvr: ResourceId, name: &str) {
        let key = self.key(gvr, name);
        self.api.remove(self.gvr(gvr), &key.namespace, &key.name);
    }
    /// Makes the next `verb` request for `resource` fail with 403 and the message `refused`.
    pub fn reject_next(&self, verb: &'static str, gvr: ResourceId) {
        self.api.fail_next(
            verb,
            &self.gvr(gvr).resource,
            Status::failure(403, StatusReason::Forbidden, "refused"),
        );
    }
    pub fn advance(&self, seconds: u64) {
        self.clock.advance(Duration::from_secs(seconds));
    }

    /// Returns the object from the API, or null if it does not exist.
    pub fn read(&self, gvr: ResourceId, name: &str) -> Value {
        let key = self.key(gvr, name);
        self.api.read(self.gvr(gvr), &key.namespace, &key.name).unwrap_or_default()
    }
    pub fn names(&self, gvr: ResourceId) -> Vec<String> {
        self.cache.all(gvr).map(|object| object.header.name.to_string()).collect()
    }
    /// Returns `ownerReferences` that name this object as the controller.
    pub fn owner_references(&self, gvr: ResourceId, name: &str) -> Value {
        let owner = self.cache.get_by_key(&self.key(gvr, name)).expect("the owner exists");
        json!([convert::controller_reference(&self.catalog.get(gvr).gvk, owner)])
    }

    /// Plans and executes one reconcile, then syncs the cache. Returns a summary such as `create 2 pods,
    /// update replicasets/status web, again in 5s`, followed by `, failed 409` on failure.
    pub fn reconcile(&mut self, gvr: ResourceId, name: &str) -> String {
        let text = self.reconcile_without_sync(gvr, name);
        self.sync();
        text
    }
    pub fn reconcile_without_sync(&mut self, gvr: ResourceId, name: &str) -> String {
        self.run(self.key(gvr, name))
    }
    /// Reconciles until no key is enqueued. Panics if the controller does not converge.
    pub fn reconcile_until_idle(&mut self) {
        for _ in 0..1000 {
            self.sync();
            let Some(key) = self.enqueued.first().cloned() else { return };
            self.run(key);
        }
        panic!("the controller does not converge; still enqueued: {:?}", self.enqueued);
    }

    /// Tests a plan that consists of one update of `written`. The update first conflicts, is then rejected,
    /// then succeeds, and is not repeated even though no watch has delivered it.
    #[track_caller]
    pub fn assert_written_once(
        &mut self,
        gvr: ResourceId,
        name: &str,
        written: (ResourceId, &str),
        expected: &str,
    ) {
        let writes = |summary: String| {
            summary.split(", ").filter(|word| !word.starts_with("again")).collect::<Vec<_>>().join(", ")
        };
        self.edit_without_sync(written.0, written.1, json!({}));
        assert_eq!(writes(self.reconcile(gvr, name)), format!("{expected}, failed 409"));
        self.reject_next("update", written.0);
        assert_eq!(writes(self.reconcile(gvr, name)), format!("{expected}, failed 403"));
        assert_eq!(writes(self.reconcile_without_sync(gvr, name)), expected);
        assert_eq!(writes(self.reconcile(gvr, name)), "");
    }

    /// Updates the cache from the API and passes the changes to the controller.
    pub fn sync(&mut self) {
        for gvr in self.catalog.clone().ids() {
            let list = self.api.list(self.gvr(gvr), ListOptions::default()).now_or_never().unwrap().unwrap();
            let observed_revision = self.cache.observed_revision(gvr);
            for removed in self.cache.observe_list(gvr, list.revision, &list.items) {
                self.notify(gvr, ChangeKind::Deleted, &removed, Some(&removed));
            }
            for object in list.items.iter().filter(|object| object.header.revision > observed_revision) {
                if let Some(old) = self.cache.observe(gvr, object) {
                    self.notify_upsert(gvr, object, old.as_ref());
                }
            }
        }
    }

    pub fn now(&self) -> ClockReading {
        ClockReading { wall: self.clock.now(), mono: self.clock.monotonic() }
    }
    pub fn key(&self, gvr: ResourceId, name: &str) -> ObjectKey {
        let default_namespace = if self.catalog.get(gvr).namespaced { "d" } else { "" };
        let (namespace, name) = name.split_once('/').unwrap_or((default_namespace, name));
        ObjectKey::new(gvr, namespace, name)
    }

    fn run(&mut self, key: ObjectKey) -> String {
        self.enqueued.remove(&key);
        let now = self.now();
        let plan = self.controller.plan(&self.cache, &key, now);
        let mut parts = describe(&plan.actions);
        parts.extend(plan.requeue_after.map(|wait| format!("again in {wait:?}")));

        let job = PlanJob {
            controller: 0,
            key: key.clone(),
            actions: plan.actions,
            requeue_after: plan.requeue_after,
            api: Arc::new(self.api.clone()),
            catalog: self.catalog.clone(),
            signer: None,
        };
        let outcome = futures::executor::block_on(job.run());

        for (gvr, deletion) in &outcome.deleted {
            let namespace = deletion.namespace.as_deref().unwrap_or_default();
            self.cache.record_delete(*gvr, namespace, &deletion.name, &deletion.uid);
        }
        for (gvr, object) in &outcome.written {
            if let Some(old) = self.cache.record_write(*gvr, object) {
                self.notify_upsert(*gvr, object, old.as_ref());
            }
        }

        self.events
            .extend(outcome.events.iter().map(|(_, text)| format!("{}: {}", text.reason, text.message)));
        for result in &outcome.results {
            self.controller.on_result(&key, result);
            self.enqueued.insert(key.clone());
        }

        if let Err(status) = outcome.result {
            self.controller.on_error(&key, &status);
            self.enqueued.insert(key);
            parts.push(format!("failed {}", status.code));
        }
        parts.join(", ")
    }

    fn notify_upsert(&mut self, gvr: ResourceId, object: &Arc<Object>, old: Option<&Arc<Object>>) {
        self.notify(gvr, if old.is_some() { ChangeKind::Modified } else { ChangeKind::Added }, object, old);
    }
    fn notify(&mut self, gvr: ResourceId, kind: ChangeKind, object: &Arc<Object>, old: Option<&Arc<Object>>) {
        let resources = self.controller.resources();
        let now = self.now();
        if resources.is_empty() || resources.contains(&gvr) {
            self.controller.keys_for_event(
                &self.cache,
                &ObjectChange { resource: gvr, kind, object, old },
                now,
                &mut |key| {
                    self.enqueued.insert(key);
                },
            );
        }

        if let Some(resource) = self.controller.take_replay_request() {
            for object in self.cache.all(resource).cloned().collect::<Vec<_>>() {
                self.notify(resource, ChangeKind::Added, &object, None);
            }
        }
    }
    fn gvr(&self, gvr: ResourceId) -> &Gvr {
        &self.catalog.get(gvr).gvr
    }
}

/// Summarizes actions as text. Events are omitted; [`ControllerFixture::events`] has those that were
/// recorded.
fn describe(actions: &[ReconcileAction]) -> Vec<String> {
    let write = |verb: &str, gvr: &Gvr, subresource: Option<&str>, name: &str| {
        let subresource = subresource.map(|item| format!("/{item}")).unwrap_or_default();
        format!("{verb} {}{subresource} {name}", gvr.resource).trim_end().to_owned()
    };

    let mut parts = Vec::new();
    for action in actions {
        match action {
            ReconcileAction::Create { gvr, object, .. } => {
                parts.push(write("create", gvr, None, object.name()))
            }
            ReconcileAction::Update { gvr, subresource, object } => {
                parts.push(write("update", gvr, *subresource, object.name()));
            }
            ReconcileAction::Patch { gvr, subresource, name, .. } => {
                parts.push(write("patch", gvr, *subresource, name))
            }
            ReconcileAction::Delete(deletion) => {
                parts.push(write("delete", &deletion.gvr, None, &deletion.name))
            }
            ReconcileAction::SlowStart(batch) => {
                if let Some((gvr, ..)) = batch.creates.first() {
                    parts.push(format!("create {} {}", batch.creates.len(), gvr.resource));
                }
                if let Some(first) = batch.deletes.first() {
                    parts.push(format!("delete {} {}", batch.deletes.len(), first.gvr.resource));
                }
            }
            ReconcileAction::Concurrent(actions) => parts.extend(describe(actions)),
            ReconcileAction::WithEvents(reported) => {
                parts.extend(describe(std::slice::from_ref(&reported.action)))
            }
            ReconcileAction::Event(..) => {}
            ReconcileAction::IfInAnyNamespace { .. } => parts.push("search".to_owned()),
            ReconcileAction::CheckExists { .. } => parts.push("verify".to_owned()),
            ReconcileAction::CountQuotaUsage { .. } => parts.push("count".to_owned()),
            ReconcileAction::RequireLive { .. } => parts.push("require".to_owned()),
            other => {
                let name: String =
                    format!("{other:?}").chars().take_while(char::is_ascii_alphabetic).collect();
                parts.push(name.to_lowercase());
            }
        }
    }
    parts
}
