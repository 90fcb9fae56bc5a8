//! The names and digests of a release's files. `services/run/packaging/package-clients.sh` uses the same names.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use anyhow::{Context, Result};
use aws_lc_rs::digest;
use semver::Version;

/// The digests of all [`ClientFile`]s, in the format of `sha256sum`.
pub const CHECKSUMS: &str = "SHA256SUMS";

/// The Ed25519 signature of [`CHECKSUMS`], as 64 raw bytes.
pub const SIGNATURE: &str = "SHA256SUMS.sig";

/// An operating system and a CPU architecture, as Go and Terraform name them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Platform {
    pub os: &'static str,
    pub arch: &'static str,
}

impl Platform {
    fn all() -> impl Iterator<Item = Platform> {
        let systems = ["linux", "darwin", "windows"].into_iter();
        systems.flat_map(|os| ["amd64", "arm64"].map(|arch| Platform { os, arch }))
    }

    /// Returns the platform of this process, if a release can have files for it.
    pub fn current() -> Option<Platform> {
        let os = match std::env::consts::OS {
            "macos" => "darwin",
            other => other,
        };
        let arch = match std::env::consts::ARCH {
            "x86_64" => "amd64",
            "aarch64" => "arm64",
            other => other,
        };
        Platform::all().find(|platform| *platform == Platform { os, arch })
    }
}

/// A file that [`CHECKSUMS`] can list.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ClientFile {
    /// The executable of the CLI.
    Cli(Platform),
    /// A ZIP archive with the executable of the Terraform provider.
    Provider(Platform),
    /// The digests of the provider's archives alone. Terraform copies each of them into its lock file.
    ProviderChecksums,
    /// The detached OpenPGP signature of `ProviderChecksums`.
    ProviderSignature,
    /// The OpenPGP public key, as an item of `gpg_public_keys` in the provider registry protocol.
    ProviderKey,
    /// The Terraform module `cluster`.
    Module,
}

impl ClientFile {
    /// The files that signing the provider adds.
    pub(crate) const OPENPGP: [ClientFile; 3] =
        [ClientFile::ProviderChecksums, ClientFile::ProviderSignature, ClientFile::ProviderKey];

    /// Returns the file's name. It includes the version, so the signature covers the version too.
    pub fn name(self, version: &Version) -> String {
        let provider = format!("terraform-provider-roadstead_{version}");
        match self {
            ClientFile::Cli(Platform { os: "windows", arch }) => {
                format!("roadstead_{version}_windows_{arch}.exe")
            }
            ClientFile::Cli(Platform { os, arch }) => format!("roadstead_{version}_{os}_{arch}"),
            ClientFile::Provider(Platform { os, arch }) => format!("{provider}_{os}_{arch}.zip"),
            ClientFile::ProviderChecksums => format!("{provider}_SHA256SUMS"),
            ClientFile::ProviderSignature => format!("{provider}_SHA256SUMS.sig"),
            ClientFile::ProviderKey => format!("{provider}_key.json"),
            ClientFile::Module => format!("terraform-roadstead-cluster_{version}.tar.gz"),
        }
    }

    /// Returns the file that has this name in a release of `version`.
    pub fn from_name(name: &str, version: &Version) -> Option<ClientFile> {
        let programs =
            Platform::all().flat_map(|platform| [ClientFile::Cli(platform), ClientFile::Provider(platform)]);
        let mut all = programs.chain(ClientFile::OPENPGP).chain([ClientFile::Module]);
        all.find(|file| file.name(version) == name)
    }
}

/// The digest and the size of a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileDigest {
    /// In lowercase hexadecimal.
    pub sha256: String,
    pub size_bytes: u64,
}

impl FileDigest {
    pub fn of_file(path: &Path) -> Result<FileDigest> {
        File::open(path)
            .and_then(FileDigest::of)
            .with_context(|| format!("failed to read {}", path.display()))
    }

    pub(crate) fn of(mut content: impl Read) -> io::Result<FileDigest> {
        let mut digest = digest::Context::new(&digest::SHA256);
        let mut size_bytes = 0;
        let mut buffer = vec![0; 1 << 16];
        while let length @ 1.. = content.read(&mut buffer)? {
            digest.update(&buffer[..length]);
            size_bytes += length as u64;
        }
        Ok(FileDigest { sha256: hex::encode(digest.finish()), size_bytes })
    }
}

/// Returns the version after which the directory of a release is named.
pub fn version_of(dir: &Path) -> Result<Version> {
    let name = dir.file_name().unwrap_or_default().to_string_lossy();
    name.parse()
        .ok()
        .with_context(|| format!("{} must be named after a version, such as 1.2.3", dir.display()))
}

/// Returns the output of `sha256sum` for these files.
pub(crate) fn format_checksums(files: &BTreeMap<ClientFile, FileDigest>, version: &Version) -> String {
    files.iter().map(|(file, digest)| format!("{}  {}\n", digest.sha256, file.name(version))).collect()
}
