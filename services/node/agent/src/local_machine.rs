//! The first process of a local node. It stands for the machine: it holds the namespaces and supervises the agent, as
//! systemd would. The agent can therefore be restarted or killed while its pods keep running.
//!
//! SIGTERM to this process shuts the machine down, and SIGKILL stands for a loss of power.
//!
//! Not here: the loop that restarts the agent (`update`).

use std::path::Path;

use tracing::{info, warn};

use crate::config::{AgentError, NodeConfig, write_private};
use crate::lock::DataDirLock;
use crate::resolvers::ResolvConf;
use crate::run;

/// The file in the data directory with the agent's process ID, for people and tests that send it a signal.
const AGENT_PID_FILE: &str = "agent.pid";

/// Exists once the machine is shutting down. Each local node has its own `/run`.
const SHUTDOWN_FILE: &str = "/run/roadstead-shutdown";

/// Sets up the namespaces, and removes the processes of an earlier run, whose namespaces can no longer be entered.
pub async fn boot(config: &NodeConfig) -> Result<(), AgentError> {
    node_network::requirements::check()?;
    let _lock = DataDirLock::stop_holder(&config.data_dir).await?;
    node_dataplane::stop(&config.data_dir).await.map_err(AgentError::Dataplane)?;

    // Read the resolvers before `/run` is replaced, because systemd keeps the real server list there.
    let resolvers = run::resolvers(config);
    run::write_resolv_conf(config, &resolvers)?;
    node_network::node::isolate(&config.name, &config.data_dir.join("cni/cache"))?;
    use_resolvers(&resolvers);

    let killed = run::clean_up_runtime(config).await;
    if killed > 0 {
        info!(killed, "killed processes left by an earlier run");
    }
    Ok(())
}

/// Gives the machine's own programs, such as containerd, the name servers of its pods. The host's file stays if it names
/// them already, so that its changes still apply.
fn use_resolvers(resolvers: &ResolvConf) {
    let visible = ResolvConf::parse(&std::fs::read_to_string("/etc/resolv.conf").unwrap_or_default());
    if visible.servers != resolvers.servers
        && let Err(error) = node_network::node::mount_resolv_conf(&resolvers.render())
    {
        warn!(error = %base_error::chain(&error), "failed to mount /etc/resolv.conf; image pulls may fail");
    }
}

/// Returns true if the agent of the local node in `data_dir` is running.
pub fn is_local_agent_running(data_dir: &Path) -> bool {
    let Ok(pid) = std::fs::read_to_string(data_dir.join(AGENT_PID_FILE)) else { return false };
    // The ID may belong to another process by now. The agent's arguments name its configuration file.
    let arguments = std::fs::read_to_string(format!("/proc/{}/cmdline", pid.trim())).unwrap_or_default();
    arguments.split('\0').any(|argument| Path::new(argument).starts_with(data_dir))
}

pub fn record_agent(config: &NodeConfig, pid: u32) {
    let path = config.data_dir.join(AGENT_PID_FILE);
    if let Err(error) = write_private(&path, &format!("{pid}\n")) {
        warn!(error = %base_error::chain(&error), "failed to store the agent's process ID");
        // The previous ID may belong to another process by now.
        let _ = std::fs::remove_file(path);
    }
}

/// Makes the agent stop its pods when it stops.
pub fn announce_shutdown() {
    if let Err(error) = std::fs::write(SHUTDOWN_FILE, "") {
        warn!(error = %base_error::chain(&error), "failed to announce the shutdown; pods get no grace period");
    }
}

pub fn is_shutting_down() -> bool {
    Path::new(SHUTDOWN_FILE).exists()
}
