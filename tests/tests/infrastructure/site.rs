//! A directory and a loopback network in the test's own namespaces. Nothing can leave the network, all ports are free,
//! and all processes end with the test.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base_poll::Wait;
use dev_testkit::{ApiClient, Kubeconfig, binary_under_test, output_of, rerun_in_namespaces, spawn_child};
use serde_json::{Value, json};

pub const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";

const TIMEOUT: Duration = Duration::from_secs(150);

pub struct Site {
    pub runtime: tokio::runtime::Runtime,
    pub dir: PathBuf,
    /// Each has the file `NAME.log`.
    processes: RefCell<BTreeMap<String, Child>>,
}

pub fn with_site(test: impl FnOnce(&Site) -> Result<()>) -> Result<()> {
    // The files are in memory, so they also end with the test.
    let setup = "set -e; ip link set lo up; mount -t tmpfs tmpfs /dev/shm
        cp /etc/hosts /dev/shm; mount --bind /dev/shm/hosts /etc/hosts; ";
    if let Some(status) = rerun_in_namespaces(&["--net", "--ipc"], setup)? {
        ensure!(status.success(), "the test failed in its namespaces");
        return Ok(());
    }

    let site = Site {
        runtime: tokio::runtime::Runtime::new()?,
        dir: "/dev/shm".into(),
        processes: RefCell::default(),
    };
    fs::create_dir(site.dir.join("bin"))?;
    std::os::unix::fs::symlink(binary_under_test()?, site.dir.join("bin/roadstead"))?;
    test(&site)
        .inspect_err(|_| eprintln!("{}", site.run("tail -n 20 *.log | cut -c 1-400").unwrap_or_default()))
}

/// Calls `attempt` until it succeeds.
pub fn eventually<T>(attempt: impl Fn() -> Result<T>) -> Result<T> {
    Wait::up_to(TIMEOUT).blocking_until_ok("the check passes", attempt)
}

impl Site {
    fn shell(&self, script: &str) -> Command {
        let mut shell = Command::new("sh");
        shell.args(["-ec", &format!("PATH=$PWD/bin:$PATH; {script}")]).current_dir(&self.dir);
        shell
    }

    /// Runs a shell script, and returns its trimmed output.
    pub fn run(&self, script: &str) -> Result<String> {
        let output = output_of(self.shell(script))?;
        let stdout = String::from_utf8_lossy(&output.stdout);
        ensure!(output.status.success(), "`{script}`: {}{stdout}", String::from_utf8_lossy(&output.stderr));
        Ok(stdout.trim().to_owned())
    }

    /// Runs a client command as the operator.
    pub fn cli(&self, args: &str) -> Result<String> {
        self.run(&format!("ROADSTEAD_DATA=manager roadstead {args}"))
    }

    pub fn json(&self, args: &str) -> Result<Value> {
        Ok(serde_json::from_str(&self.cli(&format!("{args} -o json"))?)?)
    }

    pub fn write(&self, name: &str, content: impl ToString) -> Result<()> {
        Ok(fs::write(self.dir.join(name), content.to_string())?)
    }

    /// Replaces all names, with lines in the format of `/etc/hosts`.
    pub fn set_hosts(&self, lines: &str) -> Result<()> {
        self.write("hosts", format!("127.0.0.1 localhost\n{lines}\n"))
    }

    pub fn spawn(&self, name: &str, command: &str) -> Result<()> {
        let log = File::options().create(true).append(true).open(self.dir.join(format!("{name}.log")))?;
        let mut shell = self.shell(&format!("exec {command}"));
        shell.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        self.processes.borrow_mut().insert(name.to_owned(), spawn_child(shell)?);
        Ok(())
    }

    pub fn kill(&self, name: &str) -> Result<()> {
        let mut child = self.processes.borrow_mut().remove(name).context(name.to_owned())?;
        child.kill()?;
        Ok(child.wait().map(drop)?)
    }

    /// Creates a fleet. `settings` replace sections of the manager's file.
    pub fn init(&self, settings: Value) -> Result<()> {
        let defaults = json!({
            "api": {"listen": "127.0.0.1:8443"},
            "fleet": {"listen": "127.0.0.1:8444"},
            "clusters": {"gatewayAddresses": ["127.0.0.1:443"]},
        });
        self.configure("manager", defaults, settings)?;
        self.run("roadstead fleet init --config manager.yaml --email ops@example.com").map(drop)
    }

    /// Creates a fleet with a running manager and the organization `demo`.
    pub fn start_fleet(&self, settings: Value) -> Result<()> {
        self.init(settings)?;
        self.start("manager")?;
        eventually(|| self.cli("fleet org create demo")).map(drop)
    }

    /// Adds and starts a member, in a zone of its own.
    pub fn join(&self, name: &str, settings: Value) -> Result<()> {
        self.configure(name, json!({"managers": ["127.0.0.1:8444"]}), settings)?;
        let join = self.cli(&format!("fleet token create --role {} --zone {name}", role_of(name)))?;
        self.run(&format!("{} --config {name}.yaml", join.trim_end_matches(" --install")))?;
        self.start(name)
    }

    fn configure(&self, name: &str, mut config: Value, settings: Value) -> Result<()> {
        for key in ["name", "host", "dataDir"] {
            config[key] = name.into();
        }
        for (key, value) in settings.as_object().context("the settings are no object")? {
            config[key] = value.clone();
        }
        self.write(&format!("{name}.yaml"), config)
    }

    pub fn start(&self, name: &str) -> Result<()> {
        self.spawn(name, &format!("roadstead {} run --config {name}.yaml", role_of(name)))
    }

    /// Creates the cluster `shop`.
    pub fn create_cluster(&self, replicas: u8) -> Result<ApiClient> {
        eventually(|| self.cli(&format!("cluster create shop --replicas {replicas}")))?;
        self.connect("shop")
    }

    pub fn connect(&self, cluster: &str) -> Result<ApiClient> {
        ApiClient::new(&Kubeconfig::parse(
            &self.cli(&format!("cluster kubeconfig --certificate {cluster}"))?,
        )?)
    }

    /// Waits until the cluster accepts a new ConfigMap, and returns its metadata.
    pub fn create_config_map(&self, api: &ApiClient) -> Result<Value> {
        let object = json!({"metadata": {"generateName": "test-"}});
        Ok(eventually(|| self.runtime.block_on(api.create(CONFIG_MAPS, &object)))?["metadata"].take())
    }

    /// Waits until the cluster serves, and returns true if it has the ConfigMap with this metadata.
    pub fn has_config_map(&self, api: &ApiClient, metadata: &Value) -> Result<bool> {
        let list = eventually(|| self.runtime.block_on(api.get(CONFIG_MAPS)))?;
        Ok(list["items"]
            .as_array()
            .context("no items")?
            .iter()
            .any(|item| item["metadata"]["name"] == metadata["name"]))
    }

    pub fn wait_for_journal(&self) -> Result<()> {
        eventually(|| {
            let status = self.json("fleet recovery-status")?;
            ensure!(status["journal_pending_since"].is_null(), "{status}");
            Ok(())
        })
    }

    /// Returns the settings for backups in a new directory.
    pub fn backup_directory(&self) -> Result<Value> {
        self.run("mkdir backups")?;
        Ok(json!({"url": format!("file://{}/backups", self.dir.display())}))
    }
}

/// A member's name begins with its role.
fn role_of(name: &str) -> &str {
    name.split('-').next().unwrap_or(name)
}
