//! When an open cluster is closed, and closing it.
//!
//! Every replica decides for itself ([`decide`]), since groups send no heartbeats and any message wakes. Only the
//! leader knows whether the controllers have something left to do, and when: it writes that into the store, and a
//! follower hibernates only while that is the newest write. So any replica wakes for a timer, whichever cell has died.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{self, StreamExt};
use store_mvcc::{Command, Expect, Key, Op, Revision, Space, Value};

use super::doze::Dozing;
use super::wake::Summary;
use super::{IDLE, WORTHWHILE_MS};
use crate::hosted::Hosted;
use crate::{STOP_PATIENCE, Shared};

/// Between two looks at the open clusters.
const ROUND: Duration = Duration::from_millis(500);
/// Clusters closed at the same time; each mostly waits for its checkpoint's sync.
const CLOSING_AT_ONCE: usize = 16;
/// How long a cluster that a person hibernated stays open after an order or a peer needed it.
const HELD_OPEN: Duration = Duration::from_secs(3);
/// A checkpoint only makes the wake quick and frees the log; the others do not wait longer for it.
const CHECKPOINT_PATIENCE: Duration = Duration::from_secs(10);
/// A header's certificate lasts a year, and each hibernation makes a new one.
const LONGEST_MS: i64 = 90 * 24 * 3600 * 1000;
/// Headers are in memory, and their tenant decides on their size (`cluster-info`, bootstrap tokens); a usual one has
/// 4 KiB. A cluster with a larger one goes on dozing.
const HEADER_BYTES: usize = 64 << 10;

/// A replica that nobody has used for long enough.
#[derive(Debug, Clone, Copy)]
struct Seen {
    by_person: bool,
    role: Role,
    /// It has something at a cloud provider, or should have.
    has_cloud: bool,
    revision: Revision,
    /// When the leader has said that there is something to do, if nothing was written since.
    announced_ms: Option<i64>,
}

#[derive(Debug, Clone, Copy)]
enum Role {
    Alone(Option<Dozing>),
    Leader(Option<Dozing>),
    Follower,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    Stay,
    Announce { due_ms: i64 },
    Hibernate { due_ms: i64 },
}

fn decide(seen: Seen, now_ms: i64) -> Step {
    let latest_ms = now_ms + LONGEST_MS;
    if seen.by_person {
        return Step::Hibernate { due_ms: latest_ms };
    }
    let due_ms = match seen.role {
        Role::Follower => seen.announced_ms,
        Role::Alone(dozing) | Role::Leader(dozing) => dozing
            .filter(|dozing| dozing.revision == seen.revision && !dozing.has_nodes && !seen.has_cloud)
            .map(|dozing| dozing.due_ms.map_or(latest_ms, |due_ms| due_ms.min(latest_ms))),
    };
    match (due_ms.filter(|due_ms| *due_ms > now_ms + WORTHWHILE_MS), seen.role, seen.announced_ms) {
        (None, ..) => Step::Stay,
        (Some(due_ms), Role::Leader(_), None) => Step::Announce { due_ms },
        (Some(due_ms), ..) => Step::Hibernate { due_ms },
    }
}

/// Closes the clusters that nobody needs, for ever.
pub(crate) async fn run(shared: Arc<Shared>) {
    loop {
        tokio::time::sleep(ROUND).await;
        let idle = |hosted: &Arc<Hosted>| {
            let held = hosted.hibernated_by_person().map(|_| HELD_OPEN);
            let after = held.or(shared.temperatures.hibernate_after())?;
            hosted.activity.is_idle(after).then(|| (hosted.clone(), after))
        };
        let idle: Vec<_> = shared.clusters.read().values().filter_map(idle).collect();
        let cool = |(hosted, after)| cool(shared.clone(), hosted, after);
        stream::iter(idle).for_each_concurrent(CLOSING_AT_ONCE, cool).await;
        shared.tidy();
    }
}

/// Closes a cluster that a person has just hibernated, ending its watches and tunnels. Under its order lock.
pub(crate) async fn at_once(shared: &Shared, hosted: &Hosted) {
    let header = header(hosted).unwrap_or_default();
    hosted.activity.close();
    close(shared, hosted, &header, shared.clock.now().as_millisecond() + LONGEST_MS).await;
}

async fn cool(shared: Arc<Shared>, hosted: Arc<Hosted>, after: Duration) {
    let (id, now_ms) = (hosted.id(), shared.clock.now().as_millisecond());
    match decide(look(&hosted), now_ms) {
        Step::Stay => return,
        Step::Announce { due_ms } => return announce(&hosted, due_ms, now_ms).await,
        Step::Hibernate { .. } => {}
    }
    if hosted.hibernated_by_person().is_none() && shared.archiver.is_behind(&hosted) {
        return;
    }
    // A leader stays for a replica that is behind: it would come back with an old header, and nobody to tell it.
    if hosted.hibernated_by_person().is_none() && !shared.host.is_settled(id).await {
        return;
    }
    let _ = tokio::time::timeout(CHECKPOINT_PATIENCE, shared.host.checkpoint(id)).await;
    let order = shared.order(id);
    let Ok(_order) = order.try_lock() else { return };
    let seen = look(&hosted);
    let Step::Hibernate { due_ms } = decide(seen, now_ms) else { return };
    let Some(header) = header(&hosted) else {
        // Tried again when it has been idle as long once more.
        return drop(hosted.keep_awake());
    };
    let is_current = shared.cluster(id).is_some_and(|open| Arc::ptr_eq(&open, &hosted));
    if !is_current || !hosted.activity.close_if_idle(after) {
        return;
    }
    close(&shared, &hosted, &header, due_ms).await;
    if hosted.group().space().revision() != seen.revision {
        // Written by the cell itself in the last moment: neither header nor controllers know of it.
        let _ = shared.awake_in_order(id).await;
    }
}

