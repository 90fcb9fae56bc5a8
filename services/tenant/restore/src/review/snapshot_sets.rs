//! Chooses snapshots so that the claims of one pod get data from one moment. Start at [`SnapshotChooser`].
//!
//! A snapshot is earlier than a state if that state's ledger has its ID, so no clock relates the two.
//!
//! Not here: which claims belong together (`claim_groups`), and the changes to them (`snapshots`).

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap, HashSet};

use api_machinery::json::text;
use base_fair_cpu::pace;
use jiff::Timestamp;
use serde_json::Value;
use store_mvcc::{EntryMap, Revision};

use super::claim_groups::claim_groups;
use super::ledger::{BEFORE_DELETION, CreatedEntry, FOR_FORK, created_entries, snapshot_origin};

/// Maximum number of claims in an error, which travels in a gRPC header.
const MAX_NAMED_CLAIMS: usize = 5;

/// A claim that gets a new volume with the data of an earlier one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlannedVolume {
    /// `namespace/name`
    pub claim: String,
    /// The ID of the earlier volume.
    pub volume_id: String,
    pub provider: String,
    pub zone: String,
    pub size_bytes: u64,
    pub is_block: bool,
    /// `None` if there is no suitable snapshot. The plan of a fork leaves the choice to
    /// [`choose_earlier_snapshots`](crate::choose_earlier_snapshots).
    pub snapshot: Option<PlannedSnapshot>,
}

/// A snapshot that is ready, and the time of its data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlannedSnapshot {
    pub id: String,
    pub taken_at: Timestamp,
    /// True if the data is from one moment with the other volumes of the claim's pods.
    pub is_consistent: bool,
    /// False if newer snapshots were passed over, because they are not from one moment.
    pub is_latest: bool,
}

/// The reason why a restore or a fork with volumes must be refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SnapshotError {
    #[error("these claims have no snapshot from before that point: {}; {other}; or leave the volumes out", list(.claims))]
    Missing { claims: Vec<String>, other: OtherPoint },
    #[error(
        "these claims have no snapshots from one moment with the other volumes of their pods: {}; {other}; or accept data \
         that may be corrupt with --allow-inconsistent-volumes",
        list(.claims)
    )]
    NotFromOneMoment { claims: Vec<String>, other: OtherPoint },
    #[error("the last snapshots of these claims are not ready yet: {}; try again once their volumes are deleted", list(.claims))]
    LastSnapshotPending { claims: Vec<String> },
}

/// The point that would work in place of a refused one. The greater of two also covers the other's claims, or says that
/// nothing does.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum OtherPoint {
    From(Revision),
    /// Has the revision that deleted one of the claims. A plan leaves it to a caller that can read the history.
    BeforeDeletion(Option<Revision>),
    NotYet,
}

impl std::fmt::Display for OtherPoint {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            OtherPoint::From(revision) => write!(f, "choose revision {} or a later point", revision.0),
            OtherPoint::BeforeDeletion(Some(revision)) => {
                write!(f, "for their last snapshots, choose before:{}", revision.0)
            }
            OtherPoint::BeforeDeletion(None) => f.write_str(
                "for their last snapshots, choose before:REVISION with the revision of their deletion, which `roadstead \
                 history list` shows",
            ),
            OtherPoint::NotYet => f.write_str("no later point has such snapshots either"),
        }
    }
}

fn list(claims: &[String]) -> String {
    let named = claims[..claims.len().min(MAX_NAMED_CLAIMS)].join(", ");
    match claims.len().saturating_sub(MAX_NAMED_CLAIMS) {
        0 => named,
        rest => format!("{named} and {rest} more"),
    }
}

/// The relation of a snapshot to those of other volumes.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Moment {
    /// A member of the set with this ID, which is from one moment.
    Set(String),
    /// A member of a set that is not.
    SeparateSet,
    /// A last snapshot. Its volume had no writer, but the pod's other volumes may have had one.
    Last,
    /// A requested snapshot, or a scheduled one of release 0.2.0.
    Unrelated,
}

/// A snapshot from which a volume can be created.
struct Snapshot {
    /// Its `snapshot` is `None`.
    volume: PlannedVolume,
    id: String,
    taken_at: Timestamp,
    /// The volume of a last snapshot has had no writer from this time on.
    idle_since: Timestamp,
    moment: Moment,
    /// True if the past state had the snapshot, and all others of its set.
    is_earlier: bool,
    recorded_at: Revision,
}

