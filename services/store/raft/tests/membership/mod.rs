//! Members come and go while the group runs, and who has gone stays out.

use std::time::{Duration, Instant};

use base_ids::{CellId, TenantId};
use futures::future::join_all;
use store_log::memory::{Crash, MemoryFiles};
use store_raft::{Group, HostError, MembershipError, Roster};

use crate::cells::{Cells, create};
use crate::{contents, key, plain, reaches};

/// Asks until the answer is good.
async fn eventually<T, E: std::fmt::Debug>(what: &str, ask: impl AsyncFn() -> Result<T, E>) -> T {
    let deadline = Instant::now() + Duration::from_secs(30);
    loop {
        match ask().await {
            Ok(answer) => return answer,
            Err(error) => assert!(Instant::now() < deadline, "{what}: {error:?}"),
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

fn ids(cells: &Cells, places: &[usize]) -> Vec<CellId> {
    places.iter().map(|place| cells.ids[*place]).collect()
}

async fn join(cells: &Cells, place: usize) {
    eventually("join", async || cells.host(place).join_as_learner(cells.tenant, &cells.ids).await).await;
}

/// What the manager does, but for deleting those that left.
async fn change(cells: &Cells, from: &[usize], to: &[usize]) {
    let (all, wanted) = ([from, to].concat(), ids(cells, to));
    for place in &all {
        cells
            .host(*place)
            .set_roster(cells.tenant, Roster { staying: wanted.clone(), leaving: ids(cells, from) });
    }
    for place in to.iter().filter(|place| !from.contains(place)) {
        join(cells, *place).await;
    }
    let members = eventually("change", async || {
        let leader = cells.group(cells.leader(&all).await).await;
        leader.set_voters(leader.membership().version, &wanted).await?;
        leader.remove_learners(leader.membership().version, &wanted).await.map(|()| leader.membership())
    });
    let members = members.await;
    assert!(members.voters.len() == to.len() && wanted.iter().all(|cell| members.voters.contains(cell)));
    assert!(members.learners.is_empty() && !members.joint, "{members:?}");
}

async fn write(cells: &Cells, place: usize, name: &str) {
    let group = cells.group(place).await;
    eventually("a leader", async || group.read_index().await).await;
    group.write(create(name)).await.expect("a write");
}

async fn is_ousted(cells: &Cells, place: usize, words: &str) {
    let (_, why) = eventually("removed", async || cells.host(place).ousted().pop().ok_or(place)).await;
    assert!(why.contains(words), "{why}");
}

/// Until the learner on that cell has taken the place of the voter that it had.
async fn rebuild(cells: &Cells, place: usize) {
    join(cells, place).await;
    let group = cells.group(place).await;
    eventually("caught up", async || group.read_index().await).await;
    eventually("promoted", async || {
        let members = group.membership();
        if members.learners.is_empty() && members.voters.len() == 3 { Ok(()) } else { Err(members) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_grows_shrinks_and_moves_and_outlives_a_crash_after_each() {
    let mut cells = Cells::start(plain).await;
    cells.add().await;
    cells.add().await;
    let steps: [&[usize]; 7] = [&[0, 1, 2], &[0, 1, 2, 3, 4], &[2, 3, 4], &[3], &[0], &[0, 1, 2], &[1, 2, 4]];
    for (step, pair) in steps.windows(2).enumerate() {
        let (from, to) = (pair[0], pair[1]);
        write(&cells, from[0], &format!("before-{step}")).await;
        if let [alone] = from {
            // Its log is gone, so the next ones are sent a snapshot.
            cells.host(*alone).checkpoint(cells.tenant).await.expect("a checkpoint");
        }
        change(&cells, from, to).await;
        for place in from.iter().filter(|place| !to.contains(place)) {
            cells.host(*place).delete(cells.tenant).await.expect("delete");
        }
        for place in to {
            cells.kill(*place, Crash::Lost).await;
        }
        for place in to {
            cells.boot(*place).await;
        }
        write(&cells, to[0], &format!("after-{step}")).await;
        let first = cells.group(to[0]).await;
        assert_eq!(contents(&first).len(), 2 * (step + 1));
        for place in to {
            let group = cells.group(*place).await;
            reaches(&group, first.space().revision()).await;
            assert_eq!(contents(&group), contents(&first));
        }
    }
    cells.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_change_is_refused_beside_another_and_a_join_when_it_is_replayed() {
    let mut cells = Cells::start(plain).await;
    cells.add().await;
    write(&cells, 0, "a").await;
    let (host, leader) = (cells.host(0), cells.group(0).await);
    // Format, from nobody, to anybody, join, at membership 0.
    let ask = async || host.receive(cells.tenant, cells.ids[3], &[3, 0, 0, 9, 0]).await;
    assert!(String::from_utf8_lossy(&ask().await).contains("is not assigned to cell"));
    host.set_roster(cells.tenant, Roster { staying: cells.ids.clone(), leaving: Vec::new() });
    eventually("admitted", async || Some(ask().await).filter(|answer| answer[1] == 15).ok_or(())).await;
    assert!(
        String::from_utf8_lossy(&ask().await).contains("join refused: the request is about membership 0")
    );

    // That learner was never made, so it never catches up.
    let (version, moved) = (leader.membership().version, ids(&cells, &[0, 1, 3]));
    let (first, second) =
        tokio::join!(leader.set_voters(version, &moved), leader.set_voters(version, &cells.ids[..1]));
    assert!(matches!(first, Err(MembershipError::Lagging(cell)) if cell == cells.ids[3]), "{first:?}");
    assert!(matches!(second, Err(MembershipError::Busy)), "{second:?}");
    let late = leader.set_voters(version, &cells.ids[..1]).await;
    assert!(matches!(late, Err(MembershipError::Stale { .. })), "{late:?}");
    assert_eq!(leader.membership().voters, cells.ids[..3]);
    cells.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dead_cell_is_replaced_and_stays_out_when_it_returns() {
    let mut cells = Cells::start(plain).await;
    cells.add().await;
    write(&cells, 1, "a").await;
    cells.kill(0, Crash::Lost).await;
    change(&cells, &[1, 2], &[1, 2, 3]).await;
    let leader = cells.group(cells.leader(&[1, 2, 3]).await).await;
    let term = leader.leads_in();
    cells.boot(0).await;
    is_ousted(&cells, 0, "was removed").await;
    assert!(cells.host(0).join_as_learner(cells.tenant, &cells.ids).await.is_err());
    write(&cells, 3, "b").await;
    assert_eq!(leader.leads_in(), term);
    cells.close().await;
}

/// Only cells 0 and 1 have the write. Were cell 1 to vote once it is wiped, cell 2 would lead without it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wiped_replica_has_no_vote_until_it_is_rebuilt() {
    let mut cells = Cells::start(plain).await;
    write(&cells, 2, "everywhere").await;
    cells.kill(2, Crash::Kept).await;
    write(&cells, 0, "on two").await;
    cells.swap_disks(1, (MemoryFiles::new(), MemoryFiles::new())).await;
    let replayed = cells.host(1).join(cells.tenant, &cells.ids).await;
    assert!(matches!(replayed, Err(HostError::Taken(_))), "{replayed:?}");
    cells.kill(0, Crash::Lost).await;
    cells.boot(2).await;
    assert!(cells.host(1).join_as_learner(cells.tenant, &cells.ids).await.is_err());
    assert!(cells.group(2).await.read_index().await.is_err());
    cells.boot(0).await;
    rebuild(&cells, 1).await;
    cells.kill(0, Crash::Lost).await;
    write(&cells, 1, "with the new vote").await;
    assert!(cells.group(1).await.space().get(&key("on two")).is_some());
    cells.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_disk_that_went_back_in_time_is_found_out_and_kept_until_a_quorum_can_rebuild_it() {
    let mut cells = Cells::start(plain).await;
    write(&cells, 1, "a").await;
    let backup = cells.copy_disks(1);
    cells.kill(2, Crash::Kept).await;
    write(&cells, 1, "b").await;
    cells.swap_disks(1, backup).await;
    is_ousted(&cells, 1, "which it had acknowledged").await;
    assert!(cells.host(1).join_as_learner(cells.tenant, &cells.ids).await.is_err());
    assert_eq!(cells.host(1).tenants(), [cells.tenant]);
    cells.boot(2).await;
    rebuild(&cells, 1).await;
    assert_eq!(contents(&cells.group(1).await).len(), 2);
    cells.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_is_transferred_and_a_transfer_that_fails_ends_in_an_election() {
    let cells = Cells::start(plain).await;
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
async fn a_forced_new_group_shuts_the_old_members_out() {
    let mut cells = Cells::start(plain).await;
    write(&cells, 2, "a").await;
    cells.kill(0, Crash::Kept).await;
    cells.kill(1, Crash::Kept).await;
    assert!(cells.host(2).force_new_group(cells.tenant).await.is_err(), "it is open");
    cells.group(2).await.close().await;
    assert_eq!(cells.host(2).force_new_group(cells.tenant).await.expect("forced"), 1);
    cells.kill(2, Crash::Lost).await;
    cells.boot(2).await;
    assert_eq!(cells.host(2).recovered(cells.tenant), Some(1));
    write(&cells, 2, "b").await;
    // Together they are a majority of the old group.
    cells.boot(0).await;
    cells.boot(1).await;
    for place in [0, 1] {
        is_ousted(&cells, place, "epoch 1").await;
    }
    assert!(cells.group(0).await.write(create("split")).await.is_err());
    change(&cells, &[2], &[0, 1, 2]).await;
    write(&cells, 0, "c").await;
    let group = cells.group(0).await;
    assert_eq!((contents(&group).len(), group.membership().epoch), (3, 1));
    cells.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn more_groups_than_a_batch_lose_their_leader_at_once_and_spread_over_the_rest() {
    const GROUPS: usize = 80;
    let mut cells = Cells::start(plain).await;
    let groups = led_by_the_first(&cells, GROUPS).await;
    let killed = Instant::now();
    cells.kill(0, Crash::Lost).await;
    all_answer(&groups).await;
    let led =
        groups.iter().filter(|group| group.leader().is_some_and(|(cell, _)| cell == cells.ids[1])).count();
    let elections: u64 = groups.iter().filter_map(|group| group.leader()).map(|(_, term)| term.0 - 1).sum();
    println!("{elections} elections in {:?}; one cell leads {led}", killed.elapsed());
    assert!((GROUPS / 10..GROUPS * 9 / 10).contains(&led), "one of two cells leads {led}");
    cells.close().await;
}

/// No vote is answered here, so that each election keeps its place in the batch until it times out.
#[tokio::test]
async fn elections_run_a_batch_at_a_time() {
    const BATCH: usize = 32;
    let cells = Cells::start(plain).await;
    let groups = led_by_the_first(&cells, BATCH + 8).await;
    tokio::time::pause();
    let lost = tokio::time::Instant::now();
    cells.net.stood.lock().clear();
    cells.net.pause(cells.ids[1]);
    cells.net.cut_off(cells.ids[0], &cells.ids);
    // One after the other they would take twice as long.
    tokio::time::sleep(Duration::from_secs(10)).await;
    let stood = cells.net.stood.lock().clone().into_iter().filter(|((cell, _), _)| *cell == cells.ids[1]);
    let mut after: Vec<Duration> = stood.map(|(_, at)| at - lost).collect();
    after.sort();
    assert!(after.len() >= groups.len(), "not all groups have campaigned: {after:?}");
    assert!(after[BATCH] > Duration::from_millis(400), "more than a batch at once: {after:?}");
    tokio::time::resume();
    cells.net.heal();
    cells.close().await;
}

/// New groups that the first cell leads, as the second has them.
async fn led_by_the_first(cells: &Cells, count: usize) -> Vec<Group> {
    let mut groups = Vec::new();
    for _ in 0..count {
        let (tenant, hosts) = (TenantId::generate(), [0, 1, 2].map(|place| cells.host(place)));
        let joined = tokio::try_join!(hosts[1].join(tenant, &cells.ids), hosts[2].join(tenant, &cells.ids));
        groups.push(joined.expect("join").0);
        hosts[0].found(tenant, &cells.ids, create("first")).await.expect("found");
    }
    all_answer(&groups).await;
    groups
}

async fn all_answer(groups: &[Group]) {
    join_all(groups.iter().map(|group| eventually("a leader", async || group.read_index().await))).await;
}
