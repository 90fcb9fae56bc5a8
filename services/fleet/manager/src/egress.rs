//! The only way for the manager to connect to a URL that a tenant named.
//!
//! Pass a client from [`EgressClients::for_organization`] to `tenant_outbound::fetch`, `download` or `oidc`. The
//! rules are those of the cells: only `https`, only public addresses unless the operator allows others, and no
//! redirects.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;

use base_ids::OrgId;
use base_net::tasks::TaskGroup;
use parking_lot::Mutex;
use tenant_outbound::{ClusterOutbound, EgressDialer, NetworkError, Outbound};

use crate::ManagerConfig;

/// Number of clients above which the unused ones are dropped, with their idle connections.
const MAX_CACHED_CLIENTS: usize = 256;

/// One client per organization, so that its slow servers use up only its own share of lookups and connections.
pub(crate) struct EgressClients {
    dialer: Arc<EgressDialer>,
    clients: Mutex<HashMap<OrgId, Arc<dyn Outbound>>>,
    tasks: TaskGroup,
}

impl EgressClients {
    pub(crate) fn new(config: &ManagerConfig, tasks: &TaskGroup) -> Result<EgressClients, NetworkError> {
        let mut rules = config.egress.clone();
        rules.never.extend([config.listen, config.rpc_listen]);
        Ok(EgressClients {
            dialer: EgressDialer::new(&rules)?,
            clients: Mutex::default(),
            tasks: tasks.clone(),
        })
    }

    pub(crate) fn for_organization(&self, organization: OrgId) -> Arc<dyn Outbound> {
        let mut clients = self.clients.lock();
        if clients.len() >= MAX_CACHED_CLIENTS {
            clients.retain(|_, client| Arc::strong_count(client) > 1);
        }
        let new_client = || -> Arc<dyn Outbound> {
            ClusterOutbound::external_only(self.dialer.clone(), self.tasks.clone())
        };
        clients.entry(organization).or_insert_with(new_client).clone()
    }

    /// Blocks connections to a machine of the fleet, even if its address is public.
    pub(crate) fn refuse(&self, address: IpAddr) {
        self.dialer.refuse(address);
    }
}
