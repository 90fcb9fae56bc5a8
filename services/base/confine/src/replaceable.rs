//! Finds the directories that keep a file readable when another program replaces it.

use std::fs;
use std::path::{Path, PathBuf};

/// Linux follows no more symbolic links in one path.
const MAX_LINKS: usize = 40;

/// Returns the directories to list in [`crate::AllowedPaths::read`] for a file, such as a certificate, that is replaced
/// by a rename or by changing a symbolic link. `file` is absolute.
///
/// They are the directory of the file and of each link to it. If a link leads to a directory beside itself, as
/// `current` or the `..data` of a Kubernetes volume does, its next target will be there too, so the directory of both
/// is included.
pub fn directories_of_replaceable_file(file: &Path) -> Vec<PathBuf> {
    let mut directories = Vec::new();
    let mut path = file.to_owned();
    for _ in 0..MAX_LINKS {
        let Some(directory) = path.parent() else { break };
        directories.push(directory.to_owned());
        directories.extend(directory.ancestors().filter_map(directory_of_versions));

        let Ok(target) = fs::read_link(&path) else { break };
        path = directory.join(target);
    }
    directories
}

/// Returns the parent of `link`, if that is a symbolic link whose target is below the same parent.
fn directory_of_versions(link: &Path) -> Option<PathBuf> {
    let parent = fs::canonicalize(link.parent()?).ok()?;
    // The links in `/` and in directories such as `/var` belong to the system's layout.
    let is_own_directory = parent.components().count() > 2;
    let is_version = link.is_symlink() && fs::canonicalize(link).ok()?.starts_with(&parent);
    (is_own_directory && is_version).then_some(parent)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// Creates `file` and the links (`NAME>TARGET`), and returns the outermost directories for the last of these paths.
    fn directories(file: &str, links: &[&str]) -> Vec<String> {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().canonicalize().unwrap();
        let prepare = |name: &str| {
            let path = root.join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            path
        };

        let mut path = prepare(file);
        fs::write(&path, "").unwrap();
        for link in links {
            let (name, target) = link.split_once('>').unwrap();
            path = prepare(name);
            std::os::unix::fs::symlink(target, &path).unwrap();
        }
        if path.is_dir() {
            path.push("key");
        }

        let found = directories_of_replaceable_file(&path);
        let found: BTreeSet<PathBuf> = found.iter().map(|path| path.canonicalize().unwrap()).collect();
        let is_outermost = |path: &&PathBuf| !path.ancestors().skip(1).any(|above| found.contains(above));
        let relative = |path: &PathBuf| path.strip_prefix(&root).unwrap().display().to_string();
        found.iter().filter(is_outermost).map(relative).collect()
    }

    #[test]
    fn the_next_version_of_a_file_is_covered_and_little_else() {
        assert_eq!(directories("tls/key", &[]), ["tls"]);

        let certbot = ["live/apps/key>../../archive/apps/key1"];
        assert_eq!(directories("archive/apps/key1", &certbot), ["archive/apps", "live/apps"]);

        let kubernetes = ["secret/..data>..2026", "secret/key>..data/key"];
        assert_eq!(directories("secret/..2026/key", &kubernetes), ["secret"]);

        assert_eq!(directories("tls/v1/key", &["tls/current>v1"]), ["tls"]);
        assert_eq!(directories("tls/key", &["config/links>../tls"]), ["tls"]);
    }
}
