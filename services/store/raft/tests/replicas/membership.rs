//! Tests adding and removing members of a running group, and that removed members stay excluded.

use std::assert_matches;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use base_ids::{CellId, ClusterId};
use base_poll::Wait;
use futures::future::join_all;
use store_log::memory::{CrashMode, DiskFaults, MemoryFiles};
use store_raft::{AssignedCells, HostError, MembershipError, RaftGroup, WriteError};

use crate::cells::{TestCells, create};
use crate::replicas::{contents, default_config, key, wait_for_revision};

/// Retries `attempt` until it succeeds.
async fn eventually<T, E: std::fmt::Debug>(description: &str, attempt: impl AsyncFn() -> Result<T, E>) -> T {
    let attempt = async || attempt().await.map_err(|error| anyhow::anyhow!("{error:?}"));
    Wait::up_to(Duration::from_secs(30))
        .every_ms(20)
        .in_real_time()
        .until_ok(description, attempt)
        .await
        .unwrap()
}

fn ids(cells: &TestCells, indexes: &[usize]) -> Vec<CellId> {
    indexes.iter().map(|index| cells.ids[*index]).collect()
}

async fn join(cells: &TestCells, index: usize) {
    eventually("join", async || cells.host(index).join_as_learner(cells.tenant, &cells.ids).await).await;
}

/// Changes the membership as the manager does, but without deleting the removed replicas.
async fn change_membership(cells: &TestCells, from: &[usize], to: &[usize]) {
    let involved = [from, to].concat();
    let desired = ids(cells, to);
    for index in &involved {
        cells.host(*index).set_assigned_cells(
            cells.tenant,
            AssignedCells { staying: desired.clone(), leaving: ids(cells, from) },
        );
    }
    for index in to.iter().filter(|index| !from.contains(index)) {
        join(cells, *index).await;
    }
    let members = eventually("change", async || {
        let leader = cells.group(cells.leader(&involved).await).await;
        leader.set_voters(leader.membership().version, &desired).await?;
        leader.remove_learners(leader.membership().version, &desired).await.map(|()| leader.membership())
    });
    let members = members.await;
    assert!(members.voters.len() == to.len() && desired.iter().all(|cell| members.voters.contains(cell)));
    assert!(members.learners.is_empty() && !members.joint, "{members:?}");
}

async fn write(cells: &TestCells, index: usize, name: &str) {
    let group = cells.group(index).await;
    eventually("a leader", async || group.read_index().await).await;
    group.write(create(name)).await.expect("a write");
}

async fn assert_removed(cells: &TestCells, index: usize, expected: &str) {
    let (_, reason) =
        eventually("removed", async || cells.host(index).removed_replicas().pop().ok_or(index)).await;
    assert!(reason.contains(expected), "{reason}");
}

