//! Adds the checksums and the signatures to the directory of a release.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use semver::Version;

use crate::files::{CHECKSUMS, ClientFile, FileDigest, SIGNATURE, format_checksums, version_of};
use crate::key::ReleaseKey;
use crate::openpgp;

/// The public key, for the operator to hand out. A manager neither reads nor serves it.
const PUBLIC_KEY: &str = "release-key.pem";

/// Signs the files in `dir`, and returns their names. `gpg_key` names the key in the user's GnuPG keyring that signs
/// the provider. It is needed only if the provider's archives have changed since they were last signed.
///
/// # Errors
/// Fails if `dir` is not named after a version, has no file of that version, or has any other file.
pub fn sign(dir: &Path, key: &ReleaseKey, gpg_key: Option<&str>) -> Result<Vec<String>> {
    let dir = &fs::canonicalize(dir).with_context(|| format!("failed to find {}", dir.display()))?;
    let version = version_of(dir)?;
    let mut files = digest_programs(dir, &version)?;
    ensure!(!files.is_empty(), "{} has no files to sign", dir.display());

    let mut providers = files.clone();
    providers.retain(|file, _| matches!(file, ClientFile::Provider(_)));
    if !providers.is_empty() {
        sign_providers(dir, &version, &format_checksums(&providers, &version), gpg_key)?;
        for file in ClientFile::OPENPGP {
            files.insert(file, FileDigest::of_file(&dir.join(file.name(&version)))?);
        }
    }

    let checksums = format_checksums(&files, &version);
    write(dir, PUBLIC_KEY, key.public_key().to_pem().as_bytes())?;
    write(dir, CHECKSUMS, checksums.as_bytes())?;
    write(dir, SIGNATURE, &key.sign(checksums.as_bytes()))?;
    Ok(files.keys().map(|file| file.name(&version)).collect())
}

/// Returns the digests of the files that signing does not write itself.
fn digest_programs(dir: &Path, version: &Version) -> Result<BTreeMap<ClientFile, FileDigest>> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(dir).with_context(|| format!("failed to list {}", dir.display()))? {
        let path = entry?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        if name.starts_with('.') || [CHECKSUMS, SIGNATURE, PUBLIC_KEY].contains(&&*name) {
            continue;
        }

        let file = ClientFile::from_name(&name, version).with_context(|| {
            format!("{} is not a client of version {version}; rename or remove it", path.display())
        })?;
        if !ClientFile::OPENPGP.contains(&file) {
            files.insert(file, FileDigest::of_file(&path)?);
        }
    }
    Ok(files)
}

fn sign_providers(dir: &Path, version: &Version, checksums: &str, gpg_key: Option<&str>) -> Result<()> {
    let checksums_name = ClientFile::ProviderChecksums.name(version);
    let Some(gpg_key) = gpg_key else {
        let is_signed = fs::read_to_string(dir.join(checksums_name)).is_ok_and(|signed| signed == checksums);
        ensure!(is_signed, "Terraform requires an OpenPGP signature of the provider; pass --gpg-key");
        return Ok(());
    };

    // The checksums come last, because they show that the other two files are current.
    let signature = openpgp::sign(checksums.as_bytes(), gpg_key)?;
    write(dir, &ClientFile::ProviderSignature.name(version), &signature.bytes)?;
    write(dir, &ClientFile::ProviderKey.name(version), signature.public_key.to_string().as_bytes())?;
    write(dir, &checksums_name, checksums.as_bytes())
}

fn write(dir: &Path, name: &str, content: &[u8]) -> Result<()> {
    let path = dir.join(name);
    fs::write(&path, content).with_context(|| format!("failed to write {}", path.display()))
}
