//! Atomic updates of the files in a volume.
//!
//! A volume's directory contains `..data`, a symlink to a timestamped directory with the files, and one
//! symlink per top-level name that points through `..data`. New content is written to a new directory and
//! published by a single rename of `..data`, so readers never see a partial update. Names and layout match
//! upstream, because applications depend on them.
//!
//! Upstream: `pkg/volume/util/atomic_writer.go`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Component, Path};

use jiff::Timestamp;

const DATA: &str = "..data";
const DATA_TMP: &str = "..data_tmp";

/// Maximum number of components in a file's path. Creating, counting and removing the directories needs a stack frame
/// and a file descriptor for each.
pub const MAX_PATH_DEPTH: usize = 64;

/// The content, mode and owner of one file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileProjection {
    pub data: Vec<u8>,
    pub mode: u32,
    /// The owner's UID. `None` means root.
    pub uid: Option<u32>,
}

/// Files by their path relative to the volume.
pub type FileProjections = BTreeMap<String, FileProjection>;

/// Makes `dir` contain exactly `files`, owned by group `gid` if given. Returns true if the content changed.
pub fn write(dir: &Path, files: &FileProjections, gid: Option<u32>, now: Timestamp) -> io::Result<bool> {
    for path in files.keys() {
        check_path(path)?;
    }

    let current = fs::read_link(dir.join(DATA)).ok();
    if current.as_ref().is_some_and(|current| matches_content(&dir.join(current), files)) {
        // The previous write may have been killed before it created the symlinks.
        link_names(dir, files)?;
        return Ok(false);
    }

    let name = format!("..{}.{}", now.strftime("%Y_%m_%d_%H_%M_%S"), now.subsec_nanosecond().unsigned_abs());
    let new_data_dir = dir.join(&name);
    fs::create_dir(&new_data_dir)?;
    // A half-written directory is never read, but would waste space.
    if let Err(error) = write_files(&new_data_dir, files, gid) {
        let _ = fs::remove_dir_all(&new_data_dir);
        return Err(error);
    }

    let temp_link = dir.join(DATA_TMP);
    match fs::remove_file(&temp_link) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    symlink(&name, &temp_link)?;
    fs::rename(&temp_link, dir.join(DATA))?;

    link_names(dir, files)?;
    if let Some(current) = current {
        fs::remove_dir_all(dir.join(current))?;
    }
    Ok(true)
}

/// Requires a relative path without `..` components. Names that start with `..` are reserved for this module.
pub fn check_path(path: &str) -> io::Result<()> {
    if Path::new(path).components().count() > MAX_PATH_DEPTH {
        return Err(io::Error::other(format!(
            "a file's path in a volume has over {MAX_PATH_DEPTH} components"
        )));
    }

    let is_normal = |component: Component<'_>| matches!(component, Component::Normal(_));
    let is_valid = !path.is_empty() && !path.starts_with("..") && Path::new(path).components().all(is_normal);
    if is_valid {
        Ok(())
    } else {
        Err(io::Error::other(format!("invalid path for a file in a volume: {path:?}")))
    }
}

fn matches_content(data_dir: &Path, files: &FileProjections) -> bool {
    let file_matches = |(path, file): (&String, &FileProjection)| {
        let path = data_dir.join(path);
        let mode = fs::metadata(&path).map(|meta| meta.permissions().mode() & 0o777);
        // `fsGroup` adds permission bits, so only require the requested bits to be set.
        mode.is_ok_and(|mode| mode & file.mode == file.mode & 0o777)
            && fs::read(&path).is_ok_and(|content| content == file.data)
    };
    files.iter().all(file_matches) && count_files(data_dir) == files.len()
}

fn count_files(dir: &Path) -> usize {
    let entries = fs::read_dir(dir).into_iter().flatten().filter_map(Result::ok);
    entries.map(|entry| if entry.path().is_dir() { count_files(&entry.path()) } else { 1 }).sum()
}

