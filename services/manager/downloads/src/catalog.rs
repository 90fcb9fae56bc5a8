//! Finds and verifies the releases in the operator's directory.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result};
use fleet_release::{CHECKSUMS, ClientFile, ReleasePublicKey, SIGNATURE, VerifiedRelease};
use serde_json::Value;

use crate::registry::ModuleFiles;

/// The result of one scan of the directory.
#[derive(Debug, Default)]
pub struct Catalog {
    /// By version, the oldest first.
    releases: Vec<Arc<OfferedRelease>>,
    /// The reason for each release that is not offered.
    refusals: BTreeMap<PathBuf, String>,
    /// The state of each release's files before it was verified or refused.
    stamps: BTreeMap<PathBuf, DirectoryStamp>,
}

/// A release whose signature and checksums are valid.
#[derive(Debug)]
pub struct OfferedRelease {
    pub(crate) verified: VerifiedRelease,
    pub(crate) provider_key: Option<Value>,
    pub(crate) module: Option<ModuleFiles>,
    stamp: DirectoryStamp,
}

/// The content of a file of a release.
#[derive(Debug)]
pub enum Download<'a> {
    InMemory(&'a [u8]),
    File { file: tokio::fs::File, size_bytes: u64 },
}

type DirectoryStamp = BTreeMap<OsString, FileStamp>;

/// Changes whenever a file is written or replaced. Unlike the time of modification, a copy cannot preserve it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct FileStamp {
    inode: u64,
    size_bytes: u64,
    changed_at: (i64, i64),
}

impl FileStamp {
    fn of(metadata: &Metadata) -> FileStamp {
        let changed_at = (metadata.ctime(), metadata.ctime_nsec());
        FileStamp { inode: metadata.ino(), size_bytes: metadata.len(), changed_at }
    }
}

impl Catalog {
    /// Returns the current catalog of `directory`, and logs what differs from this one. It blocks, and reads the files
    /// of each release that is new or has changed.
    pub(crate) fn rescan(&self, directory: &Path, public_key: &ReleasePublicKey) -> Catalog {
        let mut catalog = Catalog::default();
        let dirs = list(directory).unwrap_or_else(|error| {
            catalog.refusals.insert(directory.to_owned(), base_error::chain(&*error).to_string());
            Vec::new()
        });

        // Other entries are not mistakes. A file system may have `lost+found`, for example.
        for dir in dirs.into_iter().filter(|dir| fleet_release::version_of(dir).is_ok()) {
            match self.reuse_or_load(&dir, public_key, &mut catalog.stamps) {
                Ok(release) => catalog.releases.push(release),
                Err(reason) => drop(catalog.refusals.insert(dir, reason)),
            }
        }
        catalog.releases.sort_by(|left, right| left.verified.version.cmp(&right.verified.version));

        for (dir, reason) in &catalog.refusals {
            if self.refusals.get(dir) != Some(reason) {
                tracing::warn!(directory = %dir.display(), error = %reason, "failed to verify the clients; they are not offered");
            }
        }
        catalog
    }

    fn reuse_or_load(
        &self,
        dir: &Path,
        public_key: &ReleasePublicKey,
        stamps: &mut BTreeMap<PathBuf, DirectoryStamp>,
    ) -> Result<Arc<OfferedRelease>, String> {
        let describe = |error: anyhow::Error| base_error::chain(&*error).to_string();
        let stamp = stamp_directory(dir).map_err(describe)?;
        stamps.insert(dir.to_owned(), stamp.clone());

        // A refusal is reused too, or else each anonymous request could make the manager read a whole release.
        if self.stamps.get(dir) == Some(&stamp) {
            let release = self.releases.iter().find(|release| release.verified.dir == dir);
            return release.cloned().ok_or_else(|| self.refusals.get(dir).cloned().unwrap_or_default());
        }
        let release = OfferedRelease::load(dir, public_key, stamp).map_err(describe)?;
        tracing::info!(version = %release.verified.version, "verified a release of the clients");
        Ok(Arc::new(release))
    }

    pub(crate) fn releases(&self) -> impl DoubleEndedIterator<Item = &OfferedRelease> {
        self.releases.iter().map(Arc::as_ref)
    }

    /// Returns the release with the highest version, which the installer and the console offer.
    pub(crate) fn latest(&self) -> Option<&OfferedRelease> {
        self.releases().next_back()
    }

    pub fn release(&self, version: &str) -> Option<&OfferedRelease> {
        self.releases().find(|release| release.verified.version.to_string() == version)
    }

    /// Returns the number of releases that are not offered. A directory that cannot be listed counts as one.
    pub fn refused_count(&self) -> usize {
        self.refusals.len()
    }
}

impl OfferedRelease {
    fn load(dir: &Path, public_key: &ReleasePublicKey, stamp: DirectoryStamp) -> Result<OfferedRelease> {
        let verified = fleet_release::verify(dir, public_key)?;
        let provider_key = verified.read(ClientFile::ProviderKey)?.map(|key| serde_json::from_slice(&key));
        let module = verified.read(ClientFile::Module)?.map(|archive| ModuleFiles::unpack(&archive));
        Ok(OfferedRelease {
            provider_key: provider_key.transpose().context("the provider's key is malformed")?,
            module: module.transpose().context("the module's archive is malformed")?,
            verified,
            stamp,
        })
    }

    /// Returns the path of a file's URL.
    pub(crate) fn url_path(&self, name: &str) -> String {
        format!("/clients/{}/{name}", self.verified.version)
    }

    pub(crate) fn url_path_of(&self, file: ClientFile) -> String {
        self.url_path(&file.name(&self.verified.version))
    }

    /// Opens a file. Returns `None` if the checksums do not list `name`, or if the file has changed since it was
    /// verified.
    pub async fn open(&self, name: &str) -> Option<Download<'_>> {
        let release = &self.verified;
        match name {
            CHECKSUMS => return Some(Download::InMemory(&release.checksums)),
            SIGNATURE => return Some(Download::InMemory(&release.signature)),
            _ => {}
        }

        let digest = release.files.get(&ClientFile::from_name(name, &release.version)?)?;
        let file = tokio::fs::File::open(release.dir.join(name)).await.ok()?;
        let stamp = FileStamp::of(&file.metadata().await.ok()?);
        let is_unchanged = self.stamp.get(&OsString::from(name)) == Some(&stamp);
        is_unchanged.then_some(Download::File { file, size_bytes: digest.size_bytes })
    }
}

fn list(dir: &Path) -> Result<Vec<PathBuf>> {
    let paths = fs::read_dir(dir).and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());
    paths.with_context(|| format!("failed to list {}", dir.display()))
}

fn stamp_directory(dir: &Path) -> Result<DirectoryStamp> {
    let stamp = |path: PathBuf| Some((path.file_name()?.to_owned(), FileStamp::of(&path.metadata().ok()?)));
    Ok(list(dir)?.into_iter().filter_map(stamp).collect())
}
