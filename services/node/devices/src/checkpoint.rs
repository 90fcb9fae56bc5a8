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
    was_lost: bool,
}

impl<T: Clone + Default + PartialEq + Serialize + DeserializeOwned> Checkpoint<T> {
    /// Loads the value, or uses the default if the file does not exist. A damaged file is renamed, so that the node can
    /// start; see [`Checkpoint::was_lost`].
    ///
    /// # Errors
    /// Fails if the file cannot be read or renamed.
    pub fn open(path: PathBuf) -> Result<Checkpoint<T>> {
        let parsed = match std::fs::read(&path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(T::default()),
            bytes => {
                serde_json::from_slice(&bytes.with_context(|| format!("cannot read {}", path.display()))?)
            }
        };

        if let Err(error) = &parsed {
            tracing::warn!(file = %path.display(), error = %base_error::chain(error), "discarding a damaged checkpoint");
            std::fs::rename(&path, path.with_added_extension("damaged"))
                .with_context(|| format!("cannot rename {}, which is damaged", path.display()))?;
        }
        Ok(Checkpoint { path, was_lost: parsed.is_err(), value: Mutex::new(parsed.unwrap_or_default()) })
    }

    /// Returns true if the file was damaged. Existing pods may then hold resources that the value does not list.
    pub fn was_lost(&self) -> bool {
        self.was_lost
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_damaged_file_is_set_aside() {
        for (content, expected, was_lost) in [
            (&b"[1,2]"[..], &[1_u8, 2][..], false),
            (b"[1,", &[], true),
            (b"", &[], true),
            (b"\0\xff", &[], true),
            (b"{}", &[], true),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("state.json");
            std::fs::write(&path, content).unwrap();

            let checkpoint = Checkpoint::<Vec<u8>>::open(path.clone()).unwrap();
            assert_eq!(*checkpoint.read(), expected, "{content:?}");
            assert_eq!(checkpoint.was_lost(), was_lost, "{content:?}");
            assert_eq!(dir.path().join("state.json.damaged").exists(), was_lost, "{content:?}");
            assert!(!Checkpoint::<Vec<u8>>::open(path).unwrap().was_lost(), "{content:?}");
        }
    }
}
