//! Tests budgets against the allocator's figures, on a cluster that is held in memory.

use std::alloc::System;
use std::hint::black_box;

use api_machinery::Status;
use base_clock::SystemClock;
use base_memory::AccountingAllocator;
use base_net::tasks::TaskGroup;
use serde_json::Value;
use store_mvcc::{StorageQuota, Term, WriteCommand};
use store_raft::RaftGroup;
use tenant_auth::ClusterPki;
use tenant_client::{DeleteOptions, ListOptions, PatchRequest, SharedApi};
use tenant_outbound::{EgressConfig, EgressDialer};
use tenant_registry::bootstrap;

use super::*;

#[global_allocator]
static ALLOCATOR: AccountingAllocator<System> = AccountingAllocator(System);

const MIB: u64 = 1 << 20;
const CONFIG_MAPS: &str = "/v1/configmaps";

struct TestCluster {
    share: TenantShare,
    memory: Arc<ClusterMemory>,
    plane: Arc<ControlPlane>,
    api: SharedApi,
}

fn gvr(text: &str) -> Gvr {
    let part = |index| text.split('/').nth(index).unwrap().to_owned().into();
    Gvr { group: part(0), version: part(1), resource: part(2) }
}

impl TestCluster {
    async fn start() -> TestCluster {
        base_net::tls::install_crypto_provider();
        let id = ClusterId::generate();
        let share = TenantShare::new();
        let clock = SystemClock::shared();
        let group = RaftGroup::in_memory(KeySpaceLimits::DEFAULT);
        let pki = ClusterPki::generate().unwrap();
        group.space().set_memory(share.memory().clone());

        let first_command = bootstrap::command(&bootstrap::BootstrapOptions {
            now: clock.now(),
            keys: pki.to_entries(),
            client_ca_pem: pki.ca_pem().to_owned(),
            front_proxy_ca_pem: pki.front_proxy_ca().cert_pem().to_owned(),
            defaults: &[],
            dual_stack: false,
        });
        group.write(first_command.unwrap()).await.unwrap();

        let memory = ClusterMemory::new(id, &share, group.space());
        let config = tenant_apiserver::ControlPlaneConfig {
            tenant: id,
            group,
            pki,
            clock,
            dialer: None,
            egress: EgressDialer::new(&EgressConfig::default()).unwrap(),
            mount: None,
            dns_names: Vec::new(),
            ip_addresses: Vec::new(),
            tasks: TaskGroup::new(),
        };
        let plane = ControlPlane::start_with_share(share.clone(), config).unwrap();

        let mut user = UserInfo::component("tester");
        user.groups.push(UserInfo::MASTERS.to_owned());
        let api = plane.client(user, Some(Term(1)));
        TestCluster { share, memory, plane, api }
    }

    async fn create(&self, resource: &str, object: Value) -> Result<(), Status> {
        let namespace = (!resource.ends_with("definitions")).then(|| "default".to_owned());
        let options = CreateOptions { namespace, subresource: None };
        self.api.create(&gvr(resource), Document::from_value(object).unwrap(), options).await.map(drop)
    }

    async fn patch(&self, resource: &str, name: &str, patch: Value) -> Result<(), Status> {
        self.api
            .patch(&gvr(resource), None, Some("default"), name, PatchRequest::Merge(patch))
            .await
            .map(drop)
    }

    async fn count(&self, resource: &str) -> Result<usize, Status> {
        let gvr = gvr(resource);
        Ok(self.share.schedule(self.api.list(&gvr, ListOptions::default())).await?.items.len())
    }

    /// Evicts as if all events were old.
    fn evict(&self) {
        evict(&self.memory, &self.plane, i64::MAX);
    }
}

fn config_map(name: &str, letter: &str) -> Value {
    json!({"metadata": {"name": name}, "data": {"x": letter.repeat(10_000)}})
}

