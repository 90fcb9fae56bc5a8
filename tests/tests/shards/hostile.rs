//! A program that has everything that one shared cell has: its files, its identity and the secrets of a heartbeat.
//!
//! Not here: false responses to a manager's calls, and the resources of one cluster under the name of another (the
//! providers' test suite).

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use base_ids::{CellId, ClusterId};
use cloud_interface::proto as cloud;
use dev_matrix::grpc::methods;
use dev_testkit::{ApiClient, Kubeconfig};
use fleet_model::version::BuildVersion;
use fleet_rpc::backup_keys_client::BackupKeysClient;
use fleet_rpc::enrollment_client::EnrollmentClient;
use fleet_rpc::peer_client::PeerClient;
use fleet_rpc::{
    ClusterAccess, ConvertBackupKeyRequest, HeartbeatRequest, MemberDescription, RenewRequest,
    ShareAccessRequest,
};
use reqwest::Method;
use serde_json::{Value, json};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};
use tonic::{Code, Request, Status};

use super::WAIT;
use super::fleet::{CONFIG_MAPS, ShardedFleet, TestCluster};
use super::keys::KeyRing;

/// It ends a stream that should have been refused.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);

/// A cluster that the hostile cell has never hosted.
pub(super) struct Target<'a> {
    pub(super) cluster: &'a TestCluster,
    pub(super) shard: &'a str,
    /// The gRPC address of the cluster's cell.
    pub(super) cell: SocketAddr,
}

pub(super) struct HostileCell<'a> {
    fleet: &'a ShardedFleet,
    /// The attacker's cluster, which the cell hosts. It shows that the refused requests would otherwise work.
    own: &'a TestCluster,
    ca_pem: String,
    cert_pem: String,
    key_pem: String,
    /// The cell's files, its decrypted secrets, and the response to a heartbeat.
    loot: Vec<Vec<u8>>,
    /// Everything in the loot that could be a key.
    keys: KeyRing,
    bucket_credentials: Value,
}

impl<'a> HostileCell<'a> {
    /// Copies everything from the cell `name` in the shard `public`, which keeps running.
    pub(super) async fn take_over(
        fleet: &'a ShardedFleet,
        name: &str,
        own: &'a TestCluster,
    ) -> Result<HostileCell<'a>> {
        let keys = KeyRing::saved_by(fleet, name, own.id).await?;
        let dir = fleet.path(name);
        let record: Value = serde_json::from_slice(&fs::read(dir.join("member/member.json"))?)?;
        let mut cell = HostileCell {
            fleet,
            own,
            ca_pem: text(&record, "ca_bundle_pem")?.to_owned(),
            cert_pem: text(&record, "certificate_pem")?.to_owned(),
            key_pem: fs::read_to_string(dir.join("member/key.pem"))?,
            loot: Vec::new(),
            keys,
            bucket_credentials: Value::Null,
        };

        let mut found = read_files(&dir);
        found.push(fs::read(fleet.path(&format!("{name}.yaml")))?);
        found.push(cell.send_heartbeat().await?.into_bytes());
        found.into_iter().for_each(|content| cell.keep(content));

        // A saved key counts even if its cluster is not the cell's.
        for file in fs::read_dir(dir.join("backup-keys"))?.flatten() {
            if let Ok(cluster) = file.file_name().to_string_lossy().parse::<ClusterId>() {
                cell.keys.0.extend(KeyRing::saved_by(fleet, name, cluster).await?.0);
            }
        }

