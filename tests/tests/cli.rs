//! Tests the client subcommands against a real fleet: the full lifecycle, and common user errors.

use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base_poll::Wait;
use dev_testkit::{ApiClient, FleetOptions, Kubeconfig, Kubectl, TestFleet};
use serde_json::{Value, json};

/// The exit code and output of one CLI command.
#[derive(Debug)]
struct CliOutput {
    code: i32,
    out: String,
    err: String,
}

impl CliOutput {
    fn ok(self) -> Result<String> {
        ensure!(self.code == 0, "exit code {}: {}", self.code, self.err);
        Ok(self.out)
    }
    fn json(self) -> Result<Value> {
        Ok(serde_json::from_str(&self.ok()?)?)
    }
    /// Checks that the command exited with `code` and printed one error line that contains `expected`.
    fn fails(self, code: i32, expected: &str) -> Result<()> {
        ensure!(self.code == code, "exit code {} instead of {code}: {} {}", self.code, self.out, self.err);
        ensure!(self.err.contains(expected), "{expected:?} is not in {:?}", self.err);
        // clap's errors (code 2) include the usage text. Our own errors are one line.
        ensure!(code == 2 || self.err.trim().lines().count() == 1, "more than one line: {:?}", self.err);
        ensure!(!self.err.contains("panicked"), "{}", self.err);
        Ok(())
    }
}

/// A CLI user with a separate home directory and configuration directory.
struct CliUser<'a> {
    fleet: &'a TestFleet,
    home: PathBuf,
}

impl<'a> CliUser<'a> {
    fn new(fleet: &'a TestFleet, name: &str) -> Result<CliUser<'a>> {
        let home = fleet.data().join("people").join(name);
        std::fs::create_dir_all(&home)?;
        Ok(CliUser { fleet, home })
    }

    fn config(&self) -> PathBuf {
        self.home.join("config")
    }

    fn run(&self, line: &str) -> Result<CliOutput> {
        self.run_with(line, None)
    }

    /// Runs a command with its standard output redirected to `stdout`.
    fn run_into(&self, line: &str, stdout: Stdio) -> Result<CliOutput> {
        let mut command = self.command(line)?;
        let output = command.stdin(Stdio::null()).stdout(stdout).stderr(Stdio::piped()).output()?;
        Ok(CliOutput {
            code: output.status.code().unwrap_or(-1),
            out: String::new(),
            err: String::from_utf8(output.stderr)?,
        })
    }

    fn run_with(&self, line: &str, stdin: Option<&str>) -> Result<CliOutput> {
        let mut command = self.command(line)?;
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn()?;
        let mut input = child.stdin.take().context("no input")?;
        // A command that does not read its input has already exited, and its output explains why.
        let _ = input.write_all(stdin.unwrap_or_default().as_bytes());
        drop(input);
        let output = child.wait_with_output()?;
        Ok(CliOutput {
            code: output.status.code().unwrap_or(-1),
            out: String::from_utf8(output.stdout)?,
            err: String::from_utf8(output.stderr)?,
        })
    }

    fn command(&self, line: &str) -> Result<Command> {
        let mut args = line.split(' ');
        let verb = args.next().context("no verb")?;
        let mut command = self.fleet.bare_command(verb);
        command.args(args).current_dir(&self.home).env("ROADSTEAD_CONFIG", self.config());
        command.env("KUBECONFIG", self.home.join("kubeconfig"));
        for name in [
            "ROADSTEAD_DATA",
            "ROADSTEAD_SERVER",
            "ROADSTEAD_TOKEN_FILE",
            "ROADSTEAD_CA_FILE",
            "ROADSTEAD_ORG",
        ] {
            command.env_remove(name);
        }
        Ok(command)
    }

    fn login(&self, email: &str, password: &str) -> Result<CliOutput> {
        let ca = self.fleet.data().join("fleet-ca.pem");
        let line = format!(
            "login https://{} --email {email} --password-stdin --ca-file {}",
            self.fleet.manager,
            ca.display()
        );
        self.run_with(&line, Some(password))
    }
}

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn members_and_tokens_sign_in_and_out() -> Result<()> {
    let fleet = start_fleet()?;
    fleet.with_diagnostics(signing_in(&fleet))
}

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn an_interrupted_password_prompt_restores_echo() -> Result<()> {
    let fleet = start_fleet()?;
    fleet.with_diagnostics(interrupted_prompt_restores_echo(&fleet))
}

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn a_cluster_is_created_changed_and_purged() -> Result<()> {
    with_developer(cluster_lifecycle)
}

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn a_deletion_is_confirmed_by_typing_the_name() -> Result<()> {
    let fleet = start_fleet()?;
    fleet.roadstead(&["fleet", "org", "create", "acme"])?;
    fleet.with_diagnostics(deletion_needs_the_typed_name(&fleet))
}

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn a_kubeconfig_ends_with_its_owners_access() -> Result<()> {
    with_developer(kubeconfig_is_revoked_with_its_owner)
}

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn connect_sets_a_default_that_no_deletion_uses() -> Result<()> {
    with_developer(default_cluster)
}

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn pools_are_changed_and_operations_are_canceled() -> Result<()> {
    with_developer(pools_and_operations)
}

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn user_errors_have_a_message_and_an_exit_code() -> Result<()> {
    with_developer(user_errors_are_reported)
}

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn an_old_client_is_warned() -> Result<()> {
    with_developer(warning_about_the_version)
}

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn a_link_is_shared_forked_and_turned_off() -> Result<()> {
    with_developer(link_lifecycle)
}

fn start_fleet() -> Result<TestFleet> {
    let extra_args = vec!["--local-machines-for=acme".to_owned()];
    TestFleet::start(FleetOptions { demo: false, extra_args, ..FleetOptions::default() })
}

/// Runs `test` on a new fleet with the organization `acme`, whose developer `ann` is signed in.
fn with_developer(test: fn(&TestFleet) -> Result<()>) -> Result<()> {
    let fleet = start_fleet()?;
    fleet.with_diagnostics(add_developer(&fleet).and_then(|()| test(&fleet)))
}

fn add_developer(fleet: &TestFleet) -> Result<()> {
    let operator = operator(fleet)?;
    operator.run("fleet org create acme")?.ok()?;
    let invited =
        operator.run("member create ann@example.com --role developer --org acme -o json")?.json()?;

    let ann = CliUser::new(fleet, "ann")?;
    std::fs::write(ann.home.join("invitation"), invited["invitation"].as_str().context("no invitation")?)?;
    accept_invitation(&ann)
}

/// Signs in with the code in the user's file `invitation`.
fn accept_invitation(user: &CliUser<'_>) -> Result<()> {
    let accept = format!(
        "login https://{} --invitation-file invitation --name Ann --password-stdin --ca-file {}",
        user.fleet.manager,
        user.fleet.data().join("fleet-ca.pem").display()
    );
    user.run_with(&accept, Some("correct horse battery staple\n"))?.ok().map(drop)
}

fn operator(fleet: &TestFleet) -> Result<CliUser<'_>> {
    let operator = CliUser::new(fleet, "operator")?;
    let password = std::fs::read_to_string(fleet.data().join("admin.password"))?;
    operator.login("admin@roadstead.local", password.trim())?.ok()?;
    Ok(operator)
}

