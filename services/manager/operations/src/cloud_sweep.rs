//! Finds the cloud resources that carry the fleet's ID and belong to no cluster, and deletes those that the operator
//! names. Nothing is deleted automatically, because a database that was restored makes live resources look orphaned.
//!
//! A cluster's row exists before its first resource, and is read after the inventories, so a new cluster is never
//! mistaken for a missing one.
//!
//! A resource with the policy `Retain` belongs to its organization. In the organization's own account it is ignored,
//! and in the operator's it is handed to `retained_volumes`.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use base_brake::DeletionPermit;
use base_clock::{SignedDuration, Timestamp};
use base_ids::{ClusterId, OrgId};
use cloud_interface::{CloudError, InventoryItem};
use fleet_model::cloud::{CloudOrphan, CloudOrphanDeletion, CloudOrphanRef, CloudSweep};
use fleet_model::{CallScope, CloudAccess};
use fleet_rpc::ListDescriptorsRequest;
use futures::future::BoxFuture;
use futures::stream::{self, StreamExt};
use manager_core::problem::ApiError;
use manager_db::DocumentOwner;
use manager_lifecycle::cloud::accounts::OrganizationAccounts;
use manager_lifecycle::cloud::{ProviderAccount, ProviderCalls, REQUEST_TIMEOUT, provider_names};
use manager_lifecycle::freshness::{self, Freshness};
use manager_lifecycle::replication::maintenance;

use crate::{OperationsState, retained_volumes};

/// An organization's network is built before the first cluster uses it, which takes seconds.
/// Other resources need no minimum age, because a cluster's row precedes them.
const MIN_SHARED_AGE: SignedDuration = SignedDuration::from_mins(10);
/// A tenant can tag any number of resources in its own account.
const MAX_ORPHANS_PER_ACCOUNT: usize = 1000;
/// It leaves most of the concurrent calls on a provider's connection to grants and requests.
const MAX_CONCURRENT_ACCOUNTS: usize = 16;

/// The first sweep waits until a fleet that is starting has its providers and cells.
const FIRST_SWEEP_DELAY: Duration = Duration::from_secs(600);
const SWEEP_INTERVAL: Duration = Duration::from_secs(24 * 3600);
/// No client waits for the daily sweep, so it has time for thousands of accounts.
const DAILY_SWEEP_TIMEOUT: Duration = Duration::from_secs(3600);

/// An account to sweep.
struct SweptAccount {
    /// `None` for the operator's account.
    organization: Option<String>,
    account: ProviderAccount,
}

/// An orphan, with the values that its provider needs to delete it.
struct FoundOrphan {
    orphan: CloudOrphan,
    account: ProviderAccount,
    item: InventoryItem,
}

/// The orphans of all accounts.
#[derive(Default)]
struct Findings {
    orphans: Vec<FoundOrphan>,
    failures: Vec<String>,
}

async fn all_accounts(state: &OperationsState) -> Result<Vec<SweptAccount>, ApiError> {
    let fleet = state.db.fleet_id().await?;
    let mut accounts = Vec::new();
    for provider in provider_names(state) {
        let scope = CallScope { fleet, organization: None, access: CloudAccess::default() };
        accounts.push(SweptAccount { organization: None, account: ProviderAccount { provider, scope } });
    }
    let organizations = state.db.organizations("", i64::MAX).await?;
    let names: HashMap<OrgId, String> =
        organizations.iter().map(|one| (one.id, one.name.to_string())).collect();
    for row in state.db.documents_of_all_owners::<OrganizationAccounts>().await? {
        let DocumentOwner::Organization(id) = row.owner else { continue };
        let Some(name) = names.get(&id) else { continue };
        for (provider, access) in row.value.decrypt(state, id)? {
            if access.is_own_account() {
                let account =
                    ProviderAccount { provider, scope: CallScope { fleet, organization: Some(id), access } };
                accounts.push(SweptAccount { organization: Some(name.clone()), account });
            }
        }
    }
    Ok(accounts)
}

fn is_orphaned(entry: &InventoryItem, clusters: &HashSet<ClusterId>, now: Timestamp) -> bool {
    match entry.cluster {
        Some(id) => !clusters.contains(&id),
        None => entry.created_at.is_none_or(|at| now.duration_since(at) >= MIN_SHARED_AGE),
    }
}

