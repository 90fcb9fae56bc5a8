//! What a cluster's owner can say about its DNS, in the ConfigMap `kube-dns` of `kube-system`.
//!
//! The first two keys are kube-dns's own, so that what is written of them elsewhere holds here:
//!
//! ```yaml
//! data:
//!   upstreamNameservers: '["192.0.2.53"]'              # instead of each machine's resolvers
//!   stubDomains: '{"corp.example": ["10.0.0.2:5353"]}' # the longest match is asked
//!   hosts: "192.0.2.7 registry.example"                # lines as in /etc/hosts
//!   ttl: "5"                                           # of the cluster's own records
//!   cache: "30"                                        # seconds that others' are kept at most
//! ```

use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, SocketAddr};

use hickory_proto::rr::Name;

/// Of `ttl` and `cache`, as CoreDNS has it.
const SECONDS_MAX: u32 = 3600;

/// The ConfigMap, understood.
#[derive(Debug, Clone, PartialEq)]
pub struct Settings {
    upstream: Vec<SocketAddr>,
    stub_domains: Vec<(Name, Vec<SocketAddr>)>,
    pub(crate) hosts: HashMap<Name, Vec<IpAddr>>,
    pub(crate) ttl_seconds: u32,
    pub(crate) cache_seconds: u32,
}

impl Default for Settings {
    fn default() -> Settings {
        // A short TTL, because asking again costs a client no more than a packet to its own node.
        Settings {
            upstream: Vec::new(),
            stub_domains: Vec::new(),
            hosts: HashMap::new(),
            ttl_seconds: 5,
            cache_seconds: 30,
        }
    }
}

impl Settings {
    /// Reads the ConfigMap's `data`, or says in one line what is wrong with it. `own` is the address of the
    /// cluster's DNS, to which nothing may be forwarded.
    pub fn parse(data: &BTreeMap<String, String>, own: IpAddr) -> Result<Settings, String> {
        let mut settings = Settings::default();
        for (key, text) in data.iter().filter(|(_, text)| !text.trim().is_empty()) {
            settings.read(key, text.trim(), own).map_err(|why| format!("{key}: {why}"))?;
        }
        Ok(settings)
    }

    /// Who is asked for `name`; `None` for the machine's resolvers.
    pub(crate) fn resolvers_of(&self, name: &Name) -> Option<&[SocketAddr]> {
        let stubs = self.stub_domains.iter().filter(|(domain, _)| domain.zone_of(name));
        match stubs.max_by_key(|(domain, _)| domain.num_labels()) {
            Some((_, servers)) => Some(servers),
            None => (!self.upstream.is_empty()).then_some(&self.upstream),
        }
    }

    fn read(&mut self, key: &str, text: &str, own: IpAddr) -> Result<(), Box<dyn std::error::Error>> {
        let servers =
            |list: Vec<String>| list.iter().map(|one| server(one, own)).collect::<Result<Vec<_>, _>>();
        let seconds = || {
            text.parse()
                .ok()
                .filter(|seconds| *seconds <= SECONDS_MAX)
                .ok_or(format!("not a number from 0 to {SECONDS_MAX}"))
        };
        let absolute = |name: &str| Name::from_ascii(format!("{}.", name.trim_end_matches('.')));
        match key {
            "upstreamNameservers" => self.upstream = servers(serde_json::from_str(text)?)?,
            "stubDomains" => {
                for (domain, list) in serde_json::from_str::<BTreeMap<String, Vec<String>>>(text)? {
                    self.stub_domains.push((absolute(&domain)?, servers(list)?));
                }
            }
            "hosts" => {
                for line in text.lines() {
                    let mut words = line.split('#').next().unwrap_or_default().split_whitespace();
                    let Some(first) = words.next() else { continue };
                    let address = first.parse().map_err(|_| format!("{first:?} is not an address"))?;
                    for name in words {
                        self.hosts.entry(absolute(name)?).or_default().push(address);
                    }
                }
            }
            "ttl" => self.ttl_seconds = seconds()?,
            "cache" => self.cache_seconds = seconds()?,
            _ => return Err("not one of upstreamNameservers, stubDomains, hosts, ttl, cache".into()),
        }
        Ok(())
    }
}

fn server(text: &str, own: IpAddr) -> Result<SocketAddr, String> {
    match text.parse().or_else(|_| text.parse().map(|address| SocketAddr::new(address, 53))) {
        Ok(server) if server.ip() == own => Err(format!("{text} is the cluster's DNS itself")),
        parsed => parsed.map_err(|_| format!("{text:?} is not an address")),
    }
}
