//! Starts one cluster in memory, and serves its connections. Start at [`start`].

use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use api_machinery::{Document, Gvr, Status};
use base_clock::SystemClock;
use base_ids::ClusterId;
use base_net::deferred_auth::DeferredAuthServer;
use base_net::tasks::TaskGroup;
use ipnet::Ipv4Net;
use serde_json::json;
use store_mvcc::KeySpaceLimits;
use store_raft::RaftGroup;
use tenant_apiserver::{AuditBackend, ControlPlane, ControlPlaneConfig, DisabledComponents};
use tenant_auth::ClusterPki;
use tenant_client::{CreateOptions, UserInfo};
use tenant_outbound::{EgressConfig, EgressDialer, HostResolver};
use tenant_registry::EmulationVersion;
use tenant_registry::bootstrap::{self, BootstrapOptions};
use tokio::net::TcpListener;
use tracing::Level;

use crate::controllers;
use crate::features::AdmissionSelection;

/// The default of kube-apiserver and of envtest.
pub const SERVICE_RANGE: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(10, 0, 0, 0), 24);

/// Delay after a failed `accept`, which usually means that the process has no file descriptors left.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

pub struct ClusterOptions {
    pub version: EmulationVersion,
    pub pki: ClusterPki,
    /// The CAs of clients, as they are published to aggregated API servers.
    pub client_ca_pem: String,
    pub service_range: Ipv4Net,
    /// The address and port behind the Service `kubernetes`.
    pub api_endpoint: (Ipv4Addr, u16),
    pub authorization: Vec<AuthorizationMode>,
    pub admission: AdmissionSelection,
    pub audit: Option<Arc<dyn AuditBackend>>,
}

#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
#[value(rename_all = "verbatim")]
pub enum AuthorizationMode {
    AlwaysAllow,
    Node,
    #[value(name = "RBAC")]
    Rbac,
}

/// Creates the cluster and starts its controllers, which run until the process ends.
pub async fn start(options: ClusterOptions) -> Result<Arc<ControlPlane>> {
    let has_mode = |mode| options.authorization.contains(&mode);
    let allows_all = has_mode(AuthorizationMode::AlwaysAllow);
    ensure!(
        allows_all || has_mode(AuthorizationMode::Rbac),
        "--authorization-mode must include RBAC or AlwaysAllow"
    );
    ensure!(
        options.service_range.prefix_len() <= 29,
        "--service-cluster-ip-range must have at least 8 addresses"
    );

    let clock = SystemClock::shared();
    let group = RaftGroup::in_memory(KeySpaceLimits::default());
    let contents = BootstrapOptions {
        now: clock.now(),
        keys: options.pki.to_entries(),
        client_ca_pem: options.client_ca_pem.clone(),
        front_proxy_ca_pem: options.pki.front_proxy_ca().cert_pem().to_owned(),
        defaults: tenant_auth::policy::default_objects(),
        dual_stack: false,
    };
    group.write(bootstrap::command_with_service_range(&contents, options.service_range)?).await?;

    // The user owns this machine, so webhooks may have any address.
    let egress =
        EgressConfig { allow: vec!["0.0.0.0/0".to_owned(), "::/0".to_owned()], ..EgressConfig::default() };
    let config = ControlPlaneConfig {
        tenant: ClusterId::generate(),
        group,
        pki: options.pki.clone(),
        clock,
        dialer: None,
        egress: EgressDialer::with_resolver(&egress, Arc::new(LocalResolver))?,
        mount: None,
        dns_names: Vec::new(),
        ip_addresses: Vec::new(),
        tasks: TaskGroup::new(),
    };
    let disabled = DisabledComponents {
        admission_plugins: options.admission.disabled.clone(),
        node_authorizer: !has_mode(AuthorizationMode::Node),
    };
    let plane = ControlPlane::start_for_tests(&disabled, config)?;

    plane.registry().set_emulation_version(options.version);
    if allows_all {
        allow_everything(&plane).await?;
    }
    controllers::start(&plane, &options).await?;

    plane.registry().set_admission_settings(options.admission.optional);
    if let Some(audit) = options.audit {
        plane.set_audit_backend(audit);
    }
    Ok(plane)
}

/// Serves the connections of `listener`. Never returns.
pub async fn accept(plane: Arc<ControlPlane>, listener: TcpListener, tls: DeferredAuthServer) -> ! {
    loop {
        let stream = match listener.accept().await {
            Ok((stream, _)) => stream,
            Err(error) => {
                tracing::warn!(error = %base_error::chain(&error), "failed to accept a connection");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            }
        };

        let plane = plane.clone();
        let tls = tls.clone();
        tokio::spawn(async move {
            let _ = stream.set_nodelay(true);
            if let Err(error) = plane.accept_with(&tls, stream).await {
                tracing::info!(error = %base_error::chain(&error), "failed to accept a client");
            }
        });
    }
}

/// Sets up the log for upstream's flag `--v`.
pub fn log_to_stderr(verbosity: u8) {
    let level = match verbosity {
        0 => Level::WARN,
        1..4 => Level::INFO,
        _ => Level::DEBUG,
    };
    tracing_subscriber::fmt().with_max_level(level).with_ansi(false).with_writer(io::stderr).init();
}

/// Implements the mode `AlwaysAllow` with a binding, so that a fleet's authorizer needs no such switch.
async fn allow_everything(plane: &Arc<ControlPlane>) -> Result<(), Status> {
    let mut binding = Document::default();
    binding.set("metadata.name", "roadstead:always-allow");
    binding.set("roleRef", json!({"kind": "ClusterRole", "name": "cluster-admin"}));
    binding.set("subjects", json!([{"kind": "Group", "name": UserInfo::AUTHENTICATED}]));

    let api = plane.client(tenant_controllers::identity(tenant_controllers::CLUSTER_DEFAULTS), None);
    let bindings = Gvr::new("rbac.authorization.k8s.io", "v1", "clusterrolebindings");
    api.create(&bindings, binding, CreateOptions::default()).await.map(drop)
}

/// Unlike a fleet's resolver, this one knows the machine's own names, such as `localhost`.
struct LocalResolver;

#[async_trait::async_trait]
impl HostResolver for LocalResolver {
    async fn resolve(&self, host: &str) -> io::Result<Vec<IpAddr>> {
        Ok(tokio::net::lookup_host((host, 0)).await?.map(|address| address.ip()).collect())
    }
}