impl Snapshot {
    fn new(entry: &CreatedEntry, moment: Moment, is_earlier: bool) -> Snapshot {
        let origin = snapshot_origin(&entry.body);
        let volume = PlannedVolume {
            claim: text(&origin["claim"]).to_owned(),
            volume_id: text(&origin["volumeId"]).to_owned(),
            provider: text(&entry.body["provider"]).to_owned(),
            zone: text(&origin["zone"]).to_owned(),
            size_bytes: entry.body["resource"]["snapshot"]["sizeBytes"].as_u64().unwrap_or_default(),
            is_block: origin["isBlock"] == true,
            snapshot: None,
        };
        let taken_at = text(&entry.body["createdAt"]).parse().unwrap_or_default();
        let idle_since = idle_since(origin).unwrap_or(taken_at);
        Snapshot {
            volume,
            id: entry.id.clone(),
            taken_at,
            idle_since,
            moment,
            is_earlier,
            recorded_at: entry.modified,
        }
    }

    fn planned(&self, is_consistent: bool, is_latest: bool) -> PlannedVolume {
        let snapshot =
            PlannedSnapshot { id: self.id.clone(), taken_at: self.taken_at, is_consistent, is_latest };
        PlannedVolume { snapshot: Some(snapshot), ..self.volume.clone() }
    }
}

/// Reads the ledger's record of a volume, or the origin of a snapshot.
fn idle_since(record: &Value) -> Option<Timestamp> {
    text(&record["idleSince"]).parse().ok()
}

/// The outcome of [`SnapshotChooser::choose_for_point`], apart from the snapshots.
#[derive(Default)]
pub(super) struct PointChoice {
    /// The claims whose volume is still waiting for its last snapshot. The volume itself has the data.
    pub undeleted: Vec<String>,
    pub refusal: Option<SnapshotError>,
}

/// The snapshots that a cluster has, and the groups of its past claims.
pub(super) struct SnapshotChooser {
    /// Newest first, by the name of their claim and the ID of their volume.
    snapshots: HashMap<(String, String), Vec<Snapshot>>,
    /// The IDs of all resources that exist, each with the time since which it is a volume without a writer.
    existing: HashMap<String, Option<Timestamp>>,
    groups: Vec<Vec<String>>,
    allows_inconsistent: bool,
}

impl SnapshotChooser {
    pub(super) fn new(current: &EntryMap, past: &EntryMap, allows_inconsistent: bool) -> SnapshotChooser {
        let earlier: HashSet<String> = created_entries(past).map(|entry| entry.id).collect();
        let mut existing = HashMap::new();
        let mut usable = Vec::new();
        let mut sets: HashMap<String, Vec<CreatedEntry>> = HashMap::new();
        for entry in created_entries(current) {
            existing.insert(entry.id.clone(), idle_since(&entry.body["resource"]["volume"]));
            let origin = snapshot_origin(&entry.body);
            // A snapshot for a fork is deleted within moments, so no user can rely on it.
            if origin["isReady"] != true || origin["reason"] == FOR_FORK {
                continue;
            }

            let is_earlier = earlier.contains(&entry.id);
            if origin["reason"] == BEFORE_DELETION {
                usable.push(Snapshot::new(&entry, Moment::Last, is_earlier));
            } else if let Some(id) = origin["set"]["id"].as_str().map(str::to_owned) {
                sets.entry(id).or_default().push(entry);
            } else {
                usable.push(Snapshot::new(&entry, Moment::Unrelated, is_earlier));
            }
        }

        for (id, members) in sets {
            let records = || members.iter().map(|member| &snapshot_origin(&member.body)["set"]);
            if records().any(|set| set["size"] != members.len() || set["consistency"] == "pending") {
                continue;
            }

            let is_consistent = records().all(|set| set["consistency"] == "oneMoment");
            let moment = if is_consistent { Moment::Set(id) } else { Moment::SeparateSet };
            let is_earlier = members.iter().all(|member| earlier.contains(&member.id));
            usable.extend(members.iter().map(|member| Snapshot::new(member, moment.clone(), is_earlier)));
        }

        // The ID decides between equal times, so that every plan makes the same choice.
        usable.sort_by_cached_key(|snapshot| Reverse((snapshot.taken_at, snapshot.id.clone())));
        let mut snapshots: HashMap<(String, String), Vec<Snapshot>> = HashMap::new();
        for snapshot in usable {
            let key = (snapshot.volume.claim.clone(), snapshot.volume.volume_id.clone());
            snapshots.entry(key).or_default().push(snapshot);
        }
        SnapshotChooser { snapshots, existing, groups: claim_groups(past), allows_inconsistent }
    }

