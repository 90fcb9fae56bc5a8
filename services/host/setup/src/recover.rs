//! `roadstead fleet recover`: restores a lost database from the bucket, and prepares this machine as `init` does.
//! `roadstead fleet take-over` chooses an existing one.

use std::path::{Path, PathBuf, absolute};

use anyhow::{Result, ensure};
use base_files::write_private;
use client_cli::args::RecoverArgs;
use client_cli::output::{print_line, print_stderr, print_stop_preview};
use fleet_model::fleet::FleetRole;
use fleet_model::stops::Stop;
use futures::future::LocalBoxFuture;
use host_config::ManagerFile;
use host_installer::SystemdService;
use host_roles::manager::write_client_files;
use manager_server::{OBJECTION_WAIT, RecoverOptions};

/// Runs `roadstead fleet recover`.
pub fn run(args: RecoverArgs) -> LocalBoxFuture<'static, Result<()>> {
    Box::pin(execute(args))
}

/// Runs `roadstead fleet take-over`.
pub fn take_over(config: PathBuf) -> LocalBoxFuture<'static, Result<()>> {
    Box::pin(async move {
        let file = ManagerFile::load(&absolute(&config)?)?;
        require_fleet_key(&file.key_file())?;
        let config = file.to_read_only_config()?;
        host_installer::prepare_data_dir(FleetRole::Manager, file.layout().root())?;

        print_stop_preview(Stop::DatabaseCopy);
        print_wait();
        let outcome = manager_server::take_over(&config, OBJECTION_WAIT, jiff::Timestamp::now()).await;
        host_installer::give_to_directory_owner(file.layout().root())?;
        Ok(print_line(&format!(
            "{} continues the fleet, with the owner ID {}. Start the managers, and release the brake once no other \
             copy runs. If you back up the database yourself, do so now, because older dumps no longer catch up.",
            config.database, outcome?
        ))?)
    })
}

fn print_wait() {
    print_stderr(&format!(
        "checking for up to {} s that no manager of the fleet is running",
        OBJECTION_WAIT.as_secs()
    ));
}

/// Fails if the key file is missing. A new key would not decrypt the backups.
pub(crate) fn require_fleet_key(key_file: &Path) -> Result<()> {
    ensure!(key_file.exists(), "the fleet key {} is missing; restore your copy of it", key_file.display());
    Ok(())
}

async fn execute(args: RecoverArgs) -> Result<()> {
    if args.rehearse || args.list_backups.is_some() {
        return crate::rehearsal::run(&args).await;
    }

    if args.install {
        host_installer::check_requirements()?;
    }
    let path = absolute(&args.config)?;
    let file = ManagerFile::load(&path)?;
    let layout = file.layout();
    let key_file = file.key_file();
    let url = file.url()?;
    require_fleet_key(&key_file)?;
    ensure!(
        args.drill_from.is_none() || !layout.manager_url().exists(),
        "{} belongs to another manager; give the drill an empty dataDir of its own",
        layout.root().display()
    );

    // Without --take-over, the recovery refuses to remove the cells, and says why.
    if args.cells_lost && args.take_over {
        args.yes_arg.confirm("remove all cells for good, and lose the writes that are not in the backups")?;
    }

    host_installer::prepare_data_dir(FleetRole::Manager, layout.root())?;
    let config = file.to_manager_config()?;
    let service = args
        .install
        .then(|| SystemdService::install(FleetRole::Manager, &path, layout.root()))
        .transpose()?;
    let options = RecoverOptions {
        cells_lost: args.cells_lost,
        take_over: args.take_over.then_some(OBJECTION_WAIT),
        ignore_running_cells: args.ignore_running_cells,
        fleet: args.fleet_id,
    };
    if args.take_over {
        print_wait();
    }

    let now = jiff::Timestamp::now();
    let recovered = if let Some(production) = &args.drill_from {
        let production = ManagerFile::load(&absolute(production)?)?.into_bucket_config()?;
        manager_server::start_drill(&config, &production, args.fleet_id, now).await?
    } else if let Some(original) = &args.copy_from {
        let original = ManagerFile::load(&absolute(original)?)?.into_bucket_config()?;
        manager_server::recover_into_new_store(&config, &original, options, now).await?
    } else {
        manager_server::recover_fleet(&config, options, now).await?
    };
    // `admin.password` is not written again, because the database has only the password's hash.
    write_private(&layout.admin_token(), format!("{}\n", recovered.operator_token).as_bytes())?;
    let fleet = manager_server::init_fleet(&config.database, &config.fleet_key).await?;
    write_client_files(&file, &url, &fleet.ca_pem)?;
    host_installer::give_to_directory_owner(layout.root())?;
    if !key_file.starts_with(layout.root()) {
        host_installer::give_to_service_user(FleetRole::Manager, &key_file)?;
    }

    print_line(&format!(
        "restored the fleet {} into {}, from the dump of {} and {} later changes; clusters: {}",
        recovered.fleet,
        config.database,
        base_clock::rfc3339(recovered.dump_created_at),
        recovered.journal_entries,
        recovered.clusters
    ))?;
    for warning in &recovered.warnings {
        print_line(&format!("warning: {warning}"))?;
    }
    print_line(&format!("the operator token is in {}", layout.admin_token().display()))?;
    match service {
        Some(service) => print_line(&format!("{}\nnext:", service.start()?))?,
        None => {
            let command = host_installer::run_command(FleetRole::Manager, &path, layout.root());
            print_line(&format!("next:\n  {command}"))?
        }
    }
    print_line("  # start the other managers; on a new machine, run `roadstead fleet init` first")?;
    let data = layout.root().display();
    if args.cells_lost || args.drill_from.is_some() {
        print_line(&format!(
            "  roadstead fleet token create --role cell --zone a --data {data}   # once for each new member\n  \
             roadstead fleet recovery-status --data {data}"
        ))?;
    }
    if args.take_over {
        print_line(&format!("  roadstead fleet brake release --data {data}   # once no other copy runs"))?;
    }
    Ok(print_line(&format!("  roadstead fleet status --data {data}"))?)
}
