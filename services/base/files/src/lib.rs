//! Atomic writes of small private files, exclusive directory locks, the mount table, and a probe for stalled disks.
//!
//! The CLI also uses the private files, on systems that have no file modes. There, a file inherits the access list of
//! its directory. The locks and the probe are for servers, and need Unix.
//!
//! Not here: large or frequently written files (`store/log`).

#[cfg(unix)]
mod disk_probe;
#[cfg(unix)]
mod identity;
#[cfg(unix)]
pub mod mountinfo;

#[cfg(unix)]
use std::fs::Permissions;
use std::fs::{self, File, OpenOptions};
use std::io::Write;
#[cfg(unix)]
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::Path;

use anyhow::{Context, Result};
#[cfg(unix)]
use rustix::fs::{FlockOperation, OFlags, flock};

#[cfg(unix)]
pub use disk_probe::DiskProbe;
#[cfg(unix)]
pub use identity::FileIdentity;

/// Creates a file with mode 0600 for writing. Fails if the file exists.
pub fn create_private(path: &Path) -> std::io::Result<File> {
    let mut options = OpenOptions::new();
    options.write(true).create_new(true);
    #[cfg(unix)]
    options.mode(0o600);
    options.open(path)
}

/// Atomically replaces the file at `path` with `content`, with mode 0600, and syncs it to disk.
///
/// Readers see either the old or the new content. If the file already has this content and mode, nothing is
/// written, so the call also succeeds on a full disk.
pub fn write_private(path: &Path, content: &[u8]) -> Result<()> {
    replace_private(path, content).with_context(|| format!("cannot write {}", path.display()))
}

/// Like [`write_private`], for callers that add the path to the error themselves.
pub fn replace_private(path: &Path, content: &[u8]) -> std::io::Result<()> {
    if has_private_content(path, content) {
        return Ok(());
    }

    // Append to the full name, so that files that differ only in their extension get different temporary
    // files.
    let temp_path = path.with_added_extension("new");
    // A crash may have left the temporary file behind, possibly with other permissions.
    let _ = fs::remove_file(&temp_path);
    let mut file = create_private(&temp_path)?;
    file.write_all(content)?;
    file.sync_all()?;
    fs::rename(&temp_path, path)?;
    sync_parent(path)
}

/// Syncs the finished file `draft` and renames it to `path`, in the same directory. A power failure leaves the old or
/// the new content, and only the new one once this has returned.
#[cfg(unix)]
pub fn rename_durably(draft: &Path, path: &Path) -> std::io::Result<()> {
    File::open(draft)?.sync_all()?;
    fs::rename(draft, path)?;
    sync_parent(path)
}

/// Syncs the directory that contains `path`. Until then, a power failure can undo a rename to `path`.
pub fn sync_parent(path: &Path) -> std::io::Result<()> {
    // Only Unix can open a directory as a file.
    if !cfg!(unix) {
        return Ok(());
    }
    File::open(path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new(".")))?.sync_all()
}

/// Returns true if `path` is a private file with exactly this content. An existing file is complete, because
/// it was created by a rename.
fn has_private_content(path: &Path, content: &[u8]) -> bool {
    let Ok(metadata) = fs::symlink_metadata(path) else { return false };
    #[cfg(unix)]
    if metadata.permissions().mode() & 0o7777 != 0o600 {
        return false;
    }
    metadata.is_file() && fs::read(path).is_ok_and(|existing| existing == content)
}

/// Ensures that `path` is a file that only its owner can read, creating it empty if needed. Use it for
/// libraries and programs that open their files themselves.
#[cfg(unix)]
pub fn ensure_private_file(path: &Path) -> std::io::Result<()> {
    let file = OpenOptions::new().append(true).create(true).mode(0o600).open(path)?;
    file.set_permissions(Permissions::from_mode(0o600))
}

/// Removes a file. A missing file is not an error.
pub fn remove_if_present(path: &Path) -> Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        removed => removed.with_context(|| format!("cannot remove {}", path.display())),
    }
}

