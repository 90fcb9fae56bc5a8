//! Networking for a machine that runs several nodes: one bridge, and one network namespace per node.
//!
//! [`HostNetwork::create`] cleans up after an earlier run with the same data directory and creates the
//! bridge. [`HostNetwork::attach`] finds a bridge that another process created. [`HostNetwork::add_node`]
//! creates a node's namespace and assigns its address. The machine and the nodes communicate over the bridge,
//! where the machine has the address [`HostNetwork::gateway`].

use std::fs::File;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::unix::fs::OpenOptionsExt;
use std::time::Duration;

use futures::future::BoxFuture;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tracing::{debug, info, warn};

use crate::{CommandError, RunId, Subnet, cgroups, netlink, run};

/// The default range from which each run takes a /24.
pub const DEFAULT_RANGE: &str = "172.31.240.0/20";

/// Maximum number of nodes per run. Nodes use the addresses .10 to .209 of the run's /24.
pub const MAX_NODES: u8 = 200;
const FIRST_NODE_OFFSET: u32 = 10;

/// The file that a run locks from choosing its /24 until its bridge has the address.
const SUBNET_LOCK: &str = "/run/roadstead-subnets.lock";

#[derive(Debug, thiserror::Error)]
pub enum HostError {
    #[error("local nodes need root")]
    NotRoot,
    #[error("no free /24 in {range} for the bridge of this run: all are in use")]
    NoRange { range: Subnet },
    #[error("failed to lock {SUBNET_LOCK}")]
    Lock(#[source] io::Error),
    #[error("bridge {bridge} does not exist: the process that creates it is not running")]
    NoBridge { bridge: String },
    #[error("node index {index} is out of range: at most {MAX_NODES} nodes per machine")]
    TooManyNodes { index: u8 },
    #[error(transparent)]
    Command(#[from] CommandError),
    #[error("failed to set {key}")]
    Sysctl {
        key: &'static str,
        #[source]
        cause: io::Error,
    },
}

/// The bridge of one run, to which the network namespaces of its nodes are attached.
#[derive(Debug, Clone)]
pub struct HostNetwork {
    run: RunId,
    subnet: Subnet,
    gateway: Ipv4Addr,
}

/// The network namespace and addresses of one local node.
#[derive(Debug, Clone)]
pub struct NodeNetwork {
    /// The namespace name, as shown by `ip netns list`.
    pub netns: String,
    pub address: Ipv4Addr,
    pub gateway: Ipv4Addr,
    pub subnet: Subnet,
}

impl HostNetwork {
    /// Creates the bridge of this run with an unused /24 from `range`, enables IPv4 forwarding and installs
    /// the masquerade rule. Resources left by an earlier run with the same ID are removed first.
    ///
    /// # Errors
    /// Returns `NotRoot` without root privileges, `NoRange` if every /24 is in use, and `Command` if `ip`,
    /// `nft` or a netlink query fails.
    pub fn create(run_id: &RunId, range: Subnet) -> BoxFuture<'_, Result<HostNetwork, HostError>> {
        Box::pin(async move {
            if !rustix::process::geteuid().is_root() {
                return Err(HostError::NotRoot);
            }
            cleanup(run_id).await?;

            // The kernel lets two bridges have the same address, and then sends all replies to one of them.
            let lock = lock_subnets().await.map_err(HostError::Lock)?;
            let used: Vec<Subnet> = netlink::links().await?.iter().flat_map(|link| link.subnets()).collect();
            let subnet = choose_subnet(range, run_id, &used).ok_or(HostError::NoRange { range })?;
            let (Some(IpAddr::V4(gateway)), bridge) = (subnet.address_at(1), bridge_name(run_id)) else {
                return Err(HostError::NoRange { range });
            };
            let network = HostNetwork { run: run_id.clone(), subnet, gateway };
            let address = format!("{gateway}/{}", subnet.prefix());
            run("ip", &["link", "add", &bridge, "type", "bridge"], None).await?;
            run("ip", &["addr", "add", &address, "dev", &bridge], None).await?;
            drop(lock);

            run("ip", &["link", "set", &bridge, "up"], None).await?;
            std::fs::write("/proc/sys/net/ipv4/ip_forward", "1")
                .map_err(|cause| HostError::Sysctl { key: "net.ipv4.ip_forward", cause })?;
            run("nft", &["-f", "-"], Some(&network.rules())).await?;
            info!(%bridge, %subnet, "bridge for local nodes is up");
            Ok(network)
        })
    }

    /// Finds the bridge that another process created with [`HostNetwork::create`]. Removes nothing.
    ///
    /// # Errors
    /// Returns `NoBridge` if the bridge does not exist or has no IPv4 address.
    pub fn attach(run_id: &RunId) -> BoxFuture<'_, Result<HostNetwork, HostError>> {
        Box::pin(async move {
            let bridge = bridge_name(run_id);
            let links = netlink::links().await?;
            let mut addresses =
                links.iter().filter(|link| link.name == bridge).flat_map(|link| &link.addresses);
            let bridge_address = addresses.find_map(|address| match address.local {
                IpAddr::V4(gateway) => Some((gateway, address.subnet)),
                IpAddr::V6(_) => None,
            });
            let (gateway, subnet) = bridge_address.ok_or(HostError::NoBridge { bridge })?;
            Ok(HostNetwork { run: run_id.clone(), subnet, gateway })
        })
    }

