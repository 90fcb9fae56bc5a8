//! What a controller is.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api_machinery::{Object, Quantity, Status};
use api_reconcile::Plan;
use base_clock::Timestamp;
use tenant_client::Elsewhere;

use crate::agenda::Timers;
use crate::catalog::ResourceId;
use crate::world::World;

/// What a controller looks at: usually an object of its own kind.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Key {
    pub of: ResourceId,
    /// Empty for cluster-scoped objects.
    pub namespace: Arc<str>,
    pub name: Arc<str>,
}

impl Key {
    pub fn new(of: ResourceId, namespace: &str, name: &str) -> Key {
        Key { of, namespace: namespace.into(), name: name.into() }
    }
    pub fn of(of: ResourceId, object: &Object) -> Key {
        Key::new(of, object.header.namespace.as_deref().unwrap_or_default(), &object.header.name)
    }
}

/// One moment, by both clocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Now {
    pub wall: Timestamp,
    pub mono: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChangeKind {
    /// Found by a list, or new.
    Seen,
    Changed,
    Gone,
}

/// Something the world has just taken in.
#[derive(Debug, Clone, Copy)]
pub struct Change<'a> {
    pub of: ResourceId,
    pub kind: ChangeKind,
    pub object: &'a Arc<Object>,
    /// What was known before, if it was kept.
    pub old: Option<&'a Arc<Object>>,
}

/// What a controller learns from the API when its plan asked.
#[derive(Debug, Clone, PartialEq)]
pub enum News {
    /// `Action::Verify`: whether the object with this uid exists.
    Verified { uid: String, exists: bool, waits_for_dependents: bool },
    /// `Action::Review`: whether the user may.
    Reviewed { subresource: &'static str, allowed: bool },
    /// `Action::Discover`: what other API servers have.
    Discovered(Elsewhere),
    /// `Action::Purge`: what is left in the namespace, and what stands in the way of deleting it.
    Purged { resource: String, left: usize, finalizers: Vec<String>, error: Option<String> },
    /// `Action::Read`: JSON, or why not.
    Read { path: String, answer: Result<Arc<[u8]>, Box<Status>> },
    /// `Action::Count`: the sums by the quota's names, and over how many objects.
    Counted { used: BTreeMap<String, Quantity>, objects: usize },
    /// `Action::Sign`: why not.
    SignFailed { message: String },
}

/// One controller of one tenant.
///
/// It may keep what it has seen (when a Lease last moved), never what it has decided: every round reads the
/// world anew, so a lost hint costs time, not truth.
pub trait Controller: Send {
    /// Whose hand writes: `deployment-controller`.
    fn name(&self) -> &'static str;
    /// Whom its Events are from, where upstream has another name for that.
    fn source(&self) -> &'static str {
        self.name()
    }
    /// Its plans wait until all of these have been listed.
    fn resources(&self) -> &'static [ResourceId];
    /// Which keys to look at after `change`.
    fn concerns(&mut self, world: &World, change: &Change<'_>, now: Now, wake: &mut dyn FnMut(Key));
    /// What to do about `key`. Reads nothing but its arguments.
    fn plan(&mut self, world: &World, key: &Key, now: Now) -> Plan;
    /// The answer to a question a plan asked; the key is looked at again afterwards.
    fn learn(&mut self, _key: &Key, _news: &News) {}
    /// A round for `key` failed; it will be looked at again. For conditions that say so, nothing else.
    fn failed(&mut self, _key: &Key, _status: &Status) {}
    /// Its plans compute for longer than other clusters should wait.
    fn takes_long(&self) -> bool {
        false
    }
    /// Whether it may be stopped while it waits for something.
    fn timers(&self, _world: &World, _now: Now) -> Timers {
        Timers::InMemory
    }
    /// Rounds at a time. Upstream's default for most controllers is 5.
    fn workers(&self) -> usize {
        5
    }
}
