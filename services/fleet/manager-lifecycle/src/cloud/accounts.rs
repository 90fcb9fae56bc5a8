//! Stores and checks the accounts and subnets that an organization brings. Start reading at [`change`].
//!
//! The external ID is derived from the fleet key, so a role can trust it before anything is stored, and it survives a
//! restore of the database. Each saved account keeps an encrypted copy.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base_clock::Timestamp;
use base_ids::{OrgId, Slug};
use cloud_interface::{AccountCheck, CloudError};
use fleet_manager_core::documents;
use fleet_manager_core::encrypted_secret::EncryptedSecret;
use fleet_manager_core::problem::{ApiError, FieldErrors};
use fleet_manager_core::validation::check_identifier;
use fleet_manager_db::{DbError, Document, DocumentOwner};
use fleet_model::cloud::{CloudAccount, CloudAccountCheck, CloudAccountSetup};
use fleet_model::{AssumedRole, CallScope, CloudAccess, FieldProblem, SecretString};
use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};

use super::{ProviderAccount, ProviderCalls, REQUEST_TIMEOUT, provider_names};
use crate::LifecycleState;

const DOCUMENT_NAME: &str = "accounts";

/// IAM's limit.
const MAX_ARN_CHARS: usize = 2048;
/// More than any region has zones.
const MAX_SUBNETS: usize = 16;

/// A provider's principal changes only with its credentials, and reading it costs cloud API calls.
const PRINCIPAL_TTL: Duration = Duration::from_secs(600);

/// All accounts of an organization, by provider name. There is at most one for each provider of the fleet.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct OrganizationAccounts {
    accounts: BTreeMap<String, StoredAccount>,
    /// The time at which the organization last left its own account. Ledgers still list the resources from before.
    billed_since: BTreeMap<String, Timestamp>,
    /// Increases with each change. It keeps a provider from acting for a cell that knows of a newer account.
    revision: u64,
}

impl Document for OrganizationAccounts {
    const KIND: &'static str = "cloud accounts";
    const MAX_PER_OWNER: i64 = 1;
}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct StoredAccount {
    account: CloudAccount,
    external_id: EncryptedSecret,
}

impl OrganizationAccounts {
    /// Returns the accounts in the order of their names.
    pub fn list(&self) -> Vec<CloudAccount> {
        self.accounts.values().map(|stored| stored.account.clone()).collect()
    }

    pub fn get(&self, provider: &str) -> Option<CloudAccount> {
        self.accounts.get(provider).map(|stored| stored.account.clone())
    }

    pub(super) fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns false for a resource in the organization's own account, which pays the cloud directly.
    pub fn is_billed(&self, provider: &str, created_at: Timestamp) -> bool {
        self.accounts.get(provider).is_none_or(|stored| stored.account.role_arn.is_none())
            && self.billed_since.get(provider).is_none_or(|since| *since <= created_at)
    }

    pub fn decrypt(
        &self,
        state: &LifecycleState,
        organization: OrgId,
    ) -> Result<BTreeMap<String, CloudAccess>, ApiError> {
        let mut accounts = BTreeMap::new();
        for (name, stored) in &self.accounts {
            let id = stored.external_id.decrypt(&state.config.fleet_key, &secret_context(organization))?;
            accounts.insert(name.clone(), to_access(&stored.account, id.expose()));
        }
        Ok(accounts)
    }
}

fn secret_context(organization: OrgId) -> String {
    format!("cloud-external-id/{organization}")
}

fn external_id(state: &LifecycleState, organization: OrgId) -> String {
    let secret = state.config.fleet_key.derive_stable(&secret_context(organization));
    format!("{organization}-{}", hex::encode(&secret[..16]))
}

fn to_access(account: &CloudAccount, external_id: &str) -> CloudAccess {
    let to_role = |role_arn: String| AssumedRole { role_arn, external_id: external_id.to_owned() };
    CloudAccess { role: account.role_arn.clone().map(to_role), subnet_ids: account.subnet_ids.clone() }
}

pub async fn load(state: &LifecycleState, organization: OrgId) -> Result<OrganizationAccounts, DbError> {
    let owner = DocumentOwner::Organization(organization);
    let stored = state.db.document::<OrganizationAccounts>(owner, DOCUMENT_NAME).await?;
    Ok(stored.map(|row| row.value).unwrap_or_default())
}

pub(super) async fn provider_account(
    state: &LifecycleState,
    organization: OrgId,
    provider: &str,
    access: CloudAccess,
) -> Result<ProviderAccount, DbError> {
    let scope = CallScope { fleet: state.db.fleet_id().await?, organization: Some(organization), access };
    Ok(ProviderAccount { provider: provider.to_owned(), scope })
}

