//! Handles the manager's queries for audit logs. None of them wakes a cluster.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use base_clock::Timestamp;
use base_ids::ClusterId;
use fleet_model::audit::{AuditLines, AuditPosition, ClusterAuditFilter, ReadAudit, SearchAudit};
use futures::future::BoxFuture;
use serde::Deserialize;
use store_backup::{AUDIT_RETENTION_MS, AuditReader, BackupError, BackupStore};
use tonic::Status;

use super::FLUSH_TIMEOUT;
use crate::jobs::{Job, JobKind};
use crate::{BackupService, CellReplicas, is_leader};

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
    Box::pin(async move {
        let Some(queue) = backups.audit.existing_queue(id) else { return Ok(0) };

        // The log of a new cluster needs the key of its first backup.
        let without_backup = cell.cluster(id).filter(|hosted| {
            is_leader(hosted.as_ref()) && hosted.backup().schedule.lock().flushed_to.is_none()
        });
        let backups = backups.clone();
        let flushed = queue.clone();
        let flush = async move {
            if let Some(hosted) = without_backup.filter(|_| backups.is_enabled()) {
                backups.flush(&*hosted).await?;
            }
            backups.flush_audit(id, &flushed).await
        };

        // A queue that is failing or slow is left to the regular flush, which retries and logs the failure.
        let is_pending = {
            let state = queue.state.lock();
            !state.is_empty() && !state.is_failing
        };
        if is_pending {
            // The flush continues after the timeout, because canceling an append could store its events twice.
            let _ = tokio::time::timeout(FLUSH_TIMEOUT, tokio::spawn(flush)).await;
        }

        Ok(queue.state.lock().version)
    })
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
}

impl EventSummary<'_> {
    fn matches(&self, filter: &ClusterAuditFilter) -> bool {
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
            && is(&filter.name, &object.name)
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
            } else if event.matches(&query.filter) {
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
