//! `roadstead node companion`: what a stock kubelet lacks in a hosted cluster. That is the tunnel (logs, exec,
//! webhooks, the Service `kubernetes`), the pod network, DNS, and Services unless a kube-proxy runs.
//!
//! It has no identity of its own: it shows the kubelet's certificate, which it reads again as the kubelet
//! rotates it. Not here: pods, containerd, the Node's status.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use base_net::pki::Issued;
use base_net::tasks::Tasks;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use k8s_openapi::api::core::v1::Node;
use kube::Api;
use node_network::{cni, requirements};
use serde_json::Value;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::config::{AgentError, NodeConfig};
use crate::connect::{Connector, Identity, Target};
use crate::http_proxy::HttpProxy;
use crate::lock::Lock;
use crate::{join, network, run, tunnel};

/// In the data directory, for `node leave`: what the companion last ran with, and a link to the kubelet's kubeconfig.
pub(crate) const RECORD: &str = "companion.yaml";
pub(crate) const KUBECONFIG_LINK: &str = "companion.kubeconfig";

/// A kubelet replaces its certificate with a tenth of its life left: a minute of the shortest there is.
const REREAD_EVERY: Duration = Duration::from_secs(30);

/// Between two looks for a Node that the kubelet has yet to register.
const REGISTRATION_PAUSE: Duration = Duration::from_secs(2);

/// `roadstead node companion`'s arguments.
#[derive(Debug, Clone)]
pub struct CompanionOptions {
    /// The kubelet's own.
    pub kubeconfig: PathBuf,
    pub data_dir: PathBuf,
    /// Where the machine's container runtime looks for CNI configuration.
    pub cni_conf_dir: PathBuf,
    /// Where it looks for the plug-ins.
    pub cni_bin_dir: PathBuf,
    /// False beside a kube-proxy.
    pub services: bool,
    pub proxy: Option<HttpProxy>,
}

/// Runs until `stop`; rules and routes stay for the pods. `on_ready` is called with the node's name.
pub async fn companion(
    options: CompanionOptions,
    stop: CancellationToken,
    on_ready: impl FnOnce(&str) + Send,
) -> Result<(), AgentError> {
    requirements::check()?;
    base_net::tls::install_crypto_provider();
    let kubelet = Credentials::read(&options.kubeconfig)?;
    cni::check_plugins(&options.cni_bin_dir)?;
    cni::check_folder(&options.cni_conf_dir)?;
    let name = join::node_of(&kubelet.client.cert_pem)?;
    let mut config = NodeConfig::new(name, join::absolute(&options.data_dir)?, &kubelet.server);
    config.tls_server_name = kubelet.tls_server_name;
    config.proxy = options.proxy;
    config.cni_bin_dir = options.cni_bin_dir;
    config.network.cni_conf_dir = Some(join::absolute(&options.cni_conf_dir)?);
    config.network.services = options.services;
    let _lock = Lock::take(&config.data_dir)?;
    record(&config, &join::absolute(&options.kubeconfig)?)?;
    node_network::node::prepare().await?;

    let identity = Arc::new(Identity::default());
    identity.set(&kubelet.client)?;
    let connector = Connector::trusting(Target::of(&config)?, &kubelet.ca_pem, Some(identity.clone()))?;
    let tasks = Tasks::new();
    tasks.spawn(follow_rotation(options.kubeconfig, identity));
    let serve = async {
        let client = connector.client(None)?;
        let (address, port) = registered(&client, &config.name).await;
        config.kubelet_port = port;
        config.node_ipv6 = network::dual_stack::second_address(&config, &connector, address).await?;
        let api_at = tunnel::start(&config, &connector, &client, address, &tasks).await?;
        network::start(&config, &connector, address, api_at, &run::resolvers(&config), &tasks).await?;
        on_ready(&config.name);
        std::future::pending().await
    };
    let result = stop.run_until_cancelled(serve).await.unwrap_or(Ok(()));
    tasks.stop(run::PART_PATIENCE).await;
    result
}

fn record(config: &NodeConfig, kubeconfig: &Path) -> Result<(), AgentError> {
    let path = config.data_dir.join(KUBECONFIG_LINK);
    // If it stays, making it anew says so.
    let _ = std::fs::remove_file(&path);
    std::os::unix::fs::symlink(kubeconfig, &path).map_err(|cause| AgentError::File {
        what: "the link",
        path,
        cause,
    })?;
    config.write(&config.data_dir.join(RECORD))
}

