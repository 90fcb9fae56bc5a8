//! `roadstead fleet init`: prepares a new fleet's key, database and first operator. It can be repeated.

use std::io::Read;
use std::path::{Path, absolute};

use anyhow::{Context, Result, ensure};
use base_files::{ensure_private_dir, read_text, write_private};
use fleet_manager::DatabaseUrl;
use fleet_model::SecretString;
use fleet_model::fleet::FleetRole;
use fleet_pki::FleetKey;

use super::install::{self, SystemdService};
use super::manager::write_client_files;
use crate::cli::InitArgs;
use crate::client::output::print_line;
use crate::config::{BackupSection, ManagerFile};

pub async fn run(args: InitArgs) -> Result<()> {
    if args.install {
        install::check_requirements()?;
    }
    let path = absolute(&args.config)?;
    let file = ManagerFile::load(&path)?;
    let (layout, key_file, database, url) =
        (file.layout(), file.key_file(), file.database_url()?, file.url()?);
    if let Some(backup) = &file.backup {
        check_backup_store(backup).await?;
    }
    if !layout.root().is_dir() {
        ensure_private_dir(layout.root())?;
    }
    let service = args
        .install
        .then(|| SystemdService::install(FleetRole::Manager, &path, layout.root()))
        .transpose()?;
    let is_initialized = is_initialized(&database).await?;
    let key = load_or_create_key(&key_file, is_initialized)?;
    // The password is stored before the database changes, so that a repeated command finds it. On another
    // manager's machine the account exists already, and keeps its password.
    let has_password = !is_initialized || layout.admin_password().exists();
    let password =
        if has_password { load_or_create_password(&layout.admin_password())? } else { random_password()? };
    let fleet = fleet_manager::init_fleet(&database, &key, None).await?;
    if !is_initialized || !layout.admin_token().exists() {
        let token = fleet_manager::create_first_operator(&database, &args.email, &password).await?;
        write_private(&layout.admin_token(), format!("{token}\n").as_bytes())?;
    }
    write_client_files(&file, &url, &fleet.ca_pem)?;
    install::give_to_directory_owner(layout.root())?;
    if !key_file.starts_with(layout.root()) {
        install::give_to_service_user(FleetRole::Manager, &key_file)?;
    }

    let state = if fleet.created { "created a fleet" } else { "found an initialized fleet" };
    print_line(&format!("{state} in {database}; its CA hash is {}", fleet.ca_hash))?;
    print_line(&format!("operator token: {}", layout.admin_token().display()))?;
    if has_password {
        let password_file = layout.admin_password();
        print_line(&format!(
            "console: {url}, as {} with the password in {}",
            args.email,
            password_file.display()
        ))?;
    }
    if file.backup.is_none() {
        print_line(
            "warning: there is no `backup` section, so neither the clusters nor the database are backed up",
        )?;
    }
    print_line(&format!(
        "warning: keep a copy of {} outside the fleet. Every manager needs it, and without it no backup can be read",
        key_file.display()
    ))?;
    match service {
        Some(service) => print_line(&format!("{}\nnext:", service.start()?))?,
        None => print_line(&format!("next:\n  roadstead manager run --config {}", path.display()))?,
    }
    Ok(print_line(&format!(
        "  roadstead fleet token create --role cell --zone a --data {}",
        layout.root().display()
    ))?)
}

/// Fails unless the store is reachable and writable, and honors conditional writes.
pub async fn check_backup_store(backup: &BackupSection) -> Result<()> {
    let mut options = backup.options.clone();
    options.extend(backup.credentials()?);
    // The URL is not repeated here, because it may be invalid for containing a password.
    let store = base_object_store::open(&backup.url, &options).context("invalid backup settings")?;
    base_object_store::check(store.as_ref())
        .await
        // The store's errors repeat their causes, which `chain` leaves out.
        .map_err(|error| {
            anyhow::anyhow!("cannot use {} for backups: {}", backup.url, base_error::chain(&error))
        })
}

/// Returns true if the database has a fleet CA, which only its own fleet key can decrypt.
pub async fn is_initialized(database: &DatabaseUrl) -> Result<bool> {
    fleet_manager::is_initialized(database)
        .await
        .with_context(|| format!("failed to read the database ({database})"))
}

/// Loads the fleet key. A missing one is created only for a database that does not depend on one yet.
pub fn load_or_create_key(file: &Path, is_initialized: bool) -> Result<FleetKey> {
    ensure!(
        file.exists() || !is_initialized,
        "the database already holds a fleet, but its key {} is missing; copy it from another manager, or restore \
         your copy",
        file.display()
    );
    FleetKey::create(file)
}

/// Returns the password in `file`, after generating it if the file is missing.
pub fn load_or_create_password(file: &Path) -> Result<SecretString> {
    if let Some(existing) = read_text(file)? {
        return Ok(SecretString::new(existing.trim()));
    }
    let password = random_password()?;
    write_private(file, format!("{}\n", password.expose()).as_bytes())?;
    Ok(password)
}

fn random_password() -> Result<SecretString> {
    let mut bytes = [0u8; 18];
    std::fs::File::open("/dev/urandom")
        .and_then(|mut file| file.read_exact(&mut bytes))
        .context("failed to read random bytes")?;
    Ok(SecretString::new(bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>()))
}