/// Returns the values that the organization's role must trust. A provider that does not respond is left out.
pub fn setup(state: &LifecycleState, organization: OrgId) -> BoxFuture<'_, CloudAccountSetup> {
    Box::pin(async move {
        let calls = ProviderCalls::new(state, REQUEST_TIMEOUT);
        let read = async {
            let mut principals = Vec::new();
            let now = state.clock.monotonic();
            for provider in provider_names(state) {
                let cached = state.cloud.principals.lock().get(&provider).cloned();
                if let Some((principal, _)) = cached.filter(|(_, at)| now.saturating_sub(*at) < PRINCIPAL_TTL)
                {
                    principals.push(principal);
                    continue;
                }
                let account = ProviderAccount { provider, scope: CallScope::default() };
                let principal = check_account(&calls, &account).await.unwrap_or_default().provider_principal;
                if !principal.is_empty() {
                    state.cloud.principals.lock().insert(account.provider, (principal.clone(), now));
                    principals.push(principal);
                }
            }
            principals
        };
        let mut principals = state.cloud.requests.run(organization, read).await;
        principals.sort();
        principals.dedup();
        CloudAccountSetup { external_id: external_id(state, organization), principals }
    })
}

/// Checks a saved account again.
pub async fn check(
    state: &LifecycleState,
    organization: OrgId,
    provider: &str,
) -> Result<CloudAccountCheck, ApiError> {
    let access = load(state, organization).await?.decrypt(state, organization)?.remove(provider);
    let access = access.ok_or(ApiError::NotFound("cloud account"))?;
    let account = provider_account(state, organization, provider, access).await?;
    let calls = ProviderCalls::new(state, REQUEST_TIMEOUT);
    state.cloud.requests.run(organization, run_check(&calls, account)).await
}

async fn run_check(
    calls: &ProviderCalls<'_>,
    account: ProviderAccount,
) -> Result<CloudAccountCheck, ApiError> {
    match check_account(calls, &account).await {
        Ok(AccountCheck { provider_principal, missing_permissions, problems }) => {
            Ok(CloudAccountCheck { provider_principal, missing_permissions, problems })
        }
        Err(error) if !error.is_outcome_certain() => Err(ApiError::Unavailable(error.to_string())),
        Err(error) => Ok(CloudAccountCheck { problems: vec![error.to_string()], ..Default::default() }),
    }
}

async fn check_account(
    calls: &ProviderCalls<'_>,
    account: &ProviderAccount,
) -> Result<AccountCheck, CloudError> {
    let provider = calls.provider(account)?;
    calls.run(provider.check_account()).await
}

fn validate(account: &CloudAccount) -> Result<(), ApiError> {
    let mut errors = FieldErrors::default();
    let arn = account.role_arn.as_deref();
    let is_short = arn.is_none_or(|arn| arn.chars().count() <= MAX_ARN_CHARS);
    errors.check("/role_arn", is_short.then_some(()).ok_or("must have at most 2048 characters"));
    let is_few = account.subnet_ids.len() <= MAX_SUBNETS;
    errors.check("/subnet_ids", is_few.then_some(()).ok_or("must have at most 16 items"));
    errors.into_result()?;
    let mut errors = FieldErrors::default();
    let is_valid = match arn {
        Some(arn) => {
            arn.starts_with("arn:")
                && arn.contains(":role/")
                && arn.bytes().all(|byte| byte.is_ascii_graphic())
        }
        None => !account.subnet_ids.is_empty(),
    };
    let expected =
        "must have the form arn:aws:iam::ACCOUNT:role/NAME; only an account with subnets may omit it";
    errors.check("/role_arn", is_valid.then_some(()).ok_or(expected));
    for (index, id) in account.subnet_ids.iter().enumerate() {
        errors.check(&format!("/subnet_ids/{index}"), check_identifier(id));
    }
    errors.into_unusable(|_| true)
}