/// Runs its arguments in a pseudo-terminal, and presses Ctrl-C as soon as the command has turned echo off.
const INTERRUPT_PROMPT: &str = r#"
import os, pty, signal, sys, termios, time
signal.alarm(60)
pid, terminal = pty.fork()
if pid == 0:
    os.execv(sys.argv[1], sys.argv[1:])
echoes = lambda: termios.tcgetattr(terminal)[3] & termios.ECHO
while echoes():
    time.sleep(0.01)
os.write(terminal, b"half\x03")
assert os.waitpid(pid, 0)[1] != 0, "the login succeeded"
assert echoes(), "echo is still off"
"#;

/// Runs the arguments after the first in a pseudo-terminal, and types the first.
const TYPE_LINE: &str = r#"
import os, signal, subprocess, sys
signal.alarm(60)
keyboard, terminal = os.openpty()
os.write(keyboard, sys.argv[1].encode() + b"\n")
sys.exit(subprocess.call(sys.argv[2:], stdin=terminal))
"#;

/// Runs its arguments with a pseudo-terminal of 80 columns as their standard output, and prints what it shows.
const NARROW_TERMINAL: &str = r#"
import fcntl, os, signal, struct, subprocess, sys, termios
signal.alarm(60)
screen, terminal = os.openpty()
fcntl.ioctl(terminal, termios.TIOCSWINSZ, struct.pack("4H", 24, 80, 0, 0))
subprocess.check_call(sys.argv[1:], stdout=terminal)
os.write(terminal, b"\0")
shown = b""
while not shown.endswith(b"\0"):
    shown += os.read(screen, 4096)
sys.stdout.buffer.write(shown[:-1])
"#;

fn deletion_needs_the_typed_name(fleet: &TestFleet) -> Result<()> {
    fleet.roadstead(&["cluster", "create", "typed", "--org", "acme"])?;
    for (typed, is_deleted) in [("yes", false), ("", false), ("typed", true)] {
        let output = Command::new("python3")
            .args(["-c", TYPE_LINE, typed])
            .arg(fleet.binary())
            .args(["cluster", "delete", "typed", "--org", "acme", "--data"])
            .arg(fleet.data())
            .output()?;
        let is_gone = fleet.roadstead(&["cluster", "get", "typed", "--org", "acme"]).is_err();
        ensure!((output.status.success(), is_gone) == (is_deleted, is_deleted), "{typed:?}: {output:?}");
    }
    Ok(())
}

fn interrupted_prompt_restores_echo(fleet: &TestFleet) -> Result<()> {
    let output = Command::new("python3")
        .args(["-c", INTERRUPT_PROMPT])
        .arg(fleet.bare_command("login").get_program())
        .args(["login", &format!("https://{}", fleet.manager), "--email", "ann@example.com", "--ca-file"])
        .arg(fleet.data().join("fleet-ca.pem"))
        .output()?;
    ensure!(output.status.success(), "{}: {}", output.status, String::from_utf8_lossy(&output.stderr));
    Ok(())
}

/// Commands that a script may run only with `--yes`.
const DELETIONS: [&str; 23] = [
    "account session delete a",
    "account totp disable 123456",
    "audit sink delete --cluster shop --org acme",
    "cell remove cell-1",
    "cluster join-token delete a --cluster shop --org acme",
    "cluster rotation finish shop --org acme",
    "fleet addon delete a",
    "fleet choose-disk cell cell-1 a",
    "fleet cluster accept-state shop --org acme",
    "fleet cluster choose-replica shop --org acme --cell cell-1",
    "fleet cluster dismiss-copy shop --org acme",
    "fleet cluster rebuild shop --org acme",
    "fleet finalize",
    "fleet operator delete ann@example.com",
    "fleet plan delete a",
    "fleet remove gateway a",
    "fleet sign-up reject a",
    "fleet token delete a",
    "member delete ann@example.com --org acme",
    "org cloud-account delete a --org acme",
    "org webhook delete a --org acme",
    "service-account delete a --org acme",
    "token delete a",
];

