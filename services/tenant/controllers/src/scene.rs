//! Test support: one controller, stepped by hand.
//!
//! A [`Scene`] has an API in memory, the [`World`] that follows it and a clock, and no task or timer. Plans are
//! applied by the real runner and compared as text, so each kind of row is a line or two:
//!
//! - *normal*: [`Scene::put`], then [`Scene::round`];
//! - *partial failure*: [`Scene::refuse`] before the round;
//! - *conflict*: [`Scene::edit_unseen`] before the round;
//! - *stale cache*: [`Scene::round_unseen`] twice, so that no watch has shown the first round's writes;
//! - *clock edges*: [`Scene::advance`] to the second before, and to the second itself.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use api_machinery::{Gvr, Object, Reason, Status};
use api_reconcile::Action;
use base_clock::{Clock, ManualClock, Timestamp, rfc3339};
use futures::FutureExt;
use serde_json::{Value, json};
use tenant_client::fake::FakeApi;
use tenant_client::{Api, ListOptions};

use crate::catalog::{Catalog, ResourceId};
use crate::controller::{Change, ChangeKind, Controller, Key, Now};
use crate::convert;
use crate::runner::Job;
use crate::world::World;

/// 2027-01-15T08:00:00Z, where every scene begins.
const START: i64 = 1_800_000_000;

/// The timestamp `seconds` after the start of a scene.
pub(crate) fn at(seconds: i64) -> String {
    rfc3339(Timestamp::from_second(START + seconds).unwrap())
}

/// `base` with `patch` merged into it (RFC 7396).
pub(crate) fn merged(mut base: Value, patch: Value) -> Value {
    let Value::Object(patch) = patch else { return patch };
    if !base.is_object() {
        base = json!({});
    }
    for (key, value) in patch {
        let old = base.as_object_mut().unwrap().remove(&key).unwrap_or_default();
        if !value.is_null() {
            base[key] = merged(old, value);
        }
    }
    base
}

/// Objects are named `name`, in the namespace `d` if they need one, or `namespace/name`.
pub(crate) struct Scene<C> {
    pub controller: C,
    pub api: FakeApi,
    pub world: World,
    /// Keys that `concerns` has named and no round has taken.
    pub woken: BTreeSet<Key>,
    /// Every Event so far, as `Reason: message`.
    pub events: Vec<String>,
    catalog: Arc<Catalog>,
    clock: Arc<ManualClock>,
}

impl<C: Controller> Scene<C> {
    pub fn new(controller: C) -> Scene<C> {
        let clock = ManualClock::new(Timestamp::from_second(START).unwrap());
        let catalog = Arc::new(Catalog::known());
        let (api, world) = (FakeApi::repeatable(clock.clone()), World::new(catalog.clone()));
        let mut scene =
            Scene { controller, api, world, woken: BTreeSet::new(), events: Vec::new(), catalog, clock };
        scene.sync();
        scene
    }

    /// Creates or replaces an object, status and all, and lets the controller see it.
    pub fn put(&mut self, of: ResourceId, name: &str, value: Value) {
        self.put_unseen(of, name, value);
        self.sync();
    }
    pub fn put_unseen(&self, of: ResourceId, name: &str, mut value: Value) {
        let key = self.key(of, name);
        value["metadata"]["name"] = json!(*key.name);
        if !key.namespace.is_empty() {
            value["metadata"]["namespace"] = json!(*key.namespace);
        }
        self.api.put(self.gvr(of), value);
    }
    /// Merges `patch` into an object, and lets the controller see it.
    pub fn edit(&mut self, of: ResourceId, name: &str, patch: Value) {
        self.edit_unseen(of, name, patch);
        self.sync();
    }
    pub fn edit_unseen(&self, of: ResourceId, name: &str, patch: Value) {
        let old = self.read(of, name);
        let mut new = merged(old.clone(), patch);
        let generation = old["metadata"]["generation"].as_i64().expect("the object to edit exists");
        new["metadata"]["generation"] = json!(generation + i64::from(new["spec"] != old["spec"]));
        self.put_unseen(of, name, new);
    }
    /// Removes an object whatever its finalizers, and lets the controller see it.
    pub fn remove(&mut self, of: ResourceId, name: &str) {
        self.remove_unseen(of, name);
        self.sync();
    }
    pub fn remove_unseen(&self, of: ResourceId, name: &str) {
        let key = self.key(of, name);
        self.api.remove(self.gvr(of), &key.namespace, &key.name);
    }
    /// The next `verb` on `of` fails with 403 and the message `refused`.
    pub fn refuse(&self, verb: &'static str, of: ResourceId) {
        self.api.fail_next(verb, &self.gvr(of).resource, Status::failure(403, Reason::Forbidden, "refused"));
    }
    pub fn advance(&self, seconds: u64) {
        self.clock.advance(Duration::from_secs(seconds));
    }

