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
    /// A last snapshot. Its volume had no writer.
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
        Snapshot { volume, id: entry.id.clone(), taken_at, moment, is_earlier, recorded_at: entry.modified }
    }

    fn planned(&self, is_consistent: bool, is_latest: bool) -> PlannedVolume {
        let snapshot =
            PlannedSnapshot { id: self.id.clone(), taken_at: self.taken_at, is_consistent, is_latest };
        PlannedVolume { snapshot: Some(snapshot), ..self.volume.clone() }
    }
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
    /// The IDs of all resources that exist.
    existing: HashSet<String>,
    groups: Vec<Vec<String>>,
    allows_inconsistent: bool,
}

impl SnapshotChooser {
    pub(super) fn new(current: &EntryMap, past: &EntryMap, allows_inconsistent: bool) -> SnapshotChooser {
        let earlier: HashSet<String> = created_entries(past).map(|entry| entry.id).collect();
        let mut existing = HashSet::new();
        let mut usable = Vec::new();
        let mut sets: HashMap<String, Vec<CreatedEntry>> = HashMap::new();
        for entry in created_entries(current) {
            existing.insert(entry.id.clone());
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
    /// `unchanged` has the other claims that keep their present contents.
    pub(super) fn choose_for_point(
        &self,
        volumes: &mut [PlannedVolume],
        deleted: &BTreeSet<String>,
        unchanged: &HashSet<String>,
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
            let has_unchanged =
                group.iter().any(|claim| !positions.contains_key(claim) && unchanged.contains(claim));

            let is_recoverable = |(volume, list): (&PlannedVolume, &&[Snapshot])| {
                deleted.contains(&volume.volume_id)
                    && (next_last(list).is_some() || self.existing.contains(&volume.volume_id))
            };
            if members.iter().zip(&lists).all(is_recoverable) {
                for (volume, list) in members.iter().zip(&lists) {
                    match next_last(list) {
                        Some(last) => volumes[positions[&volume.claim]] = last.planned(true, true),
                        None => undeleted.push(volume.claim.clone()),
                    }
                }
                continue;
            }

            match self.choose(filtered(&lists, |snapshot| snapshot.is_earlier), has_unchanged) {
                Some(chosen) if chosen.iter().all(|volume| self.is_allowed(volume)) => {
                    for volume in chosen {
                        let position = positions[&volume.claim];
                        volumes[position] = volume;
                    }
                    continue;
                }
                Some(chosen) => inconsistent.extend(chosen.into_iter().map(|volume| volume.claim)),
                None => {
                    let bare = members
                        .iter()
                        .zip(&lists)
                        .filter(|(_, list)| !list.iter().any(|item| item.is_earlier));
                    missing.extend(bare.map(|(volume, _)| volume.claim.clone()));
                }
            }
            other = other.max(self.other_point(&lists, has_unchanged));
        }

        let refusal = if !missing.is_empty() {
            Some(SnapshotError::Missing { claims: missing, other })
        } else {
            (!inconsistent.is_empty())
                .then_some(SnapshotError::NotFromOneMoment { claims: inconsistent, other })
        };
        PointChoice { undeleted, refusal }
    }

    /// Returns the latest data of the volumes that are `gone`. Both maps are by claim, and `gone` has the volumes' IDs.
    /// The caller checks [`Self::is_allowed`].
    pub(super) fn choose_latest(
        &self,
        gone: &HashMap<String, String>,
        unchanged: &HashSet<String>,
    ) -> HashMap<String, PlannedVolume> {
        let mut chosen = HashMap::new();
        for group in &self.groups {
            pace();
            // A claim without any snapshot is lost, and keeps its pods from starting.
            let lists = group.iter().filter_map(|claim| Some(self.snapshots_of(claim, gone.get(claim)?)));
            let lists: Vec<Vec<&Snapshot>> =
                lists.filter(|list| !list.is_empty()).map(|list| list.iter().collect()).collect();

            let volumes = self.choose(lists, group.iter().any(|claim| unchanged.contains(claim)));
            chosen.extend(volumes.into_iter().flatten().map(|volume| (volume.claim.clone(), volume)));
        }
        chosen
    }

    /// Returns false if the volume's snapshot needs a consent that the user has not given.
    pub(super) fn is_allowed(&self, volume: &PlannedVolume) -> bool {
        self.allows_inconsistent || volume.snapshot.as_ref().is_some_and(|snapshot| snapshot.is_consistent)
    }

    fn snapshots_of(&self, claim: &str, volume_id: &str) -> &[Snapshot] {
        self.snapshots.get(&(claim.to_owned(), volume_id.to_owned())).map_or(&[], Vec::as_slice)
    }

    /// Takes one snapshot from each list: the latest that are from one moment. If there are none, or if the user allows
    /// any, it takes the latest. Returns `None` if a list is empty.
    fn choose(&self, lists: Vec<Vec<&Snapshot>>, has_unchanged: bool) -> Option<Vec<PlannedVolume>> {
        let mut cuts = cuts(lists);
        let latest = cuts.next()?;
        let is_consistent = is_one_moment(&latest, has_unchanged);

        if !is_consistent
            && !self.allows_inconsistent
            && let Some(older) = cuts.find(|cut| is_one_moment(cut, has_unchanged))
        {
            return Some(older.iter().map(|snapshot| snapshot.planned(true, false)).collect());
        }
        Some(latest.iter().map(|snapshot| snapshot.planned(is_consistent, true)).collect())
    }

    /// Returns the first point at which a group has snapshots that it may use.
    fn other_point(&self, lists: &[&[Snapshot]], has_unchanged: bool) -> OtherPoint {
        let all = cuts(filtered(lists, |snapshot| snapshot.moment != Moment::Last));
        let allowed = all.filter(|cut| self.allows_inconsistent || is_one_moment(cut, has_unchanged));
        match allowed.filter_map(|cut| cut.iter().map(|snapshot| snapshot.recorded_at).max()).min() {
            Some(revision) => OtherPoint::From(revision),
            None if lists.iter().all(|list| next_last(list).is_some()) => OtherPoint::BeforeDeletion(None),
            None => OtherPoint::NotYet,
        }
    }
}

/// `has_unchanged` is true if another volume of the same pods keeps its present contents.
fn is_one_moment(cut: &[&Snapshot], has_unchanged: bool) -> bool {
    let Some(first) = cut.first() else { return true };
    let is_uniform = cut.iter().all(|snapshot| snapshot.moment == first.moment);
    match first.moment {
        // The pods had stopped before any of these was taken, so they have not written to their other volumes since.
        Moment::Last => is_uniform,
        Moment::Set(_) => is_uniform && !has_unchanged,
        Moment::Unrelated => cut.len() == 1 && !has_unchanged,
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
