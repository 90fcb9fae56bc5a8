//! Tells cloud providers which cells host each cluster, and in which account the cluster's resources are.
//!
//! One task follows the change feed and keeps the table of grants in memory. One task per provider compares the digests
//! of the table's partitions with the provider's, and sends those that differ. Nothing records what was sent, so a
//! restart of either side takes the same path as a change. Start reading at `run`.
//!
//! Not here: storing and checking grants (`cloud-interface`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use base_ids::{ClusterId, FleetId, FleetMemberId, OrgId, Slug};
use cloud_interface::{CloudError, ClusterGrant, GrantDigests, GrantPartition, partition_of};
use fleet_model::{CallScope, CloudAccess, VolumeCopy};
use futures::future::join_all;
use manager_core::changefeed::Topic;
use manager_core::provider_rules::StoredAccess;
use manager_db::{ClusterHostsRow, DbError, Document};
use parking_lot::Mutex;
use serde::Serialize;
use sha2::{Digest, Sha256};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::accounts::OrganizationAccounts;
use super::providers;
use crate::LifecycleState;
use crate::freshness;

/// Interval between comparisons with a provider while nothing changes. One costs at most 10 KB.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Delay after a failure, and interval between checks for other providers.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// All rows are read this often, because a crash can lose the announcement of a changed rule or account.
const RELOAD_INTERVAL: Duration = Duration::from_secs(600);
/// Clusters per query: a few milliseconds of work.
const BATCH_SIZE: usize = 1000;

/// The part of a manager's state that concerns grants.
#[derive(Default)]
pub(super) struct GrantState {
    /// The clusters whose rows must be read again. `None` while this manager sends no grants.
    changed: Mutex<Option<BTreeSet<ClusterId>>>,
    wake: Notify,
    /// The providers that did not store their grants at the last attempt.
    outdated: Mutex<BTreeSet<String>>,
}

/// The source of a cluster's grants at all providers.
#[derive(Clone, PartialEq, Serialize)]
struct HostedCluster {
    cells: Vec<FleetMemberId>,
    fleet: Option<FleetId>,
    organization: OrgId,
    organization_name: Slug,
    #[serde(serialize_with = "without_secrets")]
    accounts: BTreeMap<String, CloudAccess>,
    accounts_revision: u64,
    denied_providers: BTreeSet<String>,
    /// The snapshots of its source from which a fork may create volumes.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    copies: Vec<VolumeCopy>,
}

/// Keeps secrets out of the digests, which every provider stores in clear text. A new secret has a new revision anyway.
fn without_secrets<S: serde::Serializer>(
    accounts: &BTreeMap<String, CloudAccess>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    let mut accounts = accounts.clone();
    for credential in accounts.values_mut().filter_map(|access| access.application_credential.as_mut()) {
        credential.secret.clear();
    }
    accounts.serialize(serializer)
}

#[derive(Clone, Default)]
struct Partition {
    digest: String,
    clusters: BTreeMap<ClusterId, HostedCluster>,
}

impl Partition {
    fn update_digest(&mut self) {
        // Serializing cannot fail, because all keys are strings.
        let json = serde_json::to_vec(&self.clusters).unwrap_or_default();
        self.digest =
            if self.clusters.is_empty() { String::new() } else { hex::encode(&Sha256::digest(json)[..16]) };
    }

    /// Returns the grants for `provider`, which learns nothing about the accounts at other providers.
    fn grants_for(&self, index: u8, provider: &str) -> GrantPartition {
        let to_grant = |hosted: &HostedCluster| ClusterGrant {
            cells: hosted.cells.clone(),
            organization_name: hosted.organization_name.clone(),
            scope: CallScope {
                fleet: hosted.fleet,
                organization: Some(hosted.organization),
                access: hosted.accounts.get(provider).cloned().unwrap_or_default(),
            },
            accounts_revision: hosted.accounts_revision,
            is_denied: hosted.denied_providers.contains(provider),
            snapshots: hosted
                .copies
                .iter()
                .filter(|copy| copy.provider == provider)
                .filter_map(|copy| Some((copy.snapshot_id.clone()?, copy.source)))
                .collect(),
        };
        let grants = self.clusters.iter().map(|(id, hosted)| (*id, to_grant(hosted))).collect();
        GrantPartition { index, digest: self.digest.clone(), grants }
    }
}

/// All 256 partitions. Clones share those that neither changes.
#[derive(Clone)]
struct GrantTable(Vec<Arc<Partition>>);

impl GrantTable {
    fn new() -> GrantTable {
        GrantTable((0..=u8::MAX).map(|_| Arc::default()).collect())
    }

    /// Sets or removes a cluster. Returns its partition if that has changed and needs a new digest.
    fn set(&mut self, id: ClusterId, hosted: Option<HostedCluster>) -> Option<usize> {
        let index = usize::from(partition_of(id));
        if self.0[index].clusters.get(&id) == hosted.as_ref() {
            return None;
        }
        let clusters = &mut Arc::make_mut(&mut self.0[index]).clusters;
        clusters.remove(&id);
        clusters.extend(hosted.map(|hosted| (id, hosted)));
        Some(index)
    }

