//! What a disk tells whoever has it without the provider's key: nothing that a cluster wrote.

use std::path::Path;
use std::sync::Arc;

use base_ids::{CellId, TenantId};
use store_mvcc::{Command, Expect, Key, Op, Value};
use store_raft::{Group, Host, HostConfig, HostError, KeyFile};

const SECRET: &str = "correct horse battery staple";

fn config(key: Option<&Path>) -> HostConfig {
    let mut config = HostConfig::new(CellId::from_uuid(uuid::Uuid::nil()));
    config.log.segment_bytes = 1 << 20;
    config.vault = key.map(|path| {
        let file = if path.exists() { KeyFile::read(path) } else { KeyFile::make(path) };
        Arc::new(file.expect("a key")) as _
    });
    config
}

async fn write(group: &Group, name: &str, bytes: usize) {
    let value = Value { body: SECRET.repeat(bytes.div_ceil(SECRET.len())).into(), stamp: "s".into() };
    let key = Key::new("secrets", name);
    let op = Op::Put { key, value, expect: Expect::Absent, expires_at_ms: None, shared: false };
    group.write(Command { ops: vec![op], ..Command::default() }).await.expect("a write");
}

/// Files in which the secret can be read.
fn leaks(directory: &Path) -> Vec<String> {
    let mut found = Vec::new();
    for part in ["log", "checkpoints"] {
        for file in std::fs::read_dir(directory.join(part)).expect("a directory") {
            let path = file.expect("a file").path();
            let bytes = std::fs::read(&path).expect("its bytes");
            if bytes.windows(SECRET.len()).any(|window| window == SECRET.as_bytes()) {
                found.push(path.display().to_string());
            }
        }
    }
    found
}

/// Once packed, once in several pieces.
const SIZES: [usize; 2] = [100, 2 << 20];

async fn fill(host: &Host, tenant: TenantId, bytes: usize) {
    let group = host.create(tenant, Command::default()).await.expect("create");
    // Before the checkpoint and behind it, so that both checkpoint and log are needed.
    for number in 0..4 {
        write(&group, &format!("before-{number}"), bytes / 4).await;
    }
    host.checkpoint(tenant).await.expect("a checkpoint");
    write(&group, "after", 100).await;
}

