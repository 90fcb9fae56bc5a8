//! Handles the manager's queries for audit logs. None of them wakes a cluster.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use base_clock::Timestamp;
use base_ids::ClusterId;
use fleet_model::audit::{AuditLines, AuditPosition, ClusterAuditFilter, ReadAudit, SearchAudit};
use futures::future::BoxFuture;
use serde::Deserialize;
use serde::de::IgnoredAny;
use store_backup::{AUDIT_RETENTION_MS, AuditReader, BackupError, BackupStore};
use tonic::Status;

use super::FLUSH_TIMEOUT;
use crate::cluster::is_leader;
use crate::jobs::{Job, JobKind};
use crate::{BackupService, CellReplicas};

/// A search returns its position after this time, which leaves room within the manager's timeout.
const SEARCH_TIME: Duration = Duration::from_secs(3);
/// A response ends after this many bytes of events. With one more event and escaping, it stays below 4 MB.
const MAX_RESPONSE_BYTES: usize = 768 << 10;
/// More gaps than this in one response would tell the reader nothing new.
const MAX_GAPS: usize = 20;

/// Stores the cluster's queued events, and returns a number that changes with every append.
pub fn flush<'a>(
    backups: &'a Arc<BackupService>,
    cell: &'a dyn CellReplicas,
    id: ClusterId,
) -> BoxFuture<'a, Result<u64, Status>> {
    Box::pin(async move { Ok(flush_queue(backups, cell, id).await.version) })
}

/// Stores the cluster's queued events. Returns true if some that are older than this call are still not stored.
pub fn has_unstored<'a>(
    backups: &'a Arc<BackupService>,
    cell: &'a dyn CellReplicas,
    id: ClusterId,
) -> BoxFuture<'a, bool> {
    Box::pin(async move { flush_queue(backups, cell, id).await.has_unstored })
}

#[derive(Default)]
struct FlushOutcome {
    version: u64,
    has_unstored: bool,
}

async fn flush_queue(backups: &Arc<BackupService>, cell: &dyn CellReplicas, id: ClusterId) -> FlushOutcome {
    let Some(queue) = backups.audit.existing_queue(id) else { return FlushOutcome::default() };

    // The log of a new cluster needs the key of its first backup.
    let without_backup = cell
        .cluster(id)
        .filter(|hosted| is_leader(hosted.as_ref()) && hosted.backup().schedule.lock().flushed_to.is_none());
    let backups = backups.clone();
    let flushed = queue.clone();
    let flush = async move {
        if let Some(hosted) = without_backup.filter(|_| backups.is_enabled()) {
            backups.flush(&*hosted).await?;
        }
        backups.flush_audit(id, &flushed).await
    };

    // A queue that is failing or slow is left to the regular flush, which retries and logs the failure.
    let (is_empty, is_failing) = {
        let state = queue.state.lock();
        (state.is_empty(), state.is_failing)
    };
    let mut is_stored = is_empty;
    if !is_empty && !is_failing {
        // The flush continues after the timeout, because canceling an append could store its events twice.
        is_stored = matches!(tokio::time::timeout(FLUSH_TIMEOUT, tokio::spawn(flush)).await, Ok(Ok(Ok(_))));
    }

    let state = queue.state.lock();
    FlushOutcome { version: state.version, has_unstored: !is_stored && !state.is_empty() }
}

pub fn search(
    backups: &BackupService,
    id: ClusterId,
    query: SearchAudit,
) -> BoxFuture<'_, Result<AuditLines, Status>> {
    Box::pin(async move {
        let oldest_ms = backups.clock.now().as_millisecond() - AUDIT_RETENTION_MS;
        with_reader(backups, id, move |reader| search_log(reader, &query, oldest_ms)).await
    })
}

pub fn read(
    backups: &BackupService,
    id: ClusterId,
    query: ReadAudit,
) -> BoxFuture<'_, Result<AuditLines, Status>> {
    Box::pin(async move { with_reader(backups, id, move |reader| read_log(reader, query.from)).await })
}

