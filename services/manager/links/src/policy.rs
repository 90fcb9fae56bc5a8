//! The conditions under which a fleet has links, and under which a link may be public.

use base_ids::OrgId;
use fleet_model::gates::Gate;
use fleet_model::link::LinkOrigin;
use fleet_model::{Cluster, HostPort};
use manager_core::CoreState;
use manager_core::config::{ManagerConfig, host_of};
use manager_core::error::ManagerError;
use manager_core::problem::ApiError;
use manager_db::DbError;

/// Returns the origin of the fleet's links, or the reason why it has none.
pub fn origin(state: &CoreState) -> Result<LinkOrigin, &'static str> {
    let settings = state.settings();
    settings.link_origin().cloned().ok_or(match settings.allows(Gate::Links) {
        true => "this fleet offers no links; its operator must first configure a domain for them",
        false => "links are not available until the operator has finalized the fleet's upgrade",
    })
}

/// Like [`origin`], but fails with `Conflict`.
pub(crate) fn require_origin(state: &CoreState) -> Result<LinkOrigin, ApiError> {
    origin(state).map_err(|reason| ApiError::Conflict(reason.to_owned()))
}

/// Returns the URL of the link with this label. It is empty if the operator has removed the origin.
pub(crate) fn url(state: &CoreState, label: &str) -> String {
    state.settings().link_origin().map(|origin| origin.url(label)).unwrap_or_default()
}

/// The rules of one organization about public links. A prohibition makes the stored links private. It also applies
/// at every use, because a concurrent request can publish a link.
#[derive(Debug, Clone, Copy)]
pub struct PublicLinkRules {
    /// Set if the organization or its plan forbids public links in all clusters. It says which.
    pub refusal: Option<&'static str>,
}

impl PublicLinkRules {
    pub async fn load(state: &CoreState, organization: OrgId) -> Result<PublicLinkRules, DbError> {
        let limits = state.db.plan_limits(&state.db.subscription(organization).await?).await?;
        let refusal = if !limits.allows_public_links() {
            Some("the organization's plan allows no public links")
        } else if state.db.security_policy(organization).await?.forbid_public_links {
            Some("the organization's security policy forbids public links")
        } else {
            None
        };
        Ok(PublicLinkRules { refusal })
    }

    /// Returns the reason why the cluster can have no public links, or `None` if it can.
    pub fn refusal_in(self, cluster: &Cluster) -> Option<&'static str> {
        const CONFINED: &str = "the cluster is confined by its setting confinement.internal_load_balancers, which also \
                                forbids public links";
        self.refusal.or(cluster.spec.settings.confinement.internal_load_balancers.then_some(CONFINED))
    }
}

/// Refuses an origin whose site the console or the clusters' domain shares. Browsers let the pages of one site set each
/// other's cookies, and send `SameSite` cookies with their requests.
pub fn check_site(config: &ManagerConfig) -> Result<(), ManagerError> {
    let Some(origin) = &config.clusters.link_origin else { return Ok(()) };
    let console = config.url.as_deref().and_then(host_of);
    let clusters = config.clusters.endpoint.as_ref().map(HostPort::host).map(str::to_owned);

    match console.into_iter().chain(clusters).find(|host| shares_site(origin, host)) {
        Some(host) => Err(ManagerError::SharedLinkSite { domain: origin.domain().to_owned(), host }),
        None => Ok(()),
    }
}

fn shares_site(origin: &LinkOrigin, host: &str) -> bool {
    let host = host.trim_end_matches('.');
    let link = format!("link.{}", origin.domain());
    // Below a public suffix, each host is a site of its own. The links' wildcard still covers it.
    let is_within = format!(".{host}").ends_with(&format!(".{}", origin.domain()));
    is_within || psl::domain_str(host) == psl::domain_str(&link)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_need_a_site_of_their_own() {
        for (origin, host, expected) in [
            ("https://apps.example.net", "console.example.com", false),
            ("https://apps.example.net", "console.example.net", true),
            ("https://apps.example.net", "example.net.", true),
            ("https://apps.example.net", "192.0.2.1", false),
            ("https://apps.example.co.uk", "console.other.co.uk", false),
            ("https://apps.example.co.uk", "console.example.co.uk", true),
            ("https://github.io", "console.github.io", true),
            ("http://links.localhost", "localhost", false),
            ("http://links.localhost", "console.localhost", false),
            ("http://links.localhost", "console.links.localhost", true),
        ] {
            assert_eq!(shares_site(&origin.parse().unwrap(), host), expected, "{origin} {host}");
        }
    }
}
