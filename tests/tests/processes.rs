//! Sets up a fleet from separate processes, as an operator does, in namespaces where their parent is PID 1.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base_poll::Wait;
use dev_testkit::{Kubectl, rerun_in_namespaces};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};

/// Long enough for a heartbeat on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);

const MANAGER_FILE: &str = "
name: manager-1
dataDir: manager
fleet: { advertise: 'localhost:8444' }
api: { url: 'https://127.0.0.1:8443' }
clusters: { gatewayAddresses: ['127.0.0.1:443'] }
";

/// A working directory with one configuration file and one data directory for each role.
struct Machine(PathBuf);

/// A running service, and the socket on which it notifies systemd.
struct Service {
    child: Child,
    notifications: UnixDatagram,
}

impl Machine {
    fn command(&self, line: &str) -> Result<Command> {
        let mut command = Command::new(dev_testkit::binary_under_test()?);
        command.args(line.split(' ')).current_dir(&self.0).stdin(Stdio::null());
        // An operator's shell on a manager has these. They must not affect a join.
        command.env("ROADSTEAD_DATA", "manager").env("ROADSTEAD_TOKEN_FILE", "manager/admin.token");
        Ok(command)
    }

    fn ok(&self, line: &str) -> Result<String> {
        let Output { status, stdout, stderr } = self.command(line)?.output()?;
        ensure!(status.success(), "{line}: {}", String::from_utf8_lossy(&stderr));
        Ok(String::from_utf8(stdout)?)
    }

    fn fails(&self, line: &str, code: i32, expected: &str) -> Result<()> {
        let Output { status, stderr, .. } = self.command(line)?.output()?;
        let message = String::from_utf8_lossy(&stderr);
        ensure!(status.code() == Some(code) && message.contains(expected), "{line}: {status}: {message}");
        Ok(())
    }

    /// Ignores the exit code, which says whether the fleet has problems.
    fn status_contains(&self, expected: &str) -> bool {
        let status = self.command("fleet status").and_then(|mut command| Ok(command.output()?.stdout));
        status.is_ok_and(|status| String::from_utf8_lossy(&status).contains(expected))
    }

    /// Returns the arguments of a new token's join command.
    fn join_command(&self, role: &str) -> Result<String> {
        let output = self.ok(&format!("fleet token create --role {role} --zone a"))?;
        let command = output.lines().find_map(|line| line.trim().strip_prefix("roadstead "));
        Ok(format!(
            "{} --config {role}.yaml",
            command.context("no join command")?.trim_end_matches(" --install")
        ))
    }

    fn start(&self, role: &str) -> Result<Service> {
        let socket = self.0.join(format!("{role}.notify"));
        let _ = fs::remove_file(&socket);
        let notifications = UnixDatagram::bind(&socket)?;
        notifications.set_read_timeout(Some(TIMEOUT))?;
        let child = self
            .command(&format!("{role} run --config {role}.yaml"))?
            .env("NOTIFY_SOCKET", socket)
            .spawn()?;
        let service = Service { child, notifications };
        service.expect_notification("READY=1").with_context(|| format!("the {role} did not start"))?;
        Ok(service)
    }
}

impl Service {
    fn expect_notification(&self, expected: &str) -> Result<()> {
        let mut message = [0; 64];
        let length = self.notifications.recv(&mut message)?;
        ensure!(
            message[..length].trim_ascii() == expected.as_bytes(),
            "{}",
            String::from_utf8_lossy(&message)
        );
        Ok(())
    }

    /// `/proc` does not show Landlock's rules, but a thread gets the process's filter only after them.
    fn check_every_thread_is_confined(&self) -> Result<()> {
        let filters = |status: &str| -> Result<u32> {
            let count = status.lines().find_map(|line| line.strip_prefix("Seccomp_filters:"));
            Ok(count.context("no Seccomp_filters")?.trim().parse()?)
        };
        let inherited = filters(&fs::read_to_string("/proc/self/status")?)?;

        let mut statuses = Vec::new();
        for thread in fs::read_dir(format!("/proc/{}/task", self.child.id()))? {
            // A thread may have ended since it was listed.
            statuses.extend(fs::read_to_string(thread?.path().join("status")));
        }
        ensure!(
            statuses.iter().any(|status| status.contains("jemalloc")),
            "the allocator's thread is missing"
        );
        for status in statuses {
            ensure!(filters(&status)? == inherited + 1 && status.contains("NoNewPrivs:\t1"), "{status}");
        }
        Ok(())
    }

