//! Decides what a caller may do with a cluster's links.
//!
//! With `edit` in a Service's namespace, a caller creates, changes and opens its links. That reaches the cluster's
//! pods, so it also needs an allowed source, and for an operator a grant. A share lets its person open one link from
//! anywhere, and gives nothing else.

use base_clock::Timestamp;
use fleet_model::access::{AccessEntries, AccessPolicy};
use fleet_model::{Cluster, Organization};
use manager_core::CoreState;
use manager_core::problem::ApiError;
use manager_db::LinkRow;
use manager_identity::auth::Caller;
use manager_identity::cluster_access::{self, AccessScope};

/// The rights of one caller in one cluster. The default has none.
#[derive(Debug, Default)]
pub struct LinkRights {
    /// The name that shares must have. `None` for staff, who are no members.
    principal: Option<String>,
    viewable: AccessScope,
    editable: AccessScope,
    is_admin: bool,
    /// The reason why the caller's `edit` does not apply now.
    obstacle: Option<ApiError>,
    /// The end of an operator's grant.
    grant_expires_at: Option<Timestamp>,
}

impl LinkRights {
    /// Reads the cluster's access entries, and returns the caller's rights.
    pub async fn load(
        state: &CoreState,
        caller: &Caller,
        organization: &Organization,
        cluster: &Cluster,
    ) -> Result<LinkRights, ApiError> {
        let entries = cluster_access::entries(state, cluster.id).await?;
        LinkRights::with_entries(state, caller, organization, cluster, &entries).await
    }

    pub(crate) async fn with_entries(
        state: &CoreState,
        caller: &Caller,
        organization: &Organization,
        cluster: &Cluster,
        entries: &AccessEntries,
    ) -> Result<LinkRights, ApiError> {
        let is_in_scope = caller.only_cluster.is_none_or(|only| only == cluster.id);
        let Some(role) = caller.role_in(&organization.name).filter(|_| is_in_scope) else {
            return Ok(LinkRights::default());
        };
        let mut rights = LinkRights {
            principal: (!caller.is_staff()).then(|| caller.name().to_ascii_lowercase()),
            viewable: cluster_access::scope_with(entries, caller, role, AccessPolicy::View),
            ..LinkRights::default()
        };

        let editable = cluster_access::scope_with(entries, caller, role, AccessPolicy::Edit);
        if editable.is_empty() {
            return Ok(rights);
        }

        let grant = cluster_access::require_grant(state, caller, organization, cluster.id).await;
        match cluster_access::require_allowed_source(caller, cluster).and(grant) {
            Ok(grant_expires_at) => {
                rights.editable = editable;
                rights.is_admin = cluster_access::is_cluster_admin(entries, caller, role);
                rights.grant_expires_at = grant_expires_at;
            }
            Err(refusal @ (ApiError::Forbidden(_) | ApiError::SourceNotAllowed(_))) => {
                rights.obstacle = Some(refusal);
            }
            Err(failure) => return Err(failure),
        }
        Ok(rights)
    }

    /// Returns true if the caller may see any part of the cluster, and may therefore learn why a link does not serve.
    pub fn sees_cluster(&self) -> bool {
        !self.viewable.is_empty()
    }

    /// Returns true if the caller may read the link's target and shares.
    pub fn may_view(&self, link: &LinkRow) -> bool {
        self.viewable.contains(&link.target.namespace)
    }

    /// Returns true if the caller may open the link under their own name. `is_public` is its effective value. A public
    /// link counts only for those who see its cluster, so that guests do not learn of other clusters.
    pub fn may_open(&self, link: &LinkRow, is_public: bool) -> bool {
        self.editable.contains(&link.target.namespace)
            || self.principal.as_ref().is_some_and(|principal| link.shared_with.contains(principal))
            || (is_public && self.sees_cluster())
    }

    /// Returns the error for a caller who may not open a link.
    pub(crate) fn into_refusal(self) -> ApiError {
        self.obstacle.unwrap_or(ApiError::Forbidden(
            "opening this link requires edit rights in its Service's namespace; ask someone who has them to share the \
             link with you",
        ))
    }

    pub(crate) fn require_edit(&self, namespace: &str) -> Result<(), ApiError> {
        if self.editable.contains(namespace) {
            return Ok(());
        }
        Err(ApiError::Forbidden("this action requires edit rights in the Service's namespace"))
    }

    pub(crate) fn require_admin(&self) -> Result<(), ApiError> {
        if self.is_admin {
            return Ok(());
        }
        Err(ApiError::Forbidden(
            "only an admin of the whole cluster can make a link public, or change where a public link leads",
        ))
    }

    /// Returns the time until which the caller's credential and grant last.
    pub(crate) fn ends_at(&self, caller: &Caller) -> Timestamp {
        caller.ends_at().min(self.grant_expires_at.unwrap_or(Timestamp::MAX))
    }
}
