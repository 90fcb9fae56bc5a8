//! `roadstead cluster kubeconfig`, and `roadstead cluster token`, the exec plug-in that such a kubeconfig runs.
//!
//! The plug-in asks a manager every time, so signing out or losing a role affects the next command. It falls back to
//! its last token only if no manager answers ([`token_cache`]).

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use base_files::{ensure_private_dir, read_text, write_private};
use base_ids::Slug;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use fleet_client::cluster_path;
use fleet_model::access::ClusterAccessToken;
use fleet_model::{Cluster, ClusterRef, CreateKubeconfig};
use serde_json::{Value, json};

use super::FleetSession;
use super::token_cache::{self, BearerToken, CachedToken};
use crate::args::{ConnectionArgs, KubeconfigArgs, OrgArgs};
use crate::output::{print_line, print_raw, print_stderr};

const EXEC_API_VERSION: &str = "client.authentication.k8s.io/v1";

/// Writing a kubeconfig takes milliseconds, so a lock that is held for 5 s was left behind.
const LOCK_ATTEMPTS: u32 = 100;
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Prints a kubeconfig, or merges it into the user's.
pub(super) async fn run(
    fleet: &FleetSession,
    connection: &ConnectionArgs,
    args: KubeconfigArgs,
) -> Result<()> {
    let org = fleet.org(&args.org_args).await?;
    let text = if args.certificate || args.expires_in.is_some() {
        let seconds = args.expires_in.map(|time| u32::try_from(time.as_secs()).unwrap_or(u32::MAX));
        let request = CreateKubeconfig { expires_in_seconds: seconds };
        let created = fleet.client.create_kubeconfig(&org, &args.cluster, &request).await?;
        // Print to standard error, because standard output is usually redirected to a file.
        print_stderr(&format!("valid until {}", created.expires_at));
        created.kubeconfig
    } else {
        let cluster = fleet.client.cluster(&org, &args.cluster).await?;
        let token = request_token(fleet, &org, &ClusterRef::Id(cluster.id)).await?;
        to_yaml(&with_exec_plugin(&cluster, &token, exec_config(connection, &cluster)?))?
    };
    if !args.merge {
        return Ok(print_raw(&text)?);
    }
    let path = default_path()?;
    let new = serde_yaml::from_str::<Value>(&text)?;
    merge_into_file(&path, &new).await?;
    let context = new["current-context"].as_str().unwrap_or_default();
    Ok(print_line(&format!("{context} is the current context in {}", path.display()))?)
}

/// Prints a token as an `ExecCredential`.
pub(super) async fn print_token(
    fleet: &FleetSession,
    org_args: &OrgArgs,
    cluster: &ClusterRef,
) -> Result<()> {
    // Finding the default organization may need the manager too.
    let request = async {
        let issued = request_token(fleet, &fleet.org(org_args).await?, cluster).await?;
        anyhow::Ok(BearerToken { token: issued.token, expires_at: issued.expires_at })
    };
    let token = match token_cache::directory() {
        Some(directory) => {
            let target = format!("{}/{cluster}", org_args.org.as_ref().map_or("", Slug::as_str));
            let cached =
                CachedToken::new(directory, fleet.client.server(), fleet.client.credential(), &target);
            cached.request_or_reuse(request, jiff::Timestamp::now()).await?
        }
        None => request.await?,
    };

    let status = json!({"token": token.token, "expirationTimestamp": format!("{:.0}", token.expires_at)});
    let credential = json!({"apiVersion": EXEC_API_VERSION, "kind": "ExecCredential", "status": status});
    Ok(print_line(&credential.to_string())?)
}

async fn request_token(fleet: &FleetSession, org: &Slug, cluster: &ClusterRef) -> Result<ClusterAccessToken> {
    Ok(fleet.client.post(&format!("{}/token", cluster_path(org, cluster)), None::<&()>).await?)
}

