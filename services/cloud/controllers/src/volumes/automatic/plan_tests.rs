//! Tests the plans of automatic snapshots.

use std::collections::{BTreeMap, BTreeSet};

use base_clock::Timestamp;
use base_ids::ClusterId;
use cloud_interface::{VolumeCopy, VolumeSnapshotSettings};

use super::plan::{PlanInputs, SetAction, plan_new, plan_recorded, separate_sets};
use super::writers::MountingPod;
use crate::ledger::SetConsistency::{OneMoment, Pending, Separate};
use crate::ledger::SnapshotReason::{BeforeDeletion, Fork, Requested, Scheduled};
use crate::ledger::{
    LedgerEntry, LedgerPhase, LedgerResource, SetConsistency, SnapshotOrigin, SnapshotReason, SnapshotSet,
};

const HOUR: i64 = 3600;
/// Half past the hundredth hour.
const NOW: Timestamp = Timestamp::constant(100 * HOUR + 1800, 0);

fn entry(token: &str, resource: LedgerResource, hour: i64) -> LedgerEntry {
    let created_at = Timestamp::constant(hour * HOUR, 0);
    let phase = LedgerPhase::Created { id: format!("id-{token}"), at: created_at };
    LedgerEntry { token: token.parse().unwrap(), provider: "fake".to_owned(), resource, phase, created_at }
}

/// Returns a snapshot of the volume `v`, without a set.
fn snapshot(token: &str, reason: SnapshotReason, hour: i64, is_ready: bool) -> LedgerEntry {
    let origin = SnapshotOrigin {
        reason,
        volume_id: "id-v".to_owned(),
        claim: "a/v".to_owned(),
        zone: "a".to_owned(),
        is_block: false,
        is_ready,
        set: None,
        namespace_uid: String::new(),
        fs_type: String::new(),
        idle_since: None,
    };
    let origin = Some(Box::new(origin));
    entry(
        token,
        LedgerResource::Snapshot { snapshot: String::new(), size_bytes: 1, retain: false, origin },
        hour,
    )
}

/// Returns a set of the volumes `v` and `w`, whose tokens end with `-0` and `-1`. It is ready unless it is pending.
fn set(id: &str, reason: SnapshotReason, hour: i64, consistency: SetConsistency) -> Vec<LedgerEntry> {
    let member = |(index, volume): (usize, &str)| {
        let mut member = snapshot(&format!("{id}-{index}"), reason, hour, consistency != Pending);
        if let LedgerResource::Snapshot { origin: Some(origin), .. } = &mut member.resource {
            origin.volume_id = format!("id-{volume}");
            origin.set = Some(SnapshotSet { id: id.to_owned(), size: 2, consistency, cause: id.to_owned() });
        }
        member
    };
    ["v", "w"].into_iter().enumerate().map(member).collect()
}

fn copy(volume: &str, snapshot_token: Option<&str>, snapshot_id: Option<&str>) -> VolumeCopy {
    VolumeCopy {
        source: ClusterId::generate(),
        claim: format!("a/{volume}"),
        volume_id: format!("id-{volume}"),
        provider: "fake".to_owned(),
        zone: "a".to_owned(),
        size_bytes: 1,
        is_block: false,
        snapshot_token: snapshot_token.map(str::to_owned),
        snapshot_id: snapshot_id.map(str::to_owned),
        problem: None,
        allow_inconsistent: false,
    }
}

/// A cluster with a retention of ten hours. Each volume and its claim are named with one letter.
struct TestInputs {
    volumes: &'static str,
    /// The volumes of each pod.
    pods: &'static [&'static str],
    is_hourly: bool,
    may_prune: bool,
    outgoing: Vec<VolumeCopy>,
}

fn one_volume(is_hourly: bool) -> TestInputs {
    TestInputs { volumes: "v", pods: &[], is_hourly, may_prune: true, outgoing: Vec::new() }
}

fn one_pod(is_hourly: bool) -> TestInputs {
    TestInputs { volumes: "vw", pods: &["vw"], ..one_volume(is_hourly) }
}

