//! Runs the conformance suite against the fake provider, directly and over gRPC, and tests the server's grants.

use std::assert_matches;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use base_brake::TestBrake;
use base_ids::{ClusterId, FleetMemberId, OrgId};
use base_mtls::{TlsIdentity, member_dns_name};
use base_net::pki::{Ca, CertificateAndKey, CertificateProfile, YEAR};
use base_net::tasks::TaskGroup;
use base_poll::Wait;
use cloud_interface::fake::{FakeProvider, ProviderCall};
use cloud_interface::suite::{self, SuiteHarness};
use cloud_interface::{
    ApplicationCredential, AssumedRole, CallScope, CloudAccess, CloudError, CloudProvider, ClusterClaim,
    ClusterGrant, DesiredResource, GrantPartition, InventoryItem, LoadBalancerTarget, ProviderIdentity,
    RemoteProvider, ResourceKind, ResourceSpec, ServerIdentity, SharedCloud, SnapshotSetMember,
    SnapshotSetSpec, TLS_NAME, VolumeSpec, in_scope, partition_of, serve, watch_identity_file,
};
use parking_lot::Mutex;
use tokio::net::TcpListener;

fn issue(ca: &Ca, name: &str, id: FleetMemberId) -> CertificateAndKey {
    ca.issue(&CertificateProfile {
        common_name: name.to_owned(),
        dns_names: vec![name.to_owned(), member_dns_name(name, id)],
        server: true,
        client: true,
        lifetime: YEAR,
        ..CertificateProfile::default()
    })
    .unwrap()
}

fn identity(ca: &Ca, name: &str) -> TlsIdentity {
    TlsIdentity::new(ca.cert_pem(), &issue(ca, name, FleetMemberId::generate())).unwrap()
}

/// Returns the scope of a new organization that has its own account.
fn own_account() -> CallScope {
    let organization = OrgId::generate();
    let role =
        AssumedRole { role_arn: format!("arn:{organization}"), external_id: format!("{organization}-x") };
    let access = CloudAccess { role: Some(role), ..CloudAccess::default() };
    CallScope { fleet: None, organization: Some(organization), access }
}

fn grant_for(cell: FleetMemberId) -> ClusterGrant {
    ClusterGrant {
        cells: vec![FleetMemberId::generate(), cell],
        organization_name: "red".parse().unwrap(),
        scope: own_account(),
        accounts_revision: 1,
        is_denied: false,
        snapshots: Default::default(),
    }
}

fn remote_provider(address: SocketAddr, server_name: &str, identity: &TlsIdentity) -> RemoteProvider {
    RemoteProvider::new(address, server_name, identity, Arc::new(TestBrake::Released)).unwrap()
}

/// A provider that serves over gRPC, and the clients of a shared cell and of a manager.
struct ServedProvider {
    fake: FakeProvider,
    address: SocketAddr,
    cell_id: FleetMemberId,
    cell: RemoteProvider,
    manager: RemoteProvider,
}

impl ServedProvider {
    async fn start(
        ca: &Ca,
        server: &ServerIdentity,
        cell_id: FleetMemberId,
        tasks: &TaskGroup,
    ) -> ServedProvider {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let fake = FakeProvider::with_all_features();
        serve(listener, server, fake.shared(), tasks);

        let cell = TlsIdentity::new(ca.cert_pem(), &issue(ca, "cell", cell_id)).unwrap();
        let cell = remote_provider(address, TLS_NAME, &cell);
        let manager = remote_provider(address, TLS_NAME, &identity(ca, "manager"));
        ServedProvider { fake, address, cell_id, cell, manager }
    }

    /// Starts a provider that admits only the machines of the organization `red`.
    async fn new(tasks: &TaskGroup) -> (Ca, ServedProvider) {
        base_net::tls::install_crypto_provider();
        let ca = Ca::generate("fleet").unwrap();
        let server = ServerIdentity::new(identity(&ca, TLS_NAME), Some(vec!["red".parse().unwrap()]));
        let served = ServedProvider::start(&ca, &server, FleetMemberId::generate(), tasks).await;
        (ca, served)
    }

