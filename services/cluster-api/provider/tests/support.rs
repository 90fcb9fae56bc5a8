//! Helpers for the tests that run the controller's binary: a client for objects, the manifests, and processes.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use api_machinery::json::{items, text};
use base_poll::Wait;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use client_rest::ManagerClient;
use dev_testkit::{ApiClient, Kubeconfig, TestFleet};
use nix::sys::signal::Signal;
use reqwest::Method;
use serde_json::{Value, json};

/// The organization that owns the clusters of the tests.
pub const ORGANIZATION: &str = "acme";

/// Long enough for a machine to join on a busy host.
const WAIT_TIMEOUT: Duration = Duration::from_secs(300);

/// Repeats `check` until it succeeds, and returns its last error after [`WAIT_TIMEOUT`].
pub async fn eventually<T>(check: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    Wait::up_to(WAIT_TIMEOUT).until_ok("the check passes", check).await
}

pub fn parse_documents(text: &str) -> Result<Vec<Value>> {
    let options = serde_saphyr::options! { strict_booleans: true };
    let documents: Vec<Value> = serde_saphyr::from_str_multiple_with_options(text, options)?;
    Ok(documents.into_iter().filter(Value::is_object).collect())
}

/// Returns the objects of a shipped manifest. Like clusterctl, it substitutes variables and fails if one is missing.
pub fn render(file: &str, variables: &[(&str, &str)]) -> Result<Vec<Value>> {
    let text = fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../manifests").join(file))?;
    let mut parts = text.split("${");
    let mut rendered = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (expression, rest) = part.split_once('}').context("a variable has no end")?;
        let (name, default) =
            expression.split_once(":=").map_or((expression, None), |(name, value)| (name, Some(value)));
        let value = variables.iter().find(|(key, _)| *key == name).map(|(_, value)| *value);
        rendered += value.or(default).with_context(|| format!("{file} needs {name}"))?;
        rendered += rest;
    }
    parse_documents(&rendered)
}

/// Returns a CRD without a schema, for the kinds of other providers.
pub fn schemaless_crd(group: &str, kind: &str) -> Value {
    let plural = plural(kind);
    json!({
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": format!("{plural}.{group}"), "labels": {"cluster.x-k8s.io/v1beta2": "v1beta2"}},
        "spec": {
            "group": group,
            "scope": "Namespaced",
            "names": {"kind": kind, "plural": plural},
            "versions": [{
                "name": "v1beta2", "served": true, "storage": true,
                "schema": {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}},
            }],
        },
    })
}

fn plural(kind: &str) -> String {
    kind.to_lowercase() + if kind.ends_with('s') { "es" } else { "s" }
}

/// Returns an object's condition, or null.
pub fn condition<'a>(object: &'a Value, kind: &str) -> &'a Value {
    items(&object["status"]["conditions"])
        .iter()
        .find(|condition| condition["type"] == kind)
        .unwrap_or(&Value::Null)
}

/// A client for the objects of one namespace, and for those without a namespace.
#[derive(Clone)]
pub struct Objects {
    pub api: ApiClient,
    pub namespace: String,
}

impl Objects {
    pub fn new(kubeconfig: &Kubeconfig) -> Result<Objects> {
        Ok(Objects { api: ApiClient::new(kubeconfig)?, namespace: "default".to_owned() })
    }

    pub fn in_namespace(&self, namespace: &str) -> Objects {
        Objects { api: self.api.clone(), namespace: namespace.to_owned() }
    }

    fn path(&self, kind: &str, name: &str) -> String {
        let (prefix, is_namespaced) = match kind {
            "Namespace" | "Node" => ("api/v1", false),
            "ConfigMap" | "Event" | "Pod" | "Secret" | "ServiceAccount" => ("api/v1", true),
            "Deployment" => ("apis/apps/v1", true),
            "CustomResourceDefinition" => ("apis/apiextensions.k8s.io/v1", false),
            "ClusterRole" | "ClusterRoleBinding" => ("apis/rbac.authorization.k8s.io/v1", false),
            _ if kind.ends_with("WebhookConfiguration") => ("apis/admissionregistration.k8s.io/v1", false),
            _ if kind.starts_with("Roadstead") => ("apis/controlplane.cluster.x-k8s.io/v1alpha1", true),
            _ if kind.starts_with("Kubeadm") => ("apis/bootstrap.cluster.x-k8s.io/v1beta2", true),
            _ if kind.starts_with("Test") => ("apis/infrastructure.cluster.x-k8s.io/v1beta2", true),
            _ => ("apis/cluster.x-k8s.io/v1beta2", true),
        };
        let scope = if is_namespaced { format!("/namespaces/{}", self.namespace) } else { String::new() };
        format!("/{prefix}{scope}/{}/{name}", plural(kind)).trim_end_matches('/').to_owned()
    }

    pub async fn get(&self, kind: &str, name: &str) -> Result<Value> {
        self.api.get(&self.path(kind, name)).await
    }

    pub async fn list(&self, kind: &str) -> Result<Vec<Value>> {
        Ok(items(&self.get(kind, "").await?["items"]).to_vec())
    }

    /// Creates an object, and refuses unknown fields. For a CRD, it waits until the kind is served.
    pub async fn create(&self, object: &Value) -> Result<Value> {
        let kind = text(&object["kind"]);
        let scope = self.in_namespace(object["metadata"]["namespace"].as_str().unwrap_or(&self.namespace));
        let created =
            self.api.create(&format!("{}?fieldValidation=Strict", scope.path(kind, "")), object).await?;
        if kind == "CustomResourceDefinition" {
            self.wait_for_condition(kind, text(&object["metadata"]["name"]), "Established").await?;
        }
        Ok(created)
    }

