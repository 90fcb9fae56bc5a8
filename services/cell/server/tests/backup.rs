//! Tests backups in a real S3 server, and the recovery of a cluster from them.

use std::path::Path;
use std::time::{Duration, Instant};

use base_clock::SystemClock;
use base_ids::{CellId, ClusterId};
use base_net::pki::Ca;
use base_net::tasks::TaskGroup;
use base_poll::Wait;
use cell_server::Cell;
use dev_testkit::{ApiClient, Kubeconfig, S3Server};
use fleet_member::FleetLink;
use fleet_model::fleet::{BackupSettings, FleetRole, FleetSecrets, FleetSettings};
use fleet_pki::{BackupKeyWrapper, FleetKey, ReplacementSigner, ReplicaGeneration};
use fleet_rpc::backup_keys_server::{BackupKeys, BackupKeysServer};
use fleet_rpc::backup_objects_client::BackupObjectsClient;
use fleet_rpc::backup_objects_server::{BackupObjects, BackupObjectsServer};
use fleet_rpc::cell_client::CellClient;
use fleet_rpc::recovery_client::RecoveryClient;
use fleet_rpc::restore_cluster_request::Action;
use fleet_rpc::{
    AcceptStateRequest, AccessObjectRequest, AccessObjectResponse, AssignClusterRequest, Assignment,
    ConvertBackupKeyRequest, ConvertBackupKeyResponse, DestroyBackupRequest, IssueCredentialRequest,
    ListRestorePointsRequest, PublishReplacementRequest, RemoveClusterRequest, Replica,
    RestoreClusterRequest, RestoreInPlace, SetAsideReplicaRequest, StoreRequest, VerifyRestorePointRequest,
};
use futures::future::join_all;
use reqwest::Method;
use serde_json::{Value, json};
use tokio::sync::watch;
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::{cell_config, identity, member_id};

const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";

/// The part of a fleet that outlives its cells: the CA, the settings, the secrets, the bucket and a manager for the
/// backup keys.
struct BackupFleet {
    ca: Ca,
    s3: S3Server,
    settings: watch::Sender<FleetSettings>,
    secrets: watch::Sender<Option<FleetSecrets>>,
    cluster: ClusterId,
    fleet_key: FleetKey,
    managers: TaskGroup,
}

struct RunningCell {
    id: CellId,
    cell: Cell,
    rpc: CellClient<Channel>,
    recovery: RecoveryClient<Channel>,
    tasks: TaskGroup,
}

impl BackupFleet {
    /// Returns a fleet that has not enabled backups yet.
    fn new(s3: S3Server) -> BackupFleet {
        base_net::tls::install_crypto_provider();
        let settings = watch::Sender::default();
        let secrets = watch::Sender::default();
        let fleet = BackupFleet {
            ca: Ca::generate("fleet").unwrap(),
            s3,
            settings,
            secrets,
            cluster: ClusterId::generate(),
            fleet_key: FleetKey::generate(),
            managers: TaskGroup::new(),
        };
        fleet.start_manager(None);
        fleet
    }

    /// Replaces the manager in the settings with a new one. It passes requests for objects on to `shared`.
    fn start_manager(&self, shared: Option<&RunningCell>) {
        let manager = identity(&self.ca, FleetRole::Manager, CellId::generate());
        let relay = shared.map(|shared| {
            let server_name = fleet_pki::server_name(FleetRole::Cell, member_id(shared.id));
            let channel =
                manager.channel(&shared.cell.rpc_address.to_string(), &server_name, |endpoint| endpoint);
            BackupObjectsServer::new(Relay(channel.unwrap()))
        });
        let listener = base_net::listener::bind(([127, 0, 0, 1], 0).into()).unwrap();
        self.settings.send_modify(|settings| settings.managers = vec![listener.local_addr().unwrap().into()]);
        let incoming = manager.incoming(listener, base_mtls::ClientAuth::Required);
        let server = tonic::transport::Server::builder()
            .add_service(BackupKeysServer::new(KeyService(self.fleet_key.clone())))
            .add_optional_service(relay);
        self.managers.spawn(async move { server.serve_with_incoming(incoming).await.unwrap() });
    }

    /// Leaves the cells with only the address of a manager that is down.
    fn lose_managers(&self) {
        self.settings.send_modify(|settings| settings.managers = vec!["127.0.0.1:1".parse().unwrap()]);
    }