    /// Makes `grant` the only one in the cluster's partition.
    async fn set_grant(&self, cluster: ClusterId, grant: Option<ClusterGrant>) {
        self.manager.update_grants(Some(&partition(cluster, grant))).await.unwrap();
    }

    /// Returns a harness whose clusters the cell hosts.
    async fn harness(&self) -> SuiteHarness {
        let clusters: BTreeMap<u8, ClusterId> =
            (0..16).map(|_| ClusterId::generate()).map(|id| (partition_of(id), id)).collect();
        for cluster in clusters.values() {
            self.set_grant(*cluster, Some(grant_for(self.cell_id))).await;
        }
        let clusters = Mutex::new(clusters);
        let new_cluster = Box::new(move || clusters.lock().pop_first().unwrap().1);
        let manager: Option<SharedCloud> = Some(Arc::new(self.manager.clone()));
        SuiteHarness { new_cluster, manager, ..SuiteHarness::new(Arc::new(self.cell.clone())) }
    }
}

fn partition(cluster: ClusterId, grant: Option<ClusterGrant>) -> GrantPartition {
    let grants = grant.map(|grant| (cluster, grant)).into_iter().collect();
    GrantPartition { index: partition_of(cluster), digest: "digest".to_owned(), grants }
}

#[tokio::test]
async fn fake_passes_conformance_suite() {
    let harness = SuiteHarness::new(FakeProvider::new().shared());
    suite::machines(&harness).await;
    suite::balancers(&harness).await;
}

#[tokio::test]
async fn fake_passes_the_suites_of_networks_and_placement() {
    let harness = SuiteHarness::new(FakeProvider::with_all_features().shared());
    suite::networks(&harness).await;
    suite::placement(&harness).await;
}

#[tokio::test]
async fn fake_passes_conformance_suite_over_grpc() {
    let tasks = TaskGroup::new();
    let (_, served) = ServedProvider::new(&tasks).await;
    let harness = served.harness().await;
    suite::machines(&harness).await;
    suite::balancers(&harness).await;
    assert!(served.fake.count(ProviderCall::CreateMachine) > 3);
    tasks.stop(std::time::Duration::from_secs(5)).await;
}

#[tokio::test]
async fn rejects_untrusted_callers_and_reports_unavailable_provider() {
    let tasks = TaskGroup::new();
    let (ca, served) = ServedProvider::new(&tasks).await;
    let cluster = ClusterId::generate();
    served.set_grant(cluster, Some(grant_for(served.cell_id))).await;
    let ServedProvider { fake, address, cell: remote, .. } = served;
    remote.describe().await.unwrap();

    let foreign = Ca::generate("fleet").unwrap();
    let untrusted = remote_provider(address, TLS_NAME, &identity(&foreign, "cell"));
    let error = untrusted.describe().await.unwrap_err();
    assert_matches!(error, CloudError::Unavailable(_), "{error}");
    assert_eq!(fake.count(ProviderCall::Describe), 1);

    let gateway = remote_provider(address, TLS_NAME, &identity(&ca, "gateway"));
    let error = gateway.describe().await.unwrap_err();
    assert!(error.to_string().contains("only cells"), "{error}");
    assert_eq!(fake.count(ProviderCall::Describe), 1);

    let other_name = member_dns_name(TLS_NAME, FleetMemberId::generate());
    let misdirected = remote_provider(address, &other_name, &identity(&ca, "cell"));
    assert_matches!(misdirected.describe().await, Err(CloudError::Unavailable(_)));
    assert_eq!(fake.count(ProviderCall::Describe), 1);

    fake.fail(ProviderCall::ListMachines, CloudError::Exhausted("enough".to_owned()));
    let error = remote.list_machines(cluster).await.unwrap_err();
    assert_eq!(error, CloudError::Exhausted("enough".to_owned()));

    tasks.stop(std::time::Duration::from_secs(5)).await;
    let error = remote.describe().await.unwrap_err();
    assert_matches!(error, CloudError::Unavailable(_), "{error}");
}