    /// Returns the partitions that a provider with these digests lacks.
    fn missing_from(&self, stored: &GrantDigests) -> Vec<u8> {
        let differs =
            |index: &u8| stored.get(index).map_or("", String::as_str) != self.0[usize::from(*index)].digest;
        (0..=u8::MAX).filter(differs).collect()
    }
}

/// Reports that the rows or the replicas of `clusters` have changed.
pub(crate) fn notify(state: &LifecycleState, clusters: &BTreeSet<ClusterId>) {
    let grants = &state.cloud.grants;
    if let Some(changed) = grants.changed.lock().as_mut() {
        changed.extend(clusters);
        grants.wake.notify_one();
    }
}

/// Returns the number of providers to which this manager fails to send the current grants.
pub fn outdated_providers(state: &LifecycleState) -> u64 {
    state.cloud.grants.outdated.lock().len() as u64
}

/// Returns the providers that get their grants from this manager. Two senders could undo each other's changes, so the
/// holder of the lease serves the enrolled providers. Other managers do not know those that were added to this one.
fn own_providers(state: &LifecycleState) -> BTreeSet<String> {
    match state.lease.is_held() {
        true => providers::provider_names(state),
        false => state.cloud.added_providers.borrow().keys().cloned().collect(),
    }
}

/// Keeps the grants of this manager's providers current. Never returns.
pub(crate) async fn run(state: Arc<LifecycleState>) {
    let mut added = state.cloud.added_providers.subscribe();
    loop {
        let names = own_providers(&state);
        let names_changed = async {
            while own_providers(&state) == names {
                let _ = tokio::time::timeout(RETRY_INTERVAL, added.changed()).await;
            }
        };

        // The table is published only when it is complete, because a missing cluster would lose its grant.
        let table = watch::Sender::new(None);
        let senders = join_all(names.iter().map(|name| keep_sending(&state, name, table.subscribe())));
        tokio::select! {
            () = names_changed => {}
            _ = futures::future::join(keep_loading(&state, &table), senders), if !names.is_empty() => {}
        }

        *state.cloud.grants.changed.lock() = None;
        state.cloud.grants.outdated.lock().clear();
    }
}

