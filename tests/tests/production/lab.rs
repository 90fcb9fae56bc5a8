//! The machines and the network of the whole-fleet test.
//!
//! The test's own network namespace is the operator's workstation. It also runs PostgreSQL, S3 and DNS, which
//! are in no zone. Each zone is a bridge with one uplink to the workstation's bridge. Each machine has its own
//! network, host name and `/etc`, and its own disk for `/var/lib`.
//!
//! Not here: systemd, which cannot run once for each machine. `service.sh` starts and stops the processes.

use std::collections::BTreeMap;
use std::fs;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use base_poll::Wait;
use dev_testkit::{Kubectl, S3Server, TestPostgres, output_of, spawn_child};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::disks::Disks;

/// The address of the workstation, and so of PostgreSQL, S3 and DNS.
const WORKSTATION: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 1);

/// The router of a private network. The fleet has no route to it, so it is reached only through NAT.
pub const NAT_ROUTER: Ipv4Addr = Ipv4Addr::new(192, 168, 7, 1);

pub const ZONES: [&str; 3] = ["a", "b", "c"];

/// Each machine's name begins with its role.
pub const MACHINES: [(&str, &str); 10] = [
    ("manager-1", "a"),
    ("manager-2", "b"),
    ("gateway-1", "a"),
    ("gateway-2", "c"),
    ("cell-1", "a"),
    ("cell-2", "a"),
    ("cell-3", "b"),
    ("cell-4", "b"),
    ("cell-5", "c"),
    ("cell-6", "c"),
];

/// Time limit for anything that has no limit of its own in the requirements.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

pub struct Lab {
    pub postgres: TestPostgres,
    pub s3: S3Server,
    pub disks: Disks,
    dns: Child,
    dir: tempfile::TempDir,
}

/// Returns the names of the machines with this role.
pub fn machines(role: &str) -> impl Iterator<Item = &'static str> {
    MACHINES.into_iter().map(|(name, _)| name).filter(move |name| name.starts_with(role))
}

pub fn address_of(machine: &str) -> Ipv4Addr {
    let index = MACHINES.iter().position(|(name, _)| *name == machine).expect("a known machine");
    Ipv4Addr::new(10, 77, 0, 10 + index as u8)
}

pub fn zone_of(machine: &str) -> &'static str {
    MACHINES.iter().find(|(name, _)| *name == machine).expect("a known machine").1
}

/// Calls `check` until it succeeds. After [`WAIT_TIMEOUT`], returns its last error.
pub fn eventually<T>(check: impl FnMut() -> Result<T>) -> Result<T> {
    eventually_within(WAIT_TIMEOUT, check)
}

pub fn eventually_within<T>(timeout: Duration, check: impl FnMut() -> Result<T>) -> Result<T> {
    Wait::up_to(timeout).every_ms(200).blocking_until_ok("the check passes", check)
}

impl Lab {
    /// Creates the network and the empty machines. The caller has its own network, mount and PID namespaces.
    ///
    /// All machines have `binary` until `service.sh` installs another.
    pub fn create(binary: &Path) -> Result<Lab> {
        let dir = tempfile::Builder::new().prefix("roadstead-lab-").tempdir()?;
        let path = dir.path();

        fs::create_dir(path.join("bin"))?;
        std::os::unix::fs::symlink(binary, path.join("binary"))?;
        for (name, program) in [("roadstead", r#""$LAB_BINARY""#), ("curl", "/usr/bin/curl")] {
            let service = path.join("service.sh");
            let wrapper = format!("#!/bin/sh\nexec sh {} fake-clock - {program} \"$@\"\n", service.display());
            fs::write(path.join("bin").join(name), wrapper)?;
        }
        let kubectl = Kubectl::program();
        if kubectl.is_absolute() {
            std::os::unix::fs::symlink(kubectl, path.join("bin/kubectl"))?;
        }

        fs::write(path.join("service.sh"), include_str!("service.sh"))?;
        fs::create_dir(path.join("clock"))?;
        fs::write(path.join("clock/offset"), "+0d")?;
        fs::write(path.join("resolv.conf"), format!("nameserver {WORKSTATION}\n"))?;

        let mut script = format!(
            "chmod +x bin/*; mount -t tmpfs tmpfs /run; mount -t tmpfs tmpfs /dev/shm
             mount --bind resolv.conf /etc/resolv.conf; ip link set lo up
             ip link add core up address 02:00:00:00:00:01 type bridge; ip address add {WORKSTATION}/24 dev core
             ip link add lan up type bridge; ip address add {NAT_ROUTER}/24 dev lan
             echo 1 > /proc/sys/net/ipv4/ip_forward
             # Otherwise each bridge would claim the workstation's address, with a MAC address that changes with its ports.
             echo 1 > /proc/sys/net/ipv4/conf/all/arp_ignore
             # Otherwise NAT would see each packet again on the zone's bridge.
             [ ! -d /proc/sys/net/bridge ] || echo 0 > /proc/sys/net/bridge/bridge-nf-call-iptables
             nft 'table ip nat {{ chain out {{ type nat hook postrouting priority 100; ip saddr {NAT_ROUTER}/24 oifname core masquerade; }}; }}'\n"
        );

        for zone in ZONES {
            script += &format!(
                "ip link add zone-{zone} up type bridge
                 ip link add uplink-{zone} up master core type veth peer name downlink-{zone}
                 ip link set downlink-{zone} up master zone-{zone}\n"
            );
        }

        let disks = Disks::connect()?;
        for (name, zone) in MACHINES {
            let device = disks.create(name)?;
            script += &format!(
                "ip netns add {name}; ip link add {name} up master zone-{zone} type veth peer name eth0 netns {name}
                 ip -n {name} address add {}/24 dev eth0; ip -n {name} link set eth0 up; ip -n {name} link set lo up
                 mkdir -p {name}/var/lib; mount {device} {name}/var/lib; sh service.sh wipe {name}\n",
                address_of(name)
            );
        }

        run_script(path, Command::new("sh"), &script)?;

        let mut dns = Command::new("dnsmasq");
        dns.args([
            "--keep-in-foreground",
            "--conf-file=/dev/null",
            "--no-resolv",
            "--no-hosts",
            "--user=root",
        ])
        .arg(format!("--addn-hosts={}", path.join("hosts").display()))
        .args(machines("gateway").map(|name| format!("--address=/k8s.example.com/{}", address_of(name))))
        .args(["--local=/example.com/", "--local=/internal/"]);
        write_hosts(path, &["manager-1", "manager-2"])?;
        let dns = spawn_child(dns).context("failed to start dnsmasq; `cargo xtask packages` installs it")?;

        let postgres = TestPostgres::start_on(WORKSTATION)?;
        let s3 = S3Server::start(WORKSTATION.into(), &[])?;
        Ok(Lab { postgres, s3, disks, dns, dir })
    }

    /// Returns a path in the workstation's working directory.
    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Returns the place in this namespace of a file below a machine's `/etc` or `/var/lib`.
    pub fn path_on(&self, machine: &str, file: &str) -> PathBuf {
        self.path(machine).join(file.trim_start_matches('/'))
    }

    /// Runs a shell script on the workstation, and returns its trimmed output.
    pub fn run(&self, script: &str) -> Result<String> {
        let mut shell = Command::new("sh");
        shell.args(["service.sh", "enter", "workstation", "sh"]);
        run_script(self.dir.path(), shell, script)
    }

    /// Runs a shell script as root on a machine, and returns its trimmed output.
    pub fn run_on(&self, machine: &str, script: &str) -> Result<String> {
        let mut shell = Command::new("sh");
        shell.args(["service.sh", "enter", machine, "sh"]);
        run_script(self.dir.path(), shell, script).with_context(|| format!("on {machine}"))
    }

    /// Runs an action of `service.sh` for each of the machines, concurrently.
    pub fn service<'a>(&self, action: &str, machines: impl IntoIterator<Item = &'a str>) -> Result<()> {
        let names: Vec<&str> = machines.into_iter().collect();
        self.run(&format!("echo {} | xargs -n 1 -P 0 sh service.sh {action}", names.join(" "))).map(drop)
    }