    fn enable_backups(&self, url: String) {
        let backup = BackupSettings {
            url,
            options: self.s3.options(),
            retention_seconds: 3600,
            max_bytes_per_cluster: None,
            flush_interval_seconds: None,
            relay_dedicated_cells: false,
        };
        self.settings.send_modify(|settings| settings.backup = Some(backup));
        let secrets = FleetSecrets { backup_credentials: self.s3.credentials() };
        self.secrets.send_replace(Some(secrets));
    }

    async fn start_cell(&self, id: CellId, parent_dir: &Path) -> RunningCell {
        let mut link = FleetLink::fixed(identity(&self.ca, FleetRole::Cell, id), FleetSettings::default());
        (link.settings, link.secrets) = (self.settings.subscribe(), self.secrets.subscribe());
        self.start_with_link(id, parent_dir, link).await
    }

    /// Enables backups, and starts the cluster on one new cell.
    async fn start_with_backups(&self, parent_dir: &Path) -> RunningCell {
        self.enable_backups(self.s3.url());
        let cell = self.start_cell(CellId::generate(), parent_dir).await;
        cell.assign(self.assignment(std::slice::from_ref(&cell))).await.unwrap();
        cell
    }

    /// Starts a dedicated cell. It gets the bucket's credentials unless it is relayed.
    async fn start_dedicated_cell(&self, id: CellId, parent_dir: &Path) -> RunningCell {
        let mut link =
            FleetLink::fixed_dedicated(identity(&self.ca, FleetRole::Cell, id), FleetSettings::default());
        let is_relayed = self.settings.borrow().backup.as_ref().unwrap().relay_dedicated_cells;
        let backup_credentials = if is_relayed { Default::default() } else { self.s3.credentials() };
        let secrets = FleetSecrets { backup_credentials };
        (link.settings, link.secrets) = (self.settings.subscribe(), watch::channel(Some(secrets)).1);
        self.start_with_link(id, parent_dir, link).await
    }

    async fn start_with_link(&self, id: CellId, parent_dir: &Path, link: FleetLink) -> RunningCell {
        let config = cell_config(id, &parent_dir.join(id.to_string()));
        let tasks = TaskGroup::new();
        let cell = Cell::start(config, link, SystemClock::shared(), &tasks).await.unwrap();
        let manager = identity(&self.ca, FleetRole::Manager, CellId::generate());
        let server_name = fleet_pki::server_name(FleetRole::Cell, member_id(id));
        let channel = manager.channel(&cell.rpc_address.to_string(), &server_name, |endpoint| endpoint);
        let channel = channel.unwrap();
        let recovery = RecoveryClient::new(channel.clone());
        RunningCell { id, cell, rpc: CellClient::new(channel), recovery, tasks }
    }

    fn assignment(&self, cells: &[RunningCell]) -> Assignment {
        let replica = |cell: &RunningCell| Replica {
            cell_id: cell.id.to_string(),
            cell_address: cell.cell.rpc_address.to_string(),
            ..Replica::default()
        };
        Assignment {
            cluster_id: self.cluster.to_string(),
            name: "demo".to_owned(),
            organization: "acme".to_owned(),
            kubernetes_version: "v1.36.0".to_owned(),
            server_name: fleet_model::server_name(&self.cluster),
            replicas: cells.iter().map(replica).collect(),
            founding: true,
            generation: 1,
            ..crate::empty_assignment()
        }
    }

    /// Returns the CA certificate that each cell reports for the recovered cluster.
    async fn recover(&self, cells: &[RunningCell]) -> Result<Vec<String>, Status> {
        let assignment = Assignment { recover_from_backup: true, ..self.assignment(cells) };
        join_all(cells.iter().map(|cell| cell.assign(assignment.clone()))).await.into_iter().collect()
    }

    async fn kubeconfig(&self, cell: &RunningCell) -> Kubeconfig {
        let request = IssueCredentialRequest {
            cluster_id: self.cluster.to_string(),
            user: "admin".to_owned(),
            groups: vec!["system:masters".to_owned()],
            lifetime_seconds: 3600,
            ..IssueCredentialRequest::default()
        };
        let issued = cell.rpc.clone().issue_credential(request).await.unwrap().into_inner();
        Kubeconfig {
            address: cell.cell.api_address,
            server_name: fleet_model::server_name(&self.cluster),
            ca_pem: issued.ca_pem,
            cert_pem: issued.cert_pem,
            key_pem: issued.key_pem,
        }
    }