fn write_files(data_dir: &Path, files: &FileProjections, gid: Option<u32>) -> io::Result<()> {
    fs::set_permissions(data_dir, Permissions::from_mode(0o755))?;
    for (path, file) in files {
        let path = data_dir.join(path);
        if let Some(parent) = path.parent() {
            fs::create_dir_all(parent)?;
        }
        fs::write(&path, &file.data)?;
        if file.uid.is_some() || gid.is_some() {
            std::os::unix::fs::chown(&path, file.uid, gid)?;
        }
        // Readable by the group, as upstream's fsGroup does for read-only content.
        let mode = if gid.is_some() { file.mode | 0o440 } else { file.mode };
        fs::set_permissions(&path, Permissions::from_mode(mode & 0o777))?;
    }
    Ok(())
}

/// Creates a symlink for each top-level name, and removes the symlinks of names that no longer exist.
fn link_names(dir: &Path, files: &FileProjections) -> io::Result<()> {
    let desired: BTreeSet<&str> = files.keys().map(|path| path.split('/').next().unwrap_or(path)).collect();
    for name in &desired {
        match symlink(Path::new(DATA).join(name), dir.join(name)) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
    }
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name();
        let should_keep = name.to_str().is_none_or(|name| name.starts_with("..") || desired.contains(name));
        if !should_keep && entry.file_type()?.is_symlink() {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn files(rows: &[(&str, &str)]) -> FileProjections {
        let file = |data: &str| FileProjection { data: data.into(), mode: 0o644, uid: None };
        rows.iter().map(|(path, data)| ((*path).to_owned(), file(data))).collect()
    }

    fn listing(dir: &Path) -> Vec<String> {
        let mut lines = Vec::new();
        for entry in fs::read_dir(dir).unwrap().map(Result::unwrap) {
            let name = entry.file_name().into_string().unwrap();
            if name.starts_with("..") {
                continue;
            }
            if entry.path().is_dir() {
                lines.extend(listing(&entry.path()).into_iter().map(|below| format!("{name}/{below}")));
            } else {
                lines.push(format!("{name}={}", fs::read_to_string(entry.path()).unwrap()));
            }
        }
        lines.sort();
        lines
    }

    #[test]
    fn directory_contains_exactly_the_last_write() {
        let dir = tempfile::tempdir().unwrap();
        let now: Timestamp = "2026-11-30T21:05:48.5Z".parse().unwrap();
        for (second, rows, expected, changed) in [
            (1, vec![("a", "1"), ("d/b", "2")], vec!["a=1", "d/b=2"], true),
            (2, vec![("a", "1"), ("d/b", "2")], vec!["a=1", "d/b=2"], false),
            (3, vec![("a", "3")], vec!["a=3"], true),
            (4, vec![("a", "3"), ("c", "")], vec!["a=3", "c="], true),
            (5, vec![], vec![], true),
        ] {
            let write_time = now + jiff::SignedDuration::from_secs(second);
            assert_eq!(write(dir.path(), &files(&rows), None, write_time).unwrap(), changed, "{second}");
            assert_eq!(listing(dir.path()), expected, "{second}");
        }
        let leftovers = fs::read_dir(dir.path()).unwrap().count();
        assert_eq!(leftovers, 2, "only ..data and its target directory remain");
    }

    #[test]
    fn the_depth_of_a_path_is_limited() {
        for (depth, is_allowed) in [(MAX_PATH_DEPTH, true), (MAX_PATH_DEPTH + 1, false), (1800, false)] {
            let dir = tempfile::tempdir().unwrap();
            let files = files(&[(&vec!["d"; depth].join("/"), "x")]);
            assert_eq!(write(dir.path(), &files, None, Timestamp::UNIX_EPOCH).is_ok(), is_allowed, "{depth}");
        }
    }

    #[test]
    fn paths_stay_below_the_volume() {
        let dir = tempfile::tempdir().unwrap();
        for path in ["", "/etc/passwd", "../x", "a/../../x", "..data", "./a"] {
            assert!(
                write(dir.path(), &files(&[(path, "x")]), None, Timestamp::UNIX_EPOCH).is_err(),
                "{path:?}"
            );
        }
    }
}
