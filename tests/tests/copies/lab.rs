//! Fleets of separate processes on the loopback address, with directories as their buckets.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base_poll::Wait;
use client_rest::ManagerClient;
use dev_testkit::{
    ApiClient, Kubeconfig, SmtpServer, binary_under_test, command_with_death_signal, free_port, spawn_child,
    stdout_of,
};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tempfile::TempDir;

const TIMEOUT: Duration = Duration::from_secs(90);
pub(super) const WAIT: Wait = Wait::up_to(TIMEOUT);

/// Starts a command line that runs in a network namespace of its own, without a route to anything.
pub(super) const ISOLATED: &str = "isolated";

/// Each process has the files `NAME.yaml` and `NAME.log`, and the data directory `NAME`. A fleet has the name of its
/// manager. Dropping the lab kills all processes.
pub(super) struct CopyLab {
    processes: Mutex<BTreeMap<String, Child>>,
    smtp: SmtpServer,
    dir: TempDir,
}

impl CopyLab {
    pub(super) fn new() -> Result<CopyLab> {
        Ok(CopyLab { processes: Mutex::default(), smtp: SmtpServer::start()?, dir: tempfile::tempdir()? })
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Writes the file of a manager with new ports. All managers have the same fleet key and mail server.
    pub(super) fn configure_manager(&self, name: &str, bucket: &str) -> Result<()> {
        let api = free_port()?;
        let bucket = self.path("buckets").join(bucket);
        fs::create_dir_all(&bucket)?;
        let config = json!({
            "name": "manager", "dataDir": name, "keyFile": "fleet.key",
            "api": {"listen": api, "url": format!("https://{api}")},
            "fleet": {"listen": free_port()?},
            "admin": {"listen": free_port()?},
            "clusters": {"gatewayAddresses": [free_port()?]},
            "backup": {"url": format!("file://{}", bucket.display())},
            "mail": {"from": "fleet@example.com", "url": self.smtp.url()},
            "egress": {"allow": ["127.0.0.1:1"]},
        });
        self.write_config(name, &config)
    }

    /// Writes the file of a member of `fleet`. A cell gets new ports.
    pub(super) fn configure_member(&self, fleet: &str, role: &str, name: &str) -> Result<()> {
        let manager: Value = base_yaml::from_slice(&fs::read(self.path(&format!("{fleet}.yaml")))?)?;
        let mut config = match role {
            "gateway" => json!({"listen": manager["clusters"]["gatewayAddresses"]}),
            "provider" => json!({"rpc": {"listen": free_port()?}}),
            _ => json!({
                "rpc": {"listen": free_port()?}, "api": {"listen": free_port()?},
                "allowPaths": {"write": [self.path("buckets")]},
            }),
        };
        config["managers"] = json!([manager["fleet"]["listen"]]);
        config["admin"] = json!({"listen": free_port()?});
        for setting in ["name", "host", "dataDir"] {
            config[setting] = name.into();
        }
        self.write_config(name, &config)
    }

    /// Writes `NAME-links.yaml`: the file of the manager `name`, with an origin for links that is always the same.
    pub(super) fn configure_with_links(&self, name: &str) -> Result<()> {
        let mut config: Value = base_yaml::from_slice(&fs::read(self.path(&format!("{name}.yaml")))?)?;
        config["clusters"]["linkOrigin"] = "https://apps.example.net".into();
        self.write_config(&format!("{name}-links"), &config)
    }

    fn write_config(&self, name: &str, config: &Value) -> Result<()> {
        Ok(fs::write(self.path(&format!("{name}.yaml")), base_yaml::to_string(config)?)?)
    }

    /// Starts the manager of an initialized fleet, a gateway, and `cells`, each in a zone of its own.
    pub(super) async fn start_fleet(&self, fleet: &str, cells: &[&str]) -> Result<()> {
        self.start("manager", fleet)?;
        WAIT.until_ok("the manager", async || self.run(fleet, "fleet members")).await?;
        self.add_member(fleet, "gateway", &format!("{fleet}-gateway"))?;
        cells.iter().try_for_each(|cell| self.add_member(fleet, "cell", cell))
    }

    pub(super) fn add_member(&self, fleet: &str, role: &str, name: &str) -> Result<()> {
        self.configure_member(fleet, role, name)?;
        let printed = self.run(fleet, &format!("fleet token create --role {role} --zone {name}"))?;
        let join = printed.trim().trim_start_matches("roadstead ").trim_end_matches(" --install");
        self.run(fleet, &format!("{join} --config {name}.yaml"))?;
        self.start(role, name)
    }

    fn command(&self, line: &str) -> Result<Command> {
        let mut command = command_with_death_signal(binary_under_test()?, Signal::SIGKILL);
        if line.starts_with(ISOLATED) {
            command = command_with_death_signal("unshare", Signal::SIGKILL);
            command
                .args(["--net", "sh", "-c", r#"ip link set lo up && exec "$0" "$@""#])
                .arg(binary_under_test()?);
        }
        command.args(line.trim_start_matches(ISOLATED).split_whitespace());
        command.current_dir(self.dir.path()).stdin(Stdio::null());
        Ok(command)
    }

    /// Starts a process with an empty log.
    pub(super) fn start(&self, role: &str, name: &str) -> Result<()> {
        let log = File::create(self.path(&format!("{name}.log")))?;
        let mut command = self.command(&format!("{role} run --config {name}.yaml"))?;
        command.stdout(log.try_clone()?).stderr(log);
        self.processes.lock().insert(name.to_owned(), spawn_child(command)?);
        Ok(())
    }

    pub(super) fn signal(&self, name: &str, signal: Signal) -> Result<()> {
        ensure!(self.is_running(name), "{name} has exited");
        Ok(kill(Pid::from_raw(self.processes.lock()[name].id().try_into()?), signal)?)
    }

    pub(super) fn is_running(&self, name: &str) -> bool {
        self.processes.lock().get_mut(name).is_some_and(|child| matches!(child.try_wait(), Ok(None)))
    }

    pub(super) async fn stop(&self, name: &str, signal: Signal) -> Result<()> {
        self.signal(name, signal)?;
        self.wait_for_exit(name, "").await
    }

    pub(super) async fn wait_for_exit(&self, name: &str, reason: &str) -> Result<()> {
        WAIT.until_ok(name, async || (!self.is_running(name)).then_some(()).context("it is still running"))
            .await?;
        ensure!(self.log(name).contains(reason), "{name} has exited without {reason:?}");
        Ok(())
    }

    pub(super) async fn wait_for_log(&self, name: &str, text: &str) -> Result<()> {
        WAIT.until_ok(text, async || self.log(name).find(text).map(drop).context(name.to_owned())).await
    }

    pub(super) fn log(&self, name: &str) -> String {
        fs::read_to_string(self.path(&format!("{name}.log"))).unwrap_or_default()
    }

    /// Copies the data directory of a running process, as the snapshot of a disk would.
    pub(super) fn snapshot(&self, name: &str, copy: &str) -> Result<()> {
        self.signal(name, Signal::SIGSTOP)?;
        let copied = Command::new("cp").arg("--archive").arg(self.path(name)).arg(self.path(copy)).status();
        self.signal(name, Signal::SIGCONT)?;
        ensure!(copied?.success());
        Ok(())
    }

    /// Runs a command as the operator of `fleet`.
    pub(super) fn run(&self, fleet: &str, line: &str) -> Result<String> {
        stdout_of(self.command(line)?.env("ROADSTEAD_DATA", fleet))
    }

    /// Ignores the exit code, which says whether the fleet has problems.
    pub(super) fn status(&self, fleet: &str) -> Result<Value> {
        let output = self.command("fleet status -o json")?.env("ROADSTEAD_DATA", fleet).output()?;
        serde_json::from_slice(&output.stdout).context(String::from_utf8_lossy(&output.stderr).into_owned())
    }

    pub(super) fn client(&self, fleet: &str) -> Result<ManagerClient> {
        let read = |name: &str| fs::read_to_string(self.path(fleet).join(name));
        Ok(ManagerClient::new(
            read("manager.url")?.trim(),
            &read("fleet-ca.pem")?,
            read("admin.token")?.trim(),
        )?)
    }

    pub(super) async fn api(&self, fleet: &str) -> Result<ApiClient> {
        let issue = async || self.run(fleet, "cluster kubeconfig --certificate shop --org acme");
        ApiClient::new(&Kubeconfig::parse(&WAIT.until_ok("a kubeconfig", issue).await?)?)
    }

    /// Adds the end of each process's log to an error.
    pub(super) fn with_logs(&self, outcome: Result<()>) -> Result<()> {
        let tail = |name: &String| {
            let log = self.log(name);
            let lines: Vec<&str> = log.lines().collect();
            format!("--- {name}\n{}\n", lines[lines.len().saturating_sub(12)..].join("\n"))
        };
        outcome.with_context(|| self.processes.lock().keys().map(tail).collect::<String>())
    }
}

impl Drop for CopyLab {
    fn drop(&mut self) {
        for child in self.processes.get_mut().values_mut() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}
