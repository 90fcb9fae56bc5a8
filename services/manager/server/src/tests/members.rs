//! Tests enrollment, heartbeats, removal and CA rotation with real members over loopback.

use std::assert_matches;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, SystemTime};

use base_clock::Timestamp;
use base_ids::{CellId, ClusterId, FleetMemberId};
use base_mtls::TlsIdentity;
use base_poll::Wait;
use dev_matrix::{TlsServer, grpc};
use fleet_member::{JoinOptions, Member, MemberError, MemberReport};
use fleet_model::enrollment::EnrollmentToken;
use fleet_model::fleet::{BackupSettings, FleetMember, FleetRole, FleetSettings};
use fleet_pki::{
    BackupKeyWrapper, CERTIFICATE_LIFETIME, FleetKey, MANAGER_ROLE, MemberKey, MemberSubject,
    derived_member_id,
};
use fleet_rpc::backup_keys_client::BackupKeysClient;
use fleet_rpc::backup_objects_client::BackupObjectsClient;
use fleet_rpc::enrollment_client::EnrollmentClient;
use fleet_rpc::routing_client::RoutingClient;
use fleet_rpc::{
    ConvertBackupKeyRequest, HeartbeatRequest, JoinRequest, MemberDescription, RenewRequest,
    WatchRoutesRequest,
};
use manager_core::config::ManagerConfig;
use manager_core::error::ManagerError;
use manager_core::{authority, settings};
use manager_db::{Adoption, DatabaseUrl, sql};
use manager_lifecycle::observe;
use manager_operations::{ca_rotation, members};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::net::TcpListener;
use tonic::Code;
use tonic::transport::Channel;

use super::Harness;
use crate::Manager;

scenarios!(
    a_token_enrolls_one_machine,
    refused_join_changes_nothing,
    a_dedicated_cell_is_trusted_only_with_its_cluster,
    backup_keys_follow_placement,
    an_id_belongs_to_its_key,
    only_a_new_token_changes_the_host,
    removal_waits_for_replicas_and_reaches_open_connections,
    ca_rotates_as_members_confirm,
);

const TOKENS: &str = "/api/v1/fleet/tokens";
const DAY: Duration = Duration::from_secs(24 * 3600);

/// A machine with a data directory and a join command.
pub(super) struct Machine {
    pub(super) dir: TempDir,
    pub(super) options: JoinOptions,
}

impl Machine {
    /// Creates a token for zone `b` through the REST API. The machine's advertised ports are closed.
    pub(super) async fn new(harness: &Harness, role: FleetRole, name: &str) -> Machine {
        Machine::with_token(harness, role, name, json!({"role": role, "zone": "b"})).await
    }

    async fn with_token(harness: &Harness, role: FleetRole, name: &str, body: Value) -> Machine {
        let created = harness.send(&harness.operator_token().await, "POST", TOKENS, Some(body)).await;
        let token: EnrollmentToken = serde_json::from_value(created.expect_status(201).body).unwrap();
        let report = MemberReport {
            host: format!("host-of-{name}"),
            rpc_address: (role != FleetRole::Gateway).then(|| "localhost:1".parse().unwrap()),
            api_address: (role == FleetRole::Cell).then(|| "127.0.0.1:2".parse().unwrap()),
            admin_address: None,
            max_replicas: 10,
            unconfined: false,
        };
        let EnrollmentToken { token, ca_hash, managers, dedicated, .. } = token;
        let options = JoinOptions {
            managers,
            token,
            ca_hash,
            role,
            name: name.parse().unwrap(),
            id: None,
            dedicated,
            report,
        };
        Machine { dir: tempfile::tempdir().unwrap(), options }
    }

    /// Like `new`, and joins and sends the first heartbeat.
    pub(super) async fn running(harness: &Harness, role: FleetRole, name: &str) -> (Machine, Member) {
        let machine = Machine::new(harness, role, name).await;
        let member = machine.join().await.unwrap();
        machine.heartbeat(&member).await;
        (machine, member)
    }

    pub(super) async fn join(&self) -> Result<Member, MemberError> {
        fleet_member::join(self.dir.path(), &self.options, Vec::new()).await
    }

    pub(super) async fn heartbeat(&self, member: &Member) {
        assert_eq!(member.heartbeat(&self.options.report).await.unwrap().problem, None);
    }

    pub(super) fn restart(&self, harness: &Harness) -> Member {
        Member::load(self.dir.path(), &[harness.manager.rpc_address.into()]).unwrap().unwrap()
    }

    /// Replaces the stored certificate with one that was issued `age` ago, and restarts the member.
    fn age_certificate(&self, harness: &Harness, age: Duration) -> Member {
        let member = self.restart(harness);
        let subject = MemberSubject {
            id: member.id(),
            role: member.role(),
            name: member.name(),
            zone: member.zone(),
            dedicated: member.link().is_dedicated(),
            shard: Default::default(),
        };
        let files = ["key.pem", "member.json"].map(|name| self.dir.path().join("member").join(name));
        let key = rcgen::KeyPair::from_pem(&std::fs::read_to_string(&files[0]).unwrap()).unwrap();
        let ca = harness.manager.state.authority.signing_ca();
        let profile = subject.profile();
        let issuer =
            rcgen::Issuer::from_ca_cert_pem(ca.cert_pem(), rcgen::KeyPair::from_pem(ca.key_pem()).unwrap());
        let mut params = rcgen::CertificateParams::new(profile.dns_names).unwrap();
        params.distinguished_name.push(rcgen::DnType::CommonName, profile.common_name);
        params.distinguished_name.push(rcgen::DnType::OrganizationName, &profile.organizations[0]);
        params.not_after = (SystemTime::now() - age + CERTIFICATE_LIFETIME).into();
        let mut record: Value = serde_json::from_slice(&std::fs::read(&files[1]).unwrap()).unwrap();
        record["certificate_pem"] = params.signed_by(&key, &issuer.unwrap()).unwrap().pem().into();
        std::fs::write(&files[1], record.to_string()).unwrap();
        self.restart(harness)
    }
}

