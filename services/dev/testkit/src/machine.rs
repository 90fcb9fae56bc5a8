//! Simulates a second machine on the same kernel, with its own network, mounts, processes and host name.
//!
//! Its init process holds the namespaces, and other commands enter them with `nsenter`. When the init process
//! is killed, the kernel kills all other processes in the namespace, including containers.

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, anyhow, bail};
use nix::sys::signal::Signal;
use tempfile::TempDir;

/// The last octet of the machine's address. It is above the range that `up` uses for its own nodes (.10 to
/// .209).
const HOST_OCTET: u8 = 230;

/// A simulated machine. Dropping it kills all its processes and removes its namespaces.
pub struct TestMachine {
    name: String,
    netns: String,
    /// The `unshare` process. Killing it also kills the init process.
    holder: Child,
    /// The PID of the init process, as seen from outside the namespace.
    init_pid: i32,
    dir: TempDir,
}

impl TestMachine {
    /// Creates a machine on the bridge where the host has the address `gateway`.
    pub fn create(gateway: std::net::Ipv4Addr, name: &str) -> Result<TestMachine> {
        let bridge = interface_of(gateway)?;
        let [a, b, c, _] = gateway.octets();
        let netns = format!("rstest-{}", std::process::id());
        let link = format!("rst{}", std::process::id());
        let dir = tempfile::Builder::new().prefix("roadstead-machine-").tempdir()?;
        fs::create_dir(dir.path().join("cni"))?;
        ip(&format!("netns add {netns}"))?;
        let result = (|| {
            ip(&format!("link add {link} type veth peer name eth0 netns {netns}"))?;
            ip(&format!("link set {link} master {bridge} up"))?;
            ip(&format!("-n {netns} link set lo up"))?;
            ip(&format!("-n {netns} addr add {a}.{b}.{c}.{HOST_OCTET}/24 dev eth0"))?;
            ip(&format!("-n {netns} link set eth0 up"))?;
            ip(&format!("-n {netns} route add default via {gateway}"))?;
            spawn_init(&netns, name, dir.path())
        })();
        match result {
            Ok((holder, init_pid)) => Ok(TestMachine { name: name.to_owned(), netns, holder, init_pid, dir }),
            Err(error) => {
                let _ = ip(&format!("netns delete {netns}"));
                Err(error)
            }
        }
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the path of a directory that belongs to this machine.
    pub fn dir_path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Returns a command that runs `program` on this machine, without starting it.
    pub fn command(&self, program: impl AsRef<std::ffi::OsStr>) -> Command {
        let mut command = Command::new("nsenter");
        command.args(["--target", &self.init_pid.to_string(), "--net", "--mount", "--uts", "--pid", "--"]);
        command.arg(program);
        command
    }
}

impl Drop for TestMachine {
    fn drop(&mut self) {
        // With `unshare --kill-child`, killing the holder kills the init process and so all other processes.
        let _ = self.holder.kill();
        let _ = self.holder.wait();
        if let Err(error) = ip(&format!("netns delete {}", self.netns)) {
            eprintln!("{error:#}");
        }
        remove_cgroup(&Path::new("roadstead").join(&self.name));
    }
}

/// Puts the image `roadstead.local/demo:1` into a node's images directory, which is created if it is missing.
pub async fn write_demo_image(images: &Path) -> Result<()> {
    let image = node_runtime::images::demo_from_host_busybox(1).await?;
    fs::create_dir_all(images)?;
    Ok(fs::write(images.join(image.file_name()), image.tar)?)
}

fn spawn_init(netns: &str, name: &str, dir: &Path) -> Result<(Child, i32)> {
    // `/run` and the directories that a node changes must not be shared with the host. The rest of the disk can be.
    let script = r#"
        set -e
        mount -t tmpfs tmpfs /run
        mkdir -p /run/netns /run/lock /var/lib/cni
        for dir in /var/lib/kubelet /etc/containerd/certs.d /etc/kubernetes/manifests; do
            mkdir -p $dir
            mount -t tmpfs tmpfs $dir
        done
        mount --bind "$1" /var/lib/cni
        hostname "$0"
        echo here
        exec sleep infinity
    "#;

    let mut holder = crate::command_with_death_signal("nsenter", Signal::SIGKILL);
    holder
        .arg(format!("--net=/run/netns/{netns}"))
        .args(["--", "unshare", "--mount", "--uts", "--pid", "--fork", "--kill-child", "--mount-proc"])
        .args(["--propagation", "private", "--", "sh", "-c", script, name])
        .arg(dir.join("cni"))
        .stdin(Stdio::null())
        .stdout(Stdio::piped());
    let mut holder = crate::spawn_child(holder).context("setpriv (Debian's util-linux)")?;

    let mut line = String::new();
    let stdout = holder.stdout.take().ok_or_else(|| anyhow!("no output"))?;
    BufReader::new(stdout).read_line(&mut line)?;

    let child = crate::process::children_of(i32::try_from(holder.id())?)?.first().copied();
    match (line.trim(), child) {
        ("here", Some(init_pid)) => Ok((holder, init_pid)),
        _ => {
            let _ = holder.kill();
            let _ = holder.wait();
            bail!("failed to start the second machine")
        }
    }
}

fn interface_of(address: std::net::Ipv4Addr) -> Result<String> {
    let output = ip("-o -4 addr show")?;
    let prefix = format!("{address}/");
    let line = output.lines().find(|line| line.split_whitespace().any(|word| word.starts_with(&prefix)));
    let name = line.and_then(|line| line.split_whitespace().nth(1));
    name.map(str::to_owned).ok_or_else(|| anyhow!("no interface of this machine has {address}"))
}

fn ip(arguments: &str) -> Result<String> {
    crate::stdout_of(Command::new("ip").args(arguments.split(' ')))
}

/// Removes a cgroup without processes from every hierarchy. Its path is relative to the root cgroup.
pub fn remove_cgroup(cgroup: &Path) {
    let root = Path::new("/sys/fs/cgroup");
    for hierarchy in fs::read_dir(root).into_iter().flatten().flatten() {
        remove_cgroup_dir(&hierarchy.path().join(cgroup));
    }
    remove_cgroup_dir(&root.join(cgroup));
}

/// Removes a cgroup depth first, because only empty cgroups can be removed.
fn remove_cgroup_dir(dir: &Path) {
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            remove_cgroup_dir(&entry.path());
        }
    }
    let _ = fs::remove_dir(dir);
}
