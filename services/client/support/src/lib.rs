//! Collects the state and logs of a fleet into one archive, for `roadstead fleet support-bundle`.
//!
//! Start at [`collect`]. A bundle is most needed when parts of the fleet are down, so a failed source is
//! recorded in `errors.txt` and does not stop the collection. All text passes through `redact`.
//!
//! Not here: tenants' objects, keys, configuration files and the database, none of which are ever collected.

mod redact;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use client_rest::ManagerClient;
use fleet_model::fleet::{FleetMember, FleetRole};
use futures::future::BoxFuture;
use futures::stream::{self, StreamExt};
use tokio::process::Command;

/// Time limits for one member's metrics and for one log command.
const METRICS_TIMEOUT: Duration = Duration::from_secs(10);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);

/// Number of members that are queried at a time. It is below the default limit of an SSH jump host.
const MAX_CONCURRENT_MEMBERS: usize = 8;

/// Only the end of a longer file is kept, so that the bundle of a large fleet can still be sent.
const MAX_FILE_BYTES: usize = 8 << 20;

/// The source of the logs in a bundle.
#[derive(Debug, Clone)]
pub enum LogSource {
    /// The last day of this machine's journal, for all Roadstead units.
    LocalJournal,
    /// The files in the log directory of `roadstead up`.
    Directory(PathBuf),
    /// A shell command that prints one member's log. It runs once for each member, with `ROADSTEAD_MEMBER`,
    /// `ROADSTEAD_ROLE`, `ROADSTEAD_UNIT`, `ROADSTEAD_HOST` and `ROADSTEAD_ZONE` set.
    Command(String),
}

/// The collected files, already redacted.
#[derive(Debug, Default)]
pub struct SupportBundle {
    files: Vec<(String, String)>,
    /// One line for each source that could not be read.
    pub errors: Vec<String>,
    /// False if no manager returned the fleet's status, so that the members are unknown.
    pub has_status: bool,
}

/// Collects the fleet's status, each member's metrics, and logs. `client` needs the operator role.
///
/// Without the status, it collects the metrics of `local_admin_ports` instead of the members'.
pub fn collect<'a>(
    client: &'a ManagerClient,
    logs: &'a LogSource,
    local_admin_ports: &'a [(FleetRole, SocketAddr)],
) -> BoxFuture<'a, SupportBundle> {
    Box::pin(async move {
        let status = client.fleet_status().await;
        let mut bundle = SupportBundle { has_status: status.is_ok(), ..SupportBundle::default() };
        let members = status.as_ref().map(|status| status.members.clone()).unwrap_or_default();
        bundle.add("status.json".to_owned(), to_json(status));
        bundle.add("cells.json".to_owned(), to_json(client.cells().await));

        if !bundle.has_status {
            for (role, address) in local_admin_ports {
                bundle.add(format!("metrics/local-{role}.txt"), fetch_metrics(&address.to_string()).await);
            }
        }

        let member_files: Vec<_> = members.iter().map(|member| member_files(member, logs)).collect();
        for (name, content) in stream::iter(member_files).buffered(MAX_CONCURRENT_MEMBERS).concat().await {
            bundle.add(name, content);
        }

        match logs {
            LogSource::LocalJournal => {
                let mut journal = Command::new("journalctl");
                journal.args(["--no-pager", "--output=short-iso", "--since=-1d", "--unit=roadstead-*"]);
                bundle.add("logs/journal.log".to_owned(), run(&mut journal).await);
            }
            LogSource::Directory(directory) => match std::fs::read_dir(directory) {
                Ok(entries) => entries.flatten().for_each(|entry| {
                    let content = std::fs::read(entry.path()).map(|bytes| tail(&bytes)).map_err(Into::into);
                    bundle.add(format!("logs/{}", entry.file_name().display()), content);
                }),
                Err(error) => bundle.add("logs".to_owned(), Err(error.into())),
            },
            LogSource::Command(_) => {}
        }

        bundle
    })
}

async fn member_files(member: &FleetMember, logs: &LogSource) -> Vec<(String, Result<String>)> {
    let name = format!("{}-{}", member.role, member.name);
    let mut files = Vec::new();
    if !member.admin_address.is_empty() {
        files.push((format!("metrics/{name}.txt"), fetch_metrics(&member.admin_address).await));
    }
    if let LogSource::Command(script) = logs {
        files.push((format!("logs/{name}.log"), run_logs_command(script, member).await));
    }
    files
}