fn signing_in(fleet: &TestFleet) -> Result<()> {
    let anonymous = CliUser::new(fleet, "nobody")?;
    anonymous.run("cluster list")?.fails(4, "roadstead login")?;
    anonymous.run("logout")?.ok()?;
    anonymous.login("admin@roadstead.local", "not the password\n")?.fails(4, "try again")?;
    anonymous.login("who@example.com", "not the password\n")?.fails(4, "try again")?;
    ensure!(!anonymous.config().join("login.json").exists(), "a failed login was stored");
    let server = fleet.manager;
    anonymous
        .run(&format!("login https://{server} --email a@b.c --password-stdin --ca-file /nowhere/ca.pem"))?
        .fails(1, "--ca-file")?;

    let operator = operator(fleet)?;
    let stored = operator.config().join("login.json");
    ensure!(
        stored.metadata()?.permissions().mode() & 0o777 == 0o600,
        "the login file is readable by other users"
    );
    let identity = operator.run("whoami -o json")?.json()?;
    ensure!(
        identity["user"]["email"] == "admin@roadstead.local" && identity["operator"] == true,
        "{identity}"
    );

    operator.run("fleet org create acme")?.ok()?;
    operator.run("fleet org create acme")?.fails(5, "acme")?;
    ensure!(operator.run("org list")?.ok()?.contains("acme"));
    let invited =
        operator.run("member create Ann@Example.com --role developer --org acme -o json")?.json()?;
    let invitation = invited["invitation"].as_str().context("no invitation")?;
    let ann = CliUser::new(fleet, "ann")?;
    let file = ann.home.join("invitation");
    std::fs::write(&file, invitation)?;
    let ca = fleet.data().join("fleet-ca.pem");
    let accept = format!(
        "login https://{server} --invitation-file {} --name Ann --password-stdin --ca-file {}",
        file.display(),
        ca.display()
    );
    ann.run_with(&accept, Some("short\n"))?.fails(2, "12")?;
    ann.run_with(&accept, Some("correct horse battery staple\n"))?.ok()?;
    ann.run_with(&accept, Some("correct horse battery staple\n"))?.fails(3, "invitation")?;
    let identity = ann.run("whoami")?.ok()?;
    ensure!(identity.contains("ann@example.com") && identity.contains("developer"), "{identity}");
    // A user with only one organization does not need `--org`.
    ensure!(ann.run("cluster list -o json")?.json()?["items"] == serde_json::json!([]));
    ann.run("member list")?.fails(4, "admin")?;
    ann.run("fleet org create evil")?.fails(4, "requires the operator role")?;
    ann.run("cell list")?.fails(4, "requires the operator role")?;
    for (line, expected) in [
        ("cell replace cell-1", "The cell still works"),
        ("fleet org suspend acme", "This stops the control planes of"),
        ("fleet org delete acme", "This erases organization acme with 1 member"),
    ] {
        operator.run(line)?.fails(2, expected)?;
    }
    ann.run("cluster list --org elsewhere")?.fails(3, "no such organization")?;
    operator.run("token create early --role admin --org acme")?.fails(4, "grant")?;
    let grant = operator.run("fleet grant create --reason test --org acme -o json")?.json()?;
    for line in DELETIONS {
        operator.run(line)?.fails(2, "without a terminal; pass --yes")?;
    }
    operator.run("member update ann@example.com --role viewer --org acme")?.ok()?;
    ann.run("cluster create demo")?.fails(4, "read-only access")?;
    operator.run("member update ann@example.com --role developer --org acme")?.ok()?;
    operator.run("member delete who@example.com --org acme --yes")?.fails(3, "not a member")?;

    // An API token can also sign in, and an ended session gives a clear error.
    let secret = operator.run("token create ci --role viewer --org acme")?.ok()?;
    ensure!(secret.starts_with("rs_") && secret.lines().count() == 1, "{secret}");
    let other = operator.run("token create other --role viewer --org acme -o json")?.json()?;
    let id = other["id"].as_str().context("no id")?;
    ensure!(other["secret"].as_str().is_some_and(|secret| secret.starts_with("rs_")), "{other}");
    let fetched = operator.run(&format!("token get {id} -o json"))?.json()?;
    ensure!(fetched["description"] == "other" && fetched["secret"].is_null(), "{fetched}");
    ensure!(operator.run("token list")?.ok()?.contains(id));
    ensure!(operator.run("token list --org acme")?.ok()?.contains(id));
    operator.run("token list --org nowhere")?.fails(3, "no such organization")?;
    operator.run("token create short --role viewer --org acme --expires-in 1s")?.ok()?;
    std::thread::sleep(Duration::from_millis(1100));
    let listed = operator.run("token list --org acme")?.ok()?;
    ensure!(listed.matches("(expired)").count() == 1, "{listed}");
    operator.run(&format!("token delete {id} --yes"))?.ok()?;
    operator.run(&format!("token get {id}"))?.fails(3, "no such token")?;
    let ci = CliUser::new(fleet, "ci")?;
    std::fs::write(ci.home.join("token"), secret)?;
    // A token does not need `--org` either.
    let list = format!(
        "cluster list -o json --server https://{server} --token-file token --ca-file {}",
        ca.display()
    );
    ensure!(ci.run(&list)?.json()?["items"] == serde_json::json!([]));
    ci.run(&format!("login https://{server} --token-file token --ca-file {}", ca.display()))?.ok()?;
    ensure!(ci.run("whoami")?.ok()?.contains("viewer"));
    operator
        .run(&format!("org grant revoke {} --org acme --yes", grant["id"].as_str().context("no id")?))?
        .ok()?;
    ensure!(ci.run("whoami")?.code == 4, "a token has outlived its grant");
    let ended = CliUser::new(fleet, "ended")?;
    ended.login("ann@example.com", "correct horse battery staple")?.ok()?;
    let stored = std::fs::read(ended.config().join("login.json"))?;
    ended.run("logout")?.ok()?;
    std::fs::write(ended.config().join("login.json"), stored)?;
    ended.run("whoami")?.fails(4, &format!("`roadstead login https://{}` (request ID ", fleet.manager))
}

