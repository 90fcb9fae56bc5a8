use HistoryConflict::{GroupBehind, Replaced, Rewound, SingleReplicaBehind};
use Stop::{BackupConflict, BehindBackup, ReplicaReplaced, ReplicaSetAside, ReplicasTied};

use super::*;

/// The things that a hold forbids (`r`un, `t`ake part, `d`elete), and the stops of its findings.
type Effect = (&'static str, &'static [Option<Stop>]);

/// Returns each hold with its effects while the safeguards are enforced, and while they only report.
fn table() -> Vec<(Hold, [Effect; 2])> {
    const REPORTED: Effect = ("", &[None]);
    const CONFLICT: Effect = ("", &[Some(BackupConflict)]);
    let always = |effect: Effect| [effect; 2];
    let until_switched = |enforced: Effect, report_only: Effect| [enforced, report_only];
    let differs = |verdict| Hold::Differs { verdict, peers: "cell-2".to_owned() };
    vec![
        (Hold::Quarantined, always(("r", &[]))),
        (differs(DivergenceVerdict::Majority), always(REPORTED)),
        (differs(DivergenceVerdict::Minority), always(REPORTED)),
        (differs(DivergenceVerdict::Tie), until_switched(("", &[Some(ReplicasTied)]), REPORTED)),
        (Hold::Outvoted, always(("t", &[]))),
        (Hold::SetAside { copy: 2, log_end: None }, always(("d", &[Some(ReplicaSetAside)]))),
        (Hold::Left, always(("t", &[]))),
        (Hold::History(Replaced), until_switched(("t", &[Some(ReplicaReplaced)]), CONFLICT)),
        (Hold::History(SingleReplicaBehind(7)), until_switched(("t", &[Some(BehindBackup)]), CONFLICT)),
        (Hold::History(GroupBehind(7)), always(CONFLICT)),
        (Hold::History(Rewound(7)), always(CONFLICT)),
    ]
}

fn modes() -> [EnforcedSafeguards; 2] {
    let enforced = EnforcedSafeguards::default();
    [enforced, EnforcedSafeguards { replica_digest: false, backup_history: false, ..enforced }]
}

fn all_but(forbidden: &str) -> Allowed {
    let [run, take_part, delete] = ['r', 't', 'd'].map(|letter| !forbidden.contains(letter));
    Allowed { run, take_part, delete }
}

fn findings_of(holds: &[Hold], enforced: EnforcedSafeguards) -> Vec<SafeguardFinding> {
    findings(ClusterId::generate(), holds, enforced, 42, Path::new("/data"))
}

#[test]
fn every_hold_has_its_effect_and_its_stop() {
    for (hold, effects) in table() {
        let holds = [hold];
        for (enforced, (forbidden, stops)) in modes().into_iter().zip(effects) {
            assert_eq!(allowed(&holds, enforced), all_but(forbidden), "{holds:?} {enforced:?}");

            let found = findings_of(&holds, enforced);
            let actual: Vec<_> = found.iter().map(|finding| finding.remedy.stop).collect();
            assert_eq!(actual, stops, "{holds:?} {enforced:?}");
            for SafeguardFinding { safeguard, message, remedy, .. } in found {
                assert!(!message.contains("roadstead fleet"), "{message}");
                let is_accepted = matches!(remedy.stop, Some(BehindBackup | BackupConflict));
                assert_eq!(remedy.can_accept_state, is_accepted, "{message}");
                if let Some(remedy) = remedy.stop.and_then(Stop::remedy) {
                    assert_eq!(remedy.alert, safeguard.alert(), "{message}");
                }
            }
        }
    }
}

#[test]
fn lifting_one_hold_of_a_pair_leaves_the_other() {
    let id = ClusterId::generate();
    for (lifted, lifted_effects) in table() {
        for (kept, kept_effects) in table().into_iter().filter(|(kept, _)| *kept != lifted) {
            for (mode, enforced) in modes().into_iter().enumerate() {
                let list = Holds::default();
                list.update(id, |holds| holds.extend([lifted.clone(), kept.clone()]));
                let both = format!("{}{}", lifted_effects[mode].0, kept_effects[mode].0);
                assert_eq!(allowed(&list.of(id), enforced), all_but(&both), "{lifted:?} and {kept:?}");

                list.clear(id, |hold| *hold == lifted);
                let expected = all_but(kept_effects[mode].0);
                assert_eq!(allowed(&list.of(id), enforced), expected, "{kept:?} without {lifted:?}");
            }
        }
    }
}

#[test]
fn a_later_conflict_replaces_an_earlier_one_but_not_a_notice() {
    let list = Holds::default();
    let id = ClusterId::generate();
    list.record(id, Hold::Quarantined);
    for (conflict, expected) in [
        (SingleReplicaBehind(7), SingleReplicaBehind(7)),
        (Rewound(7), Rewound(7)),
        (Replaced, Replaced),
        (GroupBehind(7), Replaced),
    ] {
        list.record(id, Hold::History(conflict));
        assert_eq!(list.of(id), [Hold::Quarantined, Hold::History(expected)]);
    }
}

#[test]
fn a_replica_that_has_left_reports_only_its_copies() {
    let copy = |copy| Hold::SetAside { copy, log_end: None };
    let found = findings_of(&[copy(1), copy(2), Hold::History(Replaced), Hold::Left], modes()[0]);
    assert_eq!(found.len(), 2);
    for (finding, end) in found.iter().zip(["--set-aside 1 -o json`", "--set-aside 2 -o json`"]) {
        assert!(finding.message.ends_with(end), "{finding:?}");
    }
}
