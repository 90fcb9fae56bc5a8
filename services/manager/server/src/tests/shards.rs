//! Tests shards with fake cells: placement, plans, the move of an organization, and the objects of a backup.

use std::assert_matches;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use base_ids::{CellId, ClusterId};
use base_net::pki::Ca;
use base_net::tasks::TaskGroup;
use dev_fake_cell::{FakeCell, FakeResponse};
use fleet_model::shard::ShardName;
use fleet_pki::{BackupKeyWrapper, FleetKey, add_fleet_key};
use manager_core::authority;
use manager_core::config::ManagerConfig;
use manager_lifecycle::backup_store::BucketError;
use manager_lifecycle::backup_store::bucket::ManagerBucket;
use manager_operations::shards;
use serde_json::{Value, json};
use tonic::Code;

use super::Harness;
use super::cloud::WAIT;
use super::isolation::FakeFleet;
use super::recovery::{Site, bucket};

scenarios!(
    with_site:
    clusters_stay_in_the_shard_of_their_organization,
    an_organization_moves_with_its_backups,
    a_lost_cluster_moves_only_with_a_backup,
    a_hostile_cell_takes_a_bounded_part_of_a_manager,
);

const OLD_KEY: [u8; 32] = [7; 32];

fn far() -> ShardName {
    "far".parse().unwrap()
}

/// Returns a configuration with a bucket and the shard `far`.
fn config(site: &mut Site) -> ManagerConfig {
    let config = ManagerConfig { shards: [(far(), Default::default())].into(), ..site.config(None) };
    fs::create_dir_all(bucket(&config).join("shards/far")).unwrap();
    config
}

/// Returns the cluster's prefixes in the default shard and in `far`.
fn prefixes(config: &ManagerConfig, id: ClusterId) -> [PathBuf; 2] {
    [bucket(config).join(id.to_string()), bucket(config).join(format!("shards/far/{id}"))]
}

fn write_backup(config: &ManagerConfig, id: ClusterId, prefix: &Path) {
    fs::create_dir_all(prefix).unwrap();
    fs::write(prefix.join("key"), config.fleet_key.wrap(id, &OLD_KEY).unwrap()).unwrap();
    for name in ["manifest", "1.part", "audit.head"] {
        fs::write(prefix.join(name), name).unwrap();
    }
}