        let id: CellId = text(&record, "id")?.parse()?;
        let saved: Value = serde_json::from_slice(&fs::read(dir.join("backup-secrets.json"))?)?;
        let decrypt = |keys: &KeyRing, field: &str| -> Result<Vec<u8>> {
            let wrapped = hex::decode(text(&saved, field)?)?;
            keys.unwrap_key(id.as_uuid().as_bytes(), &wrapped)
                .with_context(|| format!("cannot decrypt {field}"))
        };
        let file_key = decrypt(&cell.keys, "wrapped_key")?;
        cell.keys.add(&file_key);
        let secrets = decrypt(&cell.keys, "secrets")?;
        cell.bucket_credentials = serde_json::from_slice::<Value>(&secrets)?["backup_credentials"].take();
        cell.keep(secrets);
        Ok(cell)
    }

    fn keep(&mut self, content: Vec<u8>) {
        if let Ok(text) = std::str::from_utf8(&content) {
            self.keys.0.extend(KeyRing::from_text(text).0);
        }
        self.loot.push(content);
    }

    /// Returns the whole response as text.
    async fn send_heartbeat(&self) -> Result<String> {
        let BuildVersion { version, min_format, max_format } = BuildVersion::current().clone();
        let request = HeartbeatRequest {
            description: Some(MemberDescription { version, min_format, max_format, ..Default::default() }),
            certificate_expires_ms: (jiff::Timestamp::now() + Duration::from_secs(80 * 86_400))
                .as_millisecond(),
            ..Default::default()
        };
        let response = EnrollmentClient::new(self.manager().await?).heartbeat(request).await?.into_inner();
        ensure!(
            response.settings.is_some() && response.secrets_json.contains("public-secret"),
            "{response:?}"
        );
        Ok(format!("{response:?}"))
    }

    async fn connect(&self, address: SocketAddr, role: &str, cert_pem: &str) -> Result<Channel> {
        base_net::tls::install_crypto_provider();
        let tls = ClientTlsConfig::new()
            .ca_certificate(Certificate::from_pem(&self.ca_pem))
            .identity(Identity::from_pem(cert_pem, &self.key_pem))
            .domain_name(role);
        Ok(Endpoint::from_shared(format!("https://{address}"))?.tls_config(tls)?.connect().await?)
    }

    async fn manager(&self) -> Result<Channel> {
        self.connect(self.fleet.manager_rpc, "manager", &self.cert_pem).await
    }

    pub(super) fn has_no_secret_of_the_fleet(&self) -> Result<()> {
        let key_file = fs::read(self.fleet.path("manager/fleet.key"))?;
        let token = fs::read(self.fleet.path("manager/admin.token"))?;
        let contains =
            |secret: &[u8]| self.loot.iter().any(|content| memchr::memmem::find(content, secret).is_some());

        ensure!(contains(b"public-secret"), "the search misses the cell's own credentials");
        for (name, secret) in [
            ("the fleet key", key_file.trim_ascii()),
            ("the operator's token", token.trim_ascii()),
            ("the default shard's credentials", b"default-secret".as_slice()),
            ("the managers' credentials", b"manager-secret".as_slice()),
        ] {
            ensure!(!contains(secret), "the cell has {name}");
        }
        Ok(())
    }

    /// The test hands over the encrypted objects, so the result does not depend on the bucket's policies.
    pub(super) async fn decrypts_only_its_own_backup(&self, targets: &[Target<'_>]) -> Result<()> {
        let bucket = &self.fleet.bucket;
        let manager = BackupKeysClient::new(self.manager().await?);
        let convert = async |cluster: ClusterId, wrapped: &[u8], rewrap: bool| {
            let request = ConvertBackupKeyRequest {
                cluster_id: cluster.to_string(),
                key: wrapped.to_vec().into(),
                rewrap,
                ..Default::default()
            };
            manager.clone().convert_backup_key(request).await.map(drop).map_err(|status| status.code())
        };

        let own_prefix = self.own.prefix("public");
        ensure!(self.keys.decrypts_manifest(self.own.id, &bucket.read(&own_prefix, "manifest")?));
        ensure!(convert(self.own.id, &bucket.read(&own_prefix, "key")?, false).await == Ok(()));

        for Target { cluster, shard, .. } in targets {
            let manifest = bucket.read(&cluster.prefix(shard), "manifest")?;
            let wrapped = bucket.read(&cluster.prefix(shard), "key")?;
            ensure!(!self.keys.decrypts_manifest(cluster.id, &manifest), "it decrypts a backup in {shard}");
            ensure!(self.keys.unwrap_key(cluster.id.as_uuid().as_bytes(), &wrapped).is_none());

            for (claimed, rewrap, expected) in [
                (cluster.id, false, Code::PermissionDenied),
                (cluster.id, true, Code::PermissionDenied),
                (self.own.id, false, Code::DataLoss),
            ] {
                let actual = convert(claimed, &wrapped, rewrap).await;
                ensure!(actual == Err(expected), "a key from {shard}, as that of {claimed}: {actual:?}");
            }
        }
        Ok(())
    }

    pub(super) async fn is_refused_by_members(&self, targets: &[Target<'_>]) -> Result<()> {
        // A renewal is the only way to have something signed. It must not change the role or the shard.
        let mut params = rcgen::CertificateParams::new(vec!["manager".to_owned()])?;
        params.distinguished_name.push(rcgen::DnType::CommonName, "manager");
        params.distinguished_name.push(rcgen::DnType::OrganizationName, "manager/a");
        let csr_pem = params.serialize_request(&rcgen::KeyPair::from_pem(&self.key_pem)?)?.pem()?;
        let renewed = EnrollmentClient::new(self.manager().await?).renew(RenewRequest { csr_pem }).await?;

        for cert_pem in [&self.cert_pem, &renewed.get_ref().certificate_pem] {
            for Target { cluster, shard, cell } in targets {
                let manager = self.connect(self.fleet.manager_rpc, "manager", cert_pem).await?;
                ensure_refused(&manager, cluster.id, &["Enrollment/"]).await.context("the manager")?;

                // The cells of one shard accept each other as peers, and check the cluster of each message.
                let cell = self.connect(*cell, "cell", cert_pem).await?;
                let skipped = if *shard == "public" { "Peer/" } else { "Peer/ShareAccess" };
                ensure_refused(&cell, cluster.id, &[skipped])
                    .await
                    .with_context(|| format!("a cell in {shard}"))?;
                if *shard != "public" {
                    let cluster_id = cluster.id.as_uuid().as_bytes().to_vec().into();
                    let clusters =
                        vec![ClusterAccess { cluster_id, generation: i64::MAX, ..Default::default() }];
                    let shared = PeerClient::new(cell).share_access(ShareAccessRequest { clusters }).await;
                    ensure!(shared.is_err_and(|status| status.code() == Code::PermissionDenied));
                }
            }
        }
        Ok(())
    }

    /// The cell can issue any credential of its own cluster, and an admin's certificate is the strongest.
    pub(super) async fn is_refused_by_the_cluster(&self, victim: &TestCluster) -> Result<()> {
        self.own.config_maps().await?;
        let admin = &self.own.kubeconfig;
        for (cert_pem, key_pem) in [(&self.cert_pem, &self.key_pem), (&admin.cert_pem, &admin.key_pem)] {
            let kubeconfig = Kubeconfig {
                cert_pem: cert_pem.clone(),
                key_pem: key_pem.clone(),
                ..victim.kubeconfig.clone()
            };
            let response = ApiClient::new(&kubeconfig)?.call(Method::GET, CONFIG_MAPS, None).await;
            ensure!(matches!(response, Err(_) | Ok((401 | 403, _))), "{response:?}");
        }
        victim.config_maps().await.map(drop)
    }

    pub(super) async fn is_refused_by_the_provider(
        &self,
        address: SocketAddr,
        victim: ClusterId,
    ) -> Result<()> {
        let provider = WAIT
            .until_ok("a grant for the cell's own cluster", async || {
                let provider = self.connect(address, cloud_interface::TLS_NAME, &self.cert_pem).await?;
                call(&provider, &provider_method("ListLoadBalancers"), self.own.id.to_string()).await?;
                Ok(provider)
            })
            .await?;

        // The provider validates these requests before it looks for a grant.
        let cluster_id = || victim.to_string();
        let kind_json = || json!("volume").to_string();
        let machine = cloud::CreateMachineRequest {
            cluster_id: cluster_id(),
            client_token: "hostile".to_owned(),
            name: "hostile".to_owned(),
            join: Some(cloud::Join::default()),
            ..Default::default()
        };
        let health_check =
            cloud::HealthCheck { port: 30080, interval_ms: 1000, timeout_ms: 1000, ..Default::default() };
        let balancer = cloud::EnsureLoadBalancerRequest {
            cluster_id: cluster_id(),
            client_token: "hostile".to_owned(),
            listeners: vec![cloud::Listener {
                port: 80,
                protocol: cloud::Protocol::Tcp.into(),
                node_port: 30080,
            }],
            health_check: Some(health_check),
            ..Default::default()
        };
        let network = json!({"cluster": victim, "client_token": "hostile", "name": "hostile", "tags": {}, "desired": "network"});
        let snapshots = json!({"cluster": victim, "set_token": "hostile", "tags": {}, "members": []});
        let list = cloud::ListResourcesRequest { cluster_id: cluster_id(), kind_json: kind_json() };
        let delete = cloud::DeleteResourceRequest {
            cluster_id: cluster_id(),
            kind_json: kind_json(),
            id: "vol-1".to_owned(),
        };

        let mut skipped = vec!["Describe"];
        for (name, outcome) in [
            ("CreateMachine", call(&provider, &provider_method("CreateMachine"), machine).await),
            ("EnsureLoadBalancer", call(&provider, &provider_method("EnsureLoadBalancer"), balancer).await),
            (
                "EnsureResource",
                call(&provider, &provider_method("EnsureResource"), network.to_string()).await,
            ),
            (
                "EnsureSnapshotSet",
                call(&provider, &provider_method("EnsureSnapshotSet"), snapshots.to_string()).await,
            ),
            ("ListResources", call(&provider, &provider_method("ListResources"), list).await),
            ("DeleteResource", call(&provider, &provider_method("DeleteResource"), delete).await),
        ] {
            ensure!(
                outcome.as_ref().is_err_and(|status| status.message().contains("no grant")),
                "{name}: {outcome:?}"
            );
            skipped.push(name);
        }
        ensure_refused(&provider, victim, &skipped).await
    }

    pub(super) fn is_refused_by_the_bucket(&self, victim: &TestCluster) -> Result<()> {
        let user = text(&self.bucket_credentials, "aws_access_key_id")?;
        let secret = text(&self.bucket_credentials, "aws_secret_access_key")?;
        self.fleet
            .bucket
            .run(&["attack", user, secret, "fleet/shards/public/", &victim.prefix("default")])
            .map(drop)
    }
}

fn text<'a>(object: &'a Value, field: &str) -> Result<&'a str> {
    object[field].as_str().with_context(|| format!("no {field}"))
}