    fn terminate(&self) -> Result<()> {
        Ok(kill(Pid::from_raw(i32::try_from(self.child.id())?), Signal::SIGTERM)?)
    }

    fn stop(mut self) -> Result<()> {
        self.terminate()?;
        self.expect_notification("STOPPING=1")?;
        let status = self.child.wait()?;
        ensure!(status.success(), "{status}");
        Ok(())
    }

    /// Sends SIGTERM, runs `while_stopping`, and sends SIGTERM again.
    fn stop_after(mut self, while_stopping: impl FnOnce() -> Result<()>) -> Result<()> {
        self.terminate()?;
        self.expect_notification("STOPPING=1")?;
        while_stopping()?;
        self.terminate()?;
        wait_until("the service exits", || self.child.try_wait().is_ok_and(|status| status.is_some()))?;
        ensure!(self.child.wait()?.success());
        Ok(())
    }
}

/// Returns the whole response of an admin port.
fn get(admin_port: u16, path: &str) -> Result<String> {
    let mut stream = TcpStream::connect(("127.0.0.1", admin_port))?;
    let mut response = String::new();
    stream
        .write_all(format!("GET {path} HTTP/1.1\r\nHost: admin\r\nConnection: close\r\n\r\n").as_bytes())?;
    stream.read_to_string(&mut response)?;
    Ok(response)
}

fn is_ready(admin_port: u16) -> Result<bool> {
    Ok(get(admin_port, "/readyz")?.starts_with("HTTP/1.1 200"))
}

fn succeeded_probes() -> Result<f64> {
    let response = get(9440, "/metrics")?;
    let prefix = r#"roadstead_manager_probes_total{result="success"} "#;
    Ok(response.lines().find_map(|line| line.strip_prefix(prefix)).context(prefix)?.parse()?)
}

fn wait_until(description: &str, mut is_done: impl FnMut() -> bool) -> Result<()> {
    let wait = Wait::up_to(TIMEOUT).every_ms(50);
    wait.blocking_until(description, || Ok(is_done()), |is_done| *is_done).map(drop)
}

fn append(path: &Path, text: &str) -> Result<()> {
    Ok(fs::File::options().append(true).open(path)?.write_all(text.as_bytes())?)
}

