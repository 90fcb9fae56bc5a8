//! Contexts: the stored sessions of several fleets, each under a name.
//!
//! The current one is `login.json`, which the Terraform provider also reads. The others are `contexts/NAME.json` next
//! to it. If a crash leaves a context in both places, `login.json` counts.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow};
use base_files::{ensure_private_dir, remove_if_present, write_private};
use serde::Serialize;

use super::connect;
use super::login::{StoredLogin, load_stored_login, login_file_path, read_login};
use super::session::{DefaultCluster, DefaultStore};
use crate::args::ConnectionArgs;
use crate::args::sso::ContextCommand;
use crate::exit::CliError;
use crate::output::{TableColumns, print_document, print_fields, print_line, print_list};

/// A context without its secret.
#[derive(Serialize)]
struct ContextSummary {
    name: String,
    current: bool,
    server: String,
    organization: Option<base_ids::Slug>,
    cluster: Option<DefaultCluster>,
}

const COLUMNS: TableColumns<ContextSummary> = TableColumns {
    names: &["NAME", "CURRENT", "SERVER", "ORGANIZATION", "CLUSTER"],
    optional: &["ORGANIZATION"],
    row: |context| {
        let organization = context.organization.as_ref().map_or_else(|| "-".to_owned(), ToString::to_string);
        let current = if context.current { "*" } else { "-" };
        let cluster =
            context.cluster.as_ref().map_or_else(|| "-".to_owned(), |cluster| cluster.name.to_string());
        vec![context.name.clone(), current.to_owned(), context.server.clone(), organization, cluster]
    },
};

/// Returns the name of a session's context. The default comes from the server's host and port.
pub(super) fn name_of(login: &StoredLogin) -> String {
    let address = login.server.trim_start_matches("https://").trim_end_matches('/');
    login
        .context
        .clone()
        .unwrap_or_else(|| address.replace(|c: char| !c.is_ascii_alphanumeric() && c != '.', "-"))
}

fn current_path() -> Result<PathBuf> {
    login_file_path()
        .ok_or_else(|| anyhow!("cannot store the session because HOME is not set; set ROADSTEAD_CONFIG"))
}

fn other_path(current: &Path, name: &str) -> PathBuf {
    current.with_file_name("contexts").join(format!("{name}.json"))
}

/// Loads the context `name`, or else the current one if there is one.
///
/// # Errors
/// `NotSignedIn` if the named context does not exist. Another fleet is never used in its place.
pub(super) fn load(name: Option<&str>) -> Result<Option<StoredLogin>> {
    let Some(name) = name else { return load_stored_login() };
    if let Some(current) = load_stored_login().ok().flatten().filter(|login| name_of(login) == name) {
        return Ok(Some(current));
    }
    let missing = || {
        CliError::NotSignedIn(format!(
            "there is no context {name}; sign in with `roadstead login URL --context {name}`"
        ))
    };
    Ok(Some(read_login(&other_path(&current_path()?, name))?.ok_or_else(missing)?))
}

/// Stores `login` as the current context. The previous one keeps its name, unless `login` has that name.
pub(super) fn make_current(login: &StoredLogin) -> Result<()> {
    let path = current_path()?;
    let name = name_of(login);
    // A damaged file is replaced.
    if let Some(previous) = load_stored_login().ok().flatten().filter(|previous| name_of(previous) != name) {
        write(&other_path(&path, &name_of(&previous)), &previous)?;
    }
    write(&path, login)?;
    remove_if_present(&other_path(&path, &name))
}

/// Sets or clears the default cluster of a context, which need not be the current one.
pub(super) fn set_cluster(name: &str, cluster: Option<DefaultCluster>) -> Result<()> {
    let login = load(Some(name))?.context("the context is gone")?;
    let current = current_path()?;
    let is_current = super::login::current_context().as_deref() == Some(name);
    write(&if is_current { current } else { other_path(&current, name) }, &StoredLogin { cluster, ..login })
}

/// Deletes a context. If it was the current one, none is current afterward.
pub(super) fn remove(name: &str) -> Result<()> {
    let path = current_path()?;
    remove_if_present(&other_path(&path, name))?;
    if super::login::current_context().as_deref() == Some(name) { remove_if_present(&path) } else { Ok(()) }
}

fn write(path: &Path, login: &StoredLogin) -> Result<()> {
    ensure_private_dir(path.parent().unwrap_or(Path::new(".")))?;
    write_private(path, &serde_json::to_vec_pretty(login)?)?;
    Ok(())
}

/// Runs `roadstead context`.
pub async fn run(connection: &ConnectionArgs, command: ContextCommand) -> Result<()> {
    match command {
        ContextCommand::Get(output_args) => {
            let fleet = connect(connection)?;
            let name = match &fleet.default_store {
                Some(DefaultStore::Context(name)) => Some(name.as_str()),
                _ => None,
            };
            let server = fleet.client.server();
            let cluster = fleet.default_cluster()?;
            if !output_args.output.is_table() {
                let organization = &fleet.organization;
                let context = serde_json::json!({"name": name, "server": server, "organization": organization, "cluster": cluster});
                return print_document(output_args.output, &context);
            }

            let cluster = cluster.map(|cluster| format!("{} of {}", cluster.name, cluster.organization));
            print_fields(&[
                ("Context", name.unwrap_or("none").to_owned()),
                ("Server", server.to_owned()),
                ("Default cluster", cluster.unwrap_or_else(|| "none".to_owned())),
            ])
        }
        ContextCommand::Update { cluster: Some(cluster), org_args, .. } => {
            let fleet = connect(connection)?;
            let cluster = fleet.client.cluster(&fleet.org(&org_args).await?, &cluster).await?;
            fleet.set_default_cluster(Some((&cluster).into()))?;
            Ok(print_line(&format!("The default cluster is {} of {}.", cluster.name, cluster.organization))?)
        }
        ContextCommand::Update { cluster: None, .. } => {
            connect(connection)?.set_default_cluster(None)?;
            Ok(print_line("There is no default cluster now.")?)
        }
        ContextCommand::Use { name } => {
            make_current(&load(Some(&name))?.context("the context is gone")?)?;
            Ok(print_line(&format!("The current context is {name}."))?)
        }
        ContextCommand::List { output_args } => {
            let current = current_path()?;
            let others =
                std::fs::read_dir(current.with_file_name("contexts")).into_iter().flatten().flatten();
            let mut contexts = Vec::new();
            for path in std::iter::once(current.clone()).chain(others.map(|entry| entry.path())) {
                if path.extension().is_some_and(|extension| extension == "json")
                    && let Some(login) = read_login(&path)?
                {
                    let name = name_of(&login);
                    let StoredLogin { server, organization, cluster, .. } = login;
                    contexts.push(ContextSummary {
                        name,
                        current: path == current,
                        server,
                        organization,
                        cluster,
                    });
                }
            }
            contexts.sort_by(|left, right| left.name.cmp(&right.name));
            contexts.dedup_by(|later, earlier| later.name == earlier.name);
            print_list(output_args.output, &contexts, &COLUMNS)
        }
    }
}
