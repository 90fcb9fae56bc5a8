//! Tenants share a log, a folder and a process, and neither their bytes nor their troubles.
//!
//! The clock is paused and the disk's latency fixed, so a delay is measured exactly however busy the machine is.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base_ids::{CellId, TenantId};
use bytes::Bytes;
use futures::future::BoxFuture;
use store_log::memory::{Crash, MemoryFiles};
use store_log::{Files, Log};
use store_mvcc::{Command, Expect, Key, Op, Rejected, Value};
use store_raft::{Group, Host, HostConfig, HostError, Standing, Transport, TransportError, WriteError};
use tokio::time::Instant;
use uuid::Uuid;

use crate::cells::{self, put};

const SYNC: Duration = Duration::from_millis(10);

#[tokio::test(start_paused = true)]
async fn deleting_a_cluster_leaves_nothing_of_it_and_all_of_those_whose_ids_begin_alike() {
    // All ids are equally long, so one that is a prefix of another is filled up with zeros.
    let ids = [0xab << 120, 0xabab << 112, (0xabab << 112) + 1, 0xababab << 104];
    let tenants = ids.map(|id| TenantId::from_uuid(Uuid::from_u128(id)));
    for gone in tenants {
        let mut disk = Disk::default();
        let host = disk.boot().await;
        let secret = noise(256);
        for tenant in tenants {
            let group = host.create(tenant, put("name", &tenant.to_string(), Expect::Absent)).await.unwrap();
            let body = if tenant == gone { secret.clone() } else { noise(256) };
            group.write(put_bytes("in the checkpoint", &body)).await.unwrap();
            host.checkpoint(tenant).await.unwrap();
            group.write(put_bytes("in the log", &body)).await.unwrap();
        }
        let key = disk.checkpoints.content(&format!("{gone}.key")).expect("its key");
        assert_eq!(disk.scan(&key), [format!("{gone}.key")]);
        let (mut hashes_before, mut files_before) = (hashes(&host).await, files(&disk.checkpoints));
        hashes_before.remove(&gone);
        files_before.retain(|name, _| !name.contains(&gone.to_string()));

        host.delete(gone).await.unwrap();
        assert_eq!(files(&disk.checkpoints), files_before);
        assert_eq!([disk.scan(&key), disk.scan(&secret[100..132])].concat(), [""; 0]);
        assert_eq!(hashes(&host).await, hashes_before);
        let host = disk.boot().await;
        assert_eq!(hashes(&host).await, hashes_before, "after a restart");
        assert!(matches!(host.open_group(gone).await, Err(HostError::Unknown(_))));
    }
}

#[tokio::test(start_paused = true)]
async fn a_corrupt_checkpoint_a_full_quota_and_a_stuck_group_delay_no_neighbour() {
    let [neighbour, corrupt, full, stuck] = [(); 4].map(|()| TenantId::generate());
    let mut disk = Disk::default();
    let host = disk.boot().await;
    for tenant in [neighbour, corrupt, full] {
        host.create(tenant, put_bytes("first", &noise(3_000))).await.unwrap();
        host.checkpoint(tenant).await.unwrap();
    }
    disk.checkpoints.corrupt(&format!("{corrupt}.checkpoint"), |bytes| bytes[100] ^= 1);
    let host = disk.boot().await;
    let neighbour = host.open_group(neighbour).await.unwrap();

    for outcome in beside(&neighbour, 20, async || host.open_group(corrupt).await).await {
        assert!(matches!(outcome, Err(HostError::Checkpoint { .. })), "{outcome:?}");
    }
    let (full, more) = (host.open_group(full).await.unwrap(), put_bytes("more", &noise(2_000)));
    for outcome in beside(&neighbour, 20, async || full.write(more.clone()).await).await {
        assert!(matches!(outcome, Err(WriteError::Rejected(Rejected::OverQuota { .. }))), "{outcome:?}");
    }
    // Its peers never answer, and it is sent more than the 64 MiB that the whole host lets be in flight.
    let cells = [CellId::from_uuid(Uuid::nil()), CellId::generate(), CellId::generate()];
    let stuck = host.found(stuck, &cells, Command::default()).await.unwrap();
    let large = put_bytes("large", &noise(100 << 10));
    for outcome in beside(&neighbour, 700, async || stuck.write(large.clone()).await).await {
        assert!(matches!(outcome, Err(WriteError::NoLeader | WriteError::Unavailable { .. })), "{outcome:?}");
    }
}