    /// The object as the API has it; null if it has none.
    pub fn read(&self, of: ResourceId, name: &str) -> Value {
        let key = self.key(of, name);
        self.api.read(self.gvr(of), &key.namespace, &key.name).unwrap_or_default()
    }
    pub fn names(&self, of: ResourceId) -> Vec<String> {
        self.world.all(of).map(|object| object.header.name.to_string()).collect()
    }
    /// `ownerReferences` of something that this object controls.
    pub fn owned_by(&self, of: ResourceId, name: &str) -> Value {
        let owner = self.world.at(&self.key(of, name)).expect("the owner exists");
        json!([convert::controller_reference(&self.catalog.get(of).gvk, owner)])
    }

    /// Plans and applies, then lets the watch catch up. Answers like
    /// `create 2 pods, update replicasets/status web, again in 5s`, with `, failed 409` if the round failed.
    pub fn round(&mut self, of: ResourceId, name: &str) -> String {
        let text = self.round_unseen(of, name);
        self.sync();
        text
    }
    pub fn round_unseen(&mut self, of: ResourceId, name: &str) -> String {
        self.run(self.key(of, name))
    }
    /// Rounds until no key is woken any more; a controller that never comes to rest fails the test.
    pub fn settle(&mut self) {
        for _ in 0..1000 {
            self.sync();
            let Some(key) = self.woken.first().cloned() else { return };
            self.run(key);
        }
        panic!("the controller does not converge; still enqueued: {:?}", self.woken);
    }

    /// The rows of a plan that is one update, of `written`: it ends in a conflict, is refused, succeeds, and is not
    /// repeated though no watch has shown it.
    #[track_caller]
    pub fn assert_written_once(
        &mut self,
        of: ResourceId,
        name: &str,
        written: (ResourceId, &str),
        wanted: &str,
    ) {
        let writes = |round: String| {
            round.split(", ").filter(|word| !word.starts_with("again")).collect::<Vec<_>>().join(", ")
        };
        self.edit_unseen(written.0, written.1, json!({}));
        assert_eq!(writes(self.round(of, name)), format!("{wanted}, failed 409"));
        self.refuse("update", written.0);
        assert_eq!(writes(self.round(of, name)), format!("{wanted}, failed 403"));
        assert_eq!(writes(self.round_unseen(of, name)), wanted);
        assert_eq!(writes(self.round(of, name)), "");
    }

    /// Lets the world catch up with the API.
    pub fn sync(&mut self) {
        for of in self.catalog.clone().ids() {
            let list = self.api.list(self.gvr(of), ListOptions::default()).now_or_never().unwrap().unwrap();
            let seen = self.world.observed(of);
            for gone in self.world.listed(of, list.revision, &list.items) {
                self.announce(of, ChangeKind::Gone, &gone, Some(&gone));
            }
            for object in list.items.iter().filter(|object| object.header.revision > seen) {
                if let Some(old) = self.world.saw(of, object) {
                    self.changed(of, object, old.as_ref());
                }
            }
        }
    }

    pub fn now(&self) -> Now {
        Now { wall: self.clock.now(), mono: self.clock.monotonic() }
    }
    pub fn key(&self, of: ResourceId, name: &str) -> Key {
        let usual = if self.catalog.get(of).namespaced { "d" } else { "" };
        let (namespace, name) = name.split_once('/').unwrap_or((usual, name));
        Key::new(of, namespace, name)
    }