fn cluster_lifecycle(fleet: &TestFleet) -> Result<()> {
    let ann = CliUser::new(fleet, "ann")?;
    let created = ann.run("cluster create demo --label team=a --label env=test -o json")?.json()?;
    ensure!(created["state"] == "ready" && created["labels"]["team"] == "a", "{created}");
    let id = created["id"].as_str().context("no id")?.to_owned();
    ann.run("cluster create demo")?.fails(5, "demo")?;
    let kubeconfig = ann.run("cluster kubeconfig demo --certificate")?.ok()?;
    let api = ApiClient::new(&Kubeconfig::parse(&kubeconfig)?)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(api.get("/api/v1/namespaces/default"))?;

    // An admin can restore the binding from which kubeconfigs get their permissions.
    let binding = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings/kubeadm:cluster-admins";
    ensure!(runtime.block_on(api.call(reqwest::Method::DELETE, binding, None))?.0 == 200);
    ann.run("access repair --cluster demo")?.fails(4, "admin")?;
    operator(fleet)?.run("fleet grant create --cluster demo --reason repair --org acme")?.ok()?;
    let repaired = operator(fleet)?.run("access repair --cluster demo --org acme")?.ok()?;
    ensure!(repaired.contains("Restored ClusterRoleBinding/kubeadm:cluster-admins."), "{repaired}");
    runtime.block_on(api.get(binding))?;

    // Renaming a cluster does not affect existing kubeconfigs.
    let changed =
        ann.run("cluster update demo --name renamed --label team=b --remove-label env -o json")?.json()?;
    ensure!(
        changed["id"] == id.as_str() && changed["labels"] == serde_json::json!({"team": "b"}),
        "{changed}"
    );
    ann.run("cluster get demo")?.fails(3, "no such cluster")?;
    ensure!(ann.run(&format!("cluster get {id}"))?.ok()?.contains("renamed"));
    let yaml: Value = base_yaml::from_str(&ann.run("cluster get renamed -o yaml")?.ok()?)?;
    ensure!(yaml == ann.run("cluster get renamed -o json")?.json()?, "{yaml}");
    runtime.block_on(api.get("/api/v1/namespaces/default"))?;
    ann.run("cluster update renamed")?.fails(2, "--name")?;
    ann.run("cluster update renamed --label=-x=1")?.fails(2, "label")?;

    let command = ann.run("cluster join-command renamed --expires-in 10m")?.ok()?;
    ensure!(command.starts_with("roadstead node join --server https://"), "{command}");
    let tokens = ann.run("cluster join-token list --cluster renamed -o json")?.json()?;
    let token = tokens["items"][0]["id"].as_str().context("no join token")?.to_owned();
    ensure!(command.contains(&token) && tokens.to_string().len() < 400, "{tokens}");
    ann.run(&format!("cluster join-token delete {token} --cluster renamed --yes"))?.ok()?;
    ann.run(&format!("cluster join-token delete {token} --cluster renamed --yes"))?
        .fails(3, "no such join token")?;
    ann.run("cluster join-token delete ../../x --cluster renamed --yes")?.fails(3, "no such join token")?;
    ensure!(ann.run("cluster versions")?.ok()?.contains("v1.36"));

    ann.run("cluster delete renamed")?.fails(2, "pass --yes")?;
    let output = ann.run("cluster delete renamed --yes")?;
    ensure!(output.err.contains("Deleting cluster renamed"), "no progress: {}", output.err);
    let deleted = output.ok()?;
    for expected in
        ["Deleted cluster renamed.\nUntil 20", &format!("roadstead cluster recover {id} --org acme")]
    {
        ensure!(deleted.contains(expected), "{deleted}");
    }
    ann.run("cluster delete renamed --yes")?.fails(3, "no such cluster")?;
    ann.run("cluster delete renamed --purge --yes")?.fails(4, "admin")?;
    fleet.roadstead(&["cluster", "delete", "renamed", "--org", "acme", "--purge", "--yes"])?;
    let receipt = ann.run(&format!("cluster receipt get {id} -o json"))?.json()?;
    ensure!(receipt["name"] == "renamed" && receipt["resources"][0]["kind"] == "replica", "{receipt}");
    ensure!(receipt["signature"].as_str().is_some_and(|text| text.len() > 80), "{receipt}");
    ensure!(ann.run("cluster receipt list")?.ok()?.contains(&id));
    Ok(())
}

