//! Finds the users who made writes, by the revisions that their audit events record.
//!
//! A write has no user if its event is missing: the policy left it out, it has expired, another replica cannot store
//! it, or a controller inside the cell made the write.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use base_clock::Timestamp;
use base_ids::ClusterId;
use fleet_model::fleet::MAX_FLUSH_INTERVAL_SECONDS;
use futures::future::join_all;
use serde::Deserialize;
use store_backup::{AuditReader, BackupError, BackupStore, TimedRevision};
use tenant_apiserver::{ORIGIN_ANNOTATION, REVISION_ANNOTATION};

use super::FLUSH_TIMEOUT;
use super::restores::RESTORE_URI;
use crate::BackupService;
use crate::cluster::OpenCluster;
use crate::jobs::{Job, JobKind};

/// The writes that are not found within this time have no user.
const SEARCH_TIME: Duration = Duration::from_secs(3);
/// An event is made within this time of its write: the request timeout and some clock skew.
const MAX_EVENT_DELAY_MS: i64 = 70_000;
/// It is stored within this time of its write, whatever the flush interval was then.
const MAX_STORING_DELAY_MS: i64 = MAX_EVENT_DELAY_MS + 1000 * MAX_FLUSH_INTERVAL_SECONDS as i64;
/// Time in addition to the flush interval for which an event may be queued.
const QUEUING_SLACK: Duration = Duration::from_secs(5);

/// A write whose request may be in the audit log.
#[derive(Debug)]
pub(crate) struct AuditedWrite {
    pub(crate) at: TimedRevision,
    /// The plural name, without the group.
    pub(crate) resource: String,
    pub(crate) namespace: Option<String>,
    pub(crate) name: String,
    pub(crate) is_deletion: bool,
}

impl BackupService {
    /// Returns the user of each write, in order. The result is empty if the audit log cannot be read.
    pub(crate) async fn find_users(
        self: &Arc<Self>,
        hosted: &dyn OpenCluster,
        writes: Vec<AuditedWrite>,
    ) -> Vec<Option<String>> {
        if writes.is_empty() {
            return Vec::new();
        }
        let writes: Arc<[AuditedWrite]> = writes.into();
        let searched_at_ms = self.clock.now().as_millisecond();
        let users = self.search_log(hosted.id(), writes.clone()).await;

        // The event of a recent write may still be queued at the replica that served its request.
        let unknown =
            writes.iter().enumerate().filter(|(index, _)| users.get(*index).is_none_or(Option::is_none));
        let min_age_ms = unknown.map(|(_, write)| searched_at_ms.abs_diff(write.at.at_ms)).min();
        let queuing_time = self.flush_interval() + QUEUING_SLACK;
        let cells = hosted.group().cells();
        if cells.len() < 2 || min_age_ms.is_none_or(|age_ms| Duration::from_millis(age_ms) > queuing_time) {
            return users;
        }

        let flush_peers = async {
            let _permit = self.audit.peer_flushes.acquire(hosted.id()).await;
            join_all(cells.into_iter().map(|cell| self.peers.flush_audit(cell, hosted.id()))).await
        };
        let _ = tokio::time::timeout(FLUSH_TIMEOUT, flush_peers).await;
        self.search_log(hosted.id(), writes).await
    }

    /// Stores this replica's queued events, and then searches the log.
    async fn search_log(self: &Arc<Self>, id: ClusterId, writes: Arc<[AuditedWrite]>) -> Vec<Option<String>> {
        let queue = self.audit.queue(id);
        let backups = self.clone();
        let cache = queue.cache.clone();
        let is_failing = queue.state.lock().is_failing;
        if !is_failing {
            // The flush continues after the timeout, because canceling an append could store its events twice.
            let flush = tokio::spawn(async move { backups.flush_audit(id, &queue).await });
            let _ = tokio::time::timeout(FLUSH_TIMEOUT, flush).await;
        }
        let now_ms = self.clock.now().as_millisecond();
        let read = move |store: &BackupStore| match store.read_audit(id, &cache, now_ms)? {
            Some(reader) => search(&reader, &writes),
            None => Ok(Vec::new()),
        };
        let job = Job { cluster: id, kind: JobKind::AuditRead };
        self.run_job(&job, read).await.unwrap_or_else(|error| {
            tracing::warn!(cluster = %id, error = %base_error::chain(&error), "failed to search the audit log");
            Vec::new()
        })
    }
}

