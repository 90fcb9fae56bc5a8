//! Checks the directory of a release against the operator's public key.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use semver::Version;

use crate::files::{CHECKSUMS, ClientFile, FileDigest, SIGNATURE, version_of};
use crate::key::ReleasePublicKey;

/// Limit of a file that is read into memory. The largest one, the module, has a few kilobytes.
const MAX_SMALL_FILE_BYTES: u64 = 256 << 10;

/// A release whose files all had their signed digests when it was checked.
#[derive(Debug)]
pub struct VerifiedRelease {
    pub dir: PathBuf,
    pub version: Version,
    /// The content of [`CHECKSUMS`].
    pub checksums: Vec<u8>,
    /// The content of [`SIGNATURE`].
    pub signature: Vec<u8>,
    pub files: BTreeMap<ClientFile, FileDigest>,
}

/// Reads all files that the checksums in `dir` list. It ignores other files.
///
/// # Errors
/// Fails if `public_key` has not signed the checksums, or if a listed file is missing, differs or belongs to another
/// version.
pub fn verify(dir: &Path, public_key: &ReleasePublicKey) -> Result<VerifiedRelease> {
    let version = version_of(dir)?;
    let checksums = read_small(&dir.join(CHECKSUMS))?;
    let signature = read_small(&dir.join(SIGNATURE))?;
    ensure!(
        public_key.has_signed(&checksums, &signature),
        "{SIGNATURE} is not a signature of {CHECKSUMS} by the key {public_key}"
    );

    let mut files = BTreeMap::new();
    for line in String::from_utf8_lossy(&checksums).lines() {
        let (sha256, name) = line.split_once("  ").with_context(|| format!("{CHECKSUMS} is malformed"))?;
        let file = ClientFile::from_name(name, &version)
            .with_context(|| format!("{name} is not a client of version {version}"))?;
        let digest = FileDigest::of_file(&dir.join(name))?;
        ensure!(digest.sha256 == sha256, "{name} does not match its signed checksum");
        files.insert(file, digest);
    }
    Ok(VerifiedRelease { dir: dir.to_owned(), version, checksums, signature, files })
}

impl VerifiedRelease {
    /// Returns the content of a small file, or `None` if the release lacks it.
    ///
    /// # Errors
    /// Fails if the file has changed since it was verified.
    pub fn read(&self, file: ClientFile) -> Result<Option<Vec<u8>>> {
        let Some(expected) = self.files.get(&file) else { return Ok(None) };
        let name = file.name(&self.version);
        let content = read_small(&self.dir.join(&name))?;
        ensure!(
            FileDigest::of(content.as_slice())? == *expected,
            "{name} does not match its signed checksum"
        );
        Ok(Some(content))
    }
}

fn read_small(path: &Path) -> Result<Vec<u8>> {
    let mut content = Vec::new();
    let length = File::open(path)
        .and_then(|file| file.take(MAX_SMALL_FILE_BYTES + 1).read_to_end(&mut content))
        .with_context(|| format!("failed to read {}", path.display()))?;
    ensure!(length as u64 <= MAX_SMALL_FILE_BYTES, "{} is too large", path.display());
    Ok(content)
}