fn with_exec_plugin(cluster: &Cluster, token: &ClusterAccessToken, exec: Value) -> Value {
    // A kubeconfig with a certificate has the same name, so one replaces the other in a merge.
    let name = format!("{}_{}", cluster.organization, cluster.name);
    let mut server =
        json!({"server": token.server, "certificate-authority-data": STANDARD.encode(&token.ca_pem)});
    if let Some(tls_name) = &token.tls_server_name {
        server["tls-server-name"] = json!(tls_name);
    }
    json!({
        "apiVersion": "v1", "kind": "Config", "current-context": name,
        "clusters": [{"name": name, "cluster": server}],
        "contexts": [{"name": name, "context": {"cluster": name, "user": name}}],
        "users": [{"name": name, "user": {"exec": exec}}],
    })
}

/// Returns the `exec` section. It selects the present fleet and credential from any directory, and names the cluster
/// by its ID, which a rename does not change.
fn exec_config(connection: &ConnectionArgs, cluster: &Cluster) -> Result<Value> {
    let id = cluster.id.to_string();
    let org = cluster.organization.to_string();
    let mut args = vec!["cluster".to_owned(), "token".to_owned(), id, format!("--org={org}")];

    let stored_context = if connection.data.is_none() { super::login::current_context() } else { None };
    let default_data = Path::new(".roadstead");
    let uses_default_data = connection.context.is_none() && stored_context.is_none() && default_data.is_dir();
    let context = connection.context.clone().or(stored_context.filter(|_| connection.server.is_none()));
    args.extend(context.map(|name| format!("--context={name}")));
    args.extend(connection.server.as_ref().map(|server| format!("--server={server}")));

    for (option, path) in [
        ("data", connection.data.as_deref().or(uses_default_data.then_some(default_data))),
        ("token-file", connection.token_file.as_deref()),
        ("ca-file", connection.ca_file.as_deref()),
    ] {
        if let Some(path) = path {
            args.push(format!("--{option}={}", std::path::absolute(path)?.display()));
        }
    }

    let mut exec = json!({
        "apiVersion": EXEC_API_VERSION, "command": this_program()?, "args": args, "interactiveMode": "Never",
        "installHint": "Install roadstead, or use `roadstead cluster kubeconfig --certificate`.",
    });
    if let Some(directory) = std::env::var_os("ROADSTEAD_CONFIG").filter(|value| !value.is_empty()) {
        let value = std::path::absolute(directory)?.display().to_string();
        exec["env"] = json!([{"name": "ROADSTEAD_CONFIG", "value": value}]);
    }
    Ok(exec)
}

/// Returns the absolute path of this program. A link in `PATH` is preferred, because it survives an upgrade.
fn this_program() -> Result<String> {
    let program = std::env::current_exe().context("failed to find the path of this program")?;
    let search_path = std::env::var_os("PATH").unwrap_or_default();
    let link = std::env::split_paths(&search_path)
        .map(|directory| directory.join("roadstead"))
        .find(|path| path.is_absolute() && path.canonicalize().is_ok_and(|target| target == program));
    Ok(link.unwrap_or(program).display().to_string())
}

/// Returns the file that kubectl writes to.
fn default_path() -> Result<PathBuf> {
    let listed = std::env::var_os("KUBECONFIG").unwrap_or_default();
    let first = std::env::split_paths(&listed).find(|path| !path.as_os_str().is_empty());
    let home = std::env::var_os("HOME").filter(|home| !home.is_empty());
    let path = first.or(home.map(|home| PathBuf::from(home).join(".kube/config")));
    Ok(std::path::absolute(
        path.context("cannot find ~/.kube/config because HOME is not set; set KUBECONFIG")?,
    )?)
}

/// Merges `new` into the file at `path` atomically, under the lock file that kubectl also uses.
async fn merge_into_file(path: &Path, new: &Value) -> Result<()> {
    if let Some(directory) = path.parent().filter(|directory| !directory.exists()) {
        ensure_private_dir(directory)?;
    }
    let mut lock = path.as_os_str().to_owned();
    lock.push(".lock");
    let lock = PathBuf::from(lock);
    for _ in 0..LOCK_ATTEMPTS {
        match std::fs::File::create_new(&lock) {
            Ok(_) => {
                let outcome = merge_locked(path, new);
                std::fs::remove_file(&lock)
                    .with_context(|| format!("failed to remove {}", lock.display()))?;
                return outcome.with_context(|| format!("failed to update {}", path.display()));
            }
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {
                tokio::time::sleep(LOCK_RETRY_INTERVAL).await
            }
            Err(error) => return Err(error).with_context(|| format!("failed to create {}", lock.display())),
        }
    }
    bail!("{} is locked; remove {} if no other program is changing it", path.display(), lock.display())
}

