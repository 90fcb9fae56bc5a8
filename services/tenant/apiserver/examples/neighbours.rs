//! Measures how a request flood in one cluster affects a quiet cluster in the same process.
//!
//! `cargo run --release -p tenant-apiserver --example neighbours` prints the latency of small reads in a
//! quiet cluster, both alone and while another cluster is flooded. For comparison it also measures reads in
//! the flooded cluster, where they have no separate CPU share. Clients run on their own threads and skip TLS,
//! so that only the server is measured.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use base_clock::SystemClock;
use base_ids::ClusterId;
use base_net::tasks::TaskGroup;
use bytes::Bytes;
use http::header::{ACCEPT, CONTENT_TYPE};
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use store_mvcc::KeySpaceLimits;
use store_raft::RaftGroup;
use tenant_apiserver::{ControlPlane, ControlPlaneConfig};
use tenant_auth::{ClusterPki, policy};
use tenant_registry::bootstrap;
use tokio::runtime::{Builder, Handle};

/// Number of connections that list continuously, and number of objects in each list.
const FLOODING_CONNECTIONS: usize = 64;
const OBJECTS: usize = 1000;
/// Number of measured reads, and the pause between them.
const READS: usize = 1500;
const PAUSE: Duration = Duration::from_millis(2);

const CONFIGMAPS_PATH: &str = "/api/v1/namespaces/default/configmaps";
const ACCEPT_TABLE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io";

fn main() -> Result<()> {
    let server = Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let clients = Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let (quiet, flooded) = server.block_on(async { anyhow::Ok((cluster().await?, cluster().await?)) })?;
    clients.block_on(async {
        let server = server.handle();
        let mut writer = connect(&flooded, server).await?;
        for number in 0..OBJECTS {
            let map = format!("{{\"metadata\":{{\"name\":\"m{number}\"}},\"data\":{{\"a\":\"1\"}}}}");
            send(&mut writer, "POST", CONFIGMAPS_PATH, "application/json", map).await?;
        }
        println!("| small reads, {READS} of them | p50 | p99 | slowest |\n|---|---|---|---|");
        measure("in a quiet cluster, alone", &quiet, server).await?;
        for _ in 0..FLOODING_CONNECTIONS {
            let mut connection = connect(&flooded, server).await?;
            tokio::spawn(async move {
                while send(&mut connection, "GET", CONFIGMAPS_PATH, ACCEPT_TABLE, "").await.is_ok() {}
            });
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
        measure(
            &format!("the same, while {FLOODING_CONNECTIONS} clients flood its neighbor"),
            &quiet,
            server,
        )
        .await?;
        measure("in the flooded cluster", &flooded, server).await
    })?;
    clients.shutdown_background();
    server.shutdown_background();
    Ok(())
}

async fn measure(label: &str, cluster: &Arc<ControlPlane>, server: &Handle) -> Result<()> {
    let mut connection = connect(cluster, server).await?;
    let mut latencies = Vec::with_capacity(READS);
    for _ in 0..READS {
        tokio::time::sleep(PAUSE).await;
        let begun = Instant::now();
        send(&mut connection, "GET", "/api/v1/namespaces/default", "application/json", "").await?;
        latencies.push(begun.elapsed());
    }
    latencies.sort_unstable();
    let ms = |index: usize| latencies[index].as_secs_f64() * 1000.0;
    let (p50, p99, max) = (ms(READS / 2), ms(READS * 99 / 100), ms(READS - 1));
    println!("| {label} | {p50:.2} ms | {p99:.2} ms | {max:.2} ms |");
    Ok(())
}

/// Connects as an admin outside `system:masters`, because that group is exempt from flow control.
async fn connect(cluster: &Arc<ControlPlane>, server: &Handle) -> Result<SendRequest<Full<Bytes>>> {
    let identity =
        cluster.pki().issue_client("admin", &["kubeadm:cluster-admins"], Duration::from_secs(3600))?;
    let certificate = CertificateDer::from_pem_slice(identity.cert_pem.as_bytes())?;
    let (client_end, server_end) = tokio::io::duplex(256 * 1024);
    let cluster = cluster.clone();
    server.spawn(async move { cluster.serve(server_end, [certificate].into()).await });
    let (sender, connection) = handshake(TokioIo::new(client_end)).await?;
    tokio::spawn(connection);
    Ok(sender)
}

async fn send(
    connection: &mut SendRequest<Full<Bytes>>,
    method: &str,
    path: &str,
    media_type: &str,
    body: impl Into<Bytes>,
) -> Result<()> {
    let header = if method == "GET" { ACCEPT } else { CONTENT_TYPE };
    let request = http::Request::builder().method(method).uri(path).header("host", "kubernetes");
    let request = request.header(header, media_type).body(Full::new(body.into()))?;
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
    let group = RaftGroup::in_memory(KeySpaceLimits::default());
    let bootstrap_command = bootstrap::command(&bootstrap::BootstrapOptions {
        now: clock.now(),
        keys: pki.to_entries(),
        client_ca_pem: pki.ca_pem().to_owned(),
        front_proxy_ca_pem: pki.front_proxy_ca().cert_pem().to_owned(),
        defaults: policy::default_objects(),
        dual_stack: false,
    })?;
    group.write(bootstrap_command).await?;
    Ok(ControlPlane::start(ControlPlaneConfig {
        tenant: ClusterId::generate(),
        group,
        pki,
        clock,
        dialer: None,
        egress: tenant_outbound::EgressDialer::new(&tenant_outbound::EgressConfig::default())?,
        mount: None,
        dns_names: Vec::new(),
        ip_addresses: Vec::new(),
        tasks: TaskGroup::new(),
    })?)
}
