//! Endpoints for links.

use std::collections::BTreeSet;

use base_ids::{LinkId, Slug};
use fleet_model::ClusterRef;
use fleet_model::link::{
    CreateLink, CreateLinkToken, DisableLink, HostedLink, Link, LinkStatus, LinkToken, OrganizationLink,
    UpdateLink,
};
use reqwest::Method;
use reqwest::header::{ETAG, IF_MATCH};

use crate::{ManagerClient, Result, cluster_path, with_query};

/// One of the concurrent changes wins each attempt, so this many people can change a link's shares at once.
const MAX_SHARE_ATTEMPTS: u32 = 10;

impl ManagerClient {
    pub async fn links(&self, org: &Slug, cluster: impl Into<ClusterRef>) -> Result<Vec<Link>> {
        self.all_pages(&format!("{}/links", cluster_path(org, cluster))).await
    }
    /// Lists the links that the caller may open. A guest sees nothing else of them.
    pub async fn organization_links(&self, org: &Slug) -> Result<Vec<OrganizationLink>> {
        self.all_pages(&format!("/api/v1/organizations/{org}/links")).await
    }
    pub async fn link(&self, org: &Slug, cluster: impl Into<ClusterRef>, name: &Slug) -> Result<Link> {
        self.get(&link_path(org, cluster, name)).await
    }
    /// Says whether a link can serve now. It wakes a hibernated cluster.
    pub async fn link_status(
        &self,
        org: &Slug,
        cluster: impl Into<ClusterRef>,
        name: &Slug,
    ) -> Result<LinkStatus> {
        self.get(&format!("{}/status", link_path(org, cluster, name))).await
    }
    pub async fn create_link(
        &self,
        org: &Slug,
        cluster: impl Into<ClusterRef>,
        request: &CreateLink,
    ) -> Result<Link> {
        self.post(&format!("{}/links", cluster_path(org, cluster)), Some(request)).await
    }
    pub async fn update_link(
        &self,
        org: &Slug,
        cluster: impl Into<ClusterRef>,
        name: &Slug,
        patch: &UpdateLink,
    ) -> Result<Link> {
        self.patch(&link_path(org, cluster, name), patch).await
    }
    pub async fn delete_link(&self, org: &Slug, cluster: impl Into<ClusterRef>, name: &Slug) -> Result<()> {
        self.delete(&link_path(org, cluster, name)).await
    }
    pub async fn create_link_token(
        &self,
        org: &Slug,
        cluster: impl Into<ClusterRef>,
        name: &Slug,
        request: &CreateLinkToken,
    ) -> Result<LinkToken> {
        self.post(&format!("{}/tokens", link_path(org, cluster, name)), Some(request)).await
    }

    /// Adds people to a link's shares, and removes others. They have the form of
    /// [`share_principal`](fleet_model::link::share_principal).
    ///
    /// The API replaces the whole list, so the change is conditional. Otherwise it could bring back someone whom a
    /// concurrent request has removed.
    pub async fn change_link_shares(
        &self,
        org: &Slug,
        cluster: impl Into<ClusterRef>,
        name: &Slug,
        added: &[String],
        removed: &[String],
    ) -> Result<Link> {
        let path = link_path(org, cluster, name);
        let mut attempts = 1;
        loop {
            match self.try_change_link_shares(&path, added, removed).await {
                Err(error) if error.status() == Some(412) && attempts < MAX_SHARE_ATTEMPTS => attempts += 1,
                outcome => return outcome,
            }
        }
    }

    async fn try_change_link_shares(&self, path: &str, added: &[String], removed: &[String]) -> Result<Link> {
        let response = self.request(Method::GET, path, None::<&()>).await?;
        let tag = response.headers().get(ETAG).cloned();
        let tag = tag.ok_or_else(|| self.invalid_response("the link has no ETag".into()))?;
        let link: Link = self.json(response).await?;

        let mut people: BTreeSet<String> = link.shared_with.into_iter().collect();
        people.extend(added.iter().cloned());
        people.retain(|person| !removed.contains(person));
        let patch = UpdateLink { shared_with: Some(people.into_iter().collect()), ..UpdateLink::default() };

        let request = self.http.patch(format!("{}{path}", self.server)).header(IF_MATCH, tag).json(&patch);
        let bytes = self.confirmed_body(path, self.execute(Method::PATCH, path.to_owned(), request)).await?;
        serde_json::from_slice(&bytes).map_err(|cause| self.invalid_response(cause.into()))
    }

    /// Lists the links of all organizations, or the one with the host name or URL `host`. Staff only.
    pub async fn fleet_links(&self, host: Option<&str>) -> Result<Vec<HostedLink>> {
        self.all_pages(&with_query("/api/v1/fleet/links", &[("host", host.map(str::to_owned))])).await
    }
    pub async fn disable_link(&self, id: LinkId, request: &DisableLink) -> Result<HostedLink> {
        self.send(Method::PUT, &format!("/api/v1/fleet/links/{id}/disabled"), Some(request)).await
    }
    pub async fn enable_link(&self, id: LinkId) -> Result<()> {
        self.delete(&format!("/api/v1/fleet/links/{id}/disabled")).await
    }
}

fn link_path(org: &Slug, cluster: impl Into<ClusterRef>, name: &Slug) -> String {
    format!("{}/links/{name}", cluster_path(org, cluster))
}