/// Makes so many troubled requests at once. Meanwhile `neighbour` waits for the sync that is under way and its own.
async fn beside<T>(neighbour: &Group, requests: usize, trouble: impl AsyncFn() -> T) -> Vec<T> {
    let work = async {
        for _ in 0..5 {
            let began = Instant::now();
            neighbour.write(put("mine", "x", Expect::Any)).await.expect("the neighbor writes");
            neighbour.read_index().await.expect("the neighbor reads");
            assert!(began.elapsed() < 3 * SYNC, "the neighbor waited {:?}", began.elapsed());
        }
    };
    tokio::join!(futures::future::join_all((0..requests).map(|_| trouble())), work).0
}

#[derive(Default)]
struct Disk {
    log: MemoryFiles,
    checkpoints: MemoryFiles,
}

impl Disk {
    /// A host on what a loss of power would leave.
    async fn boot(&mut self) -> Arc<Host> {
        *self = Disk { log: self.log.crash(Crash::Lost), checkpoints: self.checkpoints.crash(Crash::Lost) };
        let mut config = HostConfig::new(CellId::from_uuid(Uuid::nil()));
        config.log.segment_bytes = 256 << 10;
        config.limits.quota_bytes = 4 << 10;
        config.vault = Some(cells::vault());
        config.transport = Some(Arc::new(Silent));
        store_raft::blocking::run_inline(|| SYNC);
        let (log, writer) = Log::open_paced(Arc::new(self.log.clone()), config.log, || SYNC).unwrap();
        tokio::spawn(writer);
        Host::start(log, Arc::new(self.checkpoints.clone()), config).await.unwrap()
    }

    /// Names of the files that hold `trace`.
    fn scan(&self, trace: &[u8]) -> Vec<String> {
        let all = files(&self.log).into_iter().chain(files(&self.checkpoints));
        all.filter(|(_, bytes)| bytes.windows(trace.len()).any(|part| part == trace))
            .map(|(name, _)| name)
            .collect()
    }
}

/// Cells that are there and answer nothing.
#[derive(Debug)]
struct Silent;

impl Transport for Silent {
    fn call(&self, _: CellId, _: TenantId, _: Bytes) -> BoxFuture<'static, Result<Bytes, TransportError>> {
        Box::pin(std::future::pending())
    }

    fn standing(&self, _: CellId) -> Standing {
        Standing::Up { boot: 1 }
    }
}

/// Of each tenant's entries, revisions and history.
async fn hashes(host: &Host) -> BTreeMap<TenantId, u32> {
    let mut hashes = BTreeMap::new();
    for tenant in host.tenants() {
        let image = host.open_group(tenant).await.unwrap().space().image();
        hashes.insert(tenant, crc32fast::hash(&image.encode()));
    }
    hashes
}

fn files(folder: &MemoryFiles) -> BTreeMap<String, Vec<u8>> {
    folder.list().unwrap().into_iter().map(|name| (name.clone(), folder.content(&name).unwrap())).collect()
}

/// It does not compress, so it would be on the disk as it is if it were not sealed.
fn noise(length: usize) -> Bytes {
    (0..length).map(|_| rand::random::<u8>()).collect()
}

fn put_bytes(name: &str, body: &Bytes) -> Command {
    let (key, value) = (Key::new("things", name), Value { body: body.clone(), stamp: Bytes::new() });
    let op = Op::Put { key, value, expect: Expect::Any, expires_at_ms: None, shared: false };
    Command { ops: vec![op], ..Command::default() }
}
