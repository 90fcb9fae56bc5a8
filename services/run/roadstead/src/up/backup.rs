//! The backup configuration of this fleet's cells.

use std::path::{Path, absolute};

use anyhow::{Context, Result};
use base_files::{ensure_private_dir, read_text, write_private};
use fleet_cell::BackupConfig;

use super::layout::DataDirLayout;
use crate::cli::BackupArgs;
use crate::client::output::print_stderr;

/// Default retention of one week: a mistake made on a Friday can be undone until the next Friday.
const DEFAULT_RETENTION_SECONDS: u64 = 7 * 24 * 3600;

/// Combines the options with those saved at the last start, and saves the result. Omitting an option must not
/// move or shorten the backups.
pub(super) fn resolve_config(
    options: &BackupArgs,
    layout: &DataDirLayout,
    key_encryption_key: Option<&Path>,
    has_kms: bool,
) -> Result<Option<BackupConfig>> {
    if options.no_backup {
        return Ok(None);
    }
    let (file, default_directory) = (layout.root().join("archive.json"), layout.root().join("archive"));
    let mut config = match read_text(&file)? {
        Some(text) => {
            serde_json::from_str(&text).with_context(|| format!("{} is damaged", file.display()))?
        }
        // Paths are relative to the data directory, so that a copy of it uses its own backups.
        None => BackupConfig {
            directory: "archive".into(),
            // If the key-encryption key is stored apart from the data, store the backup key there too.
            key: key_encryption_key
                .map_or_else(|| "archive.key".into(), |key| key.with_added_extension("archive")),
            retention_seconds: DEFAULT_RETENTION_SECONDS,
        },
    };
    config.directory = options.backup_dir.as_ref().map_or(Ok(config.directory), absolute)?;
    config.key = options.backup_key.as_ref().map_or(Ok(config.key), absolute)?;
    config.retention_seconds =
        options.backup_retention.map_or(config.retention_seconds, |time| time.as_secs());
    let saved_json = serde_json::to_vec_pretty(&config)?;
    config.directory = layout.root().join(config.directory);
    config.key = layout.root().join(config.key);
    if config.directory == default_directory {
        ensure_private_dir(&default_directory)?;
    } else if !config.directory.is_dir() {
        print_stderr(&format!(
            "{} is not a directory; backups are paused until it exists",
            config.directory.display()
        ));
    }
    if let Some(bytes) = config.missing_reserve() {
        let (directory, mib) = (config.directory.display(), bytes >> 20);
        print_stderr(&format!(
            "the disk of {directory} has less than {mib} MiB free; backups are paused until it has more"
        ));
    }
    let is_in_data_dir = |key: &Path| key.starts_with(layout.root());
    if !has_kms && is_in_data_dir(&config.key) && key_encryption_key.is_some_and(|key| !is_in_data_dir(key)) {
        print_stderr(&format!(
            "{} can decrypt all backups; move it out of the data directory too, and pass --backup-key",
            config.key.display()
        ));
    }
    let key_check = if has_kms { Ok(()) } else { config.ensure_key() };
    key_check.with_context(|| {
        format!(
            "failed to load the backup key from {}; restore it, or pass --no-backup",
            config.key.display()
        )
    })?;
    write_private(&file, &saved_json)?;
    Ok(Some(config))
}
