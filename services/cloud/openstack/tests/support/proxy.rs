//! The proxy at the catalog's public endpoints. It injects faults, and records the provider's requests.

use std::sync::Arc;

use anyhow::{Context, Result};
use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::http::{HeaderMap, Method, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::project::SERVICES;

/// The address in `services/settings.py`.
pub const PROXY_URL: &str = "http://127.0.0.1:8000";

#[derive(Clone)]
pub enum InjectedFault {
    /// Closes the connection before the service gets the request.
    DropRequest,
    /// Closes the connection after the service has handled the request.
    DropResponse,
    /// Responds in the service's place, with a `Location` that leads to the path `/elsewhere`.
    Respond(u16, Value),
}

/// A request and its response, without tokens and secrets.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Exchange {
    /// The method and the path with its query.
    pub request: String,
    #[serde(default, skip_serializing_if = "Value::is_null")]
    pub body: Value,
    pub status: u16,
    #[serde(default, skip_serializing_if = "Value::is_null")]
    pub response: Value,
}

#[derive(Default)]
struct ProxyState {
    /// The start of a request's method and path, its fault, and the number of requests that still get it.
    faults: Vec<(String, InjectedFault, usize)>,
    exchanges: Vec<Exchange>,
    last_token: String,
}

#[derive(Clone)]
pub struct FaultProxy {
    state: Arc<Mutex<ProxyState>>,
    http: reqwest::Client,
}

/// Parses a JSON body, and removes the fields that hold secrets.
pub fn without_secrets(body: &[u8]) -> Value {
    let mut body: Value = serde_json::from_slice(body).unwrap_or_default();
    for pointer in ["/auth/identity/application_credential", "/server/user_data", "/server/adminPass"] {
        if let Some(secret) = body.pointer_mut(pointer) {
            *secret = "removed".into();
        }
    }
    body
}

impl FaultProxy {
    pub async fn start() -> Result<FaultProxy> {
        let http = reqwest::Client::builder().no_proxy().pool_max_idle_per_host(0).build()?;
        let proxy = FaultProxy { state: Arc::default(), http };
        let listener = tokio::net::TcpListener::bind(PROXY_URL.trim_start_matches("http://")).await?;
        tokio::spawn(
            axum::serve(listener, axum::Router::new().fallback(handle).with_state(proxy.clone()))
                .into_future(),
        );
        Ok(proxy)
    }

    /// Applies `fault` to the next `count` requests whose method and path start with `prefix`.
    pub fn inject(&self, prefix: &str, fault: InjectedFault, count: usize) {
        self.state.lock().faults.push((prefix.to_owned(), fault, count));
    }

    /// Removes all faults, and returns how many further requests they would have affected.
    pub fn clear_faults(&self) -> usize {
        self.state.lock().faults.drain(..).map(|(_, _, count)| count).fold(0, usize::saturating_add)
    }

    /// Returns the requests that were forwarded since the last call.
    pub fn take_exchanges(&self) -> Vec<Exchange> {
        std::mem::take(&mut self.state.lock().exchanges)
    }

    /// Returns the token that Keystone has issued last.
    pub fn last_token(&self) -> String {
        self.state.lock().last_token.clone()
    }

    async fn forward(
        &self,
        method: Method,
        uri: &Uri,
        mut headers: HeaderMap,
        body: Bytes,
    ) -> Result<Response> {
        let mut exchange = Exchange {
            request: format!("{method} {uri}"),
            body: without_secrets(&body),
            status: 0,
            response: Value::Null,
        };
        let target = SERVICES.iter().find_map(|(kind, port, _)| {
            Some(format!("http://127.0.0.1:{port}{}", uri.to_string().strip_prefix(&format!("/{kind}"))?))
        });
        let Some(target) = target else {
            self.state.lock().exchanges.push(exchange);
            return Ok(StatusCode::NOT_FOUND.into_response());
        };

        headers.remove("host");
        let response = self.http.request(method, target).headers(headers).body(body).send().await?;
        let status = response.status();
        let token = response.headers().get("X-Subject-Token").cloned();
        let body = response.bytes().await.context("failed to read the response")?;
        (exchange.status, exchange.response) = (status.as_u16(), without_secrets(&body));

        let mut state = self.state.lock();
        state.exchanges.push(exchange);
        let mut response = (status, body).into_response();
        if let Some(token) = token {
            token.to_str()?.clone_into(&mut state.last_token);
            response.headers_mut().insert("X-Subject-Token", token);
        }
        Ok(response)
    }
}

async fn handle(
    State(proxy): State<FaultProxy>,
    method: Method,
    uri: Uri,
    headers: HeaderMap,
    body: Bytes,
) -> Response {
    let request = format!("{method} {uri}");
    let fault = proxy.state.lock().faults.iter_mut().find_map(|(prefix, fault, count)| {
        *count = count.checked_sub(1).filter(|_| request.starts_with(prefix.as_str()))?;
        Some(fault.clone())
    });

    match fault {
        Some(InjectedFault::DropRequest) => closed_connection(),
        Some(InjectedFault::Respond(status, body)) => {
            let status = StatusCode::from_u16(status).expect("a valid status");
            (status, [("Location", "/elsewhere")], body.to_string()).into_response()
        }
        _ => match proxy.forward(method, &uri, headers, body).await {
            Ok(response) if fault.is_none() => response,
            _ => closed_connection(),
        },
    }
}

fn closed_connection() -> Response {
    let failure = futures::stream::iter([Err::<Bytes, _>(std::io::Error::other("injected fault"))]);
    Body::from_stream(failure).into_response()
}
