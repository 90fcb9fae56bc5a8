//! hostPath volumes and their types.

use std::fs;
use std::os::unix::fs::FileTypeExt;
use std::path::PathBuf;

use k8s_openapi::api::core::v1::HostPathVolumeSource;

use crate::{VolumeError, file_error};

/// Returns the volume's path after checking its hostPath type. Creates the path if the type
/// requires that.
pub(crate) fn resolve_and_check(volume: &str, source: &HostPathVolumeSource) -> Result<PathBuf, VolumeError> {
    let path = PathBuf::from(&source.path);
    let type_error =
        |reason| Err(VolumeError::HostPath { volume: volume.to_owned(), path: source.path.clone(), reason });
    let file_type = fs::metadata(&path).map(|meta| meta.file_type());
    let has_type = |predicate: fn(&fs::FileType) -> bool| file_type.as_ref().is_ok_and(predicate);

    match source.type_.as_deref().unwrap_or_default() {
        // No type: a missing path is created as a directory, which upstream leaves to the runtime.
        "" if file_type.is_err() => {
            fs::create_dir_all(&path).map_err(file_error(volume, "failed to create directory"))?
        }
        "" => {}
        "DirectoryOrCreate" if file_type.is_err() => {
            fs::create_dir_all(&path).map_err(file_error(volume, "failed to create directory"))?;
        }
        "FileOrCreate" if file_type.is_err() => {
            fs::write(&path, b"").map_err(file_error(volume, "failed to create file"))?;
        }
        "DirectoryOrCreate" | "Directory" if !has_type(fs::FileType::is_dir) => {
            return type_error("is not a directory");
        }
        "FileOrCreate" | "File" if !has_type(fs::FileType::is_file) => return type_error("is not a file"),
        "Socket" if !has_type(FileTypeExt::is_socket) => return type_error("is not a socket file"),
        "CharDevice" if !has_type(FileTypeExt::is_char_device) => {
            return type_error("is not a character device");
        }
        "BlockDevice" if !has_type(FileTypeExt::is_block_device) => {
            return type_error("is not a block device");
        }
        "DirectoryOrCreate" | "Directory" | "FileOrCreate" | "File" | "Socket" | "CharDevice"
        | "BlockDevice" => {}
        _ => return type_error("has an unknown hostPath type"),
    }
    Ok(path)
}