impl TestInputs {
    /// Describes the actions, the new sets and the reported sets. The set `open` is open, and the volume `z` is failing.
    fn plan(&self, snapshots: &[LedgerEntry]) -> String {
        let mut entries = snapshots.to_vec();
        let mut scheduled_claims = BTreeMap::new();
        for name in self.volumes.chars() {
            let claim = format!("a/{name}");
            scheduled_claims.extend(self.is_hourly.then(|| (format!("id-{name}"), claim.clone())));
            let volume = LedgerResource::Volume {
                claim,
                size_bytes: 1,
                zone: String::new(),
                retain: false,
                owner: None,
                idle_since: None,
            };
            entries.push(entry(&name.to_string(), volume, 0));
        }

        let settings = VolumeSnapshotSettings {
            interval_seconds: self.is_hourly.then_some(3600),
            retention_seconds: Some(36_000),
            ..VolumeSnapshotSettings::default()
        };
        let open_sets = BTreeSet::from(["open".to_owned()]);
        let inputs = PlanInputs {
            entries: &entries,
            scheduled_claims: &scheduled_claims,
            open_sets: &open_sets,
            settings,
            last_snapshot_retention: settings.retention(),
            outgoing: &self.outgoing,
            offset_seconds: 0,
            now: NOW,
            pruning_time: self.may_prune.then_some(NOW),
        };

        let mut lines = Vec::new();
        for action in plan_recorded(&inputs) {
            let (verb, members) = match &action {
                SetAction::Finish(members) => ("finish", members),
                SetAction::Delete(members) => ("delete", members),
            };
            let tokens: Vec<&str> = members.iter().map(|member| member.token.as_str()).collect();
            lines.push(format!("{verb} {}", tokens.join(" ")));
        }

        let mut pods = Vec::new();
        for claims in self.pods {
            pods.push(MountingPod {
                claims: claims.chars().map(String::from).collect(),
                ..MountingPod::default()
            });
        }
        let failing_volumes = BTreeSet::from(["id-z".to_owned()]);
        for candidates in plan_new(&inputs).iter().flat_map(|request| request.sets(&pods, &failing_volumes)) {
            let mut tokens: Vec<String> =
                candidates.iter().map(|item| item.token.replace("361800", "now")).collect();
            tokens.sort();
            lines.push(format!("take {}", tokens.join(" ")));
        }

        lines.extend(
            separate_sets(&inputs).into_iter().map(|(claim, cause)| format!("report {claim} {cause}")),
        );
        lines.join(", ")
    }
}

#[test]
fn a_schedule_takes_one_snapshot_per_period_and_keeps_the_last_good_one() {
    let old = snapshot("old", Scheduled, 50, true);
    for (is_hourly, snapshots, expected) in [
        (false, vec![], ""),
        (true, vec![], "take auto-v-now"),
        (true, vec![snapshot("s", Scheduled, 100, true)], ""),
        (true, vec![snapshot("s", Scheduled, 99, true)], "take auto-v-now"),
        (true, vec![snapshot("s", Scheduled, 99, false)], "finish s"),
        (true, vec![snapshot("s", Requested, 100, true)], "take auto-v-now"),
        (true, vec![old.clone(), snapshot("s", Scheduled, 100, true)], "delete old"),
        (true, vec![old.clone(), snapshot("s", Scheduled, 100, false)], "finish s"),
        (false, vec![old.clone()], "delete old"),
        (false, vec![snapshot("s", BeforeDeletion, 91, true)], ""),
        (false, vec![snapshot("s", BeforeDeletion, 90, true)], "delete s"),
        (false, vec![snapshot("s", Requested, 0, true)], ""),
    ] {
        assert_eq!(one_volume(is_hourly).plan(&snapshots), expected, "{snapshots:?}");
    }

    let braked = TestInputs { may_prune: false, ..one_volume(false) };
    assert_eq!(braked.plan(&[old]), "", "nothing expires under the brake");
}

#[test]
fn a_retained_snapshot_does_not_expire() {
    for (mut snapshots, expected) in [
        (vec![snapshot("kept", Scheduled, 0, true)], ""),
        (vec![snapshot("kept", BeforeDeletion, 0, true)], ""),
        (set("s", Scheduled, 0, OneMoment), "delete s-1"),
    ] {
        if let LedgerResource::Snapshot { retain, .. } = &mut snapshots[0].resource {
            *retain = true;
        }
        assert_eq!(one_pod(false).plan(&snapshots), expected, "{snapshots:?}");
    }
}

#[test]
fn a_fork_has_its_snapshot_for_as_long_as_it_asks() {
    let taken = snapshot("f", Fork, 0, true);
    for (snapshots, outgoing, expected) in [
        (vec![], vec![copy("v", Some("f"), None)], "take f-rnow"),
        (vec![taken.clone()], vec![copy("v", Some("f"), None)], ""),
        (vec![taken.as_deleting(NOW)], vec![copy("v", Some("f"), None)], "take f-rnow"),
        (vec![snapshot("f-r1", Fork, 0, true)], vec![copy("v", Some("f"), None)], ""),
        (
            vec![snapshot("f-10", Fork, 0, true)],
            vec![copy("v", Some("f-1"), None)],
            "delete f-10, take f-1-rnow",
        ),
        (vec![taken], vec![], "delete f"),
        (vec![snapshot("old", Scheduled, 0, true)], vec![copy("v", None, Some("id-old"))], ""),
        (set("old", Scheduled, 0, OneMoment), vec![copy("v", None, Some("id-old-0"))], ""),
        (vec![], vec![copy("v", None, Some("id-old"))], ""),
        (set("f", Fork, 0, OneMoment)[..1].to_vec(), vec![copy("v", Some("f-0"), None)], "delete f-0"),
        (
            set("f", Fork, 0, OneMoment)[..1].to_vec(),
            vec![copy("v", Some("f-0"), None), copy("w", Some("f-1"), None)],
            "delete f-0",
        ),
        (
            vec![],
            vec![copy("v", Some("f-0"), None), copy("w", Some("f-1"), None), copy("v", Some("g-0"), None)],
            "take f-0-rnow f-1-rnow, take g-0-rnow",
        ),
    ] {
        let inputs = TestInputs { outgoing, ..one_pod(false) };
        assert_eq!(inputs.plan(&snapshots), expected, "{snapshots:?} {:?}", inputs.outgoing);
    }
}