/// Makes every call of the protocol about `cluster`, in the order of `cloud.proto`. Returns one letter for each: `y`
/// if it succeeded, `n` if it lacked a grant, `m` if it needs a manager, and `d` if new resources are not enabled.
async fn try_every_call(cell: &RemoteProvider, cloud: SharedCloud, cluster: ClusterId) -> String {
    let harness = SuiteHarness::new(cloud.clone());
    let volume = ResourceSpec {
        cluster,
        client_token: "three".parse().unwrap(),
        id: None,
        name: String::new(),
        tags: BTreeMap::new(),
        desired: DesiredResource::Volume(VolumeSpec::default()),
    };
    let member = SnapshotSetMember {
        client_token: "four".parse().unwrap(),
        name: String::new(),
        volume_id: "unknown".to_owned(),
    };
    let set = SnapshotSetSpec {
        cluster,
        set_token: "five".parse().unwrap(),
        tags: BTreeMap::new(),
        members: vec![member],
    };
    let item = InventoryItem {
        kind: "volume".to_owned(),
        id: "unknown".to_owned(),
        cluster: Some(cluster),
        organization: None,
        retained: false,
        created_at: None,
    };

    let outcomes =
        [
            cloud.describe().await.map(drop),
            cloud.create_machine(&harness.machine(cluster, "one", "one")).await.map(drop),
            cloud.list_machines(cluster).await.map(drop),
            cloud.delete_machine(cluster, "unknown").await,
            // Only a call that reaches the provider gets this error.
            cloud.reboot_machine(cluster, "unknown").await.or_else(|error| {
                if error == CloudError::no_running_machine("unknown") { Ok(()) } else { Err(error) }
            }),
            cloud.boot_log(cluster, "unknown").await.map(drop).or_else(|error| {
                if error == CloudError::no_machine("unknown") { Ok(()) } else { Err(error) }
            }),
            cloud.ensure_balancer(&harness.balancer(cluster, "two")).await.map(drop),
            cloud.list_balancers(cluster).await.map(drop),
            cloud.delete_balancer(cluster, "unknown").await,
            cloud.ensure_resource(&volume).await.map(drop),
            cloud
                .ensure_snapshot_set(&set)
                .await
                .map(drop)
                .or_else(|error| if error == CloudError::no_volume("unknown") { Ok(()) } else { Err(error) }),
            cloud.list_resources(cluster, ResourceKind::Volume).await.map(drop),
            cloud.delete_resource(cluster, ResourceKind::Volume, "unknown").await,
            cloud.hand_over_volume(cluster, "unknown").await,
            cloud.check_account().await.map(drop),
            cloud.list_inventory().await.map(drop),
            cloud.delete_inventory_item(&item).await,
            cell.update_grants(Some(&partition(cluster, None))).await.map(drop),
        ];
    let protocol = include_str!("../../../../proto/cloud/v1/cloud.proto");
    assert_eq!(outcomes.len(), protocol.matches("\n  rpc ").count(), "a call is missing here");

    let letter = |outcome: Result<(), CloudError>| match outcome {
        Ok(()) => 'y',
        Err(CloudError::Unavailable(message)) if message.contains("has no grant") => 'n',
        Err(CloudError::Unavailable(message)) if message.contains("only managers") => 'm',
        Err(CloudError::Unsupported(_)) => 'd',
        Err(error) => panic!("{error}"),
    };
    outcomes.into_iter().map(letter).collect()
}

