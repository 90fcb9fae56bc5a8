//! The edge of the local fleet, which serves links over plain HTTP below `links.localhost`.
//!
//! An edge that fails to start does not stop the fleet, because clusters work without it.
//!
//! Not here: its enrollment (`members`).

use std::net::{IpAddr, SocketAddr, TcpListener};
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base_net::tasks::TaskGroup;
use client_cli::exit::CliError;
use client_cli::layout::{DataDirLayout, config_file};
use fleet_member::Member;
use fleet_model::fleet::FleetRole;
use fleet_model::gates::Gate;
use fleet_model::link::LinkOrigin;
use host_config::{EdgeFile, PortSection, TimeSpan};
use host_roles::process::lock_with_retry;
use sha2::{Digest, Sha256};

use super::manager::LocalManager;
use super::members::MemberLauncher;
use super::nodes::NodeNetwork;
use super::{ANY_LOCAL_PORT, external_address, gateway_address, progress};
use crate::UpArgs;

/// The default ports. The kernel assigns none of them by itself, and the kubelet's ports and NodePorts are outside.
const DEFAULT_PORTS: Range<u16> = 11_000..20_000;

/// Interval between checks whether the upgrade has been finalized. A check reads only memory.
const FINALIZE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Delay before an edge that has failed to start is tried again.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// The addresses of the edge. They are chosen first, because the manager and the local provider need them.
#[derive(Debug, Clone, Copy)]
pub(super) struct EdgeAddresses {
    listen: SocketAddr,
    node_listen: SocketAddr,
    /// The address to which nodes connect.
    pub for_nodes: SocketAddr,
}

impl EdgeAddresses {
    /// Returns the addresses of the last start if they are free, and else new ones. Returns `None` if the operator
    /// brings the edges.
    ///
    /// # Errors
    /// Fails if the address of `--links` cannot be used.
    pub async fn choose(
        options: &UpArgs,
        layout: &DataDirLayout,
        network: Option<&NodeNetwork>,
    ) -> Result<Option<EdgeAddresses>> {
        if options.link_origin.is_some() {
            return Ok(None);
        }

        let previous = EdgeFile::load(&config_file(&layout.edge(), FleetRole::Edge)).ok();
        if previous.is_some() {
            // The edge of an `up` that was killed may still hold its ports. Its successor reports a lock that stays.
            let _ = lock_with_retry(&layout.edge()).await;
        }

        // The first port stays bound until the second is chosen, so that they differ.
        let previous_listen = previous.as_ref().map(|file| file.listen);
        let visitors = match options.links {
            Some(address) => {
                ensure!(address.port() != 0, CliError::Usage("--links needs a fixed port".to_owned()));
                TcpListener::bind(address).with_context(|| format!("failed to listen on {address}"))?
            }
            None => bind_first(previous_listen, ANY_LOCAL_PORT.ip(), layout.root(), options)?,
        };
        let listen = visitors.local_addr()?;
        if let Some(taken) = previous_listen.filter(|previous| options.links.is_none() && *previous != listen)
        {
            progress(&format!("{taken} is not free, so links move to port {}", listen.port()));
        }

        let (listen_ip, advertised_ip) = node_ips(options, network);
        let previous_port = previous.map(|file| SocketAddr::new(listen_ip, file.node_port().listen.port()));
        let node_listen = bind_first(previous_port, listen_ip, layout.root(), options)?.local_addr()?;
        let for_nodes = SocketAddr::new(advertised_ip, node_listen.port());
        Ok(Some(EdgeAddresses { listen, node_listen, for_nodes }))
    }

    pub fn origin(&self) -> Result<LinkOrigin> {
        Ok(format!("http://links.localhost:{}", self.listen.port()).parse()?)
    }
}

