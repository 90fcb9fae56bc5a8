//! Joins edges with a wildcard certificate to a test fleet, as an operator does, and connects to links.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use base_net::pki::{Ca, CertificateProfile, YEAR};
use base_poll::Wait;
use nix::sys::signal::Signal;
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::fleet::stop_child;
use crate::{FleetOptions, TestFleet, command_with_death_signal, free_port, spawn_child, stdout_of};

/// The domain of the links that [`TestEdges`] serve. No name server resolves a name below `.test`.
pub const LINK_DOMAIN: &str = "apps.example.test";

/// It allows for a busy machine, and for an edge that first waits for a manager that is down.
const READY_WAIT: Wait = Wait::up_to(Duration::from_secs(60)).every_ms(20);

/// The edges of one fleet, named `edge-1` and so on, and the CA of their certificates.
///
/// The origin of links has no port, and each edge has its own, so only the clients of [`TestEdges::client`] reach them.
pub struct TestEdges {
    pub edges: Vec<TestEdge>,
    ca: Ca,
}

impl TestEdges {
    /// Chooses the ports and issues the certificates. It starts nothing.
    pub fn new(count: usize) -> Result<TestEdges> {
        let ca = Ca::generate("links")?;
        let edges = (1..=count).map(|number| TestEdge::new(format!("edge-{number}")));
        let edges = TestEdges { edges: edges.collect::<Result<_>>()?, ca };
        edges.renew_certificates(YEAR)?;
        Ok(edges)
    }

    /// Returns `options` for a fleet that has these edges instead of its own, and whose `local` machines reach them.
    pub fn fleet_options(&self, mut options: FleetOptions) -> FleetOptions {
        options.extra_args.push(format!("--link-origin=https://{LINK_DOMAIN}"));
        let ports = self.edges.iter().map(|edge| format!("--local-machines-host-port={}", edge.node_port));
        options.extra_args.extend(ports);
        options
    }

    /// Joins and starts all edges, and waits until they are ready.
    pub fn start(&mut self, fleet: &TestFleet) -> Result<()> {
        for edge in &mut self.edges {
            edge.join(fleet)?;
            edge.start()?;
        }
        Ok(())
    }

    pub fn ca_pem(&self) -> &str {
        self.ca.cert_pem()
    }

    /// Replaces each edge's certificate and key by a rename, as a renewal does.
    pub fn renew_certificates(&self, lifetime: Duration) -> Result<()> {
        let issued = self.ca.issue(&CertificateProfile {
            common_name: LINK_DOMAIN.to_owned(),
            dns_names: vec![format!("*.{LINK_DOMAIN}")],
            server: true,
            lifetime,
            ..CertificateProfile::default()
        })?;
        for edge in &self.edges {
            for (path, content) in
                [(edge.key_path(), &issued.key_pem), (edge.certificate_path(), &issued.cert_pem)]
            {
                let draft = path.with_extension("new");
                fs::write(&draft, content)?;
                fs::rename(&draft, &path)?;
            }
        }
        Ok(())
    }

    /// Returns the builder of a client that connects to the first edge that accepts, whatever the link's host name. It
    /// follows no redirects.
    pub fn client(&self) -> Result<reqwest::ClientBuilder> {
        self.client_via(self.edges.iter().map(|edge| edge.address).collect())
    }

    /// Like [`TestEdges::client`], for a client that connects only to `addresses`.
    pub fn client_via(&self, addresses: Vec<SocketAddr>) -> Result<reqwest::ClientBuilder> {
        Ok(link_client(addresses).tls_certs_only([reqwest::Certificate::from_pem(self.ca_pem().as_bytes())?]))
    }
}

/// One edge process. Dropping it kills the process and removes its files.
pub struct TestEdge {
    pub name: String,
    /// The address to which visitors connect.
    pub address: SocketAddr,
    pub admin_address: SocketAddr,
    /// The address to which nodes connect. `None` until the edge has joined.
    pub node_address: Option<SocketAddr>,
    node_port: u16,
    dir: TempDir,
    /// The program and the log file, once the edge has joined.
    launch: Option<(PathBuf, PathBuf)>,
    child: Option<Child>,
}

impl TestEdge {
    fn new(name: String) -> Result<TestEdge> {
        let dir = tempfile::Builder::new().prefix("roadstead-edge-").tempdir()?;
        fs::create_dir(dir.path().join("tls"))?;
        Ok(TestEdge {
            name,
            address: free_port()?,
            admin_address: free_port()?,
            node_address: None,
            node_port: free_port()?.port(),
            dir,
            launch: None,
            child: None,
        })
    }

    /// Returns the path of `edge.yaml`, which has JSON. A change applies from the next start.
    pub fn config_path(&self) -> PathBuf {
        self.dir.path().join("edge.yaml")
    }

    pub fn certificate_path(&self) -> PathBuf {
        self.dir.path().join("tls/fullchain.pem")
    }

    pub fn key_path(&self) -> PathBuf {
        self.dir.path().join("tls/privkey.pem")
    }

