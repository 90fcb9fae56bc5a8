//! Records a CPU profile of a server with `perf`.

use std::path::Path;
use std::process::{Child, Stdio};

use anyhow::Result;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::subject::ServerUnderTest;

/// A `perf record` of a server's processes. Dropping it ends the recording.
pub struct Profiler(Child);

impl Profiler {
    /// Starts to write `NAME.data` in `directory`.
    pub fn start(server: &ServerUnderTest, directory: &Path, name: &str) -> Result<Profiler> {
        std::fs::create_dir_all(directory)?;
        let pids: Vec<String> = server.processes().iter().map(i32::to_string).collect();
        let mut command = dev_testkit::command_with_death_signal("perf", Signal::SIGINT);
        command.args(["record", "--quiet", "--no-buildid", "-g", "--pid", &pids.join(","), "--output"]);
        command.arg(directory.join(format!("{name}.data"))).stdin(Stdio::null());
        Ok(Profiler(dev_testkit::spawn_child(command)?))
    }
}

impl Drop for Profiler {
    fn drop(&mut self) {
        // If `perf` has exited already, it has printed the reason.
        let _ = kill(Pid::from_raw(self.0.id().cast_signed()), Signal::SIGINT);
        let _ = self.0.wait();
    }
}
