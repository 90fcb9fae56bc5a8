//! Tests how many messages everyday requests cost, and that sending fewer of them delays no client for long.

use std::time::Duration;

use store_mvcc::Revision;
use tokio::time::{Instant, sleep};

use super::default_config;
use crate::cells::{TestCells, create};

/// Longer than a leader's lease, and than everything that follows a write.
const QUIET_TIME: Duration = Duration::from_secs(3);

/// Starts a group that is led by cell 0, and whose faster follower is on cell 1.
async fn start_quiet_group() -> TestCells {
    let cells = TestCells::start_simulated(default_config).await;
    cells.net.slow_down(cells.ids[2], Duration::from_millis(5));
    cells.group(0).await.write(create("first")).await.expect("a write");
    sleep(QUIET_TIME).await;
    cells.net.heal();
    cells
}

/// Returns the number of messages that `action` causes, including those that follow it.
async fn count_messages(cells: &TestCells, action: impl Future) -> u64 {
    let before = cells.net.sent();
    action.await;
    sleep(QUIET_TIME).await;
    cells.net.sent() - before
}

async fn time(action: impl Future) -> Duration {
    let started = Instant::now();
    action.await;
    started.elapsed()
}

#[tokio::test(start_paused = true)]
async fn a_read_costs_one_message_on_any_replica() {
    let cells = start_quiet_group().await;
    for index in 0..3 {
        let group = cells.group(index).await;
        let read = async { group.read_index().await.expect("a read") };
        assert_eq!(count_messages(&cells, read).await, 1, "on cell {index}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_write_of_a_quiet_group_costs_at_most_five_messages() {
    let cells = start_quiet_group().await;
    let leader = cells.group(0).await;
    let write = async { leader.write(create("a")).await.expect("a write") };
    // One follower confirms the term. Each gets the entry, and the commit index if it did not come with the entry.
    let messages = count_messages(&cells, write).await;
    assert!((4..=5).contains(&messages), "{messages}");
}

#[tokio::test(start_paused = true)]
async fn consecutive_writes_share_messages() {
    const WRITES: u64 = 50;
    let cells = start_quiet_group().await;
    let leader = cells.group(0).await;
    let writes = async {
        for number in 0..WRITES {
            leader.write(create(&number.to_string())).await.expect("a write");
        }
    };
    let messages = count_messages(&cells, writes).await;
    assert!(messages < 2 * WRITES, "{messages}");
}

#[tokio::test(start_paused = true)]
async fn every_follower_applies_a_write_within_five_milliseconds() {
    let cells = start_quiet_group().await;
    let revision = cells.group(0).await.write(create("a")).await.expect("a write")[0].revision;
    sleep(Duration::from_millis(5)).await;
    for index in [1, 2] {
        assert_eq!(cells.group(index).await.space().revision(), revision, "on cell {index}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_of_a_follower_does_not_wait_for_held_messages() {
    let cells = start_quiet_group().await;
    let leader = cells.group(0).await;
    let write_on_leader = time(async { leader.write(create("a")).await.expect("a write") }).await;

    for index in [1, 2] {
        sleep(QUIET_TIME).await;
        let follower = cells.group(index).await;
        let write = time(async { follower.write(create(&index.to_string())).await.expect("a write") }).await;
        // One message carries the write to the leader, and one carries its commit back.
        assert!(write <= write_on_leader + Duration::from_millis(2), "{write:?} and {write_on_leader:?}");

        sleep(QUIET_TIME).await;
        leader.write(create(&format!("before read {index}"))).await.expect("a write");
        let read = time(async { follower.read_index().await.expect("a read") }).await;
        assert!(read <= Duration::from_millis(2), "{read:?} on cell {index}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_silent_follower_delays_only_the_first_request_and_only_briefly() {
    for is_write in [true, false] {
        let cells = start_quiet_group().await;
        let leader = cells.group(0).await;
        let request = async |name: &str| match is_write {
            true => drop(leader.write(create(name)).await.expect("a write")),
            false => drop(leader.read_index().await.expect("a read")),
        };
        request("renews the lease").await;
        sleep(Duration::from_millis(100)).await;
        let usual = time(request("usual")).await;
        sleep(Duration::from_millis(100)).await;

        cells.net.pause(cells.ids[1]);
        let first = time(request("first after the pause")).await;
        assert!(first > usual && first <= usual + Duration::from_millis(5), "{first:?} and {usual:?}");
        sleep(Duration::from_millis(100)).await;
        assert_eq!(time(request("second after the pause")).await, usual, "is_write: {is_write}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_lost_commit_index_is_sent_again_without_a_request() {
    let cells = start_quiet_group().await;
    let revision = cells.group(0).await.write(create("a")).await.expect("a write")[0].revision;
    let follower = cells.group(1).await;

    // The follower has acknowledged the entry, and every message about its commit is lost for a while.
    cells.net.duplicate_and_lose(0, 1);
    sleep(QUIET_TIME).await;
    assert_eq!(follower.space().revision(), Revision(revision.0 - 1));

    cells.net.heal();
    sleep(QUIET_TIME).await;
    assert_eq!(follower.space().revision(), revision);
}

#[tokio::test(start_paused = true)]
async fn a_quiet_leader_that_was_replaced_forwards_its_next_write() {
    let cells = start_quiet_group().await;
    cells.net.cut_off(cells.ids[0], &cells.ids);
    cells.leader(&[1, 2]).await;
    sleep(QUIET_TIME).await;

    cells.net.heal();
    cells.group(0).await.write(create("a")).await.expect("a write");
}

/// Writes `count` keys through cell 0, and waits until the group is quiet.
async fn write_many(cells: &TestCells, prefix: &str, count: usize) {
    let leader = cells.group(0).await;
    let writes = (0..count).map(|number| leader.write(create(&format!("{prefix}-{number}"))));
    futures::future::try_join_all(writes).await.expect("the writes");
    sleep(QUIET_TIME).await;
}

async fn start_group_with_a_long_log() -> TestCells {
    let cells = start_quiet_group().await;
    for batch in 0..100 {
        write_many(&cells, &batch.to_string(), 100).await;
    }
    cells
}

#[tokio::test(start_paused = true)]
async fn a_long_log_costs_a_new_leader_one_more_message_for_each_peer() {
    let cells = start_group_with_a_long_log().await;
    let old_leader = cells.group(0).await;
    let transfer = async { old_leader.transfer_leadership(cells.ids[1]).await.expect("a transfer") };

    // Each peer gets the transfer, a vote request, one guess, the term's first entry and its commit index.
    let messages = count_messages(&cells, transfer).await;
    assert!(messages <= 10, "{messages}");
}

#[tokio::test(start_paused = true)]
async fn a_follower_catches_up_when_a_new_leader_guesses_its_lag_wrongly() {
    for lag in [30, 1100] {
        let cells = start_group_with_a_long_log().await;
        cells.net.cut_off(cells.ids[2], &cells.ids[..2]);
        write_many(&cells, "missed", lag).await;
        cells.group(0).await.transfer_leadership(cells.ids[1]).await.expect("a transfer");

        cells.net.heal();
        sleep(QUIET_TIME).await;
        let expected = cells.group(1).await.space().revision();
        assert_eq!(cells.group(2).await.space().revision(), expected, "with a lag of {lag}");
    }
}

#[tokio::test(start_paused = true)]
async fn reads_replace_a_leader_that_responds_but_cannot_send() {
    let cells = start_quiet_group().await;
    // The commit index is still held when the links break, so neither follower has applied this write.
    let revision = cells.group(0).await.write(create("a")).await.expect("a write")[0].revision;
    cells.net.break_outbound(cells.ids[0]);

    let follower = cells.group(1).await;
    assert!(follower.space().revision() < revision);
    assert_eq!(follower.read_index().await.expect("a read"), revision);
}

#[tokio::test(start_paused = true)]
async fn a_candidate_rejoins_a_quiet_group_after_a_lost_election() {
    // One of these moments lies between the candidate's pre-vote and its request for votes.
    for cut_after_ms in (0..400).step_by(20) {
        let cells = start_quiet_group().await;
        cells.net.cut_off(cells.ids[0], &cells.ids[1..]);
        for cell in &cells.ids[1..] {
            cells.net.slow_down(*cell, Duration::from_millis(30));
        }
        sleep(Duration::from_millis(cut_after_ms)).await;
        cells.net.break_outbound(cells.ids[1]);
        cells.net.break_outbound(cells.ids[2]);
        sleep(Duration::from_millis(100)).await;
        cells.net.heal();
        sleep(QUIET_TIME).await;

        for index in [1, 2] {
            let read = cells.group(index).await.read_index().await;
            assert!(read.is_ok(), "cell {index}, with a cut after {cut_after_ms} ms: {read:?}");
        }
    }
}
