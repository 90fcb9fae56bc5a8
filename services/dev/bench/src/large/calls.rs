//! An HTTP/2 client with one connection, and the latencies of its requests.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use bytes::Bytes;
use dev_testkit::Kubeconfig;
use reqwest::{Method, RequestBuilder, Response};
use serde_json::Value;

/// Time limit for a request that is not a watch. It is the API server's own limit.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// The latencies of successful calls and the number of failed ones. Clones share them.
#[derive(Clone, Default)]
pub struct CallLog(Arc<Mutex<CallSamples>>);

#[derive(Default)]
pub struct CallSamples {
    latencies: Vec<Duration>,
    failures: usize,
    pub last_failure: Option<String>,
}

impl CallLog {
    /// Records a call that was due at `due_at`.
    pub fn record<T>(&self, due_at: Instant, result: &Result<T>) {
        let mut samples = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        match result {
            Ok(_) => samples.latencies.push(due_at.elapsed()),
            Err(error) => {
                samples.failures += 1;
                samples.last_failure = Some(format!("{error:#}"));
            }
        }
    }

    /// Returns the samples since the previous call.
    pub fn take(&self) -> CallSamples {
        let mut samples = std::mem::take(&mut *self.0.lock().unwrap_or_else(PoisonError::into_inner));
        samples.latencies.sort_unstable();
        samples
    }
}

impl CallSamples {
    /// Returns the p99 with the numbers of calls and failures.
    pub fn summary(&self) -> String {
        let count = self.latencies.len();
        let p99 = self.latencies.get(count * 99 / 100);
        let p99 = p99.map_or("none".to_owned(), |p99| crate::rows::millis(crate::load::micros(*p99)));
        format!("{p99} ({count} calls, {} failed)", self.failures)
    }
}

/// Clones share the connection.
#[derive(Clone)]
pub struct ClusterClient {
    http: reqwest::Client,
    base: String,
    writes: CallLog,
}

impl ClusterClient {
    /// Creates a client that connects to `address`, and records its mutating calls in `writes`.
    pub fn new(config: &Kubeconfig, address: SocketAddr, writes: CallLog) -> Result<ClusterClient> {
        let identity_pem = format!("{}{}", config.cert_pem, config.key_pem);
        let builder = reqwest::Client::builder()
            .no_proxy()
            .tls_certs_only([reqwest::Certificate::from_pem(config.ca_pem.as_bytes())?])
            .identity(reqwest::Identity::from_pem(identity_pem.as_bytes())?)
            .resolve(&config.server_name, address)
            .http2_prior_knowledge();
        let base = format!("https://{}:{}", config.server_name, address.port());
        Ok(ClusterClient { http: builder.build()?, base, writes })
    }

    /// Sends a GET request, and returns when the headers of the response have arrived.
    pub async fn open(&self, path: &str, accept: &str) -> Result<Response> {
        send(self.http.get(format!("{}{path}", self.base)).header("accept", accept), path).await
    }

    pub async fn get(&self, path: &str) -> Result<Bytes> {
        let request = self.http.get(format!("{}{path}", self.base)).timeout(REQUEST_TIMEOUT);
        Ok(send(request, path).await?.bytes().await?)
    }

    /// Sends a mutating request. A PATCH is a strategic merge patch.
    pub async fn write(&self, method: Method, path: &str, body: &Value) -> Result<Bytes> {
        let content_type = if method == Method::PATCH {
            "application/strategic-merge-patch+json"
        } else {
            "application/json"
        };
        let request = self.http.request(method, format!("{}{path}", self.base)).timeout(REQUEST_TIMEOUT);
        let request = request.header("content-type", content_type).body(body.to_string());
        let started = Instant::now();
        let result = async { anyhow::Ok(send(request, path).await?.bytes().await?) }.await;
        self.writes.record(started, &result);
        result
    }
}

async fn send(request: RequestBuilder, path: &str) -> Result<Response> {
    let response = request.header("user-agent", "bench").send().await?;
    let status = response.status();
    if !status.is_success() {
        bail!("{path}: {status} {:.300}", response.text().await?);
    }
    Ok(response)
}