    /// Drops all packets between a zone and everything else, or lets them through again.
    pub fn set_zone_connected(&self, zone: &str, is_connected: bool) -> Result<()> {
        let master = if is_connected { "master core" } else { "nomaster" };
        self.run(&format!("ip link set uplink-{zone} {master}")).map(drop)
    }

    /// Points the API's name at these managers, as a load balancer with health checks would.
    pub fn point_api_at(&self, managers: &[&str]) -> Result<()> {
        write_hosts(self.dir.path(), managers)?;
        kill(Pid::from_raw(i32::try_from(self.dns.id())?), Signal::SIGHUP)?;
        eventually(|| {
            let resolved = std::net::ToSocketAddrs::to_socket_addrs("api.example.com:1")?.count();
            ensure!(resolved == managers.len(), "the API's name has {resolved} addresses");
            Ok(())
        })
    }

    /// Reconnects all zones and starts all stopped services, so that the test can continue after a failed event.
    pub fn repair(&self) -> Result<()> {
        ZONES.iter().try_for_each(|zone| self.set_zone_connected(zone, true))?;
        self.point_api_at(&["manager-1", "manager-2"])?;
        self.service("start", machines(""))?;
        super::guide::wait_until_healthy(self)
    }

    /// Returns the last lines of every log.
    pub fn logs(&self) -> String {
        self.run("tail -n 25 *.log | cut -c 1-400").unwrap_or_default()
    }

    /// Copies the logs to the directory in `ROADSTEAD_TEST_LOGS`, if that is set.
    pub fn save_logs(&self) -> Result<()> {
        self.run(r#"[ -z "$ROADSTEAD_TEST_LOGS" ] || cp *.log "$ROADSTEAD_TEST_LOGS""#).map(drop)
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        // The processes would end with the namespace, but until then they would write into the directory.
        let _ = self.service("kill", machines(""));
        let _ = self.run("umount --lazy */var/lib");
        let _ = self.dns.kill();
        let _ = self.dns.wait();
    }
}

fn write_hosts(dir: &Path, api_managers: &[&str]) -> Result<()> {
    let machines = machines("").map(|name| format!("{} {name}.internal\n", address_of(name)));
    let api = api_managers.iter().map(|name| format!("{} api.example.com\n", address_of(name)));
    Ok(fs::write(dir.join("hosts"), machines.chain(api).collect::<String>())?)
}

fn run_script(dir: &Path, mut shell: Command, script: &str) -> Result<String> {
    shell.args(["-ec", script]).current_dir(dir);
    let output = output_of(shell)?;
    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    if !output.status.success() {
        bail!("`{script}` failed with {}:\n{stderr}{stdout}", output.status);
    }
    Ok(stdout.trim().to_owned())
}

/// Formats options as the lines of a YAML mapping.
pub fn yaml_lines(options: &BTreeMap<String, String>, indent: &str) -> String {
    options.iter().map(|(name, value)| format!("{indent}{name}: {value:?}\n")).collect()
}
