//! Derives from the stored rows what edges may serve for a cluster, and to whom.
//!
//! A session has no rights of its own. Each call authenticates its credential again, and applies the present roles,
//! access entries and shares. So nothing that takes a right away has to know about sessions.

use std::collections::HashMap;
use std::collections::hash_map::Entry;

use base_clock::Timestamp;
use base_ids::{ClusterId, LinkId, LinkSessionId, OrgId, Slug};
use fleet_model::link::LinkTarget;
use fleet_model::{Cluster, Organization};
use futures::future::BoxFuture;
use manager_core::CoreState;
use manager_core::problem::ApiError;
use manager_db::{ClusterRow, LinkRow, LinkSessionKind, LinkSessionRow};
use manager_identity::auth;

use crate::policy::{self, PublicLinkRules};
use crate::rights::LinkRights;
use crate::sessions;

/// The links of a cluster, and the sessions that may open them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterRoutes {
    pub organization: OrgId,
    /// Sorted by name.
    pub links: Vec<LinkRoute>,
    /// Sorted by ID. Each may open at least one link.
    pub sessions: Vec<SessionRoute>,
}

/// A link as it is in effect.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LinkRoute {
    pub id: LinkId,
    pub name: Slug,
    pub label: String,
    pub target: LinkTarget,
    pub host_header: Option<String>,
    pub public: bool,
    /// True if the operator has turned the link off, or has suspended its organization.
    pub off: bool,
}

/// A session with its present rights.
#[derive(Clone, PartialEq, Eq)]
pub struct SessionRoute {
    pub id: LinkSessionId,
    pub key: Vec<u8>,
    /// The name that applications get.
    pub user: String,
    pub link_ids: Vec<LinkId>,
    /// True if the user may learn why a link does not serve.
    pub may_diagnose: bool,
    /// It is no later than the end of the session's credential, and of an operator's grant.
    pub expires_at: Timestamp,
}

/// Omits the key.
impl std::fmt::Debug for SessionRoute {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SessionRoute").field("id", &self.id).field("user", &self.user).finish_non_exhaustive()
    }
}

/// The present rights of the holder of a credential.
struct SessionHolder {
    user: String,
    link_ids: Vec<LinkId>,
    may_diagnose: bool,
    ends_at: Timestamp,
}

/// Returns the clusters of one organization, or of all, for which [`cluster_routes`] returns something.
pub async fn clusters_with_links(
    state: &CoreState,
    organization: Option<OrgId>,
) -> Result<Vec<ClusterId>, ApiError> {
    if policy::origin(state).is_err() {
        return Ok(Vec::new());
    }
    Ok(state.db.clusters_with_links(organization).await?)
}

/// Returns a cluster's routes, or `None` if it has no links or is deleted, or if the fleet has no origin for links.
pub fn cluster_routes(
    state: &CoreState,
    id: ClusterId,
) -> BoxFuture<'_, Result<Option<ClusterRoutes>, ApiError>> {
    Box::pin(async move {
        if policy::origin(state).is_err() {
            return Ok(None);
        }
        let mut links = state.db.cluster_links(id).await?;
        if links.is_empty() {
            return Ok(None);
        }
        let Some(row) = state.db.cluster_row(id).await? else { return Ok(None) };

        // From here on, `is_public` is the effective value.
        if links.iter().any(|link| link.is_public)
            && PublicLinkRules::load(state, row.organization_id).await?.refusal_in(&row.cluster).is_some()
        {
            links.iter_mut().for_each(|link| link.is_public = false);
        }

        let sessions = session_routes(state, &row, &links).await?;
        let links = links.into_iter().map(|link| to_route(link, &row.cluster)).collect();
        Ok(Some(ClusterRoutes { organization: row.organization_id, links, sessions }))
    })
}

fn to_route(link: LinkRow, cluster: &Cluster) -> LinkRoute {
    LinkRoute {
        off: link.disabled_reason.is_some() || cluster.suspended,
        id: link.id,
        name: link.name,
        label: link.label,
        target: link.target,
        host_header: link.host_header,
        public: link.is_public,
    }
}

async fn session_routes(
    state: &CoreState,
    row: &ClusterRow,
    links: &[LinkRow],
) -> Result<Vec<SessionRoute>, ApiError> {
    let mut routes = Vec::new();
    let stored = state.db.link_sessions(row.cluster.id, state.now()).await?;
    if stored.is_empty() {
        return Ok(routes);
    }
    let Some(organization) = state.db.organization(&row.cluster.organization).await? else {
        return Ok(routes);
    };

    // A pipeline has many tokens from one credential.
    let mut holders = HashMap::new();
    for session in stored {
        let holder = match holders.entry((session.credential.clone(), session.client_address.clone())) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => new.insert(find_holder(state, &session, &organization, row, links).await?),
        };
        let Some(holder) = holder.as_ref() else { continue };

        let mut link_ids = holder.link_ids.clone();
        link_ids.retain(|link| session.kind == LinkSessionKind::Browser || *link == session.link_id);
        let Some(key) = sessions::key_of(state, &session).filter(|_| !link_ids.is_empty()) else { continue };
        routes.push(SessionRoute {
            id: session.id,
            key,
            user: holder.user.clone(),
            link_ids,
            may_diagnose: holder.may_diagnose,
            expires_at: session.expires_at.min(holder.ends_at),
        });
    }
    Ok(routes)
}

/// Returns `None` if the session's credential has ended.
async fn find_holder(
    state: &CoreState,
    session: &LinkSessionRow,
    organization: &Organization,
    row: &ClusterRow,
    links: &[LinkRow],
) -> Result<Option<SessionHolder>, ApiError> {
    let Some(mut caller) = auth::find_by_key(state, &session.credential).await? else { return Ok(None) };
    caller.address = session.client_address.as_deref().and_then(|address| address.parse().ok());

    let entries = &row.directives.access_entries;
    let rights = LinkRights::with_entries(state, &caller, organization, &row.cluster, entries).await?;
    Ok(Some(SessionHolder {
        user: caller.name(),
        link_ids: links
            .iter()
            .filter(|link| rights.may_open(link, link.is_public))
            .map(|link| link.id)
            .collect(),
        may_diagnose: rights.sees_cluster(),
        ends_at: rights.ends_at(&caller),
    }))
}
