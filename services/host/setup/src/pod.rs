//! `roadstead pod`: the commands of the Helm chart's Job and init containers.
//!
//! Each does nothing once its work is done, so a pod that has a volume starts without a manager, a database or a bucket.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use base_files::{lock_dir, write_private};
use client_cli::args::{DEFAULT_OPERATOR_EMAIL, InitArgs};
use client_cli::output::print_line;
use fleet_member::{JoinOptions, Member};
use fleet_model::fleet::FleetRole;
use futures::future::LocalBoxFuture;
use host_config::{ManagerFile, MemberSettings, default_path, name_or_host_name};
use host_kubernetes::HostCluster;
use host_roles::process::StopSignals;

use crate::{init, join};

/// Delay between two attempts to join. The kubelet's own delay after a failure grows to five minutes.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Debug, clap::Subcommand)]
pub enum PodCommand {
    /// Create Secrets with 64 random hexadecimal digits, unless they exist
    CreateSecrets {
        /// A Secret in the pod's namespace, and its key
        #[arg(value_name = "NAME/KEY")]
        secrets: Vec<String>,
    },
    /// Run `fleet init`, unless this volume has been initialized
    Init {
        /// File that contains the first operator's password
        #[arg(long, value_name = "FILE")]
        password_file: PathBuf,
    },
    /// Enroll with the pod's service account token, unless this volume has a valid certificate
    Join {
        /// `cell`, `gateway`, `edge` or `provider`
        role: String,
        /// File that contains the projected token
        #[arg(long, value_name = "FILE")]
        token_file: PathBuf,
        /// File that contains the hash of the fleet CA, once a manager has published it
        #[arg(long, value_name = "FILE")]
        ca_hash_file: PathBuf,
    },
}

/// Runs `roadstead pod`.
pub fn run(command: PodCommand) -> LocalBoxFuture<'static, Result<()>> {
    Box::pin(async move {
        // The first process of a container ignores every signal that it does not handle.
        let mut signals = StopSignals::listen()?;
        tokio::select! {
            outcome = execute(command) => outcome,
            () = signals.recv() => bail!("stopped by a signal"),
        }
    })
}

async fn execute(command: PodCommand) -> Result<()> {
    match command {
        PodCommand::CreateSecrets { secrets } => create_secrets(&secrets).await,
        PodCommand::Init { password_file } => init_manager(&password_file).await,
        PodCommand::Join { role, token_file, ca_hash_file } => {
            let role = FleetRole::parse(&role).with_context(|| format!("{role:?} is not a role"))?;
            join_fleet(role, &token_file, &ca_hash_file).await
        }
    }
}

async fn create_secrets(secrets: &[String]) -> Result<()> {
    let cluster = HostCluster::connect()?;
    for secret in secrets {
        let (name, key) = secret.split_once('/').with_context(|| format!("{secret:?} is not NAME/KEY"))?;
        let value = init::random_hex::<32>()?.expose().to_owned();
        let is_new = cluster.create_secret(name, key, value).await;
        let is_new = is_new.with_context(|| format!("failed to create the Secret {name}"))?;
        print_line(&format!("the Secret {name} {}", if is_new { "was created" } else { "exists already" }))?;
    }
    Ok(())
}

async fn init_manager(password_file: &Path) -> Result<()> {
    let config = default_path(FleetRole::Manager);
    let layout = ManagerFile::load(&config)?.layout();
    if layout.admin_token().exists() {
        return Ok(());
    }

    // Whichever manager is first creates the account, so all of them must have the same password.
    host_installer::prepare_data_dir(FleetRole::Manager, layout.root())?;
    write_private(&layout.admin_password(), read(password_file)?.as_bytes())?;
    init::run(InitArgs { config, email: DEFAULT_OPERATOR_EMAIL.parse()?, install: false }).await
}

async fn join_fleet(role: FleetRole, token_file: &Path, ca_hash_file: &Path) -> Result<()> {
    let settings = MemberSettings::load(role, &default_path(role))?;
    host_installer::prepare_data_dir(role, &settings.data_dir)?;
    let _lock = lock_dir(&settings.data_dir)?;
    if Member::load(&settings.data_dir, &[])?.is_some_and(|member| !member.is_expired()) {
        return Ok(());
    }

    let mut last_problem = String::new();
    let member = loop {
        let problem = match try_to_join(&settings, token_file, ca_hash_file).await {
            Ok(member) => break member,
            Err(error) => base_error::chain(&*error).to_string(),
        };
        if problem != last_problem {
            print_line(&format!("failed to join; will retry: {problem}"))?;
            last_problem = problem;
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    };
    Ok(print_line(&format!("{role} {} has joined the fleet in zone {}", member.name(), member.zone()))?)
}

/// Reads both files anew, because the kubelet replaces them.
async fn try_to_join(settings: &MemberSettings, token_file: &Path, ca_hash_file: &Path) -> Result<Member> {
    let options = JoinOptions {
        managers: settings.managers.clone(),
        token: read(token_file)?,
        ca_hash: read(ca_hash_file).context("no manager has published the fleet CA yet")?,
        role: settings.role,
        name: name_or_host_name(settings.name.as_ref())?,
        id: None,
        dedicated: false,
        report: settings.report().await?,
    };
    let listeners = join::bind_advertised_ports(settings).await?;
    Ok(fleet_member::join(&settings.data_dir, &options, listeners).await?)
}

fn read(file: &Path) -> Result<String> {
    base_text::read_value(file).with_context(|| format!("cannot read {}", file.display()))
}
