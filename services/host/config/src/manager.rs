//! `manager.yaml`. See `services/run/packaging/examples/manager.yaml` for the meaning of each setting.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result, anyhow};
use base_files::{ensure_private_dir, read_text, write_private};
use base_ids::{FleetMemberId, Slug};
use base_object_store::OpenError;
use cell_server::DirectoryBackupKey;
use client_cli::exit::CliError;
use client_cli::layout::DataDirLayout;
use fleet_model::fleet::{BackupSettings, ClusterSettings, FleetRole, MAX_FLUSH_INTERVAL_SECONDS};
use fleet_model::link::LinkOrigin;
use fleet_model::shard::ShardName;
use fleet_model::sign_up::SignUpRules;
use fleet_model::{AddressRange, HostPort, SecretString};
use fleet_pki::{BackupKeyWrapper, FleetKey};
use fleet_release::ReleasePublicKey;
use manager_server::{
    ClientsConfig, DatabaseUrl, EgressConfig, HttpsConfig, MailConfig, MailDestination, ManagerConfig,
};
use serde::{Deserialize, Serialize};

use super::kubernetes::KubernetesSection;
use super::member::{EgressSection, ProxyProtocolSection};
use super::values::{ByteSize, TimeSpan};
use super::{
    Port, PortSection, check_rules, default_admin_port, default_data_dir, host_name, host_port,
    name_or_host_name, read, resolve_paths, similar_key, source_address,
};

/// Public addresses that are reserved for documentation (RFC 5737, RFC 3849). Only a default route leads there.
const DEFAULT_ROUTE_PROBES: [&str; 2] = ["198.51.100.1:9", "[2001:db8::1]:9"];

/// The keys that are suggested for a misspelled one in `backup.options`. The object store cannot list its keys.
const COMMON_BACKUP_OPTIONS: [&str; 4] =
    ["aws_region", "aws_endpoint", "aws_allow_http", "azure_storage_account_name"];

/// The contents of `manager.yaml`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct ManagerFile {
    pub name: Option<Slug>,
    pub zone: Option<String>,
    pub host: Option<String>,
    pub data_dir: Option<PathBuf>,
    pub database: DatabaseSection,
    pub key_file: Option<PathBuf>,
    pub api: ApiSection,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub proxy_protocol: Option<ProxyProtocolSection>,
    pub fleet: PortSection,
    pub admin: PortSection,
    pub clusters: ClustersSection,
    pub backup: Option<BackupSection>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub shards: BTreeMap<ShardName, ShardSection>,
    pub egress: EgressSection,
    pub mail: Option<MailSection>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub sign_up: bool,
    #[serde(skip_serializing_if = "SignUpRules::is_default")]
    pub sign_up_rules: SignUpRules,
    pub clients: Option<ClientsSection>,
    pub documentation_url: Option<String>,
    pub kubernetes: Option<KubernetesSection>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct ClientsSection {
    pub directory: PathBuf,
    pub public_key: String,
}

impl ClientsSection {
    fn to_clients_config(&self) -> Result<ClientsConfig> {
        let public_key = self.public_key.parse::<ReleasePublicKey>().context("clients.publicKey")?;
        Ok(ClientsConfig { directory: self.directory.clone(), public_key })
    }
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct MailSection {
    pub from: String,
    pub url: Option<String>,
    pub url_file: Option<PathBuf>,
    pub directory: Option<PathBuf>,
}

impl MailSection {
    fn has_one_destination(&self) -> bool {
        u8::from(self.url.is_some()) + u8::from(self.url_file.is_some()) + u8::from(self.directory.is_some())
            == 1
    }

