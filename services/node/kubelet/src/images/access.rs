//! Access control for images that are already on the node (KEP-2535).
//!
//! If a pod pulled an image with its secret, other pods need the same credentials or must pull it themselves.
//! Images that the kubelet did not pull are available to all pods, as under upstream's default policy
//! `NeverVerifyPreloadedImages`.

use std::collections::BTreeMap;
use std::path::PathBuf;

use node_runtime::cri::{AuthConfig, Image};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

/// The file in the kubelet's directory that holds the records.
pub const RECORDS_FILE: &str = "image-pulls.json";

/// Stored in place of a credential digest for a pull that needed no pod credentials.
const NO_CREDENTIALS: &str = "anybody";

/// Maximum number of credentials stored per image, since some are rotated hourly. Dropping one only costs a
/// request to the registry.
const MAX_CREDENTIALS_PER_IMAGE: usize = 100;

pub struct ImageAccess {
    file: PathBuf,
    records: Mutex<PullRecords>,
}

#[derive(Default, Serialize, Deserialize)]
struct PullRecords {
    /// Digests of the credentials that pulled each image, newest first, by image ID.
    pulled: BTreeMap<String, Vec<String>>,
    /// Number of pulls with credentials whose outcome is unknown, by repository. Their images must not be
    /// treated as preloaded.
    unfinished: BTreeMap<String, u32>,
}

impl ImageAccess {
    /// Loads the records from `file`, if it exists. If it is damaged, each of the `present` images that came from a
    /// registry must be pulled again, because it may be private.
    pub fn open(file: PathBuf, present: &[Image]) -> std::io::Result<ImageAccess> {
        let records = match std::fs::read(&file) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => PullRecords::default(),
            bytes => serde_json::from_slice(&bytes?).unwrap_or_else(|error| {
                tracing::warn!(file = %file.display(), error = %base_error::chain(&error), "discarding damaged pull records");
                let from_registry = present.iter().filter(|image| !image.repo_digests.is_empty());
                let pulled = from_registry.map(|image| (image.id.clone(), Vec::new())).collect();
                PullRecords { pulled, ..PullRecords::default() }
            }),
        };
        Ok(ImageAccess { file, records: Mutex::new(records) })
    }

    /// Returns true if a pod with these credentials may use the image without a pull.
    pub fn allows(&self, image: &Image, credentials: &[AuthConfig]) -> bool {
        let records = self.records.lock();
        match records.pulled.get(&image.id) {
            Some(digests) => {
                credentials.iter().map(Some).chain([None]).any(|auth| digests.contains(&digest(auth)))
            }
            None => {
                let mut names = image.repo_tags.iter().chain(&image.repo_digests);
                !names.any(|name| records.unfinished.contains_key(&super::repository(name)))
            }
        }
    }

    /// Records that a pull is about to start.
    pub fn begin_pull(&self, repository: &str, credentials: Option<&AuthConfig>) -> Result<(), String> {
        if credentials.is_none() {
            return Ok(());
        }
        self.update_and_save(|records| *records.unfinished.entry(repository.to_owned()).or_default() += 1)
    }

    /// Records the end of a pull. `id` is the image ID if it succeeded.
    pub fn finish_pull(
        &self,
        repository: &str,
        credentials: Option<&AuthConfig>,
        id: Option<&str>,
    ) -> Result<(), String> {
        self.update_and_save(|records| {
            if let Some(id) = id {
                let digests = records.pulled.entry(id.to_owned()).or_default();
                let new_digest = digest(credentials);
                if !digests.contains(&new_digest) {
                    digests.insert(0, new_digest);
                    digests.truncate(MAX_CREDENTIALS_PER_IMAGE);
                }
            }
            if let Some(count) = records.unfinished.get_mut(repository).filter(|_| credentials.is_some()) {
                *count -= 1;
            }
            records.unfinished.retain(|_, count| *count > 0);
        })
    }

    /// Drops the records of images that are not in `present`. Must not be called during a pull.
    pub fn keep_only(&self, present: &[Image]) {
        self.records.lock().pulled.retain(|id, _| present.iter().any(|image| image.id == *id));
    }

    fn update_and_save(&self, change: impl FnOnce(&mut PullRecords)) -> Result<(), String> {
        let mut records = self.records.lock();
        change(&mut records);
        let bytes = serde_json::to_vec(&*records).map_err(|error| error.to_string())?;
        base_files::write_private(&self.file, &bytes).map_err(|error| format!("{error:#}"))
    }
}

