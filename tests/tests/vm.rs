//! Runs the Debian package on a real kernel with cgroup v2 and systemd, in a QEMU guest.
//!
//! `tests/vm/guest.sh` has the steps. The guest installs packages from Debian's archive, so the test needs the
//! network. The CPU is emulated, because KVM inside a virtual machine can be present and still hang.
//! `ROADSTEAD_VM_ACCEL=kvm` is much faster where it works.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use dev_testkit::tool;
use nix::sys::signal::Signal;

const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/vm");

/// Builds the guest's two disks and runs it until it powers off. A node needs 5 GiB of free disk.
///
/// QEMU caches translated code by its address, so with randomized addresses it would translate every process anew.
/// The kernel's mitigations of CPU vulnerabilities only slow down an emulated CPU, and no step depends on them.
const RUN_GUEST: &str = r#"
[ -d "$IMAGE" ] || sh "$SCRIPTS/image.sh" "$IMAGE"
cp "$SCRIPTS/guest.sh" files
cp "$KUBECTL" files/kubectl
cp "$PACKAGE" files/roadstead.deb
mkfs.ext4 -q -d "$IMAGE" root.img 16G
mkfs.ext4 -q -d files files.img 2G
exec qemu-system-x86_64 -accel "${ROADSTEAD_VM_ACCEL:-tcg}" -cpu max -smp 2 -m 4G -nodefaults -display none -serial stdio \
  -kernel "$IMAGE/vmlinuz" -initrd "$IMAGE/initrd.img" \
  -append 'root=/dev/vda rw console=ttyS0 quiet norandmaps mitigations=off' \
  -drive file=root.img,if=virtio,format=raw,cache=unsafe -drive file=files.img,if=virtio,format=raw \
  -nic user,model=virtio-net-pci,ipv6=off
"#;

#[tokio::test]
#[ignore = "needs root and QEMU; run `cargo xtask test --vm`"]
async fn package_works_with_systemd_and_cgroup_v2_across_a_reboot() -> Result<()> {
    let package =
        std::env::var_os("ROADSTEAD_PACKAGE").context("ROADSTEAD_PACKAGE must name the .deb file")?;
    let dir = tempfile::Builder::new().prefix("roadstead-vm-").tempdir()?;
    dev_testkit::write_demo_image(&dir.path().join("files")).await?;
    let mut guest: Command = dev_testkit::command_with_death_signal("sh", Signal::SIGKILL);
    guest.args(["-ec", RUN_GUEST]).current_dir(&dir).env("SCRIPTS", SCRIPTS).env("PACKAGE", package);
    guest.env("IMAGE", Path::new(env!("CARGO_TARGET_TMPDIR")).join("debian-12-nfs"));
    // The kubectl on `PATH` may be Debian's, which is too old for the steps.
    guest.env("KUBECTL", tool("kubectl", "kubectl")?).stdin(Stdio::null()).stdout(Stdio::piped());
    let mut guest = dev_testkit::spawn_child(guest)?;

    // Print the console at once, so that a run that times out shows where it was.
    let mut has_passed = false;
    for line in BufReader::new(guest.stdout.take().context("the guest has no console")?).split(b'\n') {
        let line = String::from_utf8_lossy(&line?).into_owned();
        eprintln!("{}", line.trim_end());
        has_passed |= line.contains("ALL STEPS PASSED");
    }
    ensure!(guest.wait()?.success() && has_passed, "the guest did not pass all steps");
    Ok(())
}
