//! Reads, creates, changes and deletes the links of one cluster.
//!
//! Not here: waiting for the edges, which the REST layer does.

use base_ids::LinkId;
use fleet_model::link::{CreateLink, Link, UpdateLink, share_principal};
use fleet_model::{Cluster, Organization};
use futures::future::BoxFuture;
use manager_core::CoreState;
use manager_core::problem::{ApiError, concurrent_modification};
use manager_db::{DbError, LinkRow, NewLink};
use manager_identity::auth::Caller;
use manager_identity::cluster_access::admit_lasting_access;

use crate::NOT_FOUND;
use crate::policy::{self, PublicLinkRules};
use crate::rights::LinkRights;
use crate::sharing::NewShares;

/// A caller's access to the links of one cluster.
pub struct ClusterLinkAccess<'a> {
    pub(crate) state: &'a CoreState,
    pub(crate) caller: &'a Caller,
    pub(crate) organization: &'a Organization,
    pub(crate) cluster: &'a Cluster,
    pub(crate) rights: LinkRights,
    /// Set if the cluster can have no public links.
    public_refusal: Option<&'static str>,
}

impl<'a> ClusterLinkAccess<'a> {
    /// Reads the caller's rights, and the rules about public links.
    pub fn load(
        state: &'a CoreState,
        caller: &'a Caller,
        organization: &'a Organization,
        cluster: &'a Cluster,
    ) -> BoxFuture<'a, Result<ClusterLinkAccess<'a>, ApiError>> {
        Box::pin(async move {
            let rights = LinkRights::load(state, caller, organization, cluster).await?;
            let public_refusal = PublicLinkRules::load(state, organization.id).await?.refusal_in(cluster);
            Ok(ClusterLinkAccess { state, caller, organization, cluster, rights, public_refusal })
        })
    }

    /// Returns the links in the namespaces that the caller may view, sorted by name.
    pub async fn list(&self) -> Result<Vec<Link>, ApiError> {
        let rows = self.state.db.cluster_links(self.cluster.id).await?;
        Ok(rows.into_iter().filter(|row| self.rights.may_view(row)).map(|row| self.to_link(row)).collect())
    }

    /// Returns the link `name`, if the caller may view its namespace.
    pub async fn find(&self, name: &str) -> Result<LinkRow, ApiError> {
        self.stored(name).await?.filter(|row| self.rights.may_view(row)).ok_or(NOT_FOUND)
    }

    pub(crate) async fn stored(&self, name: &str) -> Result<Option<LinkRow>, DbError> {
        let rows = self.state.db.cluster_links(self.cluster.id).await?;
        Ok(rows.into_iter().find(|row| row.name.as_str() == name))
    }

    pub(crate) fn may_open(&self, link: &LinkRow) -> bool {
        self.rights.may_open(link, link.is_public && self.public_refusal.is_none())
    }

    /// Returns a stored link as the REST API shows it.
    pub fn to_link(&self, row: LinkRow) -> Link {
        Link {
            id: row.id,
            name: row.name,
            cluster: row.cluster.to_string(),
            url: policy::url(self.state, &row.label),
            target: row.target,
            host_header: row.host_header,
            public: row.is_public,
            public_refusal: self.public_refusal.filter(|_| row.is_public).map(str::to_owned),
            shared_with: row.shared_with,
            disabled_reason: row.disabled_reason,
            created_by: row.created_by,
            created_at: row.created_at,
            invitations: Vec::new(),
        }
    }