async fn with_reader(
    backups: &BackupService,
    id: ClusterId,
    work: impl FnOnce(&AuditReader<'_>) -> Result<AuditLines, BackupError> + Send + 'static,
) -> Result<AuditLines, Status> {
    let cache = backups.audit.existing_queue(id).map(|queue| queue.cache.clone()).unwrap_or_default();
    let now_ms = backups.clock.now().as_millisecond();
    let read = move |store: &BackupStore| match store.read_audit(id, &cache, now_ms)? {
        Some(reader) => work(&reader),
        None => Ok(AuditLines::default()),
    };
    Ok(backups.run_job(&Job { cluster: id, kind: JobKind::AuditRead }, read).await?)
}

/// The parts of an event that a search compares.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct EventSummary<'a> {
    #[serde(borrow)]
    verb: Cow<'a, str>,
    user: UserSummary,
    impersonated_user: Option<UserSummary>,
    object_ref: ObjectSummary,
    stage_timestamp: Timestamp,
    annotations: AnnotationSummary,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct UserSummary {
    username: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ObjectSummary {
    resource: String,
    subresource: String,
    namespace: String,
    name: String,
}

#[derive(Default, Deserialize)]
struct AnnotationSummary {
    #[serde(rename = "audit.roadstead.dev/gap")]
    gap: Option<String>,
    #[serde(rename = "audit.roadstead.dev/origin")]
    origin: Option<String>,
    #[serde(rename = "audit.roadstead.dev/deleted")]
    deleted: Option<String>,
    #[serde(rename = "audit.roadstead.dev/revision")]
    revision: Option<IgnoredAny>,
}

impl EventSummary<'_> {
    /// Returns `None` if the event has written objects whose names it does not record, and only those would decide.
    fn matches(&self, filter: &ClusterAuditFilter) -> Option<bool> {
        match &filter.name {
            _ if !self.matches_other_than_name(filter) => Some(false),
            None => Some(true),
            Some(name) => self.has_object(name),
        }
    }

    fn has_object(&self, name: &str) -> Option<bool> {
        if let Some(deleted) = &self.annotations.deleted {
            return Some(
                serde_json::from_str::<Vec<String>>(deleted).ok()?.iter().any(|other| other == name),
            );
        }
        let is_unnamed = self.object_ref.name.is_empty()
            && self.annotations.revision.is_some()
            && matches!(&*self.verb, "create" | "deletecollection");
        (!is_unnamed).then(|| self.object_ref.name == name)
    }

    fn matches_other_than_name(&self, filter: &ClusterAuditFilter) -> bool {
        let is = |expected: &Option<String>, actual: &str| {
            expected.as_ref().is_none_or(|expected| expected == actual)
        };
        let object = &self.object_ref;
        let is_resource = |name: &String| {
            *name == object.resource
                || name.split_once('/') == Some((object.resource.as_str(), object.subresource.as_str()))
        };
        let origins = self.annotations.origin.iter().flat_map(|origins| origins.split(", "));
        let users = std::iter::once(&self.user).chain(&self.impersonated_user);
        users.map(|user| user.username.as_str()).chain(origins).any(|name| is(&filter.user, name))
            && is(&filter.verb, &self.verb)
            && is(&filter.namespace, &object.namespace)
            && filter.resource.as_ref().is_none_or(is_resource)
            && filter.until.is_none_or(|until| self.stage_timestamp <= until)
    }
}

fn search_log(
    reader: &AuditReader<'_>,
    query: &SearchAudit,
    oldest_ms: i64,
) -> Result<AuditLines, BackupError> {
    let (started, (oldest, newest)) = (Instant::now(), reader.bounds());
    let since_ms = query.filter.since.map_or(oldest_ms, |since| since.as_millisecond().max(oldest_ms));
    let before = query.before.unwrap_or(AuditPosition { segment: newest, line: usize::MAX });
    let mut found = AuditLines::default();
    let mut bytes = 0;
    let mut has_unnamed = false;

    let (losses, evicted_until_ms) = reader.evicted();
    if query.before.is_none() && evicted_until_ms >= since_ms {
        let time = Timestamp::from_millisecond(evicted_until_ms).unwrap_or_default();
        found
            .gaps
            .push(format!("events up to {time} were deleted to keep the log within its quota: {losses}"));
    }

    for number in (oldest..=before.segment.min(newest)).rev() {
        if number < before.segment && (started.elapsed() > SEARCH_TIME || found.gaps.len() >= MAX_GAPS) {
            return Ok(AuditLines {
                next: Some(AuditPosition { segment: number, line: usize::MAX }),
                ..found
            });
        }

        let Some(segment) = reader.segment(number)? else {
            found.gaps.push(format!("segment {number} was deleted from the object store or altered there"));
            continue;
        };
        if segment.last_ms < since_ms {
            return Ok(found);
        }

        let end = if number == before.segment { before.line } else { usize::MAX };
        let lines: Vec<&str> = segment.lines.lines().take(end).collect();
        for (index, line) in lines.into_iter().enumerate().rev() {
            base_fair_cpu::pace();
            let Ok(event) = serde_json::from_str::<EventSummary<'_>>(line) else { continue };
            if event.stage_timestamp.as_millisecond() < since_ms {
                continue;
            }

            if let Some(reason) = &event.annotations.gap {
                if found.gaps.len() < MAX_GAPS {
                    found.gaps.push(format!("{}: {reason}", event.stage_timestamp));
                }
                continue;
            }

            let is_match = event.matches(&query.filter);
            if is_match.is_none() && !std::mem::replace(&mut has_unnamed, true) {
                found.gaps.push(format!(
                    "{}: a {} of {} does not record the names of its objects, and earlier ones may not either; \
                     search without a name to see them",
                    event.stage_timestamp, event.verb, event.object_ref.resource
                ));
            }
            if is_match == Some(true) {
                if found.lines.len() >= query.limit || bytes >= MAX_RESPONSE_BYTES {
                    return Ok(AuditLines {
                        next: Some(AuditPosition { segment: number, line: index + 1 }),
                        ..found
                    });
                }
                bytes += line.len();
                found.lines.push(line.to_owned());
            }
        }
    }

    Ok(found)
}

/// Returns the next lines of one segment. `next` is `None` if `from` is the end of the log.
fn read_log(reader: &AuditReader<'_>, from: AuditPosition) -> Result<AuditLines, BackupError> {
    let (oldest, newest) = reader.bounds();
    let skip_to =
        |segment| AuditLines { next: Some(AuditPosition { segment, line: 0 }), ..AuditLines::default() };

    // A position after the end is from a log in an earlier backup store.
    if !(oldest..=newest).contains(&from.segment) {
        return Ok(skip_to(oldest));
    }

    let segment = reader.segment(from.segment)?;
    let (text, next_segment) = segment
        .map_or((String::new(), from.segment.saturating_add(1)), |segment| (segment.lines, segment.next));
    let mut lines = Vec::new();
    let mut bytes = 0;
    let mut next = from;
    for line in text.lines().skip(from.line) {
        if bytes >= MAX_RESPONSE_BYTES {
            break;
        }
        bytes += line.len();
        next.line += 1;
        if !line.is_empty() {
            lines.push(line.to_owned());
        }
    }

    if !lines.is_empty() {
        Ok(AuditLines { lines, gaps: Vec::new(), next: Some(next) })
    } else if from.segment < newest {
        Ok(skip_to(next_segment.min(newest)))
    } else if from.line > text.lines().count() {
        Ok(skip_to(newest))
    } else {
        Ok(AuditLines::default())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_search_by_name_finds_a_deleted_collection_or_says_that_it_cannot_tell() {
        let written = json!({"audit.roadstead.dev/revision": "7"});
        let deleted =
            |names: &str| json!({"audit.roadstead.dev/revision": "7", "audit.roadstead.dev/deleted": names});
        let filter = ClusterAuditFilter { name: Some("web".to_owned()), ..ClusterAuditFilter::default() };
        for (verb, name, annotations, expected) in [
            ("create", "web", written.clone(), Some(true)),
            ("create", "db", written.clone(), Some(false)),
            ("create", "", written.clone(), None),
            ("create", "", json!({}), Some(false)),
            ("deletecollection", "", deleted(r#"["db","web"]"#), Some(true)),
            ("deletecollection", "", deleted(r#"["web-1"]"#), Some(false)),
            ("deletecollection", "", written, None),
        ] {
            let line =
                json!({"verb": verb, "objectRef": {"name": name}, "annotations": annotations}).to_string();
            assert_eq!(
                serde_json::from_str::<EventSummary<'_>>(&line).unwrap().matches(&filter),
                expected,
                "{line}"
            );
        }
    }
}