/// A client with the rights of the kubelet beside which the companion of `config` ran.
pub(crate) fn kubelets_client(config: &NodeConfig) -> Result<kube::Client, AgentError> {
    let link = config.data_dir.join(KUBECONFIG_LINK);
    let kubelet = Credentials::read(&link.read_link().unwrap_or(link))?;
    let identity = Arc::new(Identity::default());
    identity.set(&kubelet.client)?;
    Connector::trusting(Target::of(config)?, &kubelet.ca_pem, Some(identity))?.client(None)
}

/// Address and port as the kubelet registered them, which are what the API server will ask the tunnel for.
async fn registered(client: &kube::Client, name: &str) -> (IpAddr, u16) {
    let endpoint = |node: Node| {
        let status = node.status?;
        let address = status.addresses?.into_iter().find(|one| one.type_ == "InternalIP")?.address;
        Some((address.parse().ok()?, status.daemon_endpoints?.kubelet_endpoint?.port.try_into().ok()?))
    };
    loop {
        match Api::<Node>::all(client.clone()).get_opt(name).await.map(|node| node.and_then(endpoint)) {
            Ok(Some(found)) => return found,
            Ok(None) => info!(node = name, "waiting for the kubelet to register with an InternalIP"),
            Err(error) => warn!(error = &error as &dyn std::error::Error, "failed to get the Node"),
        }
        tokio::time::sleep(REGISTRATION_PAUSE).await;
    }
}

async fn follow_rotation(kubeconfig: PathBuf, identity: Arc<Identity>) {
    loop {
        tokio::time::sleep(REREAD_EVERY).await;
        if let Err(error) = Credentials::read(&kubeconfig).and_then(|now| identity.set(&now.client)) {
            warn!(%error, "failed to reload the kubelet's certificate; keeping the previous one");
        }
    }
}

/// The current context of a kubelet's kubeconfig.
struct Credentials {
    server: String,
    tls_server_name: Option<String>,
    ca_pem: String,
    client: Issued,
}

impl Credentials {
    fn read(path: &Path) -> Result<Credentials, AgentError> {
        let read = |path: &Path| {
            let what = "the kubelet's identity (created by `kubeadm join`) in";
            std::fs::read_to_string(path).map_err(|cause| AgentError::File { what, path: path.into(), cause })
        };
        let lacks = |what| AgentError::Kubeconfig { path: path.to_owned(), what };
        let file: Value = serde_yaml::from_str(&read(path)?).map_err(|_| lacks("YAML"))?;
        let entry = |kind: &'static str, name: &Value| {
            let mut all = file[format!("{kind}s")].as_array().into_iter().flatten();
            all.find(|one| one["name"] == *name).map(|one| &one[kind]).ok_or_else(|| lacks(kind))
        };
        let pem = |of: &Value, key: &'static str| match of[format!("{key}-data")].as_str() {
            Some(data) => {
                let decoded = STANDARD.decode(data).ok().and_then(|bytes| String::from_utf8(bytes).ok());
                decoded.ok_or_else(|| lacks(key))
            }
            None => read(&path.with_file_name(of[key].as_str().ok_or_else(|| lacks(key))?)),
        };
        let context = entry("context", &file["current-context"])?;
        let (cluster, user) = (entry("cluster", &context["cluster"])?, entry("user", &context["user"])?);
        Ok(Credentials {
            server: cluster["server"].as_str().ok_or_else(|| lacks("server"))?.to_owned(),
            tls_server_name: cluster["tls-server-name"].as_str().map(str::to_owned),
            ca_pem: pem(cluster, "certificate-authority")?,
            client: Issued { cert_pem: pem(user, "client-certificate")?, key_pem: pem(user, "client-key")? },
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_is_in_the_kubeconfig_or_beside_it() {
        let folder = tempfile::tempdir().unwrap();
        let (path, pem) = (folder.path().join("kubelet.conf"), folder.path().join("current.pem"));
        std::fs::write(&pem, "from the file").unwrap();
        for (user, said) in [
            (&*format!("client-certificate: {}", pem.display()), "from the file"),
            ("client-certificate: current.pem", "from the file"),
            ("client-certificate-data: aW5saW5l", "inline"),
            ("client-certificate: gone.pem", "gone.pem cannot be read"),
            ("token: abc", "no usable client-certificate"),
        ] {
            let text = format!(
                "current-context: a\ncontexts: [{{name: z}}, {{name: a, context: {{cluster: b, user: c}}}}]\n\
                 clusters: [{{name: b, cluster: {{server: 'https://x', certificate-authority-data: Y2E=}}}}]\n\
                 users: [{{name: c, user: {{client-key: current.pem, {user}}}}}]"
            );
            std::fs::write(&path, text).unwrap();
            let got =
                Credentials::read(&path).map_or_else(|error| error.to_string(), |read| read.client.cert_pem);
            assert!(got.contains(said), "{user}: {got}");
        }
    }
}
