//! A leader's controllers and scheduler run only while they may have something to do.
//!
//! They are level-triggered, so stopping and starting them is what every failover does. While they are stopped,
//! [`Heartbeats`] accounts for every revision; they start again with the first write that is no heartbeat, when one of
//! their timers is due, or when a node falls silent.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use base_clock::SharedClock;
use base_net::tasks::Tasks;
use serde_json::Value;
use store_mvcc::{Entry, Event, Revision, Space, Watch};
use tenant_controllers::{Agenda, Outlook};
use tokio::time::Instant;

use super::{AHEAD_MS, IDLE, WORTHWHILE_MS};
use crate::Shared;
use crate::hosted::Hosted;

const LEASES: &str = "leases";
const NODES: &str = "nodes";
/// No controller reads them, and they expire by themselves.
const EVENTS: &str = "events";

/// Two renewals missed. The controllers then give the node a whole grace period, as after any wake (DESIGN §4).
const SILENCE: Duration = Duration::from_secs(20);
/// Between two looks at what an active cluster has written, and at the wall clock, which may be set.
const LOOK: Duration = Duration::from_secs(10);

/// What a leader knows while its cluster dozes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Dozing {
    /// Nothing up to here concerns the controllers.
    pub(super) revision: Revision,
    /// Their first timer, since 1970.
    pub(super) due_ms: Option<i64>,
    /// Some node is alive.
    pub(super) has_nodes: bool,
}

/// Runs what `start` starts whenever the cluster is active, until dropped with the leadership.
pub(crate) async fn run(hosted: Arc<Hosted>, clock: SharedClock, start: impl Fn(Arc<Agenda>) -> Tasks) {
    loop {
        let agenda = Arc::new(Agenda::default());
        let loops = start(agenda.clone());
        let Some(after) = hosted.temperatures.doze_after() else { return };
        let (heartbeats, due_ms) = until_quiet(hosted.group().space(), &agenda, &clock, after).await;
        loops.stop(crate::STOP_PATIENCE).await;
        tracing::debug!(tenant = %hosted.id(), "cluster is idle");
        let why = doze(&hosted, &clock, heartbeats, due_ms).await;
        tracing::debug!(tenant = %hosted.id(), why, "active");
    }
}

/// Packs the objects that nobody looks at, one cluster after the other, for ever. Not where controllers run, which
/// hold on to them.
pub(crate) async fn pack(shared: Arc<Shared>) {
    let Some(round) = shared.temperatures.doze_after() else { return };
    loop {
        tokio::time::sleep(round).await;
        let space = |hosted: &Arc<Hosted>| {
            let follows = hosted.group().leads_in().is_none();
            (follows || hosted.dozing.lock().is_some()).then(|| Arc::downgrade(hosted.group().space()))
        };
        let spaces: Vec<_> = shared.clusters.read().values().filter_map(space).collect();
        let pack =
            move || spaces.iter().filter_map(Weak::upgrade).map(|space| space.pack_unused()).sum::<usize>();
        if let Ok(collections @ 1..) = tokio::task::spawn_blocking(pack).await {
            tracing::debug!(collections, "compressed unused objects");
        }
    }
}

async fn until_quiet(
    space: &Arc<Space>,
    agenda: &Agenda,
    clock: &SharedClock,
    after: Duration,
) -> (Heartbeats, Option<i64>) {
    let (mut heartbeats, mut since) = (Heartbeats::from_now(space), Instant::now());
    loop {
        tokio::time::sleep(LOOK.min(after / 2)).await;
        if !heartbeats.are_all() {
            (heartbeats, since) = (Heartbeats::from_now(space), Instant::now());
        }
        if since.elapsed() < after {
            continue;
        }
        let Ok(Outlook::Idle { due }) = tokio::time::timeout(LOOK, agenda.outlook()).await else { continue };
        let due_ms = due.map(|due| due.as_millisecond());
        if due_ms.is_none_or(|due_ms| due_ms > clock.now().as_millisecond() + WORTHWHILE_MS)
            && heartbeats.of_every_live_node()
        {
            return (heartbeats, due_ms);
        }
    }
}