async fn keys(host: &Host, tenant: TenantId) -> Result<u64, HostError> {
    Ok(host.open_group(tenant).await?.space().usage().keys)
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_read_without_the_key() {
    for bytes in SIZES {
        let directory = tempfile::tempdir().expect("a directory");
        let (store, key) = (directory.path().join("store"), directory.path().join("key"));
        let tenant = TenantId::generate();
        let host = Host::open(&store, config(Some(&key))).await.expect("open");
        assert!(!Host::is_sealed(&store));
        fill(&host, tenant, bytes).await;
        host.close().await;
        drop(host);
        assert_eq!(leaks(&store), Vec::<String>::new(), "{bytes} bytes");
        assert!(Host::is_sealed(&store));

        let host = Host::open(&store, config(Some(&key))).await.expect("open again");
        assert_eq!(keys(&host, tenant).await.expect("with its key"), 5, "{bytes} bytes");
        host.close().await;
        drop(host);

        for wrong in [Some(directory.path().join("another")), None] {
            let host =
                Host::open(&store, config(wrong.as_deref())).await.expect("the host itself needs no key");
            let error = keys(&host, tenant).await.expect_err("another key, or none");
            assert!(matches!(error, HostError::Key { .. }), "{error:?}");
            host.close().await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn what_was_written_before_there_was_a_key_is_sealed_from_then_on() {
    let directory = tempfile::tempdir().expect("a directory");
    let (store, key) = (directory.path().join("store"), directory.path().join("key"));
    let tenant = TenantId::generate();
    let host = Host::open(&store, config(None)).await.expect("open");
    fill(&host, tenant, SIZES[1]).await;
    host.close().await;
    drop(host);
    assert!(!leaks(&store).is_empty(), "the data was written unencrypted");

    for round in 0..2 {
        let host = Host::open(&store, config(Some(&key))).await.expect("open");
        assert_eq!(keys(&host, tenant).await.expect("readable"), 5 + round);
        let group = host.open_group(tenant).await.expect("open");
        write(&group, &format!("sealed-{round}"), 100).await;
        host.close().await;
    }
    let host = Host::open(&store, config(Some(&key))).await.expect("open");
    assert_eq!(keys(&host, tenant).await.expect("readable"), 7);
    host.checkpoint(tenant).await.expect("a checkpoint");
    host.close().await;
    let open: Vec<_> = leaks(&store).into_iter().filter(|path| path.contains("checkpoints")).collect();
    assert_eq!(open, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn the_providers_key_can_be_replaced() {
    let directory = tempfile::tempdir().expect("a directory");
    let (store, key) = (directory.path().join("store"), directory.path().join("key"));
    let tenant = TenantId::generate();
    let host = Host::open(&store, config(Some(&key))).await.expect("open");
    fill(&host, tenant, 100).await;
    host.close().await;
    drop(host);
    let old = std::fs::read_to_string(&key).expect("the old key");
    std::fs::remove_file(&key).expect("removed");
    drop(KeyFile::make(&key).expect("a new key"));
    let new = std::fs::read_to_string(&key).expect("the new key");
    for keys_now in [format!("{new}{old}"), new] {
        std::fs::write(&key, &keys_now).expect("written");
        let host = Host::open(&store, config(Some(&key))).await.expect("open");
        assert_eq!(keys(&host, tenant).await.expect("readable"), 5);
        host.close().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_log_destroys_no_keys() {
    let directory = tempfile::tempdir().expect("a directory");
    let (store, key) = (directory.path().join("store"), directory.path().join("key"));
    let tenant = TenantId::generate();
    let host = Host::open(&store, config(Some(&key))).await.expect("open");
    fill(&host, tenant, 100).await;
    host.close().await;
    drop(host);
    // As where its disk was not mounted.
    let (log, away) = (store.join("log"), directory.path().join("away"));
    std::fs::rename(&log, &away).expect("moved");
    Host::open(&store, config(Some(&key))).await.expect("an empty one").close().await;
    std::fs::remove_dir_all(&log).expect("removed");
    std::fs::rename(&away, &log).expect("moved back");
    let host = Host::open(&store, config(Some(&key))).await.expect("open");
    assert_eq!(keys(&host, tenant).await.expect("readable"), 5);
    host.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deleted_cluster_takes_its_key_along() {
    let directory = tempfile::tempdir().expect("a directory");
    let (store, key) = (directory.path().join("store"), directory.path().join("key"));
    let (gone, stays) = (TenantId::generate(), TenantId::generate());
    let host = Host::open(&store, config(Some(&key))).await.expect("open");
    fill(&host, gone, 100).await;
    fill(&host, stays, 100).await;
    let file = |tenant: TenantId| store.join("checkpoints").join(format!("{tenant}.key"));
    assert!(file(gone).exists());
    host.delete(gone).await.expect("deleted");
    assert!(!file(gone).exists() && file(stays).exists());
    // One whose deletion failed halfway is asked to go again.
    std::fs::copy(file(stays), file(gone)).expect("copied");
    assert!(matches!(host.delete(gone).await, Err(HostError::Unknown(_))));
    assert!(!file(gone).exists());
    host.close().await;
    drop(host);
    // What is left of one is not taken for its successor's.
    let left = |tenant: TenantId| store.join("checkpoints").join(format!("{tenant}.checkpoint"));
    let host = Host::open(&store, config(Some(&key))).await.expect("open");
    std::fs::copy(left(stays), left(gone)).expect("copied");
    host.create(gone, Command::default()).await.expect("made again");
    assert!(!left(gone).exists());
    host.delete(gone).await.expect("deleted");
    host.close().await;
    drop(host);
    // One whose deletion was cut short before its key was destroyed.
    std::fs::copy(file(stays), file(gone)).expect("copied");
    let host = Host::open(&store, config(Some(&key))).await.expect("open");
    assert!(!file(gone).exists());
    assert_eq!(keys(&host, stays).await.expect("untouched"), 5);
    host.close().await;
}