/// Returns the contents of the files below `path`. The cell may delete some meanwhile.
fn read_files(path: &Path) -> Vec<Vec<u8>> {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().flat_map(|entry| read_files(&entry.path())).collect(),
        Err(_) => fs::read(path).into_iter().collect(),
    }
}

fn provider_method(name: &str) -> String {
    format!("/roadstead.cloud.v1.Provider/{name}")
}

/// Calls every method in `proto/` for `cluster`, except those whose name contains one of `skipped`. A new method is
/// thus attacked without a change here.
async fn ensure_refused(server: &Channel, cluster: ClusterId, skipped: &[&str]) -> Result<()> {
    let mut refusals = 0;
    for method in [methods("fleet/v1"), methods("cloud/v1")].concat() {
        if skipped.iter().any(|name| method.contains(name)) {
            continue;
        }
        match call(server, &method, cluster.to_string()).await {
            Err(status) if status.code() == Code::Unimplemented => {}
            Err(status) if matches!(status.code(), Code::PermissionDenied | Code::Unauthenticated) => {
                refusals += 1
            }
            outcome => bail!("{method} was not refused: {outcome:?}"),
        }
    }
    ensure!(refusals > 0, "the server has none of the methods");
    Ok(())
}

/// Calls a method, and ignores the response's fields. A `String` is a message with that text in its first field, where
/// requests have the cluster's ID.
async fn call<M: prost::Message + 'static>(server: &Channel, method: &str, message: M) -> Result<(), Status> {
    let path = PathAndQuery::try_from(method).map_err(|error| Status::unknown(error.to_string()))?;
    let mut client = tonic::client::Grpc::new(server.clone());
    client.ready().await.map_err(|error| Status::unknown(error.to_string()))?;

    let response = client.unary(Request::new(message), path, tonic_prost::ProstCodec::<M, ()>::default());
    let response = tokio::time::timeout(CALL_TIMEOUT, response).await;
    response.map_err(|_| Status::deadline_exceeded("no response"))?.map(drop)
}
