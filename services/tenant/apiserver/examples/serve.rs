//! Serves one in-memory cluster on a free loopback port, for experiments with `kubectl`.
//!
//! `cargo run -p tenant-apiserver --example serve -- /tmp/kubeconfig` writes the kubeconfig and serves until
//! it is interrupted. Nothing is persisted, and no controllers or scheduler run. If an address is given as
//! the second argument, all connections dialed through nodes go to it, for example to an aggregated API
//! server behind a Service with endpoints on node `n1`. `ROADSTEAD_EGRESS_ALLOW=127.0.0.0/8` allows calling
//! webhooks on this machine by URL.

#![allow(clippy::disallowed_methods, reason = "the example serves one cluster")]

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use base_clock::SystemClock;
use base_ids::ClusterId;
use base_net::tasks::TaskGroup;
use store_mvcc::{KeySpaceLimits, Term};
use store_raft::RaftGroup;
use tenant_apiserver::{ControlPlane, ControlPlaneConfig};
use tenant_auth::{ClusterPki, kubeconfig, policy};
use tenant_client::NodeDialer;
use tenant_outbound::testing::FakeNodeDialer;
use tenant_outbound::{EgressConfig, EgressDialer};
use tenant_registry::bootstrap;
use tokio::net::TcpListener;

#[tokio::main]
async fn main() -> Result<()> {
    tracing_subscriber::fmt().with_env_filter(tracing_subscriber::EnvFilter::from_default_env()).init();
    let path = std::env::args().nth(1).context("usage: serve KUBECONFIG [ADDRESS]")?;
    let dial_target = std::env::args().nth(2).map(|address| address.parse()).transpose()?;
    let allow = std::env::var("ROADSTEAD_EGRESS_ALLOW").unwrap_or_default();
    let allow = allow.split(',').filter(|entry| !entry.is_empty()).map(str::to_owned).collect();

    let tenant = ClusterId::generate();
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

    let server_name = format!("{}.roadstead.local", tenant.dns_label());
    let tasks = TaskGroup::new();
    let plane = ControlPlane::start(ControlPlaneConfig {
        tenant,
        group,
        pki: pki.clone(),
        clock,
        dialer: dial_target.map(|address| FakeNodeDialer::new("n1", address) as Arc<dyn NodeDialer>),
        egress: EgressDialer::new(&EgressConfig { allow, ..EgressConfig::default() })?,
        mount: None,
        dns_names: vec![server_name.clone()],
        ip_addresses: Vec::new(),
        tasks: tasks.clone(),
    })?;
    tasks.spawn(tenant_apiserver::keep_availability(plane.clone(), Term(1)));

    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
    let address = listener.local_addr()?;
    let identity =
        pki.issue_client("kubernetes-admin", &["system:masters"], Duration::from_secs(24 * 3600))?;
    let config = kubeconfig(
        "demo",
        &format!("https://{address}"),
        Some(&server_name),
        pki.ca_pem(),
        "admin",
        &identity,
    );
    std::fs::write(&path, config).with_context(|| format!("failed to write {path}"))?;
    println!("serving https://{address} as {server_name}; kubeconfig in {path}");

    loop {
        tokio::select! {
            accepted = listener.accept() => {
                let (stream, _) = accepted?;
                stream.set_nodelay(true)?;
                let plane = plane.clone();
                tasks.spawn(async move {
                    if let Err(error) = plane.accept(stream).await {
                        tracing::debug!(error = %base_error::chain(&error), "connection refused");
                    }
                });
            }
            stopped = tokio::signal::ctrl_c() => {
                stopped?;
                break;
            }
        }
    }

    tasks.stop(Duration::from_secs(5)).await;
    Ok(())
}