#[tokio::test]
async fn full_cluster_loses_history_then_refuses_growth_and_recovers() {
    const LEASES: &str = "coordination.k8s.io/v1/leases";
    let cluster = TestCluster::start().await;
    let (account, code) =
        (cluster.share.memory(), |result: Result<(), Status>| result.err().map(|error| error.code));
    cluster
        .create(LEASES, json!({"metadata": {"name": "l"}, "spec": {"holderIdentity": "a"}}))
        .await
        .unwrap();
    cluster.create(CONFIG_MAPS, config_map("first", "a")).await.unwrap();
    account.set_limit_bytes(4 * MIB);
    for letter in ["b", "c"].repeat(192) {
        cluster
            .patch(CONFIG_MAPS, "first", json!({"data": config_map("first", letter)["data"]}))
            .await
            .unwrap();
    }
    assert_eq!(code(cluster.create(CONFIG_MAPS, config_map("second", "a")).await), Some(507));
    cluster.evict();

    let mut created = 0;
    while cluster.create(CONFIG_MAPS, config_map(&format!("m{created}"), "a")).await.is_ok() {
        created += 1;
        assert!(!account.is_over_budget());
    }
    assert!(created >= 200, "history was evicted, but only {created} objects fit");

    account.set_limit_bytes(2 * MIB);
    cluster.evict();
    for (case, result, expected) in [
        ("a create", cluster.create(CONFIG_MAPS, json!({"metadata": {"name": "tiny"}})).await, Some(507)),
        ("a repeated create", cluster.create(CONFIG_MAPS, config_map("m0", "a")).await, Some(409)),
        ("growth", cluster.patch(CONFIG_MAPS, "m0", json!({"data": {"y": "y"}})).await, Some(507)),
        ("shrinking", cluster.patch(CONFIG_MAPS, "m0", json!({"data": {"x": "x"}})).await, None),
        ("a renewal", cluster.patch(LEASES, "l", json!({"spec": {"holderIdentity": "longer"}})).await, None),
    ] {
        assert_eq!(code(result), expected, "{case}");
    }
    for number in 0..created {
        let name = format!("m{number}");
        cluster
            .api
            .delete(&gvr(CONFIG_MAPS), Some("default"), &name, DeleteOptions::default())
            .await
            .unwrap();
    }
    cluster.evict();
    cluster.create(CONFIG_MAPS, config_map("second", "a")).await.unwrap();
}

#[tokio::test]
async fn new_default_does_not_multiply_beyond_the_limit() {
    const DEFINITIONS: &str = "apiextensions.k8s.io/v1/customresourcedefinitions";
    const WIDGETS: &str = "example.com/v1/widgets";
    const OBJECTS: usize = 300;
    let cluster = TestCluster::start().await;
    let account = cluster.share.memory();
    let names =
        json!({"plural": "widgets", "singular": "widget", "kind": "Widget", "listKind": "WidgetList"});
    let versions = |default_bytes: usize| {
        let mut text = json!({"type": "string"});
        if default_bytes > 0 {
            text["default"] = "x".repeat(default_bytes).into();
        }
        json!([{"name": "v1", "served": true, "storage": true,
            "schema": {"openAPIV3Schema": {"type": "object", "properties": {"text": text}}}}])
    };
    let patch_definition = async |subresource: Option<&'static str>, patch: Value| {
        let definitions = gvr(DEFINITIONS);
        let patch = PatchRequest::Merge(patch);
        cluster.api.patch(&definitions, subresource, None, "widgets.example.com", patch).await.unwrap();
    };
    let definition = json!({"metadata": {"name": "widgets.example.com"},
        "spec": {"group": "example.com", "scope": "Namespaced", "names": names, "versions": versions(0)}});
    cluster.create(DEFINITIONS, definition).await.unwrap();
    let conditions = ["NamesAccepted", "Established"].map(|kind| json!({"type": kind, "status": "True"}));
    patch_definition(Some("status"), json!({"status": {"acceptedNames": names, "conditions": conditions}}))
        .await;
    for number in 0..OBJECTS {
        let widget = json!({"apiVersion": "example.com/v1", "kind": "Widget", "metadata": {"name": format!("w{number}")}});
        cluster.create(WIDGETS, widget).await.unwrap();
    }
    assert_eq!(cluster.count(WIDGETS).await.unwrap(), OBJECTS);
    let baseline = account.allocated_bytes();
    account.set_limit_bytes(2 * baseline + 4 * MIB);

    // This default is applied on reads, and its copies take 9 MB.
    patch_definition(None, json!({"spec": {"versions": versions(30_000)}})).await;
    assert_eq!(cluster.count(WIDGETS).await.unwrap_err().code, 429);
    assert!((baseline + 2 * MIB..account.limit_bytes()).contains(&account.allocated_bytes()));
    cluster.evict();
    assert!(account.allocated_bytes() < baseline + MIB, "the copies were evicted");

    // This one is too large to be applied on reads.
    account.set_limit_bytes(baseline + 32 * MIB);
    patch_definition(None, json!({"spec": {"versions": versions(1_000_000)}})).await;
    assert_eq!(cluster.count(WIDGETS).await.unwrap(), OBJECTS);
    assert!(!account.is_under_pressure());
}

#[tokio::test(start_paused = true)]
async fn control_loop_over_the_limit_is_dropped_reported_and_restarted_with_backoff() {
    let cluster = TestCluster::start().await;
    let (account, (starts, mut started)) =
        (cluster.share.memory().clone(), tokio::sync::mpsc::unbounded_channel());
    account.set_limit_bytes(64 * MIB);

    let control_loop = move || {
        let state = account.run(|| black_box(Vec::<u8>::with_capacity(100 << 20)));
        let starts = starts.clone();
        async move {
            starts.send(Instant::now()).unwrap();
            std::future::pending::<()>().await;
            drop(state);
        }
    };
    tokio::spawn(run_within_limit(cluster.memory.clone(), cluster.plane.clone(), "scheduler", control_loop));

    let mut previous = started.recv().await.unwrap();
    for (events, expected_seconds) in [(1, 5), (2, 10)] {
        assert!(cluster.memory.must_stop_loops());
        cluster.memory.over_limit.notify_waiters();
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert!(!cluster.memory.must_stop_loops());
        assert_eq!(cluster.count("/v1/events").await.unwrap(), events);

        let restarted = started.recv().await.unwrap();
        assert_eq!((restarted - previous).as_secs(), expected_seconds);
        previous = restarted;
    }
}