/// Replaces the organization's account at `provider` with the result of `edit`, and returns that.
///
/// # Errors
/// `Unusable` with the missing permissions if the new account fails its check, `Conflict` if the organization has
/// resources that the change would strand, or the error of `edit`.
pub async fn change(
    state: &Arc<LifecycleState>,
    organization: OrgId,
    provider: &Slug,
    edit: impl FnOnce(Option<CloudAccount>) -> Result<Option<CloudAccount>, ApiError>,
) -> Result<Option<CloudAccount>, ApiError> {
    let calls = ProviderCalls::new(state, REQUEST_TIMEOUT);
    let provider = provider.as_str();
    let _permit = state.cloud.requests.acquire(organization).await;

    let stored = load(state, organization).await?;
    let current = stored.get(provider);
    let desired = edit(current.clone())?;

    if let Some(account) = &desired {
        validate(account)?;
        if !provider_names(state).contains(provider) {
            let detail = format!("the fleet has no cloud provider named {provider}");
            return Err(ApiError::Unusable(vec![FieldProblem::new("/name", detail)]));
        }

        let access = to_access(account, &external_id(state, organization));
        let check = run_check(&calls, provider_account(state, organization, provider, access).await?).await?;
        let field = if account.role_arn.is_some() { "/role_arn" } else { "/subnet_ids" };
        let missing = check.missing_permissions.join(", ");
        let missing = (!missing.is_empty()).then(|| format!("these permissions are missing: {missing}"));
        let problems: Vec<FieldProblem> = missing
            .into_iter()
            .chain(check.problems)
            .map(|detail| FieldProblem::new(field, detail))
            .collect();
        if !problems.is_empty() {
            return Err(ApiError::Unusable(problems));
        }
    }

    if !current.as_ref().zip(desired.as_ref()).is_some_and(|(old, new)| is_same_network(old, new)) {
        let access = stored.decrypt(state, organization)?.remove(provider).unwrap_or_default();
        let account = provider_account(state, organization, provider, access).await?;
        require_unused(&calls, organization, account).await?;
    }

    // A client that disconnects must not leave the providers with the old account.
    let saving = save(state.clone(), organization, provider.to_owned(), desired.clone());
    let saved = tokio::spawn(fleet_manager_shares::inherit(saving));
    saved.await.map_err(|error| ApiError::Internal(Box::new(error)))??;
    Ok(desired)
}

/// A subnet that stays keeps the network the same, so a deleted subnet can be replaced while machines run.
fn is_same_network(old: &CloudAccount, new: &CloudAccount) -> bool {
    old == new
        || (old.role_arn == new.role_arn && old.subnet_ids.iter().any(|id| new.subnet_ids.contains(id)))
}

/// Fails if a cluster of the organization has resources in `account`.
async fn require_unused(
    calls: &ProviderCalls<'_>,
    organization: OrgId,
    account: ProviderAccount,
) -> Result<(), ApiError> {
    let db = &calls.state.db;
    let provider = account.provider.clone();

    let in_use = |detail: &str| {
        ApiError::Conflict(format!(
            "the organization {detail} at {provider}; first delete its node pools, load balancers and volumes there, \
             and purge its deleted clusters"
        ))
    };

    if db.uses_provider(organization, &provider).await? {
        return Err(in_use("has node pools or load balancers"));
    }

    // Without clusters, even an account whose role is gone can be removed.
    let clusters = db.all_cluster_ids_of(organization).await?;
    if clusters.is_empty() {
        return Ok(());
    }

    let entries = calls.inventory(&account).await.map_err(|error| {
        ApiError::Conflict(format!(
            "the organization's clusters may have resources at {provider}, which cannot be listed: {error}"
        ))
    })?;
    match entries.iter().find(|entry| entry.cluster.is_some_and(|id| clusters.contains(&id))) {
        Some(entry) => Err(in_use(&format!("has the {} {}", entry.kind, entry.id))),
        None => Ok(()),
    }
}

async fn save(
    state: Arc<LifecycleState>,
    organization: OrgId,
    provider: String,
    desired: Option<CloudAccount>,
) -> Result<(), ApiError> {
    let owner = DocumentOwner::Organization(organization);
    let id = external_id(&state, organization);
    let encrypted =
        EncryptedSecret::new(&state.config.fleet_key, &secret_context(organization), &SecretString::new(id));
    documents::create(&state, owner, DOCUMENT_NAME, OrganizationAccounts::default(), true).await?;
    documents::update(&state, owner, DOCUMENT_NAME, |stored: &mut OrganizationAccounts| {
        stored.revision += 1;
        if stored.accounts.remove(&provider).is_some_and(|old| old.account.role_arn.is_some()) {
            stored.billed_since.insert(provider.clone(), state.now());
        }
        if let Some(account) = desired.clone() {
            stored
                .accounts
                .insert(provider.clone(), StoredAccount { account, external_id: encrypted.clone() });
        }
        Ok(())
    })
    .await?;
    state.db.bump_generations(organization).await?;
    state.changes.notify();
    Ok(())
}
