//! Runs a test in its own namespaces, so that all its processes, including containers and their shims, end
//! with it, even if it is killed.
//!
//! Not here: a machine that other processes can enter (`machine`).

use std::io;
use std::process::ExitStatus;

use nix::sys::signal::Signal;

const INSIDE: &str = "ROADSTEAD_TEST_ALONE";

/// Runs the calling test again in new PID and mount namespaces. Requires root.
///
/// `unshare_args` are extra arguments for `unshare`, and `setup_script` holds
/// shell commands that run before the test. Returns the exit status in the outer process, and `None` in the
/// inner process, which must then run the test body.
pub fn rerun_in_namespaces(unshare_args: &[&str], setup_script: &str) -> io::Result<Option<ExitStatus>> {
    if std::env::var_os(INSIDE).is_some() {
        return Ok(None);
    }
    let mut command = crate::command_with_death_signal("unshare", Signal::SIGKILL);
    command
        .args(["--mount", "--propagation", "private", "--pid", "--fork", "--kill-child", "--mount-proc"])
        .args(unshare_args)
        .args([
            "--",
            "sh",
            "-c",
            &format!("{setup_script}exec \"$0\" --exact \"$1\" --include-ignored --nocapture"),
        ])
        .arg(std::env::current_exe()?)
        .arg(current_test_name()?)
        .env(INSIDE, "1");
    crate::spawn_child(command)?.wait().map(Some)
}

/// Returns the full name of the running test, which the test harness gives to the test's thread.
///
/// A name written by hand goes stale when the test moves. `--exact` then runs no test and reports success.
fn current_test_name() -> io::Result<String> {
    match std::thread::current().name() {
        Some(name) if name != "main" && !name.starts_with("tokio-") => Ok(name.to_owned()),
        _ => Err(io::Error::other("rerun_in_namespaces must be called on the test's own thread")),
    }
}
