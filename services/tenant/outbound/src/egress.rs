//! Dials external hosts. A name is resolved once, every address is checked, and only a checked address is
//! dialed.

use std::collections::HashSet;
use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::Arc;

use async_trait::async_trait;
use base_net::limiter::{KeyedLimiter, KeyedPermit};
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};
use tokio::net::TcpStream;

use crate::addresses::{AllowedTarget, NetworkError, is_public, parse_network};
use crate::destination::OutboundError;

/// The operator's rules for the addresses that tenants may reach.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct EgressConfig {
    /// Non-public networks or addresses that tenants may reach, such as `10.1.2.0/24` or `127.0.0.1:8443`.
    pub allow: Vec<String>,
    /// The operator's own networks, which tenants may not reach even if they are public.
    pub refuse: Vec<String>,
    /// The fleet's own listen addresses as IP:PORT, which tenants may never reach, even through `allow`. An
    /// unspecified IP means every address of this machine.
    pub never: Vec<SocketAddr>,
}

/// Resolves a host name to addresses. It is a trait so that tests can control the results.
#[async_trait]
pub trait HostResolver: Send + Sync + 'static {
    async fn resolve(&self, host: &str) -> io::Result<Vec<IpAddr>>;
}

/// The machine's resolver.
#[derive(Debug, Default)]
pub struct SystemResolver;

#[async_trait]
impl HostResolver for SystemResolver {
    async fn resolve(&self, host: &str) -> io::Result<Vec<IpAddr>> {
        // Use an absolute name, or the machine's search list could expand a tenant's short name to one of the
        // operator's.
        let absolute = if host.ends_with('.') { host.to_owned() } else { format!("{host}.") };
        Ok(tokio::net::lookup_host((absolute, 0)).await?.map(|address| address.ip()).collect())
    }
}

/// Maximum number of concurrent DNS lookups for all clusters. Each blocks a runtime thread, and an
/// unresponsive name server must not use them all.
const MAX_CONCURRENT_LOOKUPS: usize = 128;
/// One cluster's share of the lookups. Connections are pooled, so lookups are rare unless a name server hangs.
const MAX_CONCURRENT_LOOKUPS_PER_CLUSTER: usize = 4;

/// Maximum number of connections to external hosts, which use the process's file descriptors. A cluster's share
/// covers its calls, its idle connections and some streams. The second half is for clusters that hold few.
const MAX_CONNECTIONS: usize = 4096;
const MAX_CONNECTIONS_PER_CLUSTER: usize = 512;
const MAX_CONNECTIONS_PER_CLUSTER_IN_RESERVE: usize = 16;

/// Identifies one cluster or organization to an [`EgressDialer`], which gives each a share of its pools. The default
/// is random. A lookup can outlive its client, so clients that a tenant can have recreated must keep their ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct EgressClientId(pub u64);

impl Default for EgressClientId {
    fn default() -> EgressClientId {
        EgressClientId(rand::random())
    }
}

/// Maximum number of a name's addresses that are tried.
const MAX_DIAL_ATTEMPTS: usize = 4;

/// Connects to external hosts for tenants and enforces the [`EgressConfig`]. All clusters of a process share
/// one dialer.
pub struct EgressDialer {
    allow: Vec<AllowedTarget>,
    denied_networks: Vec<ipnet::IpNet>,
    /// The addresses of the fleet's other machines, as far as this process has learned them.
    peer_addresses: RwLock<HashSet<IpAddr>>,
    fleet_listeners: Vec<SocketAddr>,
    resolver: Arc<dyn HostResolver>,
    lookup_permits: KeyedLimiter<EgressClientId>,
    connection_permits: KeyedLimiter<EgressClientId>,
}

impl EgressDialer {
    pub fn new(config: &EgressConfig) -> Result<Arc<EgressDialer>, NetworkError> {
        EgressDialer::with_resolver(config, Arc::new(SystemResolver))
    }

    pub fn with_resolver(
        config: &EgressConfig,
        resolver: Arc<dyn HostResolver>,
    ) -> Result<Arc<EgressDialer>, NetworkError> {
        let allow = config.allow.iter().map(|text| text.parse()).collect::<Result<_, _>>()?;
        let refuse = config.refuse.iter().map(|text| parse_network(text)).collect::<Result<_, _>>()?;
        Ok(Arc::new(EgressDialer {
            allow,
            denied_networks: refuse,
            peer_addresses: RwLock::default(),
            fleet_listeners: config.never.clone(),
            resolver,
            lookup_permits: KeyedLimiter::new(MAX_CONCURRENT_LOOKUPS_PER_CLUSTER)
                .with_total(MAX_CONCURRENT_LOOKUPS),
            connection_permits: KeyedLimiter::new(MAX_CONNECTIONS_PER_CLUSTER)
                .with_total(MAX_CONNECTIONS)
                .with_reserve(MAX_CONNECTIONS / 2, MAX_CONNECTIONS_PER_CLUSTER_IN_RESERVE),
        }))
    }

