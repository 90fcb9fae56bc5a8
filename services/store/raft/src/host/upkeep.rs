//! Gets a host out of a full disk, and tells its operator of quota alarms.
//!
//! A full disk lets only deletes through, and they free nothing before a checkpoint has left out what they deleted
//! and the log behind it is purged. Room for checkpoints is scarce then, so one task hands it out: one group at a
//! time, those first that give back the most. [`gain`] decides.
//!
//! Not here: noticing that the disk is full, and the reserve (`store-log`).

use std::collections::{HashMap, HashSet};
use std::sync::Weak;
use std::time::Duration;

use base_ids::TenantId;
use store_mvcc::Alarms;
use tokio::time::Instant;

use super::Host;
use crate::checkpoint::Mode;
use crate::member::{Member, unavailable};
use crate::replica::Replica;
use crate::{WriteError, storage};

const ROUND: Duration = Duration::from_secs(1);
/// Before a group is compacted again although nothing about it has changed.
const RETRY: Duration = Duration::from_secs(5);
/// A leader purges nothing that it is just sending; it will by itself afterwards, and others are waiting.
const PURGE_PATIENCE: Duration = Duration::from_secs(2);
const PURGE_POLL: Duration = Duration::from_millis(10);
/// Less than this is not worth a checkpoint.
const WORTHWHILE_BYTES: u64 = 64 << 10;

/// What one group takes of the disk and what it needs, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Footprint {
    checkpoint: u64,
    log: u64,
    live: u64,
    /// What a checkpoint would have to write at most.
    unsaved: u64,
}

/// Bytes that compacting the group would give back, if it should be done.
fn gain(of: Footprint, reserve_bytes: u64) -> Option<u64> {
    // With a sixth to spare, some part is empty enough for `Mode::Compact`.
    let garbage = (of.checkpoint + of.log).saturating_sub(of.live + of.live / 6);
    // Moving live entries out of the log gains nothing but lets segments go; it must leave room for those who gain.
    let pins_segments = of.log >= WORTHWHILE_BYTES && of.unsaved < reserve_bytes / 2;
    (garbage >= WORTHWHILE_BYTES || pins_segments).then_some(garbage)
}

/// Runs as long as the host lives.
pub(super) async fn run(host: Weak<Host>) {
    let (mut tried, mut alarmed) = (HashMap::new(), HashSet::new());
    loop {
        tokio::time::sleep(ROUND).await;
        let Some(host) = host.upgrade() else { return };
        tell_alarms(&host, &mut alarmed);
        match host.log.accepting() {
            true => tried.clear(),
            false => make_room(&host, &mut tried).await,
        }
    }
}

async fn make_room(host: &Host, tried: &mut HashMap<TenantId, (Footprint, Instant)>) {
    let mut members = host.members();
    members.sort_by_cached_key(|member| std::cmp::Reverse(gain(footprint(&member.replica), 0)));
    let copy_bytes = u64::from(host.config.log.segment_bytes) / 4;
    for member in members {
        let (tenant, now) = (member.tenant(), footprint(&member.replica));
        let in_vain = tried.get(&tenant).is_some_and(|(then, at)| *then == now && at.elapsed() < RETRY);
        if in_vain || member.is_closed() || host.log.accepting() {
            continue;
        }
        let mode = match gain(now, host.log.reserve_bytes()) {
            Some(_) => Mode::Compact { copy_bytes },
            // Without the reserve: somebody else may have made room.
            None if member.replica.waits_for_room() => Mode::Incremental,
            None => continue,
        };
        tried.insert(tenant, (now, Instant::now()));
        let Some(applied) = member.replica.applied() else { continue };
        if let Err(error) = member.trim_log(applied.index, mode, PURGE_PATIENCE).await {
            tracing::warn!(%tenant, %error, "failed to reclaim disk space");
        }
    }
}

fn footprint(replica: &Replica) -> Footprint {
    Footprint {
        checkpoint: replica.saved_checkpoint().map_or(0, |saved| saved.bytes),
        log: replica.log.state(replica.group).ok().flatten().map_or(0, |state| state.bytes),
        live: replica.space.usage().bytes,
        unsaved: replica.unsaved_bytes(),
    }
}

fn tell_alarms(host: &Host, alarmed: &mut HashSet<TenantId>) {
    for member in host.members() {
        let (tenant, space) = (member.tenant(), member.space());
        if space.alarms() == Alarms::default() {
            if alarmed.remove(&tenant) {
                tracing::info!(%tenant, "quota alarm cleared");
            }
        } else if alarmed.insert(tenant) {
            tracing::warn!(%tenant, usage = ?space.usage(), quota = ?space.quota(), "quota alarm raised");
        }
    }
}

impl Member {
    /// Writes a checkpoint and purges the log up to `index`, which is applied, keeping nothing for replicas that
    /// lag. Both are durable when it returns.
    pub(super) async fn trim_log(
        &self,
        index: u64,
        mode: Mode,
        patience: Duration,
    ) -> Result<(), WriteError> {
        let failed = |error: &dyn std::error::Error| unavailable(error.to_string());
        let replica = self.replica.clone();
        storage::blocking(move || replica.save_as(mode)).await.map_err(|error| failed(&error))?;
        let (log, group) = (&self.replica.log, self.replica.group);
        let purged = || log.state(group).ok().flatten().and_then(|state| state.purged).map(|at| at.index);
        let trim = async {
            if let Some(saved) = self.replica.saved_checkpoint() {
                self.purge_alone(saved.applied).await?;
            }
            // Asked until it is done: openraft drops the one request while it builds an older snapshot, and cuts
            // the other short until it knows of this one.
            while purged() < Some(index) {
                let using = self.open().await?;
                let raft = &using.0.raft;
                raft.trigger().snapshot().await.map_err(|error| failed(&error))?;
                raft.trigger().purge_log(index).await.map_err(|error| failed(&error))?;
                tokio::time::sleep(PURGE_POLL).await;
            }
            log.commit(group, Vec::new()).await.map_err(|error| failed(&error))
        };
        tokio::time::timeout(patience, trim)
            .await
            .map_err(|_| unavailable("timed out purging the log".to_owned()))?
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scarce_room_goes_to_those_who_give_it_back() {
        // In MiB: checkpoint, log, live, unsaved, reserve.
        let rows = [
            ("nothing to give", [60, 0, 60, 0, 32], None),
            ("much was deleted", [90, 1, 60, 1, 32], Some(21)),
            ("even with the reserve gone", [90, 1, 60, 1, 0], Some(21)),
            ("live entries hold segments", [56, 4, 60, 4, 32], Some(0)),
            ("but get nothing of the last room", [56, 4, 60, 4, 0], None),
        ];
        for (row, sizes, expected) in rows {
            let [checkpoint, log, live, unsaved, reserve] = sizes.map(|mib: u64| mib << 20);
            let found = gain(Footprint { checkpoint, log, live, unsaved }, reserve);
            assert_eq!(found.map(|bytes| bytes >> 20), expected, "{row}");
        }
    }
}
