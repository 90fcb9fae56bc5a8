//! The stored rules about which organizations may use a cloud provider.
//!
//! Not here: changing and enforcing the rules (`cloud::access` in `manager-lifecycle`).

use std::collections::BTreeSet;

use base_ids::OrgId;
use fleet_model::cloud::CloudProviderAccess;
use manager_db::Document;
use serde::{Deserialize, Serialize};

/// A rule with the IDs of its organizations. A new organization that takes a deleted one's name gets no access.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct StoredAccess {
    pub rule: CloudProviderAccess,
    pub ids: BTreeSet<OrgId>,
}

impl Document for StoredAccess {
    const KIND: &'static str = "cloud provider rule";
    /// More than a fleet has providers. Every change of a grant reads all of them.
    const MAX_PER_OWNER: i64 = 100;
}

impl StoredAccess {
    pub fn admits(&self, organization: OrgId) -> bool {
        self.rule.organizations.is_none() || self.ids.contains(&organization)
    }
}