#[tokio::test]
async fn a_shared_cell_may_act_only_for_the_clusters_that_it_hosts() {
    let tasks = TaskGroup::new();
    let (_, served) = ServedProvider::new(&tasks).await;
    let hosted = || grant_for(served.cell_id);
    let blue = "blue".parse().unwrap();

    for (case, grant, expected) in [
        ("its cluster", Some(hosted()), "yyyyyyyyyyyyymmmmm"),
        ("a cluster of other cells", Some(grant_for(FleetMemberId::generate())), "nnnnnnnnnnnnnmmmmm"),
        ("a cluster that has left the fleet", None, "nnnnnnnnnnnnnmmmmm"),
        (
            "a grant with an older account",
            Some(ClusterGrant { accounts_revision: 0, ..hosted() }),
            "nnnnnnnnnnnnnmmmmm",
        ),
        (
            "a grant with a newer account",
            Some(ClusterGrant { accounts_revision: 2, ..hosted() }),
            "yyyyyyyyyyyyymmmmm",
        ),
        ("a denied provider", Some(ClusterGrant { is_denied: true, ..hosted() }), "ydyyyydyyddyymmmmm"),
        (
            "an unlisted organization",
            Some(ClusterGrant { organization_name: blue, ..hosted() }),
            "ydyyyyyyyddyymmmmm",
        ),
    ] {
        let cluster = ClusterId::generate();
        served.set_grant(cluster, Some(hosted())).await;
        served.set_grant(cluster, grant).await;

        let calls_before = served.fake.calls().len();
        let cloud = Arc::new(served.cell.for_cluster(ClusterClaim { cluster, accounts_revision: 1 }));
        assert_eq!(try_every_call(&served.cell, cloud, cluster).await, expected, "{case}");
        assert_eq!(served.fake.calls().len() > calls_before, expected.contains('y'), "{case}");
    }
}

#[tokio::test]
async fn a_cell_cannot_choose_the_account_or_borrow_another_grant() {
    let tasks = TaskGroup::new();
    let (_, served) = ServedProvider::new(&tasks).await;
    let own = ClusterId::generate();
    let own_grant = grant_for(served.cell_id);
    let foreign =
        std::iter::repeat_with(ClusterId::generate).find(|id| partition_of(*id) != partition_of(own));
    let foreign = foreign.unwrap();
    let foreign_grant = grant_for(FleetMemberId::generate());
    served.set_grant(own, Some(own_grant.clone())).await;
    served.set_grant(foreign, Some(foreign_grant.clone())).await;

    let cell: SharedCloud = Arc::new(served.cell.clone());
    let claiming =
        |cluster| Arc::new(served.cell.for_cluster(ClusterClaim { cluster, accounts_revision: 0 }));
    let disguises: [SharedCloud; 3] =
        [in_scope(&cell, &foreign_grant.scope), in_scope(&cell, &CallScope::default()), claiming(own)];
    for cloud in disguises {
        assert_eq!(try_every_call(&served.cell, cloud.clone(), foreign).await, "ynnnnnnnnnnnnmmmmm");
        assert_ne!(served.fake.last_scope(), foreign_grant.scope);
        assert_eq!(try_every_call(&served.cell, cloud, own).await, "yyyyyyyyyyyyymmmmm");
        assert_eq!(served.fake.last_scope(), own_grant.scope);
    }

    assert_eq!(try_every_call(&served.cell, claiming(foreign), own).await, "nyyyyyyyyyyyymmmmm");
    assert_eq!(served.fake.last_scope(), own_grant.scope);
}

#[tokio::test]
async fn a_cell_cannot_target_the_machines_of_another_cluster() {
    let tasks = TaskGroup::new();
    let (_, served) = ServedProvider::new(&tasks).await;
    let harness = served.harness().await;
    let cluster = (harness.new_cluster)();
    let ServedProvider { fake, cell: remote, .. } = served;

    let own = fake.create_machine(&harness.machine(cluster, "one", "one")).await.unwrap();
    let foreign = fake.create_machine(&harness.machine(ClusterId::generate(), "two", "two")).await.unwrap();
    let targets =
        [(&own, &own), (&own, &foreign), (&foreign, &foreign)].map(|(named, reached)| LoadBalancerTarget {
            name: named.name.clone(),
            address: reached.addresses[0],
            machine_id: Some(named.id.clone()),
        });

    let mut spec = harness.balancer(cluster, "three");
    spec.targets = targets.to_vec();
    remote.ensure_balancer(&spec).await.unwrap();
    assert_eq!(fake.balancers()[0].0.targets, targets[..1].to_vec());
}

