//! The only way for the manager to connect to a URL that a tenant named.
//!
//! Pass a client from [`EgressClients::for_organization`] to `tenant_outbound::fetch`, `download` or `oidc`. The
//! rules are those of the cells: only `https`, only public addresses unless the operator allows others, and no
//! redirects.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use base_ids::OrgId;
use base_net::tasks::TaskGroup;
use parking_lot::Mutex;
use tenant_outbound::{ClusterOutbound, EgressClientId, EgressDialer, NetworkError, Outbound};
use url::{Host, Url};

use crate::config::ManagerConfig;

/// Number of clients above which the unused ones are dropped, with their idle connections.
const MAX_CACHED_CLIENTS: usize = 256;

/// One client per organization, so that its slow servers use up only its own share of lookups and connections.
pub struct EgressClients {
    dialer: Arc<EgressDialer>,
    clients: Mutex<HashMap<OrgId, Arc<dyn Outbound>>>,
    tasks: TaskGroup,
}

impl EgressClients {
    pub fn new(config: &ManagerConfig, tasks: &TaskGroup) -> Result<EgressClients, NetworkError> {
        let mut rules = config.egress.clone();
        rules.never.extend([config.listen, config.rpc_listen]);
        Ok(EgressClients {
            dialer: EgressDialer::new(&rules)?,
            clients: Mutex::default(),
            tasks: tasks.clone(),
        })
    }

    pub fn for_organization(&self, organization: OrgId) -> Arc<dyn Outbound> {
        let mut clients = self.clients.lock();
        if clients.len() >= MAX_CACHED_CLIENTS {
            clients.retain(|_, client| Arc::strong_count(client) > 1);
        }
        let new_client = || -> Arc<dyn Outbound> {
            let id = EgressClientId(organization.as_uuid().as_u64_pair().1);
            ClusterOutbound::external_with_id(id, self.dialer.clone(), self.tasks.clone())
        };
        clients.entry(organization).or_insert_with(new_client).clone()
    }

    /// Blocks connections to a machine of the fleet, even if its address is public.
    pub fn refuse(&self, address: IpAddr) {
        self.dialer.refuse(address);
    }

    /// Returns true if `url` is certain to be refused, without a DNS lookup. Other URLs are checked when they are
    /// dialed.
    pub fn is_refused(&self, url: &str) -> bool {
        is_refused_by(&self.dialer, url)
    }
}

fn is_refused_by(dialer: &EgressDialer, url: &str) -> bool {
    // The parser also reads the decimal, octal and hexadecimal notations of an address.
    let Ok(url) = Url::parse(url) else { return false };
    let port = url.port().unwrap_or(443);
    let may_reach = |ip: IpAddr| dialer.may_reach(SocketAddr::new(ip.to_canonical(), port));
    match url.host() {
        Some(Host::Ipv4(ip)) => !may_reach(ip.into()),
        Some(Host::Ipv6(ip)) => !may_reach(ip.into()),
        Some(Host::Domain(name)) => {
            // RFC 6761 reserves this domain and its subdomains for loopback.
            let is_loopback = name.trim_end_matches('.').rsplit('.').next() == Some("localhost");
            is_loopback && !may_reach(Ipv4Addr::LOCALHOST.into()) && !may_reach(Ipv6Addr::LOCALHOST.into())
        }
        None => false,
    }
}

#[cfg(test)]
mod tests {
    use tenant_outbound::EgressConfig;

    use super::*;

    #[test]
    fn loopback_is_refused_in_every_notation_unless_it_is_allowed() {
        let config = EgressConfig { allow: vec!["127.0.0.1:8443".to_owned()], ..EgressConfig::default() };
        let dialer = EgressDialer::new(&config).unwrap();
        for (url, expected) in [
            ("https://127.0.0.1/", true),
            ("https://2130706433/", true),
            ("https://0x7f.1/", true),
            ("https://[::ffff:127.0.0.1]/", true),
            ("https://localhost:38443/x", true),
            ("https://App.LocalHost./", true),
            ("https://127.0.0.1:8443/", false),
            ("https://localhost:8443/", false),
            ("https://localhost.example.com/", false),
        ] {
            assert_eq!(is_refused_by(&dialer, url), expected, "{url}");
        }
    }
}
