//! A value that outlives the kubelet.

use std::ops::Deref;
use std::path::PathBuf;

use anyhow::{Context, Result};
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// A value and its file of JSON, which does not exist before the first change.
pub struct Checkpoint<T> {
    path: PathBuf,
    value: Mutex<T>,
}

impl<T: Clone + Default + PartialEq + Serialize + DeserializeOwned> Checkpoint<T> {
    /// A damaged file is an error: starting afresh would hand out what running pods hold.
    pub fn open(path: PathBuf) -> Result<Checkpoint<T>> {
        let value = base_files::read_text(&path)?.map(|text| serde_json::from_str(&text)).transpose();
        let value =
            value.with_context(|| format!("{} is damaged; drain the node and remove it", path.display()))?;
        Ok(Checkpoint { path, value: Mutex::new(value.unwrap_or_default()) })
    }

    /// Locks the value for as long as the answer lives.
    pub fn read(&self) -> impl Deref<Target = T> {
        self.value.lock()
    }

    /// The change counts only once it is on disk.
    pub fn change(&self, change: impl FnOnce(&mut T)) -> Result<()> {
        let mut value = self.value.lock();
        let mut new = value.clone();
        change(&mut new);
        if new != *value {
            base_files::write_private(&self.path, &serde_json::to_vec(&new)?)?;
            *value = new;
        }
        Ok(())
    }
}
