//! Starts a fleet from the binary in `ROADSTEAD_BINARY`.

use std::collections::hash_map::RandomState;
use std::hash::BuildHasher;
use std::io::{BufRead, BufReader};
use std::net::{SocketAddr, TcpListener};
use std::ops::Range;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail};
use client_rest::ManagerClient;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tempfile::TempDir;

use crate::{Kubeconfig, Kubectl, process};

/// Startup time limit. It allows for cold caches and a busy machine, but still ends a hung test.
const READY_TIMEOUT: Duration = Duration::from_secs(180);
const STOP_TIMEOUT: Duration = Duration::from_secs(60);

/// The change to a capability set for [`FleetOptions::unprivileged`], in the syntax of `setpriv`.
const WITHOUT_NODE_CAPABILITIES: &str = "-sys_admin,-net_admin";

/// Options for the `roadstead up` command of a test fleet. The default is one cell, no nodes and the demo
/// cluster.
#[derive(Debug, Clone)]
pub struct FleetOptions {
    pub cells: u8,
    pub nodes: u8,
    pub demo: bool,
    /// The UID to run as. `None` keeps the current user.
    pub user: Option<u32>,
    /// Runs `up` without `CAP_SYS_ADMIN` and `CAP_NET_ADMIN`, as in an ordinary container.
    pub unprivileged: bool,
    /// The URL of the manager's database. `None` uses a SQLite file.
    pub database: Option<String>,
    /// The gateway's address. `None` uses a free local port.
    pub gateway: Option<SocketAddr>,
    /// Extra arguments for `up`.
    pub extra_args: Vec<String>,
    /// A `.tar.gz` of a data directory to start from. `None` starts a new fleet.
    pub initial_data: Option<PathBuf>,
    /// Extra environment variables for `up` and its children.
    pub env: Vec<(&'static str, String)>,
    /// The file that receives the manager's log. `None` writes it to the test's output.
    pub manager_log: Option<PathBuf>,
}

impl Default for FleetOptions {
    fn default() -> FleetOptions {
        FleetOptions {
            cells: 1,
            nodes: 0,
            demo: true,
            user: None,
            unprivileged: false,
            database: None,
            gateway: None,
            extra_args: Vec::new(),
            initial_data: None,
            env: Vec::new(),
            manager_log: None,
        }
    }
}

/// A fleet that `roadstead up` runs in a temporary directory, on free local ports.
///
/// Dropping it stops the fleet and removes the directory. If the test is panicking, the logs are printed
/// first.
pub struct TestFleet {
    child: Option<Child>,
    dir: TempDir,
    options: FleetOptions,
    binary: PathBuf,
    pub gateway: SocketAddr,
    pub manager: SocketAddr,
    /// The lines that `up` printed until it was ready.
    pub startup_output: Vec<String>,
}

impl TestFleet {
    /// Starts a fleet and waits until it is ready. The binary is `ROADSTEAD_BINARY`, or else the one in the
    /// test's target directory.
    ///
    /// # Errors
    /// Fails, with the output and logs of `up`, if it exits or is not ready within three minutes.
    pub fn start(options: FleetOptions) -> Result<TestFleet> {
        TestFleet::start_binary(&binary_under_test()?, options)
    }

    pub fn start_binary(binary: &Path, options: FleetOptions) -> Result<TestFleet> {
        let dir = tempfile::Builder::new().prefix("roadstead-test-").tempdir()?;
        if let Some(tarball) = &options.initial_data {
            let status = Command::new("tar").arg("-xzf").arg(tarball).arg("-C").arg(dir.path()).status()?;
            anyhow::ensure!(status.success(), "failed to unpack {}", tarball.display());
        }
        let binary = match options.user {
            None => binary.to_owned(),
            Some(user) => {
                std::os::unix::fs::chown(dir.path(), Some(user), Some(user))?;
                copy_binary_for_other_users(binary, dir.path())?
            }
        };
        let mut fleet = TestFleet {
            child: None,
            dir,
            gateway: options.gateway.map_or_else(free_port, Ok)?,
            options,
            binary,
            manager: free_port()?,
            startup_output: Vec::new(),
        };
        fleet.restart()?;
        Ok(fleet)
    }

    /// Adds arguments for `up`. They apply from the next start.
    pub fn add_args(&mut self, args: &[&str]) {
        self.options.extra_args.extend(args.iter().map(|word| (*word).to_owned()));
    }