/// Reads a text file. Returns `None` if it does not exist.
pub fn read_text(path: &Path) -> Result<Option<String>> {
    match fs::read_to_string(path) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error).with_context(|| format!("cannot read {}", path.display())),
    }
}

/// Creates a directory if needed and sets its mode to 0700.
pub fn ensure_private_dir(path: &Path) -> Result<()> {
    fs::create_dir_all(path).with_context(|| format!("cannot create directory {}", path.display()))?;
    #[cfg(unix)]
    fs::set_permissions(path, Permissions::from_mode(0o700))
        .with_context(|| format!("cannot set permissions of {}", path.display()))?;
    Ok(())
}

/// An exclusive lock on a directory, held until it is dropped. The kernel releases it when the process exits,
/// even after `kill -9`.
#[cfg(unix)]
#[derive(Debug)]
pub struct DirLock(#[allow(dead_code, reason = "held, not used")] File);

/// Takes an exclusive lock on a data directory, using `flock` on the file `lock` inside it.
///
/// # Errors
/// Fails immediately if another process holds the lock. The message contains that process's ID.
#[cfg(unix)]
pub fn lock_dir(dir: &Path) -> Result<DirLock> {
    let path = dir.join("lock");
    let mut file = OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        // Root also locks directories that belong to a service's user, who could link to any file.
        .custom_flags(OFlags::NOFOLLOW.bits().cast_signed())
        .open(&path)
        .with_context(|| format!("cannot open {}", path.display()))?;
    if flock(&file, FlockOperation::NonBlockingLockExclusive).is_err() {
        let holder = fs::read_to_string(&path).unwrap_or_default();
        anyhow::bail!(
            "{} is in use by process {}; stop it, or choose another directory with --data",
            dir.display(),
            holder.trim()
        );
    }
    // The process ID is only informational: the lock works without it, even on a full disk. Overwrite first
    // and truncate afterwards, because space freed on a full disk may not be available again.
    let holder = std::process::id().to_string();
    let _ = file.write_all(holder.as_bytes()).and_then(|()| file.set_len(holder.len() as u64));
    Ok(DirLock(file))
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;

    #[test]
    fn directory_lock_is_exclusive() {
        let dir = tempfile::tempdir().unwrap();
        let first = lock_dir(dir.path()).unwrap();
        let error = lock_dir(dir.path()).unwrap_err().to_string();
        assert!(error.contains(&std::process::id().to_string()), "{error}");
        drop(first);
        lock_dir(dir.path()).unwrap();
    }

    #[test]
    fn directory_lock_does_not_write_through_a_link() {
        let dir = tempfile::tempdir().unwrap();
        let target = dir.path().join("target");
        fs::write(&target, "kept").unwrap();
        std::os::unix::fs::symlink(&target, dir.path().join("lock")).unwrap();
        assert!(lock_dir(dir.path()).is_err());
        assert_eq!(fs::read_to_string(&target).unwrap(), "kept");
    }

    #[test]
    fn secrets_are_private_even_over_an_old_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("token");
        fs::write(dir.path().join("token.new"), "left over").unwrap();
        write_private(&path, b"secret").unwrap();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(read_text(&path).unwrap().as_deref(), Some("secret"));
        // Writing the same content again is skipped, unless the file is readable by others.
        let inode = |path: &Path| std::os::unix::fs::MetadataExt::ino(&fs::metadata(path).unwrap());
        let first = inode(&path);
        write_private(&path, b"secret").unwrap();
        assert_eq!(inode(&path), first);
        fs::set_permissions(&path, Permissions::from_mode(0o644)).unwrap();
        write_private(&path, b"secret").unwrap();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);

        let database = dir.path().join("rows");
        fs::write(&database, "kept").unwrap();
        fs::set_permissions(&database, Permissions::from_mode(0o644)).unwrap();
        ensure_private_file(&database).unwrap();
        assert_eq!(fs::metadata(&database).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(read_text(&database).unwrap().as_deref(), Some("kept"));
    }
}