async fn list_account(
    calls: &ProviderCalls<'_>,
    swept: SweptAccount,
) -> (SweptAccount, Result<Vec<InventoryItem>, CloudError>) {
    let listed = calls.inventory(&swept.account).await;
    (swept, listed)
}

/// Lists the accounts. The resources of the clusters in `protected` are not orphans, even without a row.
async fn find(
    calls: &ProviderCalls<'_>,
    accounts: Vec<SweptAccount>,
    mut protected: HashSet<ClusterId>,
) -> Result<Findings, ApiError> {
    let listings: Vec<_> = accounts.into_iter().map(|swept| list_account(calls, swept)).collect();
    let listings: Vec<_> = stream::iter(listings).buffered(MAX_CONCURRENT_ACCOUNTS).collect().await;
    protected.extend(calls.state.db.cluster_ids_after(None, u32::MAX).await?);
    // Read after the clusters, because a purge records its retained volumes before it deletes its cluster's row.
    let retained = calls.state.db.all_retained_volumes(false).await?.into_iter();
    let retained: HashSet<(String, String)> =
        retained.map(|row| (row.volume.provider, row.volume.id)).collect();

    let mut findings = Findings::default();
    let now = calls.state.now();
    for (SweptAccount { organization, account }, listed) in listings {
        let label =
            format!("{}, account of {}", account.provider, organization.as_deref().unwrap_or("the operator"));
        let mut entries = listed.unwrap_or_else(|error| {
            findings.failures.push(format!("{label}: {error}"));
            Vec::new()
        });

        let has_owner = |entry: &InventoryItem| match organization {
            Some(_) => entry.retained,
            None => retained.contains(&(account.provider.clone(), entry.id.clone())),
        };
        entries.retain(|entry| is_orphaned(entry, &protected, now) && !has_owner(entry));
        if entries.len() > MAX_ORPHANS_PER_ACCOUNT {
            findings
                .failures
                .push(format!("{label}: only {MAX_ORPHANS_PER_ACCOUNT} of {} are listed", entries.len()));
        }

        for entry in entries.into_iter().take(MAX_ORPHANS_PER_ACCOUNT) {
            let InventoryItem { kind, id, cluster, retained, created_at, .. } = entry.clone();
            let provider = account.provider.clone();
            let organization = organization.clone();
            let orphan = CloudOrphan { provider, organization, kind, id, cluster, retained, created_at };
            findings.orphans.push(FoundOrphan { orphan, account: account.clone(), item: entry });
        }
    }

    Ok(findings)
}

/// Sweeps all accounts, and updates the metrics.
pub async fn list(state: &OperationsState) -> Result<CloudSweep, ApiError> {
    list_within(state, REQUEST_TIMEOUT).await
}

async fn list_within(state: &OperationsState, timeout: Duration) -> Result<CloudSweep, ApiError> {
    let calls = ProviderCalls::new(state, timeout);
    let Findings { orphans, failures } = find(&calls, all_accounts(state).await?, HashSet::new()).await?;
    let items: Vec<CloudOrphan> = orphans.into_iter().map(|found| found.orphan).collect();
    state
        .cloud_metrics
        .orphans
        .store(items.iter().filter(|item| !item.retained).count() as u64, Ordering::Relaxed);
    state.cloud_metrics.unswept_accounts.store(failures.len() as u64, Ordering::Relaxed);
    Ok(CloudSweep { items, failures })
}

/// Returns the clusters that the cells hold.
///
/// # Errors
/// `Conflict` while the database may lack clusters: during a recovery, or while a cell cannot be asked.
async fn held_clusters(state: &OperationsState) -> Result<HashSet<ClusterId>, ApiError> {
    let refuse = |reason: &str| ApiError::Conflict(format!("orphans are not deleted {reason}"));
    if freshness::wait_until_current(state).await? != Freshness::Current
        || !freshness::is_verified(state, Timestamp::UNIX_EPOCH)
        || manager_recovery::status(state).await?.remaining > 0
    {
        return Err(refuse("during a recovery; try again when it has finished"));
    }

    let cells = state.db.cells().await?;
    let mut held = HashSet::new();
    let lost = maintenance::lost_cells(state, &cells);
    for cell in cells {
        if lost.contains(&cell.id) {
            continue;
        }

        let silent = || {
            refuse(&format!("while the cell {} is unreachable, because it may hold their cluster", cell.name))
        };
        let mut client = state.cells.client(&cell).map_err(|_| silent())?;
        let listed = client.list_descriptors(ListDescriptorsRequest { cluster_ids: Vec::new() }).await;
        let descriptors = listed.map_err(|_| silent())?.into_inner().descriptors;
        held.extend(
            descriptors.iter().filter_map(|descriptor| descriptor.cluster_id.parse::<ClusterId>().ok()),
        );
    }

    Ok(held)
}