#[test]
#[ignore = "needs root; run `cargo xtask test --system`"]
fn roles_are_set_up_and_run_as_services() -> Result<()> {
    // An empty /run hides the host's systemd, if it has one.
    let setup_script = "ip link set lo up && mount -t tmpfs run /run && ulimit -Sn 512 && ";
    if let Some(status) = rerun_in_namespaces(&["--net"], setup_script)? {
        ensure!(status.success(), "{status}");
        return Ok(());
    }
    let dir = tempfile::tempdir()?;
    let machine = Machine(dir.path().to_owned());
    init_fleet(&machine)?;
    let manager = machine.start("manager")?;
    machine.fails("manager run --config manager.yaml", 1, "is in use by process")?;

    // Failed joins leave the token unused, and no file behind.
    let join = format!("{} --name cell-1 --data cell", machine.join_command("cell")?);
    machine.fails(&format!("{join} --install"), 1, "needs systemd")?;
    machine.fails(&format!("{join} --advertise 192.0.2.1"), 1, "cannot reach this machine")?;
    machine.ok(&join)?;
    machine.fails(&format!("{join} --advertise 192.0.2.1"), 2, "--advertise differs")?;
    machine.ok(&format!("{} --name gateway-1 --data gateway", machine.join_command("gateway")?))?;
    append(&dir.path().join("gateway.yaml"), "drainDelay: 1h\n")?;
    let cell = machine.start("cell")?;
    let gateway = machine.start("gateway")?;
    let limits = fs::read_to_string(format!("/proc/{}/limits", gateway.child.id()))?;
    ensure!(
        !limits.lines().any(|line| line.starts_with("Max open files") && line.contains(" 512 ")),
        "{limits}"
    );

    machine.ok("fleet org create acme")?;
    wait_until("a cluster can be created", || machine.ok("cluster create blue --org acme").is_ok())?;
    let kubeconfig = dir.path().join("blue.kubeconfig");
    fs::write(&kubeconfig, machine.ok("cluster kubeconfig --certificate blue --org acme")?)?;
    let kubectl = Kubectl::new(&kubeconfig);
    kubectl.ok("create configmap kept")?;

    // The manager writes to the cell's canary through the gateway. Nobody has set that up, and no list shows it.
    wait_until("several rounds of probes end", || succeeded_probes().is_ok_and(|count| count >= 6.0))?;
    wait_until("the canary takes writes", || {
        let status =
            machine.ok("fleet status -o json").and_then(|json| Ok(serde_json::from_str::<Value>(&json)?));
        status.is_ok_and(|status| {
            status["probes"]["cells"] == json!([{"name": "cell-1", "succeeded": 1, "failed": 0}])
                && status["cells"][0]["stats"]["replicas"]["open"] == 1
        })
    })?;
    provider_runs_its_program_until_it_is_removed(&machine)?;

    // By now both processes have started all kinds of threads. `join` has allowed the fleet's backup directory.
    cell.check_every_thread_is_confined()?;
    gateway.check_every_thread_is_confined()?;
    wait_until("the cell has written a backup", || {
        machine.ok("cluster kubeconfig blue --org acme --at latest").is_ok()
    })?;
    ensure!(
        machine.status_contains("all cells, gateways and edges"),
        "the status does not show the confinement"
    );

    // A stopping gateway fails its health check, but serves during the delay. A second signal ends that.
    ensure!(is_ready(9442)?, "the gateway is not ready");
    gateway.stop_after(|| {
        ensure!(!is_ready(9442)?, "a stopping gateway is ready");
        kubectl.ok("get configmap kept").map(drop)
    })?;
    cell.stop()?;
    manager.stop()?;

    // The fleet's settings still name the backup directory, but only the cell's file can allow it.
    let config = dir.path().join("cell.yaml");
    let mut settings: serde_json::Map<_, _> = base_yaml::from_slice(&fs::read(&config)?)?;
    settings.remove("allowPaths").context("the join has not allowed the directory")?;
    fs::write(&config, base_yaml::to_string(&settings)?)?;
    let _cell = machine.start("cell")?;
    let gateway = machine.start("gateway")?;
    kubectl.wait_for_output("get configmap kept -o name", "configmap/kept", TIMEOUT)?;

    let _manager = machine.start("manager")?;
    kubectl.ok("create configmap later")?;
    wait_until("backups fail", || machine.status_contains("cannot back up its clusters"))?;

    gateway.stop_after(|| Ok(()))?;
    gateway_is_unconfined_only_on_a_kernel_without_landlock(&machine)
}

#[test]
#[ignore = "needs root; run `cargo xtask test --system`"]
fn a_rollout_waits_until_a_cell_has_caught_up() -> Result<()> {
    if let Some(status) = rerun_in_namespaces(&["--net"], "ip link set lo up && ")? {
        ensure!(status.success(), "{status}");
        return Ok(());
    }
    let dir = tempfile::tempdir()?;
    let machine = Machine(dir.path().to_owned());
    init_fleet(&machine)?;
    let manager = machine.start("manager")?;

    let hosts = (0..3).map(|number| join_cell(&machine, number)).collect::<Result<Vec<Machine>>>()?;
    let start = |hosts: &[Machine]| hosts.iter().map(|host| host.start("cell")).collect::<Result<Vec<_>>>();
    let rollout = |number: u16| get(9500 + number, "/readyz/rollout").unwrap_or_default();
    let all_pass = || (0..3).all(|number| rollout(number).starts_with("HTTP/1.1 200"));

    let cells = start(&hosts)?;
    machine.ok("fleet org create acme")?;
    let create = || machine.ok("cluster create blue --org acme --replicas 3");
    Wait::up_to(TIMEOUT).blocking_until_ok("a cluster is created", create)?;
    wait_until("all cells pass", all_pass)?;
    manager.stop()?;
    cells.into_iter().try_for_each(Service::stop)?;

    // Alone, the cell cannot know whether it has missed writes.
    let _first = start(&hosts[..1])?;
    let response = rollout(0);
    ensure!(is_ready(9500)? && response.contains("1 of 1 replicas have not caught up"), "{response}");

    let _others = start(&hosts[1..])?;
    wait_until("all cells pass without a manager", all_pass)
}

