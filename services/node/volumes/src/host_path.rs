//! hostPath volumes and their types.

use std::fs;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::HostPathVolumeSource;

use crate::{VolumeError, file_error};

/// Where a stock kubelet has its folder, and so where the manifests of all CSI drivers look for it.
pub const STOCK_ROOT: &str = "/var/lib/kubelet";

/// Where a stock node has [`LOG_FOLDERS`], and so where log collectors look for them.
pub const STOCK_LOGS: &str = "/var/log";

/// Containers' logs, and links to them. Ours are in `logs` of the kubelet's folder.
pub const LOG_FOLDERS: [&str; 2] = ["pods", "containers"];

/// What a pod means by `path`: [`STOCK_ROOT`] stands for `root`, this kubelet's folder, and a stock node's
/// [`LOG_FOLDERS`] for this one's.
pub fn on_this_node(root: &Path, path: &Path) -> PathBuf {
    if let Ok(below) = path.strip_prefix(STOCK_LOGS)
        && LOG_FOLDERS.iter().any(|folder| below.starts_with(folder))
    {
        return root.join("logs").join(below);
    }
    match path.strip_prefix(STOCK_ROOT) {
        Ok(below) if !path.starts_with(root) => root.join(below),
        _ => path.to_owned(),
    }
}

/// The same for a `sub_path` that leads from `volume` into one of those folders: the folder of this node that it must
/// not leave, and the way from there. `None` for any other.
pub(crate) fn part_on_this_node(root: &Path, volume: &Path, sub_path: &str) -> Option<(PathBuf, String)> {
    let path = volume.join(sub_path);
    if Path::new(sub_path).is_absolute() || on_this_node(root, &path) == path {
        return None;
    }
    [(STOCK_LOGS, root.join("logs")), (STOCK_ROOT, root.to_owned())].into_iter().find_map(|(stock, ours)| {
        let below = path.strip_prefix(stock).ok()?.to_str()?;
        Path::new(stock).starts_with(volume).then(|| (ours, below.to_owned()))
    })
}

/// The volume's path, if that is of the type it asks for.
pub(crate) fn checked(
    root: &Path,
    volume: &str,
    source: &HostPathVolumeSource,
) -> Result<PathBuf, VolumeError> {
    let path = on_this_node(root, Path::new(&source.path));
    let refuse =
        |reason| Err(VolumeError::HostPath { volume: volume.to_owned(), path: source.path.clone(), reason });
    let found = fs::metadata(&path).map(|meta| meta.file_type());
    let is = |what: fn(&fs::FileType) -> bool| found.as_ref().is_ok_and(what);
    match source.type_.as_deref().unwrap_or_default() {
        // Any: what isn't there, the runtime makes as a folder, as upstream lets it.
        "" if found.is_err() => {
            fs::create_dir_all(&path).map_err(file_error(volume, "failed to create directory"))?
        }
        "" => {}
        "DirectoryOrCreate" if found.is_err() => {
            fs::create_dir_all(&path).map_err(file_error(volume, "failed to create directory"))?;
        }
        "FileOrCreate" if found.is_err() => {
            fs::write(&path, b"").map_err(file_error(volume, "failed to create file"))?;
        }
        "DirectoryOrCreate" | "Directory" if !is(fs::FileType::is_dir) => {
            return refuse("is not a directory");
        }
        "FileOrCreate" | "File" if !is(fs::FileType::is_file) => return refuse("is not a file"),
        "Socket" if !is(FileTypeExt::is_socket) => return refuse("is not a socket file"),
        "CharDevice" if !is(FileTypeExt::is_char_device) => return refuse("is not a character device"),
        "BlockDevice" if !is(FileTypeExt::is_block_device) => return refuse("is not a block device"),
        "DirectoryOrCreate" | "Directory" | "FileOrCreate" | "File" | "Socket" | "CharDevice"
        | "BlockDevice" => {}
        _ => return refuse("has an unknown hostPath type"),
    }
    Ok(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sub_path_into_a_stock_folder_means_ours() {
        for (volume, sub_path, expected) in [
            ("/var/log", "pods", Some(("/k/logs", "pods"))),
            ("/var/log/", "./containers/a.log", Some(("/k/logs", "containers/a.log"))),
            ("/var", "log/pods", Some(("/k/logs", "pods"))),
            ("/var/lib", "kubelet/plugins", Some(("/k", "plugins"))),
            ("/var/log", "", None),
            ("/var/log", "podsmith", None),
            // These stay as they are, for `subpath` to refuse.
            ("/var/log", "pods/../..", Some(("/k/logs", "pods/../.."))),
            ("/var/log", "/var/log/pods", None),
            ("/k/pods/a/scratch", "/var/lib/kubelet", None),
        ] {
            let found = part_on_this_node(Path::new("/k"), Path::new(volume), sub_path);
            assert_eq!(
                found,
                expected.map(|(ours, below)| (ours.into(), below.into())),
                "{volume} {sub_path}"
            );
        }
    }
}