fn object_names(prefix: &Path) -> Vec<String> {
    let files = fs::read_dir(prefix).into_iter().flatten();
    let mut names: Vec<String> = files.map(|file| file.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

fn backup_key(config: &ManagerConfig, id: ClusterId, prefix: &Path) -> Vec<u8> {
    config.fleet_key.unwrap(id, &fs::read(prefix.join("key")).unwrap()).unwrap().key.to_vec()
}

/// Starts a manager with the organization `red`.
async fn start(site: &mut Site) -> FakeFleet {
    base_net::tls::install_crypto_provider();
    let config = config(site);
    let ca = Ca::generate("fleet").unwrap();
    authority::init_fleet(&config.database, &config.fleet_key, Some(&ca)).await.unwrap();
    let harness = Box::pin(Harness::start_with(config)).await;
    harness.organization("red").await;
    let operator = harness.operator_token().await;
    FakeFleet { harness, operator, ca, tasks: TaskGroup::new() }
}

async fn add_cell(fleet: &FakeFleet, name: &str, shard: ShardName) -> (CellId, FakeCell) {
    let (registration, cell) = Box::pin(fleet.add_cell_in(shard, name, name, false)).await;
    (registration.id, cell)
}

async fn clusters_stay_in_the_shard_of_their_organization(site: &mut Site) {
    let fleet = Box::pin(start(site)).await;
    let harness = &fleet.harness;
    let (near_id, near) = add_cell(&fleet, "near", ShardName::default()).await;
    for (shard, expected) in [("typo", "no shard named typo"), ("far", "no shared cell")] {
        let refusal = fleet.send("POST", "/move", Some(json!({"shard": shard}))).await.expect_status(409);
        assert!(refusal.text("detail").contains(expected), "{refusal:?}");
    }

    let plan = async |shard: &str| {
        let plan = json!({"name": "apart", "shard": shard});
        harness.send(&fleet.operator, "POST", "/api/v1/fleet/plans", Some(plan)).await
    };
    plan("typo").await.expect_status(409);
    plan("far").await.expect_status(201);
    fleet.send("PATCH", "/subscription", Some(json!({"plan": "apart"}))).await.expect_status(200);
    assert_eq!(fleet.send("GET", "/shard", None).await.text("shard"), "far");
    fleet.send("POST", "/clusters", Some(json!({"name": "shop"}))).await.expect_status(503);

    let (far_id, far_cell) = add_cell(&fleet, "far", far()).await;
    let shop = fleet.create("shop").await;
    fleet.wait_for("shop", "/cells", json!([far_id])).await;
    fleet.send("POST", "/clusters", Some(json!({"name": "large", "replicas": 3}))).await.expect_status(409);

    // The other shard's cell would respond, but must not stand in.
    far_cell.set_response("ListRestorePoints", FakeResponse::Error(Code::Unavailable));
    near.set_response("ListRestorePoints", FakeResponse::Empty);
    fleet.send("GET", "/clusters/shop/restore-points", None).await.expect_status(503);
    let db = &harness.manager.state.db;
    db.put_backup_reader(shop, near_id, "2030-01-01T00:00:00Z".parse().unwrap()).await.unwrap();
    assert!(!db.backup_access(shop, near_id, harness.now()).await.unwrap().is_reader);

    // A signed descriptor counts only in its own shard.
    let descriptor = db.descriptor(shop).await.unwrap().unwrap().descriptor;
    assert!(descriptor.involves_shard(&far()) && !descriptor.involves_shard(&ShardName::default()));

    let listed = harness.send(&fleet.operator, "GET", "/api/v1/fleet/shards", None).await.body;
    let counts =
        |shard: &Value| json!([shard["name"], shard["cells"], shard["organizations"], shard["clusters"]]);
    let counts: Vec<Value> = listed["items"].as_array().unwrap().iter().map(counts).collect();
    assert_eq!(counts, [json!(["default", 1, 0, 0]), json!(["far", 1, 1, 1])]);
}

async fn a_hostile_cell_takes_a_bounded_part_of_a_manager(site: &mut Site) {
    let fleet = Box::pin(start(site)).await;
    let state = &fleet.harness.manager.state;
    let (_, _near) = add_cell(&fleet, "near", ShardName::default()).await;
    let (hostile_id, hostile) = add_cell(&fleet, "far", far()).await;

    // The second response has less than 1 MiB on the wire.
    let row = state.db.cells().await.unwrap().into_iter().find(|cell| cell.id == hostile_id).unwrap();
    let mut client = state.cells.client(&row).unwrap();
    for (elements, expected) in [(1_000, Code::Ok), (400_000, Code::ResourceExhausted)] {
        hostile.set_response("Report", FakeResponse::EmptyElements(elements));
        let response = client.report(fleet_rpc::ReportRequest::default()).await;
        assert_eq!(response.map_or_else(|status| status.code(), |_| Code::Ok), expected, "{elements}");
    }
    hostile.set_response("Report", FakeResponse::Empty);

    hostile.set_query_response("long", " ".repeat(9 << 20));
    let query = fleet_rpc::QueryClusterRequest { name: "long".to_owned(), ..Default::default() };
    assert_eq!(client.query_cluster(query).await.err().map(|status| status.code()), Some(Code::OutOfRange));

    // The flood starts when the manager opens its next health stream.
    hostile.set_frozen(true);
    WAIT.assert("the stream has ended", async || !state.observed.is_reachable(hostile_id)).await;
    hostile.set_response("WatchHealth", FakeResponse::Flood);
    let started = Instant::now();
    hostile.set_frozen(false);
    WAIT.assert("the manager reads the flood", async || hostile.flooded_messages() > 1_000).await;
    fleet.create("shop").await;

    // Each message is followed by a pause of at least 4 ms. The buffers of the connection hold the rest.
    let read = u32::try_from(hostile.flooded_messages().saturating_sub(600)).unwrap();
    assert!(Duration::from_millis(4) * read < started.elapsed(), "{read} in {:?}", started.elapsed());
}

async fn an_organization_moves_with_its_backups(site: &mut Site) {
    let fleet = Box::pin(start(site)).await;
    let state = &fleet.harness.manager.state;
    let config = &state.config;
    let (near_id, _near) = add_cell(&fleet, "near", ShardName::default()).await;
    let (far_id, far_cell) = add_cell(&fleet, "far", far()).await;
    let shop = fleet.create("shop").await;
    fleet.wait_for("shop", "/cells", json!([near_id])).await;
    let [old, new] = prefixes(config, shop);
    write_backup(config, shop, &old);

    // The old backup stays until a new cell has restored the copy.
    far_cell.set_response("VerifyRestorePoint", FakeResponse::Error(Code::OutOfRange));
    let started = fleet.send("POST", "/move", Some(json!({"shard": "far"}))).await.expect_status(202);
    assert_eq!(started.body["remaining"], 1);
    WAIT.assert("the verification has failed", async || {
        let status = fleet.send("GET", "/shard", None).await.body;
        status["clusters"][0]["problem"]
            .as_str()
            .is_some_and(|problem| problem.contains("old backup is kept"))
    })
    .await;
    fleet.wait_for("shop", "/cells", json!([far_id])).await;
    assert_eq!(object_names(&new), ["1.part", "audit.head", "key", "manifest"]);
    assert_eq!(object_names(&old), object_names(&new));
    let metric = async |name: &str| fleet.harness.metric(name).await.to_string();
    assert_eq!(metric("roadstead_fleet_shard_moves").await, "1");
    assert_eq!(metric("roadstead_fleet_shard_moves_stuck").await, "1");

    let key = backup_key(config, shop, &new);
    assert!(key.len() == 2 * OLD_KEY.len() && key.ends_with(&OLD_KEY), "the key has a new generation");
    assert_eq!(backup_key(config, shop, &old), OLD_KEY);
    for (cell, expected) in [(near_id, false), (far_id, true)] {
        let access = state.db.backup_access(shop, cell, fleet.harness.now()).await.unwrap();
        assert_eq!(access.is_replica, expected);
    }
    let is_told = async || {
        far_cell.assignment(shop).is_some_and(|held| held.directives_json.contains(r#""backup_shard":"far""#))
    };
    WAIT.assert("the new cell may use the backup", is_told).await;

    far_cell.set_response("VerifyRestorePoint", FakeResponse::Empty);
    shards::advance(&state.lifecycle, shop).await.unwrap();
    assert_eq!(fleet.send("GET", "/shard", None).await.body["remaining"], 0);
    assert!(object_names(&old).is_empty());
    assert_eq!(metric("roadstead_fleet_shard_moves").await, "0");

    // A cell of the old shard that was away may have written again.
    write_backup(config, shop, &old);
    fleet.send("DELETE", "/clusters/shop?purge=true", None).await.expect_status(202);
    WAIT.assert("it is purged", async || state.db.cluster_row(shop).await.unwrap().is_none()).await;
    assert!(object_names(&old).is_empty() && object_names(&new).is_empty());
}

async fn a_lost_cluster_moves_only_with_a_backup(site: &mut Site) {
    let fleet = Box::pin(start(site)).await;
    let state = &fleet.harness.manager.state;
    let (_, _near) = add_cell(&fleet, "near", ShardName::default()).await;
    let (far_id, far_cell) = add_cell(&fleet, "far", far()).await;
    let shop = fleet.create("shop").await;
    let row = async || state.db.cluster_row(shop).await.unwrap().unwrap();

    // A recovery during a move uses the new shard, whose cells cannot read the backup before the handover.
    far_cell.set_response("AssignCluster", FakeResponse::Error(Code::Unavailable));
    WAIT.assert("the recovery has started", async || {
        let generation = row().await.generation;
        state.db.start_cluster_recovery(shop, generation, &[far_id], fleet.harness.now()).await.unwrap()
    })
    .await;
    assert!(state.db.set_target_shard(&row().await, Some(&far())).await.unwrap());

    let [old, new] = prefixes(&state.config, shop);
    write_backup(&state.config, shop, &old);
    fs::remove_file(old.join("manifest")).unwrap();
    shards::advance(&state.lifecycle, shop).await.unwrap();
    assert_eq!(row().await.shard, ShardName::default());

    // The operator rolls the prefix back.
    write_backup(&state.config, shop, &old);
    shards::advance(&state.lifecycle, shop).await.unwrap();
    assert_eq!(row().await.shard, far());
    assert_eq!(object_names(&new), ["1.part", "audit.head", "key", "manifest"]);
}

#[tokio::test]
async fn a_handover_can_be_repeated_and_a_late_one_replaces_nothing() {
    let mut site = Site::new(None);
    let config = config(&mut site);
    let store = ManagerBucket::open(&config).unwrap().unwrap();
    let id = ClusterId::generate();
    let from = ShardName::default();
    let to = far();
    let [old, new] = prefixes(&config, id);
    write_backup(&config, id, &old);
    fs::File::create(old.join("2.part")).unwrap().set_len(1 << 30).unwrap();

    store.copy_backup(id, &from, &to).await.unwrap();
    assert_eq!(object_names(&new), ["1.part"], "garbage is not copied, and the copy is not usable yet");

    // The manager is killed after the first write of the handover.
    store.commit_handover(store.prepare_handover(id, &from, &to).await.unwrap()).await.unwrap();
    let key = backup_key(&config, id, &new);
    for name in ["manifest", "audit.head"] {
        fs::remove_file(new.join(name)).unwrap();
    }
    let late = store.prepare_handover(id, &from, &to).await.unwrap();
    store.commit_handover(store.prepare_handover(id, &from, &to).await.unwrap()).await.unwrap();
    assert_eq!(backup_key(&config, id, &new), key);
    assert_eq!(fs::read(new.join("manifest")).unwrap(), b"manifest");

    fs::write(new.join("manifest"), "written by a new cell").unwrap();
    assert!(store.commit_handover(late).await.is_err());
    assert_eq!(fs::read(new.join("manifest")).unwrap(), b"written by a new cell");

    // A cell cannot have the key of another cluster moved in place of this one's.
    fs::write(old.join("key"), config.fleet_key.wrap(ClusterId::generate(), &OLD_KEY).unwrap()).unwrap();
    let refused = store.prepare_handover(id, &from, &to).await;
    assert_matches!(refused.err(), Some(BucketError::UnusableBackup { .. }));
}

#[tokio::test]
async fn a_new_fleet_key_reaches_every_shard_despite_garbage() {
    let dir = tempfile::tempdir().unwrap();
    let key_file = dir.path().join("fleet.key");
    let mut site = Site::new(None);
    let config = ManagerConfig { fleet_key: FleetKey::create(&key_file).unwrap(), ..config(&mut site) };
    let id = ClusterId::generate();
    let [in_default, in_far] = prefixes(&config, id);
    let all = [in_default, in_far, bucket(&config).join(format!("shards/forgotten/{id}"))];
    for prefix in &all {
        write_backup(&config, id, prefix);
    }
    let [_, garbage] = prefixes(&config, ClusterId::generate());
    fs::create_dir(&garbage).unwrap();
    fs::write(garbage.join("key"), vec![0; 1 << 20]).unwrap();

    let key_id = add_fleet_key(&key_file).unwrap();
    config.fleet_key.reload().unwrap();
    assert!(config.fleet_key.activate(&key_id));
    ManagerBucket::open(&config).unwrap().unwrap().rewrap_backup_keys().await.unwrap();

    for prefix in &all {
        let unwrapped = config.fleet_key.unwrap(id, &fs::read(prefix.join("key")).unwrap()).unwrap();
        assert!(!unwrapped.stale, "{}", prefix.display());
    }
}