    pub async fn create_all(&self, objects: &[Value]) -> Result<()> {
        for object in objects {
            self.create(object).await?;
        }
        Ok(())
    }

    /// Sends a JSON merge patch.
    pub async fn patch(&self, kind: &str, name: &str, patch: Value) -> Result<()> {
        let request = self.api.request(Method::PATCH, &self.path(kind, name));
        let request = request.header("content-type", "application/merge-patch+json").body(patch.to_string());
        let response = request.send().await?;
        ensure!(response.status().is_success(), "failed to patch {kind} {name}: {}", response.text().await?);
        Ok(())
    }

    pub async fn delete(&self, kind: &str, name: &str) -> Result<()> {
        let (code, body) = self.api.call(Method::DELETE, &self.path(kind, name), None).await?;
        ensure!(code < 300, "failed to delete {kind} {name}: {body}");
        Ok(())
    }

    pub async fn ensure_absent(&self, kind: &str, name: &str) -> Result<()> {
        match self.api.call(Method::GET, &self.path(kind, name), None).await? {
            (404, _) => Ok(()),
            (_, object) => bail!("{kind} {name} exists: {} {}", object["metadata"], object["status"]),
        }
    }

    /// Waits until a condition is true, and returns the object.
    pub async fn wait_for_condition(&self, kind: &str, name: &str, condition_type: &str) -> Result<Value> {
        eventually(async || {
            let object = self.get(kind, name).await?;
            let is_true = condition(&object, condition_type)["status"] == "True";
            ensure!(is_true, "{kind} {name} is not {condition_type}: {}", object["status"]);
            Ok(object)
        })
        .await
    }

    pub async fn secret_text(&self, name: &str, key: &str) -> Result<String> {
        let secret = self.get("Secret", name).await?;
        let encoded = secret["data"][key].as_str().with_context(|| format!("{name} has no {key}"))?;
        Ok(String::from_utf8(STANDARD.decode(encoded)?)?)
    }

    /// Returns the kubeconfig that the controller has written for a cluster.
    pub async fn kubeconfig_of(&self, cluster: &str) -> Result<Kubeconfig> {
        Kubeconfig::parse(&self.secret_text(&format!("{cluster}-kubeconfig"), "value").await?)
    }

    /// Creates or changes the Secret that the cluster templates name.
    pub async fn set_credentials(&self, token: &str) -> Result<()> {
        let secret = json!({
            "apiVersion": "v1", "kind": "Secret", "metadata": {"name": "roadstead-credentials"},
            "stringData": {"organization": ORGANIZATION, "token": token},
        });
        match self.ensure_absent("Secret", "roadstead-credentials").await {
            Ok(()) => self.create(&secret).await.map(drop),
            Err(_) => self.patch("Secret", "roadstead-credentials", secret).await,
        }
    }
}

/// Creates a service account with the developer role, as the guide does, and returns its token.
pub async fn developer_token(operator: &ManagerClient) -> Result<String> {
    let accounts = format!("/api/v1/organizations/{ORGANIZATION}/service-accounts");
    operator.post::<Value>(&accounts, Some(&json!({"name": "cluster-api", "role": "developer"}))).await?;
    let created: Value = operator.post(&format!("{accounts}/cluster-api/tokens"), Some(&json!({}))).await?;
    created["secret"].as_str().map(str::to_owned).context("the response has no secret")
}

/// A server with a log file. Dropping it kills it.
pub struct Process {
    child: Child,
    log: PathBuf,
}

impl Process {
    pub fn command(program: impl AsRef<std::ffi::OsStr>) -> Command {
        dev_testkit::command_with_death_signal(program, Signal::SIGKILL)
    }

    pub fn start(mut command: Command, log: PathBuf) -> Result<Process> {
        let file = File::options().create(true).append(true).open(&log)?;
        command.stdin(std::process::Stdio::null()).stdout(file.try_clone()?).stderr(file);
        Ok(Process { child: dev_testkit::spawn_child(command)?, log })
    }

    /// Returns the last lines of the log.
    pub fn log_tail(&self) -> String {
        let log = fs::read_to_string(&self.log).unwrap_or_default();
        let lines: Vec<&str> = log.lines().collect();
        format!("--- {}\n{}\n", self.log.display(), lines[lines.len().saturating_sub(30)..].join("\n"))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Installs the shipped components in the demo cluster, and starts the controller. That cluster has no node, so the
/// binary runs beside it, with the token of the Deployment's service account.
pub async fn start_controller(fleet: &TestFleet, server: &str, option: &str) -> Result<Process> {
    let config = fleet.kubeconfig()?;
    let objects = Objects::new(&config)?.in_namespace("roadstead-control-plane-system");
    let variables = [("ROADSTEAD_SERVER", server), ("ROADSTEAD_IMAGE", "localhost/roadstead:test")];
    objects.create_all(&render("control-plane-components.yaml", &variables)?).await?;

    let request = json!({
        "apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": {"expirationSeconds": 86_400},
    });
    let issued = objects
        .api
        .create(&objects.path("ServiceAccount", "roadstead-control-plane/token"), &request)
        .await?;
    let mut kubeconfig: Value = base_yaml::from_str(&fs::read_to_string(fleet.demo_kubeconfig())?)?;
    kubeconfig["users"][0]["user"] = json!({"token": issued["status"]["token"]});
    let path = fleet.data().join("controller.kubeconfig");
    fs::write(&path, kubeconfig.to_string())?;

    let mut command = Process::command(env!("CARGO_BIN_EXE_cluster-api-provider-roadstead"));
    command.env("KUBECONFIG", path).args(["--server", server, option]);
    command.arg("--ca-file").arg(fleet.data().join("fleet-ca.pem"));
    Process::start(command, fleet.data().join("controller.log"))
}
