//! The response of `GET /api/v1/clients`.

use fleet_release::{CHECKSUMS, ClientFile, SIGNATURE};
use serde::Serialize;
use utoipa::ToSchema;

use crate::{Catalog, MIN_CLI_VERSION, OfferedRelease, installer, registry};

/// The way in which users reach the fleet.
#[derive(Debug, Clone)]
pub struct FleetAddress {
    /// The managers' public URL, without a path.
    pub url: String,
    /// The fleet CA, if it issues the certificate at that URL.
    pub ca_pem: Option<String>,
}

/// The clients that the fleet offers. If the operator has published none, `files` is empty and the fields that
/// describe a release are absent.
#[derive(Debug, Default, Serialize, ToSchema)]
pub struct ClientDownloads {
    /// The newest published version, to which `files` belong.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub version: Option<String>,
    /// The oldest version of the CLI that works with this fleet.
    pub min_cli_version: String,
    /// The address of the documentation for tenants. Absent if the operator has not configured one.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub documentation_url: Option<String>,
    /// One line for a POSIX shell that installs the CLI. It needs no root and contains no credential.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub install_command: Option<String>,
    /// The fleet CA in PEM format, if it issues the manager's certificate. `install_command` then expects it in the
    /// file `fleet-ca.pem`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub ca_pem: Option<String>,
    /// The `source` of the Terraform provider.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub provider_source: Option<String>,
    /// The `source` of the Terraform module `cluster`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub module_source: Option<String>,
    /// The path of the files' checksums, in the format of `sha256sum`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub checksums_path: Option<String>,
    /// The path of the operator's Ed25519 signature of the checksums.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub signature_path: Option<String>,
    pub files: Vec<ClientDownload>,
}

/// One program for one platform.
#[derive(Debug, Serialize, ToSchema)]
pub struct ClientDownload {
    pub program: ClientProgram,
    /// `linux`, `darwin` or `windows`.
    pub os: String,
    /// `amd64` or `arm64`.
    pub arch: String,
    /// The path at which the manager serves the file, without authentication.
    pub path: String,
    /// The file's SHA-256 digest, in hexadecimal.
    pub sha256: String,
    pub size_bytes: u64,
}

/// A program that users download.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ClientProgram {
    Cli,
    TerraformProvider,
}

impl ClientDownloads {
    pub fn new(
        catalog: &Catalog,
        fleet: &FleetAddress,
        documentation_url: Option<String>,
    ) -> ClientDownloads {
        let latest = catalog.latest();
        let files = latest.map(list_programs).unwrap_or_default();
        let has_cli = files.iter().any(|file| file.program == ClientProgram::Cli);
        ClientDownloads {
            version: latest.map(|release| release.verified.version.to_string()),
            min_cli_version: MIN_CLI_VERSION.to_owned(),
            documentation_url,
            install_command: has_cli.then(|| installer::command(fleet)),
            ca_pem: fleet.ca_pem.clone(),
            provider_source: registry::provider_source(catalog, &fleet.url),
            module_source: registry::module_source(catalog, &fleet.url),
            checksums_path: latest.map(|release| release.url_path(CHECKSUMS)),
            signature_path: latest.map(|release| release.url_path(SIGNATURE)),
            files,
        }
    }
}

fn list_programs(release: &OfferedRelease) -> Vec<ClientDownload> {
    let mut downloads = Vec::new();
    for (file, digest) in &release.verified.files {
        let (program, platform) = match file {
            ClientFile::Cli(platform) => (ClientProgram::Cli, platform),
            ClientFile::Provider(platform) => (ClientProgram::TerraformProvider, platform),
            _ => continue,
        };
        downloads.push(ClientDownload {
            program,
            os: platform.os.to_owned(),
            arch: platform.arch.to_owned(),
            path: release.url_path_of(*file),
            sha256: digest.sha256.clone(),
            size_bytes: digest.size_bytes,
        });
    }
    downloads
}
