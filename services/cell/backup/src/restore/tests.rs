//! Tests the steps of a restore against a Raft group in memory.

use base_clock::Timestamp;
use base_ids::ClusterId;
use fleet_model::backup::RestoreChoices;
use store_backup::TimedRevision;
use store_mvcc::{
    EntryMap, KeyPrecondition, KeySpace, KeySpaceLimits, StorageQuota, StoredValue, WriteCommand, WriteOp,
};
use store_raft::RaftGroup;
use tenant_restore::RestorePlan;

use super::batches::MAX_COMMAND_BYTES;
use super::resumption::give_up;
use super::*;

const NOW: Timestamp = Timestamp::UNIX_EPOCH;

fn cluster(limits: KeySpaceLimits) -> (RaftGroup, Term) {
    let group = RaftGroup::in_memory_with(KeySpace::from_entries(limits, Revision(1), EntryMap::default()));
    let term = group.leader_term().unwrap();
    (group, term)
}

fn job(kind: RestoreKind) -> RestoreJob {
    RestoreJob::new(String::new(), kind, RestoreChoices::default())
}

fn plan_of(ops: Vec<WriteOp>) -> RestorePlan {
    RestorePlan { ops, ..RestorePlan::default() }
}

fn object_key(number: usize) -> StoreKey {
    StoreKey::new("things", number.to_string())
}

/// Creates an object as a client would and returns the new revision.
async fn create(group: &RaftGroup, number: usize) -> u64 {
    let ops = vec![put_op(&object_key(number), vec![0; 1000])];
    group.write(WriteCommand { ops, ..WriteCommand::default() }).await.unwrap();
    group.space().revision().0
}

#[tokio::test]
async fn only_operator_fork_raises_quota_and_only_when_needed() {
    let (source, ..) = cluster(KeySpaceLimits::DEFAULT);
    for number in 0..100 {
        create(&source, number).await;
    }
    let timed_revision = TimedRevision { revision: source.space().revision(), at_ms: 0 };
    let past_state = RestoredState {
        generation: 0,
        at: timed_revision,
        replaced_at_ms: None,
        entries: source.space().entries(),
    };
    for (limits, fits) in [
        (KeySpaceLimits::DEFAULT, true),
        (KeySpaceLimits { quota_bytes: 50_000, ..KeySpaceLimits::DEFAULT }, false),
        (KeySpaceLimits { quota_keys: 50, ..KeySpaceLimits::DEFAULT }, false),
    ] {
        assert_eq!(matches!(check_fork(&past_state, limits, NOW), Err(RestoreError::TooLargeToFork)), !fits);
        let (group, term) = cluster(limits);
        let space = group.space();
        let default = group.space().quota();
        let [tenant_fork, operator_fork] = [false, true]
            .map(|may_raise_quota| RestoreKind::Fork { source: ClusterId::generate(), may_raise_quota });
        let plan =
            plan(&tenant_fork, RestoreChoices::default(), space, &past_state, &BTreeSet::new(), NOW).unwrap();
        let result = ensure_quota(&group, term, &tenant_fork, &plan, NOW).await;
        assert_eq!((matches!(result, Err(RestoreError::OverQuota)), space.quota()), (!fits, default));

        ensure_quota(&group, term, &operator_fork, &plan, NOW).await.unwrap();
        write_in_batches(&group, &|_, _| (), term, &mut job(operator_fork), plan, NOW).await.unwrap();
        assert_eq!(space.snapshot("things").entries.len(), 100);
        assert_eq!((space.quota() == default, space.alarms()), (fits, Default::default()));
    }
}

#[tokio::test]
async fn new_volumes_must_fit_beside_the_replaced_ones() {
    let (group, _) = cluster(KeySpaceLimits::DEFAULT);
    let entry = br#"{"resource": {"volume": {"sizeBytes": 2147483648}}, "phase": {"created": {"id": "v"}}}"#;
    let ops = vec![put_op(&StoreKey::new("_cloud", "entry/v"), entry.to_vec())];
    group.write(WriteCommand { ops, ..WriteCommand::default() }).await.unwrap();
    let volume = tenant_restore::PlannedVolume {
        claim: "a/data".to_owned(),
        volume_id: "v".to_owned(),
        provider: "aws".to_owned(),
        zone: "a".to_owned(),
        size_bytes: 2 << 30,
        is_block: false,
        snapshot: None,
    };
    let plan = RestorePlan { volumes: vec![volume], ..RestorePlan::default() };

    for (quota_gib, fits) in [(None, true), (Some(4), true), (Some(3), false), (Some(1), false)] {
        assert_eq!(require_volume_quota(&plan, group.space(), quota_gib).is_ok(), fits, "{quota_gib:?}");
    }
}

