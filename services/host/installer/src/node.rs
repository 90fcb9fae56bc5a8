//! `roadstead node join --install`: installs a node's packages, and sets it up as a systemd service.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::{COPIED_BINARY, PACKAGED_BINARY, run};

const UNIT: &str = "roadstead-node.service";
const COPIED_NODE_BINARY: &str = "/usr/local/bin/roadstead-node";

/// The Debian packages that a node needs, each with a file that shows it is installed. A runtime that was
/// installed in another way is accepted if it is in `/usr/local`.
const PACKAGES: [(&str, &str); 7] = [
    ("containerd", "bin/containerd"),
    ("runc", "sbin/runc"),
    ("containernetworking-plugins", "lib/cni/bridge"),
    ("nftables", "sbin/nft"),
    ("iptables", "sbin/iptables"),
    ("iproute2", "bin/ip"),
    // For image registries.
    ("ca-certificates", "sbin/update-ca-certificates"),
];

/// Packages for NFS volumes and for local volumes on devices. They are installed together with missing
/// [`PACKAGES`], but a machine can join without them.
const VOLUME_PACKAGES: [&str; 2] = ["nfs-common", "e2fsprogs"];

/// Checks that a service can be installed, and installs the missing packages. Call it before joining.
pub fn prepare(data_dir: &Path) -> Result<()> {
    crate::check_requirements()?;
    crate::check_plain_path(&std::path::absolute(data_dir)?)?;

    let is_installed = |file: &str| {
        // Docker's packages put runc in `bin`.
        let files = [file.to_owned(), file.replace("sbin/", "bin/")];
        ["/usr", "/usr/local"]
            .iter()
            .any(|prefix| files.iter().any(|file| Path::new(prefix).join(file).exists()))
    };
    let missing: Vec<&str> =
        PACKAGES.iter().filter(|(_, file)| !is_installed(file)).map(|(name, _)| *name).collect();
    if missing.is_empty() {
        return Ok(());
    }

    let list = missing.join(" ");
    ensure!(
        Path::new("/usr/bin/apt-get").exists(),
        "this machine has no apt-get; install these packages first: {list}"
    );
    tracing::info!(packages = list, "installing packages");

    let apt_get = |arguments: &[&str]| {
        // On a new machine, cloud-init or unattended upgrades may still hold the lock.
        let mut command = Command::new("apt-get");
        command
            .args(["-q", "-o", "DPkg::Lock::Timeout=300"])
            .args(arguments)
            .env("DEBIAN_FRONTEND", "noninteractive");
        run(&mut command).with_context(|| format!("failed to install {list}"))
    };

    apt_get(&["update"])?;
    apt_get(&[&["install", "--yes", "--no-install-recommends"], &missing[..], &VOLUME_PACKAGES[..]].concat())
}

/// Installs this binary and the unit, and starts the node that has joined in `data_dir`. Returns a line to print.
pub fn start(config: &Path, data_dir: &Path) -> Result<String> {
    let binary = crate::install_binary(COPIED_NODE_BINARY)?;

    // The link provides `roadstead node leave`. It must not replace or hide a program that has the other commands too.
    if ![PACKAGED_BINARY, COPIED_BINARY].iter().any(|path| Path::new(path).exists()) {
        run(Command::new("ln").arg("-sf").arg(&binary).arg(COPIED_BINARY))?;
    }

    crate::write_public(&unit_file(), &unit_text(&binary, config, data_dir))?;
    for arguments in [&["daemon-reload"][..], &["enable", UNIT], &["restart", UNIT]] {
        run(Command::new("systemctl").args(arguments))?;
    }
    Ok(format!("{UNIT} is running, and starts at boot; `journalctl -u {UNIT}` shows its log"))
}

/// Removes the service of a node that has left. Does nothing if there is no service for `data_dir`.
pub fn remove(data_dir: &Path) -> Result<()> {
    let marker = format!("\nRequiresMountsFor={}\n", std::path::absolute(data_dir)?.display());
    if base_files::read_text(&unit_file())?.is_some_and(|unit| unit.contains(&marker)) {
        run(Command::new("systemctl").args(["disable", "--now", UNIT]))?;
        std::fs::remove_file(unit_file()).with_context(|| format!("failed to remove {UNIT}"))?;
    }
    Ok(())
}

fn unit_file() -> std::path::PathBuf {
    Path::new(crate::LOCAL_UNIT_DIRECTORY).join(UNIT)
}

fn unit_text(binary: &Path, config: &Path, data_dir: &Path) -> String {
    let binary = binary.display();
    let data_dir = data_dir.display();
    format!(
        "[Unit]
Description=Roadstead node
After=network-online.target
Wants=network-online.target
RequiresMountsFor={data_dir}
StartLimitIntervalSec=0

[Service]
Type=exec
ExecStart={binary} node run --config {}
Restart=on-failure
RestartSec=5
# Pods, containerd and the dataplane keep running while the agent restarts. `roadstead node leave` stops them.
KillMode=process
Delegate=yes
TasksMax=infinity
LimitNOFILE=1048576
OOMScoreAdjust=-999

[Install]
WantedBy=multi-user.target
",
        config.display()
    )
}