async fn keep_loading(state: &LifecycleState, published: &watch::Sender<Option<GrantTable>>) {
    loop {
        let Err(error) = load_until_failure(state, published).await;
        // The change feed logs an outage of the database as a warning.
        tracing::debug!(error = %base_error::chain(&error), "failed to read the grants; will retry");
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

async fn load_until_failure(
    state: &LifecycleState,
    published: &watch::Sender<Option<GrantTable>>,
) -> Result<!, DbError> {
    let grants = &state.cloud.grants;
    // This topic covers the rules about providers, and a change feed that was interrupted.
    let mut settings = state.feed.subscribe(Topic::Settings);
    let mut next_reload = Instant::now();

    loop {
        let mut table = published.borrow().clone().unwrap_or_else(GrantTable::new);
        let mut ids = grants.changed.lock().replace(BTreeSet::new()).unwrap_or_default();
        if next_reload <= Instant::now() {
            ids.extend(state.db.cluster_ids_after(None, u32::MAX).await?);
            ids.extend(table.0.iter().flat_map(|partition| partition.clusters.keys()));
            next_reload = Instant::now() + RELOAD_INTERVAL;
        }

        let has_changed = load(state, &mut table, ids.into_iter().collect()).await?;
        if has_changed || published.borrow().is_none() {
            published.send_replace(Some(table));
        }

        tokio::select! {
            () = grants.wake.notified() => {}
            Ok(()) = settings.changed() => next_reload = Instant::now(),
            () = tokio::time::sleep_until(next_reload) => {}
        }
    }
}

/// Reads the rows of `ids` into `table`. Returns true if that has changed it.
async fn load(state: &LifecycleState, table: &mut GrantTable, ids: Vec<ClusterId>) -> Result<bool, DbError> {
    let fleet = state.settings().fleet_id;
    let rules = state.db.documents_of_all_owners::<StoredAccess>().await?;
    let to_hosted = |row: ClusterHostsRow| {
        let organization = row.organization_id;
        let stored: OrganizationAccounts =
            serde_json::from_str(row.accounts.as_deref().unwrap_or("{}")).ok()?;
        let denying = rules.iter().filter(|rule| !rule.value.admits(organization));
        Some(HostedCluster {
            cells: row.cells.iter().map(|cell| FleetMemberId::from_uuid(*cell.as_uuid())).collect(),
            fleet,
            organization,
            organization_name: row.organization,
            accounts: stored.decrypt(state, organization).ok()?,
            accounts_revision: stored.revision(),
            denied_providers: denying.map(|rule| rule.name.clone()).collect(),
            copies: row.copies.and_then(|json| serde_json::from_str(&json).ok()).unwrap_or_default(),
        })
    };

    let mut changed = BTreeSet::new();
    for batch in ids.chunks(BATCH_SIZE) {
        let mut rows = BTreeMap::new();
        for row in state.db.cluster_hosts(batch, OrganizationAccounts::KIND).await? {
            let id = row.id;
            match to_hosted(row) {
                Some(hosted) => drop(rows.insert(id, hosted)),
                // The cluster gets no grant, because it must not fall back to the operator's account.
                None => tracing::error!(cluster = %id, "failed to read the organization's cloud accounts"),
            }
        }
        changed.extend(batch.iter().filter_map(|id| table.set(*id, rows.remove(id))));
    }

    // A restored database lacks newer clusters and accounts until it has caught up.
    state.db.check_not_restoring().await?;
    freshness::check_current(state).await?;

    for index in &changed {
        Arc::make_mut(&mut table.0[*index]).update_digest();
        tokio::task::yield_now().await;
    }
    Ok(!changed.is_empty())
}

async fn keep_sending(
    state: &LifecycleState,
    provider: &str,
    mut tables: watch::Receiver<Option<GrantTable>>,
) {
    let outdated = &state.cloud.grants.outdated;
    loop {
        let table = tables.borrow_and_update().clone();
        let outcome = match table {
            Some(table) => send(state, provider, &table).await,
            None => Ok(()),
        };

        match outcome {
            Ok(()) => {
                outdated.lock().remove(provider);
                let _ = tokio::time::timeout(CHECK_INTERVAL, tables.changed()).await;
            }
            Err(error) => {
                if outdated.lock().insert(provider.to_owned()) {
                    tracing::warn!(provider, error = %base_error::chain(&error), "failed to send grants; will retry");
                }
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }
    }
}

/// Sends the partitions that the provider lacks.
async fn send(state: &LifecycleState, provider: &str, table: &GrantTable) -> Result<(), CloudError> {
    let client = providers::connect(state, provider)?;
    let mut stored = client.update_grants(None).await?;
    for index in table.missing_from(&stored) {
        let partition = table.0[usize::from(index)].grants_for(index, provider);
        stored = client.update_grants(Some(&partition)).await?;
    }

    match table.missing_from(&stored).is_empty() {
        true => Ok(()),
        false => Err(CloudError::Unavailable("it has not stored the grants; see its log".to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use fleet_model::AssumedRole;

    use super::*;

    fn hosted() -> HostedCluster {
        let role = AssumedRole { role_arn: "arn:role".to_owned(), external_id: "id".to_owned() };
        HostedCluster {
            cells: (0..5).map(|_| FleetMemberId::generate()).collect(),
            fleet: Some(FleetId::generate()),
            organization: OrgId::generate(),
            organization_name: "acme".parse().unwrap(),
            accounts: [("aws".to_owned(), CloudAccess { role: Some(role), ..CloudAccess::default() })].into(),
            accounts_revision: 1,
            denied_providers: BTreeSet::new(),
            copies: Vec::new(),
        }
    }

    #[test]
    fn a_fork_is_granted_only_the_ready_snapshots_of_its_copies_at_their_provider() {
        let source = ClusterId::generate();
        let copy = |provider: &str, snapshot_id: Option<&str>| VolumeCopy {
            source,
            claim: "a/data".to_owned(),
            volume_id: "vol-1".to_owned(),
            provider: provider.to_owned(),
            zone: "a".to_owned(),
            size_bytes: 1,
            is_block: false,
            snapshot_token: None,
            snapshot_id: snapshot_id.map(str::to_owned),
            problem: None,
            allow_inconsistent: false,
        };
        let copies = vec![copy("aws", Some("snap-1")), copy("aws", None), copy("other", Some("snap-2"))];
        let fork = ClusterId::generate();
        let clusters = [(fork, HostedCluster { copies, ..hosted() }), (source, hosted())].into();

        let grants = Partition { digest: String::new(), clusters }.grants_for(0, "aws").grants;
        assert_eq!(grants[&fork].snapshots, [("snap-1".to_owned(), source)].into());
        assert!(grants[&source].snapshots.is_empty());
    }

    #[test]
    fn a_change_among_100_000_clusters_sends_one_small_partition() {
        let mut table = GrantTable::new();
        assert!(table.missing_from(&GrantDigests::new()).is_empty());

        let template = hosted();
        let ids: Vec<ClusterId> = (0..100_000).map(|_| ClusterId::generate()).collect();
        for id in &ids {
            table.set(*id, Some(template.clone()));
        }
        let index = partition_of(ids[0]);
        let position = usize::from(index);
        Arc::make_mut(&mut table.0[position]).update_digest();
        let stored = GrantDigests::from([(index, table.0[position].digest.clone())]);
        assert_eq!(table.set(ids[0], Some(template)), None);
        assert!(table.missing_from(&stored).is_empty());

        for change in [Some(hosted()), None] {
            assert_eq!(table.set(ids[0], change), Some(position));
            Arc::make_mut(&mut table.0[position]).update_digest();
            assert_eq!(table.missing_from(&stored), [index]);
        }

        let sent = |provider| serde_json::to_string(&table.0[position].grants_for(index, provider)).unwrap();
        assert!(sent("aws").len() < 400_000 && sent("aws").contains("arn:role"));
        assert!(!sent("other").contains("arn:role"));
    }
}
