//! Starts the OpenStack that `cargo xtask test-openstack` has unpacked below the target directory.
//!
//! The caller runs in PID, mount and network namespaces of its own, whose end also ends the services and the mounts.

use std::process::Command;

use anyhow::{Result, ensure};

/// The mount of `/run` holds the databases, so no state outlives the test.
const START_SCRIPT: &str = r#"set -e
root=$1 scripts=$2 logs=$3
mount -t tmpfs tmpfs "$root/run"
mkdir -p "$root/run/scripts" "$root/run/logs"
mount --bind -o ro "$scripts" "$root/run/scripts"
mount --bind "$logs" "$root/run/logs"
mount --rbind /dev "$root/dev"
mount -t proc proc "$root/proc"
env -i PATH=/usr/bin:/usr/sbin:/bin:/sbin LANG=C.UTF-8 chroot "$root" python3 /run/scripts/launch.py"#;

/// Returns when the services are ready. A test that is run inside the namespaces of another one shares its services.
pub fn start() -> Result<()> {
    let devices = std::fs::read_to_string("/proc/self/net/dev")?;
    let routes = std::fs::read_to_string("/proc/self/net/route")?;
    let has_default_route = routes.lines().any(|route| route.split('\t').nth(1) == Some("00000000"));
    ensure!(!has_default_route, "OpenStack must run without a route out:\n{devices}{routes}");
    if std::net::TcpStream::connect("127.0.0.1:5000").is_ok() {
        return Ok(());
    }

    let root = dev_testkit::tool_path("openstack/root")?;
    let logs = root.with_file_name("logs");
    if logs.exists() {
        std::fs::remove_dir_all(&logs)?;
    }
    std::fs::create_dir(&logs)?;
    eprintln!("starting OpenStack, with its logs in {}", logs.display());

    let scripts = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/services");
    let status =
        Command::new("sh").args(["-c", START_SCRIPT, "sh"]).arg(&root).arg(scripts).arg(&logs).status()?;
    ensure!(status.success(), "OpenStack did not start: {status}");
    Ok(())
}
