//! Endpoints with which the operator's staff find a customer.

use base_ids::Slug;
use fleet_model::Cluster;
use fleet_model::search::{OrganizationSummary, SearchResults};

use crate::{ManagerClient, Result, with_query};

impl ManagerClient {
    /// Finds organizations, users, clusters and cells by their ID, or by a part of their name or email address.
    pub async fn search_fleet(&self, text: &str) -> Result<SearchResults> {
        self.get(&with_query("/api/v1/fleet/search", &[("query", Some(text.to_owned()))])).await
    }

    pub async fn fleet_organizations(&self) -> Result<Vec<OrganizationSummary>> {
        self.all_pages("/api/v1/fleet/organizations").await
    }

    /// Lists the clusters of all organizations, or those with a replica on `cell`.
    pub async fn fleet_clusters(&self, cell: Option<&Slug>) -> Result<Vec<Cluster>> {
        self.all_pages(&with_query("/api/v1/fleet/clusters", &[("cell", cell.map(Slug::to_string))])).await
    }
}
