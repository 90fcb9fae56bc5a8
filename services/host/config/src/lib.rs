//! The configuration files: one YAML file for each role.
//!
//! The examples in `services/run/packaging/examples` document every setting. This crate parses the files and
//! converts them to the libraries' settings. Start with [`ManagerFile`] or [`CellFile`].
//!
//! Not here: running a role (`host-roles`).

mod edge;
mod kubernetes;
mod manager;
mod member;
mod stall_timeout;
#[cfg(test)]
mod tests;
mod values;

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use base_ids::Slug;
use base_yaml::YamlError;
use fleet_model::HostPort;
use fleet_model::fleet::FleetRole;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

pub use edge::EdgeFile;
pub use host_installer::{default_data_dir, default_path};
pub use kubernetes::{KubernetesSection, ServiceAccountRule};
pub use manager::{BackupSection, ClientsSection, DatabaseSection, MailSection, ManagerFile, TlsSection};
pub use member::{
    AllowPathsSection, CellFile, GatewayFile, LocalBackupSection, MemberSettings, ProviderEntry,
    ProviderFile, default_admin_port,
};
pub use values::{ByteSize, TimeSpan};

use client_cli::exit::CliError;
use client_cli::output::print_stderr;

/// The smallest Jaro similarity (0 to 1) at which a known key is suggested for an unknown one. It accepts a
/// typing error or two, but not an unrelated word.
const MIN_SIMILARITY: f64 = 0.75;

/// A port on which a process listens, and the address at which others reach it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct PortSection {
    pub listen: Option<SocketAddr>,
    pub advertise: Option<HostPort>,
}

impl PortSection {
    pub fn listening_on(address: SocketAddr) -> PortSection {
        PortSection { listen: Some(address), advertise: None }
    }

    fn or_default(&self, ip: [u8; 4], port: u16) -> Port {
        let listen = self.listen.unwrap_or(SocketAddr::from((ip, port)));
        Port { listen, advertise: self.advertise.clone() }
    }
}

/// A [`PortSection`] with its default applied.
#[derive(Debug, Clone)]
pub struct Port {
    pub listen: SocketAddr,
    pub advertise: Option<HostPort>,
}

impl Port {
    /// Returns the address to advertise, or `None` if none is configured and the listen address is a wildcard.
    pub fn known_address(&self) -> Option<HostPort> {
        self.advertise.clone().or_else(|| (!self.listen.ip().is_unspecified()).then(|| self.listen.into()))
    }

    /// Returns the address to advertise, with `host` in place of a wildcard.
    pub fn address_on(&self, host: &str) -> Result<HostPort> {
        self.known_address().map_or_else(|| host_port(host, self.listen.port()), Ok)
    }
}

/// Combines an IP address or a DNS name with a port.
pub fn host_port(host: &str, port: u16) -> Result<HostPort> {
    Ok(match host.parse::<IpAddr>() {
        Ok(ip) => SocketAddr::new(ip, port).into(),
        Err(_) => format!("{host}:{port}").parse()?,
    })
}

/// Returns the address from which this machine sends packets to `destination`. It sends nothing.
pub fn source_address(destination: SocketAddr) -> std::io::Result<IpAddr> {
    let socket = UdpSocket::bind(if destination.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" })?;
    socket.connect(destination)?;
    Ok(socket.local_addr()?.ip())
}

/// Returns the admin port of a role on this machine: from its default configuration file, or else the default port.
pub fn local_admin_address(role: FleetRole) -> SocketAddr {
    let path = default_path(role);
    let configured = match role {
        FleetRole::Manager => ManagerFile::load(&path).map(|file| file.admin_port().listen),
        _ => MemberSettings::load(role, &path).map(|settings| settings.admin.listen),
    };
    let default = SocketAddr::from(([127, 0, 0, 1], default_admin_port(role)));
    configured.unwrap_or(default)
}

/// Returns the host that replaces a wildcard in advertised addresses, if the environment names one. The pods of a
/// StatefulSet share their configuration file, but not their DNS name.
fn advertised_host_from_env() -> Option<String> {
    std::env::var("ROADSTEAD_ADVERTISE_HOST").ok().filter(|host| !host.is_empty())
}

fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().to_ascii_lowercase()
}

/// Returns `name`, or else the first label of the machine's host name.
pub fn name_or_host_name(name: Option<&Slug>) -> Result<Slug> {
    if let Some(name) = name {
        return Ok(name.clone());
    }
    let host = host_name();
    host.split('.').next().unwrap_or_default().parse().map_err(|error| {
        CliError::Usage(format!("the host name cannot serve as a name ({error}); choose a name")).into()
    })
}