fn link_lifecycle(fleet: &TestFleet) -> Result<()> {
    let ann = CliUser::new(fleet, "ann")?;
    let operator = operator(fleet)?;
    let web = || ann.run("link get web --cluster shop -o json")?.json();
    ann.run("cluster create shop")?.ok()?;

    // The Service does not exist, which is only a warning.
    let created = ann.run("link create web --cluster shop --service web/api:80 --share Bob@example.com")?;
    ensure!(created.err.contains("cannot serve yet"), "{created:?}");
    ensure!(created.err.contains("Invited bob@example.com"), "{created:?}");
    let link = web()?;
    let url = link["url"].as_str().context("no URL")?;
    assert_eq!(created.ok()?, format!("{url}\n"));
    assert_eq!(link["status"]["serving"], false);

    // The guest sees the link and gets a token for it, but nothing of its cluster.
    let bob = CliUser::new(fleet, "bob")?;
    std::fs::write(bob.home.join("invitation"), latest_mailed_code(fleet)?)?;
    accept_invitation(&bob)?;
    ensure!(bob.run("link list")?.ok()?.contains(url));
    let token = bob.run("link token web --cluster shop --expires-in 15m")?.ok()?;
    ensure!(token.starts_with("rsl_") && token.lines().count() == 1, "{token}");
    assert_eq!(bob.run("link get web --cluster shop")?.code, 3);

    operator.run("fleet grant create --reason test --org acme")?.ok()?;
    let forked = operator.run("cluster fork shop --name pr --with-link-guests --org acme")?.ok()?;
    let copy = bob.run("link list -o json")?.json()?;
    let copy = copy["items"].as_array().and_then(|links| links.iter().find(|link| link["cluster"] == "pr"));
    let copy_url = copy.and_then(|link| link["url"].as_str()).context("the guest has no link to the fork")?;
    ensure!(copy_url != url && forked.contains(copy_url), "{forked}");

    // Concurrent changes neither lose a share nor bring one back.
    ann.run("link unshare web bpb@example.com --cluster shop")?.fails(3, "not shared")?;
    let mut running = Vec::new();
    for change in ["share web cat", "unshare web Bob", "share web dan", "share web eve"] {
        running.push(ann.command(&format!("link {change}@example.com --cluster shop"))?.spawn()?);
    }
    for mut child in running {
        ensure!(child.wait()?.success());
    }
    assert_eq!(web()?["shared_with"], json!(["cat@example.com", "dan@example.com", "eve@example.com"]));
    ensure!(!bob.run("link list")?.ok()?.contains(url));

    ann.run("link update web --cluster shop --service web/api:http")?.ok()?;
    ensure!(ann.run("link list --cluster shop")?.ok()?.contains("web/api:http"));

    ensure!(operator.run(&format!("fleet link list --host {url}"))?.ok()?.contains("acme"));
    operator.run(&format!("fleet link disable {url} --reason phishing --yes"))?.ok()?;
    assert_eq!(web()?["status"]["problem"], "disabled");
    operator.run(&format!("fleet link enable {url}"))?.ok()?;
    assert_eq!(web()?["disabled_reason"], Value::Null);

    ann.run("link delete web --cluster shop")?.fails(2, "--yes")?;
    ann.run("link delete web --cluster shop --yes")?.ok()?;
    operator.run(&format!("fleet link enable {url}"))?.fails(3, "there is no link")
}

/// Returns the code in the link of the newest message. The names of the files sort by time.
fn latest_mailed_code(fleet: &TestFleet) -> Result<String> {
    let files = std::fs::read_dir(fleet.data().join("mail"))?.flatten().map(|entry| entry.path());
    let message = std::fs::read_to_string(files.max().context("no message")?)?;
    let (_, code) = message.lines().find_map(|line| line.split_once("/accept#")).context("no link")?;
    Ok(code.to_owned())
}