/// Returns when the controllers are needed, with the reason.
async fn doze(
    hosted: &Hosted,
    clock: &SharedClock,
    mut heartbeats: Heartbeats,
    due_ms: Option<i64>,
) -> &'static str {
    /// Also when the leadership ends.
    struct Ends<'a>(&'a Hosted);
    impl Drop for Ends<'_> {
        fn drop(&mut self) {
            *self.0.dozing.lock() = None;
        }
    }
    let _ends = Ends(hosted);
    let Some(mut applied) = hosted.group().applied() else { return "its writes cannot be followed" };
    let mut look_at = Instant::now();
    loop {
        if !heartbeats.are_all() {
            return "a write";
        }
        let now = Instant::now();
        // Not with every renewal: it goes through all nodes.
        if now >= look_at {
            let left_ms = due_ms.map_or(i64::MAX, |due_ms| due_ms - AHEAD_MS - clock.now().as_millisecond());
            let Ok(left_ms @ 1..) = u64::try_from(left_ms) else { return "a timer" };
            let silent_at = heartbeats.heard.values().min().copied().unwrap_or(now) + SILENCE;
            if silent_at <= now {
                return "a silent node";
            }
            look_at = silent_at.min(now + LOOK.min(Duration::from_millis(left_ms)));
        }
        let has_nodes = !heartbeats.heard.is_empty();
        *hosted.dozing.lock() = Some(Dozing { revision: heartbeats.accounted, due_ms, has_nodes });
        // The sender lives as long as the group that `hosted` holds.
        let _ = tokio::time::timeout_at(look_at, applied.changed()).await;
    }
}

/// Follows the writes that concern no controller. Every write has a revision of its own, so counting these is enough
/// to know that there was no other, in whatever collection.
struct Heartbeats {
    space: Arc<Space>,
    watches: Vec<Watch>,
    /// The revision that the key space has if there was no other.
    accounted: Revision,
    /// By node.
    heard: HashMap<String, Instant>,
}

impl Heartbeats {
    fn from_now(space: &Arc<Space>) -> Heartbeats {
        let accounted = space.revision();
        // What cannot be watched is not accounted for, which errs on the side of being active.
        let watches = [LEASES, NODES, EVENTS, IDLE].map(|collection| space.watch(collection, accounted));
        let watches = watches.into_iter().flatten().collect();
        Heartbeats { space: space.clone(), watches, accounted, heard: HashMap::new() }
    }

    /// Whether nothing else has been written. Of no more use once it has said no.
    fn are_all(&mut self) -> bool {
        let revision = self.space.revision();
        let mut events = Vec::new();
        for watch in &mut self.watches {
            while watch.cursor() < revision {
                let Ok(batch) = watch.poll() else { return false };
                events.extend(batch.events);
            }
        }
        self.accounted.0 += events.len() as u64;
        // Counted first: a busy cluster has nothing parsed.
        if self.accounted < revision || !events.iter().all(|event| is_heartbeat(event)) {
            return false;
        }
        for key in events.iter().map(|event| &event.entry.key) {
            let node = match &*key.collection {
                LEASES => key.name.strip_prefix("kube-node-lease/"),
                NODES => Some(&*key.name),
                _ => None,
            };
            self.heard.extend(node.map(|node| (node.to_owned(), Instant::now())));
        }
        true
    }

    /// Whether each node has either been heard just now, or is known to be silent already.
    fn of_every_live_node(&mut self) -> bool {
        self.heard.retain(|_, at| at.elapsed() < SILENCE);
        let is_unknown = |node: &Entry| {
            let node: Value = serde_json::from_slice(&node.value.body).unwrap_or_default();
            let mut conditions = node["status"]["conditions"].as_array().into_iter().flatten();
            conditions.any(|condition| condition["type"] == "Ready" && condition["status"] == "Unknown")
        };
        let nodes = self.space.snapshot(NODES);
        nodes.range("", None).all(|node| self.heard.contains_key(&*node.key.name) || is_unknown(node))
    }
}