    /// Makes all addresses of `range` local to the machine, like those of 127.0.0.0/8, until the bridge is
    /// removed. The machine's own connections to them come from 127.0.0.1.
    pub fn add_local_range(&self, range: Subnet) -> BoxFuture<'_, Result<(), HostError>> {
        Box::pin(async move {
            let range = range.to_string();
            let bridge = bridge_name(&self.run);
            match run("ip", &["route", "append", "local", &range, "dev", &bridge, "src", "127.0.0.1"], None)
                .await
            {
                Err(error) if !error.message_contains("File exists") => Err(error.into()),
                _ => Ok(()),
            }
        })
    }

    /// Returns the machine's address on the bridge. Nodes reach the gateway process at this address.
    pub fn gateway(&self) -> Ipv4Addr {
        self.gateway
    }
    pub fn subnet(&self) -> Subnet {
        self.subnet
    }
    pub fn run_id(&self) -> &RunId {
        &self.run
    }

    /// Returns the address of node number `index`, which does not need to exist yet.
    pub fn node_address(&self, index: u8) -> Result<Ipv4Addr, HostError> {
        match self.subnet.address_at(FIRST_NODE_OFFSET + u32::from(index)) {
            Some(IpAddr::V4(address)) if index < MAX_NODES => Ok(address),
            _ => Err(HostError::TooManyNodes { index }),
        }
    }

    /// Creates the network namespace of node `index`, with an address on the bridge and a default route
    /// through it.
    pub fn add_node(&self, index: u8) -> BoxFuture<'_, Result<NodeNetwork, HostError>> {
        Box::pin(async move {
            let address = self.node_address(index)?;
            let netns = netns_name(&self.run, index);
            let bridge = bridge_name(&self.run);
            let link = format!("{}{index}", port_prefix(&self.run));
            let [a, b, c, d] = address.octets();
            let mac = mac_of(address);
            let with_prefix = format!("{address}/{}", self.subnet.prefix());
            let gateway = self.gateway.to_string();

            run("ip", &["netns", "add", &netns], None).await?;
            let peer = ["type", "veth", "peer", "name", "eth0", "address", &mac, "netns", &netns];
            run("ip", &[&["link", "add", &link][..], &peer[..]].concat(), None).await?;
            run("ip", &["link", "set", &link, "master", &bridge, "up"], None).await?;

            let steps = format!(
                "link set lo up\naddr add {with_prefix} dev eth0\nlink set eth0 up\nroute add default via {gateway}\n"
            );
            run("ip", &["-n", &netns, "-batch", "-"], Some(&steps)).await?;

            // This address is only for traffic between the nodes of dual-stack clusters. The machine does not
            // route IPv6.
            let ipv6 = format!("fd52:{a}:{b}:{c}::{d}/64");
            if let Err(error) =
                run("ip", &["-n", &netns, "addr", "add", &ipv6, "dev", "eth0", "nodad"], None).await
            {
                debug!(error = %base_error::chain(&error), "failed to assign an IPv6 address to a local node");
            }

            Ok(NodeNetwork { netns, address, gateway: self.gateway, subnet: self.subnet })
        })
    }

    /// Returns the numbers of the nodes that have a network namespace, in ascending order.
    pub fn node_numbers(&self) -> Vec<u8> {
        node_numbers(&self.run)
    }

    /// Kills all processes in the node's network namespace and removes the namespace.
    pub fn remove_node(&self, index: u8) -> BoxFuture<'_, Result<(), HostError>> {
        Box::pin(async move { remove_netns(&netns_name(&self.run, index)).await })
    }

    /// Removes namespaces, bridge and rules.
    pub fn remove(&self) -> BoxFuture<'_, Result<(), HostError>> {
        Box::pin(async move { cleanup(&self.run).await })
    }

    /// Returns the rules that masquerade traffic leaving the machine, because other hosts have no route to
    /// the subnet.
    fn rules(&self) -> String {
        let table = table_name(&self.run);
        let bridge = bridge_name(&self.run);
        let subnet = self.subnet;
        format!(
            "add table ip {table}\ndelete table ip {table}\ntable ip {table} {{\n\
             \tchain postrouting {{\n\
             \t\ttype nat hook postrouting priority srcnat; policy accept;\n\
             \t\tip saddr {subnet} ip daddr != {subnet} oifname != \"{bridge}\" masquerade\n\
             \t}}\n}}\n"
        )
    }
}