/// Reads only the segments around each write, because a page of changes can span days.
fn search(reader: &AuditReader<'_>, writes: &[AuditedWrite]) -> Result<Vec<Option<String>>, BackupError> {
    let (started, (oldest, newest)) = (Instant::now(), reader.bounds());
    let mut users = vec![None; writes.len()];
    let mut end_times_ms = HashMap::<u64, i64>::new();

    // Matches a segment's events on its first visit, and returns the time of its last append.
    let mut visit = |number: u64, users: &mut [Option<String>]| -> Result<i64, BackupError> {
        if let Some(end_ms) = end_times_ms.get(&number) {
            return Ok(*end_ms);
        }
        let Some(segment) = reader.segment(number)? else { return Ok(i64::MIN) };
        for line in segment.lines.lines() {
            base_fair_cpu::pace();
            attribute(line, writes, users);
        }
        end_times_ms.insert(number, segment.last_ms);
        Ok(segment.last_ms)
    };

    // Bisect the segments to find the first one that ends at or after the write.
    for (index, write) in writes.iter().enumerate() {
        let is_done = |users: &[Option<String>]| users[index].is_some() || started.elapsed() > SEARCH_TIME;
        let mut low = oldest;
        let mut high = newest;
        while low < high && !is_done(&users) {
            let middle = low + (high - low) / 2;
            if visit(middle, &mut users)? < write.at.at_ms {
                low = middle + 1;
            } else {
                high = middle;
            }
        }

        // Start one segment earlier, in case the clocks differ.
        for number in low.saturating_sub(1).max(oldest)..=newest {
            if is_done(&users) || visit(number, &mut users)? > write.at.at_ms + MAX_STORING_DELAY_MS {
                break;
            }
        }
    }

    Ok(users)
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct WriteEvent {
    user: EventUser,
    #[serde(default, rename = "requestURI")]
    request_uri: String,
    object_ref: Option<EventObject>,
    stage_timestamp: Timestamp,
    annotations: HashMap<String, String>,
}

#[derive(Deserialize)]
struct EventUser {
    username: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct EventObject {
    resource: String,
    namespace: String,
    name: String,
}

/// Sets the users of the writes that the event in `line` made. Returns `None` if it is not the event of a write.
fn attribute(line: &str, writes: &[AuditedWrite], users: &mut [Option<String>]) -> Option<()> {
    let event: WriteEvent = line.contains(REVISION_ANNOTATION).then(|| serde_json::from_str(line))?.ok()?;
    let revisions = event.annotations.get(REVISION_ANNOTATION)?.as_str();
    let (first, last) = revisions.split_once('-').unwrap_or((revisions, revisions));
    let first = first.parse::<u64>().ok()?;
    let last = last.parse::<u64>().ok()?;
    // A restore's event covers one atomic command, so no other request has written within its range.
    let is_restore = event.object_ref.is_none() && event.request_uri == RESTORE_URI;
    let object = if is_restore { EventObject::default() } else { event.object_ref? };
    for (write, user) in writes.iter().zip(users) {
        // The time is compared because revisions repeat after a Raft group has lost data.
        let is_candidate = (first..=last).contains(&write.at.revision.0)
            && (event.stage_timestamp.as_millisecond() - write.at.at_ms).abs() <= MAX_EVENT_DELAY_MS;
        if !is_candidate {
            continue;
        }
        // Other requests may have written between the ends of a range. Their own events take precedence.
        let is_end = [first, last].contains(&write.at.revision.0);
        let is_target = write.is_deletion
            && object.resource == write.resource
            && write.namespace.as_ref().is_none_or(|namespace| *namespace == object.namespace)
            && (object.name.is_empty() || object.name == write.name);
        if is_restore || is_end || (is_target && user.is_none()) {
            // The requester of a certificate can choose the name of another user.
            let name = &event.user.username;
            *user = Some(match event.annotations.get(ORIGIN_ANNOTATION) {
                Some(origin) if origin != name => format!("{name} (from {origin})"),
                _ => name.clone(),
            });
        }
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use store_mvcc::Revision;

    use super::*;

    #[test]
    fn only_the_request_that_wrote_a_revision_is_its_author() {
        const NOW: &str = "1970-01-01T00:00:01Z";
        for (revisions, resource, name, time, is_deletion, expected) in [
            ("7", "pods", "web", NOW, false, true),
            ("6", "pods", "web", NOW, false, false),
            ("7", "pods", "web", "1970-01-02T00:00:00Z", false, false),
            ("5-9", "pods", "", NOW, true, true),
            ("5-9", "pods", "", NOW, false, false),
            ("5-9", "secrets", "", NOW, true, false),
            ("5-9", "pods", "other", NOW, true, false),
            ("x", "pods", "web", NOW, true, false),
        ] {
            let write = AuditedWrite {
                at: TimedRevision { revision: Revision(7), at_ms: 0 },
                resource: "pods".to_owned(),
                namespace: Some("shop".to_owned()),
                name: "web".to_owned(),
                is_deletion,
            };
            let event = json!({
                "user": {"username": "ann"},
                "objectRef": {"resource": resource, "namespace": "shop", "name": name},
                "stageTimestamp": time,
                "annotations": {REVISION_ANNOTATION: revisions, ORIGIN_ANNOTATION: "eve"},
            });

            let mut users = [None];
            attribute(&event.to_string(), &[write], &mut users);
            assert_eq!(users[0].as_deref(), expected.then_some("ann (from eve)"), "{event}");
        }
    }

    #[test]
    fn a_restore_is_the_author_of_its_whole_range() {
        let write = |revision: u64| AuditedWrite {
            at: TimedRevision { revision: Revision(revision), at_ms: 0 },
            resource: "pods".to_owned(),
            namespace: None,
            name: "web".to_owned(),
            is_deletion: false,
        };
        let event = crate::audit::restores::event("request", "ann", 5..=9, Timestamp::UNIX_EPOCH);

        let mut users = [const { None }; 4];
        attribute(&event, &[4, 5, 7, 10].map(write), &mut users);
        assert_eq!(users.each_ref().map(Option::as_deref), [None, Some("ann"), Some("ann"), None]);
    }
}
