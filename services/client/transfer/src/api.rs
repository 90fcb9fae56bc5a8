//! A small client for any Kubernetes API server, configured by a kubeconfig.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use api_machinery::json::{items, text};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use reqwest::Method;
use reqwest::header::{ACCEPT, CONTENT_TYPE, WARNING};
use serde_json::{Value, json};

/// Longer than the API server's own limit of 60 s, whose error says more.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(70);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// A request that gets 429 is repeated once per second, this many times.
const MAX_THROTTLED_RETRIES: u32 = 30;

/// A connection to one API server, with the credentials of one kubeconfig context.
pub struct KubernetesClient {
    http: reqwest::Client,
    server: String,
    token: String,
}

pub(crate) struct ApiResponse {
    pub(crate) code: u16,
    pub(crate) body: Value,
    /// The `Warning` headers, which name the fields that the server has dropped.
    pub(crate) warnings: Vec<String>,
}

impl ApiResponse {
    /// Returns the body, or the server's message if the request has failed.
    pub(crate) fn into_body(self) -> Result<Value> {
        ensure!(self.code < 300, "{} (HTTP {})", text(&self.body["message"]), self.code);
        Ok(self.body)
    }
}

impl KubernetesClient {
    /// Uses a context of `kubeconfig`, by default the current one. Relative paths in it start at `directory`.
    pub async fn connect(
        kubeconfig: &Value,
        context: Option<&str>,
        directory: &Path,
    ) -> Result<KubernetesClient> {
        let context = named(kubeconfig, "context", context.unwrap_or(text(&kubeconfig["current-context"])))?;
        let cluster = named(kubeconfig, "cluster", text(&context["cluster"]))?;
        let user = match text(&context["user"]) {
            "" => &Value::Null,
            name => named(kubeconfig, "user", name)?,
        };
        let mut server: url::Url = text(&cluster["server"]).parse().context("the server's URL is invalid")?;

        base_net::tls::install_crypto_provider();
        let mut builder = reqwest::Client::builder()
            .user_agent("roadstead")
            .redirect(reqwest::redirect::Policy::none())
            .connect_timeout(CONNECT_TIMEOUT)
            .timeout(REQUEST_TIMEOUT);
        if cluster["insecure-skip-tls-verify"] == true {
            builder = builder.tls_danger_accept_invalid_certs(true);
        } else if let Some(pem) = read_pem(cluster, "certificate-authority", directory)? {
            builder = builder.tls_certs_only(reqwest::Certificate::from_pem_bundle(&pem)?);
        }

        if let Some(name) = cluster["tls-server-name"].as_str().filter(|name| !name.is_empty()) {
            // The client takes the TLS name from the URL, so the name is resolved to the server's addresses.
            let addresses: Vec<SocketAddr> =
                server.socket_addrs(|| None).with_context(|| format!("failed to resolve {server}"))?;
            builder = builder.no_proxy().resolve_to_addrs(name, &addresses);
            server.set_host(Some(name)).context("tls-server-name is invalid")?;
        } else if let Some(proxy) = cluster["proxy-url"].as_str() {
            builder = builder.proxy(reqwest::Proxy::all(proxy)?);
        }

        let (token, identity) = credentials(user, cluster, directory).await?;
        if !identity.is_empty() {
            let identity =
                reqwest::Identity::from_pem(&identity).context("the client certificate is invalid")?;
            builder = builder.identity(identity);
        }

        let server = server.as_str().trim_end_matches('/').to_owned();
        Ok(KubernetesClient { http: builder.build()?, server, token })
    }

    pub(crate) async fn get(&self, path: &str) -> Result<Value> {
        self.send(Method::GET, path, None).await?.into_body()
    }

    /// Sends a request, and fails only if there is no response. The body of a PATCH is a merge patch.
    pub(crate) async fn send(&self, method: Method, path: &str, body: Option<&Value>) -> Result<ApiResponse> {
        let media_type =
            if method == Method::PATCH { "application/merge-patch+json" } else { "application/json" };
        let mut retries = 0;
        loop {
            let url = format!("{}{path}", self.server);
            let mut request = self.http.request(method.clone(), url).header(ACCEPT, "application/json");
            if !self.token.is_empty() {
                request = request.bearer_auth(&self.token);
            }
            if let Some(body) = body {
                request = request.header(CONTENT_TYPE, media_type).body(body.to_string());
            }

            let response = request.send().await?;
            let code = response.status().as_u16();
            if code == 429 && retries < MAX_THROTTLED_RETRIES {
                retries += 1;
                tokio::time::sleep(Duration::from_secs(1)).await;
                continue;
            }

            let warnings: Vec<String> = (response.headers().get_all(WARNING).iter())
                .filter_map(|value| value.to_str().ok())
                .map(|warning| warning.trim_start_matches("299 - ").replace(['\\', '"'], ""))
                .collect();
            let body = match serde_json::from_slice::<Value>(&response.bytes().await?) {
                Ok(body) => body,
                Err(_) if code >= 300 => json!({"message": "the request failed"}),
                Err(_) => bail!("the response to {path} is not JSON"),
            };
            return Ok(ApiResponse { code, body, warnings });
        }
    }
}