    /// Blocks direct connections to another machine of the fleet, such as a cell.
    pub fn refuse(&self, ip: IpAddr) {
        self.peer_addresses.write().insert(ip.to_canonical());
    }

    /// Returns true if an address belongs to the operator, because it is configured, is a peer's, or is local
    /// to this machine.
    pub fn is_operator_address(&self, ip: IpAddr) -> bool {
        self.denied_networks.iter().any(|network| network.contains(&ip.to_canonical()))
            || self.peer_addresses.read().contains(&ip.to_canonical())
            || is_this_machine(ip)
    }

    fn is_fleet_listener(&self, address: SocketAddr) -> bool {
        let ip = address.ip().to_canonical();
        let port = address.port();
        self.fleet_listeners.iter().any(|listener| {
            let is_local_wildcard = || listener.ip().is_unspecified() && is_this_machine(ip);
            listener.port() == port && (listener.ip().to_canonical() == ip || is_local_wildcard())
        })
    }

    /// Returns true if this process may connect to `address` for a tenant.
    pub fn may_reach(&self, address: SocketAddr) -> bool {
        if self.is_fleet_listener(address) {
            return false;
        }
        if self.allow.iter().any(|target| target.covers(address)) {
            return true;
        }
        is_public(address.ip()) && !self.is_operator_address(address.ip())
    }

    /// Returns true if a node may connect to `address` for this process.
    ///
    /// The addresses of other cells are allowed here. The node connects from the tenant's own network, where the
    /// same private address can belong to a node or a pod.
    pub fn may_reach_inside(&self, address: SocketAddr) -> bool {
        if self.is_fleet_listener(address) {
            return false;
        }
        if self.allow.iter().any(|target| target.covers(address)) {
            return true;
        }
        crate::addresses::is_inside_cluster(address.ip())
            && !self.denied_networks.iter().any(|network| network.contains(&address.ip().to_canonical()))
    }

    /// Returns the permit for one connection, or `Busy` if `client` holds its share.
    pub(crate) fn connection_permit(
        &self,
        client: EgressClientId,
    ) -> Result<KeyedPermit<EgressClientId>, OutboundError> {
        self.connection_permits.try_acquire(client).ok_or(OutboundError::Busy)
    }

    /// Connects to `host`, which is a name or an address (in brackets if IPv6). It has no timeout, so drop
    /// the future to cancel it.
    ///
    /// # Errors
    /// `Refused` for a literal address that is not allowed, `NoHost` for a name without allowed addresses,
    /// and `Connect` if all attempts fail.
    pub(crate) async fn dial(
        &self,
        client: EgressClientId,
        host: &str,
        port: u16,
    ) -> Result<TcpStream, OutboundError> {
        let unbracketed = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(host);
        let candidates = match unbracketed.parse::<IpAddr>() {
            Ok(ip) => {
                let address = SocketAddr::new(ip.to_canonical(), port);
                if !self.may_reach(address) {
                    return Err(OutboundError::Refused(address));
                }
                vec![address]
            }
            Err(_) => self.resolve_allowed(client, unbracketed, port).await?,
        };
        let mut last_error = OutboundError::NoHost(unbracketed.to_owned());
        for address in candidates.into_iter().take(MAX_DIAL_ATTEMPTS) {
            match TcpStream::connect(address).await {
                Ok(stream) => {
                    let _ = stream.set_nodelay(true);
                    return Ok(stream);
                }
                Err(cause) => last_error = OutboundError::Connect { address, cause: go_connect_error(cause) },
            }
        }
        Err(last_error)
    }

    /// Resolves `host` and returns the allowed addresses. They are dialed without a second lookup, which
    /// prevents DNS rebinding.
    async fn resolve_allowed(
        &self,
        client: EgressClientId,
        host: &str,
        port: u16,
    ) -> Result<Vec<SocketAddr>, OutboundError> {
        let no_host = || OutboundError::NoHost(host.to_owned());
        let permit = self.lookup_permits.acquire(client).await;
        let resolver = self.resolver.clone();
        let name = host.to_owned();
        // Use a separate task, so that the permit is held until the lookup's thread finishes, even if the
        // caller is canceled.
        let lookup = base_fair_cpu::spawn(async move {
            let result = resolver.resolve(&name).await;
            drop(permit);
            result
        });
        let resolved = lookup.await.map_err(|_| no_host())?.map_err(|_| no_host())?;
        let addresses: Vec<SocketAddr> = resolved
            .into_iter()
            .map(|ip| SocketAddr::new(ip.to_canonical(), port))
            .filter(|address| self.may_reach(*address))
            .collect();
        if addresses.is_empty() { Err(no_host()) } else { Ok(addresses) }
    }
}