    /// Returns the first and last revision of each restorable window.
    async fn windows(&self, cell: &RunningCell) -> Result<Vec<(u64, u64)>, Status> {
        let request = ListRestorePointsRequest { cluster_id: self.cluster.to_string() };
        let windows = cell.rpc.clone().list_restore_points(request).await?.into_inner().windows;
        Ok(windows
            .iter()
            .map(|window| (window.first.unwrap().revision, window.last.unwrap().revision))
            .collect())
    }

    async fn wait_for_backup(&self, cell: &RunningCell, revision: u64) {
        eventually("the backup", async || {
            self.windows(cell).await.ok()?.last().filter(|(_, last)| *last >= revision).copied()
        })
        .await;
    }

    async fn verify(&self, cell: &RunningCell) -> Result<u64, Status> {
        let cluster_id = self.cluster.to_string();
        let request = VerifyRestorePointRequest { cluster_id, for_recovery: true, ..Default::default() };
        Ok(cell.rpc.clone().verify_restore_point(request).await?.into_inner().revision)
    }

    /// Restores the latest state of a backup into the cluster.
    async fn restore(&self, cell: &RunningCell, request_id: &str, action: Action) -> Result<(), Status> {
        let request = RestoreClusterRequest {
            cluster_id: self.cluster.to_string(),
            request_id: request_id.to_owned(),
            action: Some(action),
            choices_json: "{}".to_owned(),
            ..Default::default()
        };
        cell.rpc.clone().restore_cluster(request).await.map(drop)
    }

    /// Sets the key quota if one is given, and returns it.
    async fn key_quota(&self, cell: &RunningCell, quota_keys: Option<u64>) -> u64 {
        let request =
            StoreRequest { cluster_id: self.cluster.to_string(), quota_keys, ..StoreRequest::default() };
        cell.rpc.clone().store(request).await.unwrap().into_inner().keys.unwrap().quota
    }
}

impl RunningCell {
    async fn assign(&self, assignment: Assignment) -> Result<String, Status> {
        let request = AssignClusterRequest { assignment: Some(assignment) };
        Ok(self.rpc.clone().assign_cluster(request).await?.into_inner().ca_pem)
    }

    fn api(&self, kubeconfig: &Kubeconfig) -> ApiClient {
        ApiClient::new(&Kubeconfig { address: self.cell.api_address, ..kubeconfig.clone() }).unwrap()
    }

    async fn stop(self) {
        self.cell.stop().await;
        assert!(self.tasks.stop(Duration::from_secs(10)).await);
    }
}

/// Gives every cell every key. The real manager's rules have tests of their own.
struct KeyService(FleetKey);

#[tonic::async_trait]
impl BackupKeys for KeyService {
    async fn convert_backup_key(
        &self,
        request: tonic::Request<ConvertBackupKeyRequest>,
    ) -> Result<tonic::Response<ConvertBackupKeyResponse>, Status> {
        let request = request.into_inner();
        let id: ClusterId = request.cluster_id.parse().unwrap();
        let mut response = ConvertBackupKeyResponse::default();
        if request.key.is_empty() {
            response.wrapped = self.0.wrap_with_new_generation(id, &[]).unwrap().into();
        } else {
            response.key = self.0.unwrap(id, &request.key).unwrap().key.to_vec().into();
        }
        Ok(tonic::Response::new(response))
    }
}

struct Relay(Channel);

#[tonic::async_trait]
impl BackupObjects for Relay {
    async fn access_object(
        &self,
        request: tonic::Request<AccessObjectRequest>,
    ) -> Result<tonic::Response<AccessObjectResponse>, Status> {
        let response = BackupObjectsClient::new(self.0.clone()).access_object(request.into_inner()).await?;
        Ok(tonic::Response::new(response.into_inner()))
    }
}

/// Returns the clusters whose backup keys a cell has on its disk.
fn saved_keys(parent_dir: &Path, cell: CellId) -> Vec<ClusterId> {
    let files = std::fs::read_dir(parent_dir.join(cell.to_string()).join("backup-keys"));
    files.into_iter().flatten().flatten().filter_map(|file| file.file_name().to_str()?.parse().ok()).collect()
}

fn start_s3() -> S3Server {
    S3Server::start([127, 0, 0, 1].into(), &[]).unwrap()
}

