//! Tests `roadstead-envtest`: its programs as controller-runtime starts them, and `run` with kubectl and Python.

use std::fs;
use std::net::SocketAddr;
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use base_net::pki::{Ca, CertificateProfile, YEAR};
use dev_testkit::{
    ApiClient, Kubeconfig, Kubectl, WebhookServer, binary_under_test, command_with_death_signal, free_port,
    output_of, spawn_child, tool,
};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use reqwest::Method;
use serde_json::{Value, json};
use tempfile::TempDir;

const DEFAULT: &str = "/api/v1/namespaces/default";
const ISSUER: &str = "https://127.0.0.1/";
const START_TIMEOUT: Duration = Duration::from_secs(60);

fn envtest() -> Result<Command> {
    Ok(command_with_death_signal(binary_under_test()?.with_file_name("roadstead-envtest"), Signal::SIGKILL))
}

fn stdout_of(command: Command) -> Result<String> {
    let output = output_of(command)?;
    let stdout = String::from_utf8(output.stdout)?;
    ensure!(output.status.success(), "{stdout}{}", String::from_utf8_lossy(&output.stderr));
    Ok(stdout)
}

/// The programs of `roadstead-envtest path`, and the certificates that envtest creates for them.
struct EnvtestAssets {
    dir: TempDir,
    admin: Kubeconfig,
}

impl EnvtestAssets {
    fn create(version: &str) -> Result<EnvtestAssets> {
        let dir = tempfile::tempdir()?;
        let mut path = envtest()?;
        path.args(["path", "--kubernetes-version", version, "--dir"]).arg(dir.path());
        ensure!(stdout_of(path)? == format!("{}\n", dir.path().display()));

        let address = free_port()?;
        let ca = Ca::generate("envtest")?;
        let identity = ca.issue(&CertificateProfile {
            common_name: "admin".to_owned(),
            organizations: vec!["system:masters".to_owned()],
            ip_addresses: vec![address.ip()],
            server: true,
            client: true,
            lifetime: YEAR,
            ..CertificateProfile::default()
        })?;

        fs::write(dir.path().join("ca.crt"), ca.cert_pem())?;
        fs::write(dir.path().join("ca.key"), ca.key_pem())?;
        fs::write(dir.path().join("apiserver.crt"), &identity.cert_pem)?;
        fs::write(dir.path().join("apiserver.key"), &identity.key_pem)?;

        let admin = Kubeconfig {
            address,
            server_name: address.ip().to_string(),
            ca_pem: ca.cert_pem().to_owned(),
            cert_pem: identity.cert_pem,
            key_pem: identity.key_pem,
        };
        Ok(EnvtestAssets { dir, admin })
    }

    fn command(&self, program: &str, flags: &str) -> Command {
        let mut command = command_with_death_signal(self.dir.path().join(program), Signal::SIGKILL);
        command.args(flags.split_whitespace()).current_dir(self.dir.path());
        command
    }

    fn api_server(&self, extra_flags: &str) -> Command {
        let flags = format!(
            "--allow-privileged=true --authorization-mode=RBAC --bind-address={} --secure-port={} --cert-dir=. \
             --client-ca-file=ca.crt --disable-admission-plugins=ServiceAccount --etcd-servers=http://127.0.0.1:1 \
             --service-account-issuer={ISSUER} --service-account-key-file=ca.crt \
             --service-account-signing-key-file=ca.key --service-cluster-ip-range=10.0.0.0/24 {extra_flags}",
            self.admin.address.ip(),
            self.admin.address.port(),
        );
        self.command("kube-apiserver", &flags)
    }

    async fn start_api_server(&self, extra_flags: &str) -> Result<(Child, ApiClient)> {
        let server = start(self.api_server(extra_flags), self.admin.address).await?;
        Ok((server, ApiClient::new(&self.admin)?))
    }
}

