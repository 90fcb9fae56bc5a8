//! Makes a node's private directories and containerd socket appear where a stock node has them.
//!
//! Translating hostPath volumes would not be enough: CNI plug-ins and some CSI drivers run programs on the machine,
//! which open files by these paths. The CNI files and sockets of the machine's other software are never hidden or
//! replaced.

use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::{fs, io};

use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use tokio::net::UnixStream;

pub const KUBELET_DIR: &str = "/var/lib/kubelet";
pub const MANIFESTS_DIR: &str = "/etc/kubernetes/manifests";
pub const LOGS_DIR: &str = "/var/log";
pub const CNI_CONF_DIR: &str = "/etc/cni/net.d";
pub const CNI_BIN_DIR: &str = "/opt/cni/bin";
pub const REGISTRIES_DIR: &str = "/etc/containerd/certs.d";
pub const CONTAINERD_SOCKET: &str = "/run/containerd/containerd.sock";

/// The start of the scripts that [`add_plugins`] writes.
const SCRIPT_HEADER: &str =
    "#!/bin/sh\n# Written by the node agent. Replace this file to use another version.\n";
/// A larger file is not one of those scripts, and is not read.
const MAX_SCRIPT_BYTES: u64 = 8192;

/// Bind-mounts the directory `own` on `stock`, and creates both if necessary. Returns false and mounts nothing
/// if `stock` has files of the machine, unless `is_isolated` says that the machine does not see the mount.
pub fn mount_dir(own: &Path, stock: &Path, is_isolated: bool) -> io::Result<bool> {
    fs::create_dir_all(own)?;
    fs::create_dir_all(stock)?;
    if is_same_file(own, stock) {
        return Ok(true);
    }
    if !is_isolated && fs::read_dir(stock)?.next().is_some() {
        return Ok(false);
    }
    mount(Some(own), stock, None::<&str>, MsFlags::MS_BIND, None::<&str>)?;
    Ok(true)
}

/// Undoes [`mount_dir`]. Does nothing if `stock` shows another directory.
pub fn unmount_dir(own: &Path, stock: &Path) -> io::Result<()> {
    if own != stock && is_same_file(own, stock) {
        umount2(stock, MntFlags::MNT_DETACH)?;
    }
    Ok(())
}

/// Bind-mounts the directory `own` on `stock`, with the mounts below it, and creates both if necessary. From then on, a
/// mount or unmount below either path also happens below the other. Files in `stock` are hidden.
pub fn mirror_dir(own: &Path, stock: &Path) -> io::Result<()> {
    let none = None::<&str>;
    fs::create_dir_all(own)?;
    fs::create_dir_all(stock)?;
    if is_same_file(own, stock) {
        return Ok(());
    }

    // The mount of an earlier node whose directory has been deleted cannot be covered.
    if fs::metadata(stock)?.nlink() == 0 {
        umount2(stock, MntFlags::MNT_DETACH)?;
    }

    // Only a shared mount propagates. systemd has already shared it, but a container or another init system may not have.
    for dir in own.canonicalize()?.ancestors() {
        match mount(none, dir, none, MsFlags::MS_SHARED, none) {
            Ok(()) => break,
            // This directory is not a mount point.
            Err(Errno::EINVAL) => {}
            Err(errno) => return Err(errno.into()),
        }
    }
    Ok(mount(Some(own), stock, none, MsFlags::MS_BIND | MsFlags::MS_REC, none)?)
}

/// Undoes [`mirror_dir`], and keeps the mounts below `own`. Does nothing if `stock` shows another directory.
pub fn unmirror_dir(own: &Path, stock: &Path) -> io::Result<()> {
    if is_same_file(own, stock) && own.canonicalize()? != stock.canonicalize()? {
        mount(None::<&str>, stock, None::<&str>, MsFlags::MS_SLAVE | MsFlags::MS_REC, None::<&str>)?;
        umount2(stock, MntFlags::MNT_DETACH)?;
    }
    Ok(())
}

/// Returns true if both paths exist, and lead to one file or directory.
pub fn is_same_file(left: &Path, right: &Path) -> bool {
    let id = |path: &Path| fs::metadata(path).ok().map(|metadata| (metadata.dev(), metadata.ino()));
    id(left).is_some_and(|left| Some(left) == id(right))
}