    /// Gives `volumes` the snapshots for the past state: the latest before it, or the last ones of those in `deleted`.
    /// `unchanged` has the IDs of the volumes that keep their present contents unless they are in `volumes`, by claim.
    pub(super) fn choose_for_point(
        &self,
        volumes: &mut [PlannedVolume],
        deleted: &BTreeSet<String>,
        unchanged: &HashMap<String, String>,
    ) -> PointChoice {
        let positions: HashMap<String, usize> =
            volumes.iter().enumerate().map(|(position, volume)| (volume.claim.clone(), position)).collect();
        let mut undeleted = Vec::new();
        let mut missing = Vec::new();
        let mut inconsistent = Vec::new();
        let mut other = OtherPoint::From(Revision(0));

        for group in &self.groups {
            pace();
            let members: Vec<PlannedVolume> =
                group.iter().filter_map(|claim| Some(volumes[*positions.get(claim)?].clone())).collect();
            let lists: Vec<&[Snapshot]> =
                members.iter().map(|volume| self.snapshots_of(&volume.claim, &volume.volume_id)).collect();
            let others = group.iter().filter(|claim| !positions.contains_key(*claim));
            let kept_until = self.written_until(others.filter_map(|claim| unchanged.get(claim)));

            let is_recoverable = |(volume, list): (&PlannedVolume, &&[Snapshot])| {
                deleted.contains(&volume.volume_id)
                    && (next_last(list).is_some() || self.existing.contains_key(&volume.volume_id))
            };
            let is_deleted = members.iter().zip(&lists).all(is_recoverable);

            // A volume that has no last snapshot yet would come back with its present contents.
            let lasts: Vec<&Snapshot> = lists.iter().filter_map(|list| next_last(list)).collect();
            let waiting = members.iter().zip(&lists).filter(|(_, list)| next_last(list).is_none());
            let waiting_until = self.written_until(waiting.map(|(volume, _)| &volume.volume_id));
            let are_lasts_consistent = is_one_moment(&lasts, kept_until.max(waiting_until));
            let are_lasts_allowed = are_lasts_consistent || self.allows_inconsistent;
            if is_deleted && are_lasts_allowed {
                for (volume, list) in members.iter().zip(&lists) {
                    match next_last(list) {
                        Some(last) => {
                            volumes[positions[&volume.claim]] = last.planned(are_lasts_consistent, true)
                        }
                        None => undeleted.push(volume.claim.clone()),
                    }
                }
                continue;
            }

            match self.choose(filtered(&lists, |snapshot| snapshot.is_earlier), kept_until) {
                Some(chosen) if chosen.iter().all(|volume| self.is_allowed(volume)) => {
                    for mut volume in chosen {
                        if is_deleted && let Some(snapshot) = &mut volume.snapshot {
                            snapshot.is_latest = false;
                        }
                        let position = positions[&volume.claim];
                        volumes[position] = volume;
                    }
                    continue;
                }
                Some(chosen) => inconsistent.extend(chosen.into_iter().map(|volume| volume.claim)),
                None if is_deleted => inconsistent.extend(members.iter().map(|volume| volume.claim.clone())),
                None => {
                    let bare = members
                        .iter()
                        .zip(&lists)
                        .filter(|(_, list)| !list.iter().any(|item| item.is_earlier));
                    missing.extend(bare.map(|(volume, _)| volume.claim.clone()));
                }
            }
            let has_lasts = are_lasts_allowed && lasts.len() == lists.len();
            let fallback = if has_lasts { OtherPoint::BeforeDeletion(None) } else { OtherPoint::NotYet };
            other = other.max(self.first_usable_point(&lists, kept_until).map_or(fallback, OtherPoint::From));
        }

        let refusal = if !missing.is_empty() {
            Some(SnapshotError::Missing { claims: missing, other })
        } else {
            (!inconsistent.is_empty())
                .then_some(SnapshotError::NotFromOneMoment { claims: inconsistent, other })
        };
        PointChoice { undeleted, refusal }
    }

    /// Returns the latest data of the volumes that are `gone`. Both maps have the volumes' IDs, by claim.
    /// The caller checks [`Self::is_allowed`].
    pub(super) fn choose_latest(
        &self,
        gone: &HashMap<String, String>,
        unchanged: &HashMap<String, String>,
    ) -> HashMap<String, PlannedVolume> {
        let mut chosen = HashMap::new();
        for group in &self.groups {
            pace();
            // A claim without any snapshot is lost, and keeps its pods from starting.
            let lists = group.iter().filter_map(|claim| Some(self.snapshots_of(claim, gone.get(claim)?)));
            let lists: Vec<Vec<&Snapshot>> =
                lists.filter(|list| !list.is_empty()).map(|list| list.iter().collect()).collect();

            let kept_until = self.written_until(group.iter().filter_map(|claim| unchanged.get(claim)));
            let volumes = self.choose(lists, kept_until);
            chosen.extend(volumes.into_iter().flatten().map(|volume| (volume.claim.clone(), volume)));
        }
        chosen
    }