async fn start(command: Command, address: SocketAddr) -> Result<Child> {
    let started = Instant::now();
    let mut child = spawn_child(command)?;
    while tokio::net::TcpStream::connect(address).await.is_err() {
        ensure!(
            child.try_wait()?.is_none() && started.elapsed() < START_TIMEOUT,
            "the program does not listen"
        );
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    Ok(child)
}

fn stop(mut child: Child) -> Result<()> {
    kill(Pid::from_raw(child.id().cast_signed()), Signal::SIGTERM)?;
    ensure!(child.wait()?.success());
    Ok(())
}

fn pod() -> Value {
    json!({"metadata": {"name": "a"}, "spec": {"containers": [{"name": "c", "image": "web:1"}]}})
}

#[tokio::test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
async fn the_programs_follow_the_protocol_of_envtest() -> Result<()> {
    let assets = EnvtestAssets::create("1.35")?;
    stdout_of(assets.command("etcd", "--help"))?;
    ensure!(!stdout_of(assets.command("kube-apiserver", "--help"))?.contains("--insecure-port"));

    let (server, api) = assets.start_api_server("").await?;
    let anonymous = ApiClient::anonymous(&assets.admin)?;
    ensure!(anonymous.request(Method::GET, "/healthz").send().await?.status() == 200);
    ensure!(anonymous.call(Method::GET, DEFAULT, None).await?.0 == 403);
    ensure!(api.get("/version").await?["minor"] == "35");
    ensure!(api.get(&format!("{DEFAULT}/services/kubernetes")).await?["spec"]["clusterIP"] == "10.0.0.1");
    ensure!(api.create(&format!("{DEFAULT}/pods"), &pod()).await?["spec"]["serviceAccountName"].is_null());

    api.create(&format!("{DEFAULT}/serviceaccounts"), &json!({"metadata": {"name": "default"}})).await?;
    let issued =
        api.create(&format!("{DEFAULT}/serviceaccounts/default/token"), &json!({"spec": {}})).await?;
    let review = json!({"spec": {"token": issued["status"]["token"]}});
    let review = api.create("/apis/authentication.k8s.io/v1/tokenreviews", &review).await?;
    ensure!(review["status"]["audiences"] == json!([ISSUER]), "{review}");
    stop(server)?;

    let address = free_port()?;
    let flags = format!("--listen-client-urls=http://{address} --data-dir=. --unsafe-no-fsync=true");
    let etcd = start(assets.command("etcd", &flags), address).await?;
    ensure!(
        ApiClient::with_token(&format!("http://{address}"), "")?.get("/health").await?["health"] == "true"
    );
    stop(etcd)
}

#[tokio::test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
async fn flags_select_plugins_authorization_and_auditing() -> Result<()> {
    let assets = EnvtestAssets::create("1.36")?;
    let policy = json!({"apiVersion": "audit.k8s.io/v1", "kind": "Policy", "rules": [{"level": "Metadata"}]});
    fs::write(assets.dir.path().join("policy.yaml"), policy.to_string())?;
    let flags = "--enable-admission-plugins=AlwaysPullImages --disable-admission-plugins=DefaultTolerationSeconds \
        --authorization-mode=AlwaysAllow --feature-gates=DRADeviceTaints=true --runtime-config=apps/v1=true --v=2 \
        --audit-policy-file=policy.yaml --audit-log-path=logs/audit.log --audit-log-maxsize=0";
    let (server, api) = assets.start_api_server(flags).await?;

    let request = api.request(Method::POST, &format!("{DEFAULT}/pods")).header("impersonate-user", "ann");
    let created: Value = request.json(&pod()).send().await?.json().await?;
    ensure!(created["spec"]["containers"][0]["imagePullPolicy"] == "Always", "{created}");
    ensure!(created["spec"]["tolerations"].is_null(), "{created}");

    stop(server)?;
    ensure!(
        fs::read_to_string(assets.dir.path().join("logs/audit.log"))?.contains(&format!("{DEFAULT}/pods"))
    );
    Ok(())
}

#[tokio::test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
async fn a_webhook_can_listen_on_localhost() -> Result<()> {
    let webhook = WebhookServer::start("127.0.0.1:0".parse()?, &["localhost"], |_, review| {
        let response =
            json!({"uid": review["request"]["uid"], "allowed": false, "status": {"message": "not today"}});
        json!({"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "response": response})
    })?;
    let assets = EnvtestAssets::create("1.36")?;
    let (server, api) = assets.start_api_server("").await?;

    let hook = json!({
        "name": "deny.example.com",
        "admissionReviewVersions": ["v1"],
        "sideEffects": "None",
        "clientConfig": {"url": format!("https://localhost:{}", webhook.address.port()), "caBundle": webhook.ca_base64},
        "rules": [{"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["pods"]}],
    });
    let configuration = json!({"metadata": {"name": "deny"}, "webhooks": [hook]});
    api.create("/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations", &configuration)
        .await?;

    let (_, status) = api.call(Method::POST, &format!("{DEFAULT}/pods"), Some(&pod())).await?;
    ensure!(status.to_string().contains("not today"), "{status}");
    stop(server)
}

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn an_unsupported_flag_is_named_in_an_error() -> Result<()> {
    let assets = EnvtestAssets::create("1.35")?;
    for flag in [
        "--allow-privileged=false",
        "--api-audiences=a,b",
        "--audit-log-format=legacy",
        "--audit-policy-file=missing",
        "--authorization-mode=Webhook",
        "--client-ca-file=ca.key",
        "--disable-admission-plugins=CertificateSigning",
        "--emulated-version=1.20",
        "--enable-admission-plugins=AlwaysDeny",
        "--feature-gates=AllAlpha=true",
        "--feature-gates=APIServerIdentity=true",
        "--feature-gates=DRADeviceTaints=true",
        "--oidc-issuer-url=https://example.com",
        "--runtime-config=api/all=true",
        "--runtime-config=apps/v1=false",
        "--runtime-config=resource.k8s.io/v1beta2",
        "--service-account-key-file=apiserver.crt",
    ] {
        let output = output_of(assets.api_server(flag))?;
        let error = String::from_utf8(output.stderr)?;
        let (name, _) = flag.split_once('=').context("no value")?;
        ensure!(output.status.code() == Some(1) && error.contains(name), "{flag}: {error}");
    }
    Ok(())
}

/// Runs a shell script beside a server with the given controllers, and returns the last line of its output.
fn run_script(controllers: &str, script: &str) -> Result<String> {
    let cache = tempfile::tempdir()?;
    let mut command = envtest()?;
    command.args(["run", "sh", "-ec", &format!("kubectl() {{ command \"$KUBECTL\" \"$@\"; }}\n{script}")]);
    command.env("ROADSTEAD_ENVTEST_CONTROLLERS", controllers);
    command.env("KUBECTL", Kubectl::program()).env("KUBECACHEDIR", cache.path());
    Ok(stdout_of(command)?.lines().last().unwrap_or_default().trim().to_owned())
}

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn run_passes_every_argument_to_the_command() -> Result<()> {
    for arguments in ["--kubernetes-version 1.35 x", "-h", "-- x"] {
        let mut command = envtest()?;
        command.args(["run", "echo"]).args(arguments.split(' '));
        assert_eq!(stdout_of(command)?.trim(), arguments);
    }
    Ok(())
}

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn a_variable_selects_the_controllers() -> Result<()> {
    const SET_UP: &str = "kubectl create deployment web --image=web
        kubectl create namespace old
        kubectl delete namespace old --wait=false";
    const DELETED: &str = "kubectl wait --for=delete namespace/old --timeout=60s";
    const LIST: &str = "kubectl get namespace old --ignore-not-found -o 'jsonpath={.status.phase} '
        kubectl get pods -o 'jsonpath={.items[*].status.phase}'; echo";

    for (controllers, wait, expected) in [
        ("", "kubectl wait --for=create endpoints/kubernetes --timeout=60s".to_owned(), "Terminating"),
        ("gc", DELETED.to_owned(), ""),
        (
            "all",
            format!("{DELETED}; kubectl wait --for='jsonpath={{.status.replicas}}=1' deployment/web"),
            "Pending",
        ),
        ("nodes", format!("{DELETED}; kubectl rollout status deployment/web --timeout=60s"), "Running"),
    ] {
        let actual = run_script(controllers, &format!("{SET_UP}\n{wait}\n{LIST}"))?;
        ensure!(actual == expected, "{controllers}: {actual}");
    }
    ensure!(run_script("some", "true").is_err() && run_script("", "false").is_err());
    Ok(())
}

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn the_command_can_clean_up_after_a_signal() -> Result<()> {
    let script =
        "trap 'kubectl get --raw /healthz; exit' TERM; kill $PPID; for _ in $(seq 600); do sleep 0.1; done";
    ensure!(run_script("", script)? == "ok");
    Ok(())
}

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn a_test_decides_when_a_simulated_pod_ends() -> Result<()> {
    let script = r#"kubectl create job once --image=web
        kubectl wait --for='jsonpath={.status.ready}=1' job/once --timeout=60s
        kubectl patch $(kubectl get pods -o name) --subresource=status -p '{"status": {"phase": "Succeeded"}}'
        kubectl wait --for=condition=Complete job/once --timeout=60s
        kubectl run web --image=web
        kubectl wait --for=condition=Ready pod/web --timeout=60s
        kubectl delete pod web --timeout=60s"#;
    run_script("nodes", script).map(drop)
}

#[test]
#[ignore = "needs the Python client; run `cargo xtask test --system`"]
fn the_python_example_of_the_guide_passes() -> Result<()> {
    let (_, rest) =
        include_str!("../../docs/guides/envtest.md").split_once("```python").context("no example")?;
    let (example, _) = rest.split_once("```").context("the example does not end")?;

    let mut command = envtest()?;
    command
        .arg("run")
        .arg(tool("kubernetes", "python")?)
        .args(["-c", &format!("{example}\ntest_namespace()")]);
    stdout_of(command).map(drop)
}