    fn run(&mut self, key: Key) -> String {
        self.woken.remove(&key);
        let now = self.now();
        let plan = self.controller.plan(&self.world, &key, now);
        let mut words = describe(&plan.actions);
        words.extend(plan.again_after.map(|wait| format!("again in {wait:?}")));
        let job = Job {
            controller: 0,
            key: key.clone(),
            actions: plan.actions,
            again_after: plan.again_after,
            api: Arc::new(self.api.clone()),
            catalog: self.catalog.clone(),
            signer: None,
        };
        let done = futures::executor::block_on(job.run());
        for (of, deletion) in &done.deleted {
            let namespace = deletion.namespace.as_deref().unwrap_or_default();
            self.world.deleted(*of, namespace, &deletion.name, &deletion.uid);
        }
        for (of, object) in &done.wrote {
            if let Some(old) = self.world.wrote(*of, object) {
                self.changed(*of, object, old.as_ref());
            }
        }
        self.events.extend(done.events.iter().map(|(_, text)| format!("{}: {}", text.reason, text.message)));
        for news in &done.news {
            self.controller.learn(&key, news);
            self.woken.insert(key.clone());
        }
        if let Err(status) = done.result {
            self.controller.failed(&key, &status);
            self.woken.insert(key);
            words.push(format!("failed {}", status.code));
        }
        words.join(", ")
    }

    fn changed(&mut self, of: ResourceId, object: &Arc<Object>, old: Option<&Arc<Object>>) {
        self.announce(of, if old.is_some() { ChangeKind::Changed } else { ChangeKind::Seen }, object, old);
    }
    fn announce(
        &mut self,
        of: ResourceId,
        kind: ChangeKind,
        object: &Arc<Object>,
        old: Option<&Arc<Object>>,
    ) {
        let (resources, now) = (self.controller.resources(), self.now());
        if resources.is_empty() || resources.contains(&of) {
            self.controller.concerns(&self.world, &Change { of, kind, object, old }, now, &mut |key| {
                self.woken.insert(key);
            });
        }
    }
    fn gvr(&self, of: ResourceId) -> &Gvr {
        &self.catalog.get(of).gvr
    }
}

/// Events are left out: [`Scene::events`] has those that came to be.
fn describe(actions: &[Action]) -> Vec<String> {
    let write = |verb: &str, of: &Gvr, subresource: Option<&str>, name: &str| {
        let subresource = subresource.map(|one| format!("/{one}")).unwrap_or_default();
        format!("{verb} {}{subresource} {name}", of.resource).trim_end().to_owned()
    };
    let mut words = Vec::new();
    for action in actions {
        match action {
            Action::Create { of, object, .. } => words.push(write("create", of, None, object.name())),
            Action::CreateSub { of, subresource, name, .. } => {
                words.push(write("create", of, Some(subresource), name));
            }
            Action::Update { of, subresource, object } => {
                words.push(write("update", of, *subresource, object.name()));
            }
            Action::Patch { of, subresource, name, .. } => words.push(write("patch", of, *subresource, name)),
            Action::Delete(deletion) => words.push(write("delete", &deletion.of, None, &deletion.name)),
            Action::Spread(spread) => {
                if let Some((of, ..)) = spread.creates.first() {
                    words.push(format!("create {} {}", spread.creates.len(), of.resource));
                }
                if let Some(first) = spread.deletes.first() {
                    words.push(format!("delete {} {}", spread.deletes.len(), first.of.resource));
                }
            }
            Action::Each(actions) => words.extend(describe(actions)),
            Action::Reported(reported) => words.extend(describe(std::slice::from_ref(&reported.action))),
            Action::Event(..) => {}
            other => {
                let name: String =
                    format!("{other:?}").chars().take_while(char::is_ascii_alphabetic).collect();
                words.push(name.to_lowercase());
            }
        }
    }
    words
}
