//! Runs one of moto's instances in QEMU, and applies what the provider does to it: volumes, reboots and termination.
//!
//! As on EC2's Nitro instances, all disks are NVMe devices, and a volume's serial number is its ID.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use aws_sdk_ec2::types::Instance;
use dev_testkit::guest::{check_no_route_out, copy_image, debugfs};
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use crate::support::MotoServer;

/// The address at which the guest reaches the loopback interface of the test's namespace. It is in moto's VPC.
pub const HOST_ADDRESS: &str = "10.0.0.1";
pub const CONSOLE_FILE: &str = "console.log";

/// cloud-init recognizes EC2 by a UUID that starts with `ec2` and equals the serial number.
const SMBIOS: &str =
    "type=1,uuid=ec2e1916-0000-4000-8000-000000000001,serial=ec2e1916-0000-4000-8000-000000000001";

/// With memory above the first 4 GiB of addresses, SeaBIOS 1.16.3 cannot boot from an NVMe disk.
const MEMORY: &str = "3G";

const MONITOR_TIMEOUT: Duration = Duration::from_secs(60);

/// A running guest. Dropping it cuts its power.
pub struct Guest {
    instance_id: String,
    address: String,
    directory: PathBuf,
    qemu: Child,
    /// The IDs of the volumes that the guest has.
    volumes: BTreeSet<String>,
    /// The number of the provider's reboot requests that the guest has received.
    reboots: u64,
    is_rebooting: bool,
}

impl Drop for Guest {
    fn drop(&mut self) {
        let _ = self.qemu.kill();
        let _ = self.qemu.wait();
    }
}

impl Guest {
    /// Starts a guest whose root disk is a larger copy of `image`. Its files are in `directory`.
    pub fn boot(instance: &Instance, image: &Path, directory: &Path) -> Result<Guest> {
        File::options().write(true).open(copy_image(image, directory)?)?.set_len(20 << 30)?;

        let address = instance.private_ip_address().context("the instance has no address")?.to_owned();
        Ok(Guest {
            instance_id: instance.instance_id().context("the instance has no ID")?.to_owned(),
            qemu: start_qemu(directory, &address)?,
            address,
            directory: directory.to_owned(),
            volumes: BTreeSet::new(),
            reboots: 0,
            is_rebooting: false,
        })
    }

    pub fn instance_id(&self) -> &str {
        &self.instance_id
    }

    pub fn console_file(&self) -> PathBuf {
        self.directory.join(CONSOLE_FILE)
    }

    pub fn volume_files(&self) -> Vec<PathBuf> {
        self.volumes.iter().map(|id| self.directory.join(id)).collect()
    }

    /// Applies the changes to the instance since the last call. Returns `None` once it is terminated.
    ///
    /// # Errors
    /// Fails if a volume is taken away while the guest has it mounted.
    pub async fn follow(mut self, moto: &MotoServer) -> Result<Option<Guest>> {
        if let Some(status) = self.qemu.try_wait()? {
            ensure!(self.is_rebooting, "QEMU exited with {status}");
            self.qemu = start_qemu(&self.directory, &self.address)?;
            self.volumes.clear();
            self.is_rebooting = false;
            // The monitor does not listen yet.
            return Ok(Some(self));
        }
        if self.is_rebooting {
            return Ok(Some(self));
        }

        let is_live = moto.live_instances().await.iter().any(|(id, _)| *id == self.instance_id);
        let attached = if is_live { moto.attached_volumes(&self.instance_id).await } else { Vec::new() };
        for id in self.volumes.clone() {
            if attached.iter().all(|(attached_id, _)| *attached_id != id) {
                self.detach(&id)?;
            }
        }
        for (id, size_gib) in &attached {
            if !self.volumes.contains(id) {
                self.attach(id, *size_gib)?;
            }
        }

        if moto.request_count("RebootInstances") > self.reboots {
            self.execute("system_powerdown", json!({}))?;
            self.reboots += 1;
            self.is_rebooting = true;
        }
        Ok(is_live.then_some(self))
    }

    fn attach(&mut self, id: &str, size_gib: u64) -> Result<()> {
        let path = self.directory.join(id);
        if !path.exists() {
            // A new encrypted EBS volume reads as random bytes.
            let mut file = File::create(&path)?;
            std::io::copy(&mut File::open("/dev/urandom")?.take(16 << 20), &mut file)?;
            file.set_len(size_gib << 30)?;
        }

        self.execute("blockdev-add", json!({"node-name": id, "driver": "file", "filename": path}))?;
        let serial = id.replace('-', "");
        self.execute("device_add", json!({"driver": "nvme", "id": id, "drive": id, "serial": serial}))?;
        self.volumes.insert(id.to_owned());
        Ok(())
    }

    fn detach(&mut self, id: &str) -> Result<()> {
        // ext4 has the feature `needs_recovery` for as long as it is mounted.
        let superblock = debugfs(&self.directory.join(id).display().to_string(), "features")?;
        ensure!(
            superblock.contains("has_journal") && !superblock.contains("needs_recovery"),
            "{id} was detached before it was unmounted: {superblock}"
        );

        self.execute("device_del", json!({"id": id}))?;
        self.volumes.remove(id);
        Ok(())
    }

    /// Runs a command of QEMU's monitor. <https://www.qemu.org/docs/master/interop/qmp-spec.html>
    fn execute(&self, command: &str, arguments: Value) -> Result<()> {
        let mut monitor = UnixStream::connect(self.directory.join("monitor"))?;
        monitor.set_read_timeout(Some(MONITOR_TIMEOUT))?;
        writeln!(monitor, "{}", json!({"execute": "qmp_capabilities"}))?;
        writeln!(monitor, "{}", json!({"execute": command, "arguments": arguments, "id": command}))?;

        for line in BufReader::new(monitor).lines() {
            let message: Value = serde_json::from_str(&line?)?;
            if message["id"] == command {
                ensure!(message.get("error").is_none(), "{message}");
                return Ok(());
            }
        }
        bail!("QEMU closed its monitor during {command}")
    }
}

/// Starts QEMU, which makes the guest's connections from the test's network namespace.
fn start_qemu(directory: &Path, address: &str) -> Result<Child> {
    check_no_route_out()?;

    let accelerator = std::env::var("ROADSTEAD_VM_ACCEL").unwrap_or_else(|_| "tcg".to_owned());
    let network = format!("net=10.0.0.0/16,host={HOST_ADDRESS},dns=10.0.0.2,dhcpstart={address},ipv6=off");
    let mut qemu = dev_testkit::command_with_death_signal("qemu-system-x86_64", Signal::SIGKILL);
    // Emulated vector and AES instructions are slower than plain ones, so the CPU has none.
    qemu.args(["-accel", &accelerator, "-cpu", "qemu64,+rdrand", "-m", MEMORY, "-smbios", SMBIOS])
        // Like a cloud's machines, the guest has a screen, which GRUB uses.
        .args(["-nodefaults", "-vga", "std", "-display", "none", "-qmp", "unix:monitor,server=on,wait=off"])
        .args([
            "-chardev",
            &format!("file,id=console,path={CONSOLE_FILE},append=on"),
            "-serial",
            "chardev:console",
        ])
        .args(["-drive", "id=root,file=root.raw,format=raw,if=none,cache=unsafe"])
        .args(["-device", "nvme,drive=root,serial=root"])
        .args(["-nic", &format!("user,model=virtio-net-pci,{network}")])
        .current_dir(directory)
        .stdin(Stdio::null());
    Ok(dev_testkit::spawn_child(qemu)?)
}