    /// Returns false if the volume's snapshot needs a consent that the user has not given.
    pub(super) fn is_allowed(&self, volume: &PlannedVolume) -> bool {
        self.allows_inconsistent || volume.snapshot.as_ref().is_some_and(|snapshot| snapshot.is_consistent)
    }

    /// Returns the time until which the volumes `ids` may have had a writer, or `None` without any volume.
    fn written_until<'a>(&self, ids: impl Iterator<Item = &'a String>) -> Option<Timestamp> {
        ids.map(|id| self.existing.get(id).copied().flatten().unwrap_or(Timestamp::MAX)).max()
    }

    fn snapshots_of(&self, claim: &str, volume_id: &str) -> &[Snapshot] {
        self.snapshots.get(&(claim.to_owned(), volume_id.to_owned())).map_or(&[], Vec::as_slice)
    }

    /// Takes one snapshot from each list: the latest that are from one moment. If there are none, or if the user allows
    /// any, it takes the latest. Returns `None` if a list is empty.
    fn choose(
        &self,
        lists: Vec<Vec<&Snapshot>>,
        kept_until: Option<Timestamp>,
    ) -> Option<Vec<PlannedVolume>> {
        let mut cuts = cuts(lists);
        let latest = cuts.next()?;
        let is_consistent = is_one_moment(&latest, kept_until);

        if !is_consistent
            && !self.allows_inconsistent
            && let Some(older) = cuts.find(|cut| is_one_moment(cut, kept_until))
        {
            return Some(older.iter().map(|snapshot| snapshot.planned(true, false)).collect());
        }
        Some(latest.iter().map(|snapshot| snapshot.planned(is_consistent, true)).collect())
    }

    /// Returns the first point at which a group has snapshots that it may use, apart from last ones.
    fn first_usable_point(&self, lists: &[&[Snapshot]], kept_until: Option<Timestamp>) -> Option<Revision> {
        let all = cuts(filtered(lists, |snapshot| snapshot.moment != Moment::Last));
        let allowed = all.filter(|cut| self.allows_inconsistent || is_one_moment(cut, kept_until));
        allowed.filter_map(|cut| cut.iter().map(|snapshot| snapshot.recorded_at).max()).min()
    }
}

/// If other volumes of the same pods keep their present contents, they may have had a writer until `kept_until`.
fn is_one_moment(cut: &[&Snapshot], kept_until: Option<Timestamp>) -> bool {
    let Some(first) = cut.first() else { return true };
    let is_uniform = cut.iter().all(|snapshot| snapshot.moment == first.moment);
    match first.moment {
        // No volume may have had a writer after the first of these was taken.
        Moment::Last => {
            let written_until = cut.iter().map(|snapshot| snapshot.idle_since).chain(kept_until).max();
            is_uniform && written_until <= cut.iter().map(|snapshot| snapshot.taken_at).min()
        }
        Moment::Set(_) => is_uniform && kept_until.is_none(),
        Moment::Unrelated => cut.len() == 1 && kept_until.is_none(),
        Moment::SeparateSet => false,
    }
}

/// Returns the snapshot of a volume's next deletion after the past state. A volume that was bound again can have several.
fn next_last(list: &[Snapshot]) -> Option<&Snapshot> {
    list.iter().rfind(|snapshot| snapshot.moment == Moment::Last && !snapshot.is_earlier)
}

fn filtered<'a>(lists: &[&'a [Snapshot]], keeps: impl Fn(&Snapshot) -> bool) -> Vec<Vec<&'a Snapshot>> {
    lists.iter().map(|&list| list.iter().filter(|snapshot| keeps(snapshot)).collect()).collect()
}

/// Goes back in time, and returns the latest snapshot of each list at each step. It ends when a list has none.
fn cuts(mut lists: Vec<Vec<&Snapshot>>) -> impl Iterator<Item = Vec<&Snapshot>> {
    lists.iter_mut().for_each(|list| list.reverse());
    std::iter::from_fn(move || {
        pace();
        let cut: Vec<&Snapshot> = lists.iter().map(|list| list.last().copied()).collect::<Option<_>>()?;
        let newest = cut.iter().map(|snapshot| snapshot.taken_at).max()?;
        for list in &mut lists {
            list.pop_if(|snapshot| snapshot.taken_at == newest);
        }
        Some(cut)
    })
}