    /// Reads the URL if it is in a file.
    fn to_mail_config(&self) -> Result<MailConfig> {
        let destination = match (&self.directory, &self.url_file) {
            (Some(directory), _) => MailDestination::Directory(directory.clone()),
            (None, Some(file)) => {
                let text = base_text::read_nonempty(file)
                    .with_context(|| format!("cannot read {}", file.display()))?;
                MailDestination::Smtp(SecretString::new(text.trim()))
            }
            (None, None) => MailDestination::Smtp(SecretString::new(self.url.clone().unwrap_or_default())),
        };
        Ok(MailConfig { from: self.from.clone(), destination })
    }
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct DatabaseSection {
    pub url: Option<String>,
    pub url_file: Option<PathBuf>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ApiSection {
    pub listen: Option<SocketAddr>,
    pub url: Option<String>,
    pub tls: Option<TlsSection>,
    pub acme: Option<AcmeSection>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct TlsSection {
    pub cert_file: PathBuf,
    pub key_file: PathBuf,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct AcmeSection {
    pub directory_url: String,
    pub email: Option<String>,
    pub ca_file: Option<PathBuf>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct ClustersSection {
    pub domain: Option<String>,
    pub port: Option<u16>,
    pub gateway_addresses: Vec<SocketAddr>,
    pub address_range: Option<AddressRange>,
    pub default_replicas: Option<u8>,
    pub deletion_retention: Option<TimeSpan>,
    pub dedicated_cells_per_organization: Option<u32>,
    pub link_origin: Option<LinkOrigin>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct BackupSection {
    pub url: String,
    #[serde(default)]
    pub options: BTreeMap<String, String>,
    pub credentials_file: Option<PathBuf>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub manager_credentials_file: Option<PathBuf>,
    #[serde(default = "BackupSection::default_retention")]
    pub retention: TimeSpan,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version_retention: Option<TimeSpan>,
    pub max_size_per_cluster: Option<ByteSize>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub flush_interval: Option<TimeSpan>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub trust_dedicated_cells: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_file: Option<PathBuf>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kms_plugin: Option<PathBuf>,
}

impl BackupSection {
    pub fn new(url: String) -> BackupSection {
        let retention = BackupSection::default_retention();
        BackupSection {
            url,
            options: BTreeMap::new(),
            credentials_file: None,
            manager_credentials_file: None,
            retention,
            version_retention: None,
            max_size_per_cluster: None,
            flush_interval: None,
            trust_dedicated_cells: false,
            key_file: None,
            kms_plugin: None,
        }
    }

    /// One week: a mistake made on a Friday can be undone until the next Friday.
    pub fn default_retention() -> TimeSpan {
        TimeSpan { seconds: 7 * 24 * 3600 }
    }

    /// Refuses an unknown key in `options`. Other mistakes show only together with the credentials.
    fn check_option_names(&self, path: &Path) -> Result<(), CliError> {
        let Err(OpenError::UnknownOption { scheme, key }) = base_object_store::open(&self.url, &self.options)
        else {
            return Ok(());
        };
        let advice = match similar_key(&key, &COMMON_BACKUP_OPTIONS).filter(|similar| *similar != key) {
            Some(similar) => format!("did you mean `{similar}`?"),
            None => format!("see docs/operations/backups.md for the options of {scheme}:// stores"),
        };
        Err(CliError::Usage(format!("{}: backup.options: unknown key `{key}`; {advice}", path.display())))
    }

    fn directory_key(&self) -> Option<Arc<dyn BackupKeyWrapper>> {
        Some(Arc::new(DirectoryBackupKey::new(self.key_file.clone()?, self.kms_plugin.clone())))
    }

    /// Reads the secret options for the cells of the default shard.
    pub fn credentials(&self) -> Result<BTreeMap<String, String>> {
        read_credentials(self.credentials_file.as_deref())
    }

    /// Reads the secret options that the manager itself uses.
    pub fn manager_credentials(&self) -> Result<BTreeMap<String, String>> {
        read_credentials(self.manager_credentials_file.as_deref().or(self.credentials_file.as_deref()))
    }
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct ShardSection {
    pub credentials_file: Option<PathBuf>,
}

fn read_credentials(file: Option<&Path>) -> Result<BTreeMap<String, String>> {
    let Some(file) = file else { return Ok(BTreeMap::new()) };
    let text = base_text::read(file).with_context(|| format!("cannot read {}", file.display()))?;
    // Drop the parser's message, which may quote a secret.
    let stored = base_yaml::from_stored_str(&text)
        .map_err(|_| anyhow!("{} must have one `NAME: VALUE` per line", file.display()))?;
    crate::warn_of_repeated_key(stored.repeated_key, file);
    Ok(stored.value)
}

impl ManagerFile {
    /// Reads and validates the file at `path`, and makes its paths absolute. It does not read the files that
    /// they name.
    ///
    /// # Errors
    /// Returns [`CliError::Usage`] with the file's name and, for a syntax error or an unknown key, the line.
    pub fn load(path: &Path) -> Result<ManagerFile> {
        let (mut file, directory): (ManagerFile, _) = read(path)?;
        file.validate(path)?;
        let (cert_file, key_file) =
            file.api.tls.as_mut().map(|tls| (&mut tls.cert_file, &mut tls.key_file)).unzip();
        let paths = [
            file.data_dir.as_mut(),
            file.key_file.as_mut(),
            file.database.url_file.as_mut(),
            cert_file,
            key_file,
            file.api.acme.as_mut().and_then(|acme| acme.ca_file.as_mut()),
            file.backup.as_mut().and_then(|backup| backup.credentials_file.as_mut()),
        ];
        resolve_paths(&directory, paths);
        if let Some(backup) = &mut file.backup {
            resolve_paths(
                &directory,
                [
                    backup.manager_credentials_file.as_mut(),
                    backup.key_file.as_mut(),
                    backup.kms_plugin.as_mut(),
                ],
            );
        }
        for shard in file.shards.values_mut() {
            resolve_paths(&directory, [shard.credentials_file.as_mut()]);
        }
        resolve_paths(&directory, [file.clients.as_mut().map(|clients| &mut clients.directory)]);
        if let Some(mail) = &mut file.mail {
            resolve_paths(&directory, [mail.url_file.as_mut(), mail.directory.as_mut()]);
        }
        if let Some(url) = &mut file.database.url
            && let Ok(DatabaseUrl::Sqlite(database)) = url.parse()
        {
            *url = format!("sqlite:{}", directory.join(database).display());
        }
        Ok(file)
    }

    pub(super) fn validate(&self, path: &Path) -> Result<(), CliError> {
        let api = &self.api;
        let clusters = &self.clusters;
        let database = &self.database;
        let flush_interval = self.backup.as_ref().and_then(|backup| backup.flush_interval);
        let backup_with_shards = self.backup.as_ref().filter(|_| !self.shards.is_empty());
        let mut option_names = self.backup.iter().flat_map(|backup| backup.options.keys());
        let pod_rules = || self.kubernetes.iter().flat_map(|section| section.service_accounts.values());

        let rules = [
            (
                pod_rules().all(|rule| rule.role != FleetRole::Manager),
                "a role in kubernetes.serviceAccounts must be cell, gateway, edge or provider",
            ),
            (
                pod_rules().all(|rule| {
                    rule.shard.is_default()
                        || (rule.role == FleetRole::Cell && self.shards.contains_key(&rule.shard))
                }),
                "a shard in kubernetes.serviceAccounts needs the role cell, and must be listed in shards",
            ),
            (
                database.url.is_none() || database.url_file.is_none(),
                "set only one of database.url and database.urlFile",
            ),
            (
                !database.url.as_deref().is_some_and(has_password),
                "database.url must not contain a password; put the URL in a file, and set database.urlFile",
            ),
            (
                self.mail.as_ref().is_none_or(MailSection::has_one_destination),
                "set exactly one of mail.url, mail.urlFile and mail.directory",
            ),
            (
                !self.mail.as_ref().and_then(|mail| mail.url.as_deref()).is_some_and(has_password),
                "mail.url must not contain a password; put the URL in a file, and set mail.urlFile",
            ),
            (!self.sign_up || self.mail.is_some(), "signUp needs the section mail, to verify addresses"),
            (
                self.sign_up_rules.max_per_mailbox > 0 && self.sign_up_rules.max_per_network_per_day > 0,
                "the limits in signUpRules must be at least 1; to allow no sign-up, remove signUp",
            ),
            (
                self.clients.as_ref().is_none_or(|clients| clients.to_clients_config().is_ok()),
                "clients.publicKey must be the 64 hexadecimal digits that `roadstead fleet client-release sign` prints",
            ),
            (
                self.documentation_url.as_deref().is_none_or(is_web_address),
                "documentationUrl must be an HTTP or HTTPS URL",
            ),
            (api.tls.is_none() || api.acme.is_none(), "set only one of api.tls and api.acme"),
            (
                api.url.is_some() || (api.tls.is_none() && api.acme.is_none()),
                "api.tls and api.acme need api.url, with the name that the certificate is for",
            ),
            (
                api.url.as_deref().is_none_or(|url| client_cli::args::parse_server(url).is_ok()),
                "api.url must have the form https://HOST or https://HOST:PORT",
            ),
            (
                clusters.domain.is_some() || !clusters.gateway_addresses.is_empty(),
                "set clusters.domain, such as k8s.example.com, or else clusters.gatewayAddresses",
            ),
            (
                clusters.domain.as_deref().is_none_or(HostPort::is_dns_name),
                "clusters.domain must be a DNS name in lower case, without `*.`",
            ),
            (clusters.port.is_none() || clusters.domain.is_some(), "clusters.port needs clusters.domain"),
            (clusters.port != Some(0), "clusters.port must not be 0"),
            (
                matches!(clusters.default_replicas, None | Some(1 | 3 | 5)),
                "clusters.defaultReplicas must be 1, 3 or 5",
            ),
            (
                !option_names.any(|name| is_secret_option(name)),
                "backup.options must not contain secrets, because every member receives them; move them to \
                 backup.credentialsFile",
            ),
            (
                self.backup
                    .as_ref()
                    .is_none_or(|backup| backup.kms_plugin.is_none() || backup.key_file.is_some()),
                "backup.kmsPlugin needs backup.keyFile, which need not exist",
            ),
            (
                flush_interval.is_none_or(|time| time.seconds <= MAX_FLUSH_INTERVAL_SECONDS),
                "backup.flushInterval must be at most 3m",
            ),
            (
                !self.shards.keys().any(ShardName::is_default),
                "the shard `default` always exists; remove it from shards",
            ),
            (
                backup_with_shards.is_none_or(|backup| {
                    backup.credentials_file.is_none() || backup.manager_credentials_file.is_some()
                }),
                "shards need backup.managerCredentialsFile, because cells get backup.credentialsFile",
            ),
            (
                backup_with_shards.is_none_or(|backup| backup.key_file.is_none()),
                "shards need the fleet's backup store; remove backup.keyFile and the cells' own `backup` sections",
            ),
        ];

        check_rules(path, &rules)?;
        match &self.backup {
            Some(backup) if !backup.options.is_empty() => backup.check_option_names(path),
            _ => Ok(()),
        }
    }

    /// Returns the paths inside the data directory.
    pub fn layout(&self) -> DataDirLayout {
        DataDirLayout::new(&self.data_dir.clone().unwrap_or_else(|| default_data_dir(FleetRole::Manager)))
    }

    pub fn key_file(&self) -> PathBuf {
        self.key_file.clone().unwrap_or_else(|| self.layout().fleet_key())
    }

    /// Returns the database's URL, which may have to be read from a file.
    pub fn database_url(&self) -> Result<DatabaseUrl> {
        match (&self.database.url, &self.database.url_file) {
            (Some(url), _) => url.parse().context("database.url"),
            (None, Some(file)) => {
                let text = base_text::read_nonempty(file)
                    .with_context(|| format!("cannot read {}", file.display()))?;
                text.trim().parse().with_context(|| file.display().to_string())
            }
            (None, None) => Ok(DatabaseUrl::Sqlite(self.layout().database())),
        }
    }

    pub fn admin_port(&self) -> Port {
        self.admin.or_default([127, 0, 0, 1], default_admin_port(FleetRole::Manager))
    }

    fn fleet_port(&self) -> Port {
        self.fleet.or_default([0; 4], 8444)
    }

    fn api_port(&self) -> Port {
        PortSection { listen: self.api.listen, advertise: None }.or_default([0; 4], 8443)
    }

    /// Returns the host that replaces a wildcard in the addresses that this manager advertises.
    pub fn advertised_host(&self) -> Result<String> {
        if let Some(address) = self.fleet_port().known_address() {
            return Ok(address.host().to_owned());
        }
        if let Some(host) = super::advertised_host_from_env() {
            return Ok(host);
        }
        let source = DEFAULT_ROUTE_PROBES.iter().find_map(|probe| source_address(probe.parse().ok()?).ok());
        Ok(source.context("this machine has no default route; set fleet.advertise")?.to_string())
    }

    /// Returns the URL of the REST API.
    pub fn url(&self) -> Result<String> {
        match &self.api.url {
            Some(url) => Ok(url.trim_end_matches('/').to_owned()),
            None => Ok(format!("https://{}", self.api_port().address_on(&self.advertised_host()?)?)),
        }
    }

    /// Reads the fleet key and the other secrets, and returns the manager's settings. At the first call, it
    /// generates the manager's ID and stores it in the data directory.
    ///
    /// # Errors
    /// Fails if a file cannot be read, or if the address to advertise cannot be determined.
    pub fn to_manager_config(&self) -> Result<ManagerConfig> {
        let config = self.to_read_only_config()?;
        Ok(ManagerConfig { id: self.load_or_create_id()?, ..config })
    }

    /// Like [`ManagerFile::to_manager_config`], for a command that starts no manager. It writes nothing, and the ID is
    /// random.
    ///
    /// # Errors
    /// Fails in the same cases.
    pub fn to_read_only_config(&self) -> Result<ManagerConfig> {
        let key_file = self.key_file();
        let fleet_key = FleetKey::load(&key_file).with_context(|| {
            format!(
                "failed to load the fleet key from {}; copy it from another manager, or run `roadstead fleet \
                 init` for a new fleet",
                key_file.display()
            )
        })?;

        let host = self.advertised_host()?;
        // The port that the kernel picks for port 0 is not known yet.
        let advertised = |port: Port| {
            (port.advertise.is_some() || port.listen.port() != 0).then(|| port.address_on(&host)).transpose()
        };
        let manager_credentials_file =
            self.backup.as_ref().and_then(|backup| backup.manager_credentials_file.as_deref());
        let mut shards = BTreeMap::new();
        for (name, shard) in &self.shards {
            shards.insert(name.clone(), read_credentials(shard.credentials_file.as_deref())?);
        }

        let clusters = &self.clusters;
        let endpoint = clusters.domain.as_ref().map(|domain| host_port(domain, clusters.port.unwrap_or(443)));

        Ok(ManagerConfig {
            name: name_or_host_name(self.name.as_ref())?,
            zone: self.zone.clone().unwrap_or_else(|| "default".to_owned()),
            host: self.host.clone().unwrap_or_else(host_name),
            listen: self.api_port().listen,
            proxy_protocol_from: self
                .proxy_protocol
                .iter()
                .flat_map(|section| &section.from)
                .map(|cidr| cidr.0)
                .collect(),
            rpc_listen: self.fleet_port().listen,
            rpc_advertise: advertised(self.fleet_port())?,
            admin_address: advertised(self.admin_port())?,
            url: (self.api.url.is_some() || self.api_port().listen.port() != 0)
                .then(|| self.url())
                .transpose()?,
            database: self.database_url()?,
            fleet_key,
            directory_backup_key: self.backup.as_ref().and_then(BackupSection::directory_key),
            https: match (self.api.tls.clone(), self.api.acme.clone()) {
                (Some(TlsSection { cert_file, key_file }), _) => HttpsConfig::Files { cert_file, key_file },
                (None, Some(AcmeSection { directory_url, email, ca_file })) => {
                    HttpsConfig::Acme { directory_url, email, ca_file }
                }
                (None, None) => HttpsConfig::FleetCa,
            },
            egress: EgressConfig {
                allow: self.egress.allow.clone(),
                refuse: self.egress.refuse.clone(),
                never: self.egress.never.iter().copied().chain([self.admin_port().listen]).collect(),
            },
            gateway_addresses: clusters.gateway_addresses.clone(),
            clusters: ClusterSettings {
                endpoint: endpoint.transpose()?,
                address_range: clusters.address_range,
                default_replicas: clusters.default_replicas,
                deletion_retention_seconds: clusters.deletion_retention.map(|time| time.seconds),
                dedicated_cells_per_organization: clusters.dedicated_cells_per_organization,
                link_origin: clusters.link_origin.clone(),
            },
            backup: self.backup.as_ref().map(|backup| BackupSettings {
                url: backup.url.clone(),
                options: backup.options.clone(),
                retention_seconds: backup.retention.seconds,
                max_bytes_per_cluster: backup.max_size_per_cluster.map(|size| size.bytes),
                flush_interval_seconds: backup.flush_interval.map(|time| time.seconds),
                relay_dedicated_cells: !backup.trust_dedicated_cells,
            }),
            backup_credentials: self
                .backup
                .as_ref()
                .map(BackupSection::credentials)
                .transpose()?
                .unwrap_or_default(),
            manager_backup_credentials: manager_credentials_file
                .map(|file| read_credentials(Some(file)))
                .transpose()?,
            backup_version_retention: self
                .backup
                .as_ref()
                .and_then(|backup| backup.version_retention)
                .map(TimeSpan::duration),
            shards,
            mail: self.mail.as_ref().map(MailSection::to_mail_config).transpose()?,
            sign_up: self.sign_up,
            sign_up_rules: self.sign_up_rules,
            clients: self.clients.as_ref().map(ClientsSection::to_clients_config).transpose()?,
            documentation_url: self.documentation_url.clone(),
            pod_verifier: None,
            compare_clocks: true,
            starts_members: false,
            id: FleetMemberId::generate(),
        })
    }

    /// Like [`ManagerFile::to_read_only_config`], for a command that needs only the fleet's bucket. It ignores the
    /// database and the mail server, so that their passwords need not be copied to the machine.
    ///
    /// # Errors
    /// Fails in the same cases.
    pub fn into_bucket_config(self) -> Result<ManagerConfig> {
        ManagerFile { database: DatabaseSection::default(), mail: None, ..self }.to_read_only_config()
    }

    fn load_or_create_id(&self) -> Result<FleetMemberId> {
        let layout = self.layout();
        let file = layout.manager_id();
        if let Some(text) = read_text(&file)? {
            return text.trim().parse().with_context(|| format!("{} is damaged", file.display()));
        }
        if !layout.root().is_dir() {
            ensure_private_dir(layout.root())?;
        }
        let id = FleetMemberId::generate();
        write_private(&file, format!("{id}\n").as_bytes())?;
        Ok(id)
    }
}

fn is_web_address(text: &str) -> bool {
    url::Url::parse(text).is_ok_and(|url| matches!(url.scheme(), "http" | "https"))
}

fn has_password(text: &str) -> bool {
    url::Url::parse(text)
        .is_ok_and(|url| url.password().is_some() || url.query_pairs().any(|(name, _)| name == "password"))
}

/// Returns true for the options of the `object_store` crate whose value grants access.
fn is_secret_option(name: &str) -> bool {
    const SUFFIXES: [&str; 7] =
        ["secret", "access_key", "account_key", "master_key", "sas_key", "token", "key_base64"];
    SUFFIXES.iter().any(|suffix| name.to_ascii_lowercase().ends_with(suffix))
}