/// Returns true if `ip` is local. Only local addresses can be bound.
fn is_this_machine(ip: IpAddr) -> bool {
    UdpSocket::bind(SocketAddr::new(ip, 0)).is_ok()
}

/// Rewrites a connection error in Go's wording, such as `connect: connection refused`, without the OS error
/// number.
pub(crate) fn go_connect_error(cause: io::Error) -> io::Error {
    let message = match cause.kind() {
        io::ErrorKind::ConnectionRefused => "connect: connection refused",
        io::ErrorKind::HostUnreachable => "connect: no route to host",
        io::ErrorKind::NetworkUnreachable => "connect: network is unreachable",
        io::ErrorKind::TimedOut => "i/o timeout",
        io::ErrorKind::ConnectionReset => "connection reset by peer",
        _ => return cause,
    };
    io::Error::new(cause.kind(), message)
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use parking_lot::Mutex;
    use tokio::net::TcpListener;

    use super::*;

    const CLIENT: EgressClientId = EgressClientId(1);

    /// Returns the given results in order, and then repeats the last one.
    struct ScriptedResolver(Mutex<VecDeque<Vec<IpAddr>>>, Mutex<usize>);

    impl ScriptedResolver {
        fn new(answers: &[&[&str]]) -> Arc<ScriptedResolver> {
            let answers =
                answers.iter().map(|ips| ips.iter().map(|ip| ip.parse().unwrap()).collect()).collect();
            Arc::new(ScriptedResolver(Mutex::new(answers), Mutex::new(0)))
        }
    }

    #[async_trait]
    impl HostResolver for ScriptedResolver {
        async fn resolve(&self, _host: &str) -> io::Result<Vec<IpAddr>> {
            *self.1.lock() += 1;
            let mut answers = self.0.lock();
            let answer = if answers.len() > 1 { answers.pop_front() } else { answers.front().cloned() };
            answer.ok_or_else(|| io::Error::other("no such host"))
        }
    }

    fn config(allow: &[&str], refuse: &[&str]) -> EgressConfig {
        let owned = |texts: &[&str]| texts.iter().map(|&text| text.to_owned()).collect();
        EgressConfig { allow: owned(allow), refuse: owned(refuse), never: Vec::new() }
    }

    #[tokio::test]
    async fn a_literal_address_is_refused_in_every_notation() {
        let egress =
            EgressDialer::with_resolver(&config(&[], &["198.41.0.4"]), ScriptedResolver::new(&[])).unwrap();
        for (host, expected) in [
            ("127.0.0.1", "dial tcp 127.0.0.1:443: address not allowed"),
            ("169.254.169.254", "dial tcp 169.254.169.254:443: address not allowed"),
            ("[::1]", "dial tcp [::1]:443: address not allowed"),
            ("[::ffff:127.0.0.1]", "dial tcp 127.0.0.1:443: address not allowed"),
            ("[::ffff:a9fe:a9fe]", "dial tcp 169.254.169.254:443: address not allowed"),
            // A cell or the manager, on one of the operator's public addresses.
            ("198.41.0.4", "dial tcp 198.41.0.4:443: address not allowed"),
            // These are treated as names, and the resolver's results are checked like any others.
            ("2130706433", "dial tcp: lookup 2130706433: no such host"),
            ("0x7f000001", "dial tcp: lookup 0x7f000001: no such host"),
            ("0177.0.0.1", "dial tcp: lookup 0177.0.0.1: no such host"),
            ("127.1", "dial tcp: lookup 127.1: no such host"),
            ("localhost", "dial tcp: lookup localhost: no such host"),
        ] {
            assert_eq!(egress.dial(CLIENT, host, 443).await.unwrap_err().to_string(), expected, "{host}");
        }
    }

    #[tokio::test]
    async fn resolved_addresses_are_checked_for_unusual_notations() {
        for ip in ["127.0.0.1", "10.0.0.1", "169.254.169.254", "::1", "::ffff:127.0.0.1", "64:ff9b::7f00:1"] {
            let egress =
                EgressDialer::with_resolver(&config(&[], &[]), ScriptedResolver::new(&[&[ip]])).unwrap();
            let actual = egress.dial(CLIENT, "0177.0.0.1", 443).await.unwrap_err().to_string();
            assert_eq!(actual, "dial tcp: lookup 0177.0.0.1: no such host", "{ip}");
        }
    }

    #[tokio::test]
    async fn name_is_resolved_once_per_connection() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let allowed = format!("127.0.0.1:{port}");
        // The first result is allowed and the second is not, so a second lookup would fail.
        let script = ScriptedResolver::new(&[&["127.0.0.1"], &["127.0.0.2"]]);
        let egress = EgressDialer::with_resolver(&config(&[&allowed], &[]), script.clone()).unwrap();
        let stream = egress.dial(CLIENT, "rebinding.example.com", port).await.unwrap();
        assert_eq!(stream.peer_addr().unwrap(), listener.local_addr().unwrap());
        assert_eq!(*script.1.lock(), 1, "one lookup per connection");
        let second = egress.dial(CLIENT, "rebinding.example.com", port).await.unwrap_err().to_string();
        assert_eq!(second, "dial tcp: lookup rebinding.example.com: no such host");
    }

    #[tokio::test]
    async fn only_allowed_addresses_of_a_name_are_dialed() {
        let listener = TcpListener::bind("127.0.0.3:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let allowed = format!("127.0.0.3:{port}");
        let script = ScriptedResolver::new(&[&["169.254.169.254", "127.0.0.1", "127.0.0.3"]]);
        let egress = EgressDialer::with_resolver(&config(&[&allowed], &[]), script).unwrap();
        let stream = egress.dial(CLIENT, "mixed.example.com", port).await.unwrap();
        assert_eq!(stream.peer_addr().unwrap(), listener.local_addr().unwrap());
    }

    #[test]
    fn fleet_listeners_are_refused_despite_allow_rules() {
        let never = ["127.0.0.1:8443", "0.0.0.0:9443"].map(|text| text.parse().unwrap()).to_vec();
        let egress =
            EgressDialer::new(&EgressConfig { never, ..config(&["127.0.0.0/8", "10.0.0.0/8"], &[]) })
                .unwrap();
        for (address, allowed) in [
            ("127.0.0.1:8443", false),
            ("[::ffff:127.0.0.1]:8443", false),
            ("127.0.0.1:8444", true),
            ("127.0.0.1:9443", false),
            ("127.0.0.2:9443", false),
            ("10.9.9.9:9443", true),
        ] {
            let address = address.parse().unwrap();
            assert_eq!(egress.may_reach(address), allowed, "{address}");
            assert_eq!(egress.may_reach_inside(address), allowed, "{address}");
        }
    }

    #[test]
    fn operator_addresses_are_refused_even_if_public() {
        let egress = EgressDialer::new(&config(&["10.1.0.0/16"], &["8.8.8.0/24"])).unwrap();
        egress.refuse("9.9.9.9".parse().unwrap());
        for (address, external, inside) in [
            ("8.8.4.4:443", true, true),
            ("8.8.8.8:443", false, false),
            ("9.9.9.9:443", false, true),
            ("10.1.2.3:443", true, true),
            ("10.2.2.3:443", false, true),
            ("127.0.0.1:443", false, false),
        ] {
            let address = address.parse().unwrap();
            assert_eq!(
                (egress.may_reach(address), egress.may_reach_inside(address)),
                (external, inside),
                "{address}"
            );
        }
    }

    /// Never responds for `slow.example.com`, and knows no other name.
    struct HangingResolver;

    #[async_trait]
    impl HostResolver for HangingResolver {
        async fn resolve(&self, host: &str) -> io::Result<Vec<IpAddr>> {
            if host == "slow.example.com" { std::future::pending().await } else { Ok(Vec::new()) }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn one_cluster_cannot_use_up_lookups_or_connections() {
        let egress = EgressDialer::with_resolver(&config(&[], &[]), Arc::new(HangingResolver)).unwrap();
        let timeout = std::time::Duration::from_secs(1);
        let other = EgressClientId(2);
        for _ in 0..MAX_CONCURRENT_LOOKUPS {
            assert!(
                tokio::time::timeout(timeout, egress.dial(CLIENT, "slow.example.com", 443)).await.is_err()
            );
        }
        assert!(tokio::time::timeout(timeout, egress.dial(other, "example.com", 443)).await.is_ok());

        let held: Vec<_> = std::iter::from_fn(|| egress.connection_permit(CLIENT).ok()).collect();
        assert_eq!(held.len(), MAX_CONNECTIONS_PER_CLUSTER);
        assert!(egress.connection_permit(other).is_ok());
    }
}