fn merge_locked(path: &Path, new: &Value) -> Result<()> {
    // Replace the target of a symbolic link, not the link.
    let path = path.canonicalize().unwrap_or_else(|_| path.to_owned());
    let existing = read_text(&path)?.unwrap_or_default();
    write_private(&path, merged(&existing, new)?.as_bytes())
}

/// Returns the kubeconfig `existing` with the cluster, user and current context of `new`. Items with the same name
/// are replaced, except that a context keeps its namespace.
fn merged(existing: &str, new: &Value) -> Result<String> {
    let mut config: Value =
        if existing.trim().is_empty() { Value::Null } else { serde_yaml::from_str(existing)? };
    if !config.is_null() && !config.is_object() {
        bail!("the file is not a kubeconfig");
    }
    for list in ["clusters", "contexts", "users"] {
        let mut item = new[list][0].clone();
        let mut items = match config[list].take() {
            Value::Null => Vec::new(),
            Value::Array(items) => items,
            _ => bail!("the file is not a kubeconfig, because `{list}` is not a list"),
        };
        let replaced = items.iter().find(|old| old["name"] == item["name"]);
        if let Some(namespace) = replaced.and_then(|old| old.pointer("/context/namespace")).cloned() {
            item["context"]["namespace"] = namespace;
        }
        items.retain(|old| old["name"] != item["name"]);
        items.push(item);
        config[list] = Value::Array(items);
    }
    for field in ["apiVersion", "kind", "current-context"] {
        config[field] = new[field].clone();
    }
    to_yaml(&config)
}

/// Serializes for kubectl, which reads YAML 1.1 and would take a plain `on` or `no` for a boolean.
fn to_yaml(config: &Value) -> Result<String> {
    let is_ambiguous =
        |word: &str| ["y", "n", "yes", "no", "on", "off"].contains(&word.to_lowercase().as_str());
    let quote = |line: &str| match line.rsplit_once(' ') {
        Some((start, word)) if start.ends_with([':', '-']) && is_ambiguous(word) => {
            format!("{start} \"{word}\"\n")
        }
        _ => format!("{line}\n"),
    };
    Ok(serde_yaml::to_string(config)?.lines().map(quote).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(name: &str, server: &str) -> Value {
        json!({
            "apiVersion": "v1", "kind": "Config", "current-context": name,
            "clusters": [{"name": name, "cluster": {"server": server}}],
            "contexts": [{"name": name, "context": {"cluster": name, "user": name}}],
            "users": [{"name": name, "user": {"token": "off"}}],
        })
    }

    #[test]
    fn merging_replaces_only_the_items_of_the_same_cluster() {
        let mut first = config("shop", "old");
        first["contexts"][0]["context"]["namespace"] = json!("web");
        let mut text = String::new();
        for new in [first, config("other", "kept"), config("shop", "new")] {
            text = merged(&text, &new).unwrap();
        }
        let actual: Value = serde_yaml::from_str(&text).unwrap();
        let clusters = actual["clusters"].as_array().unwrap();
        let servers: Vec<&str> =
            clusters.iter().filter_map(|item| item["cluster"]["server"].as_str()).collect();
        assert_eq!(servers, ["kept", "new"]);
        assert_eq!(actual["contexts"][1]["context"]["namespace"], "web");
        assert_eq!(actual["current-context"], "shop");
        assert!(!text.contains("token: off"), "{text}");
    }

    #[tokio::test]
    async fn a_file_that_is_no_kubeconfig_stays_unchanged() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("config");
        for text in ["just text", "users: 7", "a: ["] {
            std::fs::write(&path, text).unwrap();
            assert!(merge_into_file(&path, &config("shop", "new")).await.is_err(), "{text}");
            assert_eq!(std::fs::read_to_string(&path).unwrap(), text);
            assert!(!dir.path().join("config.lock").exists());
        }
    }
}