fn write_identity(path: &std::path::Path, ca: &Ca) {
    let CertificateAndKey { cert_pem, key_pem } = issue(ca, TLS_NAME, FleetMemberId::generate());
    let file = ProviderIdentity {
        name: "fake".to_owned(),
        address: ([127, 0, 0, 1], 0).into(),
        ca_pem: ca.cert_pem().to_owned(),
        cert_pem,
        key_pem,
        removed_members: [].into(),
        machines_only_for: None,
    };
    std::fs::write(path, serde_json::to_vec(&file).unwrap()).unwrap();
}

#[tokio::test]
async fn provider_follows_its_identity_file() {
    let dir = tempfile::tempdir().unwrap();
    let tasks = TaskGroup::new();
    let path = dir.path().join("identity.json");
    assert!(watch_identity_file(&path, &tasks).unwrap_err().to_string().contains("provider join"));

    let old = Ca::generate("old").unwrap();
    let new = Ca::generate("new").unwrap();
    write_identity(&path, &old);
    let (file, server) = watch_identity_file(&path, &tasks).unwrap();
    assert!(!format!("{file:?}").contains("PRIVATE KEY"));
    let served = ServedProvider::start(&old, &server, FleetMemberId::generate(), &tasks).await;
    served.cell.describe().await.unwrap();

    write_identity(&path, &new);
    let new_cell = remote_provider(served.address, TLS_NAME, &identity(&new, "cell"));
    let wait = Wait::up_to(std::time::Duration::from_secs(30)).every_ms(50);
    wait.assert("the file is reloaded", async || new_cell.describe().await.is_ok()).await;
    served.cell.describe().await.unwrap_err();
}

#[tokio::test]
async fn grants_survive_a_restart_without_a_manager() {
    let dir = tempfile::tempdir().unwrap();
    let tasks = TaskGroup::new();
    let path = dir.path().join("identity.json");
    let ca = Ca::generate("fleet").unwrap();
    write_identity(&path, &ca);
    let cell = FleetMemberId::generate();
    let start = async || {
        let (_, server) = watch_identity_file(&path, &tasks).unwrap();
        ServedProvider::start(&ca, &server, cell, &tasks).await
    };
    let cluster = ClusterId::generate();
    let digest = async |served: &ServedProvider| {
        served.manager.update_grants(None).await.unwrap().remove(&partition_of(cluster))
    };

    // A grant that cannot be stored takes effect, but its digest makes the manager send it again.
    let directory = dir.path().join("grants");
    let first = start().await;
    std::fs::write(&directory, "not a directory").unwrap();
    first.set_grant(cluster, Some(grant_for(cell))).await;
    first.cell.list_machines(cluster).await.unwrap();
    assert_eq!(digest(&first).await.as_deref(), Some("unsaved"));

    std::fs::remove_file(&directory).unwrap();
    first.set_grant(cluster, Some(grant_for(cell))).await;
    let second = start().await;
    second.cell.list_machines(cluster).await.unwrap();
    assert_eq!(digest(&second).await.as_deref(), Some("digest"));

    second.set_grant(cluster, None).await;
    start().await.cell.list_machines(cluster).await.unwrap_err();

    std::fs::write(directory.join(format!("{:02x}.json", partition_of(cluster))), "damaged").unwrap();
    assert_eq!(digest(&start().await).await, None);
}

const SECRET: &str = "hunter2-hunter2";

/// Returns a grant of an organization that has its own OpenStack project.
fn grant_with_credential(cell: FleetMemberId) -> ClusterGrant {
    let mut grant = grant_for(cell);
    let credential = ApplicationCredential { id: "credential-id".to_owned(), secret: SECRET.to_owned() };
    grant.scope.access = CloudAccess { application_credential: Some(credential), ..CloudAccess::default() };
    assert!(!format!("{grant:?}").contains(SECRET));
    grant
}