/// Returns the IP address on which the edge listens for nodes, and the one that they connect to. Every node that
/// reaches the gateway reaches it.
fn node_ips(options: &UpArgs, network: Option<&NodeNetwork>) -> (IpAddr, IpAddr) {
    if let Some(external) = external_address(options) {
        return (options.gateway.ip(), external.ip());
    }

    // The nodes in namespaces reach all of the host's IPv4 addresses, except the loopback ones.
    let gateway = gateway_address(options).ip();
    let bridge = network.map(|network| network.host_address);
    let ip = bridge.filter(|_| gateway.is_loopback() || gateway.is_ipv6()).unwrap_or(gateway);
    (ip, ip)
}

/// Binds `preferred`, or else a free default port of `ip`. It leaves the ports that `options` give to other servers.
fn bind_first(
    preferred: Option<SocketAddr>,
    ip: IpAddr,
    data_dir: &Path,
    options: &UpArgs,
) -> Result<TcpListener> {
    let reserved = [options.gateway.port(), options.manager.port()];
    let defaults = default_ports(data_dir).map(|port| SocketAddr::new(ip, port));
    let candidates = preferred.into_iter().chain(defaults);
    candidates
        .filter(|address| !reserved.contains(&address.port()))
        .find_map(|address| TcpListener::bind(address).ok())
        .with_context(|| format!("failed to find a free port of {ip} for the edge"))
}

/// Returns all default ports. The first depends on the data directory, so that the fleets of one machine take neither
/// the same port at the same moment, nor the port of a fleet that is stopped.
fn default_ports(data_dir: &Path) -> impl Iterator<Item = u16> + use<> {
    let digest = Sha256::digest(data_dir.as_os_str().as_bytes());
    let offset = u16::from_be_bytes([digest[0], digest[1]]) % (DEFAULT_PORTS.end - DEFAULT_PORTS.start);
    let first = DEFAULT_PORTS.start + offset;
    (first..DEFAULT_PORTS.end).chain(DEFAULT_PORTS.start..first)
}

/// Starts the edge now, or in the background as soon as that is possible. Without `addresses`, it instead removes the
/// edge of earlier starts from the fleet. Returns a line about links for the terminal.
pub(super) async fn start(
    launcher: &MemberLauncher<'_>,
    addresses: Option<EdgeAddresses>,
    tasks: &TaskGroup,
) -> Result<String> {
    let Some(addresses) = addresses else {
        // The edge would otherwise be reported as offline, and nodes would keep dialing it.
        let stored = Member::load(&launcher.layout.edge(), &[]).ok().flatten().map(|member| member.id());
        if let Some(id) = stored.filter(|id| launcher.known.iter().any(|known| known.id == *id)) {
            launcher.local.client.remove_fleet_member(id).await?;
        }
        return Ok("links need an edge; `roadstead fleet token create --role edge` adds one".to_owned());
    };

    let edge = LocalEdge {
        options: launcher.options.clone(),
        layout: launcher.layout.clone(),
        binary: launcher.binary.to_owned(),
        local: launcher.local.clone(),
        addresses,
        tasks: tasks.clone(),
    };
    let delay_reason = if edge.local.manager.allows(Gate::Links) {
        match edge.launch().await {
            Ok(message) => return Ok(message),
            Err(error) => format!("failed to start the edge, which serves links; will retry: {error:#}"),
        }
    } else {
        "links work once the upgrade is finalized with `roadstead fleet finalize`".to_owned()
    };
    tasks.spawn(edge.launch_when_possible());
    Ok(delay_reason)
}

/// Everything that is needed to start the edge after `up` has finished starting.
struct LocalEdge {
    options: UpArgs,
    layout: DataDirLayout,
    binary: PathBuf,
    local: LocalManager,
    addresses: EdgeAddresses,
    tasks: TaskGroup,
}

