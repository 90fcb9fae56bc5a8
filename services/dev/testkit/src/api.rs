//! A plain HTTPS client for a cluster, from its kubeconfig.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use base64::Engine;
use reqwest::Method;
use reqwest::header::{AUTHORIZATION, HeaderMap, HeaderValue};
use serde_json::Value;

/// The connection settings from a kubeconfig that Roadstead generated.
#[derive(Debug, Clone)]
pub struct Kubeconfig {
    pub address: SocketAddr,
    pub server_name: String,
    pub ca_pem: String,
    pub cert_pem: String,
    pub key_pem: String,
}

impl Kubeconfig {
    pub fn read(path: &Path) -> Result<Kubeconfig> {
        let text = std::fs::read_to_string(path).with_context(|| path.display().to_string())?;
        Kubeconfig::parse(&text)
    }

    pub fn parse(text: &str) -> Result<Kubeconfig> {
        let yaml: Value = base_yaml::from_str(text)?;
        let field = |pointer: &str| {
            yaml.pointer(pointer)
                .and_then(Value::as_str)
                .ok_or_else(|| anyhow!("no {pointer} in the kubeconfig"))
        };
        let pem = |pointer: &str| -> Result<String> {
            Ok(String::from_utf8(base64::engine::general_purpose::STANDARD.decode(field(pointer)?)?)?)
        };
        let server = field("/clusters/0/cluster/server")?;
        Ok(Kubeconfig {
            address: server.trim_start_matches("https://").parse()?,
            server_name: field("/clusters/0/cluster/tls-server-name")?.to_owned(),
            ca_pem: pem("/clusters/0/cluster/certificate-authority-data")?,
            cert_pem: pem("/users/0/user/client-certificate-data")?,
            key_pem: pem("/users/0/user/client-key-data")?,
        })
    }
}

/// An HTTPS client for one cluster's API server. Requests time out after 60 seconds by default. Clones share
/// connections.
#[derive(Debug, Clone)]
pub struct ApiClient {
    http: reqwest::Client,
    base: String,
}

impl ApiClient {
    pub fn new(config: &Kubeconfig) -> Result<ApiClient> {
        ApiClient::build(config, true)
    }

    /// Creates a client without a client certificate. Its requests are anonymous unless they carry a token.
    pub fn anonymous(config: &Kubeconfig) -> Result<ApiClient> {
        ApiClient::build(config, false)
    }

    /// Creates a client for any API server, with a bearer token. The server certificate is not verified.
    pub fn with_token(url: &str, token: &str) -> Result<ApiClient> {
        base_net::tls::install_crypto_provider();
        let bearer = HeaderValue::from_str(&format!("Bearer {token}"))?;
        let builder = reqwest::Client::builder()
            .tls_danger_accept_invalid_certs(true)
            .default_headers(HeaderMap::from_iter([(AUTHORIZATION, bearer)]))
            .timeout(Duration::from_secs(60));
        Ok(ApiClient { http: builder.build()?, base: url.to_owned() })
    }

    /// Creates a client for a cluster behind the gateway at `address`, with a bearer token.
    pub fn with_cluster_token(
        address: SocketAddr,
        server_name: &str,
        ca_pem: &str,
        token: &str,
    ) -> Result<ApiClient> {
        base_net::tls::install_crypto_provider();
        let bearer = HeaderValue::from_str(&format!("Bearer {token}"))?;
        let builder = reqwest::Client::builder()
            .tls_certs_only([reqwest::Certificate::from_pem(ca_pem.as_bytes())?])
            .resolve(server_name, address)
            .default_headers(HeaderMap::from_iter([(AUTHORIZATION, bearer)]))
            .timeout(Duration::from_secs(60));
        Ok(ApiClient { http: builder.build()?, base: format!("https://{server_name}:{}", address.port()) })
    }

    fn build(config: &Kubeconfig, with_certificate: bool) -> Result<ApiClient> {
        base_net::tls::install_crypto_provider();
        let mut builder = reqwest::Client::builder()
            .tls_certs_only([reqwest::Certificate::from_pem(config.ca_pem.as_bytes())?])
            // Use the server name for TLS, but connect to the gateway's address.
            .resolve(&config.server_name, config.address)
            .timeout(Duration::from_secs(60));
        if with_certificate {
            let identity_pem = format!("{}{}", config.cert_pem, config.key_pem);
            builder = builder.identity(reqwest::Identity::from_pem(identity_pem.as_bytes())?);
        }
        let base = format!("https://{}:{}", config.server_name, config.address.port());
        Ok(ApiClient { http: builder.build()?, base })
    }

    /// Returns a request builder for `path`, which the caller completes and sends.
    pub fn request(&self, method: Method, path: &str) -> reqwest::RequestBuilder {
        self.http.request(method, format!("{}{path}", self.base))
    }

    /// Sends a request and returns the status code and the JSON body. The body is null if it is not JSON.
    pub async fn call(&self, method: Method, path: &str, body: Option<&Value>) -> Result<(u16, Value)> {
        let mut request = self.request(method, path);
        if let Some(body) = body {
            request = request.json(body);
        }
        let response = request.send().await?;
        let code = response.status().as_u16();
        Ok((code, serde_json::from_slice(&response.bytes().await?).unwrap_or_default()))
    }

    pub async fn get(&self, path: &str) -> Result<Value> {
        match self.call(Method::GET, path, None).await? {
            (200, body) => Ok(body),
            (code, body) => bail!("GET {path}: {code} {body}"),
        }
    }

    pub async fn create(&self, path: &str, body: &Value) -> Result<Value> {
        match self.call(Method::POST, path, Some(body)).await? {
            (200..=202, body) => Ok(body),
            (code, body) => bail!("POST {path}: {code} {body}"),
        }
    }
}
