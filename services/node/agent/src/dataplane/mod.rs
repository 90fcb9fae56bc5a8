//! Keeps the node's dataplane running: the process that serves DNS, the tunnel with the `kubernetes` Service, and the
//! health checks of load balancers. It outlives the agent, so that pods do not notice a restart.
//!
//! [`start`] adopts a running dataplane or starts one. One with another binary or other settings is replaced by a
//! successor, which takes over its sockets. `process` is the dataplane itself, and `channel` is the protocol.
//!
//! Not here: Service and policy rules, and routes. They are in the kernel, which keeps them without any process.

mod channel;
mod process;

use std::fs::File;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use base_backoff::ExponentialBackoff;
use base_net::tasks::TaskGroup;
use node_proxy::HealthPorts;
use rustix::process::{Flock, FlockType, Signal, fcntl_getlk, kill_process};
use sha2::{Digest, Sha256};
use tokio::process::{Child, Command};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tracing::{debug, info, warn};

use self::channel::{
    ControlChannel, DataplaneLaunch, DataplaneRequest, DataplaneStatus, DataplaneUpdate, ServiceSockets,
};
use crate::config::{AgentError, NodeConfig};
use crate::connect::ApiConnector;
use crate::network::settings::NetworkSettings;
use crate::resolvers::ResolvConf;
use crate::{run, update};

pub use self::process::run_dataplane;

/// Files in the data directory. Every dataplane of the node holds a shared lock on the first, also one that waits to
/// take over or finishes its connections.
pub const LOCK_FILE: &str = "dataplane.lock";
pub const LOG_FILE: &str = "dataplane.log";

/// Time for the first dataplane to respond. A busy machine may need seconds to load the binary.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// Time for killed dataplanes to exit.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// Interval between updates while nothing changes. The DNS metrics are at most this old.
const UPDATE_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum interval between updates, which combines a burst of endpoint changes, and between connection attempts.
const MIN_UPDATE_INTERVAL: Duration = Duration::from_millis(50);

/// Delay between starts that fail. It stays short, because pods may have no DNS meanwhile.
const START_BACKOFF: ExponentialBackoff =
    ExponentialBackoff { initial: Duration::from_millis(200), max: Duration::from_secs(5) };

/// The addresses on the node to which the `kubernetes` and DNS Services lead.
pub struct ServiceListeners {
    pub api: SocketAddr,
    pub dns: SocketAddr,
}

/// Returns once a dataplane serves on `address`, and keeps one running until `tasks` is stopped. It continues after
/// that, until [`stop`] is called. `health_ports` has the responses to the health checks of load balancers.
pub async fn start(
    config: &NodeConfig,
    connector: &ApiConnector,
    settings: &NetworkSettings,
    address: IpAddr,
    resolvers: &ResolvConf,
    health_ports: watch::Receiver<Option<HealthPorts>>,
    tasks: &TaskGroup,
) -> Result<ServiceListeners, AgentError> {
    let sockets = match adopt_sockets(config, address).await {
        Some(sockets) => sockets,
        None => {
            stop(config).await?;
            ServiceSockets::bind(address)?
        }
    };
    let listeners = ServiceListeners {
        api: sockets.api.local_addr().map_err(AgentError::Dataplane)?,
        dns: sockets.dns_udp.local_addr().map_err(AgentError::Dataplane)?,
    };

    let log = config.data_dir.join(LOG_FILE);
    let config = dataplane_config(config, address, resolvers);
    let (responded, mut has_responded) = watch::channel(false);
    let supervisor = DataplaneSupervisor {
        fingerprint: fingerprint(&config).map_err(AgentError::Dataplane)?,
        config,
        sockets,
        connector: connector.clone(),
        settings: settings.clone(),
        health_ports,
    };
    tasks.spawn(supervisor.run(responded));
    tasks.spawn(base_child::keep_rotating(log.clone()));

    match timeout(START_TIMEOUT, has_responded.changed()).await {
        Ok(Ok(())) => Ok(listeners),
        _ => {
            Err(AgentError::Dataplane(io::Error::other(format!("it has not started; see {}", log.display()))))
        }
    }
}