fn is_heartbeat(event: &Event) -> bool {
    if matches!(&*event.entry.key.collection, EVENTS | IDLE) {
        return true;
    }
    let before = event.previous.as_deref().and_then(without_heartbeat);
    before.is_some() && before == without_heartbeat(&event.entry)
}

/// A Lease or a Node, less what changes when it only says that somebody is there.
fn without_heartbeat(entry: &Entry) -> Option<Value> {
    let mut object: Value = serde_json::from_slice(&entry.value.body).ok()?;
    object.get_mut("metadata")?.as_object_mut()?.remove("managedFields");
    if &*entry.key.collection == LEASES {
        object.as_object_mut()?.remove("spec");
    }
    for condition in
        object.pointer_mut("/status/conditions").and_then(Value::as_array_mut).into_iter().flatten()
    {
        condition.as_object_mut()?.remove("lastHeartbeatTime");
    }
    Some(object)
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use store_mvcc::{Command, Expect, Key, Limits, Op, Term};

    use super::*;

    const LEASE: &str = "kube-node-lease/n";

    fn write(space: &Space, collection: &str, name: &str, body: Value) {
        let (key, expect) = (Key::new(collection, name), Expect::Any);
        let value = store_mvcc::Value { body: body.to_string().into(), stamp: Default::default() };
        let op = match body {
            Value::Null => Op::Delete { key, expect },
            _ => Op::Put { key, value, expect, expires_at_ms: None, shared: false },
        };
        space.apply(Term(1), &Command { ops: vec![op], ..Command::default() }).unwrap();
    }
    fn lease(at: u32) -> Value {
        json!({"metadata": {}, "spec": {"renewTime": at}})
    }
    fn node(ready: &str, at: u32) -> Value {
        json!({"metadata": {}, "status": {"conditions": [{"type": "Ready", "status": ready, "lastHeartbeatTime": at}]}})
    }
    fn with_a_node() -> Arc<Space> {
        let space = Arc::new(Space::new(Limits::default()));
        write(&space, NODES, "n", node("True", 0));
        write(&space, LEASES, LEASE, lease(0));
        space
    }

    #[test]
    fn any_write_but_a_heartbeat_is_noticed() {
        for (what, collection, name, body, dozes_on) in [
            ("a renewal", LEASES, LEASE, lease(2), true),
            ("an unchanged status", NODES, "n", node("True", 2), true),
            ("an Event", EVENTS, "default/e", json!({}), true),
            ("a node that is not ready", NODES, "n", node("False", 2), false),
            ("a new node", NODES, "m", node("True", 2), false),
            ("a deleted node", NODES, "n", Value::Null, false),
            ("a Lease with an owner", LEASES, LEASE, json!({"metadata": {"ownerReferences": [1]}}), false),
            ("a kind that was never seen", "example.com/things", "t", json!({}), false),
        ] {
            let space = with_a_node();
            let mut heartbeats = Heartbeats::from_now(&space);
            write(&space, LEASES, LEASE, lease(1));
            write(&space, collection, name, body);
            assert_eq!(heartbeats.are_all(), dozes_on, "{what}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_node_keeps_the_controllers_until_they_have_said_so() {
        let space = with_a_node();
        let mut heartbeats = Heartbeats::from_now(&space);
        assert!(!heartbeats.of_every_live_node(), "no heartbeat yet");
        write(&space, LEASES, LEASE, lease(1));
        assert!(heartbeats.are_all() && heartbeats.of_every_live_node());
        tokio::time::advance(SILENCE).await;
        assert!(!heartbeats.of_every_live_node());
        write(&space, NODES, "n", node("Unknown", 0));
        assert!(heartbeats.of_every_live_node());
    }
}