/// A kubeconfig gets 401 after its member is removed or demoted, or its token is deleted. A member who
/// rejoins needs a new one.
fn kubeconfig_is_revoked_with_its_owner(fleet: &TestFleet) -> Result<()> {
    let operator = operator(fleet)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let namespaces = "/api/v1/namespaces";
    let api = |text: &str| ApiClient::new(&Kubeconfig::parse(text)?);
    let allowed = |text: &str| runtime.block_on(api(text)?.get(namespaces));
    let expect_unauthorized = |text: &str| -> Result<()> {
        let api = api(text)?;
        let read = || runtime.block_on(api.call(reqwest::Method::GET, namespaces, None));
        let wait = Wait::up_to(Duration::from_secs(20)).every_ms(50);
        let (_, body) = wait.blocking_until("the credential is rejected", read, |(code, _)| *code == 401)?;
        ensure!(body["kind"] == "Status" && body["message"] == "Unauthorized", "{body}");
        Ok(())
    };
    let join =
        |inviter: &CliUser<'_>, user: &CliUser<'_>, email: &str, role: &str, password: &str| -> Result<()> {
            inviter.run(&format!("member create {email} --role {role} --org acme"))?.ok()?;
            let file = user.home.join("invitation");
            std::fs::write(&file, latest_mailed_code(fleet)?)?;
            let ca = fleet.data().join("fleet-ca.pem");
            let line = format!(
                "login https://{} --invitation-file {} --name Bob --password-stdin --ca-file {}",
                fleet.manager,
                file.display(),
                ca.display()
            );
            user.run_with(&line, Some(password))?.ok().map(drop)
        };
    let password = "correct horse battery staple\n";
    operator.run("cluster create kept --org acme")?.ok()?;
    operator.run("cluster kubeconfig kept --org acme")?.fails(4, "grant")?;
    operator.run("fleet grant create --cluster kept --reason test --org acme")?.ok()?;
    let operator_kubeconfig = operator.run("cluster kubeconfig kept --org acme --certificate")?.ok()?;
    operator
        .run("access create all --cluster kept --principal role:developer --policy admin --org acme --yes")?
        .ok()?;
    operator.run("fleet grant create --reason members --org acme")?.ok()?;
    // The organization must keep at least one admin.
    let cat = CliUser::new(fleet, "cat")?;
    join(&operator, &cat, "cat@example.com", "admin", password)?;
    operator.run("member create eve@example.com --role admin --org acme")?.fails(4, "ask an admin")?;
    let bob = CliUser::new(fleet, "bob")?;
    join(&cat, &bob, "bob@example.com", "admin", password)?;
    let output = bob.run("cluster kubeconfig kept --expires-in 1h")?;
    ensure!(output.err.contains("valid until 20"), "{}", output.err);
    let first = output.ok()?;
    allowed(&first)?;
    bob.run("cluster kubeconfig kept --expires-in 10s")?.fails(2, "expires_in_seconds")?;

    // Bob has two tokens. One of them is deleted while he is still a member.
    let mut by_token = Vec::new();
    for name in ["stays", "goes"] {
        let created = bob.run(&format!("token create {name} --role developer --org acme -o json"))?.json()?;
        let program = CliUser::new(fleet, name)?;
        std::fs::write(program.home.join("token"), created["secret"].as_str().context("no secret")?)?;
        let ca = fleet.data().join("fleet-ca.pem");
        let login = format!("login https://{} --token-file token --ca-file {}", fleet.manager, ca.display());
        program.run(&login)?.ok()?;
        let kubeconfig = program.run("cluster kubeconfig kept --org acme --certificate")?.ok()?;
        allowed(&kubeconfig)?;
        by_token.push((created["id"].as_str().context("no id")?.to_owned(), kubeconfig));
    }
    bob.run(&format!("token delete {} --yes", by_token[1].0))?.ok()?;
    expect_unauthorized(&by_token[1].1)?;
    allowed(&first)?;
    allowed(&by_token[0].1)?;

    // A demotion revokes the old kubeconfigs. A new one has fewer permissions.
    operator.run("member update bob@example.com --role viewer --org acme")?.ok()?;
    expect_unauthorized(&first)?;
    expect_unauthorized(&by_token[0].1)?;
    let viewing = bob.run("cluster kubeconfig kept --certificate")?.ok()?;
    let pods = "/api/v1/namespaces/default/pods";
    let secrets = "/api/v1/namespaces/default/secrets";
    runtime.block_on(api(&viewing)?.get(pods))?;
    let (code, body) = runtime.block_on(api(&viewing)?.call(reqwest::Method::GET, secrets, None))?;
    ensure!(
        code == 403 && body["message"].as_str().is_some_and(|text| text.contains("bob@example.com")),
        "{body}"
    );

    operator.run("member delete bob@example.com --org acme --yes")?.ok()?;
    expect_unauthorized(&viewing)?;
    join(&cat, &bob, "bob@example.com", "developer", password)?;
    let rejoined = bob.run("cluster kubeconfig kept --certificate")?.ok()?;
    allowed(&rejoined)?;
    expect_unauthorized(&first)?;
    expect_unauthorized(&viewing)?;
    allowed(&operator_kubeconfig)?;

    // Requiring approval ends the operator's access, until an admin approves a new grant.
    cat.run("org security update --require-sign-in second-factor")?.fails(5, "lock you out")?;
    let policy = cat
        .run("org security update --require-sign-in none --require-grant-approval true --forbid-public-links true -o json")?
        .json()?;
    ensure!(policy["require_grant_approval"] == true && policy["forbid_public_links"] == true, "{policy}");
    expect_unauthorized(&operator_kubeconfig)?;
    let grant =
        operator.run("fleet grant create --cluster kept --reason again --org acme -o json")?.json()?;
    operator.run("cluster kubeconfig kept --org acme --certificate")?.fails(4, "approved")?;
    cat.run(&format!("org grant approve {}", grant["id"].as_str().context("no id")?))?.ok()?;
    allowed(&operator.run("cluster kubeconfig kept --org acme --certificate")?.ok()?)?;
    operator.run("cluster delete kept --org acme --yes")?.ok().map(drop)
}

fn default_cluster(fleet: &TestFleet) -> Result<()> {
    let ann = CliUser::new(fleet, "ann")?;
    let kubeconfig = ann.home.join("kubeconfig");
    ann.run("nodepool list")?.fails(2, "roadstead cluster connect")?;

    // kubectl still reads the contexts that the user had before.
    let existing = r#"{apiVersion: v1, kind: Config, contexts: [{name: "2026_01", context: {user: "on"}}]}"#;
    std::fs::write(&kubeconfig, existing)?;
    let created = ann.run("cluster create shop --connect --ttl 2h")?.ok()?;
    ensure!(created.contains("Its time to live deletes it at 20"), "{created}");
    let kubectl = Kubectl::new(&kubeconfig);
    ensure!(kubectl.ok("config get-contexts -o name")?.split_whitespace().eq(["2026_01", "acme_shop"]));

    // Only a change says that it uses the default, and a rename does not affect the default.
    let changed = ann.run("cluster update --name store")?;
    ensure!(changed.err.contains("Using the default cluster shop of acme."), "{changed:?}");
    let shown = ann.run("cluster get")?;
    ensure!(
        shown.err.is_empty() && shown.out.contains("store") && shown.out.contains("Expires:"),
        "{shown:?}"
    );
    ann.run("cluster delete --yes")?.fails(2, "<CLUSTER>")?;
    ann.run("cluster get --org other")?.fails(2, "belongs to acme")?;

    // A script must agree to a time to live, and must name the cluster.
    let admin = |line: &str| fleet.cli(line);
    let refusal =
        |line: &str| Ok::<_, anyhow::Error>(admin(line).err().context(line.to_owned())?.to_string());
    admin("fleet grant create --cluster store --org acme --reason test")?;
    admin("context update --cluster store --org acme")?;
    let refused = refusal("cluster settings update --set time_to_live_seconds=3600 --yes")?;
    ensure!(refused.contains("does not use the default cluster"), "{refused}");
    ann.run("cluster settings update --ttl 1h")?.fails(2, "required")?;
    let refused = refusal("cluster settings update store --org acme --ttl 1h")?;
    ensure!(refused.contains("will be deleted on") && refused.contains("pass --yes"), "{refused}");
    let impact: Value = serde_json::from_str(&admin(
        "cluster settings update --cluster store --org acme --ttl 1h --dry-run -o json",
    )?)?;
    ensure!(impact["needs_confirmation"] == true, "{impact}");
    ensure!(ann.run("cluster settings get -o json")?.json()?["time_to_live_seconds"] == 7200);

    // A member with one namespace gets it in the context, and the suggested command works.
    let warned = refusal("access create bob --principal bob@example.com --policy view -c store --org acme")?;
    ensure!(warned.contains("bob@example.com is not a member"), "{warned}");
    admin("access update creator --cluster store --org acme --policy edit --namespace kube-public --yes")?;
    let connected = ann.run("cluster connect")?.ok()?;
    ensure!(connected.contains("Try `kubectl get pods`."), "{connected}");
    kubectl.wait_for_output("auth can-i list pods", "yes", Duration::from_secs(60))?;
    kubectl.ok("get pods")?;

    // The default outlasts a session, but a new cluster with its name does not take its place.
    ann.login("ann@example.com", "correct horse battery staple")?.ok()?;
    ensure!(ann.run("context get -o json")?.json()?["cluster"]["name"] == "store");
    admin("cluster delete store --org acme --yes")?;
    ann.run("cluster create store")?.ok()?;
    ann.run("cluster get")?.fails(3, "the default cluster store was deleted")?;
    ann.run("context update --no-cluster")?.ok()?;
    ann.run("cluster get")?.fails(2, "no cluster is given")
}

