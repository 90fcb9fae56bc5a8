//! Connections to applications. Start at [`send`].
//!
//! A connection carries one request at a time, even with HTTP/2. The tunnel multiplexes already, and this way a slow
//! reader cannot use up a window that it shares with other visitors, and gRPC calls spread over the pods.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use base_backoff::ExponentialBackoff;
use base_edge_tunnel::{AppProtocol, ByteStream, OpenError, Refusal, Tunnel, TunnelStream};
use base_net::tls;
use futures::future::BoxFuture;
use http::header::HOST;
use http::uri::Scheme;
use http::{Request, Response, Uri, Version};
use http_body::Body;
use hyper::body::Incoming;
use hyper::client::conn::{TrySendError, http1, http2};
use hyper::rt::Executor;
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls::client::Resumption;
use rustls::pki_types::ServerName;
use tokio::time::Instant;
use tokio_rustls::TlsConnector;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::proxy::RequestKind;
use crate::proxy::body::UploadBody;
use crate::proxy::exchange::Exchange;
use crate::table::Link;
use crate::visitors::Problem;

/// One pooled connection and two new ones, so a request survives the loss of a tunnel during its retry.
const MAX_ATTEMPTS: usize = 3;

/// Delays between attempts to reach a node that is expected soon.
const NODE_BACKOFF: ExponentialBackoff =
    ExponentialBackoff { initial: Duration::from_millis(10), max: Duration::from_millis(200) };

/// Time limit for the TLS handshake with an application.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Limits a response's head. A buffer starts at 8 KiB, and grows to this size only while data flows fast.
const MAX_BUFFER_BYTES: usize = 128 * 1024;
const MAX_HTTP2_HEAD_BYTES: u32 = 64 * 1024;

/// HTTP/2 renews a window when half of it is used, so this allows 30 MB/s when the node is 30 ms away.
const HTTP2_WINDOW_BYTES: u32 = 2 << 20;

static HTTP1_TLS: LazyLock<Arc<ClientConfig>> = LazyLock::new(|| application_tls("http/1.1"));
static HTTP2_TLS: LazyLock<Arc<ClientConfig>> = LazyLock::new(|| application_tls("h2"));

/// The node has chosen the pod, so its certificate adds nothing. Sessions are not resumed, because tenants choose the
/// server names, and could take each other's tickets.
fn application_tls(protocol: &str) -> Arc<ClientConfig> {
    let mut config = tls::unverified_client(&[protocol]);
    config.resumption = Resumption::disabled();
    Arc::new(config)
}

/// A connection to one pod. Dropping it closes the connection.
pub(crate) struct Upstream {
    sender: Sender,
    protocol: AppProtocol,
    pub(crate) tunnel: Tunnel,
    /// See [`TunnelStream::retired`].
    pub(crate) retired: CancellationToken,
    pub(crate) opened_at: Instant,
    _tasks: DropGuard,
}

enum Sender {
    Http1(http1::SendRequest<UploadBody>),
    Http2(http2::SendRequest<UploadBody>),
}

/// Sends a request, and returns the response with the connection that carries its body.
///
/// It tries another connection if nothing was sent. It also does so for an idempotent request without a body, if the
/// connection came from the pool or its tunnel or pod went away.
pub(crate) async fn send(
    exchange: &Arc<Exchange>,
    mut request: Request<UploadBody>,
    kind: RequestKind,
) -> Result<(Response<Incoming>, Upstream), Problem> {
    let link = &exchange.link;
    let is_repeatable = request.method().is_idempotent() && request.body().is_end_stream();
    let mut pooled = link.pool.take(kind, is_repeatable, link.cluster.tunnels.newest_revision());

    for _ in 0..MAX_ATTEMPTS {
        let was_pooled = pooled.is_some();
        let mut upstream = match pooled.take() {
            Some(upstream) => upstream,
            None => {
                Box::pin(Upstream::connect(link, kind, exchange.visitor.state.limits.node_timeout)).await?
            }
        };

        let repetition =
            is_repeatable.then(|| copy_head(&request, UploadBody::new(None, exchange.clone(), kind)));
        let mut failure = match upstream.send(link, request).await {
            Ok(response) => return Ok((response, upstream)),
            Err(failure) => failure,
        };
        let was_stale = was_pooled || upstream.retired.is_cancelled();
        request = failure.take_message().or(repetition.filter(|_| was_stale)).ok_or(Problem::NoResponse)?;
    }
    Err(Problem::NoResponse)
}

fn copy_head(request: &Request<UploadBody>, body: UploadBody) -> Request<UploadBody> {
    let mut copy = Request::new(body);
    *copy.method_mut() = request.method().clone();
    *copy.uri_mut() = request.uri().clone();
    *copy.headers_mut() = request.headers().clone();
    copy
}

fn needs_http2(kind: RequestKind, protocol: AppProtocol) -> bool {
    match kind {
        RequestKind::Plain => protocol == AppProtocol::Http2,
        RequestKind::Grpc => true,
        RequestKind::WebSocket => false,
    }
}

impl Upstream {
    /// Returns true if the connection can take a request of this kind now.
    pub(crate) fn accepts(&self, kind: RequestKind) -> bool {
        let needs_http2 = needs_http2(kind, self.protocol);
        match &self.sender {
            Sender::Http1(sender) => !needs_http2 && sender.is_ready(),
            Sender::Http2(sender) => needs_http2 && sender.is_ready(),
        }
    }