#[tokio::test]
async fn a_secret_is_stored_encrypted_and_survives_a_restart_and_a_new_key() {
    let dir = tempfile::tempdir().unwrap();
    let tasks = TaskGroup::new();
    let path = dir.path().join("identity.json");
    let ca = Ca::generate("fleet").unwrap();
    write_identity(&path, &ca);
    let cell = FleetMemberId::generate();
    let cluster = ClusterId::generate();
    let grant = grant_with_credential(cell);
    let stored = || {
        std::fs::read_to_string(dir.path().join(format!("grants/{:02x}.json", partition_of(cluster))))
            .unwrap()
    };

    // Only the first provider sees its identity file change. The others stand for later starts.
    let (_, server) = watch_identity_file(&path, &tasks).unwrap();
    ServedProvider::start(&ca, &server, cell, &tasks).await.set_grant(cluster, Some(grant.clone())).await;
    let restart = async |path: &std::path::Path| {
        let reloading = TaskGroup::new();
        let (_, server) = watch_identity_file(path, &reloading).unwrap();
        reloading.stop(std::time::Duration::from_secs(5)).await;
        let served = ServedProvider::start(&ca, &server, cell, &tasks).await;
        let scope = served.cell.list_machines(cluster).await.ok().map(|_| served.fake.last_scope());
        (scope, served.manager.update_grants(None).await.unwrap().remove(&partition_of(cluster)).unwrap())
    };
    let serving = (Some(grant.scope), "digest".to_owned());
    let with_first_key = stored();
    assert!(with_first_key.contains("credential-id") && !with_first_key.contains(SECRET), "{with_first_key}");
    assert_eq!(restart(&path).await, serving);

    // With another key, the cluster has no grant until a manager sends it, and never acts in the operator's account.
    let other_path = dir.path().join("other.json");
    write_identity(&other_path, &ca);
    assert_eq!(restart(&other_path).await, (None, "unsaved".to_owned()));

    std::fs::rename(&other_path, &path).unwrap();
    let wait = Wait::up_to(std::time::Duration::from_secs(30)).every_ms(50);
    wait.assert("the grants are stored again", async || stored() != with_first_key).await;
    assert!(!stored().contains(SECRET));
    assert_eq!(restart(&path).await, serving);
}

#[tokio::test]
async fn a_cell_gets_no_secret_in_an_error_and_no_token_in_a_boot_log() {
    let tasks = TaskGroup::new();
    let (_, served) = ServedProvider::new(&tasks).await;
    let cluster = ClusterId::generate();
    served.set_grant(cluster, Some(grant_with_credential(served.cell_id))).await;

    served.fake.fail(ProviderCall::ListMachines, CloudError::Denied(format!("{SECRET} has expired")));
    let error = served.cell.list_machines(cluster).await.unwrap_err();
    assert_eq!(error, CloudError::Denied("[redacted] has expired".to_owned()));

    let mut spec = SuiteHarness::new(served.fake.shared()).machine(cluster, "one", "one");
    spec.join.token = "abcdef.0123456789abcdef".to_owned();
    let machine = served.cell.create_machine(&spec).await.unwrap();
    assert!(served.fake.boot_log(cluster, &machine.id).await.unwrap().contains(&spec.join.token));
    assert_eq!(served.cell.boot_log(cluster, &machine.id).await.unwrap(), "Joining as one with [redacted]\n");
}

#[tokio::test]
async fn fake_passes_volume_suite_over_grpc() {
    let tasks = TaskGroup::new();
    let (_, served) = ServedProvider::new(&tasks).await;
    suite::volumes(&served.harness().await).await;
    assert!(served.fake.resources().is_empty());
    tasks.stop(std::time::Duration::from_secs(5)).await;
}

#[tokio::test]
async fn fake_passes_the_suite_of_snapshot_sets_over_grpc_with_and_without_them() {
    for has_sets in [true, false] {
        let tasks = TaskGroup::new();
        let (_, served) = ServedProvider::new(&tasks).await;
        served.fake.offer_snapshot_sets(has_sets);
        assert_eq!(served.cell.describe().await.unwrap().capabilities.snapshot_sets, has_sets);

        suite::snapshot_sets(&served.harness().await).await;
        assert!(served.fake.resources().is_empty());
        tasks.stop(std::time::Duration::from_secs(5)).await;
    }
}

#[tokio::test]
async fn fake_passes_the_suites_of_forked_volumes_and_the_handover() {
    let fake = FakeProvider::with_all_features();
    let harness = SuiteHarness::new(fake.shared());
    suite::forked_volumes(&harness).await;
    let id = suite::handover(&harness).await;
    assert_eq!((fake.resources(), fake.handed_over_volumes()), (vec![], vec![id]));
}

