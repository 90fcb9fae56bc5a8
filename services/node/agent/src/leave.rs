//! `roadstead node leave`: drains the node, ends its agent, and takes from the machine what the agent put there.
//!
//! Each step may be repeated, and the configuration goes last, so a leave that was cut short is finished by
//! the same command.
//!
//! Not here: deleting the Node object, which no node may do (it could come back without its taints), and
//! deleting what people own: persistent volumes, image tars, static pods' manifests.

use std::collections::HashMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use base_net::tasks::Tasks;
use futures::future::try_join_all;
use node_network::{cgroups, cni, requirements};
use node_runtime::{Cri, CriError};
use rustix::process::{Signal, kill_process};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::config::{AgentError, CONFIG_FILE, NodeConfig};
use crate::connect::{Connector, Identity, Target};
use crate::lock::Lock;
use crate::{companion, drain, join, network, run};

/// Longer than an agent waits for all of its parts together.
const AGENT_PATIENCE: Duration = Duration::from_secs(60);

/// For containers that no drain ended; a pod's default.
const GRACE_S: i64 = 30;

/// What goes of the data directory, by name: whatever else is in there is not ours to delete.
const FOLDERS: [&str; 5] = ["kubelet/pods", "kubelet/logs", "containerd", "cni", "pki"];
const FILES: [&str; 8] = [
    network::dual_stack::FILE,
    "containerd.toml",
    "containerd.log",
    "resolv.conf",
    "kubelet/hardware.json",
    "kubelet/device-resources.json",
    "kubelet/resource-claims.json",
    CONFIG_FILE,
];

/// Takes the node of `data_dir` off this machine and answers its name. Without `drain_within` the cluster is
/// not asked, and pods are stopped where they are.
pub async fn leave(data_dir: &Path, drain_within: Option<Duration>) -> Result<String, AgentError> {
    requirements::check()?;
    base_net::tls::install_crypto_provider();
    let config = match joined(data_dir, CONFIG_FILE) {
        Err(AgentError::NotJoined { .. }) => return leave_as_companion(data_dir, drain_within).await,
        other => other?,
    };
    if let Some(patience) = drain_within {
        drain_with_agent(&config, patience).await?;
    }
    let _lock = end_agent(&config).await?;
    let tasks = Tasks::new();
    let containerd = run::start_containerd(&config, &tasks).await?;
    let removed = remove_pods(containerd.socket()).await;
    containerd.stop().await;
    removed?;
    run::sweep(&config).await;
    cgroups::sweep(&config.cgroup_root()).await;
    network::clean().await?;
    if let Ok(former) = joined(data_dir, companion::RECORD) {
        remove_companions_files(&former)?;
    }
    remove_files(&config)?;
    Ok(config.name)
}

/// Kubelet, runtime and the pods that no drain ends are not ours: `kubeadm reset` is for those.
async fn leave_as_companion(data_dir: &Path, drain_within: Option<Duration>) -> Result<String, AgentError> {
    let config = joined(data_dir, companion::RECORD)?;
    if let Some(patience) = drain_within {
        drain::drain(&companion::kubelets_client(&config)?, &config.name, patience).await?;
    }
    let _lock = end_agent(&config).await?;
    network::clean().await?;
    remove_companions_files(&config)?;
    Ok(config.name)
}

/// The node that lives in `data_dir`. A copy of the folder still names the original, which must not go in its place.
fn joined(data_dir: &Path, file: &str) -> Result<NodeConfig, AgentError> {
    let file = data_dir.join(file);
    let config = file.exists().then(|| NodeConfig::read(&file)).transpose()?;
    config
        .filter(|config| config.data_dir.canonicalize().ok() == data_dir.canonicalize().ok())
        .ok_or_else(|| AgentError::NotJoined { folder: data_dir.to_owned() })
}

/// Evicted pods end only where a kubelet runs: if the agent was stopped, it runs in this process meanwhile.
async fn drain_with_agent(config: &NodeConfig, patience: Duration) -> Result<(), AgentError> {
    let target = Target::of(config)?;
    let membership = join::obtain(config, &target).await?;
    let identity = Arc::new(Identity::default());
    identity.set(&membership.client)?;
    let client = Connector::trusting(target, &membership.ca_pem, Some(identity))?.client(None)?;
    let stop = CancellationToken::new();
    let agent = async {
        match Box::pin(run::run(config.clone(), stop.clone(), |_| {})).await {
            Err(AgentError::Running { .. }) => Ok(()),
            other => other,
        }
    };
    let drained = async {
        let _stops = stop.clone().drop_guard();
        // A failed drain must not cut the agent's stop short.
        Ok(drain::drain(&client, &config.name, patience).await)
    };
    tokio::try_join!(agent, drained)?.1
}

/// Asks whoever runs the node to stop, and takes their place.
async fn end_agent(config: &NodeConfig) -> Result<Lock, AgentError> {
    let began = Instant::now();
    loop {
        match Lock::take(&config.data_dir) {
            Err(AgentError::Running { pid, .. }) if began.elapsed() < AGENT_PATIENCE => {
                if let Some(pid) = pid {
                    let _ = kill_process(pid, Signal::TERM); // gone already is fine
                }
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
            taken => return taken,
        }
    }
}

/// By the runtime rather than by signals, so that CNI plug-ins take their links and rules back.
async fn remove_pods(socket: &Path) -> Result<(), CriError> {
    let cri = Cri::connect(socket)?;
    let containers = cri.list_containers(HashMap::new()).await?;
    try_join_all(containers.iter().map(|container| cri.stop_container(&container.id, GRACE_S))).await?;
    for sandbox in cri.list_pod_sandboxes(HashMap::new()).await? {
        cri.stop_pod_sandbox(&sandbox.id).await?;
        cri.remove_pod_sandbox(&sandbox.id).await?;
    }
    Ok(())
}

fn remove_files(config: &NodeConfig) -> Result<(), AgentError> {
    let folders = FOLDERS.map(|name| config.data_dir.join(name));
    for folder in [run::containerd_state(config)].iter().chain(&folders) {
        // Stops at a mount: a volume that would not unmount keeps its data.
        check(folder, node_volumes::remove_tree(folder))?;
    }
    for file in FILES.map(|name| config.data_dir.join(name)) {
        check(&file, std::fs::remove_file(&file))?;
    }
    Ok(())
}

fn remove_companions_files(config: &NodeConfig) -> Result<(), AgentError> {
    let (conf, addresses) = (cni::file_in(&network::conf_dir(config)), config.data_dir.join("cni"));
    check(&conf, std::fs::remove_file(&conf))?;
    check(&addresses, node_volumes::remove_tree(&addresses))?;
    for name in [network::dual_stack::FILE, companion::KUBECONFIG_LINK, companion::RECORD] {
        let file = config.data_dir.join(name);
        check(&file, std::fs::remove_file(&file))?;
    }
    Ok(())
}

fn check(path: &Path, removed: io::Result<()>) -> Result<(), AgentError> {
    match removed {
        Err(cause) if cause.kind() != io::ErrorKind::NotFound => {
            Err(AgentError::File { what: "the node's leftover files in", path: path.to_owned(), cause })
        }
        _ => Ok(()),
    }
}