async fn run_logs_command(script: &str, member: &FleetMember) -> Result<String> {
    // A member chooses its own host name. It must not become an option or a command on the operator's machine.
    ensure!(is_plain(&member.host), "the host name {:?} is not safe in a shell command", member.host);
    let mut shell = Command::new("sh");
    shell.args(["-c", script]).envs(member.command_environment());
    run(&mut shell).await
}

fn is_plain(host: &str) -> bool {
    !host.starts_with('-') && host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.:".contains(&byte))
}

async fn fetch_metrics(address: &str) -> Result<String> {
    // A member chooses its own address, so it must not be able to redirect the operator's machine elsewhere.
    let client =
        reqwest::Client::builder().timeout(METRICS_TIMEOUT).redirect(reqwest::redirect::Policy::none());
    let mut response =
        client.build()?.get(format!("http://{address}/metrics")).send().await?.error_for_status()?;
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await? {
        body.extend_from_slice(&chunk);
        ensure!(body.len() <= MAX_FILE_BYTES, "the response is larger than {MAX_FILE_BYTES} bytes");
    }
    Ok(tail(&body))
}

async fn run(command: &mut Command) -> Result<String> {
    let output =
        tokio::time::timeout(COMMAND_TIMEOUT, command.stdin(Stdio::null()).kill_on_drop(true).output());
    let output = output.await.context("the command timed out")?.context("failed to start the command")?;
    ensure!(output.status.success(), "{}: {}", output.status, String::from_utf8_lossy(&output.stderr).trim());
    Ok(tail(&output.stdout))
}

/// Returns the last whole lines that fit into [`MAX_FILE_BYTES`].
fn tail(bytes: &[u8]) -> String {
    let cut = bytes.len().saturating_sub(MAX_FILE_BYTES);
    let start = match cut {
        0 => 0,
        _ => bytes[cut..].iter().position(|byte| *byte == b'\n').map_or(bytes.len(), |end| cut + end + 1),
    };
    String::from_utf8_lossy(&bytes[start..]).into_owned()
}

fn to_json(response: Result<impl serde::Serialize, client_rest::ClientError>) -> Result<String> {
    Ok(serde_json::to_string_pretty(&response?)?)
}

impl SupportBundle {
    /// Returns true if no source could be read.
    pub fn is_empty(&self) -> bool {
        self.files.is_empty()
    }

    fn add(&mut self, name: String, content: Result<String>) {
        match content {
            Ok(text) => self.files.push((name, redact::redact(&text))),
            Err(error) => self.errors.push(redact::redact(&format!("failed to collect {name}: {error:#}"))),
        }
    }

    /// Returns the bundle as a `.tar.gz` file, with all files in the directory `roadstead-support`.
    ///
    /// # Errors
    /// Fails if a file's name cannot be stored in a tar archive.
    pub fn to_archive(&self) -> std::io::Result<Vec<u8>> {
        let mut archive = tar::Builder::new(flate2::write::GzEncoder::new(Vec::new(), Default::default()));
        let errors = ("errors.txt".to_owned(), self.errors.iter().map(|line| format!("{line}\n")).collect());
        for (name, content) in self.files.iter().chain([&errors]) {
            let mut header = tar::Header::new_gnu();
            header.set_size(content.len() as u64);
            header.set_mode(0o600);
            archive.append_data(&mut header, format!("roadstead-support/{name}"), content.as_bytes())?;
        }
        archive.into_inner()?.finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_and_shell_syntax_are_not_host_names() {
        for host in ["cell-1.internal", "10.0.1.7", "fd00::7"] {
            assert!(is_plain(host), "{host}");
        }
        for host in ["-oProxyCommand=id", "-v", "a;id", "$(id)", "root@a"] {
            assert!(!is_plain(host), "{host}");
        }
    }

    #[test]
    fn a_long_log_keeps_its_last_whole_lines() {
        let log = format!("first\n{}\nlast\n", "x".repeat(MAX_FILE_BYTES));
        assert_eq!(tail(log.as_bytes()), "last\n");
        assert_eq!(tail(b"short"), "short");
    }
}