/// A terminal gets a table that fits, and a pipe gets all of it.
fn tables_fit_only_a_terminal(ann: &CliUser<'_>) -> Result<()> {
    let id = ann.run("cluster create a-cluster-with-a-long-name -o json")?.json()?["id"].take();
    let id = id.as_str().context("no id")?;
    ensure!(ann.run("cluster list")?.ok()?.contains(id));

    for (format, is_complete) in [("table", false), ("wide", true)] {
        let output = Command::new("python3")
            .args(["-c", NARROW_TERMINAL])
            .arg(ann.fleet.binary())
            .args(["cluster", "list", "-o", format])
            .env("ROADSTEAD_CONFIG", ann.config())
            .output()?;
        let table = String::from_utf8(output.stdout)?;
        let fits = table.lines().all(|line| line.chars().count() <= 80);
        ensure!(table.contains("a-cluster-with-a-long-name"), "{table}");
        ensure!((table.contains(id), fits) == (is_complete, !is_complete), "{table}");
    }
    Ok(())
}

/// Every response says which clients the fleet supports.
fn warning_about_the_version(fleet: &TestFleet) -> Result<()> {
    let ann = CliUser::new(fleet, "ann")?;
    let versions = ann.run("version -o json")?;
    ensure!(versions.err.is_empty(), "{}", versions.err);
    let versions = versions.json()?;
    ensure!(versions["fleet"]["version"] == versions["client"]["version"], "{versions}");

    let output = ann.command("cluster list")?.env("ROADSTEAD_TEST_VERSION", "0.0.0,2,2").output()?;
    let warning = String::from_utf8(output.stderr)?;
    ensure!(output.status.success() && warning.matches("too old for the fleet").count() == 1, "{warning}");
    Ok(())
}

fn pools_and_operations(fleet: &TestFleet) -> Result<()> {
    let ann = CliUser::new(fleet, "ann")?;
    ann.run("cluster create pools")?.ok()?;
    // An empty pool needs no machines, so it becomes ready with any cloud provider.
    let created = ann.run("nodepool create empty --cluster pools --size 0 --label tier=none -o json")?;
    let created = created.json()?;
    ensure!(created["state"] == "ready" && created["labels"]["tier"] == "none", "{created}");
    ann.run("nodepool create empty --cluster pools --size 0")?.fails(5, "empty")?;
    wait_for_machine_types(fleet)?;
    ann.run("nodepool create huge --cluster pools --size 1 --machine-type nosuch")?.fails(2, "nosuch")?;
    ann.run("nodepool get nosuch --cluster pools")?.fails(3, "no such node pool")?;
    ann.run("nodepool update empty --cluster pools --zone moon --yes")?.fails(2, "local-1, local-2")?;
    ann.run("nodepool reboot-machine empty nosuch --cluster pools --yes")?
        .fails(3, "has no machine nosuch")?;
    ann.run("nodepool boot-log empty nosuch --cluster pools")?.fails(3, "has no machine nosuch")?;
    ann.run("nodepool boot-log empty --cluster pools")?.fails(3, "no boot log of a failed machine")?;

    // A canceled change is rolled back, and the operation names the user who canceled it.
    let growing =
        ann.run("nodepool resize empty --cluster pools --size 3 --wait=false -o json --yes")?.json()?;
    let operation = growing["operation"].as_str().context("no operation")?.to_owned();
    ensure!(ann.run("operation list --state running")?.ok()?.contains(&operation));
    let ended = ann.run(&format!("operation cancel {operation} -o json --yes"))?.json()?;
    ensure!(ended["state"] == "cancelled", "{ended}");
    ensure!(ended["message"] == "cancelled by ann@example.com", "{ended}");
    ann.run(&format!("operation cancel {operation} --yes"))?.fails(5, "ended")?;
    let rolled_back = ann.run("nodepool get empty --cluster pools -o json")?.json()?;
    ensure!(rolled_back["size"] == 0, "{rolled_back}");
    if let Some(id) = rolled_back["operation"].as_str() {
        ann.run(&format!("operation wait {id} --timeout 120s"))?.ok()?;
    }

    let renamed =
        ann.run("nodepool update empty --cluster pools --name other --label a=b -o json --yes")?.json()?;
    ensure!(renamed["name"] == "other" && renamed["id"] == rolled_back["id"], "{renamed}");
    ann.run("nodepool delete other --cluster pools --timeout 120s --yes")?.ok()?;
    ann.run("nodepool delete other --cluster pools --yes")?.fails(3, "no such node pool")?;
    ensure!(ann.run("nodepool list --cluster pools -o json")?.json()?["items"] == serde_json::json!([]));

    // Without waiting, the deletion completes in the background.
    ann.run("cluster delete pools --yes --wait=false")?.ok()?;
    let running = || ann.run("operation list --state running")?.ok();
    let wait = Wait::up_to(Duration::from_secs(60));
    wait.blocking_until("the cluster is deleted", running, |list| !list.contains("cluster.delete"))?;
    Ok(())
}

