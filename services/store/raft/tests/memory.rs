//! Checks against the allocator that every replica charges its data to its tenant, however the data got there.

use std::alloc::System;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use base_fair_cpu::TenantShare;
use base_ids::ClusterId;
use base_memory::{AccountingAllocator, MemoryAccount};
use base_poll::Wait;
use store_mvcc::{KeyPrecondition, KeySpace, KeySpaceLimits, StoreKey, WriteCommand, WriteOp};
use store_raft::ShareProvider;

use crate::cells::{TestCells, put};

#[global_allocator]
static ALLOCATOR: AccountingAllocator<System> = AccountingAllocator(System);

const OBJECTS: u64 = 40;
const OBJECT_BYTES: u64 = 64_000;
const FULL: Range<u64> = OBJECTS * OBJECT_BYTES..OBJECTS * OBJECT_BYTES * 5 / 4;
const NEARLY_EMPTY: Range<u64> = 0..OBJECTS * OBJECT_BYTES / 8;

#[derive(Debug)]
struct NewShares;

impl ShareProvider for NewShares {
    fn share(&self, _tenant: ClusterId) -> TenantShare {
        TenantShare::new()
    }
}

async fn wait_for_charge(case: &str, space: &KeySpace, expected: Range<u64>) {
    let account = space.memory().expect("an account");
    let goal = format!("{case}: the charge is in {expected:?}");
    let wait = Wait::up_to(Duration::from_secs(30)).every_ms(5);
    wait.until(&goal, async || Ok(account.allocated_bytes()), |bytes| expected.contains(bytes))
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_decoding_thread_charges_the_tenant() {
    const LARGE_OBJECTS: u64 = 600;
    let mut cells = TestCells::start(|config| config.shares = Some(Arc::new(NewShares))).await;
    let leader = cells.group(0).await;
    let body = "x".repeat(OBJECT_BYTES as usize);
    for number in 0..LARGE_OBJECTS {
        leader.write(put(&number.to_string(), &body, KeyPrecondition::Absent)).await.expect("a write");
    }
    cells.host(0).checkpoint(cells.tenant).await.expect("a checkpoint");
    cells.stop(0).await;
    cells.boot(0).await;
    let bytes = LARGE_OBJECTS * OBJECT_BYTES;
    wait_for_charge("restored", cells.group(0).await.space(), bytes..bytes * 5 / 4).await;
    cells.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_replica_charges_its_objects_to_the_tenant() {
    let mut cells = TestCells::start(|config| config.shares = Some(Arc::new(NewShares))).await;
    let leader = cells.group(0).await;
    let body = "x".repeat(OBJECT_BYTES as usize);
    for number in 0..OBJECTS {
        leader.write(put(&number.to_string(), &body, KeyPrecondition::Absent)).await.expect("a write");
    }
    for (index, case) in ["leader", "first follower", "second follower"].into_iter().enumerate() {
        wait_for_charge(case, cells.group(index).await.space(), FULL).await;
    }

    cells.host(2).checkpoint(cells.tenant).await.expect("a checkpoint");
    for (index, case) in [(1, "replayed from the log"), (2, "loaded from a checkpoint")] {
        cells.stop(index).await;
        cells.boot(index).await;
        let group = cells.group(index).await;
        wait_for_charge(case, group.space(), FULL).await;
    }

    let copy = KeySpace::new(KeySpaceLimits::DEFAULT);
    copy.set_memory(MemoryAccount::new());
    copy.install(&leader.space().image().encode()).expect("a valid image");
    wait_for_charge("installed from a snapshot", &copy, FULL).await;
    copy.evict_history(i64::MAX);
    assert_eq!(copy.compress_unused() + copy.compress_unused(), 1);
    wait_for_charge("compressed", &copy, 1..NEARLY_EMPTY.end).await;
    drop(copy.snapshot("things"));
    wait_for_charge("decompressed by a reader without an account", &copy, FULL).await;

    let key = |number: u64| StoreKey::new("things", number.to_string());
    let ops = (0..OBJECTS).map(|number| WriteOp::Delete { key: key(number), expect: KeyPrecondition::Any });
    leader.write(WriteCommand { ops: ops.collect(), ..WriteCommand::default() }).await.expect("a write");
    leader.space().evict_history(i64::MAX);
    wait_for_charge("deleted", leader.space(), NEARLY_EMPTY).await;
    cells.close().await;
}