/// Sweeps the accounts of `named` again, and deletes those of the resources that are still orphaned, in order.
pub fn delete(
    state: &OperationsState,
    named: Vec<CloudOrphanRef>,
) -> BoxFuture<'_, Result<Vec<CloudOrphanDeletion>, ApiError>> {
    Box::pin(async move {
        let calls = ProviderCalls::new(state, REQUEST_TIMEOUT);
        let permit = manager_core::safeguards::check_brake(state)?;
        let held = held_clusters(state).await?;
        let mut accounts = all_accounts(state).await?;
        accounts.retain(|swept| {
            named.iter().any(|item| {
                item.provider == swept.account.provider && item.organization == swept.organization
            })
        });
        let findings = find(&calls, accounts, held).await?;
        let mut outcomes = Vec::new();
        for item in named {
            let found = findings.orphans.iter().find(|found| found.orphan.to_ref() == item);
            let error = match found {
                Some(found) => delete_orphan(&calls, found, &permit).await.err(),
                None if findings.failures.is_empty() => {
                    Some("it is gone, or belongs to a cluster".to_owned())
                }
                None => Some(format!("it was not found: {}", findings.failures.join("; "))),
            };
            outcomes.push(CloudOrphanDeletion { kind: item.kind, id: item.id, error });
        }
        Ok(outcomes)
    })
}

/// Gives a retained orphan to its organization. Returns false for other orphans, and if the organization is gone.
async fn return_to_owner(
    calls: &ProviderCalls<'_>,
    found: &FoundOrphan,
    _: &DeletionPermit<'_>,
) -> Result<bool, ApiError> {
    match found.item.cluster.filter(|_| found.item.retained) {
        Some(cluster) => retained_volumes::adopt(calls, &found.account.provider, &found.item, cluster).await,
        None => Ok(false),
    }
}

async fn delete_orphan(
    calls: &ProviderCalls<'_>,
    found: &FoundOrphan,
    permit: &DeletionPermit<'_>,
) -> Result<(), String> {
    if return_to_owner(calls, found, permit).await.map_err(|error| error.response_parts().2)? {
        let reason = "its policy is Retain, so it is now a retained volume of its organization; see \
             `roadstead org retained-volume`";
        return Err(reason.to_owned());
    }
    let provider = calls.provider(&found.account).map_err(|error| error.to_string())?;
    calls.run(provider.delete_inventory_item(&found.item)).await.map_err(|error| error.to_string())
}

/// Sweeps all accounts, and gives the retained orphans to their organizations.
pub fn sweep(state: &OperationsState) -> BoxFuture<'_, Result<(), ApiError>> {
    Box::pin(async move {
        if list_within(state, DAILY_SWEEP_TIMEOUT).await?.items.iter().all(|orphan| !orphan.retained) {
            return Ok(());
        }

        let calls = ProviderCalls::new(state, DAILY_SWEEP_TIMEOUT);
        let permit = manager_core::safeguards::check_brake(state)?;
        let held = held_clusters(state).await?;
        let mut accounts = all_accounts(state).await?;
        accounts.retain(|swept| swept.organization.is_none());
        for found in find(&calls, accounts, held).await?.orphans {
            return_to_owner(&calls, &found, &permit).await?;
        }
        Ok(())
    })
}

/// Sweeps once a day. Never returns. Run it under a lease.
pub(crate) async fn run(state: Arc<OperationsState>) {
    tokio::time::sleep(FIRST_SWEEP_DELAY).await;
    loop {
        if let Err(error) = sweep(&state).await {
            tracing::warn!(reason = error.response_parts().2.as_str(), "failed to sweep the cloud accounts");
        }
        tokio::time::sleep(SWEEP_INTERVAL).await;
    }
}
