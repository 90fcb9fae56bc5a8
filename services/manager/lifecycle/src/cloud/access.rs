//! Decides which organizations may create resources at which cloud provider. The manager refuses requests for new
//! machines, and the grants make providers refuse all new resources.
//!
//! Not here: the list in a provider's own configuration (`machinesOnlyFor`), which applies in addition.

use std::collections::BTreeSet;

use base_ids::{OrgId, Slug};
use fleet_model::FieldProblem;
use fleet_model::cloud::CloudProviderAccess;
use manager_core::changefeed::{self, Topic};
use manager_core::documents;
use manager_core::problem::ApiError;
use manager_core::provider_rules::StoredAccess;
use manager_db::{DbError, DocumentOwner};

use crate::LifecycleState;

/// The names of this many organizations fit into one request.
const MAX_ORGANIZATIONS: usize = 1000;

/// Returns the providers at which the organization may create nothing.
pub(crate) async fn denied_providers(
    state: &LifecycleState,
    organization: OrgId,
) -> Result<BTreeSet<String>, DbError> {
    let rules = state.db.documents_of_all_owners::<StoredAccess>().await?.into_iter();
    Ok(rules.filter(|row| !row.value.admits(organization)).map(|row| row.name).collect())
}

/// Refuses a request that needs new resources at a denied provider.
pub async fn require(state: &LifecycleState, organization: OrgId, provider: &str) -> Result<(), ApiError> {
    if denied_providers(state, organization).await?.contains(provider) {
        let detail = format!("the operator has not enabled the provider {provider} for this organization");
        return Err(ApiError::Unusable(vec![FieldProblem::new("/provider", detail)]));
    }
    Ok(())
}

async fn resolve(state: &LifecycleState, rule: CloudProviderAccess) -> Result<StoredAccess, ApiError> {
    let names = rule.organizations.clone().unwrap_or_default();
    let mut ids = BTreeSet::new();
    if names.len() > MAX_ORGANIZATIONS {
        return Err(ApiError::field("/organizations", "must have at most 1000 items"));
    }
    for (index, name) in names.into_iter().enumerate() {
        let found = match name.parse::<Slug>().ok() {
            Some(name) => state.db.organization(&name).await?,
            None => None,
        };
        let Some(organization) = found else {
            let detail = format!("there is no organization named {name:?}");
            return Err(ApiError::Unusable(vec![FieldProblem::new(
                format!("/organizations/{index}"),
                detail,
            )]));
        };
        ids.insert(organization.id);
    }
    Ok(StoredAccess { rule, ids })
}

pub async fn create(
    state: &LifecycleState,
    rule: CloudProviderAccess,
    is_retry: bool,
) -> Result<CloudProviderAccess, ApiError> {
    let name = rule.name.to_string();
    let stored = resolve(state, rule).await?;
    let stored = documents::create(state, DocumentOwner::Fleet, &name, stored, is_retry).await?;
    changefeed::announce(state, Topic::Settings).await;
    Ok(stored.rule)
}

pub async fn update(
    state: &LifecycleState,
    rule: CloudProviderAccess,
) -> Result<CloudProviderAccess, ApiError> {
    let name = rule.name.to_string();
    let desired = resolve(state, rule).await?;
    let stored = documents::update(state, DocumentOwner::Fleet, &name, |stored: &mut StoredAccess| {
        stored.clone_from(&desired);
        Ok(())
    })
    .await?;
    changefeed::announce(state, Topic::Settings).await;
    Ok(stored.rule)
}

pub async fn delete(state: &LifecycleState, name: &str) -> Result<(), ApiError> {
    documents::delete::<StoredAccess>(state, DocumentOwner::Fleet, name).await?;
    changefeed::announce(state, Topic::Settings).await;
    Ok(())
}