#[test]
fn largest_clusters_are_limited_first() {
    // In MiB. Clusters may fill 8,500 of the total of 10,000.
    for (case, resident, sizes, expected_limit, refuses_wakes) in [
        ("an empty cell", 500, vec![], 8000, false),
        ("the largest may take what is free", 1600, vec![100, 1000], 7900, false),
        ("only the largest shrinks", 8900, vec![100, 2000, 6300], 5900, false),
        ("large ones share equally", 8900, vec![100, 4100, 4200], 3950, false),
        ("memory without an owner counts", 9100, vec![100, 3000], 2400, true),
        ("small clusters are never limited", 9500, vec![10; 900], 64, true),
    ] {
        let actual =
            plan(10_000 * MIB, resident * MIB, sizes.into_iter().map(|size: u64| size * MIB).collect());
        assert_eq!(actual, MemoryPlan { max_limit_bytes: expected_limit * MIB, refuses_wakes }, "{case}");
    }
}

#[test]
fn budget_follows_the_setting_the_quota_and_the_cell() {
    // In MiB.
    for (case, own, quota, default, dedicated_total, expected) in [
        ("the default", None, 512, 1024, None, 1024),
        ("a small default", None, 512, 128, None, 128),
        ("a raised quota", None, 1024, 1024, None, 2048),
        ("its own budget", Some(100), 1024, 1024, Some(8000), 100),
        ("a dedicated cell", None, 512, 1024, Some(8000), 6000),
    ] {
        let space = KeySpace::new(KeySpaceLimits::DEFAULT);
        let bytes = |size: u64| size * MIB;
        let ops = vec![
            KeySpace::memory_budget_op(own.map(bytes)),
            StorageQuota { bytes: bytes(quota), keys: 9 }.to_op(),
        ];
        space.apply(Term(1), &WriteCommand { ops, ..WriteCommand::default() }).unwrap();
        assert_eq!(
            budget_bytes(&space, bytes(default), dedicated_total.map(bytes)),
            bytes(expected),
            "{case}"
        );
    }
}

#[test]
fn only_a_runaway_or_the_largest_cluster_of_an_exhausted_cell_is_blamed() {
    // In MiB, with a budget of 100 and a total of 1,000. Each neighbor uses 50, and the cluster grows after the
    // sample. The pages are never touched, so the test needs little real memory.
    for (case, resident, neighbors, growth, is_reading_backup, is_culprit, is_oom_suspect) in [
        ("over its budget", 100, 1, 400, false, false, false),
        ("far over its budget", 100, 1, 640, false, true, false),
        ("a large restore", 100, 1, 640, true, false, false),
        ("a nearly full cell", 800, 15, 110, false, false, true),
        ("an exhausted cell", 800, 15, 160, false, true, true),
        ("a cell full of small clusters", 990, 19, 10, false, false, false),
        ("most memory belongs to no cluster", 800, 1, 160, false, false, false),
    ] {
        let monitor = MemoryMonitor::new(None, None);
        let space = Arc::new(KeySpace::new(KeySpaceLimits::DEFAULT));

        let open_cluster = || {
            let id = ClusterId::generate();
            ClusterMemory::new(id, &monitor.share(id), &space)
        };
        let allocate = |cluster: &ClusterMemory, mib: usize| {
            cluster.account.run(|| black_box(Vec::<u8>::with_capacity((mib << 20) - 64)))
        };

        let mut clusters: Vec<_> = std::iter::repeat_with(open_cluster).take(neighbors).collect();
        let _neighbor_blocks: Vec<_> = clusters.iter().map(|neighbor| allocate(neighbor, 50)).collect();
        let cluster = open_cluster();
        cluster.budget_bytes.store(100 * MIB, Relaxed);
        clusters.push(cluster.clone());
        monitor.record(clusters, 1000 * MIB, resident * MIB);

        let _read = is_reading_backup.then(|| cluster.begin_backup_read());
        let _block = allocate(&cluster, growth);

        let expected = Suspects {
            culprit: is_culprit.then_some(cluster.id),
            oom_suspect: is_oom_suspect.then_some(cluster.id),
        };
        assert_eq!(monitor.suspects(Instant::now()), expected, "{case}");
    }
}

#[test]
fn anonymous_connections_fit_into_the_budget() {
    for (budget_mib, expected) in [(16, 8), (128, 64), (1024, 512), (8192, 768)] {
        let monitor = MemoryMonitor::new(Some(budget_mib * MIB), None);
        assert_eq!(monitor.max_unauthenticated_connections(), expected, "{budget_mib}");
    }
}