/// Returns the members other than managers.
pub(super) async fn enrolled(harness: &Harness) -> Vec<FleetMember> {
    let listed = harness.send(&harness.operator_token().await, "GET", "/api/v1/fleet/members", None).await;
    let mut members: Vec<FleetMember> =
        serde_json::from_value(listed.expect_status(200).body["items"].take()).unwrap();
    members.retain(|member| member.role != FleetRole::Manager);
    members
}

async fn remove(harness: &Harness, id: FleetMemberId) -> super::TestResponse {
    harness
        .send(&harness.operator_token().await, "DELETE", &format!("/api/v1/fleet/members/{id}"), None)
        .await
}

fn channel(harness: &Harness, identity: &TlsIdentity) -> Channel {
    identity.channel(&harness.manager.rpc_address.to_string(), MANAGER_ROLE, |endpoint| endpoint).unwrap()
}

fn anonymous_channel(harness: &Harness) -> Channel {
    base_mtls::unverified_channel(&harness.manager.rpc_address.to_string(), MANAGER_ROLE).unwrap()
}

#[track_caller]
pub(super) fn assert_refused(outcome: Result<Member, MemberError>, expected: &str) {
    let message = outcome.expect_err(expected).to_string();
    assert!(message.contains(expected), "expected {expected:?} in {message:?}");
}

fn sqlite(dir: &TempDir, name: &str) -> DatabaseUrl {
    DatabaseUrl::Sqlite(dir.path().join(name))
}

/// A golden file of who may call the manager's gRPC methods. `EXPECTORATE=overwrite` regenerates it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn authorization_of_every_method_and_every_caller() {
    let dir = tempfile::tempdir().unwrap();
    let harness = Harness::start(sqlite(&dir, "manager.db")).await;
    let (_machine, removed) = Machine::running(&harness, FleetRole::Gateway, "removed").await;
    remove(&harness, removed.id()).await.expect_status(204);
    settings::reload(&harness.manager.state).await.unwrap();

    let ca = harness.manager.state.authority.signing_ca();
    let name = MANAGER_ROLE.to_owned();
    let ca_pem = ca.cert_pem().to_owned();
    let server = TlsServer { address: harness.manager.rpc_address, name, ca_pem };
    let public = ["Enrollment/Discover", "Enrollment/Join"];
    let matrix =
        grpc::fleet_matrix(&server, &ca, removed.id(), &public, "tests/authorization-grpc.txt").await;

    assert_eq!(matrix.admitted("anonymous"), public);
    for (caller, service) in [
        ("manager", "Enrollment/"),
        ("cell", "BackupKeys/"),
        ("provider", "Enrollment/"),
        ("dedicated", "Backup"),
        ("gateway", "Routing/"),
        ("edge", "Links/"),
    ] {
        matrix.assert_admits_only(caller, |route| {
            route.starts_with("Enrollment/") || route.starts_with(service)
        });
        assert!(matrix.admitted(caller).iter().any(|route| route.starts_with(service)), "{caller}");
    }

    harness.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_edge_joins_only_after_the_upgrade_is_finalized() {
    let dir = tempfile::tempdir().unwrap();
    let harness = Harness::start(sqlite(&dir, "manager.db")).await;
    let state = &harness.manager.state;
    let format = state.settings().format;
    let mut machine = Machine::new(&harness, FleetRole::Edge, "edge-1").await;
    machine.options.report.rpc_address = None;
    machine.options.report.api_address = Some("edge-1.invalid:7444".parse().unwrap());

    state.db.run(sql("UPDATE fleet_settings SET data_format = 3")).await.unwrap();
    settings::reload(state).await.unwrap();
    let request = json!({"role": "edge", "zone": "b"});
    harness.send(&harness.operator_token().await, "POST", TOKENS, Some(request)).await.expect_status(409);
    assert_refused(machine.join().await, "roadstead fleet finalize");

    // Only nodes use the edge's address, so the manager need not resolve it.
    members::set_format(state, format).await.unwrap();
    let member = machine.join().await.unwrap();
    machine.heartbeat(&member).await;
    let listed = members::list(state).await.unwrap();
    let edge = listed.iter().find(|listed| listed.id == member.id()).unwrap();
    assert_eq!((edge.role, edge.address.as_str()), (FleetRole::Edge, "edge-1.invalid:7444"));

    harness.stop().await;
}

