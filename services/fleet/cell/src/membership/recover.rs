//! `roadstead cell recover --force-new-group`: a cluster goes on from this cell's replica alone.
//!
//! On the files of a cell that is stopped, and without the manager, which learns of it when the cell runs again and
//! gives the cluster its other replicas back.

use base_ids::TenantId;
use store_raft::{Host, HostConfig, HostError};

use crate::{CellError, Config};

/// What a cluster goes on with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Recovered {
    pub epoch: u64,
    /// Entries in its key space.
    pub keys: u64,
}

/// Makes this cell's replica of each of `clusters` the only member of a new group; what came of each, in order.
///
/// # Errors
/// When the store cannot be opened, as while the cell runs.
pub async fn force_new_groups(
    config: &Config,
    clusters: &[TenantId],
) -> Result<Vec<Result<Recovered, HostError>>, CellError> {
    let path = config.data_dir.join("store");
    let mut host_config = HostConfig::new(config.id);
    host_config.vault = Some(crate::keys::vault(config, &path)?);
    let host = Host::open(&path, host_config).await.map_err(|source| CellError::Store { path, source })?;
    let mut outcomes = Vec::new();
    for cluster in clusters {
        outcomes.push(force(&host, *cluster).await);
    }
    host.close().await;
    Ok(outcomes)
}

async fn force(host: &Host, cluster: TenantId) -> Result<Recovered, HostError> {
    let epoch = host.force_new_group(cluster).await?;
    let group = host.open_group(cluster).await?;
    let keys = group.space().usage().keys;
    group.close().await;
    Ok(Recovered { epoch, keys })
}
