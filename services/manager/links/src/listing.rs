//! Lists links across clusters: those that a caller may open, and all of them for the operator, who can turn one off.

use std::collections::HashMap;

use base_ids::{ClusterId, OrgId};
use fleet_model::backup::{RestorePreview, RestoreWarning};
use fleet_model::link::{HostedLink, LinkSummary, OrganizationLink, PreviewLink};
use fleet_model::{Cluster, Organization, Role};
use futures::future::BoxFuture;
use manager_core::CoreState;
use manager_core::problem::ApiError;
use manager_db::{DbError, HostedLinkRow, InvitationRow, LinkRow};
use manager_identity::auth::Caller;

use crate::policy::{self, PublicLinkRules};
use crate::rights::LinkRights;
use crate::{NOT_FOUND, links};

/// As many as [`RestoreWarning::objects`] may have.
const MAX_NAMED_LINKS: usize = 20;

/// Sets [`Cluster::links`] in some of an organization's clusters.
pub fn add_links<'a>(
    state: &'a CoreState,
    caller: &'a Caller,
    organization: &'a Organization,
    clusters: &'a mut [Cluster],
) -> BoxFuture<'a, Result<(), ApiError>> {
    Box::pin(async move {
        let mut by_cluster = openable(state, caller, organization, clusters).await?;
        for cluster in clusters {
            let links = by_cluster.remove(&cluster.id).unwrap_or_default();
            cluster.links =
                links.into_iter().map(|link| LinkSummary { name: link.name, url: link.url }).collect();
        }
        Ok(())
    })
}

/// Returns the links of an organization that the caller may open, in no order.
pub fn of_organization<'a>(
    state: &'a CoreState,
    caller: &'a Caller,
    organization: &'a Organization,
) -> BoxFuture<'a, Result<Vec<OrganizationLink>, ApiError>> {
    Box::pin(async move {
        let clusters = state.db.clusters(organization.id, caller.only_cluster, "", i64::MAX).await?;
        Ok(openable(state, caller, organization, &clusters).await?.into_values().flatten().collect())
    })
}

/// Returns the links that the caller may open in each of `clusters`, sorted by name. It needs no query in a fleet
/// without links, and one for clusters without any.
async fn openable(
    state: &CoreState,
    caller: &Caller,
    organization: &Organization,
    clusters: &[Cluster],
) -> Result<HashMap<ClusterId, Vec<OrganizationLink>>, ApiError> {
    let mut openable = HashMap::new();
    let Ok(origin) = policy::origin(state) else { return Ok(openable) };

    let only = if let [cluster] = clusters { Some(cluster.id) } else { None };
    let rows = match only {
        Some(id) => state.db.cluster_links(id).await?,
        None => state.db.organization_links(organization.id).await?,
    };
    if rows.is_empty() {
        return Ok(openable);
    }

    let mut stored: HashMap<ClusterId, Vec<LinkRow>> = HashMap::new();
    for row in rows {
        stored.entry(row.cluster_id).or_default().push(row);
    }
    let rules = PublicLinkRules::load(state, organization.id).await?;
    let directives = state.db.cluster_directives(organization.id, only).await?;
    let entries: HashMap<_, _> =
        directives.into_iter().map(|row| (row.id, row.directives.access_entries)).collect();

    for cluster in clusters {
        let Some((mut rows, entries)) = stored.remove(&cluster.id).zip(entries.get(&cluster.id)) else {
            continue;
        };
        let rights = LinkRights::with_entries(state, caller, organization, cluster, entries).await?;
        let allows_public = rules.refusal_in(cluster).is_none();

        rows.retain(|row| rights.may_open(row, row.is_public && allows_public));
        rows.sort_by(|left, right| left.name.cmp(&right.name));
        let to_link = |row: LinkRow| OrganizationLink {
            url: origin.url(&row.label),
            public: row.is_public && allows_public,
            disabled: row.disabled_reason.is_some() || cluster.suspended,
            cluster: row.cluster.to_string(),
            name: row.name,
        };
        openable.insert(cluster.id, rows.into_iter().map(to_link).collect());
    }
    Ok(openable)
}