/// Joins a learner on the cell and waits until it has replaced that cell's voter.
async fn rebuild(cells: &TestCells, index: usize) {
    join(cells, index).await;
    let group = cells.group(index).await;
    eventually("caught up", async || group.read_index().await).await;
    eventually("promoted", async || {
        let members = group.membership();
        if members.learners.is_empty() && members.voters.len() == 3 { Ok(()) } else { Err(members) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_is_acknowledged_only_if_an_existing_store_has_it() {
    let directory = tempfile::tempdir().expect("a directory");
    let mut cells = TestCells::start_in(directory.path(), default_config).await;
    cells.add().await;
    let delete_store =
        |index: usize| std::fs::remove_dir_all(directory.path().join(index.to_string())).expect("delete");
    write(&cells, 2, "before").await;
    assert_eq!(cells.leader(&[0, 1, 2]).await, 0);
    let leader = cells.group(0).await;

    // The two replicas without a store are a quorum.
    delete_store(0);
    delete_store(1);
    leader.write(create("on-one-store")).await.expect("the third replica has a store");
    cells.net.cut_off(cells.ids[2], &cells.ids);
    assert_matches!(leader.write(create("refused")).await, Err(WriteError::StoreGone));

    cells.net.heal();
    delete_store(2);
    for index in 0..3 {
        assert!(cells.group(index).await.write(create("refused")).await.is_err(), "cell {index}");
    }

    change_membership(&cells, &[0, 1, 2], &[0, 1, 3]).await;
    write(&cells, 3, "after").await;
    let names: Vec<String> = contents(&cells.group(3).await).into_iter().map(|(name, ..)| name).collect();
    assert_eq!(names, ["after", "before", "on-one-store"]);
    cells.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn group_grows_shrinks_and_moves_and_survives_a_crash_after_each() {
    let mut cells = TestCells::start(default_config).await;
    cells.add().await;
    cells.add().await;

    let steps: [&[usize]; 7] = [&[0, 1, 2], &[0, 1, 2, 3, 4], &[2, 3, 4], &[3], &[0], &[0, 1, 2], &[1, 2, 4]];
    for (step, pair) in steps.windows(2).enumerate() {
        let from = pair[0];
        let to = pair[1];
        write(&cells, from[0], &format!("before-{step}")).await;
        if let [only] = from {
            // Purge its log, so that the next replicas receive a snapshot.
            cells.host(*only).checkpoint(cells.tenant).await.expect("a checkpoint");
        }

        change_membership(&cells, from, to).await;
        for index in from.iter().filter(|index| !to.contains(index)) {
            cells.host(*index).delete(cells.tenant).await.expect("delete");
        }

        for index in to {
            cells.kill(*index, CrashMode::Lost).await;
        }
        for index in to {
            cells.boot(*index).await;
        }

        write(&cells, to[0], &format!("after-{step}")).await;
        let first = cells.group(to[0]).await;
        assert_eq!(contents(&first).len(), 2 * (step + 1));
        for index in to {
            let group = cells.group(*index).await;
            wait_for_revision(&group, first.space().revision()).await;
            assert_eq!(contents(&group), contents(&first));
        }
    }

    cells.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_change_and_replayed_join_are_rejected() {
    let mut cells = TestCells::start(default_config).await;
    cells.add().await;
    write(&cells, 0, "a").await;
    let host = cells.host(0);
    let leader = cells.group(0).await;
    // The bytes are: format, no sender, any recipient, join, membership version 0.
    let send_join = async || host.receive(cells.tenant, cells.ids[3], &[4, 0, 0, 9, 0]).await;
    assert!(String::from_utf8_lossy(&send_join().await).contains("is not assigned to cell"));
    host.set_assigned_cells(cells.tenant, AssignedCells { staying: cells.ids.clone(), leaving: Vec::new() });
    eventually("admitted", async || Some(send_join().await).filter(|response| response[1] == 15).ok_or(()))
        .await;
    assert!(
        String::from_utf8_lossy(&send_join().await)
            .contains("join refused: the request is about membership 0")
    );

    // That learner was never created, so it never catches up.
    let version = leader.membership().version;
    let moved = ids(&cells, &[0, 1, 3]);
    let (first, second) =
        tokio::join!(leader.set_voters(version, &moved), leader.set_voters(version, &cells.ids[..1]));
    assert_matches!(first, Err(MembershipError::Lagging(cell)) if cell == cells.ids[3]);
    assert_matches!(second, Err(MembershipError::Busy));
    let late = leader.set_voters(version, &cells.ids[..1]).await;
    assert_matches!(late, Err(MembershipError::Stale { .. }));
    assert_eq!(leader.membership().voters, cells.ids[..3]);
    cells.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dead_cell_is_replaced_and_stays_out_when_it_returns() {
    let mut cells = TestCells::start(default_config).await;
    cells.add().await;
    write(&cells, 1, "a").await;
    cells.kill(0, CrashMode::Lost).await;
    change_membership(&cells, &[1, 2], &[1, 2, 3]).await;
    let leader = cells.group(cells.leader(&[1, 2, 3]).await).await;
    let term = leader.leader_term();
    cells.boot(0).await;
    assert_removed(&cells, 0, "was removed").await;
    assert!(cells.host(0).join_as_learner(cells.tenant, &cells.ids).await.is_err());
    write(&cells, 3, "b").await;
    assert_eq!(leader.leader_term(), term);
    cells.close().await;
}

/// Only cells 0 and 1 have the write. If cell 1 could vote after being wiped, cell 2 could become leader
/// without the write.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wiped_replica_has_no_vote_until_it_is_rebuilt() {
    let mut cells = TestCells::start(default_config).await;
    write(&cells, 2, "everywhere").await;
    cells.kill(2, CrashMode::Kept).await;
    write(&cells, 0, "on two").await;
    cells.swap_disks(1, (MemoryFiles::new(), MemoryFiles::new())).await;
    let replayed = cells.host(1).join(cells.tenant, &cells.ids).await;
    assert_matches!(replayed, Err(HostError::AlreadyFounded(_)));
    cells.kill(0, CrashMode::Lost).await;
    cells.boot(2).await;
    assert!(cells.host(1).join_as_learner(cells.tenant, &cells.ids).await.is_err());
    assert!(cells.group(2).await.read_index().await.is_err());
    cells.boot(0).await;
    rebuild(&cells, 1).await;
    cells.kill(0, CrashMode::Lost).await;
    write(&cells, 1, "with the new vote").await;
    assert!(cells.group(1).await.space().get(&key("on two")).is_some());
    cells.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rolled_back_disk_is_detected_and_kept_until_a_quorum_can_rebuild_it() {
    let mut cells = TestCells::start(default_config).await;
    write(&cells, 1, "a").await;
    let backup = cells.copy_disks(1);
    cells.kill(2, CrashMode::Kept).await;
    write(&cells, 1, "b").await;
    cells.swap_disks(1, backup).await;
    assert_removed(&cells, 1, "which it had acknowledged").await;
    assert!(cells.host(1).join_as_learner(cells.tenant, &cells.ids).await.is_err());
    assert_eq!(cells.host(1).tenants(), [cells.tenant]);
    cells.boot(2).await;
    rebuild(&cells, 1).await;
    assert_eq!(contents(&cells.group(1).await).len(), 2);
    cells.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_is_transferred_and_a_transfer_that_fails_ends_in_an_election() {
    let cells = TestCells::start(default_config).await;
    write(&cells, 1, "a").await;
    eventually("transfer", async || {
        cells.group(cells.leader(&[0, 1, 2]).await).await.transfer_leadership(cells.ids[1]).await
    })
    .await;
    let leader = cells.group(cells.leader(&[1]).await).await;
    write(&cells, 2, "b").await;
    leader.read_index().await.expect("a barrier");
    cells.net.slow_down(cells.ids[2], Duration::from_secs(60));
    assert!(leader.transfer_leadership(cells.ids[2]).await.is_err());
    write(&cells, 1, "c").await;
    cells.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forced_new_group_excludes_the_old_members() {
    let mut cells = TestCells::start(default_config).await;
    write(&cells, 2, "a").await;
    cells.kill(0, CrashMode::Kept).await;
    cells.kill(1, CrashMode::Kept).await;
    assert!(cells.host(2).force_new_group(cells.tenant).await.is_err(), "it is open");
    cells.group(2).await.close().await;
    assert_eq!(cells.host(2).force_new_group(cells.tenant).await.expect("forced"), 1);
    cells.kill(2, CrashMode::Lost).await;
    cells.boot(2).await;
    assert_eq!(cells.host(2).recovered_epoch(cells.tenant), Some(1));
    write(&cells, 2, "b").await;
    // Together they are a majority of the old group.
    cells.boot(0).await;
    let now = tokio::time::Instant::now();
    for index in [0, 2] {
        cells.host(index).check_epoch(cells.tenant, &cells.ids, now + Duration::from_secs(1)).await;
        assert_eq!(cells.host(index).removed_replicas().len(), usize::from(index == 0), "cell {index}");
    }
    cells.boot(1).await;
    for index in [0, 1] {
        assert_removed(&cells, index, "epoch 1").await;
    }
    assert!(cells.group(0).await.write(create("split")).await.is_err());
    change_membership(&cells, &[2], &[0, 1, 2]).await;
    write(&cells, 0, "c").await;
    let group = cells.group(0).await;
    assert_eq!((contents(&group).len(), group.membership().epoch), (3, 1));
    cells.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leaders_of_many_groups_spread_over_the_remaining_cells_after_a_failure() {
    const GROUPS: usize = 80;
    let mut cells = TestCells::start(default_config).await;
    let groups = led_by_the_first(&cells, GROUPS).await;
    let killed = Instant::now();
    cells.kill(0, CrashMode::Lost).await;
    wait_until_readable(&groups).await;
    let led =
        groups.iter().filter(|group| group.leader().is_some_and(|(cell, _)| cell == cells.ids[1])).count();
    let elections: u64 = groups.iter().filter_map(|group| group.leader()).map(|(_, term)| term.0 - 1).sum();
    println!("{elections} elections in {:?}; one cell leads {led}", killed.elapsed());
    assert!((GROUPS / 10..GROUPS * 9 / 10).contains(&led), "one of two cells leads {led}");
    cells.close().await;
}

/// No vote gets a response here, so each election holds its permit until it times out.
#[tokio::test]
async fn concurrent_elections_are_limited() {
    const BATCH: usize = 32;
    let cells = TestCells::start(default_config).await;
    let groups = led_by_the_first(&cells, BATCH + 8).await;
    tokio::time::pause();
    let lost = tokio::time::Instant::now();
    cells.net.first_pre_vote.lock().clear();
    cells.net.pause(cells.ids[1]);
    cells.net.cut_off(cells.ids[0], &cells.ids);
    // Sequential elections would take twice this long.
    tokio::time::sleep(Duration::from_secs(10)).await;
    let campaigns =
        cells.net.first_pre_vote.lock().clone().into_iter().filter(|((cell, _), _)| *cell == cells.ids[1]);
    let mut delays: Vec<Duration> = campaigns.map(|(_, started_at)| started_at - lost).collect();
    delays.sort();
    assert!(delays.len() >= groups.len(), "not all groups have campaigned: {delays:?}");
    assert!(
        delays[BATCH] > Duration::from_millis(400),
        "more than one batch campaigned concurrently: {delays:?}"
    );
    tokio::time::resume();
    cells.net.heal();
    cells.close().await;
}

/// Creates groups led by the first cell, and returns their handles on the second cell.
async fn led_by_the_first(cells: &TestCells, count: usize) -> Vec<RaftGroup> {
    let mut groups = Vec::new();
    for _ in 0..count {
        let tenant = ClusterId::generate();
        let hosts = [0, 1, 2].map(|index| cells.host(index));
        let joined = tokio::try_join!(hosts[1].join(tenant, &cells.ids), hosts[2].join(tenant, &cells.ids));
        groups.push(joined.expect("join").0);
        hosts[0].create_replicated(tenant, &cells.ids, create("first")).await.expect("found");
    }
    wait_until_readable(&groups).await;
    groups
}

async fn wait_until_readable(groups: &[RaftGroup]) {
    join_all(groups.iter().map(|group| eventually("a leader", async || group.read_index().await))).await;
}

#[tokio::test(start_paused = true)]
async fn voters_elect_a_leader_after_a_demoted_one_fails_to_hand_over() {
    let cells = TestCells::start_simulated(default_config).await;
    write(&cells, 0, "before").await;

    cells.net.loses_transfers.store(true, Ordering::Relaxed);
    let demoted = cells.group(0).await;
    let changed = demoted.set_voters(demoted.membership().version, &ids(&cells, &[1, 2])).await;
    assert!(changed.is_err() && !demoted.membership().is_voter, "{changed:?}");

    // No client makes the voters contact their old leader.
    cells.leader(&[1, 2]).await;
}

#[tokio::test(start_paused = true)]
async fn a_learner_whose_identity_failed_to_sync_does_not_open() {
    let mut cells = TestCells::start_simulated(default_config).await;
    cells.add().await;
    write(&cells, 0, "before").await;
    let assigned = AssignedCells { staying: cells.ids.clone(), leaving: Vec::new() };
    cells.host(0).set_assigned_cells(cells.tenant, assigned);

    cells.log_files(3).set_faults(DiskFaults { sync_fails: true, ..DiskFaults::default() });
    let host = cells.host(3);
    host.join_as_learner(cells.tenant, &cells.ids).await.expect_err("the sync fails");
    let opened = host.open_group(cells.tenant).await;
    assert_matches!(opened, Err(HostError::Log(_)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_release_undoes_an_exclusion_but_no_removal() {
    let cells = TestCells::start(default_config).await;
    write(&cells, 2, "a").await;
    let host = cells.host(0);
    host.exclude_replica(cells.tenant, "it is held");
    assert_eq!(host.removed_replicas(), [(cells.tenant, "it is held".to_owned())]);
    host.release_replica(cells.tenant);
    assert_eq!(host.removal_reason(cells.tenant), None);

    cells.group(2).await.close().await;
    cells.host(2).force_new_group(cells.tenant).await.expect("forced");
    host.check_epoch(cells.tenant, &cells.ids, tokio::time::Instant::now() + Duration::from_secs(1)).await;
    host.exclude_replica(cells.tenant, "it is held");
    host.set_stop_record(cells.tenant, Default::default()).await.expect("no stop record");
    host.release_replica(cells.tenant);
    assert_removed(&cells, 0, "epoch 1").await;
    cells.close().await;
}
