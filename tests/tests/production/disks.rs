//! Gives each machine a disk that can be frozen: an ext4 file system on a loop device, whose image is in memory.
//!
//! A process that writes to a frozen file system cannot be killed, and would keep the test's namespaces alive for
//! good. So the test never freezes anything itself. It asks a keeper process (`disks.sh`), which runs outside the
//! test's PID namespace and process group. The keeper freezes only the mounts that it has created, and thaws them when
//! the test exits for any reason, or after two minutes.

use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use dev_testkit::output_of;

/// Passes the keeper's directory into the test's namespaces.
const KEEPER_VARIABLE: &str = "ROADSTEAD_TEST_DISKS";

/// Starts the keeper, unless this process is already in the test's namespaces. Returns the shell commands that must run
/// there before [`Disks::connect`].
pub fn start_keeper() -> Result<String> {
    if std::env::var_os(KEEPER_VARIABLE).is_some() {
        return Ok(String::new());
    }

    // The keeper removes its directory.
    let dir = tempfile::Builder::new().prefix("roadstead-disks-").tempdir()?.keep();
    let mut keeper = Command::new("setsid");
    keeper.args(["--fork", "unshare", "--mount", "--propagation", "private"]);
    keeper.args(["bash", "-c", include_str!("disks.sh"), "disks.sh"]).arg(&dir);
    let output = output_of(keeper)?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.stdout == b"ready\n", "failed to start the keeper of the disks: {stderr}");
    Ok(format!("export {KEEPER_VARIABLE}='{}'; ", dir.display()))
}

/// The connection to the keeper. When it is closed, the keeper thaws all disks and exits.
pub struct Disks {
    requests: File,
    responses: File,
}

impl Disks {
    pub fn connect() -> Result<Disks> {
        let dir = PathBuf::from(std::env::var_os(KEEPER_VARIABLE).context("no keeper was started")?);
        let disks = Disks {
            requests: File::options().write(true).open(dir.join("requests"))?,
            responses: File::open(dir.join("responses"))?,
        };
        disks.call("hello")?;
        Ok(disks)
    }

    /// Creates an empty disk for `machine`, and returns its device.
    pub fn create(&self, machine: &str) -> Result<String> {
        self.call(&format!("create {machine}"))
    }

    pub fn freeze(&self, machine: &str) -> Result<()> {
        self.call(&format!("freeze {machine}")).map(drop)
    }

    /// Fails if the disk is not frozen, for example because the keeper's time limit has passed.
    pub fn thaw(&self, machine: &str) -> Result<()> {
        self.call(&format!("thaw {machine}")).map(drop)
    }

    fn call(&self, request: &str) -> Result<String> {
        (&self.requests).write_all(format!("{request}\n").as_bytes())?;
        let mut response = String::new();
        BufReader::new(&self.responses).read_line(&mut response)?;
        let output = response.strip_prefix("ok").with_context(|| format!("{request}: {response}"))?;
        Ok(output.trim().to_owned())
    }
}
