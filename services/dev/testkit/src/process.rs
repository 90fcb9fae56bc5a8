//! Inspects processes through `/proc`, and starts servers that exit with the test process.

use std::ffi::OsStr;
use std::io;
use std::process::{Child, Command, Output, Stdio};
use std::sync::{OnceLock, mpsc};

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;

/// The children of a process.
pub fn children_of(parent: i32) -> Result<Vec<i32>> {
    let mut children = Vec::new();
    for entry in std::fs::read_dir("/proc")? {
        let name = entry?.file_name();
        let Some(pid) = name.to_str().and_then(|name| name.parse::<i32>().ok()) else { continue };
        // A process may exit during the scan.
        let Ok(stat) = std::fs::read_to_string(format!("/proc/{pid}/stat")) else { continue };
        // The command name, in parentheses, may contain spaces.
        let ppid = stat.rsplit_once(") ").and_then(|(_, rest)| rest.split(' ').nth(1)?.parse::<i32>().ok());
        if ppid == Some(parent) {
            children.push(pid);
        }
    }
    Ok(children)
}

/// Returns true if all threads of a process have exited, so that its files are closed.
pub(crate) fn has_exited(pid: i32) -> bool {
    // A zombie has exited, but its new parent may not have reaped it yet. The state is only the main thread's.
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).map_or(0, Iterator::count);
    threads <= 1 && stat.rsplit_once(") ").is_none_or(|(_, rest)| rest.starts_with('Z'))
}

/// Returns the command-line arguments of a process. The result is empty text if the process has exited.
pub fn command_line_of(pid: i32) -> Vec<String> {
    let line = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    line.split(|byte| *byte == 0).map(|word| String::from_utf8_lossy(word).into_owned()).collect()
}

/// Returns a command for `program` that receives `signal` when this process exits for any reason, because a
/// killed test cannot clean up. Start it with [`spawn_child`].
///
/// The command runs through `setpriv` from util-linux, which execs the program, so the child's PID is the
/// program's PID.
pub fn command_with_death_signal(program: impl AsRef<OsStr>, signal: Signal) -> Command {
    let mut command = Command::new("setpriv");
    command.args(["--pdeathsig", signal.as_str(), "--"]).arg(program);
    command
}

/// Spawns `command` from a thread that lives as long as this process. The kernel sends the parent-death
/// signal when the *thread* that created the child exits, and several tests may share one child.
pub fn spawn_child(mut command: Command) -> io::Result<Child> {
    // On a busy test machine, cells would otherwise report all clusters as degraded.
    const CPU_PRESSURE_FILE: &str = "ROADSTEAD_CPU_PRESSURE_FILE";
    if command.get_envs().all(|(name, _)| name != CPU_PRESSURE_FILE) {
        command.env(CPU_PRESSURE_FILE, "/dev/null");
    }

    type SpawnRequest = (Command, mpsc::Sender<io::Result<Child>>);
    static SPAWNER: OnceLock<mpsc::Sender<SpawnRequest>> = OnceLock::new();
    let spawner = SPAWNER.get_or_init(|| {
        let (sender, requests) = mpsc::channel::<SpawnRequest>();
        std::thread::spawn(move || {
            for (mut command, reply) in requests {
                // The send fails only if the caller no longer waits for the child.
                let _ = reply.send(command.spawn());
            }
        });
        sender
    });
    let thread_exited = || io::Error::other("the thread that spawns processes has exited");
    let (sender, reply) = mpsc::channel();
    spawner.send((command, sender)).map_err(|_| thread_exited())?;
    reply.recv().map_err(|_| thread_exited())?
}

/// Runs `command` to completion with an empty standard input, and captures its output.
pub fn output_of(mut command: Command) -> io::Result<Output> {
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    spawn_child(command)?.wait_with_output()
}

/// Runs a command that must succeed, and returns its standard output.
pub fn stdout_of(command: &mut Command) -> Result<String> {
    let output = command.output().with_context(|| format!("failed to start {command:?}"))?;
    ensure!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};
    use std::time::Duration;

    use nix::sys::signal::kill;
    use nix::unistd::Pid;

    use super::*;

    const INSIDE: &str = "ROADSTEAD_TEST_BOUND";

    fn wait_for_exit(pid: i32) {
        let wait = base_poll::Wait::up_to(Duration::from_secs(10)).every_ms(20);
        wait.blocking_until(&format!("{pid} exits"), || Ok(has_exited(pid)), |is_done| *is_done).unwrap();
    }

    #[test]
    #[allow(clippy::zombie_processes, reason = "the test deliberately never waits for the inner child")]
    fn a_bound_child_ends_with_a_process_that_is_killed_but_not_with_a_thread() {
        if std::env::var_os(INSIDE).is_some() {
            let mut sleep = command_with_death_signal("sleep", Signal::SIGKILL);
            sleep.arg("600").stdout(Stdio::null());
            let child = std::thread::spawn(|| spawn_child(sleep)).join().expect("a thread").expect("a child");
            println!("\nchild {}", child.id());
            std::thread::sleep(Duration::from_secs(600));
        }

        let mut command = Command::new(std::env::current_exe().expect("this program"));
        command
            .args(["process::tests::a_bound_child_ends_with_a_process_that_is_killed_but_not_with_a_thread"])
            .args(["--exact", "--nocapture"])
            .env(INSIDE, "1")
            .stdout(Stdio::piped());
        let mut parent = command.spawn().expect("this program again");

        let lines = BufReader::new(parent.stdout.take().expect("a pipe")).lines();
        let pid: i32 = lines
            .map_while(Result::ok)
            .find_map(|line| line.strip_prefix("child ")?.parse().ok())
            .expect("the inner process prints its child's PID");

        // The spawning thread has exited by now. Wait to see whether the child survives.
        std::thread::sleep(Duration::from_millis(200));
        assert!(!has_exited(pid), "the child ended with the thread");

        kill(Pid::from_raw(i32::try_from(parent.id()).expect("a pid")), Signal::SIGKILL).expect("killed");
        parent.wait().expect("the parent exits");
        wait_for_exit(pid);
    }
}
