//! Packages from Debian and conda-forge that nodes and tests need, installed when missing.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};

use crate::command::{find_program, output, run};
use crate::tools;

/// A file whose existence shows that a package is installed, and the name of the package.
type RequiredPackage = (&'static str, &'static str);

/// For packing the Terraform provider, and for signing it.
const CLIENTS: &[RequiredPackage] =
    &[("/usr/bin/zip", "zip"), ("/usr/bin/gpg", "gpg"), ("/usr/bin/gpg-agent", "gpg-agent")];

/// Debian's kubectl is several years old, so it is installed only if there is no other.
const KUBECTL: RequiredPackage = ("/usr/bin/kubectl", "kubernetes-client");

/// The manager's alternative to SQLite. Debian 12 has version 15.
const POSTGRES: RequiredPackage = ("/usr/lib/postgresql", "postgresql");

/// Gives each cell in a test its own wall clock.
const FAKETIME: RequiredPackage = ("/usr/share/doc/libfaketime", "libfaketime");

/// The ACME server against which the manager's certificate orders are tested.
const PEBBLE: RequiredPackage = ("/usr/bin/pebble", "pebble");

/// Makes a running cell's fsync fail.
const STRACE: RequiredPackage = ("/usr/bin/strace", "strace");

/// Unpacks the OCI image of a release.
const UMOCI: RequiredPackage = ("/usr/bin/umoci", "umoci");

/// The guide for Helm edits a manifest with it.
const JQ: RequiredPackage = ("/usr/bin/jq", "jq");

/// The DNS server of the whole-fleet test. This package has no service that would start.
const DNSMASQ: RequiredPackage = ("/usr/sbin/dnsmasq", "dnsmasq-base");

/// Delays packets in the fault matrix. Unlike netem, it needs no kernel module.
const WIREFILTER: RequiredPackage = ("/usr/bin/wirefilter", "vde-wirefilter");

/// The guide's additions for this server are for this version (`docs/operations/backups.md`).
const SEAWEEDFS: &str = "seaweedfs=4.18";

/// The stock control plane that applications are moved from and to. conda-forge has no newer versions.
const CONTROL_PLANE: &str = "kubernetes-server=1.34.3 etcd=3.4.16";

/// The proxy with which the benchmarks compare links.
const TRAEFIK: &str = "traefik=3.7.1";

/// The libraries of HAProxy and PgBouncer that a minimal Debian lacks.
const SERVER_LIBRARIES: &[RequiredPackage] = &[
    ("/usr/share/doc/liblua5.3-0", "liblua5.3-0"),
    ("/usr/share/doc/libopentracing-c-wrapper0", "libopentracing-c-wrapper0"),
    ("/usr/share/doc/libc-ares2", "libc-ares2"),
    ("/usr/share/doc/libevent-2.1-7", "libevent-2.1-7"),
];

/// Puts the programs of Prometheus, the registry, HAProxy and PgBouncer in `target/tools/PACKAGE/bin`.
pub fn extract_servers(target: &Path) -> Result<()> {
    install(SERVER_LIBRARIES)?;
    tools::from_debian(target, "prometheus", "prometheus", "bin/prom*")?;
    tools::from_debian(target, "docker-registry", "docker-registry", "bin/docker-registry")?;
    tools::from_debian(target, "haproxy", "haproxy", "sbin/haproxy")?;
    tools::from_debian(target, "pgbouncer", "pgbouncer", "sbin/pgbouncer").map(drop)
}

/// Puts `weed` in `target/tools/seaweedfs/bin`. Unlike moto, this S3 server enforces permissions.
pub fn install_seaweedfs(target: &Path) -> Result<()> {
    tools::from_conda(target, "seaweedfs", SEAWEEDFS).map(drop)
}

/// Puts `etcd`, `kube-apiserver` and `kube-controller-manager` in `target/tools/control-plane/bin`.
pub fn install_control_plane(target: &Path) -> Result<()> {
    tools::from_conda(target, "control-plane", CONTROL_PLANE).map(drop)
}

/// Puts `traefik` in `target/tools/traefik/bin`.
pub fn install_traefik(target: &Path) -> Result<()> {
    tools::from_conda(target, "traefik", TRAEFIK).map(drop)
}

pub fn install_java() -> Result<()> {
    install(&[("/usr/bin/javac", "default-jdk-headless")])
}

pub fn install_for_nodes() -> Result<()> {
    install_packages(node_probe::missing_programs().iter().map(|program| program.package).collect())
}

pub fn install_for_cluster_api() -> Result<()> {
    install_for_nodes()?;
    install(&[("/usr/bin/curl", "curl")])
}

pub fn install_for_openstack() -> Result<()> {
    install_for_nodes()?;
    install(&[KUBECTL, ("/usr/bin/mmdebstrap", "mmdebstrap"), ("/usr/bin/curl", "curl")])
}

pub fn install_for_ceph() -> Result<()> {
    install_for_nodes()?;
    install(&[("/usr/bin/mmdebstrap", "mmdebstrap")])
}

