//! State that persists across kubelet restarts.

use std::ops::Deref;
use std::path::PathBuf;

use anyhow::{Context, Result};
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// A value stored in a JSON file. The file is created on the first change.
pub struct Checkpoint<T> {
    path: PathBuf,
    value: Mutex<T>,
}

impl<T: Clone + Default + PartialEq + Serialize + DeserializeOwned> Checkpoint<T> {
    /// Loads the value, or uses the default if the file does not exist.
    ///
    /// # Errors
    /// Fails if the file is corrupt. Starting with empty state would reassign resources that running pods
    /// hold.
    pub fn open(path: PathBuf) -> Result<Checkpoint<T>> {
        let value = base_files::read_text(&path)?.map(|text| serde_json::from_str(&text)).transpose();
        let value =
            value.with_context(|| format!("{} is damaged; drain the node and remove it", path.display()))?;
        Ok(Checkpoint { path, value: Mutex::new(value.unwrap_or_default()) })
    }

    /// Returns a guard that keeps the value locked until it is dropped.
    pub fn read(&self) -> impl Deref<Target = T> {
        self.value.lock()
    }

    /// Applies `change` to the value. The change takes effect only after it has been written to disk.
    pub fn update(&self, change: impl FnOnce(&mut T)) -> Result<()> {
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
