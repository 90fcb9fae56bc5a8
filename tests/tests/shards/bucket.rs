//! A versioned bucket in SeaweedFS, with the policies from the guides. `bucket.py` makes the requests.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, ensure};
use dev_testkit::{command_with_death_signal, free_port, spawn_child, tool};
use nix::sys::signal::Signal;
use tempfile::TempDir;

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/shards/bucket.py");

/// The parts of the server. Each has a port for HTTP, followed by one for gRPC.
const SERVER_PARTS: [&str; 4] = ["s3", "master", "volume", "filer"];

/// A running server. Dropping it stops the server.
pub(super) struct VersionedBucket {
    server: Child,
    addresses: Vec<SocketAddr>,
    dir: TempDir,
}

impl VersionedBucket {
    /// The value of `backup.url` in the guides.
    pub(super) const URL: &str = "s3://example-backups/fleet";

    pub(super) fn start() -> Result<VersionedBucket> {
        let weed = tool("seaweedfs", "weed")
            .context("this test needs SeaweedFS from conda-forge, and micromamba on PATH to install it")?;
        let dir = tempfile::tempdir()?;
        let log = File::create(dir.path().join("log"))?;
        let addresses = (0..2 * SERVER_PARTS.len()).map(|_| free_port()).collect::<Result<Vec<_>>>()?;

        let mut command = command_with_death_signal(tool("moto", "python")?, Signal::SIGKILL);
        command.args([SCRIPT, "serve"]).arg(weed);
        command.args(addresses.iter().map(|address| address.port().to_string()));
        command.current_dir(dir.path()).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        let bucket = VersionedBucket { server: spawn_child(command)?, addresses, dir };

        let read_log = || fs::read_to_string(bucket.dir.path().join("log")).unwrap_or_default();
        bucket.run(&["set_up"]).with_context(read_log)?;
        Ok(bucket)
    }

    pub(super) fn endpoint(&self) -> String {
        format!("http://{}", self.addresses[0])
    }

    /// Runs a command of `bucket.py`, and returns its output.
    pub(super) fn run(&self, args: &[&str]) -> Result<Vec<u8>> {
        let mut command = Command::new(tool("moto", "python")?);
        let output = command.arg(SCRIPT).args(args).env("AWS_ENDPOINT_URL", self.endpoint()).output()?;
        ensure!(
            output.status.success(),
            "bucket.py {}: {}",
            args[0],
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(output.stdout)
    }

    pub(super) fn read(&self, prefix: &str, name: &str) -> Result<Vec<u8>> {
        self.run(&["read", &format!("{prefix}{name}")])
    }

    /// Fails if an object below `prefix` has a current version.
    pub(super) fn ensure_empty(&self, prefix: &str) -> Result<()> {
        let keys = self.run(&["list_objects", prefix])?;
        ensure!(keys.is_empty(), "these objects remain: {}", String::from_utf8_lossy(&keys));
        Ok(())
    }
}

impl Drop for VersionedBucket {
    fn drop(&mut self) {
        let _ = self.server.kill();
        let _ = self.server.wait();

        // The server has no option for the place of these sockets.
        for (part, addresses) in SERVER_PARTS.iter().zip(self.addresses.chunks(2)) {
            let _ = fs::remove_file(format!("/tmp/seaweedfs-{part}-grpc-{}.sock", addresses[1].port()));
        }
    }
}