    /// Removes all extra arguments of `up`, from the next start on.
    pub fn clear_extra_args(&mut self) {
        self.options.extra_args.clear();
    }

    /// Replaces the environment variables for the next start.
    pub fn set_env(&mut self, env: Vec<(&'static str, String)>) {
        self.options.env = env;
    }

    /// Sets [`FleetOptions::user`] for the next start and for client commands.
    pub fn run_as(&mut self, user: Option<u32>) {
        self.options.user = user;
    }

    /// Starts the fleet again after [`TestFleet::stop`] or [`TestFleet::kill`], with the same directory and
    /// ports.
    pub fn restart(&mut self) -> Result<()> {
        // If this process is killed, SIGTERM makes `up` shut down cleanly, as Ctrl-C does.
        let mut command = if self.options.unprivileged && self.options.user.is_none() && is_root() {
            let mut setpriv = process::command_with_death_signal("setpriv", Signal::SIGTERM);
            setpriv.args([
                "--bounding-set",
                WITHOUT_NODE_CAPABILITIES,
                "--inh-caps",
                WITHOUT_NODE_CAPABILITIES,
            ]);
            setpriv.arg("--").arg(&self.binary);
            setpriv
        } else {
            process::command_with_death_signal(&self.binary, Signal::SIGTERM)
        };
        self.set_user(&mut command);
        command
            .args(["up", "--data"])
            .arg(self.data())
            .args(["--cells", &self.options.cells.to_string(), "--nodes", &self.options.nodes.to_string()])
            .args(["--gateway", &self.gateway.to_string(), "--manager", &self.manager.to_string()])
            .args((!self.options.demo).then_some("--no-demo"))
            .args(self.options.database.iter().flat_map(|url| ["--database", url]))
            .args(&self.options.extra_args)
            .envs(self.options.env.iter().map(|(name, value)| (name, value)))
            .stdin(Stdio::null())
            .stdout(Stdio::piped());
        if let Some(path) = &self.options.manager_log {
            command.stderr(std::fs::File::options().create(true).append(true).open(path)?);
        }

        let mut child = process::spawn_child(command)
            .with_context(|| format!("failed to start {}", self.binary.display()))?;
        let stdout = child.stdout.take().ok_or_else(|| anyhow!("no output"))?;
        self.child = Some(child);

        let (lines, receiver) = mpsc::channel();
        std::thread::spawn(move || {
            for line in BufReader::new(stdout).lines().map_while(Result::ok) {
                if lines.send(line).is_err() {
                    return;
                }
            }
        });

        let deadline = Instant::now() + READY_TIMEOUT;
        self.startup_output.clear();
        loop {
            let remaining = deadline.saturating_duration_since(Instant::now());
            match receiver.recv_timeout(remaining) {
                Ok(line) => {
                    let ready = line.starts_with("ready in ");
                    self.startup_output.push(line);
                    if ready {
                        // Keep draining the channel, so that the reader thread keeps the pipe open.
                        std::thread::spawn(move || while receiver.recv().is_ok() {});
                        return Ok(());
                    }
                }
                Err(mpsc::RecvTimeoutError::Timeout) => {
                    bail!(
                        "not ready within {READY_TIMEOUT:?}; output:\n{}\n{}",
                        self.startup_output.join("\n"),
                        self.logs()
                    )
                }
                Err(mpsc::RecvTimeoutError::Disconnected) => {
                    let status = self.child.take().map(|mut child| child.wait());
                    bail!(
                        "`up` exited ({status:?}); output:\n{}\n{}",
                        self.startup_output.join("\n"),
                        self.logs()
                    )
                }
            }
        }
    }

    /// The program under test.
    pub fn binary(&self) -> &Path {
        &self.binary
    }

    /// Returns the `roadstead-node` that was built with the fleet's binary.
    pub fn node_binary(&self) -> PathBuf {
        self.binary().with_file_name("roadstead-node")
    }

    /// `roadstead VERB --data DIR`.
    pub fn command(&self, verb: &str) -> Command {
        let mut command = self.bare_command(verb);
        command.arg("--data").arg(self.data());
        command
    }

    /// `roadstead VERB`.
    pub fn bare_command(&self, verb: &str) -> Command {
        let mut command = Command::new(&self.binary);
        command.arg(verb);
        self.set_user(&mut command);
        command
    }

    fn set_user(&self, command: &mut Command) {
        if let Some(user) = self.options.user {
            std::os::unix::process::CommandExt::uid(command, user);
            std::os::unix::process::CommandExt::gid(command, user);
        }
    }

    /// Runs a client subcommand and returns its standard output. On failure, the error is its standard error.
    pub fn roadstead(&self, arguments: &[&str]) -> Result<String> {
        let (verb, rest) = arguments.split_first().ok_or_else(|| anyhow!("no verb"))?;
        let output = self.command(verb).args(rest).output()?;
        if !output.status.success() {
            bail!("{}", String::from_utf8_lossy(&output.stderr).trim());
        }
        Ok(String::from_utf8(output.stdout)?)
    }

    /// Like [`TestFleet::roadstead`], for arguments that are separated by single spaces.
    pub fn cli(&self, line: &str) -> Result<String> {
        self.roadstead(&line.split(' ').collect::<Vec<_>>())
    }

    pub fn data(&self) -> &Path {
        self.dir.path()
    }

    pub fn demo_kubeconfig(&self) -> PathBuf {
        self.data().join("demo.kubeconfig")
    }

    /// Writes `CLUSTER.kubeconfig` with a client certificate, and returns its path.
    pub fn write_kubeconfig(&self, cluster: &str) -> Result<PathBuf> {
        let path = self.data().join(format!("{cluster}.kubeconfig"));
        std::fs::write(&path, self.cli(&format!("cluster kubeconfig {cluster} --certificate"))?)?;
        Ok(path)
    }

    pub fn kubectl(&self) -> Kubectl {
        Kubectl::new(&self.demo_kubeconfig())
    }

    pub fn kubeconfig(&self) -> Result<Kubeconfig> {
        Kubeconfig::read(&self.demo_kubeconfig())
    }

    /// Returns a client for the manager's API with the operator's token.
    pub fn client(&self) -> Result<ManagerClient> {
        self.client_with(&std::fs::read_to_string(self.data().join("admin.token")).context("admin.token")?)
    }

    /// Returns a client for the manager's API that authenticates with `token`.
    pub fn client_with(&self, token: &str) -> Result<ManagerClient> {
        let ca = std::fs::read_to_string(self.data().join("fleet-ca.pem")).context("fleet-ca.pem")?;
        Ok(ManagerClient::new(&format!("https://{}", self.manager), &ca, token)?)
    }

    /// Returns the PIDs of the children of `up` that have `arg` in their command line.
    pub fn children(&self, arg: &str) -> Result<Vec<i32>> {
        let children = process::children_of(self.pid()?.as_raw())?;
        Ok(children
            .into_iter()
            .filter(|pid| process::command_line_of(*pid).iter().any(|argument| argument == arg))
            .collect())
    }

    pub fn pid(&self) -> Result<Pid> {
        let child = self.child.as_ref().ok_or_else(|| anyhow!("the fleet is not running"))?;
        Ok(Pid::from_raw(i32::try_from(child.id())?))
    }

    /// Stops the fleet gracefully with SIGINT, as Ctrl-C does.
    pub fn stop(&mut self) -> Result<()> {
        let Some(child) = self.child.take() else { return Ok(()) };
        match stop_child(child, Signal::SIGINT)? {
            Some(status) if status.success() => Ok(()),
            Some(status) => bail!("`up` exited with {status}"),
            None => bail!("`up` did not stop within {STOP_TIMEOUT:?}\n{}", self.logs()),
        }
    }

    /// Kills `up`, the cells, the gateway, the edge and the local cloud provider with SIGKILL, and waits until they
    /// have released their locks and ports.
    pub fn kill(&mut self) -> Result<()> {
        let mut child_pids = self.children("cell")?;
        child_pids.extend(self.children("gateway")?);
        child_pids.extend(self.children("edge")?);
        child_pids.extend(self.children("cloud-local")?);
        let Some(mut child) = self.child.take() else { return Ok(()) };
        child.kill()?;
        child.wait()?;
        for pid in &child_pids {
            // The process may have exited with its parent.
            let _ = kill(Pid::from_raw(*pid), Signal::SIGKILL);
        }
        let deadline = Instant::now() + STOP_TIMEOUT;
        while let Some(pid) = child_pids.iter().find(|pid| !process::has_exited(**pid)) {
            anyhow::ensure!(Instant::now() < deadline, "process {pid} did not exit within {STOP_TIMEOUT:?}");
            std::thread::sleep(Duration::from_millis(5));
        }
        Ok(())
    }

    /// Adds the demo cluster's nodes, pods and events, and the fleet's logs, to an error.
    pub fn with_diagnostics<T>(&self, result: Result<T>) -> Result<T> {
        result.map_err(|error| {
            let listing = self.kubectl().run("get nodes,pods,events -A -o wide");
            let cluster_state =
                listing.map_or_else(|error| error.to_string(), |output| output.stdout + &output.stderr);
            error.context(format!("{cluster_state}\n{}", self.logs()))
        })
    }

    /// Returns the last 30 lines of every log, for the message of a failing test.
    pub fn logs(&self) -> String {
        let mut text = String::new();
        let files_in = |dir| {
            std::fs::read_dir(self.data().join(dir)).into_iter().flatten().flatten().map(|entry| entry.path())
        };
        let machine_logs = files_in("cloud-local/machines").map(|machine| machine.join("node.log"));
        let machine_nodes = files_in("cloud-local/machines").map(|machine| machine.join("node"));
        let dataplane_logs = files_in("nodes").chain(machine_nodes).map(|node| node.join("dataplane.log"));
        for file in files_in("logs").chain(machine_logs).chain(dataplane_logs) {
            let log = std::fs::read_to_string(&file).unwrap_or_default();
            let lines: Vec<&str> = log.lines().collect();
            let tail = &lines[lines.len().saturating_sub(30)..];
            let name = file.strip_prefix(self.data()).unwrap_or(&file);
            text += &format!("--- {}\n{}\n", name.display(), tail.join("\n"));
        }
        text
    }
}

impl Drop for TestFleet {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.logs());
        }
        if let Err(error) = self.stop() {
            eprintln!("{error:#}");
        }
    }
}