impl LocalEdge {
    async fn launch_when_possible(self) {
        while !self.local.manager.allows(Gate::Links) {
            base_ticks::tick(FINALIZE_CHECK_INTERVAL).await;
        }

        let mut last_problem = String::new();
        loop {
            let problem = match self.launch().await {
                Ok(message) => return progress(&message),
                Err(error) => format!("{error:#}"),
            };
            if problem != last_problem {
                tracing::warn!(reason = problem, "failed to start the edge; will retry");
                last_problem = problem;
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Enrolls and starts the edge. Returns a line for the terminal.
    async fn launch(&self) -> Result<String> {
        let EdgeAddresses { listen, node_listen, for_nodes } = self.addresses;
        let file = EdgeFile {
            managers: vec![self.local.manager.rpc_address.into()],
            name: Some("edge".parse()?),
            data_dir: Some(self.layout.edge()),
            listen,
            plain_http: true,
            nodes: PortSection { listen: Some(node_listen), advertise: Some(for_nodes.into()) },
            admin: PortSection::listening_on(ANY_LOCAL_PORT),
            // There is no other edge to which visitors could move.
            drain_delay: TimeSpan { seconds: 0 },
            drain_timeout: TimeSpan { seconds: 0 },
            ..EdgeFile::default()
        };

        // An earlier attempt may have enrolled the edge.
        let known = self.local.client.fleet_members().await?;
        let launcher = MemberLauncher {
            options: &self.options,
            layout: &self.layout,
            binary: &self.binary,
            local: &self.local,
            known,
        };
        launcher.start_proxy(&file.member(), &file, &self.tasks).await?;
        Ok(format!("edge on {listen}, for links below {}", self.addresses.origin()?))
    }
}

#[cfg(test)]
mod tests {
    use clap::{Args, FromArgMatches};

    use super::*;

    fn options(line: &str) -> UpArgs {
        let matches = UpArgs::augment_args(clap::Command::new("up")).try_get_matches_from(line.split(' '));
        UpArgs::from_arg_matches(&matches.unwrap()).unwrap()
    }

    #[test]
    fn each_data_directory_starts_at_another_default_port() {
        let first = |path: &str| default_ports(Path::new(path)).next().unwrap();
        assert_ne!(first("/srv/a"), first("/srv/b"));

        let mut ports: Vec<u16> = default_ports(Path::new("/srv/a")).collect();
        ports.sort_unstable();
        assert!(ports.into_iter().eq(DEFAULT_PORTS));
    }

    #[tokio::test]
    async fn the_ports_of_the_last_start_are_kept_while_they_are_free() {
        let dir = tempfile::tempdir().unwrap();
        let layout = DataDirLayout::new(dir.path());
        let choose = async |line: &str| EdgeAddresses::choose(&options(line), &layout, None).await;

        // No other test uses this address, so the ports stay free.
        let first = choose("up --links 127.0.0.77:18080 --gateway 127.0.0.77:6443").await.unwrap().unwrap();
        assert_eq!(first.origin().unwrap().to_string(), "http://links.localhost:18080");
        assert_eq!(first.for_nodes.ip(), first.listen.ip());

        let node_listen = SocketAddr::new(first.listen.ip(), 18081);
        let file = EdgeFile {
            listen: first.listen,
            nodes: PortSection::listening_on(node_listen),
            ..EdgeFile::default()
        };
        std::fs::create_dir(layout.edge()).unwrap();
        std::fs::write(config_file(&layout.edge(), FleetRole::Edge), host_config::to_yaml(&file).unwrap())
            .unwrap();
        let second = choose("up --gateway 127.0.0.77:6443").await.unwrap().unwrap();
        assert_eq!((second.listen, second.for_nodes), (first.listen, node_listen));

        let _taken = TcpListener::bind(first.listen).unwrap();
        assert!(DEFAULT_PORTS.contains(&choose("up").await.unwrap().unwrap().listen.port()));
        assert_ne!(choose("up").await.unwrap().unwrap().listen, first.listen);
        assert!(choose("up --links 127.0.0.77:18080").await.is_err());
        assert!(choose("up --link-origin https://apps.example.net").await.unwrap().is_none());
    }
}