    fn join(&mut self, fleet: &TestFleet) -> Result<()> {
        let token: Value = serde_json::from_str(&fleet.cli("fleet token create --role edge -o json")?)?;
        let node_address = SocketAddr::new(fleet.address_for_nodes()?, self.node_port);
        let config = json!({
            "managers": token["managers"],
            "name": self.name,
            "dataDir": "data",
            "listen": self.address,
            "tls": {"certFile": self.certificate_path(), "keyFile": self.key_path()},
            "nodes": {"listen": node_address},
            "admin": {"listen": self.admin_address},
            "drainDelay": "0s",
            "drainTimeout": "10s",
        });
        fs::write(self.config_path(), config.to_string())?;

        let mut join = std::process::Command::new(fleet.binary());
        join.args(["edge", "join", "--config"]).arg(self.config_path());
        for (option, field) in [("--token", "token"), ("--ca-hash", "ca_hash")] {
            join.args([option, token[field].as_str().with_context(|| format!("no {field}"))?]);
        }
        stdout_of(&mut join)?;

        self.node_address = Some(node_address);
        let log = fleet.data().join(format!("logs/{}.log", self.name));
        self.launch = Some((fleet.binary().to_owned(), log));
        Ok(())
    }

    /// Starts the edge again after [`TestEdge::stop`] or [`TestEdge::kill`], and waits until it is ready. The fleet
    /// need not run. The log is among those of [`TestFleet::logs`].
    pub fn start(&mut self) -> Result<()> {
        ensure!(self.child.is_none(), "{} is running", self.name);
        let (binary, log) = self.launch.clone().context("the edge has not joined")?;
        let mut command = command_with_death_signal(binary, Signal::SIGKILL);
        command.args(["edge", "run", "--config"]).arg(self.config_path());
        command.stdin(Stdio::null()).stderr(File::options().create(true).append(true).open(&log)?);
        self.child = Some(spawn_child(command)?);

        READY_WAIT
            .blocking_until_ok("the edge is ready", || self.get_admin("/readyz"))
            .with_context(|| fs::read_to_string(&log).unwrap_or_default())
            .map(drop)
    }

    /// Returns the body of a successful response from the admin port, for a path such as `/metrics`.
    pub fn get_admin(&self, path: &str) -> Result<String> {
        let mut stream = TcpStream::connect(self.admin_address)?;
        stream.set_read_timeout(Some(Duration::from_secs(10)))?;
        write!(stream, "GET {path} HTTP/1.0\r\nHost: localhost\r\n\r\n")?;
        let mut response = String::new();
        stream.read_to_string(&mut response)?;

        let (head, body) = response.split_once("\r\n\r\n").context("the response is incomplete")?;
        ensure!(head.split(' ').nth(1) == Some("200"), "{response}");
        Ok(body.to_owned())
    }

    pub fn pid(&self) -> Result<i32> {
        Ok(i32::try_from(self.child.as_ref().context("the edge is not running")?.id())?)
    }

    /// Stops the edge with SIGTERM, as systemd does. It stops listening at once, and open requests get 10 s.
    pub fn stop(&mut self) -> Result<()> {
        let Some(child) = self.child.take() else { return Ok(()) };
        match stop_child(child, Signal::SIGTERM)? {
            Some(status) if status.success() => Ok(()),
            Some(status) => bail!("{} exited with {status}", self.name),
            None => bail!("{} did not stop in time", self.name),
        }
    }

    /// Kills the edge with SIGKILL.
    pub fn kill(&mut self) -> Result<()> {
        self.child.take().map_or(Ok(()), |child| stop_child(child, Signal::SIGKILL).map(drop))
    }
}

impl Drop for TestEdge {
    fn drop(&mut self) {
        if let Err(error) = self.kill() {
            eprintln!("{error:#}");
        }
    }
}

impl TestFleet {
    /// Returns the address on which the edge of `up` itself serves visitors, over plain HTTP.
    pub fn links_address(&self) -> Result<SocketAddr> {
        let config = read_yaml(&self.data().join("edge/edge.yaml"))?;
        Ok(config["listen"].as_str().context("the edge has no listen address")?.parse()?)
    }

    /// Like [`TestEdges::client`], for the edge of `up` itself.
    pub fn link_client(&self) -> Result<reqwest::ClientBuilder> {
        Ok(link_client(vec![self.links_address()?]))
    }

    /// Returns the address of this machine that all of the fleet's nodes reach: that on their bridge, if there is one.
    fn address_for_nodes(&self) -> Result<IpAddr> {
        let config = read_yaml(&self.data().join("manager.yaml"))?;
        let gateways = config["clusters"]["gatewayAddresses"].as_array();
        let last = gateways.and_then(|addresses| addresses.last()?.as_str()).context("no gateway address")?;
        Ok(last.parse::<SocketAddr>()?.ip())
    }
}

fn read_yaml(path: &Path) -> Result<Value> {
    Ok(base_yaml::from_slice(&fs::read(path).with_context(|| format!("cannot read {}", path.display()))?)?)
}

fn link_client(addresses: Vec<SocketAddr>) -> reqwest::ClientBuilder {
    base_net::tls::install_crypto_provider();
    reqwest::Client::builder()
        .dns_resolver(Arc::new(WildcardRecord(addresses)))
        .no_proxy()
        .redirect(reqwest::redirect::Policy::none())
}

/// Resolves every name to the same addresses. Their ports apply unless the URL has one.
struct WildcardRecord(Vec<SocketAddr>);

impl Resolve for WildcardRecord {
    fn resolve(&self, _name: Name) -> Resolving {
        let addresses: Addrs = Box::new(self.0.clone().into_iter());
        Box::pin(std::future::ready(Ok(addresses)))
    }
}