async fn eventually<T>(description: &str, attempt: impl AsyncFn() -> Option<T>) -> T {
    let wait = Wait::up_to(Duration::from_secs(60)).every_ms(200);
    wait.until_ok(description, async || attempt().await.ok_or_else(|| anyhow::anyhow!("none"))).await.unwrap()
}

fn revision(object: &Value) -> u64 {
    object["metadata"]["resourceVersion"].as_str().unwrap().parse().unwrap()
}

async fn create(api: &ApiClient, name: &str) -> Value {
    api.create(CONFIG_MAPS, &json!({"metadata": {"name": name}})).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an S3 server; run `cargo xtask test --system`"]
async fn a_lost_cluster_returns_with_its_identity() {
    let fleet = BackupFleet::new(start_s3());
    let dir = tempfile::tempdir().unwrap();
    fleet.enable_backups(fleet.s3.url());
    let mut cells = vec![fleet.start_cell(CellId::generate(), dir.path()).await];
    let refusal = eventually("the settings", async || {
        fleet.recover(&cells).await.err().filter(|status| status.code() != Code::Aborted)
    });
    assert_eq!(refusal.await.code(), Code::OutOfRange, "there is no backup yet");
    cells[0].assign(fleet.assignment(&cells)).await.unwrap();
    let kubeconfig = fleet.kubeconfig(&cells[0]).await;
    let api = cells[0].api(&kubeconfig);
    let accounts = "/api/v1/namespaces/default/serviceaccounts";
    api.create(accounts, &json!({"metadata": {"name": "robot"}})).await.unwrap();
    let token = api.create(&format!("{accounts}/robot/token"), &json!({"spec": {}})).await.unwrap();
    fleet.key_quota(&cells[0], Some(12_345)).await;
    let mut objects = vec![create(&api, "original").await];

    for replicas in [3, 1] {
        let last_revision = revision(objects.last().unwrap());
        fleet.wait_for_backup(&cells[0], last_revision).await;
        join_all(cells.into_iter().map(RunningCell::stop)).await;
        cells = join_all((0..replicas).map(|_| fleet.start_cell(CellId::generate(), dir.path()))).await;
        let ca_pems = eventually("the recovery", async || fleet.recover(&cells).await.ok()).await;
        assert_eq!(ca_pems, vec![kubeconfig.ca_pem.clone(); replicas]);
        for cell in &cells {
            let api = cell.api(&kubeconfig);
            for object in &objects {
                let path = format!("{CONFIG_MAPS}/{}", object["metadata"]["name"].as_str().unwrap());
                assert_eq!(&api.get(&path).await.unwrap(), object);
            }
            let watch = api.request(
                Method::GET,
                &format!("{CONFIG_MAPS}?watch=1&resourceVersion={}", last_revision + 500),
            );
            let events = watch.send().await.unwrap().text().await.unwrap();
            assert!(events.contains(r#""code":410"#), "{events}");
            let anonymous =
                ApiClient::anonymous(&Kubeconfig { address: cell.cell.api_address, ..kubeconfig.clone() });
            let request = anonymous.unwrap().request(Method::GET, "/api");
            let response =
                request.bearer_auth(token["status"]["token"].as_str().unwrap()).send().await.unwrap();
            assert_eq!(response.status(), 200, "the service account token is valid");
        }
        assert_eq!(fleet.key_quota(&cells[0], None).await, 12_345);
        objects.push(create(&cells[replicas - 1].api(&kubeconfig), &format!("on-{replicas}")).await);
        assert!(revision(objects.last().unwrap()) > last_revision + 1_000_000_000);
        fleet.recover(&cells).await.expect("a repeated request changes nothing");
    }

    // The recovered replica survives a restart, and backs up without a manager to send the secrets again.
    let id = cells[0].id;
    let cell = cells.remove(0);
    eventually("the saved key", async || saved_keys(dir.path(), id).contains(&fleet.cluster).then_some(()))
        .await;
    cell.stop().await;
    fleet.secrets.send_replace(None);
    fleet.lose_managers();
    let cell = fleet.start_cell(id, dir.path()).await;
    let api = cell.api(&kubeconfig);
    assert_eq!(api.get(&format!("{CONFIG_MAPS}/on-1")).await.unwrap(), objects[2]);
    let last_revision = revision(&create(&api, "last").await);
    // The cell serves clients before it has loaded the saved secrets.
    let verified = eventually("the saved secrets", async || match fleet.verify(&cell).await {
        Err(status) if status.code() == Code::Aborted => None,
        result => Some(result),
    });
    assert!(verified.await.unwrap() >= last_revision);
    assert_eq!(fleet.windows(&cell).await.unwrap().len(), 3, "each recovery keeps the earlier points");
    let history = format!("/history/{}{CONFIG_MAPS}/original", revision(&objects[0]));
    assert_eq!(api.get(&history).await.unwrap(), objects[0]);
    cell.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an S3 server; run `cargo xtask test --system`"]
async fn backups_follow_the_settings_and_an_outage_blocks_nothing() {
    let mut fleet = BackupFleet::new(start_s3());
    let dir = tempfile::tempdir().unwrap();
    let cells = [fleet.start_cell(CellId::generate(), dir.path()).await];
    let cell = &cells[0];
    let assignment = fleet.assignment(&cells);
    let set_hibernated = async |generation, hibernated: bool| {
        let hibernated = hibernated.then(String::new);
        cell.assign(Assignment { generation, hibernated, ..assignment.clone() }).await.unwrap();
    };
    set_hibernated(1, false).await;
    let kubeconfig = fleet.kubeconfig(cell).await;
    let first_revision = revision(&create(&cell.api(&kubeconfig), "first").await);
    assert_eq!(fleet.verify(cell).await.unwrap_err().code(), Code::Unimplemented);

    // A cluster that hibernated without a backup gets one.
    set_hibernated(2, true).await;
    fleet.enable_backups(fleet.s3.url());
    fleet.wait_for_backup(cell, first_revision).await;

    // An open cluster moves to a new location without a write.
    set_hibernated(3, false).await;
    fleet.verify(cell).await.unwrap();
    fleet.enable_backups(format!("{}/moved", fleet.s3.url()));
    let moved_manifest = format!("PUT /backups/fleet/moved/{}/manifest", fleet.cluster);
    eventually("the move", async || fleet.s3.requests().contains(&moved_manifest).then_some(())).await;
    fleet.wait_for_backup(cell, first_revision).await;

    fleet.s3.pause().unwrap();
    let started = Instant::now();
    create(&cell.api(&kubeconfig), "during-outage").await;
    set_hibernated(4, true).await;
    set_hibernated(5, false).await;
    let last_revision = revision(&create(&cell.api(&kubeconfig), "after-wake").await);
    let [cell] = cells;
    let id = cell.id;
    cell.stop().await;
    assert!(started.elapsed() < Duration::from_secs(25), "one request alone takes 30 s to time out");

    fleet.s3.resume().unwrap();
    let cells = [fleet.start_cell(id, dir.path()).await];
    fleet.wait_for_backup(&cells[0], last_revision).await;

    fleet.s3.stop();
    let request = DestroyBackupRequest { cluster_id: fleet.cluster.to_string() };
    assert_eq!(cells[0].rpc.clone().destroy_backup(request).await.unwrap_err().code(), Code::Aborted);
    fleet.cluster = ClusterId::generate();
    assert_eq!(fleet.recover(&cells).await.unwrap_err().code(), Code::Aborted, "unreachable is not absent");
    join_all(cells.map(RunningCell::stop)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an S3 server; run `cargo xtask test --system`"]
async fn a_store_that_ignores_conditions_gets_no_backup() {
    let fleet = BackupFleet::new(S3Server::start_ignoring("If-Match").unwrap());
    let dir = tempfile::tempdir().unwrap();
    let cell = fleet.start_with_backups(dir.path()).await;
    let is_refusal =
        |status: &Status| status.message() == "the backup store does not support conditional writes";
    eventually("the refusal", async || fleet.verify(&cell).await.err().filter(is_refusal)).await;
    let prefix = format!("PUT /backups/fleet/{}", fleet.cluster);
    assert!(!fleet.s3.requests().iter().any(|request| request.starts_with(&prefix)));
    cell.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an S3 server; run `cargo xtask test --system`"]
async fn a_fork_is_filled_only_once() {
    let mut fleet = BackupFleet::new(start_s3());
    let dir = tempfile::tempdir().unwrap();
    let cell = fleet.start_with_backups(dir.path()).await;
    let inherited = create(&cell.api(&fleet.kubeconfig(&cell).await), "inherited").await;
    fleet.wait_for_backup(&cell, revision(&inherited)).await;
    let fork = Action::ForkOf(std::mem::replace(&mut fleet.cluster, ClusterId::generate()).to_string());
    cell.assign(fleet.assignment(std::slice::from_ref(&cell))).await.unwrap();
    let restore = async |request_id: &str, action: Action| {
        eventually(request_id, async || fleet.restore(&cell, request_id, action.clone()).await.ok()).await;
    };
    restore("fork", fork.clone()).await;
    // This replaces the record of the fork's request.
    restore("later", Action::InPlace(RestoreInPlace::default())).await;
    let api = cell.api(&fleet.kubeconfig(&cell).await);
    create(&api, "own").await;
    restore("fork", fork).await;
    for name in ["inherited", "own"] {
        api.get(&format!("{CONFIG_MAPS}/{name}")).await.unwrap();
    }
    cell.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an S3 server; run `cargo xtask test --system`"]
async fn deleting_or_purging_a_cluster_cancels_its_restore() {
    let fleet = BackupFleet::new(start_s3());
    let dir = tempfile::tempdir().unwrap();
    let cell = fleet.start_with_backups(dir.path()).await;
    eventually("the backup", async || fleet.verify(&cell).await.ok()).await;

    // Without the cancellation, the restore would fail after its requests have timed out, with another code.
    fleet.s3.pause().unwrap();
    let cluster_id = fleet.cluster.to_string();
    for is_purged in [false, true] {
        let is_busy = async || {
            let name = "restore_progress".to_owned();
            let json = json!({"request_id": "slow"}).to_string();
            let query = fleet_rpc::QueryClusterRequest { cluster_id: cluster_id.clone(), name, json };
            let progress = cell.rpc.clone().query_cluster(query).await.ok()?.into_inner().json;
            progress.contains(r#""is_busy":true"#).then_some(())
        };
        let delete = async {
            eventually("the restore", is_busy).await;
            let cluster_id = cluster_id.clone();
            let mut rpc = cell.rpc.clone();
            match is_purged {
                true => rpc.remove_cluster(RemoveClusterRequest { cluster_id }).await.map(drop),
                false => rpc
                    .drain_cluster(fleet_rpc::DrainClusterRequest { cluster_id, ..Default::default() })
                    .await
                    .map(drop),
            }
        };

        let restore = fleet.restore(&cell, "slow", Action::InPlace(RestoreInPlace::default()));
        let (restored, deleted) = tokio::join!(restore, delete);
        deleted.unwrap();
        assert_eq!(restored.unwrap_err().code(), Code::Unavailable, "purged: {is_purged}");
    }
    cell.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an S3 server; run `cargo xtask test --system`"]
async fn a_full_bucket_refuses_restores_and_blocks_nothing_else() {
    let fleet = BackupFleet::new(start_s3());
    let dir = tempfile::tempdir().unwrap();
    let cell = fleet.start_with_backups(dir.path()).await;
    let api = cell.api(&fleet.kubeconfig(&cell).await);
    fleet.wait_for_backup(&cell, revision(&create(&api, "first").await)).await;
    for (name, error) in
        [("quota", "QuotaExceeded 403 Forbidden"), ("disk", "XMinioStorageFull 507 Insufficient Storage")]
    {
        fleet.s3.set_put_error(Some(error)).unwrap();
        let object = create(&api, name).await;
        let refusal =
            fleet.restore(&cell, name, Action::InPlace(RestoreInPlace::default())).await.unwrap_err();
        assert_eq!(
            (refusal.code(), refusal.message()),
            (Code::Aborted, "the backup store is full; the operator must free up space or raise its quota")
        );
        assert_eq!(api.get(&format!("{CONFIG_MAPS}/{name}")).await.unwrap(), object);
        assert!(!fleet.windows(&cell).await.unwrap().is_empty(), "the older points are still listed");
        fleet.s3.set_put_error(None).unwrap();
        fleet.wait_for_backup(&cell, revision(&object)).await;
    }

    // A purge frees space without writing.
    fleet.s3.set_put_error(Some("QuotaExceeded 403 Forbidden")).unwrap();
    let request = DestroyBackupRequest { cluster_id: fleet.cluster.to_string() };
    assert!(cell.rpc.clone().destroy_backup(request).await.unwrap().into_inner().destroyed);
    cell.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an S3 server; run `cargo xtask test --system`"]
async fn a_relayed_cell_backs_up_and_reads_without_credentials() {
    let fleet = BackupFleet::new(start_s3());
    let dir = tempfile::tempdir().unwrap();
    fleet.enable_backups(fleet.s3.url());
    fleet.settings.send_modify(|settings| settings.backup.as_mut().unwrap().relay_dedicated_cells = true);
    let shared = fleet.start_cell(CellId::generate(), dir.path()).await;
    fleet.start_manager(Some(&shared));
    let dedicated = [fleet.start_dedicated_cell(CellId::generate(), dir.path()).await];
    dedicated[0].assign(fleet.assignment(&dedicated)).await.unwrap();
    let api = dedicated[0].api(&fleet.kubeconfig(&dedicated[0]).await);
    for name in ["first", "second"] {
        let written = revision(&create(&api, name).await);
        assert!(eventually("the backup", async || fleet.verify(&dedicated[0]).await.ok()).await >= written);
        assert!(fleet.verify(&shared).await.unwrap() >= written);
    }

    let manager = identity(&fleet.ca, FleetRole::Manager, CellId::generate());
    let server_name = fleet_pki::server_name(FleetRole::Cell, member_id(shared.id));
    let channel = manager.channel(&shared.cell.rpc_address.to_string(), &server_name, |endpoint| endpoint);
    let mut client = BackupObjectsClient::new(channel.unwrap());
    // The requests name another bucket.
    for (name, expected) in [("../manifest", Code::InvalidArgument), ("manifest", Code::Unavailable)] {
        let cluster_id = fleet.cluster.to_string();
        let name = name.to_owned();
        let request = AccessObjectRequest { cluster_id, name, ..AccessObjectRequest::default() };
        assert_eq!(client.access_object(request).await.unwrap_err().code(), expected);
    }
    join_all(dedicated.map(RunningCell::stop)).await;
    shared.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an S3 server; run `cargo xtask test --system`"]
async fn a_dedicated_cell_backs_up_one_cluster_without_the_fleets_key() {
    let mut fleet = BackupFleet::new(start_s3());
    let dir = tempfile::tempdir().unwrap();
    fleet.enable_backups(fleet.s3.url());
    let shared = [fleet.start_cell(CellId::generate(), dir.path()).await];
    let source = fleet.cluster;
    shared[0].assign(fleet.assignment(&shared)).await.unwrap();
    create(&shared[0].api(&fleet.kubeconfig(&shared[0]).await), "original").await;
    eventually("the source's backup", async || fleet.verify(&shared[0]).await.ok()).await;

    // Each kind of cell reads the backups that the other has written.
    let id = CellId::generate();
    let dedicated = [fleet.start_dedicated_cell(id, dir.path()).await];
    let second_cluster = fleet.assignment(&dedicated);
    fleet.cluster = ClusterId::generate();
    dedicated[0].assign(fleet.assignment(&dedicated)).await.unwrap();
    let fork = async || fleet.restore(&dedicated[0], "fork", Action::ForkOf(source.to_string())).await.ok();
    eventually("the fork", fork).await;
    let kubeconfig = fleet.kubeconfig(&dedicated[0]).await;
    dedicated[0].api(&kubeconfig).get(&format!("{CONFIG_MAPS}/original")).await.unwrap();
    let backed_up = eventually("the fork's backup", async || fleet.verify(&dedicated[0]).await.ok()).await;
    assert!(fleet.verify(&shared[0]).await.unwrap() >= backed_up);

    // After a restart, backups continue without a manager, and the cell is still taken.
    assert_eq!(saved_keys(dir.path(), id), [fleet.cluster], "the key of the fork's source is not kept");
    fleet.lose_managers();
    join_all(shared.into_iter().chain(dedicated).map(RunningCell::stop)).await;
    let cell = fleet.start_dedicated_cell(id, dir.path()).await;
    let last_revision = revision(&create(&cell.api(&kubeconfig), "last").await);
    assert!(eventually("the saved key", async || fleet.verify(&cell).await.ok()).await >= last_revision);
    let refusal = cell.assign(second_cluster.clone()).await.unwrap_err();
    assert!(refusal.message().contains("already has another cluster"), "{refusal}");

    // The next cluster gets a new process and a new key-encryption key.
    let read_file = |name: &str| std::fs::read(dir.path().join(id.to_string()).join(name)).ok();
    let old_key = read_file("key-encryption.key").unwrap();
    cell.rpc
        .clone()
        .remove_cluster(RemoveClusterRequest { cluster_id: fleet.cluster.to_string() })
        .await
        .unwrap();
    cell.cell.vacated().await;
    assert!(cell.assign(second_cluster.clone()).await.is_err());
    cell.stop().await;
    let cell = fleet.start_dedicated_cell(id, dir.path()).await;
    assert_ne!(read_file("key-encryption.key").unwrap(), old_key);
    assert!(saved_keys(dir.path(), id).is_empty());
    cell.assign(second_cluster).await.unwrap();
    cell.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an S3 server; run `cargo xtask test --system`"]
async fn a_follower_keeps_the_backup_key_until_the_cluster_leaves() {
    let fleet = BackupFleet::new(start_s3());
    let dir = tempfile::tempdir().unwrap();
    fleet.enable_backups(fleet.s3.url());
    let mut cells = join_all((0..3).map(|_| fleet.start_cell(CellId::generate(), dir.path()))).await;
    let assignment = fleet.assignment(&cells);
    for assigned in join_all(cells.iter().map(|cell| cell.assign(assignment.clone()))).await {
        assigned.unwrap();
    }
    let kubeconfig = fleet.kubeconfig(&cells[0]).await;
    let has_key = |cell: &RunningCell| saved_keys(dir.path(), cell.id) == [fleet.cluster];
    eventually("the keys", async || cells.iter().all(has_key).then_some(())).await;

    // The restart leaves a former follower nothing but its disk.
    fleet.lose_managers();
    let follower = cells.pop().unwrap();
    let id = follower.id;
    follower.stop().await;
    let restarted = fleet.start_cell(id, dir.path()).await;
    let last_revision = revision(&create(&cells[0].api(&kubeconfig), "last").await);
    fleet.wait_for_backup(&restarted, last_revision).await;

    let request = RemoveClusterRequest { cluster_id: fleet.cluster.to_string() };
    restarted.rpc.clone().remove_cluster(request).await.unwrap();
    assert!(saved_keys(dir.path(), id).is_empty());
    assert_eq!(fleet.windows(&restarted).await.unwrap_err().code(), Code::Aborted);
    join_all(cells.into_iter().chain([restarted]).map(RunningCell::stop)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an S3 server; run `cargo xtask test --system`"]
async fn only_a_rebuild_ends_the_stop_of_a_replaced_replica_and_it_does_so_for_good() {
    let fleet = BackupFleet::new(start_s3());
    let dir = tempfile::tempdir().unwrap();
    let mut cell = fleet.start_with_backups(dir.path()).await;
    let id = cell.id;
    let cluster_id = fleet.cluster.to_string();
    let kubeconfig = fleet.kubeconfig(&cell).await;
    let kept = create(&cell.api(&kubeconfig), "kept").await;
    fleet.wait_for_backup(&cell, revision(&kept)).await;

    // After a restore of the database, the assignments have earlier generations than the notice.
    let signer = ReplacementSigner::new(&fleet.fleet_key, &fleet.settings.borrow());
    fleet.settings.send_modify(|settings| settings.replacement_key = signer.public_key());
    let request = PublishReplacementRequest {
        cluster_id: cluster_id.clone(),
        replaced_cell_id: id.to_string(),
        notice: signer.sign(ReplicaGeneration { cluster: fleet.cluster, cell: id, generation: 9 }).into(),
    };
    cell.recovery.publish_replacement(request).await.unwrap();
    cell.stop().await;

    let mut cell = fleet.start_cell(id, dir.path()).await;
    let request = AcceptStateRequest { cluster_id: cluster_id.clone(), has_left: false };
    cell.recovery.accept_state(request).await.unwrap();
    let refusal = fleet.recover(std::slice::from_ref(&cell)).await.unwrap_err();
    assert!(refusal.message().contains("recovered without this replica"), "{refusal}");

    let request = SetAsideReplicaRequest { cluster_id, generation: 1, dry_run: false };
    cell.recovery.set_aside_replica(request).await.unwrap();
    fleet.recover(std::slice::from_ref(&cell)).await.unwrap();
    cell.stop().await;

    let cell = fleet.start_cell(id, dir.path()).await;
    assert_eq!(cell.api(&kubeconfig).get(&format!("{CONFIG_MAPS}/kept")).await.unwrap(), kept);
    cell.stop().await;
}