/// Reads the file at `path`. Also returns the absolute directory at which its relative paths start.
fn read<T: DeserializeOwned>(path: &Path) -> Result<(T, PathBuf)> {
    let text = base_text::read(path)
        .map_err(|error| CliError::Usage(format!("cannot read {}: {error}", path.display())))?;
    let absolute = std::path::absolute(path).context("failed to find the current directory")?;
    Ok((parse(&text, path)?, absolute.parent().unwrap_or(&absolute).to_owned()))
}

/// Parses the contents of a file. An error starts with `FILE:LINE`.
fn parse<T: DeserializeOwned>(text: &str, path: &Path) -> Result<T, CliError> {
    let stored = base_yaml::from_stored_str(text).map_err(|error| CliError::Usage(describe(error, path)))?;
    warn_of_repeated_key(stored.repeated_key, path);
    Ok(stored.value)
}

/// A member of an earlier release has run with the key's last value, and must keep starting.
fn warn_of_repeated_key(error: Option<YamlError>, path: &Path) {
    if let Some(error) = error {
        print_stderr(&format!("warning: {}; using its last value", describe(error, path)));
    }
}

/// Checks a file with which no member has run yet.
///
/// # Errors
/// Fails if the file repeats a key. All other faults are left to the function that loads it.
pub fn refuse_repeated_keys(path: &Path) -> Result<(), CliError> {
    let text = base_text::read(path).unwrap_or_default();
    let error = base_yaml::from_stored_str::<Value>(&text).ok().and_then(|stored| stored.repeated_key);
    error.map_or(Ok(()), |error| Err(CliError::Usage(describe(error, path))))
}

fn describe(error: YamlError, path: &Path) -> String {
    let line = error.line.map(|line| format!(":{line}")).unwrap_or_default();
    let message = describe_unknown_key(&error.message).unwrap_or(error.message);
    format!("{}{line}: {message}", path.display())
}

/// Rewrites serde's message about an unknown field, with a suggestion if a known key is similar.
fn describe_unknown_key(message: &str) -> Option<String> {
    let (path, rest) = message.split_once(": unknown field `")?;
    let (unknown, known) = rest.split_once("`, expected ")?;
    // The words between the quoted names depend on their number.
    let known: Vec<&str> = known.split('`').skip(1).step_by(2).collect();
    let section =
        path.strip_suffix(unknown)?.strip_suffix('.').map(|name| format!("{name}: ")).unwrap_or_default();
    Some(match similar_key(unknown, &known) {
        Some(key) => format!("{section}unknown key `{unknown}`; did you mean `{key}`?"),
        None => format!("{section}unknown key `{unknown}`; the keys here are {}", known.join(", ")),
    })
}

/// Returns the known key that is closest to `unknown`, if it is similar enough to suggest.
fn similar_key<'a>(unknown: &str, known: &[&'a str]) -> Option<&'a str> {
    let similarity = |key: &str| strsim::jaro(&unknown.to_lowercase(), &key.to_lowercase());
    let closest = known.iter().copied().max_by(|a, b| similarity(a).total_cmp(&similarity(b)));
    closest.filter(|key| similarity(key) >= MIN_SIMILARITY)
}

/// Formats a configuration file, without the settings that have no value.
pub fn to_yaml(file: &impl Serialize) -> Result<String> {
    fn remove_unset(value: &mut Value) {
        match value {
            Value::Object(entries) => entries.retain(|_, entry| {
                remove_unset(entry);
                !entry.is_null() && entry.as_object().is_none_or(|section| !section.is_empty())
            }),
            Value::Array(items) => items.iter_mut().for_each(remove_unset),
            _ => {}
        }
    }
    let mut value = serde_json::to_value(file)?;
    remove_unset(&mut value);
    Ok(base_yaml::to_string(&value)?)
}

/// Makes each path that is set start at `directory`, unless it is absolute.
fn resolve_paths<'a>(directory: &Path, paths: impl IntoIterator<Item = Option<&'a mut PathBuf>>) {
    for path in paths.into_iter().flatten() {
        *path = directory.join(&*path);
    }
}

/// Returns an error for the first rule that is broken. Each rule is a condition that must hold, and a message.
fn check_rules(path: &Path, rules: &[(bool, &str)]) -> Result<(), CliError> {
    match rules.iter().find(|(holds, _)| !holds) {
        Some((_, message)) => Err(CliError::Usage(format!("{}: {message}", path.display()))),
        None => Ok(()),
    }
}