#[test]
fn a_dedicated_cell_gets_the_credentials_only_without_the_relay() {
    let mut config = Harness::config(DatabaseUrl::Sqlite("unused.db".into()));
    config.backup_credentials = [("aws_secret_access_key".to_owned(), "secret".to_owned())].into();
    for (dedicated, relay_dedicated_cells, expected) in [(false, true, 1), (true, true, 0), (true, false, 1)]
    {
        let backup = Some(BackupSettings {
            url: "s3://backups".to_owned(),
            options: Default::default(),
            retention_seconds: 3600,
            max_bytes_per_cluster: None,
            flush_interval_seconds: None,
            relay_dedicated_cells,
        });
        let fleet = FleetSettings { backup, ..FleetSettings::default() };
        let secrets = settings::secrets(&config, &fleet, &Default::default(), dedicated).unwrap();
        assert_eq!(secrets.backup_credentials.len(), expected);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_token_sets_a_cells_shard_and_its_credentials() {
    let dir = tempfile::tempdir().unwrap();
    let credentials = |secret: &str| BTreeMap::from([("secret".to_owned(), secret.to_owned())]);
    let config = ManagerConfig {
        backup_credentials: credentials("default"),
        manager_backup_credentials: Some(credentials("manager")),
        shards: [("far".parse().unwrap(), credentials("far"))].into(),
        ..Harness::config(sqlite(&dir, "manager.db"))
    };
    let harness = Box::pin(Harness::start_with(config)).await;
    let token = |shard: &str| json!({"role": "cell", "zone": "b", "shard": shard});
    harness
        .send(&harness.operator_token().await, "POST", TOKENS, Some(token("typo")))
        .await
        .expect_status(409);

    for (shard, other) in [("default", "far"), ("far", "default")] {
        let machine = Machine::with_token(&harness, FleetRole::Cell, shard, token(shard)).await;
        let member = machine.join().await.unwrap();
        machine.heartbeat(&member).await;
        assert_eq!(machine.restart(&harness).link().shard.as_str(), shard);
        let secrets = member.link().secrets.borrow().clone().unwrap();
        assert_eq!(secrets.backup_credentials, credentials(shard));
        let row = harness.manager.state.db.cell(CellId::from_uuid(*member.id().as_uuid())).await.unwrap();
        assert_eq!(row.unwrap().shard.as_str(), shard);

        let rejoin = Machine::with_token(&harness, FleetRole::Cell, shard, token(other)).await;
        std::fs::remove_file(machine.dir.path().join("member/member.json")).unwrap();
        let joined = fleet_member::join(machine.dir.path(), &rejoin.options, Vec::new()).await;
        assert_refused(joined, "cannot change its shard");
    }
}

async fn a_dedicated_cell_is_trusted_only_with_its_cluster(harness: &Harness) {
    let state = &harness.manager.state;
    let operator = harness.operator_token().await;
    let body = |role: &str| json!({"role": role, "zone": "b", "dedicated": true});
    assert!(harness.send(&operator, "POST", TOKENS, Some(body("gateway"))).await.status.is_client_error());
    let mut machine = Machine::with_token(harness, FleetRole::Cell, "own", body("cell")).await;
    machine.options.dedicated = false;
    assert_refused(machine.join().await, "join with --dedicated");
    machine.options.dedicated = true;
    machine.join().await.unwrap();

    // The certificate alone restores the flag in a database that has lost the member.
    let member = machine.restart(harness);
    state.db.forget_fleet_member(member.id()).await.unwrap();
    machine.heartbeat(&member).await;
    assert!(member.link().is_dedicated() && enrolled(harness).await[0].dedicated);
    let cell = state.db.cell(CellId::from_uuid(*member.id().as_uuid())).await.unwrap().unwrap();
    assert_eq!((cell.dedicated, cell.capacity), (true, 1));
    let (_machine, shared) = Machine::running(harness, FleetRole::Cell, "shared").await;

    let organization = harness.organization("acme").await.id;
    let own = harness.cluster(organization, "own").await;
    let source = harness.cluster(organization, "source").await;
    let foreign = harness.cluster(organization, "foreign").await;
    state.db.run(sql("DELETE FROM cluster_replicas")).await.unwrap();
    let place = sql("INSERT INTO cluster_replicas (cluster_id, number, cell_id) VALUES ($1, 99, $2)");
    state.db.run(place.bind(own).bind(cell.id)).await.unwrap();

    let fork = sql("INSERT INTO cluster_origins (cluster_id, source_id, generation, revision, changed_ms)
         VALUES ($1, $2, 1, 1, 1)");
    state.db.run(fork.bind(own).bind(source)).await.unwrap();
    // No shared cell is running, so an authorized call for an object fails with UNAVAILABLE.
    for (caller, own_state, cluster, is_allowed) in [
        (&member, "creating", own, true),
        (&member, "creating", source, false),
        (&member, "creating", foreign, false),
        (&member, "ready", source, false),
        (&member, "ready", own, true),
        (&shared, "ready", own, false),
    ] {
        state
            .db
            .run(sql("UPDATE clusters SET state = $2 WHERE id = $1").bind(own).bind(own_state))
            .await
            .unwrap();
        let key = state.config.fleet_key.wrap_with_new_generation(cluster, &[]).unwrap().into();
        let request = ConvertBackupKeyRequest { cluster_id: cluster.to_string(), key, ..Default::default() };
        let mut client = BackupKeysClient::new(channel(harness, &caller.link().identity));
        let refusal = client.convert_backup_key(request).await.err().map(|status| status.code());
        assert_eq!(refusal, (!is_allowed).then_some(Code::PermissionDenied), "{own_state}, key");

        let expected = if is_allowed { Code::Unavailable } else { Code::PermissionDenied };
        let request =
            fleet_rpc::AccessObjectRequest { cluster_id: cluster.to_string(), ..Default::default() };
        let mut client = BackupObjectsClient::new(channel(harness, &caller.link().identity));
        let status = client.access_object(request).await.unwrap_err();
        assert_eq!(status.code(), expected, "{own_state}, object: {status}");
    }

    let claim = |cluster: ClusterId| fleet_rpc::ReplicaHealth {
        cluster_id: cluster.as_uuid().as_bytes().to_vec().into(),
        leader_term: 9,
        ..Default::default()
    };
    let mut update =
        fleet_rpc::HealthUpdate { replicas: vec![claim(foreign), claim(own)], ..Default::default() };
    observe::drop_foreign_replicas(state, cell.id, &mut Vec::new(), &mut update).await;
    assert_eq!(update.replicas, [claim(own)]);
}

async fn backup_keys_follow_placement(harness: &Harness) {
    let state = &harness.manager.state;
    let db = &state.db;
    let organization = harness.organization("acme").await.id;
    let own = harness.cluster(organization, "own").await;
    let foreign = harness.cluster(organization, "foreign").await;
    let (_machine, member) = Machine::running(harness, FleetRole::Cell, "hostile").await;
    let cell = CellId::from_uuid(*member.id().as_uuid());
    let place = sql("INSERT INTO cluster_replicas (cluster_id, number, cell_id) VALUES ($1, 99, $2)");
    db.run(place.bind(own).bind(cell)).await.unwrap();

    let request = |cluster: ClusterId, key: &[u8]| ConvertBackupKeyRequest {
        cluster_id: cluster.to_string(),
        key: key.to_vec().into(),
        ..Default::default()
    };
    let call = async |request: ConvertBackupKeyRequest| {
        let mut client = BackupKeysClient::new(channel(harness, &member.link().identity));
        client
            .convert_backup_key(request)
            .await
            .map(tonic::Response::into_inner)
            .map_err(|status| status.code())
    };
    let own_key = call(request(own, &[])).await.unwrap().wrapped;
    assert_eq!(call(request(own, &own_key)).await.unwrap().key.len(), 32);

    let foreign_key = state.config.fleet_key.wrap_with_new_generation(foreign, &[]).unwrap();
    let read_foreign = async || call(request(foreign, &foreign_key)).await.map(drop);
    for (attack, expected) in [
        (request(foreign, &foreign_key), Code::PermissionDenied),
        (request(foreign, &[]), Code::PermissionDenied),
        (request(own, &foreign_key), Code::DataLoss),
        (request(own, &[7; 32]), Code::DataLoss),
        (ConvertBackupKeyRequest { own_directory: true, ..request(own, &[]) }, Code::FailedPrecondition),
    ] {
        assert_eq!(call(attack.clone()).await.unwrap_err(), expected, "{attack:?}");
    }

    // An adoption takes the replicas from the signed descriptor, whichever cell presents it.
    let descriptor = db.descriptor(foreign).await.unwrap().unwrap().descriptor;
    let unconfirm = sql("UPDATE clusters SET assigned_generation = 0 WHERE id = $1");
    db.run(unconfirm.bind(foreign)).await.unwrap();
    let adoption = db.adopt_from_cell(cell, &descriptor, "unknown", false, harness.now()).await.unwrap();
    assert_eq!((adoption, read_foreign().await), (Adoption::Adopted, Err(Code::PermissionDenied)));

    // A stand-in can only read, and only for a while.
    db.put_backup_reader(foreign, cell, harness.now() + Duration::from_secs(10)).await.unwrap();
    assert_eq!(read_foreign().await, Ok(()));
    assert_eq!(call(request(foreign, &[])).await.unwrap_err(), Code::PermissionDenied);
    harness.advance(10);
    assert_eq!(read_foreign().await, Err(Code::PermissionDenied));

    // The same holds for the cell of a fork, until the fork is filled.
    let fork = sql("INSERT INTO cluster_origins (cluster_id, source_id, generation, revision, changed_ms)
         VALUES ($1, $2, 1, 1, 1)");
    db.run(fork.bind(own).bind(foreign)).await.unwrap();
    for (fork_state, expected) in [("creating", Ok(())), ("ready", Err(Code::PermissionDenied))] {
        db.run(sql("UPDATE clusters SET state = $2 WHERE id = $1").bind(own).bind(fork_state)).await.unwrap();
        assert_eq!(read_foreign().await, expected, "{fork_state}");
    }

    db.run(sql("DELETE FROM cluster_replicas WHERE cell_id = $1").bind(cell)).await.unwrap();
    assert_eq!(call(request(own, &own_key)).await.unwrap_err(), Code::PermissionDenied);
}

async fn a_token_enrolls_one_machine(harness: &Harness) {
    let state = &harness.manager.state;
    let mut machine = Machine::new(harness, FleetRole::Cell, "one").await;
    let listeners = vec![
        TcpListener::bind("127.0.0.1:0").await.unwrap(),
        TcpListener::bind("127.0.0.1:0").await.unwrap(),
    ];
    let [rpc, api] = [0, 1].map(|index| listeners[index].local_addr().unwrap());
    machine.options.report.rpc_address = Some(format!("localhost:{}", rpc.port()).parse().unwrap());
    machine.options.report.api_address = Some(api.into());
    // A manager that is down is skipped.
    machine.options.managers.insert(0, "127.0.0.1:1".parse().unwrap());
    let first = fleet_member::join(machine.dir.path(), &machine.options, listeners).await.unwrap();
    assert!(state.db.cells().await.unwrap().is_empty(), "a cell that is not running gets no replicas");
    assert!(!enrolled(harness).await[0].online, "a join is not a heartbeat");

    // The process was killed before it stored the response.
    std::fs::remove_file(machine.dir.path().join("member/member.json")).unwrap();
    let member = machine.join().await.unwrap();
    assert_eq!((member.id(), member.zone().as_str()), (first.id(), "b"));
    let mut thief = Machine::new(harness, FleetRole::Cell, "two").await;
    thief.options.token.clone_from(&machine.options.token);
    assert_refused(thief.join().await, "already used");

    machine.heartbeat(&member).await;
    let cell = state.db.cells().await.unwrap().remove(0);
    assert_eq!((cell.zone.as_str(), cell.host.as_str(), cell.rpc_address), ("b", "host-of-one", rpc));
    assert_eq!(*member.link().rpc_address.borrow(), Some(rpc));
    let secrets = serde_json::to_value(member.link().secrets.borrow().clone()).unwrap();
    assert_eq!(secrets, json!({"backup_credentials": {}}), "a cell gets no other secret");

    // An unchanged heartbeat is written once a minute.
    let first_seen = harness.now();
    for (seconds, written) in [(50, false), (10, true)] {
        harness.advance(seconds);
        machine.heartbeat(&member).await;
        assert_eq!(enrolled(harness).await[0].last_seen_at != first_seen, written);
    }
    assert!(enrolled(harness).await[0].online);
    harness.advance(90);
    assert!(!enrolled(harness).await[0].online);

    // Providers reach cells through the settings, and only cells get secrets.
    let (_dir, provider) = Machine::running(harness, FleetRole::Provider, "aws").await;
    assert!(provider.link().secrets.borrow().is_none());
    let without_address = MemberReport { rpc_address: None, ..machine.options.report.clone() };
    let problem = provider.heartbeat(&without_address).await.unwrap().problem;
    assert!(problem.unwrap().contains("must advertise an address"));
    machine.heartbeat(&member).await;
    let providers = machine.restart(harness).link().settings.borrow().providers.clone();
    assert_eq!(
        (providers[0].id, providers[0].address),
        (provider.id(), SocketAddr::from(([127, 0, 0, 1], 1)))
    );
}

async fn refused_join_changes_nothing(harness: &Harness) {
    let operator = harness.operator_token().await;
    for (body, status) in [
        (json!({"role": "manager", "zone": "a"}), 422),
        (json!({"role": "cell", "zone": "a/b"}), 400),
        (json!({"role": "cell", "zone": "a", "host": "-oProxyCommand"}), 400),
        (json!({"role": "cell", "zone": "a", "expires_in_seconds": 604_801}), 400),
    ] {
        harness.send(&operator, "POST", TOKENS, Some(body)).await.expect_status(status);
    }
    let expired = Machine::new(harness, FleetRole::Gateway, "late").await;
    harness.advance(3600);
    assert_refused(expired.join().await, "the token expired");
    let deleted = Machine::new(harness, FleetRole::Gateway, "deleted").await;
    let path = format!("{TOKENS}/{}", deleted.options.token.split('_').nth(1).unwrap());
    harness.send(&operator, "DELETE", &path, None).await.expect_status(204);
    assert_refused(deleted.join().await, "the token is unknown");

    Machine::new(harness, FleetRole::Cell, "taken").await.join().await.unwrap();
    let machine = Machine::new(harness, FleetRole::Cell, "one").await;
    type Mistake = fn(&mut JoinOptions);
    let mistakes: [(&str, Mistake); 9] = [
        ("does not match --ca-hash", |options| options.ca_hash = format!("sha256:{}", "0".repeat(64))),
        ("the token is unknown", |options| {
            options.token.replace_range(options.token.len() - 16.., &"0".repeat(16))
        }),
        ("the token is for a cell", |options| options.role = FleetRole::Gateway),
        ("another cell is named taken", |options| options.name = "taken".parse().unwrap()),
        ("cannot be advertised", |options| options.report.rpc_address = "0.0.0.0:7000".parse().ok()),
        ("host name must be", |options| options.report.host = "\u{1b}[2J".to_owned()),
        ("host name must be", |options| options.report.host = "root@db".to_owned()),
        ("host name must be", |options| options.report.host.clear()),
        ("no manager is available", |options| options.managers = vec!["127.0.0.1:1".parse().unwrap()]),
    ];
    for (expected, make_mistake) in mistakes {
        let mut options = machine.options.clone();
        make_mistake(&mut options);
        assert_refused(fleet_member::join(machine.dir.path(), &options, Vec::new()).await, expected);
    }
    let elsewhere = vec![TcpListener::bind("127.0.0.1:0").await.unwrap()];
    assert_refused(
        fleet_member::join(machine.dir.path(), &machine.options, elsewhere).await,
        "cannot reach this machine",
    );

    let key = MemberKey::generate().unwrap();
    let valid = JoinRequest {
        token: machine.options.token.clone(),
        role: "cell".to_owned(),
        name: "one".to_owned(),
        member_id: derived_member_id(&key.hash()).to_string(),
        csr_pem: key.csr_pem().unwrap(),
        description: Some(MemberDescription { min_format: 1, max_format: u32::MAX, ..Default::default() }),
        now_ms: Timestamp::now().as_millisecond(),
        probe: Default::default(),
        owner: None,
        dedicated: false,
    };
    let newer = MemberDescription { min_format: 98, max_format: 99, ..Default::default() };
    let mut client = EnrollmentClient::new(anonymous_channel(harness));
    for (expected, request) in [
        ("ahead of the manager's", JoinRequest { now_ms: valid.now_ms + 600_000, ..valid.clone() }),
        ("formats 98 to 99", JoinRequest { description: Some(newer), ..valid.clone() }),
        ("signing request is invalid", JoinRequest { csr_pem: "x".to_owned(), ..valid.clone() }),
        ("role is invalid", JoinRequest { role: "manager".to_owned(), ..valid.clone() }),
        ("too large", JoinRequest { csr_pem: "x".repeat(65 << 10), ..valid.clone() }),
    ] {
        let status = client.join(request).await.unwrap_err();
        assert!(status.message().contains(expected), "{expected}: {status}");
    }

    assert_eq!(enrolled(harness).await.len(), 1);
    assert!(Member::load(machine.dir.path(), &[]).unwrap().is_none());
    let tokens = harness.send(&operator, "GET", TOKENS, None).await.expect_status(200).body;
    assert_eq!(tokens["items"].as_array().unwrap().iter().filter(|token| token["used"] == true).count(), 1);
    machine.join().await.unwrap();
}

async fn an_id_belongs_to_its_key(harness: &Harness) {
    let (mut machine, member) = Machine::running(harness, FleetRole::Cell, "one").await;
    let unenrolled = FleetMemberId::generate();
    let nowhere = SocketAddr::from(([127, 0, 0, 1], 1));
    let unenrolled_cell = CellId::from_uuid(*unenrolled.as_uuid());
    let unenrolled_name = "old".parse().unwrap();
    harness
        .manager
        .state
        .db
        .upsert_cell(unenrolled_cell, &unenrolled_name, nowhere, nowhere, 1)
        .await
        .unwrap();
    let mut other = Machine::new(harness, FleetRole::Cell, "old").await;
    assert_refused(other.join().await, "another cell is named old");
    for id in [member.id(), unenrolled, harness.manager.state.config.id, FleetMemberId::generate()] {
        other.options.id = Some(id);
        assert_refused(other.join().await, "key does not belong");
    }
    // Only the manager's own process can hand out the ID of a cell that is not a member. From then on, the
    // cell's key proves it.
    other.options.id = Some(unenrolled);
    let rest_token = other.options.token.clone();
    other.options.token =
        harness.manager.create_enrollment_token(FleetRole::Cell, "a", false).await.unwrap().token;
    assert_eq!(other.join().await.unwrap().id(), unenrolled);
    other.options.token = rest_token;
    assert_eq!(other.join().await.unwrap().id(), unenrolled);

    for (age_days, renews) in [(44, false), (46, true)] {
        let aged = machine.age_certificate(harness, age_days * DAY);
        machine.heartbeat(&aged).await;
        for member in [aged, machine.restart(harness)] {
            assert_eq!(
                member.link().identity.expires_at() > SystemTime::now() + 89 * DAY,
                renews,
                "{age_days}"
            );
        }
    }
    let expired = machine.age_certificate(harness, 91 * DAY);
    assert_matches!(expired.heartbeat(&machine.options.report).await, Err(MemberError::Expired));
    let csr_pem =
        MemberKey::from_pem(&expired.credentials().borrow().certificate.key_pem).unwrap().csr_pem().unwrap();
    let mut client = EnrollmentClient::new(channel(harness, &expired.link().identity));
    client.renew(RenewRequest { csr_pem }).await.unwrap_err();
    machine.options = Machine::new(harness, FleetRole::Cell, "one").await.options;
    let returned = machine.join().await.unwrap();
    assert_eq!(returned.id(), member.id());
    machine.heartbeat(&returned).await;
}

async fn only_a_new_token_changes_the_host(harness: &Harness) {
    let hosts = async || {
        let cell = harness.manager.state.db.cells().await.unwrap().remove(0);
        [enrolled(harness).await.remove(0).host, cell.host]
    };
    let (mut machine, member) = Machine::running(harness, FleetRole::Cell, "one").await;
    let mut renamed = machine.options.clone();
    renamed.name = "two".parse().unwrap();
    assert_refused(
        fleet_member::join(machine.dir.path(), &renamed, Vec::new()).await,
        "another name or host",
    );
    machine.options.report.host = "elsewhere".to_owned();
    assert_refused(machine.join().await, "another name or host");
    machine.heartbeat(&member).await;
    assert_eq!(hosts().await, ["host-of-one"; 2]);

    for (token_host, expected) in [(None, "elsewhere"), (Some("rack-4"), "rack-4")] {
        let body = json!({"role": "cell", "zone": "b", "host": token_host});
        machine.options.token =
            Machine::with_token(harness, FleetRole::Cell, "one", body).await.options.token;
        machine.join().await.unwrap();
        let repeated = machine.join().await.unwrap();
        machine.heartbeat(&repeated).await;
        assert_eq!(hosts().await, [expected; 2]);
    }
}

async fn removal_waits_for_replicas_and_reaches_open_connections(harness: &Harness) {
    let db = &harness.manager.state.db;
    let operator = harness.operator_token().await;
    let (_busy_machine, busy) = Machine::running(harness, FleetRole::Cell, "busy").await;
    harness.cluster(harness.organization("red").await.id, "mine").await;
    let (empty_machine, empty) = Machine::running(harness, FleetRole::Cell, "empty").await;
    let (gateway_machine, gateway) = Machine::running(harness, FleetRole::Gateway, "gateway").await;
    let mut routing = RoutingClient::new(channel(harness, &gateway.link().identity));
    routing.watch_routes(WatchRoutesRequest::default()).await.unwrap();

    remove(harness, gateway.id()).await.expect_status(204);
    remove(harness, gateway.id()).await.expect_status(404);
    for _ in 0..2 {
        routing.watch_routes(WatchRoutesRequest::default()).await.unwrap_err();
    }
    let told = async {
        while !matches!(gateway.heartbeat(&gateway_machine.options.report).await, Err(MemberError::Removed)) {
        }
        gateway.removed().await;
    };
    tokio::time::timeout(Duration::from_secs(30), told).await.expect("the gateway learns of its removal");
    assert_refused(gateway_machine.join().await, "was removed");
    empty_machine.heartbeat(&empty).await;
    assert!(empty.credentials().borrow().removed_members.contains(&gateway.id()));

    let refusal = remove(harness, busy.id()).await.expect_status(409).text("detail");
    assert!(refusal.contains("roadstead cell drain busy"), "{refusal}");
    remove(harness, harness.manager.state.config.id).await.expect_status(409);
    remove(harness, empty.id()).await.expect_status(204);
    harness
        .send(&operator, "PATCH", "/api/v1/cells/busy", Some(json!({"state": "lost"})))
        .await
        .expect_status(200);
    remove(harness, busy.id()).await.expect_status(204);
    assert_eq!(enrolled(harness).await, []);
    let cells = db.cells().await.unwrap();
    assert_eq!(
        cells.iter().map(|cell| cell.clusters).collect::<Vec<_>>(),
        [1],
        "the lost replica stays known"
    );
    Machine::running(harness, FleetRole::Cell, "busy").await;
}

async fn ca_rotates_as_members_confirm(harness: &Harness) {
    let state = &harness.manager.state;
    let operator = harness.operator_token().await;
    let (cell_machine, cell) = Machine::running(harness, FleetRole::Cell, "one").await;
    let (gateway_machine, gateway) = Machine::running(harness, FleetRole::Gateway, "slow").await;
    let old = gateway.credentials().borrow().clone();
    let status = async || harness.send(&operator, "GET", "/api/v1/fleet/ca", None).await.expect_status(200);
    let old_hash = status().await.text("ca_hash");
    let rotate = async || {
        harness.send(&operator, "POST", "/api/v1/fleet/ca/rotate", Some(json!({"ca_hash": old_hash}))).await
    };
    // New connections in both roles must work at every moment.
    let assert_connected = async || {
        let client = gateway.link().identity;
        RoutingClient::new(channel(harness, &client))
            .watch_routes(WatchRoutesRequest::default())
            .await
            .unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let to_cell =
            client.channel(&listener.local_addr().unwrap().to_string(), "cell", |endpoint| endpoint);
        let mut incoming = Box::pin(cell.link().identity.incoming(listener, base_mtls::ClientAuth::Required));
        let mut caller = EnrollmentClient::new(to_cell.unwrap());
        tokio::select! {
            biased;
            _ = futures::StreamExt::next(&mut incoming) => {}
            refused = caller.discover(fleet_rpc::DiscoverRequest {}) => panic!("{refused:?}"),
        }
    };
    let wait_for = async |phase: &str, waiting_for: Value| {
        let is_reached = async || {
            ca_rotation::advance_rotation(state).await.unwrap();
            let body = status().await.body;
            body["phase"] == phase && body["waiting_for"] == waiting_for
        };
        let goal = format!("{phase} {waiting_for}");
        Wait::up_to(Duration::from_secs(30)).every_ms(20).assert(&goal, is_reached).await;
    };

    rotate().await.expect_status(202);
    rotate().await.expect_status(202);
    for phase in ["trusting", "reissuing", "idle"] {
        wait_for(phase, json!(["cell one", "gateway slow"])).await;
        for (machine, member) in [(&cell_machine, &cell), (&gateway_machine, &gateway)] {
            assert_connected().await;
            // The first heartbeat renews, and the second confirms.
            machine.heartbeat(member).await;
            assert_connected().await;
            assert_eq!(status().await.text("phase"), phase);
            machine.heartbeat(member).await;
        }
    }
    wait_for("idle", json!([])).await;
    assert_ne!(status().await.text("ca_hash"), old_hash);
    rotate().await.expect_status(409);
    let bundle = harness.manager.ca_bundle_pem();
    assert_eq!(gateway_machine.restart(harness).credentials().borrow().ca_bundle_pem, bundle);
    let outdated = TlsIdentity::new(&bundle, &old.certificate).unwrap();
    RoutingClient::new(channel(harness, &outdated))
        .watch_routes(WatchRoutesRequest::default())
        .await
        .unwrap_err();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_role_may_call_only_its_services() {
    let dir = tempfile::tempdir().unwrap();
    let harness = Harness::start(sqlite(&dir, "manager.db")).await;
    let ca = harness.manager.state.authority.signing_ca();
    let as_role =
        |role| channel(&harness, &fleet_pki::test_identity(&ca, role, FleetMemberId::generate()).unwrap());
    for (case, channel, routes, heartbeat) in [
        ("anonymous", anonymous_channel(&harness), Code::Unauthenticated, Code::Unauthenticated),
        ("manager", as_role(FleetRole::Manager), Code::PermissionDenied, Code::PermissionDenied),
        ("cell", as_role(FleetRole::Cell), Code::PermissionDenied, Code::InvalidArgument),
        ("provider", as_role(FleetRole::Provider), Code::PermissionDenied, Code::InvalidArgument),
        ("gateway", as_role(FleetRole::Gateway), Code::Ok, Code::InvalidArgument),
    ] {
        let watch = RoutingClient::new(channel.clone()).watch_routes(WatchRoutesRequest::default()).await;
        assert_eq!(watch.map_or_else(|status| status.code(), |_| Code::Ok), routes, "{case}");
        let mut client = EnrollmentClient::new(channel);
        assert_eq!(
            client.heartbeat(HeartbeatRequest::default()).await.unwrap_err().code(),
            heartbeat,
            "{case}"
        );
        let for_another_key = RenewRequest { csr_pem: MemberKey::generate().unwrap().csr_pem().unwrap() };
        client.renew(for_another_key).await.unwrap_err();
    }
    harness.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_repair_a_restored_database() {
    let dir = tempfile::tempdir().unwrap();
    let config = Harness::config(sqlite(&dir, "manager.db"));
    let harness = Harness::start_with(config.clone()).await;
    let (stolen_machine, stolen) = Machine::running(&harness, FleetRole::Cell, "stolen").await;
    let dump = dir.path().join("dump.db").display().to_string();
    harness.manager.state.db.run(sql("VACUUM INTO $1").bind(dump)).await.unwrap();
    let (machine, newer) = Machine::running(&harness, FleetRole::Cell, "newer").await;
    remove(&harness, stolen.id()).await.expect_status(204);
    machine.heartbeat(&newer).await;
    harness.stop().await;

    let harness = Harness::start_with(ManagerConfig { database: sqlite(&dir, "dump.db"), ..config }).await;
    let newer = machine.restart(&harness);
    for _ in 0..2 {
        machine.heartbeat(&newer).await;
        assert!(newer.link().settings.borrow().removed_members.contains(&stolen.id()));
    }
    let members = enrolled(&harness).await;
    assert_eq!(
        members.iter().map(|member| (member.id, &*member.zone)).collect::<Vec<_>>(),
        [(newer.id(), "b")]
    );
    assert_eq!(harness.manager.state.db.cells().await.unwrap().len(), 1);
    let outcome = stolen_machine.restart(&harness).heartbeat(&stolen_machine.options.report).await;
    assert_matches!(outcome, Err(MemberError::Removed));

    // The format is restored in the same way.
    let state = &harness.manager.state;
    members::set_format(state, 99).await.unwrap();
    let refusal = newer.heartbeat(&machine.options.report).await.unwrap_err().to_string();
    assert!(refusal.contains("the fleet uses format 99"), "{refusal}");
    let decisions = state.fleet_settings.update().decisions.clone();
    state.db.run(sql("UPDATE fleet_settings SET data_format = 1")).await.unwrap();
    settings::reload(state).await.unwrap();
    settings::restore_decisions(state, &decisions).await.unwrap();
    assert_eq!(state.settings().format, 99);
    harness.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_of_format_2_waits_for_the_settings_of_the_migrated_fleet() {
    let dir = tempfile::tempdir().unwrap();
    let harness = Harness::start(sqlite(&dir, "manager.db")).await;
    let (machine, _) = Machine::running(&harness, FleetRole::Gateway, "old").await;
    let path = machine.dir.path().join("member/member.json");
    let mut record: Value = serde_json::from_slice(&std::fs::read(&path).unwrap()).unwrap();
    record["settings"]["format"] = json!(2);
    std::fs::write(&path, record.to_string()).unwrap();

    let member = machine.restart(&harness);
    assert!(member.needs_migration());
    member.migrate(&machine.options.report).await.unwrap();

    assert!(!member.needs_migration() && !machine.restart(&harness).needs_migration());
    harness.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_get_settings_and_certificates_without_the_database() {
    let dir = tempfile::tempdir().unwrap();
    let harness = Harness::start(sqlite(&dir, "manager.db")).await;
    let (machine, _) = Machine::running(&harness, FleetRole::Cell, "one").await;
    let waiting = Machine::new(&harness, FleetRole::Cell, "two").await;
    harness.manager.state.db.close().await;
    assert_refused(waiting.join().await, "the manager's database is unreachable");
    let member = machine.age_certificate(&harness, 80 * DAY);
    let outcome = member.heartbeat(&machine.options.report).await.unwrap();
    assert!(outcome.problem.unwrap().contains("database"));
    assert!(member.link().secrets.borrow().is_some());
    assert!(member.link().identity.expires_at() > SystemTime::now() + 89 * DAY);
    harness.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn managers_share_one_fleet() {
    let dir = tempfile::tempdir().unwrap();
    let config = Harness::config(sqlite(&dir, "manager.db"));
    let start = async |config: ManagerConfig| {
        let clock = base_clock::ManualClock::new(Timestamp::UNIX_EPOCH);
        let tasks = base_net::tasks::TaskGroup::new();
        let outcome = Manager::start(config, clock, &tasks).await.map(drop);
        tasks.stop(Duration::from_secs(30)).await;
        outcome
    };
    assert_matches!(start(config.clone()).await, Err(ManagerError::NotInitialized));
    let advice = ManagerError::NotInitialized.to_string();
    assert!(advice.contains("fleet recover") && advice.contains("fleet init"), "{advice}");
    let first = Harness::start_with(config.clone()).await;
    let again = authority::init_fleet(&config.database, &config.fleet_key, None).await.unwrap();
    assert_eq!((again.created, again.ca_pem), (false, first.manager.ca_bundle_pem()));
    let other = || Harness::config(config.database.clone());
    let wrong_key = ManagerConfig { fleet_key: FleetKey::generate(), ..other() };
    assert_matches!(start(wrong_key).await, Err(ManagerError::WrongFleetKey));
    let namesake = ManagerConfig { name: config.name.clone(), ..other() };
    assert_matches!(start(namesake).await, Err(ManagerError::ManagerName { .. }));
    let copied = ManagerConfig { rpc_advertise: Some(first.manager.rpc_address.into()), ..other() };
    assert_matches!(start(copied).await, Err(ManagerError::ManagerAddress { .. }));

    let (machine, member) = Machine::running(&first, FleetRole::Gateway, "gateway").await;
    let mut second_config = other();
    second_config.clusters.default_replicas = Some(5);
    let second = Harness::start_with(second_config).await;
    let learned = async {
        while member.link().settings.borrow().managers.len() < 2 {
            tokio::time::sleep(Duration::from_millis(20)).await;
            machine.heartbeat(&member).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), learned)
        .await
        .expect("the change feed delivers the settings");
    assert_eq!(member.link().settings.borrow().clusters.default_replicas, Some(5));
    first.stop().await;
    machine.heartbeat(&member).await;
    remove(&second, config.id).await.expect_status(409);
    second.advance(90);
    remove(&second, config.id).await.expect_status(204);
    assert_matches!(start(config.clone()).await, Err(ManagerError::Removed));

    let email = super::OPERATOR.parse().unwrap();
    let password = fleet_model::SecretString::new(super::PASSWORD);
    for _ in 0..2 {
        let token = crate::create_first_operator(&config.database, &email, &password).await.unwrap();
        assert!(second.manager.accepts(&token).await.unwrap());
    }
    second.stop().await;
}
