//! Separates the clusters whose local nodes share a bridge, and protects the host from cloud machines.
//!
//! The bridge ports of a cluster have the same device group, and the bridge forwards frames only within a group.
//! Nodes from [`FIRST_MACHINE`] on are a cloud provider's machines. They can use only their own addresses toward the
//! host, and reach only what [`HostAccess`] lists there. Lower numbers, and ports that the operator has attached,
//! count as one cluster and may reach the host.
//!
//! The rules of a port depend only on its number and its cluster, and are replaced when the number is reused.
//! Several processes can therefore add nodes without coordination, and removing a node changes no rule.
//!
//! A bridge for each cluster would need an allocator of addresses that `roadstead up` and the provider share.

use std::net::{IpAddr, SocketAddr};

use sha2::{Digest, Sha256};

use crate::host::{
    DEFAULT_RANGE, HostError, HostNetwork, MAX_NODES, bridge_name, mac_of, port_prefix, table_name,
};
use crate::{Subnet, nft, run};

/// The lowest node number of a cloud provider's machines. Lower numbers are reserved for the bridge's creator.
pub const FIRST_MACHINE: u8 = 20;

/// The ranges of RFC 1918 and RFC 6598, in which the host's LAN, its VPC and its VPNs are.
const PRIVATE_RANGES: &str = "10.0.0.0/8, 100.64.0.0/10, 172.16.0.0/12, 192.168.0.0/16";

/// The services of the host that machines may use.
#[derive(Debug, Clone)]
pub struct HostAccess {
    /// The address at which machines reach their API servers.
    pub gateway: SocketAddr,
    /// The address at which machines open the tunnels of links.
    pub edge: Option<SocketAddr>,
    /// The IPv4 range in which load balancers listen.
    pub balancer_pool: Subnet,
    /// The IPv4 addresses on which port 53 is open.
    pub name_servers: Vec<IpAddr>,
    /// The TCP and UDP ports that are open on all addresses of the host and of its private networks.
    pub ports: Vec<u16>,
}

/// Returns a cluster's device group. It is never 0, which all other devices have, and `ip` needs 31 bits.
fn device_group(cluster: &str) -> u32 {
    let digest = Sha256::digest(cluster);
    (u32::from_be_bytes([digest[0], digest[1], digest[2], digest[3]]) >> 1).max(1)
}

impl HostNetwork {
    /// Puts node `index` into the network of the cluster with the DNS label `cluster`. Call it after
    /// [`HostNetwork::add_node`], and before anything runs on the node.
    ///
    /// # Errors
    /// `Command` if the node is a machine and the kernel lacks `CONFIG_NF_TABLES_BRIDGE`.
    pub async fn isolate_node(&self, index: u8, cluster: &str) -> Result<(), HostError> {
        let table = format!("bridge {}", table_name(self.run_id()));
        let group = device_group(cluster).to_string();
        let port = format!("{}{index}", port_prefix(self.run_id()));
        let address = self.node_address(index)?;

        let mut rules = self.bridge_rules()?;
        rules += &format!(
            "add chain {table} port-{index}\nflush chain {table} port-{index}\n\
             add rule {table} port-{index} oifgroup {group} accept\n\
             add element {table} ports {{ \"{port}\" : jump port-{index} }}\n"
        );

        if index < FIRST_MACHINE {
            rules += &format!("add element {table} shared {{ {group} }}\n");
        } else {
            let mac = mac_of(address);
            rules += &format!(
                "add element {table} machines {{ \"{port}\" }}\n\
                 add element {table} macs {{ \"{port}\" . {mac} }}\n\
                 add element {table} addresses {{ \"{port}\" . {address} }}\n"
            );
        }

        run("ip", &["link", "set", &port, "group", &group], None).await?;
        match nft::apply(&rules).await {
            // No machine can start on such a host, so there is no other cluster.
            Err(error) if index < FIRST_MACHINE => {
                tracing::warn!(error = %base_error::chain(&error), "failed to isolate a local node");
            }
            other => other?,
        }
        Ok(())
    }

    /// Returns true if `address` is that of a reserved node which runs, and is not in the cluster with this DNS label.
    pub fn is_foreign_node(&self, address: IpAddr, cluster: &str) -> bool {
        let index =
            (0..FIRST_MACHINE).find(|index| self.node_address(*index).is_ok_and(|own| address == own));
        let group = index.and_then(|index| {
            let file = format!("/sys/class/net/{}{index}/netdev_group", port_prefix(self.run_id()));
            std::fs::read_to_string(file).ok()?.trim().parse::<u32>().ok()
        });
        group.is_some_and(|group| group != 0 && group != device_group(cluster))
    }

    /// Returns the addresses of all machines as an nftables range.
    fn machine_range(&self) -> Result<String, HostError> {
        Ok(format!("{}-{}", self.node_address(FIRST_MACHINE)?, self.node_address(MAX_NODES - 1)?))
    }

