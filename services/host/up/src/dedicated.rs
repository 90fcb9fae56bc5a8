//! The dedicated cells of the local fleet. Those of earlier starts run again, and a new one is started whenever a
//! replica waits for one. They run as the same user as everything else, and have no cgroup limits.
//!
//! Not here: a cell's configuration and enrollment (`members`), and which replicas wait (the manager).

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use base_net::tasks::TaskGroup;
use client_cli::layout::{DataDirLayout, config_file};
use fleet_model::fleet::{FleetMember, FleetRole};
use futures::future::join_all;
use host_config::{CellFile, LocalBackupSection, ProviderEntry};

use super::manager::LocalManager;
use super::members::{LocalCell, MemberLauncher};
use super::progress;
use crate::UpArgs;

/// Minimum interval between checks for waiting replicas. A quarantined cluster is not served until its cell runs.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Interval while no cluster changes. A replica can also begin to wait because of a plan or a lost cell.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Time for the manager to place replicas on cells that have just started. Until then they still count as waiting.
const PLACEMENT_DELAY: Duration = Duration::from_secs(1);

/// Delay before a cell that has failed to start is tried again.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// Everything that is needed to start a cell after `up` has finished starting.
pub(super) struct DedicatedCells {
    options: UpArgs,
    layout: DataDirLayout,
    binary: PathBuf,
    local: LocalManager,
    known: Vec<FleetMember>,
    providers: Vec<ProviderEntry>,
    backup: Option<LocalBackupSection>,
    tasks: TaskGroup,
}

impl DedicatedCells {
    pub fn new(
        launcher: &MemberLauncher<'_>,
        providers: Vec<ProviderEntry>,
        backup: Option<LocalBackupSection>,
        tasks: &TaskGroup,
    ) -> Arc<DedicatedCells> {
        Arc::new(DedicatedCells {
            options: launcher.options.clone(),
            layout: launcher.layout.clone(),
            binary: launcher.binary.to_owned(),
            local: launcher.local.clone(),
            known: launcher.known.clone(),
            providers,
            backup,
            tasks: tasks.clone(),
        })
    }

    /// Starts the cells that exist, even above the maximum, and from then on those that are needed. Returns a message
    /// for each cluster that an existing cell cannot serve.
    ///
    /// # Errors
    /// Fails if a cell's configuration file is invalid.
    pub async fn start(self: Arc<Self>) -> Result<Vec<String>> {
        let existing = existing_cells(&self.layout)?;
        let numbers: Vec<u8> = existing.iter().map(|(number, _)| *number).collect();
        let unserved = self.clone().start_all(existing).await;
        self.tasks.spawn(self.clone().start_on_demand(numbers));
        Ok(unserved)
    }

    async fn start_on_demand(self: Arc<Self>, mut numbers: Vec<u8>) {
        let mut cluster_changes = self.local.manager.cluster_changes();
        while numbers.len() < usize::from(self.options.max_dedicated_cells) {
            // The manager reports an unreachable database itself.
            let hosts = self.local.manager.hosts_needing_dedicated_cells().await.unwrap_or_default();
            let added = plan(&numbers, hosts, self.options.max_dedicated_cells);
            if !added.is_empty() {
                numbers.extend(added.iter().map(|(number, _)| *number));
                self.clone().start_all(added).await;
                tokio::time::sleep(PLACEMENT_DELAY).await;
            }
            tokio::select! {
                () = base_ticks::tick(POLL_INTERVAL) => {}
                Ok(()) = cluster_changes.changed() => base_ticks::tick(MIN_POLL_INTERVAL).await,
            }
        }
    }

    async fn start_all(self: Arc<Self>, cells: Vec<(u8, String)>) -> Vec<String> {
        let mut starts = Vec::new();
        for (number, host) in cells {
            starts.push(self.clone().start_or_retry(number, host));
        }
        join_all(starts).await.concat()
    }

    /// A failure is retried in the background, because its cause may be the cell's cluster.
    async fn start_or_retry(self: Arc<Self>, number: u8, host: String) -> Vec<String> {
        let error = match self.start_cell(number, &host).await {
            Ok(unserved) => return unserved,
            Err(error) => error,
        };
        progress(&format!("failed to start dedicated-{number}; will retry: {error:#}"));
        let tasks = self.tasks.clone();
        tasks.spawn(async move {
            loop {
                tokio::time::sleep(RETRY_INTERVAL).await;
                if self.start_cell(number, &host).await.is_ok() {
                    return;
                }
            }
        });
        Vec::new()
    }

    async fn start_cell(&self, number: u8, host: &str) -> Result<Vec<String>> {
        let launcher = MemberLauncher {
            options: &self.options,
            layout: &self.layout,
            binary: &self.binary,
            local: &self.local,
            known: self.known.clone(),
        };
        let cell = LocalCell::Dedicated { number, host };
        let unserved = launcher.start_cell(cell, &self.providers, self.backup.as_ref(), &self.tasks).await?;
        if unserved.is_some() {
            progress(&format!("dedicated-{number} is running next to {host}"));
        }
        Ok(unserved.unwrap_or_default())
    }
}

/// Returns the default limit of an organization. Its first two quarantines come on top, and must leave cells for others.
pub(super) fn cells_per_organization(max_cells: u8) -> u32 {
    u32::from(max_cells).div_ceil(3)
}

/// Returns the number and the host of each dedicated cell in the data directory.
fn existing_cells(layout: &DataDirLayout) -> Result<Vec<(u8, String)>> {
    let mut cells = Vec::new();
    for number in 1..=u8::MAX {
        let path = config_file(&layout.dedicated_cell(number), FleetRole::Cell);
        if path.exists() {
            cells.push((number, CellFile::load(&path)?.member().host));
        }
    }
    Ok(cells)
}

/// Returns the number and the host of each cell to add to those with `numbers`.
fn plan(numbers: &[u8], hosts: Vec<String>, max_cells: u8) -> Vec<(u8, String)> {
    let free_numbers = (1..=u8::MAX).filter(|number| !numbers.contains(number));
    free_numbers.zip(hosts).take(usize::from(max_cells).saturating_sub(numbers.len())).collect()
}

#[cfg(test)]
mod tests {
    use clap::{Args, FromArgMatches};

    use super::*;

    #[test]
    fn by_default_one_organization_cannot_take_all_cells() {
        let matches = UpArgs::augment_args(clap::Command::new("up")).try_get_matches_from(["up"]).unwrap();
        let max_cells = UpArgs::from_arg_matches(&matches).unwrap().max_dedicated_cells;
        let limit = cells_per_organization(max_cells);
        let replicas = 3;
        assert!(limit >= replicas && limit + 2 * replicas < u32::from(max_cells), "{limit} of {max_cells}");
    }

    #[test]
    fn new_cells_take_free_numbers_up_to_the_maximum() {
        let dir = tempfile::tempdir().unwrap();
        let layout = DataDirLayout::new(dir.path());
        for cell in [layout.cell(1), layout.dedicated_cell(2)] {
            std::fs::create_dir_all(&cell).unwrap();
            std::fs::write(config_file(&cell, FleetRole::Cell), "host: cell-1").unwrap();
        }
        assert_eq!(existing_cells(&layout).unwrap(), [(2, "cell-1".to_owned())]);
        let hosts = || ["a", "b", "c"].map(str::to_owned).to_vec();
        assert_eq!(plan(&[2], hosts(), 3), [(1, "a".to_owned()), (3, "b".to_owned())]);
        assert!(plan(&[1, 2], hosts(), 1).is_empty());
    }
}
