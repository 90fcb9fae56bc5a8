//! Starts the OpenStack that `cargo xtask test-openstack` has unpacked below the target directory.
//!
//! The caller runs in PID, mount and network namespaces of its own, whose end also ends the services and the mounts.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};

/// The mount of `/run` holds the databases, so no state outlives the test. Neutron can create network namespaces only if
/// its root directory is a mount point.
const START_SCRIPT: &str = r#"set -e
root=$1 scripts=$2 logs=$3 image=$4
mount --bind "$root" "$root"
mount -t tmpfs tmpfs "$root/run"
mkdir -p "$root/run/scripts" "$root/run/logs"
mount --bind -o ro "$scripts" "$root/run/scripts"
mount --bind "$logs" "$root/run/logs"
mount --rbind /dev "$root/dev"
mount -t proc proc "$root/proc"
mount -t sysfs -o ro sysfs "$root/sys"
[ -z "$image" ] || mv "$image" "$root/run/guest.raw"
env -i PATH=/usr/bin:/usr/sbin:/bin:/sbin:/run/bin LANG=C.UTF-8 chroot "$root" python3 /run/scripts/launch.py"#;

/// Returns the services' root directory.
pub fn root() -> Result<PathBuf> {
    dev_testkit::tool_path("openstack/root")
}

/// Returns when the services are ready. A test that is run inside the namespaces of another one shares its services.
///
/// With `image`, servers really boot. Otherwise, the services use fake drivers.
pub fn start(image: Option<&Path>) -> Result<()> {
    dev_testkit::guest::check_no_route_out()?;
    if std::net::TcpStream::connect("127.0.0.1:5000").is_ok() {
        return Ok(());
    }

    let root = root()?;
    let logs = root.with_file_name(if image.is_some() { "guest-logs" } else { "logs" });
    if logs.exists() {
        std::fs::remove_dir_all(&logs)?;
    }
    std::fs::create_dir(&logs)?;
    eprintln!("starting OpenStack, with its logs in {}", logs.display());

    let directory = tempfile::tempdir()?;
    let image = image.map(|image| dev_testkit::guest::copy_image(image, directory.path())).transpose()?;
    let scripts = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/services");
    let mut shell = Command::new("sh");
    shell.args(["-c", START_SCRIPT, "sh"]).arg(&root).arg(scripts).arg(&logs).args(image);
    let status = shell.status()?;
    ensure!(status.success(), "OpenStack did not start: {status}");
    Ok(())
}