    /// Returns the commands that create or replace the rules that all ports share. Sets keep their elements.
    fn bridge_rules(&self) -> Result<String, HostError> {
        let table = table_name(self.run_id());
        let prefix = port_prefix(self.run_id());
        let subnet = self.subnet();
        let gateway = self.gateway();
        let machines = self.machine_range()?;
        let macs = format!(
            "{}-{}",
            mac_of(self.node_address(FIRST_MACHINE)?),
            mac_of(self.node_address(MAX_NODES - 1)?)
        );

        let mut rules = format!(
            "table bridge {table} {{\n\
             set machines {{ type ifname; }}\n\
             set macs {{ type ifname . ether_addr; }}\n\
             set addresses {{ type ifname . ipv4_addr; }}\n\
             set shared {{ type devgroup; }}\n\
             map ports {{ type ifname : verdict; }}\n\
             chain check-mac {{ }}\n\
             chain prerouting {{ type filter hook prerouting priority filter; }}\n\
             chain forward {{ type filter hook forward priority filter; }}\n\
             chain input {{ type filter hook input priority filter; }}\n\
             }}\n\
             add element bridge {table} shared {{ 0 }}\n"
        );

        // These hooks see all bridges of the host. `input` has the frames for the host, which must not route them
        // to another cluster. Frames to link-local MAC addresses skip `prerouting`.
        let check_mac = format!(
            "iifname . ether saddr @macs return\n\
             iifname @machines drop\n\
             ether saddr {macs} drop"
        );
        let forward = format!(
            "iifname != \"{prefix}*\" oifname != \"{prefix}*\" accept\n\
             iifgroup @shared oifgroup @shared accept\n\
             iifname vmap @ports\n\
             drop"
        );

        let input = format!(
            "jump check-mac\n\
             iifname \"{prefix}*\" ip daddr {machines} drop\n\
             ip saddr {subnet} ip daddr {machines} drop\n\
             iifname @machines ip daddr {subnet} ip daddr != {gateway} drop\n\
             iifname . ip saddr @addresses accept\n\
             iifname . arp saddr ip @addresses iifname . arp saddr ether @macs accept\n\
             iifname @machines drop\n\
             ip saddr {machines} drop\n\
             arp saddr ip {machines} drop"
        );

        for (chain, lines) in [
            ("check-mac", check_mac.as_str()),
            ("prerouting", "jump check-mac"),
            ("forward", forward.as_str()),
            ("input", input.as_str()),
        ] {
            rules += &format!("flush chain bridge {table} {chain}\n");
            for line in lines.lines() {
                rules += &format!("add rule bridge {table} {chain} {line}\n");
            }
        }
        Ok(rules)
    }

    /// Lets machines reach only `access` on the host and in its private networks. They also cannot reach the nodes
    /// of other runs, ports that the host forwards to containers, or a cloud's metadata service.
    ///
    /// # Errors
    /// `Command` if the kernel lacks `CONFIG_NFT_SOCKET`.
    pub async fn restrict_machines(&self, access: &HostAccess) -> Result<(), HostError> {
        let table = table_name(self.run_id());
        let bridge = bridge_name(self.run_id());
        let machines = self.machine_range()?;
        let pool = access.balancer_pool;

        let mut allowed = String::new();
        for address in [access.gateway].into_iter().chain(access.edge).filter(SocketAddr::is_ipv4) {
            allowed += &format!("ip daddr {} tcp dport {} accept\n", address.ip(), address.port());
        }
        if let Some(servers) = nft::list(&access.name_servers) {
            allowed += &format!("ip daddr {servers} meta l4proto {{ tcp, udp }} th dport 53 accept\n");
        }

        let open_ports = nft::list(&access.ports)
            .map(|ports| format!("meta l4proto {{ tcp, udp }} ct original proto-dst {ports} accept\n"))
            .unwrap_or_default();

        // The whole pool is local to the host, so a service that listens on all addresses would respond there too.
        let rules = format!(
            "{}table inet {table} {{\n\
             chain to-host {{\n\
             ct state established,related accept\n\
             {allowed}\
             {open_ports}\
             ip daddr {pool} socket wildcard 0 accept\n\
             drop\n}}\n\
             chain to-outside {{\n\
             {allowed}\
             ip daddr {{ {DEFAULT_RANGE}, 169.254.0.0/16 }} drop\n\
             {open_ports}\
             ct status dnat drop\n\
             ip daddr {{ {PRIVATE_RANGES} }} drop\n}}\n\
             chain input {{ type filter hook input priority filter;\n\
             iifname \"{bridge}\" ip saddr {machines} goto to-host\n}}\n\
             chain forward {{ type filter hook forward priority filter;\n\
             ct state established,related accept\n\
             iifname != \"{bridge}\" ip saddr {DEFAULT_RANGE} ip daddr {machines} drop\n\
             iifname \"{bridge}\" oifname != \"{bridge}\" ip saddr {machines} goto to-outside\n}}\n}}\n",
            nft::delete_table(&table)
        );

        Ok(nft::apply(&rules).await?)
    }
}