#[tokio::test]
async fn a_namespace_that_was_deleted_after_the_check_interrupts_the_restore() {
    let key = StoreKey::new("namespaces", "shop");
    let namespace = serde_json::json!({"apiVersion": "v1", "metadata": {"name": "shop"}});
    let (body, stamp) = api_machinery::Document::from_value(namespace).unwrap().to_stored();
    let value = StoredValue { body, stamp: stamp.encode() };
    let expect = KeyPrecondition::Any;
    let ops = vec![WriteOp::Put { key: key.clone(), value, expect, expires_at_ms: None, shared: false }];
    let (group, _) = cluster(KeySpaceLimits::DEFAULT);
    group.write(WriteCommand { ops, ..WriteCommand::default() }).await.unwrap();

    let at = TimedRevision { revision: group.space().revision(), at_ms: 0 };
    let past = RestoredState { generation: 0, at, replaced_at_ms: None, entries: group.space().entries() };
    let may_go_on =
        |checked: BTreeSet<StoreKey>| require_checked_namespaces(group.space(), &past, &checked).is_ok();
    assert!(may_go_on(BTreeSet::new()));

    group.write(WriteCommand { ops: vec![delete_op(&key)], ..WriteCommand::default() }).await.unwrap();
    assert!(!may_go_on(BTreeSet::new()));
    assert!(may_go_on(BTreeSet::from([key])));
}

#[test]
fn quota_headroom_is_capped_at_max_quota() {
    for (state_mib, quota_mib) in [(511, None), (600, Some(750)), (1000, Some(1024)), (1050, Some(1050))] {
        let plan = RestorePlan { growth_bytes: state_mib << 20, ..RestorePlan::default() };
        let quota = required_quota_increase(&KeySpace::new(KeySpaceLimits::DEFAULT), &plan);
        assert_eq!(quota.map(|quota| quota.bytes >> 20), quota_mib);
    }
}

#[tokio::test]
async fn the_undo_point_follows_clients_until_the_first_command_is_committed() {
    let (group, term) = cluster(KeySpaceLimits::DEFAULT);
    let mut job = job(RestoreKind::Restore { with_rbac: false });
    let conflict = || WriteOp::Delete { key: object_key(0), expect: KeyPrecondition::At(Revision(1)) };
    create(&group, 0).await;
    write_in_batches(&group, &|_, _| (), term, &mut job, plan_of(vec![conflict()]), NOW).await.unwrap_err();
    let latest_revision = create(&group, 1).await;
    let two_commands =
        vec![delete_op(&object_key(1)), put_op(&object_key(2), vec![0; MAX_COMMAND_BYTES]), conflict()];
    write_in_batches(&group, &|_, _| (), term, &mut job, plan_of(two_commands), NOW).await.unwrap_err();
    let mut job = load_job(group.space(), &PENDING).unwrap();
    write_in_batches(&group, &|_, _| (), term, &mut job, plan_of(vec![delete_op(&object_key(0))]), NOW)
        .await
        .unwrap();
    assert_eq!(load_job(group.space(), &FINISHED).unwrap().previous_revision, latest_revision);
}

#[tokio::test]
async fn a_command_does_not_end_between_inseparable_writes() {
    for (inseparable, expected) in [(vec![], 1), (vec![object_key(1)], 2)] {
        let (group, term) = cluster(KeySpaceLimits::DEFAULT);
        let mut job = job(RestoreKind::Restore { with_rbac: false });
        let large = put_op(&object_key(1), vec![0; MAX_COMMAND_BYTES]);
        let conflict = WriteOp::Delete { key: object_key(0), expect: KeyPrecondition::At(Revision(1)) };
        let ops = vec![large, put_op(&object_key(2), Vec::new()), conflict];
        let plan = RestorePlan { inseparable: inseparable.into_iter().collect(), ..plan_of(ops) };

        create(&group, 0).await;
        write_in_batches(&group, &|_, _| (), term, &mut job, plan, NOW).await.unwrap_err();
        assert_eq!(load_job(group.space(), &PENDING).unwrap().written, expected);
    }
}

#[tokio::test]
async fn giving_up_opens_the_gate_even_over_quota_but_only_for_the_leader() {
    let (gate, (group, term)) = (RestoreGate::default(), cluster(KeySpaceLimits::DEFAULT));
    for op in [put_op(&PENDING, vec![0; 100]), StorageQuota { bytes: 1, keys: 1 }.to_op()] {
        group.write(WriteCommand { ops: vec![op], ..WriteCommand::default() }).await.unwrap();
    }
    give_up(&group, Term(term.0 + 1), Timestamp::UNIX_EPOCH).await.unwrap_err();
    assert!(!gate.is_open(group.space()));
    give_up(&group, term, Timestamp::UNIX_EPOCH).await.unwrap();
    assert!(gate.is_open(group.space()) && is_incomplete(group.space()));
}