/// Sends `signal` to `child` and returns its exit status. Returns `None` if it did not exit in time, and was killed.
pub(crate) fn stop_child(mut child: Child, signal: Signal) -> Result<Option<ExitStatus>> {
    kill(Pid::from_raw(i32::try_from(child.id())?), signal)?;
    let deadline = Instant::now() + STOP_TIMEOUT;
    while Instant::now() < deadline {
        if let Some(status) = child.try_wait()? {
            return Ok(Some(status));
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    child.kill()?;
    child.wait()?;
    Ok(None)
}

/// Copies the binary into `dir`, because other users may not be able to read the build directory.
pub fn copy_binary_for_other_users(binary: &Path, dir: &Path) -> Result<PathBuf> {
    let copy = dir.join("roadstead");
    std::fs::copy(binary, &copy).with_context(|| format!("failed to copy {}", binary.display()))?;
    Ok(copy)
}

/// Returns true if the process runs as root, which tests with network namespaces or containers require.
pub fn is_root() -> bool {
    nix::unistd::geteuid().is_root()
}

/// The range of test ports. It is below Linux's ephemeral ports (`ip_local_port_range`) and below NodePorts,
/// so none of them is assigned automatically.
const PORTS: Range<u16> = 20_000..30_000;

/// Returns a loopback address with a random port that is free. No other test gets the same port until this
/// process exits, so a server may bind it late, or stop and bind it again.
pub fn free_port() -> Result<SocketAddr> {
    for _ in 0..100 {
        let random = RandomState::new().hash_one(std::process::id()) % PORTS.len() as u64;
        let address = SocketAddr::from(([127, 0, 0, 1], PORTS.start + random as u16));
        // Like a port, an abstract socket name belongs to the network namespace and is released with its process.
        let name = std::os::unix::net::SocketAddr::from_abstract_name(format!("roadstead-test-{address}"))?;
        let Ok(reservation) = UnixDatagram::bind_addr(&name) else { continue };
        if TcpListener::bind(address).is_ok() {
            std::mem::forget(reservation);
            return Ok(address);
        }
    }
    bail!("no free port in {PORTS:?}")
}

/// Returns `ROADSTEAD_BINARY`, or else the binary in the test's target directory.
pub fn binary_under_test() -> Result<PathBuf> {
    std::env::var_os("ROADSTEAD_BINARY").map_or_else(default_binary, |path| Ok(PathBuf::from(path)))
}

fn default_binary() -> Result<PathBuf> {
    let binary = crate::tools::profile_dir()?.join("roadstead");
    if !binary.exists() {
        bail!("{} is missing; run `cargo xtask test`, or `cargo build` first", binary.display());
    }
    Ok(binary)
}
