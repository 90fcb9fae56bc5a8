//! Types with which the operator's staff find a customer: search results, and the list of all organizations.

use base_ids::Slug;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::Organization;
use crate::plan::Subscription;

/// The kind of resource that a search has found.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum SearchResultKind {
    Organization,
    Cluster,
    User,
    Cell,
    /// A value from a newer version.
    #[serde(other)]
    Unknown,
}

impl SearchResultKind {
    pub fn as_str(self) -> &'static str {
        match self {
            SearchResultKind::Organization => "organization",
            SearchResultKind::Cluster => "cluster",
            SearchResultKind::User => "user",
            SearchResultKind::Cell => "cell",
            SearchResultKind::Unknown => "unknown",
        }
    }
}

/// One resource that a search has found. A user has one result for each of their organizations.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SearchResult {
    pub kind: SearchResultKind,
    pub id: String,
    /// The resource's name, or the user's email address.
    pub name: String,
    /// Null for a cell, and for a user who is in no organization.
    #[schema(value_type = Option<String>)]
    pub organization: Option<Slug>,
}

/// The results of a search in the whole fleet.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SearchResults {
    /// The exact matches come first.
    pub items: Vec<SearchResult>,
    /// True if more resources match than `items` has.
    pub truncated: bool,
}

/// An organization as the operator's list shows it.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct OrganizationSummary {
    pub organization: Organization,
    pub subscription: Subscription,
    /// The number of clusters, without deleted ones.
    pub clusters: u64,
}
