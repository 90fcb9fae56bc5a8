//! The loop that writes the mirrors. It runs beside the driver's jobs, so that a slow webhook delays none of them.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use api_machinery::{Document, Gvr, Status};
use futures::StreamExt;
use futures::stream::BoxStream;
use tenant_client::{CreateOptions, DeleteOptions, PatchRequest, WatchEvent, WatchUpdate, list_and_watch};
use tokio::time::Instant;

use super::plan::{Change, MirrorWrite, ObservedObjects, plan};
use super::{access, is_mirrored, recorded_mirrors};
use crate::runner::CloudContext;
use crate::volumes::BACKOFF;
use crate::volumes::objects::{CONTENTS, NAMESPACES, SNAPSHOTS, read_documents};

const QUOTAS: Gvr = Gvr::core("resourcequotas");

/// Time from a change to the next plan. Each plan reads all objects, so one serves a burst of changes.
const PLAN_DELAY: Duration = Duration::from_millis(500);

/// Longest time between two plans. The fleet's policy, quotas and claims are not watched.
const RESYNC_INTERVAL: Duration = Duration::from_secs(60);

/// The backoff of a namespace whose plans keep having writes, because a webhook refuses or undoes them.
struct NamespaceBackoff {
    attempts: u32,
    next_attempt: Instant,
}

/// Keeps the mirrors up to date. Never returns.
pub(in crate::volumes) async fn run(context: &CloudContext) {
    let mut changes = context.changes.subscribe();
    let mut backoffs = BTreeMap::new();
    let mut updates: Option<BoxStream<'static, WatchUpdate>> = None;
    loop {
        let planned = ledger_digest(context);
        let mut due = Instant::now() + RESYNC_INTERVAL;
        if (context.fleet_policy)().mirrors_snapshots {
            match sync(context, &mut backoffs).await {
                Ok(()) => due = backoffs.values().map(|backoff| backoff.next_attempt).fold(due, Instant::min),
                Err(status) => {
                    tracing::debug!(cluster = %context.cluster, reason = %status.message, "failed to read the mirrors of snapshots; will retry");
                }
            }

            // A cluster without automatic snapshots does not pay for the watches.
            updates = planned.map(|_| updates.take().unwrap_or_else(|| watch_objects(context)));
        }

        loop {
            base_fair_cpu::yield_if_overdue().await;
            let next_update = async {
                match &mut updates {
                    Some(updates) => updates.next().await,
                    None => None,
                }
            };
            let needs_plan = tokio::select! {
                biased;
                () = tokio::time::sleep_until(due) => break,
                Some(update) = next_update => !matches!(update, WatchUpdate::Event(WatchEvent::Bookmark(_))),
                Ok(()) = changes.changed() => ledger_digest(context) != planned,
            };
            if needs_plan {
                due = due.min(Instant::now() + PLAN_DELAY);
            }
        }
    }
}

/// Returns a digest of the snapshots that can have mirrors, or `None` if there are none.
fn ledger_digest(context: &CloudContext) -> Option<u64> {
    let state = context.state.lock();
    let mut hasher: Option<DefaultHasher> = None;
    for entry in state.entries.values().filter(|entry| is_mirrored(entry)) {
        entry.token.hash(hasher.get_or_insert_with(DefaultHasher::new));
    }
    hasher.map(|hasher| hasher.finish())
}

fn watch_objects(context: &CloudContext) -> BoxStream<'static, WatchUpdate> {
    let [namespaces, snapshots, contents] =
        [NAMESPACES, SNAPSHOTS, CONTENTS].map(|resource| list_and_watch(context.api.clone(), resource));
    futures::stream::select(namespaces, futures::stream::select(snapshots, contents)).boxed()
}

/// Plans, and makes the writes of the namespaces that are not in backoff.
async fn sync(
    context: &CloudContext,
    backoffs: &mut BTreeMap<String, NamespaceBackoff>,
) -> Result<(), Status> {
    let mirrors = access::visible(context, recorded_mirrors(context, None)).await?;
    let observed = ObservedObjects {
        quotas: if mirrors.is_empty() { Vec::new() } else { read_documents(context, &QUOTAS).await? },
        snapshots: read_documents(context, &SNAPSHOTS).await?,
        contents: read_documents(context, &CONTENTS).await?,
    };
    let writes = plan(mirrors, &observed);
    drop(observed);

    backoffs.retain(|namespace, _| writes.contains_key(namespace));
    for (namespace, writes) in writes {
        let backoff = backoffs.get(&namespace);
        if backoff.is_some_and(|backoff| Instant::now() < backoff.next_attempt) {
            continue;
        }
        let attempts = backoff.map_or(0, |backoff| backoff.attempts).saturating_add(1);

        // With 404 and 409, the object has changed since it was read.
        if let Err(status) = write_all(context, writes).await
            && !matches!(status.code, 404 | 409)
        {
            let message = format!(
                "failed to show the automatic snapshots of namespace {namespace} as VolumeSnapshots: {}",
                status.message
            );
            context.api.log_error("controller", &message);
        }
        let next_attempt = Instant::now() + BACKOFF.after(attempts).max(PLAN_DELAY);
        backoffs.insert(namespace, NamespaceBackoff { attempts, next_attempt });
    }
    Ok(())
}

async fn write_all(context: &CloudContext, writes: Vec<MirrorWrite>) -> Result<(), Status> {
    let api = &context.api;
    for MirrorWrite { resource, namespace, name, change } in writes {
        base_fair_cpu::yield_if_overdue().await;
        match change {
            Change::Create(object) => {
                let object = Document::from_value(object).unwrap_or_default();
                api.create(&resource, object, CreateOptions { namespace, subresource: None }).await?;
            }
            Change::Patch { subresource, patch } => {
                api.patch(&resource, subresource, namespace.as_deref(), &name, PatchRequest::Merge(patch))
                    .await?;
            }
            Change::Delete { resource_version } => {
                let options =
                    DeleteOptions { resource_version: Some(resource_version), ..DeleteOptions::default() };
                api.delete(&resource, namespace.as_deref(), &name, options).await?;
            }
        }
    }
    Ok(())
}
