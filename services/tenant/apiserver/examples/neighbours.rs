//! What a flood in one cluster costs a quiet cluster of the same process.
//!
//! `cargo run --release -p tenant-apiserver --example neighbours` prints how long small reads take in a quiet cluster:
//! alone, while its neighbour is flooded, and, for comparison, in the flooded cluster itself, which has no turn
//! of its own there. Clients have threads of their own and skip TLS, so that the server is what is measured.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use base_clock::SystemClock;
use base_ids::TenantId;
use base_net::tasks::Tasks;
use bytes::Bytes;
use http::header::{ACCEPT, CONTENT_TYPE};
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use store_mvcc::Limits;
use store_raft::Group;
use tenant_apiserver::{Config, ControlPlane};
use tenant_auth::{ClusterPki, policy};
use tenant_registry::bootstrap;
use tokio::runtime::{Builder, Handle};

/// Connections that list without a pause, and objects in each list.
const FLOODING: usize = 64;
const OBJECTS: usize = 1000;
/// Reads that are measured, and the pause between them.
const READS: usize = 1500;
const PAUSE: Duration = Duration::from_millis(2);

const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const TABLE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io";

fn main() -> Result<()> {
    let server = Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let clients = Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let (quiet, flooded) = server.block_on(async { anyhow::Ok((cluster().await?, cluster().await?)) })?;
    clients.block_on(async {
        let server = server.handle();
        let mut writer = connect(&flooded, server).await?;
        for number in 0..OBJECTS {
            let map = format!("{{\"metadata\":{{\"name\":\"m{number}\"}},\"data\":{{\"a\":\"1\"}}}}");
            send(&mut writer, "POST", MAPS, "application/json", map).await?;
        }
        println!("| small reads, {READS} of them | p50 | p99 | slowest |\n|---|---|---|---|");
        measure("in a quiet cluster, alone", &quiet, server).await?;
        for _ in 0..FLOODING {
            let mut connection = connect(&flooded, server).await?;
            tokio::spawn(async move { while send(&mut connection, "GET", MAPS, TABLE, "").await.is_ok() {} });
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
        measure(&format!("the same, while {FLOODING} clients flood its neighbor"), &quiet, server).await?;
        measure("in the flooded cluster", &flooded, server).await
    })?;
    clients.shutdown_background();
    server.shutdown_background();
    Ok(())
}

async fn measure(what: &str, cluster: &Arc<ControlPlane>, server: &Handle) -> Result<()> {
    let mut connection = connect(cluster, server).await?;
    let mut took = Vec::with_capacity(READS);
    for _ in 0..READS {
        tokio::time::sleep(PAUSE).await;
        let begun = Instant::now();
        send(&mut connection, "GET", "/api/v1/namespaces/default", "application/json", "").await?;
        took.push(begun.elapsed());
    }
    took.sort_unstable();
    let ms = |at: usize| took[at].as_secs_f64() * 1000.0;
    let (p50, p99, most) = (ms(READS / 2), ms(READS * 99 / 100), ms(READS - 1));
    println!("| {what} | {p50:.2} ms | {p99:.2} ms | {most:.2} ms |");
    Ok(())
}

/// As an admin who is no master: masters have no limit.
async fn connect(cluster: &Arc<ControlPlane>, server: &Handle) -> Result<SendRequest<Full<Bytes>>> {
    let identity =
        cluster.pki().issue_client("admin", &["kubeadm:cluster-admins"], Duration::from_secs(3600))?;
    let certificate = CertificateDer::from_pem_slice(identity.cert_pem.as_bytes())?;
    let (here, there) = tokio::io::duplex(256 * 1024);
    let cluster = cluster.clone();
    server.spawn(async move { cluster.serve(there, [certificate].into()).await });
    let (sender, connection) = handshake(TokioIo::new(here)).await?;
    tokio::spawn(connection);
    Ok(sender)
}

async fn send(
    connection: &mut SendRequest<Full<Bytes>>,
    method: &str,
    path: &str,
    kind: &str,
    body: impl Into<Bytes>,
) -> Result<()> {
    let header = if method == "GET" { ACCEPT } else { CONTENT_TYPE };
    let request = http::Request::builder().method(method).uri(path).header("host", "kubernetes");
    let request = request.header(header, kind).body(Full::new(body.into()))?;
    let response = connection.send_request(request).await?;
    anyhow::ensure!(response.status().is_success(), "{method} {path}: {}", response.status());
    let mut body = response.into_body();
    while let Some(frame) = body.frame().await {
        frame?;
    }
    Ok(())
}

async fn cluster() -> Result<Arc<ControlPlane>> {
    let clock = SystemClock::shared();
    let pki = ClusterPki::generate()?;
    let group = Group::in_memory(Limits::default());
    let first = bootstrap::command(&bootstrap::Options {
        now: clock.now(),
        keys: pki.to_entries(),
        client_ca_pem: pki.ca_pem().to_owned(),
        front_proxy_ca_pem: pki.front_proxy_ca().cert_pem().to_owned(),
        defaults: policy::default_objects(),
        dual_stack: false,
    })?;
    group.write(first).await?;
    Ok(ControlPlane::start(Config {
        tenant: TenantId::generate(),
        group,
        pki,
        clock,
        dialer: None,
        egress: tenant_outbound::Egress::new(&tenant_outbound::EgressConfig::default())?,
        mount: None,
        dns_names: Vec::new(),
        ip_addresses: Vec::new(),
        tasks: Tasks::new(),
    })?)
}