/// Removes the scripts that [`add_plugins`] has written to `dir`, and no other files.
pub fn remove_plugins(dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let is_small_file =
            entry.metadata().is_ok_and(|file| file.is_file() && file.len() <= MAX_SCRIPT_BYTES);
        if is_small_file && fs::read_to_string(entry.path()).is_ok_and(|text| text.starts_with(SCRIPT_HEADER))
        {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

/// Gives `dir` a script for each plug-in of `installed_dir` that it lacks. The script runs that plug-in.
///
/// Installers copy their own versions over these files. From inside a container, that would fail for a
/// symbolic link, and would damage the machine's package for a hard link. Copies would not follow its updates.
pub fn add_plugins(installed_dir: &Path, dir: &Path) -> io::Result<()> {
    if is_same_file(installed_dir, dir) {
        return Ok(());
    }
    for entry in fs::read_dir(installed_dir)? {
        let entry = entry?;
        let path = dir.join(entry.file_name());
        let quoted = entry.path().display().to_string().replace('\'', r"'\''");
        let script = format!("{SCRIPT_HEADER}exec '{quoted}' \"$@\"\n");
        // Version 0.1.0 did not sync its scripts, so a power failure could leave one empty.
        let is_outdated =
            |text: String| text.is_empty() || (text.starts_with(SCRIPT_HEADER) && text != script);
        let needs_script = match fs::symlink_metadata(&path) {
            Ok(file) => file.len() <= MAX_SCRIPT_BYTES && fs::read_to_string(&path).is_ok_and(is_outdated),
            Err(_) => true,
        };
        if needs_script {
            let draft = dir.join(".roadstead.draft");
            fs::write(&draft, &script)?;
            fs::set_permissions(&draft, fs::Permissions::from_mode(0o755))?;
            base_files::rename_durably(&draft, &path)?;
        }
    }
    Ok(())
}

/// Makes `stock` a hard link to the socket `own`. Clients then depend on no other process, and a symbolic link would
/// dangle in a pod that mounts the socket's directory.
///
/// containerd cannot listen there itself, because its socket's path tells the processes of a machine's nodes apart.
///
/// # Errors
/// Returns `NotFound` if `own` does not exist, and `AlreadyExists` if another program serves `stock`.
pub async fn link_socket(own: &Path, stock: &Path) -> io::Result<()> {
    if is_same_file(own, stock) {
        return Ok(());
    }
    remove_dead_socket(stock).await?;
    fs::create_dir_all(stock.parent().unwrap_or(stock))?;
    fs::hard_link(own, stock)
}

/// Removes a socket on which nothing listens. Docker and kubeadm take the file for a running containerd.
pub async fn remove_dead_socket(path: &Path) -> io::Result<()> {
    match UnixStream::connect(path).await {
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => fs::remove_file(path),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::UnixListener;

    use super::*;

    #[test]
    fn scripts_follow_the_installation_and_keep_other_plugins() {
        let [old, new, dir] = [(); 3].map(|()| tempfile::tempdir().unwrap());
        for name in ["ptp", "portmap"] {
            fs::write(old.path().join(name), "").unwrap();
            fs::write(new.path().join(name), "").unwrap();
        }
        add_plugins(old.path(), dir.path()).unwrap();
        fs::write(dir.path().join("portmap"), "from an installer").unwrap();
        add_plugins(new.path(), dir.path()).unwrap();
        let read = |name: &str| fs::read_to_string(dir.path().join(name)).unwrap();
        assert!(read("ptp").ends_with(&format!("exec '{}/ptp' \"$@\"\n", new.path().display())));
        remove_plugins(dir.path()).unwrap();
        assert!(!dir.path().join("ptp").exists());
        assert_eq!(read("portmap"), "from an installer");
    }

    #[test]
    fn files_of_the_machine_are_not_hidden() {
        let [own, stock] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        fs::write(stock.path().join("87-podman.conflist"), "").unwrap();
        assert!(!mount_dir(own.path(), stock.path(), false).unwrap());
    }

    #[tokio::test]
    async fn link_replaces_only_a_dead_socket() {
        let dir = tempfile::tempdir().unwrap();
        let own = dir.path().join("own");
        let stock = dir.path().join("stock");
        let other = UnixListener::bind(&stock).unwrap();
        let server = UnixListener::bind(&own).unwrap();
        assert_eq!(link_socket(&own, &stock).await.unwrap_err().kind(), io::ErrorKind::AlreadyExists);
        drop((other, server));

        // Each round is one run of containerd.
        for _ in 0..2 {
            fs::remove_file(&own).unwrap();
            let server = UnixListener::bind(&own).unwrap();
            link_socket(&own, &stock).await.unwrap();
            UnixStream::connect(&stock).await.unwrap();
            server.accept().await.unwrap();
        }

        remove_dead_socket(&stock).await.unwrap();
        assert!(!stock.exists());
    }
}