#[tokio::test]
async fn a_cell_needs_a_grant_for_each_snapshot_of_another_cluster() {
    let tasks = TaskGroup::new();
    let (_, served) = ServedProvider::new(&tasks).await;
    let source = ClusterId::generate();
    let fork = ClusterId::generate();
    let request = |cluster, token: &str, desired| ResourceSpec {
        cluster,
        client_token: token.parse().unwrap(),
        id: None,
        name: String::new(),
        tags: BTreeMap::new(),
        desired,
    };
    let original = DesiredResource::Volume(VolumeSpec { size_bytes: 7, ..VolumeSpec::default() });
    let volume_id = served.fake.ensure_resource(&request(source, "data", original)).await.unwrap().id;
    let of_volume = DesiredResource::Snapshot { volume_id, retain: false };
    let snapshot = served.fake.ensure_resource(&request(source, "fork", of_volume)).await.unwrap().id;

    let filled = VolumeSpec {
        snapshot_id: Some(snapshot.clone()),
        snapshot_owner: Some(source),
        ..VolumeSpec::default()
    };
    let mut spec = request(fork, "data", DesiredResource::Volume(filled));
    let grant = async |snapshots: &[(&str, ClusterId)]| {
        let snapshots = snapshots.iter().map(|(id, owner)| ((*id).to_owned(), *owner)).collect();
        served.set_grant(fork, Some(ClusterGrant { snapshots, ..grant_for(served.cell_id) })).await;
    };

    for granted in [&[][..], &[("another", source)], &[(&snapshot, ClusterId::generate())]] {
        grant(granted).await;
        let refusal = served.cell.ensure_resource(&spec).await.unwrap_err();
        assert!(refusal.is_outcome_certain() && refusal.to_string().contains("no grant"), "{refusal}");
        assert_eq!(served.fake.resources().len(), 2, "{granted:?}");
    }

    grant(&[(&snapshot, source)]).await;
    let copy = served.cell.ensure_resource(&spec).await.unwrap();
    assert_eq!((copy.cluster, copy.size_bytes), (fork, 7));

    // The volume needs no grant once it exists, and a lost one is not replaced.
    grant(&[]).await;
    assert_eq!(served.cell.ensure_resource(&spec).await.unwrap(), copy);
    spec.id = Some(copy.id.clone());
    assert_eq!(served.cell.ensure_resource(&spec).await.unwrap(), copy);
    served.cell.delete_resource(fork, ResourceKind::Volume, &copy.id).await.unwrap();
    served.cell.ensure_resource(&spec).await.unwrap_err();
    assert_eq!(served.fake.resources().len(), 2);
}

#[tokio::test]
async fn no_deletion_is_sent_while_the_brake_is_applied() {
    let tasks = TaskGroup::new();
    let (ca, served) = ServedProvider::new(&tasks).await;
    let cluster = ClusterId::generate();
    served.set_grant(cluster, Some(grant_for(served.cell_id))).await;
    let cell = TlsIdentity::new(ca.cert_pem(), &issue(&ca, "cell", served.cell_id)).unwrap();
    let client = RemoteProvider::new(served.address, TLS_NAME, &cell, Arc::new(TestBrake::Applied)).unwrap();
    let client = client.scoped(&CallScope::default()).unwrap_or_else(|| Arc::new(client));

    for outcome in [
        client.delete_machine(cluster, "a").await,
        client.delete_balancer(cluster, "a").await,
        client.delete_resource(cluster, cloud_interface::ResourceKind::Volume, "a").await,
    ] {
        assert!(outcome.unwrap_err().to_string().contains("has paused all deletion"));
    }
    assert_eq!(served.fake.count(ProviderCall::DeleteMachine), 0);

    served.cell.delete_machine(cluster, "a").await.unwrap();
    assert_eq!(served.fake.count(ProviderCall::DeleteMachine), 1);
    tasks.stop(std::time::Duration::from_secs(5)).await;
}