/// Adds the links that a fork of `source` would get to its preview, and a warning about those that exceed the plan.
pub async fn add_to_fork_preview(
    state: &CoreState,
    organization: OrgId,
    source: ClusterId,
    preview: &mut RestorePreview,
) -> Result<(), DbError> {
    let mut links = state.db.cluster_links(source).await?;
    if links.is_empty() {
        return Ok(());
    }

    let limits = state.db.plan_limits(&state.db.subscription(organization).await?).await?;
    let free = limits.free_links(state.db.organization_usage(organization).await?);
    let omitted = links.split_off(free.min(links.len()));
    if !omitted.is_empty() {
        preview.warnings.push(RestoreWarning {
            category: "addresses".to_owned(),
            reason: "LinksOverLimit".to_owned(),
            message:
                "The fork does not get these links, because they would exceed the plan's limit max_links."
                    .to_owned(),
            count: omitted.len() as u64,
            objects: omitted
                .iter()
                .take(MAX_NAMED_LINKS)
                .map(|link| format!("links {}", link.name))
                .collect(),
        });
    }

    let to_preview =
        |row: LinkRow| PreviewLink { name: row.name, target: row.target, guests: row.shared_with };
    preview.links = links.into_iter().map(to_preview).collect();
    Ok(())
}

/// Returns the address to which a guest goes after accepting their invitation, if a link is shared with them.
pub async fn url_for_invitation(
    state: &CoreState,
    invitation: &InvitationRow,
) -> Result<Option<String>, DbError> {
    let Some(origin) = policy::origin(state).ok().filter(|_| invitation.role == Role::Guest) else {
        return Ok(None);
    };
    let link = state.db.last_shared_link(&invitation.organization, invitation.user.email.as_str()).await?;
    Ok(link.map(|link| origin.url(&link.label)))
}

/// Returns the link with this host name, which may also be given as a URL.
pub async fn find_by_host(state: &CoreState, host: &str) -> Result<Option<HostedLinkRow>, DbError> {
    let host = host.trim();
    let authority = host.split_once("://").map_or(host, |(_, rest)| rest).split(['/', '?', '#']).next();
    let label = policy::origin(state).ok().and_then(|origin| origin.label_of(authority?));
    match label {
        Some(label) => state.db.hosted_link_by_label(&label).await,
        None => Ok(None),
    }
}

/// Returns a link as the operator sees it. Its target and its guests are the tenant's own matter.
pub async fn to_hosted(state: &CoreState, row: HostedLinkRow) -> Result<HostedLink, DbError> {
    let mut public = false;
    if row.is_public
        && let Some(stored) = state.db.cluster_row(row.cluster_id).await?
    {
        public =
            PublicLinkRules::load(state, row.organization_id).await?.refusal_in(&stored.cluster).is_none();
    }
    Ok(HostedLink {
        id: row.id,
        organization: row.organization.to_string(),
        cluster: row.cluster.to_string(),
        name: row.name,
        url: policy::url(state, &row.label),
        public,
        disabled_reason: row.disabled_reason,
        created_by: row.created_by,
        created_at: row.created_at,
    })
}

/// Turns the link `id` off for `reason`, or on again without one. Returns the changed link.
pub async fn set_disabled(
    state: &CoreState,
    id: &str,
    reason: Option<&str>,
) -> Result<HostedLinkRow, ApiError> {
    let link = state.db.hosted_link_by_id(id.parse().map_err(|_| NOT_FOUND)?).await?.ok_or(NOT_FOUND)?;
    state.db.set_link_disabled(&link, reason).await?;
    links::announce(state);
    Ok(HostedLinkRow { disabled_reason: reason.map(str::to_owned), ..link })
}
