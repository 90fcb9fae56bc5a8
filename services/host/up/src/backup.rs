//! The backup settings: a directory by default, or an object store.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, absolute};

use anyhow::{Context, Result, ensure};
use base_files::{ensure_private_dir, read_text, write_private};
use cell_server::BackupConfig;
use client_cli::args::BackupArgs;
use client_cli::layout::DataDirLayout;
use client_cli::output::print_stderr;
use fleet_pki::FleetKey;
use host_config::{BackupSection, LocalBackupSection, TimeSpan};
use host_setup::init::check_backup_store;

#[derive(Default)]
pub(super) struct BackupPlan {
    /// The manager's setting.
    pub fleet: Option<BackupSection>,
    /// The cells' own setting. A directory has one, because another key than the fleet key protects it.
    pub cells: Option<LocalBackupSection>,
}

/// Combines the options with those saved at the last start, and saves the result. Omitting an option must not
/// move or shorten the backups.
pub(super) async fn resolve(
    options: &BackupArgs,
    layout: &DataDirLayout,
    key_encryption_key: Option<&Path>,
    kms_plugin: Option<&Path>,
) -> Result<BackupPlan> {
    if options.no_backup {
        return Ok(BackupPlan::default());
    }
    if let Some(store) = resolve_object_store(options, layout).await? {
        claim_location(layout, store.url.as_str())?;
        return Ok(BackupPlan { fleet: Some(store), cells: None });
    }
    let BackupConfig { directory, key, retention_seconds } =
        resolve_directory(options, layout, key_encryption_key, kms_plugin.is_some())?;
    let retention = TimeSpan { seconds: retention_seconds };
    let url = url::Url::from_file_path(&directory).ok().context("the backup directory has no file:// URL")?;
    if directory != layout.root().join("backups") {
        claim_location(layout, url.as_str())?;
    }
    Ok(BackupPlan {
        fleet: Some(BackupSection {
            retention,
            key_file: key,
            kms_plugin: kms_plugin.map(Path::to_owned),
            ..BackupSection::new(url.into())
        }),
        cells: Some(LocalBackupSection { directory, key_file: None, retention }),
    })
}

/// Records that this data directory uses the backups at `url`.
///
/// # Errors
/// Fails in a copy of a data directory that uses them too. Each would replay the other's journal, including purges.
fn claim_location(layout: &DataDirLayout, url: &str) -> Result<()> {
    let file = layout.root().join("backup-owner");
    let record = read_text(&file)?.unwrap_or_default();
    if let Some((recorded_url, original)) = record.split_once('\n') {
        ensure!(
            recorded_url != url || !is_copy_of(layout, &DataDirLayout::new(Path::new(original))),
            "{} is a copy of {original}, and sharing its backups could delete the original's clusters; \
             pass another --backup-dir or --backup-url, or --no-backup, or remove the original",
            layout.root().display()
        );
    }
    write_private(&file, format!("{url}\n{}", layout.root().display()).as_bytes())
}

/// Returns true if `original` is another directory that still holds the same fleet.
fn is_copy_of(layout: &DataDirLayout, original: &DataDirLayout) -> bool {
    let inode = |dir: &DataDirLayout| fs::metadata(dir.root()).ok().map(|found| (found.dev(), found.ino()));
    let key = |dir: &DataDirLayout| FleetKey::load(&dir.fleet_key()).ok().map(|key| key.seed_id());
    inode(layout) != inode(original) && key(original).is_some() && key(original) == key(layout)
}