/// Removes all resources of the run: the processes in its namespaces and cgroups, the namespaces, the bridge
/// and the nftables rules. Succeeds if there is nothing to remove.
pub fn cleanup(run_id: &RunId) -> BoxFuture<'_, Result<(), HostError>> {
    Box::pin(async move {
        for number in node_numbers(run_id) {
            let netns = netns_name(run_id, number);
            debug!(%netns, "removing network namespace");
            remove_netns(&netns).await?;
        }
        cgroups::cleanup(&cgroups::run_cgroup(run_id)).await;
        let bridge = bridge_name(run_id);
        if netlink::links().await?.iter().any(|link| link.name == bridge) {
            run("ip", &["link", "delete", &bridge], None).await?;
        }
        let table = table_name(run_id);
        // Add the table first, so that the delete succeeds even if the table did not exist.
        let deletion = |family: &str| format!("add table {family} {table}\ndelete table {family} {table}\n");
        if let Err(error) = crate::nft::apply(&["ip", "inet", "bridge"].map(deletion).concat()).await {
            debug!(error = %base_error::chain(&error), "failed to remove the rules; the kernel may lack bridge tables");
            crate::nft::apply(&["ip", "inet"].map(deletion).concat()).await?;
        }
        Ok(())
    })
}

/// Waits until no other run is choosing a /24. The lock lasts until the file is closed.
async fn lock_subnets() -> io::Result<File> {
    let file = File::options().append(true).create(true).mode(0o600).open(SUBNET_LOCK)?;
    tokio::task::spawn_blocking(move || file.lock().map(|()| file)).await?
}

fn node_numbers(run_id: &RunId) -> Vec<u8> {
    let name_prefix = format!("{}n", interface_prefix(run_id));
    // The directory does not exist before the machine's first named namespace.
    let namespaces = std::fs::read_dir("/run/netns").into_iter().flatten().flatten();
    let mut numbers: Vec<u8> = namespaces
        .filter_map(|entry| entry.file_name().to_str()?.strip_prefix(name_prefix.as_str())?.parse().ok())
        .collect();
    numbers.sort_unstable();
    numbers
}