/// Returns the value that stands for a service account in place of its changing credentials. No Secret can
/// produce it, because credentials from Secrets never have an identity token.
pub fn account_credentials(uid: &str) -> AuthConfig {
    AuthConfig { identity_token: uid.to_owned(), ..AuthConfig::default() }
}

fn digest(credentials: Option<&AuthConfig>) -> String {
    match credentials {
        Some(AuthConfig { identity_token: uid, .. }) if !uid.is_empty() => format!("serviceaccount:{uid}"),
        Some(AuthConfig { username, password, .. }) => {
            hex::encode(Sha256::digest(format!("{username}\0{password}")))
        }
        None => NO_CREDENTIALS.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use dev_testkit::NodeSample;

    use super::*;

    #[test]
    fn image_access_requires_pull_credentials_across_restarts() {
        let dir = tempfile::tempdir().unwrap();
        let access = || ImageAccess::open(dir.path().join("pulls.json"), &[]).unwrap();
        let image = Image { id: "id".into(), repo_tags: vec!["r.test/app:1".into()], ..Image::default() };
        let user = |password: &str| AuthConfig { password: password.into(), ..AuthConfig::default() };
        let allowed = || {
            [vec![user("right")], vec![user("wrong")], vec![]]
                .map(|credentials| access().allows(&image, &credentials))
        };
        assert_eq!(allowed(), [true; 3], "preloaded");
        access().begin_pull("r.test/app", Some(&user("right"))).unwrap();
        assert_eq!(allowed(), [false; 3], "the unfinished pull may have fetched it");
        access().finish_pull("r.test/app", Some(&user("right")), Some("id")).unwrap();
        assert_eq!(allowed(), [true, false, false]);
        access().finish_pull("r.test/app", Some(&account_credentials("a")), Some("id")).unwrap();
        assert_eq!(["a", "b"].map(|uid| access().allows(&image, &[account_credentials(uid)])), [true, false]);
        access().finish_pull("r.test/app", None, Some("id")).unwrap();
        assert_eq!(allowed(), [true; 3], "public after all");
    }

    #[test]
    fn damaged_records_allow_only_preloaded_images() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let pulled =
            Image { id: "a".into(), repo_digests: vec!["r.test/app@sha256:0".into()], ..Image::default() };
        let images = [pulled, Image { id: "b".into(), ..Image::default() }];
        let access = ImageAccess::open(file.path().to_owned(), &images).unwrap();
        assert_eq!(images.map(|image| access.allows(&image, &[])), [false, true]);
    }

    #[test]
    fn samples_of_the_records_allow_the_same_credentials() {
        let private = "sha256:715dc8493c36579a5b116995100f635e3572fdf8703e708ef1a08d943b36774e";
        let public = "sha256:efa1f375d76194fa51a3556a97e641e61685f914d446979da50a551a4333ffd7";
        let user =
            AuthConfig { username: "user".into(), password: "password".into(), ..AuthConfig::default() };
        let account = account_credentials("9a7b6c5d-1e2f-4a3b-8c4d-0f1e2d3c4b5a");
        for sample in NodeSample::all() {
            let access = ImageAccess::open(sample.kubelet_dir().join(RECORDS_FILE), &[]).unwrap();
            for (id, name, credentials, expected) in [
                (private, "registry.example.com/web:1.2", Some(&user), true),
                (private, "registry.example.com/web:1.2", Some(&account), true),
                (private, "registry.example.com/web:1.2", None, false),
                (public, "registry.example.com/proxy:1.2", None, true),
                ("of an unfinished pull", "registry.example.com/batch:1", None, false),
            ] {
                let image = Image { id: id.into(), repo_tags: vec![name.into()], ..Image::default() };
                assert_eq!(access.allows(&image, credentials.cloned().as_slice()), expected, "{name}");
            }
        }
    }
}