/// Returns the kubeconfig's cluster, context or user with this name.
fn named<'a>(kubeconfig: &'a Value, kind: &str, name: &str) -> Result<&'a Value> {
    let item = items(&kubeconfig[format!("{kind}s")]).iter().find(|item| item["name"] == name);
    item.map(|item| &item[kind]).with_context(|| format!("the kubeconfig has no {kind} {name:?}"))
}

/// Reads `FIELD-data`, or else the file that `FIELD` names.
fn read_pem(section: &Value, field: &str, directory: &Path) -> Result<Option<Vec<u8>>> {
    Ok(match (text(&section[format!("{field}-data")]), text(&section[field])) {
        ("", "") => None,
        ("", file) => {
            Some(std::fs::read(directory.join(file)).with_context(|| format!("failed to read {file}"))?)
        }
        (data, _) => {
            let data: String = data.split_whitespace().collect();
            Some(STANDARD.decode(data).with_context(|| format!("{field}-data is not base64"))?)
        }
    })
}

/// Returns the bearer token, and the client certificate with its key as PEM. Either may be empty.
async fn credentials(user: &Value, cluster: &Value, directory: &Path) -> Result<(String, Vec<u8>)> {
    if user["exec"].is_object() {
        let status = run_exec_plugin(&user["exec"], cluster, directory).await?;
        let identity = [text(&status["clientCertificateData"]), text(&status["clientKeyData"])].join("\n");
        return Ok((text(&status["token"]).to_owned(), identity.trim().into()));
    }
    let token = match text(&user["tokenFile"]) {
        "" => user["token"].as_str().unwrap_or(text(&user["auth-provider"]["config"]["id-token"])).to_owned(),
        file => {
            std::fs::read_to_string(directory.join(file)).with_context(|| format!("failed to read {file}"))?
        }
    };
    let parts = [read_pem(user, "client-certificate", directory)?, read_pem(user, "client-key", directory)?];
    let parts: Vec<Vec<u8>> = parts.into_iter().flatten().collect();
    Ok((token.trim().to_owned(), parts.join(&b'\n')))
}

/// Runs a credential plug-in as kubectl does, and returns the `status` of its `ExecCredential`.
async fn run_exec_plugin(exec: &Value, cluster: &Value, directory: &Path) -> Result<Value> {
    let name = text(&exec["command"]);
    let mut command =
        tokio::process::Command::new(if name.contains('/') { directory.join(name) } else { name.into() });
    let spec = json!({"interactive": false, "cluster": cluster});
    let info = json!({"apiVersion": exec["apiVersion"], "kind": "ExecCredential", "spec": spec});
    command.args(items(&exec["args"]).iter().map(text)).env("KUBERNETES_EXEC_INFO", info.to_string());
    command
        .envs(items(&exec["env"]).iter().map(|variable| (text(&variable["name"]), text(&variable["value"]))));
    let child = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn();
    let output =
        child.with_context(|| format!("failed to run the plug-in {name}"))?.wait_with_output().await?;
    ensure!(output.status.success(), "the plug-in {name} failed with {}", output.status);
    let credential: Value = serde_json::from_slice(&output.stdout)
        .with_context(|| format!("the plug-in {name} printed no credential"))?;
    Ok(credential["status"].clone())
}

/// Percent-encodes a path segment or a query value. Dots stay, because a proxy may route by the name of an API group.
pub(crate) fn encode_segment(segment: &str) -> String {
    client_rest::encode_segment(segment).replace("%2E", ".")
}

/// Returns the path of an API version, such as `/apis/apps/v1`.
pub(crate) fn group_path(api_version: &str) -> String {
    match api_version.split_once('/') {
        Some((group, version)) => format!("/apis/{}/{}", encode_segment(group), encode_segment(version)),
        None => format!("/api/{}", encode_segment(api_version)),
    }
}
