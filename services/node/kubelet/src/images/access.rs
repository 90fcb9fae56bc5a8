//! Who may use an image that is on the node already (KEP-2535).
//!
//! An image that one pod pulled with its secret is not every pod's for the naming: others need the same
//! credentials, or must ask the registry themselves. What the kubelet did not pull is open to all, as under
//! upstream's default policy `NeverVerifyPreloadedImages`.

use std::collections::BTreeMap;
use std::path::PathBuf;

use node_runtime::cri::{AuthConfig, Image};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

/// Stands for credentials where the registry wanted none.
const ANYBODY: &str = "anybody";

/// Credentials kept per image, since some are replaced hourly. A forgotten one costs a question to the registry.
const KEPT: usize = 100;

pub struct Access {
    file: PathBuf,
    records: Mutex<Records>,
}

#[derive(Default, Serialize, Deserialize)]
struct Records {
    /// By image id: digests of the credentials that pulled it, the latest first.
    pulled: BTreeMap<String, Vec<String>>,
    /// By repository: pulls with credentials whose end is not known. Their images would pass for preloaded.
    unfinished: BTreeMap<String, u32>,
}

impl Access {
    /// With the records of `file`, if it exists.
    pub fn open(file: PathBuf) -> std::io::Result<Access> {
        let records = match std::fs::read(&file) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Records::default(),
            bytes => serde_json::from_slice(&bytes?)?,
        };
        Ok(Access { file, records: Mutex::new(records) })
    }

    /// Whether a pod with these credentials may use the image without a pull.
    pub fn allows(&self, image: &Image, credentials: &[AuthConfig]) -> bool {
        let records = self.records.lock();
        match records.pulled.get(&image.id) {
            Some(known) => credentials.iter().map(Some).chain([None]).any(|one| known.contains(&digest(one))),
            None => {
                let mut names = image.repo_tags.iter().chain(&image.repo_digests);
                !names.any(|name| records.unfinished.contains_key(&super::repository(name)))
            }
        }
    }

    /// Before a pull.
    pub fn begin(&self, repository: &str, credentials: Option<&AuthConfig>) -> Result<(), String> {
        if credentials.is_none() {
            return Ok(());
        }
        self.change(|records| *records.unfinished.entry(repository.to_owned()).or_default() += 1)
    }

    /// After a pull, with the id of the image if it came.
    pub fn finish(
        &self,
        repository: &str,
        credentials: Option<&AuthConfig>,
        id: Option<&str>,
    ) -> Result<(), String> {
        self.change(|records| {
            if let Some(id) = id {
                let (known, new) = (records.pulled.entry(id.to_owned()).or_default(), digest(credentials));
                if !known.contains(&new) {
                    known.insert(0, new);
                    known.truncate(KEPT);
                }
            }
            if let Some(count) = records.unfinished.get_mut(repository).filter(|_| credentials.is_some()) {
                *count -= 1;
            }
            records.unfinished.retain(|_, count| *count > 0);
        })
    }

    /// Forgets images that are not among `present`. Only while nothing is being pulled.
    pub fn keep_only(&self, present: &[Image]) {
        self.records.lock().pulled.retain(|id, _| present.iter().any(|image| image.id == *id));
    }

    fn change(&self, change: impl FnOnce(&mut Records)) -> Result<(), String> {
        let mut records = self.records.lock();
        change(&mut records);
        let bytes = serde_json::to_vec(&*records).map_err(|error| error.to_string())?;
        base_files::write_private(&self.file, &bytes).map_err(|error| format!("{error:#}"))
    }
}

fn digest(credentials: Option<&AuthConfig>) -> String {
    match credentials {
        Some(AuthConfig { username, password, .. }) => {
            hex::encode(Sha256::digest(format!("{username}\0{password}")))
        }
        None => ANYBODY.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_image_is_for_those_who_could_pull_it_whenever_the_kubelet_restarts() {
        let folder = tempfile::tempdir().unwrap();
        let access = || Access::open(folder.path().join("pulls.json")).unwrap();
        let image = Image { id: "id".into(), repo_tags: vec!["r.test/app:1".into()], ..Image::default() };
        let user = |password: &str| AuthConfig { password: password.into(), ..AuthConfig::default() };
        let allowed =
            || [vec![user("right")], vec![user("wrong")], vec![]].map(|has| access().allows(&image, &has));
        assert_eq!(allowed(), [true; 3], "preloaded");
        access().begin("r.test/app", Some(&user("right"))).unwrap();
        assert_eq!(allowed(), [false; 3], "the unfinished pull may have fetched it");
        access().finish("r.test/app", Some(&user("right")), Some("id")).unwrap();
        assert_eq!(allowed(), [true, false, false]);
        access().finish("r.test/app", None, Some("id")).unwrap();
        assert_eq!(allowed(), [true; 3], "public after all");
    }
}