fn look(hosted: &Hosted) -> Seen {
    let (group, dozing) = (hosted.group(), *hosted.dozing.lock());
    let role = match (group.leads_in().is_some(), group.cells().len() > 1) {
        (true, false) => Role::Alone(dozing),
        (true, true) => Role::Leader(dozing),
        (false, _) => Role::Follower,
    };
    let revision = group.space().revision();
    Seen {
        by_person: hosted.hibernated_by_person().is_some(),
        role,
        has_cloud: hosted.seat().is_in_use(group),
        revision,
        announced_ms: announced(group.space(), revision),
    }
}

fn announced(space: &Space, revision: Revision) -> Option<i64> {
    let entry = space.get(&Key::new(IDLE, "due")).filter(|entry| entry.modified == revision)?;
    serde_json::from_slice(&entry.value.body).ok()
}

async fn announce(hosted: &Hosted, due_ms: i64, now_ms: i64) {
    let Some(term) = hosted.group().leads_in() else { return };
    let (key, value) =
        (Key::new(IDLE, "due"), Value { body: due_ms.to_string().into(), stamp: Bytes::new() });
    let op = Op::Put { key, value, expect: Expect::Any, expires_at_ms: None, shared: false };
    if let Err(error) = hosted
        .group()
        .write(Command { ops: vec![op], fence: Some(term), at_ms: now_ms, ..Command::default() })
        .await
    {
        tracing::debug!(tenant = %hosted.id(), error = &error as &dyn std::error::Error, "failed to announce hibernation; will retry");
        drop(hosted.keep_awake());
    }
}

fn header(hosted: &Hosted) -> Option<Vec<u8>> {
    let assignment = hosted.assignment();
    let addresses = assignment.gateway_addresses.iter().map(|address| address.ip()).collect();
    let header = hosted.plane().header(&[assignment.server_name], addresses).ok()?;
    serde_json::to_vec(&header).ok().filter(|bytes| bytes.len() <= HEADER_BYTES)
}

async fn close(shared: &Shared, hosted: &Hosted, header: &[u8], due_ms: i64) {
    let (id, space) = (hosted.id(), hosted.group().space());
    shared.archiver.flush_before_closing(hosted).await;
    hosted.stop_tasks(STOP_PATIENCE).await;
    shared.peers.hold(id, hosted.group().cells(), Vec::new());
    let usage = space.usage();
    let summary = Summary { due_ms, revision: space.revision().0, bytes: usage.bytes, keys: usage.keys };
    match shared.host.hibernate(id, &serde_json::to_vec(&summary).unwrap_or_default(), header).await {
        Ok(()) => tracing::debug!(tenant = %id, "hibernated"),
        Err(error) => {
            tracing::warn!(tenant = %id, error = &error as &dyn std::error::Error, "failed to write the hibernation stub; hibernated without it");
        }
    }
    shared.sleepers.insert(id, hosted.front.clone(), summary);
    shared.clusters.write().remove(&id);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_nobody_would_miss_hibernates() {
        let revision = Revision(7);
        let dozing = Dozing { revision, due_ms: None, has_nodes: false };
        let seen = |role| Seen { by_person: false, role, has_cloud: false, revision, announced_ms: None };
        let alone = |dozing| seen(Role::Alone(Some(dozing)));
        let told = |role, due_ms| Seen { announced_ms: Some(due_ms), ..seen(role) };
        let until = |due_ms| Step::Hibernate { due_ms };
        for (what, seen, step) in [
            ("idle", alone(dozing), until(LONGEST_MS)),
            ("active", seen(Role::Alone(None)), Step::Stay),
            ("a CronJob in a minute", alone(Dozing { due_ms: Some(60_000), ..dozing }), until(60_000)),
            ("a CronJob in a second", alone(Dozing { due_ms: Some(1_000), ..dozing }), Step::Stay),
            ("a node", alone(Dozing { has_nodes: true, ..dozing }), Step::Stay),
            ("a machine", Seen { has_cloud: true, ..alone(dozing) }, Step::Stay),
            ("a write not yet checked", alone(Dozing { revision: Revision(6), ..dozing }), Step::Stay),
            (
                "a leader announces first",
                seen(Role::Leader(Some(dozing))),
                Step::Announce { due_ms: LONGEST_MS },
            ),
            (
                "a leader hibernates after announcing",
                told(Role::Leader(Some(dozing)), LONGEST_MS),
                until(LONGEST_MS),
            ),
            ("a new leader checks for itself", told(Role::Leader(None), LONGEST_MS), Step::Stay),
            ("a follower without an announcement", seen(Role::Follower), Step::Stay),
            ("a follower with an announcement", told(Role::Follower, 60_000), until(60_000)),
            ("a follower whose announced time has passed", told(Role::Follower, -5), Step::Stay),
            (
                "manual hibernation",
                Seen { by_person: true, has_cloud: true, ..seen(Role::Follower) },
                until(LONGEST_MS),
            ),
        ] {
            assert_eq!(decide(seen, 0), step, "{what}");
        }
    }
}
