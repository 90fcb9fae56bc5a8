//! The provider's key as a cell has it, and the clusters that wait for a key.
//!
//! A cluster whose key is not to be had is not damaged: it is named with what it lacks, and opened by itself once
//! the key is back. Clusters that are open have theirs in memory and notice nothing.
//!
//! Not here: sealing and rotating (`store-raft`), and the plug-in's protocol (`store-kms`).

use std::collections::{HashMap, HashSet};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use base_ids::TenantId;
use fleet_rpc::{ClusterReport, RewrapKeysResponse};
use futures::stream::{self, StreamExt};
use parking_lot::RwLock;
use store_kms::Kms;
use store_raft::{Host, KeyFile, Vault};
use tonic::Status;
use tonic::metadata::MetadataValue;

use crate::{Assignment, CellError, Config, HostError, OPENING_AT_ONCE, Shared};

/// The provider's key in a cell's folder, unless it is said to be elsewhere.
pub(crate) const KEY_FILE: &str = "provider.key";
/// Between two tries to open clusters that wait for a key.
const RETRY: Duration = Duration::from_secs(2);
/// After so long a rewrap answers with how far it is; the manager waits ten seconds.
const REWRAP_STEP: Duration = Duration::from_secs(2);

/// The vault that `config` names. A key file is made while there is nothing in `store` that another one sealed.
pub(crate) fn vault(config: &Config, store: &Path) -> Result<Arc<dyn Vault>, CellError> {
    let file = config.provider_key.clone().unwrap_or_else(|| config.data_dir.join(KEY_FILE));
    if config.kms_plugin.is_none() && !file.exists() && !Host::is_sealed(store) {
        KeyFile::make(&file).map_err(|source| CellError::ProviderKey { path: file.clone(), source })?;
    }
    existing_vault(&file, config.kms_plugin.as_deref())
}

/// The plug-in if there is one, with the key file for what was wrapped before it; else the key file.
pub(crate) fn existing_vault(file: &Path, plugin: Option<&Path>) -> Result<Arc<dyn Vault>, CellError> {
    let unusable = |path: &Path, source| CellError::ProviderKey { path: path.to_owned(), source };
    let (socket, former) = match (plugin, KeyFile::read(file)) {
        (None, Ok(keys)) => return Ok(Arc::new(keys)),
        (Some(socket), Ok(keys)) => (socket, Some(keys)),
        (Some(socket), Err(error)) if error.kind() == io::ErrorKind::NotFound => (socket, None),
        (_, Err(error)) => return Err(unusable(file, error)),
    };
    Ok(Arc::new(Kms::new(socket, former).map_err(|error| unusable(socket, error))?))
}

/// Which key is missing and what to do about it, if that is what `error` is.
pub(crate) fn missing(error: &HostError) -> Option<String> {
    let advice = match error {
        _ if error.is_full() => return None,
        HostError::Store(store_raft::HostError::Key { .. }) => {
            "the cluster will be served again when that key is available"
        }
        HostError::Store(store_raft::HostError::DataKey { .. }) => {
            "restore that file; a replica that has peers is rebuilt from them"
        }
        _ => return None,
    };
    Some(format!("{}; {advice}", error.in_full()))
}

/// What the manager hears of it.
pub(crate) fn unavailable(why: String) -> Status {
    let mut status = Status::unavailable(why);
    status.metadata_mut().insert(fleet_rpc::KEY_UNAVAILABLE, MetadataValue::from_static("true"));
    status
}

/// A cell's vault, and who waits for it.
pub(crate) struct Keys {
    vault: Arc<dyn Vault>,
    /// Why each is not open, as [`missing`] says it.
    pub(crate) awaited: RwLock<HashMap<TenantId, String>>,
}

impl Keys {
    pub(crate) fn new(vault: Arc<dyn Vault>) -> Keys {
        Keys { vault, awaited: RwLock::default() }
    }

    /// Of the clusters that wait; of all if `only` is empty.
    pub(crate) fn reports(&self, only: &HashSet<String>) -> Vec<ClusterReport> {
        let awaited = self.awaited.read();
        let reports = awaited.iter().map(|(id, why)| ClusterReport {
            cluster_id: id.to_string(),
            problem: why.clone(),
            ..ClusterReport::default()
        });
        reports.filter(|one| only.is_empty() || only.contains(&one.cluster_id)).collect()
    }
}

/// Opens clusters whose key has come back, for ever.
pub(crate) async fn retry(cell: Arc<Shared>) {
    loop {
        tokio::time::sleep(RETRY).await;
        let awaited: Vec<TenantId> = cell.keys.awaited.read().keys().copied().collect();
        stream::iter(awaited).for_each_concurrent(OPENING_AT_ONCE, |id| reopen(&cell, id)).await;
    }
}

async fn reopen(cell: &Shared, id: TenantId) {
    let order = cell.order(id);
    let _order = order.lock().await;
    if !cell.keys.awaited.read().contains_key(&id) || cell.cluster(id).is_some() {
        return;
    }
    // One that could not even be made is the manager's to ask for again.
    let Some(assignment) = cell.assignments.get(id).filter(|one| !one.founding || cell.host.has(id)) else {
        return;
    };
    if cell.open(Assignment { founding: false, ..assignment }).await.is_ok() {
        tracing::info!(tenant = %id, "the cluster's key is available again");
    }
}

/// One step of wrapping all data keys anew, in the order of their clusters' ids. Wakes nobody.
pub(crate) async fn rewrap(cell: &Shared, after: Option<TenantId>) -> Result<RewrapKeysResponse, Status> {
    let (vault, started) = (cell.keys.vault.clone(), Instant::now());
    let refreshed = tokio::task::spawn_blocking(move || vault.refresh()).await.map_err(io::Error::other);
    refreshed.flatten().map_err(|error| unavailable(error.to_string()))?;
    let tenants: Vec<TenantId> = cell.host.tenants().into_iter().filter(|id| Some(*id) > after).collect();
    let mut done = RewrapKeysResponse::default();
    if let Err(error) = cell.archiver.refresh_keys().await {
        done.problems.push(format!("failed to refresh the backup key: {error}"));
    }
    for some in tenants.chunks(OPENING_AT_ONCE) {
        let rewraps: Vec<_> = some.iter().map(|id| cell.host.rewrap_key(*id)).collect();
        for (id, outcome) in some.iter().zip(futures::future::join_all(rewraps).await) {
            match outcome {
                Ok(true) => done.rewrapped += 1,
                Ok(false) => done.current += 1,
                // Deleted meanwhile.
                Err(_) if !cell.host.has(*id) => {}
                Err(error) => done.problems.push(HostError::from(error).in_full()),
            }
        }
        done.problems.extend(cell.archiver.rewrap(some).await);
        if started.elapsed() > REWRAP_STEP {
            done.continue_after = some.last().map(ToString::to_string);
            break;
        }
    }
    Ok(done)
}