/// The manager learns the provider's machine types from a cell's report, shortly after the fleet has started.
fn wait_for_machine_types(fleet: &TestFleet) -> Result<()> {
    let wait = Wait::up_to(Duration::from_secs(60));
    let read = || fleet.roadstead(&["nodepool", "machine-types"]);
    wait.blocking_until("a machine type is offered", read, |types| types.contains("small")).map(drop)
}

fn user_errors_are_reported(fleet: &TestFleet) -> Result<()> {
    let ann = CliUser::new(fleet, "ann")?;
    for (line, code, expected) in [
        ("cluster create ../x", 2, "not a name"),
        ("cluster create x --org ../y", 2, "not a name"),
        ("cluster get x%2Fy", 2, "not a name"),
        ("cluster create 0190163d-8694-739b-aea5-966c26f8ad91", 2, "not a name"),
        ("cluster create a190163d-8694-739b-aea5-966c26f8ad91", 2, "looks like an ID"),
        ("cluster create three --replicas 2", 2, "1, 3 or 5"),
        // One line names both invalid fields.
        (
            "cluster create a190163d-8694-739b-aea5-966c26f8ad91 --kubernetes-version v1.2.3",
            2,
            "choose another name; /kubernetes_version: ",
        ),
        ("cluster create three --replicas 3", 5, "3 cells"),
        ("cluster create old --kubernetes-version v1.2.3", 2, "v1.36"),
        ("nodepool create w --cluster x --size -1", 2, "0 to 1000"),
        ("nodepool create w --cluster x --size=-1", 2, "0 to 1000"),
        ("nodepool create w --cluster nosuch --size 1", 3, "no such cluster"),
        ("operation get 0190163d-8694-739b-aea5-966c26f8ad91", 3, "no such operation"),
        ("cluster list --server https://127.0.0.1:1", 4, "roadstead login"),
        ("completion bash", 0, ""),
    ] {
        let result = ann.run(line)?;
        if code == 0 {
            result.ok().context(line)?;
        } else {
            result.fails(code, expected).context(line)?;
        }
    }

    let operator = operator(fleet)?;
    operator.run("fleet org create plain")?.ok()?;
    operator.run("cluster create lonely --nodes 1 --org plain")?.fails(1, "no cluster was created")?;
    operator.run("cluster settings get lonely --org plain")?.fails(3, "no such cluster")?;

    output_errors_are_handled(&ann)?;
    invalid_ca_files(fleet)?;
    tables_fit_only_a_terminal(&ann)?;

    // An unreachable fleet.
    let offline_user = CliUser::new(fleet, "away")?;
    std::fs::create_dir_all(offline_user.config())?;
    let mut stored: Value = serde_json::from_slice(&std::fs::read(ann.config().join("login.json"))?)?;
    stored["server"] = "https://127.0.0.1:1".into();
    std::fs::write(offline_user.config().join("login.json"), stored.to_string())?;
    offline_user.run("cluster list")?.fails(6, "is not responding; check that it runs")?;

    std::fs::write(offline_user.config().join("login.json"), "{")?;
    offline_user.run("cluster list")?.fails(1, "sign in again")
}

/// Tests writing to a closed pipe and to a full disk.
fn output_errors_are_handled(ann: &CliUser<'_>) -> Result<()> {
    for line in ["completion bash", "cluster list", "cluster versions -o json", "whoami -o yaml"] {
        let (reader, writer) = std::io::pipe()?;
        drop(reader);
        let result = ann.run_into(line, writer.into())?;
        ensure!(result.code == 141 && result.err.is_empty(), "{line} into a closed pipe: {result:?}");
        let full = std::fs::File::options().write(true).open("/dev/full")?;
        ann.run_into(line, full.into())?.fails(1, "No space left").context(line)?;
    }
    Ok(())
}

fn invalid_ca_files(fleet: &TestFleet) -> Result<()> {
    let user = CliUser::new(fleet, "mistaken")?;
    std::fs::write(user.home.join("rubbish"), "rubbish")?;
    let data = fleet.data();
    // A valid certificate, but not the manager's CA.
    std::fs::write(user.home.join("other.pem"), fleet.cell_files(1).member_field("certificate_pem")?)?;
    let server = format!("https://{}", fleet.manager);
    let token = data.join("admin.token");
    for verb in [
        format!("cluster versions --server {server} --token-file {}", token.display()),
        format!("login {server} --token-file {}", token.display()),
    ] {
        user.run(&format!("{verb} --ca-file rubbish"))?.fails(1, "rubbish: no certificate found")?;
        user.run(&format!("{verb} --ca-file other.pem"))?.fails(1, "is not signed by the CA in")?;
        // Without a CA file, the system's roots decide.
        user.run(&verb)?.fails(1, "is not signed by a CA that this system trusts")?;
        let output = user.command(&verb)?.env("SSL_CERT_FILE", data.join("fleet-ca.pem")).output()?;
        ensure!(output.status.success(), "{output:?}");
    }
    Ok(())
}