    /// Creates a link, and invites the guests with whom it is shared. If the link `id` exists, the request is a retry.
    /// The Service need not exist yet.
    ///
    /// # Errors
    /// `Unusable`, `Forbidden`, or `Conflict` if the name is taken, a quota is used up, or a rule forbids the link.
    pub fn create(&self, id: LinkId, request: CreateLink) -> BoxFuture<'_, Result<Link, ApiError>> {
        Box::pin(async move {
            let request = normalize(request)?;
            self.rights.require_edit(&request.target.namespace)?;
            policy::require_origin(self.state)?;

            let name_taken = || ApiError::name_taken(format!("the link {} already exists", request.name));
            match self.stored(request.name.as_str()).await? {
                Some(row) if row.id == id => return Ok(self.to_link(row)),
                Some(_) => return Err(name_taken()),
                None => {}
            }

            if request.public {
                self.admit_publishing()?;
            }
            if request.public || !request.shared_with.is_empty() {
                self.admit_outsiders().await?;
            }

            let new_link = NewLink {
                id,
                organization: self.organization.id,
                cluster: self.cluster.id,
                request: &request,
                created_by: &self.caller.name(),
                created_at: self.state.now(),
            };
            let store = async {
                match self.state.db.create_link(&new_link).await {
                    Ok(true) => Ok(()),
                    Ok(false) => Err(ApiError::Conflict("the cluster is being deleted".to_owned())),
                    Err(DbError::Constraint) => Err(name_taken()),
                    Err(error) => Err(ApiError::from(error)),
                }
            };
            let shares = NewShares::admit(self, &request.name, &request.shared_with).await?;
            self.store_with(shares, id, Box::pin(store)).await
        })
    }

    /// Applies a patch, and invites the new guests.
    ///
    /// # Errors
    /// As for [`ClusterLinkAccess::create`], or `ConcurrentModification`.
    pub fn update<'b>(&'b self, name: &'b str, patch: UpdateLink) -> BoxFuture<'b, Result<Link, ApiError>> {
        Box::pin(async move {
            let before = self.find(name).await?;
            let after = patched(&before, patch)?;
            self.rights.require_edit(&before.target.namespace)?;
            self.rights.require_edit(&after.target.namespace)?;
            if after == before {
                return Ok(self.to_link(before));
            }

            // Behind an ingress controller, the host header chooses the application.
            let is_retargeted = after.target != before.target || after.host_header != before.host_header;
            let is_published = after.is_public && !before.is_public;
            if is_published {
                self.admit_publishing()?;
            } else if after.is_public && is_retargeted {
                self.rights.require_admin()?;
            }

            let mut added = after.shared_with.clone();
            added.retain(|principal| !before.shared_with.contains(principal));
            let has_outsiders = after.is_public || !after.shared_with.is_empty();
            if is_published || !added.is_empty() || (is_retargeted && has_outsiders) {
                self.admit_outsiders().await?;
            }

            let store = async {
                match self.state.db.update_link(&before, &after, self.state.now()).await {
                    Ok(true) => Ok(()),
                    Ok(false) => Err(concurrent_modification()),
                    Err(error) => Err(ApiError::from(error)),
                }
            };
            let shares = NewShares::admit(self, &before.name, &added).await?;
            self.store_with(shares, before.id, Box::pin(store)).await
        })
    }

    /// Deletes a link. Its guests stay members.
    pub async fn delete(&self, name: &str) -> Result<(), ApiError> {
        let link = self.find(name).await?;
        self.rights.require_edit(&link.target.namespace)?;
        if !self.state.db.delete_link(&link).await? {
            return Err(concurrent_modification());
        }
        announce(self.state);
        Ok(())
    }

    fn admit_publishing(&self) -> Result<(), ApiError> {
        self.rights.require_admin()?;
        self.public_refusal.map_or(Ok(()), |reason| Err(ApiError::Conflict(reason.to_owned())))
    }

    /// A public or shared link would outlast an operator's grant.
    async fn admit_outsiders(&self) -> Result<(), ApiError> {
        admit_lasting_access(self.state, self.caller, self.organization, Some(self.cluster.id))
            .await
            .map(drop)
    }

    /// Invites the new guests and then runs `store`, which writes the link `id`. A failure withdraws the invitations.
    async fn store_with(
        &self,
        mut shares: NewShares<'_>,
        id: LinkId,
        store: BoxFuture<'_, Result<(), ApiError>>,
    ) -> Result<Link, ApiError> {
        let stored = match shares.invite().await {
            Ok(()) => store.await,
            failure => failure,
        };
        if let Err(error) = stored {
            shares.withdraw().await?;
            return Err(error);
        }
        announce(self.state);

        let link = self.to_link(self.state.db.link_by_id(id).await?.ok_or(NOT_FOUND)?);
        let invitations = shares.finish(&link.url).await;
        Ok(Link { invitations, ..link })
    }
}

/// Has a stored change sent to the cells and the edges now.
pub(crate) fn announce(state: &CoreState) {
    state.wake_driver.notify_one();
    state.changes.notify();
}

/// Validates a request, and brings its shares into their stored form.
fn normalize(mut request: CreateLink) -> Result<CreateLink, ApiError> {
    let problems = request.validate();
    if !problems.is_empty() {
        return Err(ApiError::Unusable(problems));
    }

    request.shared_with =
        request.shared_with.iter().map(String::as_str).filter_map(share_principal).collect();
    request.shared_with.sort();
    request.shared_with.dedup();
    Ok(request)
}

fn patched(before: &LinkRow, patch: UpdateLink) -> Result<LinkRow, ApiError> {
    let UpdateLink { target, host_header, public, shared_with } = patch;
    let desired = normalize(CreateLink {
        name: before.name.clone(),
        target: target.unwrap_or_else(|| before.target.clone()),
        host_header: host_header.unwrap_or_else(|| before.host_header.clone()),
        public: public.unwrap_or(before.is_public),
        shared_with: shared_with.unwrap_or_else(|| before.shared_with.clone()),
    })?;
    Ok(LinkRow {
        target: desired.target,
        host_header: desired.host_header,
        is_public: desired.public,
        shared_with: desired.shared_with,
        ..before.clone()
    })
}