/// Returns the object store that this or an earlier start has chosen, unless the options choose a directory.
async fn resolve_object_store(options: &BackupArgs, layout: &DataDirLayout) -> Result<Option<BackupSection>> {
    let file = layout.root().join("backup-store.yaml");
    if options.backup_dir.is_some() {
        return base_files::remove_if_present(&file).map(|()| None);
    }

    let saved: Option<BackupSection> = read_text(&file)?
        .map(|text| base_yaml::from_str(&text))
        .transpose()
        .with_context(|| format!("{} is damaged", file.display()))?;

    let mut store = match (saved.clone(), options.backup_url.clone()) {
        (None, None) => return Ok(None),
        (None, Some(url)) => BackupSection::new(url),
        (Some(saved), url) => BackupSection { url: url.unwrap_or(saved.url), ..saved },
    };
    store.retention = options.backup_retention.map_or(store.retention, TimeSpan::from);
    store.credentials_file =
        options.backup_options.as_ref().map(absolute).transpose()?.or(store.credentials_file);

    // A store that has worked before must not prevent a start while it is unreachable.
    if saved.as_ref() != Some(&store) {
        check_backup_store(&store).await?;
        write_private(&file, host_config::to_yaml(&store)?.as_bytes())?;
        print_stderr(&format!(
            "backups can be read only with {}; keep a copy of it",
            layout.fleet_key().display()
        ));
    }
    Ok(Some(store))
}

fn resolve_directory(
    options: &BackupArgs,
    layout: &DataDirLayout,
    key_encryption_key: Option<&Path>,
    has_kms: bool,
) -> Result<BackupConfig> {
    let file = layout.root().join("backup.json");
    let default_directory = layout.root().join("backups");
    let mut config = match read_text(&file)? {
        Some(text) => {
            serde_json::from_str(&text).with_context(|| format!("{} is damaged", file.display()))?
        }
        // Paths are relative to the data directory, so that a copy of it uses its own backups.
        None => BackupConfig {
            directory: "backups".into(),
            // If the key-encryption key is stored apart from the data, store the backup key there too.
            key: key_encryption_key.map(|key| key.with_added_extension("backup")),
            retention_seconds: BackupSection::default_retention().seconds,
        },
    };

    config.directory = options.backup_dir.as_ref().map_or(Ok(config.directory), absolute)?;
    let key = options.backup_key.as_ref().map(absolute).transpose()?.or(config.key);
    let key = key.unwrap_or_else(|| "backup.key".into());
    config.key = Some(key.clone());
    config.retention_seconds =
        options.backup_retention.map_or(config.retention_seconds, |time| time.as_secs());

    let saved_json = serde_json::to_vec_pretty(&config)?;
    config.directory = layout.root().join(config.directory);
    let key = layout.root().join(key);
    config.key = Some(key.clone());
    if config.directory == default_directory {
        ensure_private_dir(&default_directory)?;
    } else if !config.directory.is_dir() {
        print_stderr(&format!(
            "{} is not a directory; backups are paused until it exists and the fleet is restarted",
            config.directory.display()
        ));
    }

    if let Some(bytes) = config.missing_reserve() {
        let directory = config.directory.display();
        let mib = bytes >> 20;
        print_stderr(&format!(
            "the disk of {directory} has less than {mib} MiB free; backups are paused until it has more"
        ));
    }

    let is_in_data_dir = |key: &Path| key.starts_with(layout.root());
    if !has_kms && is_in_data_dir(&key) && key_encryption_key.is_some_and(|key| !is_in_data_dir(key)) {
        print_stderr(&format!(
            "{} can decrypt all backups; move it out of the data directory too, and pass --backup-key",
            key.display()
        ));
    }

    let key_check = if has_kms { Ok(()) } else { config.ensure_key() };
    key_check.with_context(|| {
        format!("failed to load the backup key from {}; restore it, or pass --no-backup", key.display())
    })?;

    write_private(&file, &saved_json)?;
    Ok(config)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copy_cannot_share_backups_while_the_original_exists() {
        let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
        let original = DataDirLayout::new(dirs[0].path());
        let copy = DataDirLayout::new(dirs[1].path());
        let copy_files = || {
            for name in ["fleet.key", "backup-owner"] {
                fs::copy(original.root().join(name), copy.root().join(name)).unwrap();
            }
        };
        FleetKey::create(&original.fleet_key()).unwrap();
        claim_location(&original, "s3://shared").unwrap();
        claim_location(&original, "s3://shared").unwrap();
        copy_files();
        fleet_pki::add_fleet_key(&original.fleet_key()).unwrap();
        assert!(claim_location(&copy, "s3://shared").is_err());
        claim_location(&copy, "s3://other").unwrap();

        copy_files();
        fs::remove_dir_all(original.root()).unwrap();
        claim_location(&copy, "s3://shared").unwrap();
    }
}