async fn remove_netns(netns: &str) -> Result<(), HostError> {
    // Repeat, because a process may fork between the listing and the kill.
    for _ in 0..20 {
        let pids = match run("ip", &["netns", "pids", netns], None).await {
            Ok(pids) => pids,
            Err(error) if error.message_contains("No such file") => return Ok(()),
            Err(error) => return Err(error.into()),
        };
        let pids: Vec<i32> = pids.split_whitespace().filter_map(|pid| pid.parse().ok()).collect();
        if pids.is_empty() {
            break;
        }
        for pid in pids {
            // The process may have exited already.
            let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    match run("ip", &["netns", "delete", netns], None).await {
        Err(error) if !error.message_contains("No such file") => {
            warn!(error = %base_error::chain(&error), "failed to remove network namespace");
            Err(error.into())
        }
        _ => Ok(()),
    }
}

/// Returns the prefix of interface names, which are limited to 15 bytes: `rs` + 6 + `v` + 3.
fn interface_prefix(run_id: &RunId) -> String {
    format!("rs{run_id}")
}
/// Returns the name of a node's bridge port without the node's number.
pub(crate) fn port_prefix(run_id: &RunId) -> String {
    format!("{}v", interface_prefix(run_id))
}
/// Derives a node's MAC from its IP address, so that neighbor caches stay valid when the node is recreated.
pub(crate) fn mac_of(address: Ipv4Addr) -> String {
    format!("02:52:{}", netlink::format_mac(&address.octets()))
}
pub(crate) fn bridge_name(run_id: &RunId) -> String {
    format!("{}br0", interface_prefix(run_id))
}
fn netns_name(run_id: &RunId, index: u8) -> String {
    format!("{}n{index}", interface_prefix(run_id))
}
pub(crate) fn table_name(run_id: &RunId) -> String {
    format!("roadstead-{run_id}")
}

/// Returns the first free /24. The search starts at an offset derived from the run ID, so a restart gets the
/// same subnet.
fn choose_subnet(range: Subnet, run_id: &RunId, used: &[Subnet]) -> Option<Subnet> {
    let candidates: Vec<Subnet> = range.subnets(24).collect();
    let start = usize::from_str_radix(run_id.as_str(), 16).unwrap_or(0) % candidates.len().max(1);
    let rotated = candidates[start..].iter().chain(&candidates[..start]);
    rotated.copied().find(|candidate| !used.iter().any(|used| used.overlaps(candidate)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chooses_a_subnet_that_is_not_in_use() {
        let range: Subnet = DEFAULT_RANGE.parse().unwrap();
        let run_id = RunId("000001".to_owned());
        let nets = |input: &[&str]| input.iter().map(|net| net.parse().unwrap()).collect::<Vec<Subnet>>();
        for (used, chosen) in [
            (nets(&[]), Some("172.31.241.0/24")),
            (nets(&["172.31.241.0/24"]), Some("172.31.242.0/24")),
            (nets(&["172.31.241.5/32", "172.31.242.0/23"]), Some("172.31.244.0/24")),
            (nets(&["172.31.0.0/16"]), None),
            (nets(&["10.0.0.0/8"]), Some("172.31.241.0/24")),
        ] {
            let actual = choose_subnet(range, &run_id, &used).map(|subnet| subnet.to_string());
            assert_eq!(actual.as_deref(), chosen, "{used:?}");
        }
    }

    #[test]
    fn interface_names_fit_in_15_bytes() {
        let run_id = RunId("abcdef".to_owned());
        assert!(format!("{}v{MAX_NODES}", interface_prefix(&run_id)).len() <= 15);
        assert!(bridge_name(&run_id).len() <= 15);
    }
}