#[test]
fn a_set_has_the_volumes_that_pods_join() {
    let current = [snapshot("s", Scheduled, 100, true)];
    let busy = [snapshot("s", Scheduled, 100, false)];
    let cases: [(&'static [&'static str], &[LedgerEntry], &str); 7] = [
        (&["v", "w", "x"], &[], "take auto-v-now, take auto-w-now, take auto-x-now"),
        (&["vw"], &[], "take auto-v-now auto-w-now, take auto-x-now"),
        (&["v", "x", "vw", "wx"], &[], "take auto-v-now auto-w-now auto-x-now"),
        (&[], &[], "take auto-v-now auto-w-now auto-x-now"),
        (&[], &current, "take auto-w-now auto-x-now"),
        (&["vw"], &current, "take auto-v-now auto-w-now, take auto-x-now"),
        (&["vw"], &busy, "finish s, take auto-x-now"),
    ];
    for (pods, snapshots, expected) in cases {
        let inputs = TestInputs { volumes: "vwx", pods, ..one_volume(true) };
        assert_eq!(inputs.plan(snapshots), expected, "{pods:?} {snapshots:?}");
    }
}

#[test]
fn a_volume_without_a_pod_does_not_hold_up_the_schedule_of_others() {
    let mut slow = set("s", Scheduled, 99, OneMoment);
    if let LedgerResource::Snapshot { origin: Some(origin), .. } = &mut slow[1].resource {
        origin.is_ready = false;
    }
    let of_fork = vec![copy("v", Some("f-0"), None), copy("z", Some("f-1"), None)];
    let unmounted = |volumes| TestInputs { volumes, ..one_volume(true) };

    for (inputs, snapshots, expected) in [
        (unmounted("vwz"), vec![], "take auto-z-now, take auto-v-now auto-w-now"),
        (TestInputs { pods: &["vz"], ..unmounted("vz") }, vec![], "take auto-v-now auto-z-now"),
        (
            TestInputs { is_hourly: false, outgoing: of_fork, ..unmounted("vz") },
            vec![],
            "take f-0-rnow f-1-rnow",
        ),
        (unmounted("vw"), slow.clone(), "finish s-0 s-1, take auto-v-now"),
        (one_pod(true), slow, "finish s-0 s-1"),
    ] {
        assert_eq!(inputs.plan(&snapshots), expected, "{} {:?}", inputs.volumes, inputs.pods);
    }
}

#[test]
fn a_set_is_retried_kept_and_deleted_whole() {
    let old = |consistency| set("old", Scheduled, 50, consistency);
    let new = |consistency| set("new", Scheduled, 100, consistency);
    let open = set("open", Scheduled, 100, Pending);
    let half_decided = vec![new(OneMoment).remove(0), new(Pending).remove(1)];
    for (snapshots, expected) in [
        (open.clone(), "finish open-0 open-1"),
        (new(Pending), "delete new-0 new-1"),
        (half_decided, "delete new-0 new-1"),
        (open[..1].to_vec(), "delete open-0, take auto-v-now auto-w-now"),
        (old(OneMoment), "take auto-v-now auto-w-now"),
        ([old(OneMoment), new(OneMoment)].concat(), "delete old-0 old-1"),
        ([old(OneMoment), new(OneMoment)[..1].to_vec()].concat(), "take auto-v-now auto-w-now"),
        ([old(OneMoment), vec![snapshot("s", Scheduled, 99, true)]].concat(), "take auto-v-now auto-w-now"),
        ([old(OneMoment), new(Separate)].concat(), "report a/v new"),
        ([old(Separate), new(Separate)].concat(), "delete old-0 old-1, report a/v new"),
        ([old(Separate), open.clone()].concat(), "finish open-0 open-1, report a/v old"),
        ([old(Separate), new(OneMoment)].concat(), "delete old-0 old-1"),
    ] {
        assert_eq!(one_pod(true).plan(&snapshots), expected, "{snapshots:?}");
    }
}