pub fn install_for_clients() -> Result<()> {
    install(CLIENTS)
}

pub fn install_for_tests() -> Result<()> {
    install_for_nodes()?;
    // One test pod uses the machine's curl to query its own identity. The console tests run in Chromium.
    install(
        &[
            CLIENTS,
            &[
                KUBECTL,
                ("/usr/bin/curl", "curl"),
                ("/usr/bin/chromium", "chromium"),
                // Makes Chromium trust a test fleet's CA.
                ("/usr/bin/certutil", "libnss3-tools"),
                POSTGRES,
                FAKETIME,
                STRACE,
                PEBBLE,
                UMOCI,
                JQ,
                DNSMASQ,
                WIREFILTER,
            ],
        ]
        .concat(),
    )
}

pub fn install_for_vm() -> Result<()> {
    install(&[
        ("/usr/bin/qemu-system-x86_64", "qemu-system-x86"),
        ("/usr/sbin/debootstrap", "debootstrap"),
        // For the demo image, and for the guest's disks.
        ("/usr/share/doc/busybox-static", "busybox-static"),
        ("/sbin/mkfs.ext4", "e2fsprogs"),
    ])
}

/// Replaces a QEMU that cannot emulate several CPUs reliably with the one from Debian 12's backports.
///
/// Before 8.1, a CPU can keep its translation of code that another one is patching, and the guest's kernel then hangs
/// (QEMU's commit deba78709a). The machine's own sources of packages stay as they are.
pub fn update_qemu(target: &Path) -> Result<()> {
    let banner = output(Command::new("qemu-system-x86_64").arg("--version"))?;
    let numbers = banner.split(|c: char| !c.is_ascii_digit()).filter_map(|number| number.parse::<u32>().ok());
    if numbers.take(2).ge([8, 1]) {
        return Ok(());
    }

    let is_bookworm =
        std::fs::read_to_string("/etc/debian_version").is_ok_and(|text| text.starts_with("12."));
    ensure!(
        is_bookworm && is_root(),
        "the VM test needs QEMU 8.1 or later; as root on Debian 12, xtask installs it"
    );

    let directory = target.join("tools/backports");
    std::fs::create_dir_all(directory.join("lists/partial"))?;
    let sources = ["bookworm", "bookworm-backports"]
        .map(|suite| format!("deb http://deb.debian.org/debian {suite} main\n"));
    std::fs::write(directory.join("debian.list"), sources.concat())?;

    let apt = |args: &[&str]| {
        run(Command::new("apt-get")
            .args(["-q", "-o", "Dir::Etc::SourceList=/dev/null"])
            .args(["-o", &format!("Dir::Etc::SourceParts={}", directory.display())])
            .args(["-o", &format!("Dir::State::Lists={}/lists", directory.display())])
            .args(args)
            .env("DEBIAN_FRONTEND", "noninteractive"))
    };
    apt(&["update"])?;
    apt(&["install", "--yes", "--no-install-recommends", "qemu-system-x86/bookworm-backports"])
}

pub fn install_for_image() -> Result<()> {
    install(&[
        ("/usr/bin/mmdebstrap", "mmdebstrap"),
        ("/usr/sbin/sfdisk", "fdisk"),
        ("/sbin/mkfs.ext4", "e2fsprogs"),
        // It has GRUB's files, and does not change how this machine boots.
        ("/usr/lib/grub/i386-pc/boot.img", "grub-pc-bin"),
    ])
}

/// Ensures that Python can create virtual environments, into which tools from PyPI are installed.
pub fn install_for_python() -> Result<()> {
    let has_venv = Command::new("python3").args(["-c", "import venv, ensurepip"]).output();
    if has_venv.is_ok_and(|output| output.status.success()) {
        return Ok(());
    }
    install(&[("/usr/share/doc/python3-venv", "python3-venv")])
}

fn install(required: &[RequiredPackage]) -> Result<()> {
    let missing = required.iter().filter(|(file, _)| !Path::new(file).exists());
    install_packages(missing.map(|(_, package)| *package).collect())
}

/// Installs packages with apt. If that is not possible, the error names them.
fn install_packages(missing: BTreeSet<&str>) -> Result<()> {
    if missing.is_empty() {
        return Ok(());
    }

    let names = Vec::from_iter(missing.iter().copied()).join(" ");
    ensure!(
        find_program("apt-get").is_some(),
        "this machine has no apt-get; install its equivalents of these Debian packages: {names}"
    );
    ensure!(is_root(), "some packages are missing; run `sudo apt-get install {names}`");

    run(Command::new("apt-get").args(["update", "-q"]))?;
    run(Command::new("apt-get")
        .args(["install", "-q", "--yes", "--no-install-recommends"])
        .args(missing)
        .env("DEBIAN_FRONTEND", "noninteractive"))
}

pub fn is_root() -> bool {
    use std::os::unix::fs::MetadataExt;
    // `/proc/self` is owned by the user of this process.
    std::fs::metadata("/proc/self").is_ok_and(|metadata| metadata.uid() == 0)
}