    pub(crate) fn is_closed(&self) -> bool {
        match &self.sender {
            Sender::Http1(sender) => sender.is_closed(),
            Sender::Http2(sender) => sender.is_closed(),
        }
    }

    async fn connect(link: &Link, kind: RequestKind, node_timeout: Duration) -> Result<Upstream, Problem> {
        let (tunnel, stream, protocol) = open_stream(link, node_timeout).await?;
        let retired = stream.retired();
        let is_http2 = needs_http2(kind, protocol);
        let tasks = ConnectionTasks(CancellationToken::new());
        let guard = tasks.0.clone().drop_guard();

        let handshake = if protocol == AppProtocol::Https {
            let config = if is_http2 { &HTTP2_TLS } else { &HTTP1_TLS };
            let name = ServerName::try_from(link.application_host.name().to_owned())
                .or_else(|_| ServerName::try_from(link.host.name().to_owned()))
                .map_err(|_| Problem::NoResponse)?;
            let connecting = TlsConnector::from(LazyLock::force(config).clone()).connect(name, stream);
            let Ok(Ok(stream)) = tokio::time::timeout(HANDSHAKE_TIMEOUT, connecting).await else {
                return Err(Problem::NoResponse);
            };
            start_http(stream, is_http2, tasks)
        } else {
            start_http(stream, is_http2, tasks)
        };
        let sender = handshake.await.map_err(|_| Problem::NoResponse)?;
        Ok(Upstream { sender, protocol, tunnel, retired, opened_at: Instant::now(), _tasks: guard })
    }

    /// Addresses the request in the form of the connection's protocol, and sends it.
    async fn send(
        &mut self,
        link: &Link,
        mut request: Request<UploadBody>,
    ) -> Result<Response<Incoming>, TrySendError<Request<UploadBody>>> {
        let mut target = std::mem::take(request.uri_mut()).into_parts();
        match &mut self.sender {
            Sender::Http1(sender) => {
                *request.uri_mut() = target.path_and_query.map(Uri::from).unwrap_or_default();
                *request.version_mut() = Version::HTTP_11;
                request.headers_mut().insert(HOST, link.application_host.header.clone());
                sender.try_send_request(request).await
            }
            Sender::Http2(sender) => {
                target.scheme =
                    Some(if self.protocol == AppProtocol::Https { Scheme::HTTPS } else { Scheme::HTTP });
                target.authority = Some(link.application_host.authority.clone());
                *request.uri_mut() = Uri::from_parts(target).unwrap_or_default();
                *request.version_mut() = Version::HTTP_2;
                request.headers_mut().remove(HOST);
                sender.try_send_request(request).await
            }
        }
    }
}

/// Opens a stream on the first tunnel that can. It waits while the link is new, or a node is being replaced.
async fn open_stream(
    link: &Link,
    node_timeout: Duration,
) -> Result<(Tunnel, TunnelStream, AppProtocol), Problem> {
    const UNKNOWN_LINK: Problem = Problem::Refused(Refusal::UnknownLink);
    let tunnels = &link.cluster.tunnels;
    let started = Instant::now();
    let mut delays = NODE_BACKOFF.delays();

    loop {
        let mut problem = Problem::NoNode;
        for node in tunnels.usable() {
            match node.tunnel.open(&link.id, &link.target).await {
                Ok((stream, protocol)) => return Ok((node.tunnel.clone(), stream, protocol)),
                Err(OpenError::Refused(refusal)) if matches!(problem, Problem::NoNode | UNKNOWN_LINK) => {
                    problem = Problem::Refused(refusal);
                }
                Err(_) => {}
            }
        }

        let is_expected = Instant::now() < link.new_until
            || (started.elapsed() < node_timeout && tunnels.expects_replacement(node_timeout));
        if !is_expected || !matches!(problem, Problem::NoNode | UNKNOWN_LINK) {
            return Err(problem);
        }
        tokio::time::sleep(delays.next_delay()).await;
    }
}

fn start_http<S: ByteStream>(
    stream: S,
    is_http2: bool,
    tasks: ConnectionTasks,
) -> BoxFuture<'static, hyper::Result<Sender>> {
    Box::pin(async move {
        let stream = TokioIo::new(stream);
        if is_http2 {
            let mut builder = http2::Builder::new(tasks.clone());
            builder
                .initial_stream_window_size(HTTP2_WINDOW_BYTES)
                .initial_connection_window_size(HTTP2_WINDOW_BYTES)
                .max_header_list_size(MAX_HTTP2_HEAD_BYTES)
                .max_send_buf_size(MAX_BUFFER_BYTES);
            let (sender, connection) = builder.handshake::<_, UploadBody>(stream).await?;
            tasks.execute(connection);
            Ok(Sender::Http2(sender))
        } else {
            let mut builder = http1::Builder::new();
            builder.max_buf_size(MAX_BUFFER_BYTES);
            let (sender, connection) = builder.handshake::<_, UploadBody>(stream).await?;
            tasks.execute(connection.with_upgrades());
            Ok(Sender::Http1(sender))
        }
    })
}

/// Runs the tasks of one connection until the token is canceled, even if the application stops reading.
#[derive(Clone)]
struct ConnectionTasks(CancellationToken);

impl<F> Executor<F> for ConnectionTasks
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    fn execute(&self, task: F) {
        // Boxed, because each layer that wraps a future reserves space for it again.
        tokio::spawn(self.0.clone().run_until_cancelled_owned(Box::pin(task)));
    }
}
