//! Deletes an automatic snapshot and the rest of its set before they expire, at a user's request.

use api_machinery::{Status, StatusReason};
use futures::future::BoxFuture;
use tenant_client::ListOptions;

use super::objects::CLAIMS;
use super::resources::fields_of;
use super::{mirrors, restored};
use crate::ledger::{LedgerEntry, LedgerResource, SnapshotReason};
use crate::parse::parse_each;
use crate::runner::CloudControllerHandle;
use crate::snapshot_sets::{is_snapshot_for, recorded_sets};

impl CloudControllerHandle {
    /// Starts deleting the scheduled or last snapshot `id`, and the other members of its set that are not retained.
    /// Returns false if the cluster has no snapshot with that ID.
    ///
    /// # Errors
    /// 409 if the snapshot is of another kind, or if a member is not ready or is in use. Also fails if the controllers
    /// are not running, or if the ledger cannot be written.
    pub fn delete_snapshot<'a>(&'a self, id: &'a str) -> BoxFuture<'a, Result<bool, Status>> {
        Box::pin(async move {
            let context = self.running_context().await;
            let context = context.ok_or_else(|| Status::internal("the cloud controllers are not running"))?;
            let conflict = |reason: &str| {
                Err(Status::failure(409, StatusReason::Conflict, format!("snapshot {id} {reason}")))
            };

            // A job that has read the entry could write it back.
            let lock = context.state.lock().volume_job_lock.clone();
            let _guard = lock.lock().await;
            let is_named = |entry: &&LedgerEntry| {
                entry.id() == Some(id) && matches!(entry.resource, LedgerResource::Snapshot { .. })
            };
            let entries: Vec<LedgerEntry> = context.state.lock().entries.values().cloned().collect();
            let Some(entry) = entries.iter().find(is_named) else { return Ok(false) };
            if entry.is_deleting() {
                return Ok(true);
            }

            let set = recorded_sets(&entries).into_iter().find(|set| set.members.contains(&entry));
            let Some(set) = set.filter(|set| set.reason() != SnapshotReason::Requested) else {
                return conflict(
                    "is not an automatic one; delete its VolumeSnapshot or VolumeSnapshotContent",
                );
            };
            if !set.is_ready() {
                return conflict("is still being taken; try again when it and its set are ready");
            }
            if set.reason() == SnapshotReason::Fork {
                return conflict("is deleted when its fork has the data");
            }

            let claims = context.api.list(&CLAIMS, ListOptions::default()).await?.items;
            let claims = parse_each(&claims, |claim| claim.to_document().ok()).await;
            let copies = context.desired().volume_copies.outgoing;
            for member in &set.members {
                let id = member.id().unwrap_or_default();
                if claims.iter().any(|claim| restored::waits_for_snapshot(claim, id))
                    || copies.iter().any(|copy| is_snapshot_for(member, copy))
                {
                    return conflict(
                        "or its set is being copied into a new volume; try again when that has its data",
                    );
                }
            }

            let members: Vec<LedgerEntry> = set.members.iter().copied().cloned().collect();
            if mirrors::has_waiting_claim(&context, &claims, &members).await? {
                return conflict(
                    "or its set is the data source of a pending claim; use or delete that claim first",
                );
            }

            // The first write makes the set unusable, so a failure leaves nothing that a restore would choose.
            for member in &set.members {
                if member.token != entry.token && fields_of(member).retain {
                    continue;
                }
                let deleting = member.as_deleting(context.now());
                context.put(deleting).await.map_err(|error| Status::internal(error.to_string()))?;
                context.state.lock().deleted_snapshots.push(member.token.clone());
                context.changes.send_replace(());
            }
            Ok(true)
        })
    }
}