/// Returns a machine that has joined as a cell. Its admin port is 9500 plus `number`.
fn join_cell(manager: &Machine, number: u16) -> Result<Machine> {
    let host = Machine(manager.0.join(format!("host-{number}")));
    let listen = |base: u16| json!({"listen": format!("127.0.0.1:{}", base + number)});
    let config = json!({
        "name": format!("cell-{number}"), "host": format!("host-{number}"), "dataDir": "cell",
        "managers": ["localhost:8444"], "allowPaths": {"write": [manager.0.join("backups")]},
        "rpc": listen(7100), "api": listen(7200), "admin": listen(9500),
    });
    fs::create_dir(&host.0)?;
    fs::write(host.0.join("cell.yaml"), config.to_string())?;

    host.ok(&manager.join_command("cell")?)?;
    Ok(host)
}

fn gateway_is_unconfined_only_on_a_kernel_without_landlock(machine: &Machine) -> Result<()> {
    // With `-DD`, the gateway itself is the child of this process.
    let with_failure = |error: &str| {
        let mut strace = Command::new("strace");
        strace.args(["-DD", "-o", "/dev/null", "-e", "trace=landlock_create_ruleset", "-e"]);
        strace.arg(format!("inject=landlock_create_ruleset:error={error}"));
        strace.arg(dev_testkit::binary_under_test()?).args(["gateway", "run", "--config", "gateway.yaml"]);
        strace.current_dir(&machine.0);
        anyhow::Ok(strace)
    };

    let refused = with_failure("EPERM")?.output().context("`cargo xtask packages` installs strace")?;
    let message = String::from_utf8_lossy(&refused.stderr);
    ensure!(refused.status.code() == Some(1) && message.contains("the kernel refused Landlock"), "{message}");

    let mut gateway = with_failure("ENOSYS")?.spawn()?;
    let outcome = wait_until("the status names the gateway", || {
        machine.status_contains("incomplete on gateway gateway-1")
    });
    gateway.kill()?;
    gateway.wait()?;
    outcome
}

fn init_fleet(machine: &Machine) -> Result<()> {
    let config = machine.0.join("manager.yaml");
    let key = machine.0.join("manager/fleet.key");
    fs::write(&config, format!("{MANAGER_FILE}backup: {{ url: 'file://{}/backups' }}", machine.0.display()))?;
    machine.fails("fleet init --config manager.yaml", 1, "for backups")?;
    ensure!(!key.exists(), "a failed init has created a key");
    fs::create_dir(machine.0.join("backups"))?;
    let output = machine.ok("fleet init --config manager.yaml")?;
    ensure!(output.contains("created a fleet") && output.contains("keep a copy"), "{output}");

    let read_all = || {
        ["fleet.key", "admin.token", "admin.password", "fleet-ca.pem"]
            .map(|name| fs::read(key.with_file_name(name)).ok())
    };
    let files = read_all();
    machine.ok("fleet init --config manager.yaml")?;
    ensure!(files.iter().all(Option::is_some) && read_all() == files, "a second init has changed the files");

    let moved_key = key.with_added_extension("moved");
    fs::rename(&key, &moved_key)?;
    machine.fails("fleet init --config manager.yaml", 1, "already holds a fleet")?;
    ensure!(!key.exists(), "init has created a second key");
    Ok(fs::rename(moved_key, key)?)
}

fn provider_runs_its_program_until_it_is_removed(machine: &Machine) -> Result<()> {
    let config = machine.0.join("provider.yaml");
    fs::write(&config, "name: aws\ndataDir: provider\n")?;
    machine.fails("provider run --config provider.yaml", 78, "fleet token create --role provider")?;
    machine.ok(&machine.join_command("provider")?)?;
    append(&config, "command: [sh, -c, 'test -s identity.json && echo started >> starts']\n")?;
    let provider = machine.start("provider")?;
    let starts =
        || fs::read_to_string(machine.0.join("provider/starts")).map_or(0, |text| text.lines().count());
    wait_until("the program is restarted", || starts() >= 2)?;
    provider.stop()?;

    let record_file = machine.0.join("provider/member/member.json");
    let record = fs::read_to_string(&record_file)?;
    let mut too_new: Value = serde_json::from_str(&record)?;
    too_new["settings"]["format"] = 99.into();
    fs::write(&record_file, too_new.to_string())?;
    machine.fails("provider run --config provider.yaml", 78, "the fleet uses format 99")?;
    fs::write(&record_file, record)?;

    machine.ok("fleet remove provider aws --yes")?;
    machine.fails("provider run --config provider.yaml", 78, "was removed from the fleet")
}
