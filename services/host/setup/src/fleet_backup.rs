//! Read-only access to a fleet's bucket, for a rehearsal or an export. Start at [`FleetBackup::read`].
//!
//! The database is restored into a temporary file, and no manager is started on it. Nothing can therefore act on its
//! members, mail server, webhooks or audit sinks.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result};
use base_ids::FleetId;
use cell_server::{BackupReader, DirectoryBackupKey};
use fleet_model::fleet::FleetSecrets;
use fleet_model::recovery::RecoveringCluster;
use fleet_model::shard::ShardName;
use fleet_pki::BackupKeyWrapper;
use host_config::ManagerFile;
use manager_server::{DatabaseUrl, ManagerConfig, RecoveredFleet};
use tempfile::TempDir;

const DATABASE_FILE: &str = "rehearsal.db";

/// A fleet as its bucket describes it. Dropping it deletes the temporary database.
pub(crate) struct FleetBackup {
    pub config: ManagerConfig,
    pub fleet: RecoveredFleet,
    pub clusters: Vec<RecoveringCluster>,
    directory: TempDir,
}

impl FleetBackup {
    /// Reads the dump and the journal from the bucket that the manager's configuration file names.
    pub async fn read(config_file: &Path, fleet_id: Option<FleetId>) -> Result<FleetBackup> {
        let directory = tempfile::Builder::new().permissions(Permissions::from_mode(0o700)).tempdir();
        let directory = directory.context("failed to create a temporary directory")?;
        let file = ManagerFile::load(&std::path::absolute(config_file)?)?;
        crate::recover::require_fleet_key(&file.key_file())?;
        let config = file.into_bucket_config()?;

        let database = directory.path().join(DATABASE_FILE);
        let now = jiff::Timestamp::now();
        let (fleet, clusters) = manager_server::rehearse_recovery(&config, fleet_id, &database, now).await?;
        Ok(FleetBackup { config, fleet, clusters, directory })
    }

    /// Decrypts the fleet CA, as a recovery does.
    pub async fn check_fleet_ca(&self) -> Result<()> {
        let database = DatabaseUrl::Sqlite(self.directory.path().join(DATABASE_FILE));
        manager_server::init_fleet(&database, &self.config.fleet_key).await?;
        Ok(())
    }

    /// Opens the backups of the clusters in `shard`. `backup_key` replaces the configuration's `backup.keyFile`.
    pub fn open_reader(&self, shard: &ShardName, backup_key: Option<&Path>) -> Result<BackupReader> {
        let settings = self.config.backup.as_ref().context("the manager has no `backup` section")?;
        let wrapper: Arc<dyn BackupKeyWrapper> = match (backup_key, &self.config.directory_backup_key) {
            (Some(file), _) => Arc::new(DirectoryBackupKey::new(file.to_owned(), None)),
            (None, Some(key)) => key.clone(),
            (None, None) => Arc::new(self.config.fleet_key.clone()),
        };
        BackupReader::open(&settings.for_shard(shard), &self.secrets(shard), wrapper)
            .context("failed to open the clusters' backups")
    }

    /// Returns the credentials that the shard's cells get, so that a rehearsal tests them. Without any, returns the
    /// manager's.
    fn secrets(&self, shard: &ShardName) -> FleetSecrets {
        let config = &self.config;
        let of_cells = config.shard_credentials(shard).filter(|credentials| !credentials.is_empty());
        let credentials =
            of_cells.or(config.manager_backup_credentials.as_ref()).unwrap_or(&config.backup_credentials);
        FleetSecrets { backup_credentials: credentials.clone() }
    }
}