/// Kills all dataplanes of the node, and waits until they have exited. No agent may be running.
pub async fn stop(config: &NodeConfig) -> Result<(), AgentError> {
    let lock = match File::open(config.data_dir.join(LOCK_FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        opened => opened.map_err(AgentError::Dataplane)?,
    };

    let deadline = Instant::now() + STOP_TIMEOUT;
    while Instant::now() < deadline {
        let holder = fcntl_getlk(&lock, &Flock::from(FlockType::WriteLock));
        let Some(holder) = holder.map_err(|errno| AgentError::Dataplane(errno.into()))? else {
            return Ok(());
        };
        if let Some(pid) = holder.pid {
            let _ = kill_process(pid, Signal::KILL); // it may have exited already
        }
        sleep(MIN_UPDATE_INTERVAL).await;
    }
    Err(AgentError::Dataplane(io::Error::other("it does not exit")))
}

/// Returns the socket on which the serving dataplane accepts the agent and its successor.
fn control_path(config: &NodeConfig) -> PathBuf {
    run::state_dir(config).join("dataplane.sock")
}

/// Returns the sockets of a running dataplane, unless the node's address has changed.
async fn adopt_sockets(config: &NodeConfig, address: IpAddr) -> Option<ServiceSockets> {
    let path = control_path(config);
    let (_, sockets) = match ControlChannel::connect(&path).await {
        Ok(connected) => connected,
        // A dataplane that retires closes the connections that it has not accepted yet.
        Err(_) => ControlChannel::connect(&path).await.ok()?,
    };
    sockets.api.local_addr().is_ok_and(|listener| listener.ip() == address).then_some(sockets)
}

/// Returns the settings that a dataplane uses, so that a change to the others does not replace it.
fn dataplane_config(config: &NodeConfig, address: IpAddr, resolvers: &ResolvConf) -> NodeConfig {
    NodeConfig {
        tls_server_name: config.tls_server_name.clone(),
        proxy: config.proxy.clone(),
        node_ip: Some(address),
        node_ipv6: config.node_ipv6,
        cluster: config.cluster.clone(),
        resolvers: Some(resolvers.servers.clone()),
        kubelet_port: config.kubelet_port,
        ..NodeConfig::new(&config.name, &config.data_dir, &config.server)
    }
}

/// Identifies this binary and `config`. The file's metadata stands for its content, which would take long to hash.
fn fingerprint(config: &NodeConfig) -> io::Result<String> {
    let binary = std::fs::metadata("/proc/self/exe")?;
    let inputs = (binary.ino(), binary.len(), binary.mtime(), update::release_version(), config);
    Ok(hex::encode(Sha256::digest(serde_json::to_vec(&inputs)?)))
}

struct DataplaneSupervisor {
    config: NodeConfig,
    fingerprint: String,
    sockets: ServiceSockets,
    connector: ApiConnector,
    settings: NetworkSettings,
    health_ports: watch::Receiver<Option<HealthPorts>>,
}

/// A dataplane that does not serve yet. It exits if its channel is closed before it does.
struct StartingDataplane {
    child: Child,
    _channel: ControlChannel,
}

impl DataplaneSupervisor {
    /// Sends updates to the serving dataplane, and starts another one whenever that is missing or outdated.
    async fn run(mut self, responded: watch::Sender<bool>) {
        let mut certificate_changes = self.connector.certificate_changes();
        let mut channel = None;
        let mut starting: Option<StartingDataplane> = None;
        let mut delays = START_BACKOFF.delays();
        let mut next_start = Instant::now();

        loop {
            let is_current = match self.send_update(&mut channel).await {
                Ok(status) => {
                    responded.send_replace(true);
                    node_kubelet::metrics::set_dns_metrics(status.dns_metrics);
                    status.fingerprint == self.fingerprint
                }
                Err(error) => {
                    debug!(error = %base_error::chain(&error), "failed to reach the dataplane");
                    false
                }
            };

            if let Some(Ok(Some(status))) = starting.as_mut().map(|starting| starting.child.try_wait()) {
                warn!(%status, log = LOG_FILE, "a new dataplane has exited before it served");
                starting = None;
            }
            if is_current {
                starting = None;
                delays.reset();
            } else if starting.is_none() && Instant::now() >= next_start {
                info!(replaces_another = channel.is_some(), "starting the dataplane");
                next_start = Instant::now() + delays.next_delay();
                match self.spawn().await {
                    Ok(started) => starting = Some(started),
                    Err(error) => warn!(error = %base_error::chain(&error), "failed to start the dataplane"),
                }
            }

            sleep(MIN_UPDATE_INTERVAL).await;
            let Some(open) = &mut channel else { continue };
            let is_closed = tokio::select! {
                () = open.closed() => true,
                () = sleep(UPDATE_INTERVAL) => false,
                Ok(()) = self.health_ports.changed() => false,
                Ok(()) = certificate_changes.changed() => false,
            };
            if is_closed {
                channel = None;
            }
        }
    }

    /// Connects if `channel` is `None`, and leaves it `None` after an error.
    async fn send_update(&self, channel: &mut Option<ControlChannel>) -> io::Result<DataplaneStatus> {
        let mut open = match channel.take() {
            Some(open) => open,
            None => ControlChannel::connect(&control_path(&self.config)).await?.0,
        };
        let status = open.call(&DataplaneRequest::Update(self.current_update())).await?;
        *channel = Some(open);
        Ok(status)
    }

    fn current_update(&self) -> DataplaneUpdate {
        DataplaneUpdate {
            credentials: self.connector.credentials(),
            custom_pod_network: self.settings.custom().pod_network,
            health_ports: self.health_ports.borrow().clone(),
        }
    }

    async fn spawn(&self) -> io::Result<StartingDataplane> {
        // The agent's own output may be a terminal or a pipe, whose reader would wait for the dataplane to exit.
        // Without a log, as on a full disk, pods still need the dataplane.
        let log = File::options().create(true).append(true).open(self.config.data_dir.join(LOG_FILE));
        let (own_end, child_end) = std::os::unix::net::UnixStream::pair()?;
        let child = Command::new(update::own_binary())
            .args(["node", "dataplane"])
            .stdin(OwnedFd::from(child_end))
            .stdout(Stdio::null())
            .stderr(log.map_or_else(|_| Stdio::null(), Stdio::from))
            // Ctrl-C must reach only the agent.
            .process_group(0)
            .spawn()?;

        let mut channel = ControlChannel::from_std(own_end)?;
        let launch = DataplaneLaunch {
            config: self.config.clone(),
            fingerprint: self.fingerprint.clone(),
            update: self.current_update(),
        };
        channel.send_sockets(&self.sockets).await?;
        channel.send(&launch).await?;
        Ok(StartingDataplane { child, _channel: channel })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_settings_of_the_dataplane_change_its_fingerprint() {
        let of = |change: fn(&mut NodeConfig)| {
            let mut config = NodeConfig::new("n", "/data", "https://server");
            change(&mut config);
            fingerprint(&dataplane_config(&config, [192, 0, 2, 1].into(), &ResolvConf::default())).unwrap()
        };
        let original = of(|_| {});
        assert_eq!(of(|config| config.max_pods = Some(7)), original);
        assert_ne!(of(|config| config.kubelet_port = 7), original);
        assert_ne!(of(|config| config.server = "https://other".to_owned()), original);
    }
}
