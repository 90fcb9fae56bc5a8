//! Shows scheduled and last snapshots as VolumeSnapshots in their claim's namespace, so that its users can recover data.
//!
//! Such a *mirror* decides nothing. A claim that names one gets its data by the ledger alone, even if the object is
//! missing or edited, and the other jobs ignore mirrors. They are recognized by the name of their content, because a
//! namespace's users can change a label.
//!
//! `access` decides which snapshots a namespace may use, `plan` computes the writes of the objects, and `sync` makes them.

mod access;
mod plan;
mod sync;

use std::collections::{BTreeMap, BTreeSet};

use api_machinery::Document;
use base_clock::Timestamp;
use cloud_interface::ClientToken;
use uuid::Uuid;

pub(super) use self::access::{has_waiting_claim, require_consent};
pub(super) use self::sync::run;
use super::objects::str_at;
use super::resources::fields_of;
use crate::ledger::{LedgerEntry, SetConsistency, SnapshotOrigin, SnapshotReason};
use crate::runner::CloudContext;
use crate::snapshot_sets::recorded_sets;

/// Begins the name of every mirror's VolumeSnapshotContent.
const CONTENT_PREFIX: &str = "disk.roadstead.dev-";

/// Leaves room for the time and the hash in a name of 253 characters.
const MAX_CLAIM_NAME_CHARS: usize = 220;

/// A snapshot that has a mirror while its namespace exists.
#[derive(Debug, Clone)]
struct Mirror {
    token: ClientToken,
    id: String,
    origin: SnapshotOrigin,
    created_at: Timestamp,
    size_bytes: u64,
    is_one_moment: bool,
    namespace: String,
    /// The name of the VolumeSnapshot, such as `data-20270109-151752-3fa1c2`.
    name: String,
    content_name: String,
}

impl Mirror {
    fn new(entry: &LedgerEntry, is_one_moment: bool) -> Option<Mirror> {
        let origin = entry.snapshot_origin()?;
        let (namespace, claim) = origin.claim.split_once('/')?;
        let claim: String = claim.chars().take(MAX_CLAIM_NAME_CHARS).collect();
        let time = entry.created_at.strftime("%Y%m%d-%H%M%S").to_string();
        let hash = Uuid::new_v5(&Uuid::NAMESPACE_OID, entry.token.as_str().as_bytes()).to_string();

        Some(Mirror {
            token: entry.token.clone(),
            id: entry.id()?.to_owned(),
            origin: origin.clone(),
            created_at: entry.created_at,
            size_bytes: fields_of(entry).size_bytes,
            is_one_moment,
            namespace: namespace.to_owned(),
            name: format!("{}-{time}-{}", claim.trim_end_matches('.'), &hash[..6]),
            content_name: format!("{CONTENT_PREFIX}{hash}"),
        })
    }
}

/// Returns true for the name of a mirror's VolumeSnapshotContent.
pub(super) fn is_mirror_content(name: &str) -> bool {
    name.starts_with(CONTENT_PREFIX)
}

/// Returns true if a VolumeSnapshot is a mirror. The status counts too, because the namespace's users cannot edit it.
pub(super) fn is_mirror(snapshot: &Document) -> bool {
    ["spec.source.volumeSnapshotContentName", "status.boundVolumeSnapshotContentName"]
        .iter()
        .any(|path| is_mirror_content(str_at(snapshot, path)))
}

fn namespace_of(origin: &SnapshotOrigin) -> &str {
    origin.claim.split_once('/').map_or("", |(namespace, _)| namespace)
}

/// Returns true for a ready scheduled or last snapshot.
fn is_mirrored(entry: &LedgerEntry) -> bool {
    !entry.is_deleting()
        && entry.snapshot_origin().is_some_and(|origin| {
            origin.is_ready
                && matches!(origin.reason, SnapshotReason::Scheduled | SnapshotReason::BeforeDeletion)
        })
}

/// Returns the mirrors of the ledger's snapshots, or only of those whose claim was in `namespace`.
fn recorded_mirrors(context: &CloudContext, namespace: Option<&str>) -> Vec<Mirror> {
    let is_selected = |entry: &&LedgerEntry| {
        is_mirrored(entry) && (namespace.is_none() || entry.snapshot_origin().map(namespace_of) == namespace)
    };
    let entries: Vec<LedgerEntry> =
        context.state.lock().entries.values().filter(is_selected).cloned().collect();
    mirrors_of(&entries)
}

/// Returns a mirror for each member of the usable sets among `entries`.
fn mirrors_of(entries: &[LedgerEntry]) -> Vec<Mirror> {
    // Release 0.2.0 recorded neither sets nor pods, so any two of a namespace's volumes may have had the same writer.
    let is_unrelated =
        |origin: &SnapshotOrigin| origin.reason == SnapshotReason::Scheduled && origin.set.is_none();
    let mut unrelated_claims: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for origin in
        entries.iter().filter_map(LedgerEntry::snapshot_origin).filter(|origin| is_unrelated(origin))
    {
        unrelated_claims.entry(namespace_of(origin)).or_default().insert(&origin.claim);
    }

    let mut mirrors = Vec::new();
    for set in recorded_sets(entries).into_iter().filter(|set| set.is_usable()) {
        let is_one_moment = match set.consistency() {
            Some(consistency) => consistency == SetConsistency::OneMoment,
            None => !set.origins().any(|origin| {
                is_unrelated(origin)
                    && unrelated_claims.get(namespace_of(origin)).is_some_and(|claims| claims.len() > 1)
            }),
        };
        let members = set.members.into_iter().filter(|member| is_mirrored(member));
        mirrors.extend(members.filter_map(|member| Mirror::new(member, is_one_moment)));
    }
    mirrors
}
