//! Passes traces on over gRPC, with a span on each side of a call.
//!
//! A call outside a trace has no spans, so heartbeats and polls send nothing to the collector.

use std::pin::{Pin, pin};
use std::task::{Context, Poll};

use http::{Request, Response};
use opentelemetry::trace::{SpanBuilder, SpanKind};
use tower::Service;
use tracing::field::Empty;

use crate::{LazySpan, SPAN_TARGET, TraceParent, TraceSpan, is_tracing};

/// The names of gRPC's status codes, by number.
const STATUS_NAMES: [&str; 17] = [
    "OK",
    "CANCELLED",
    "UNKNOWN",
    "INVALID_ARGUMENT",
    "DEADLINE_EXCEEDED",
    "NOT_FOUND",
    "ALREADY_EXISTS",
    "PERMISSION_DENIED",
    "RESOURCE_EXHAUSTED",
    "FAILED_PRECONDITION",
    "ABORTED",
    "OUT_OF_RANGE",
    "UNIMPLEMENTED",
    "INTERNAL",
    "UNAVAILABLE",
    "DATA_LOSS",
    "UNAUTHENTICATED",
];

type ResponseFuture<B, E> = Pin<Box<dyn Future<Output = Result<Response<B>, E>> + Send>>;

/// Wraps a channel, so that its calls continue the current trace.
#[derive(Debug, Clone)]
pub struct TracedChannel<S>(pub S);

impl<S, A, B> Service<Request<A>> for TracedChannel<S>
where
    S: Service<Request<A>, Response = Response<B>, Future: Send + 'static>,
{
    type Response = Response<B>;
    type Error = S::Error;
    type Future = ResponseFuture<B, S::Error>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<A>) -> Self::Future {
        let span = TraceSpan::call("grpc");
        describe(&span, request.uri());
        span.inject(request.headers_mut());

        let responding = self.0.call(request);
        Box::pin(async move {
            let response = responding.await;
            record_status(&span, response.as_ref().ok().map(Response::headers));
            response
        })
    }
}

/// Wraps the services of a server, so that each call has a span for its log lines and continues its caller's trace.
/// Use it only on a listener that admits only members of the fleet. A handler names its cluster with
/// [`crate::record_cluster`].
#[derive(Debug, Clone)]
pub struct TracedServer<S>(S);

/// The layer that adds [`TracedServer`].
#[derive(Debug, Clone, Copy)]
pub struct TracedServerLayer;

impl<S> tower::Layer<S> for TracedServerLayer {
    type Service = TracedServer<S>;

    fn layer(&self, inner: S) -> TracedServer<S> {
        TracedServer(inner)
    }
}

impl<S, A, B> Service<Request<A>> for TracedServer<S>
where
    S: Service<Request<A>, Response = Response<B>, Future: Send + 'static>,
{
    type Response = Response<B>;
    type Error = S::Error;
    type Future = ResponseFuture<B, S::Error>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, request: Request<A>) -> Self::Future {
        let (log_span, span) = start_serving(request.uri(), request.headers());
        let responding = self.0.call(request);
        Box::pin(async move {
            let responding = pin!(responding);
            let response = log_span.instrument(pin!(span.scope(responding))).await;
            record_status(&span, response.as_ref().ok().map(Response::headers));
            response
        })
    }
}

fn start_serving(uri: &http::Uri, headers: &http::HeaderMap) -> (LazySpan, TraceSpan) {
    let caller = is_tracing().then(|| TraceParent::from_headers(headers)).flatten();
    let span =
        TraceSpan::start_below(caller.as_ref(), SpanBuilder::from_name("grpc").with_kind(SpanKind::Server));
    describe(&span, uri);

    let uri = uri.clone();
    let log_span = LazySpan::new(move || {
        let method = uri.path().rsplit('/').next();
        tracing::info_span!(target: SPAN_TARGET, "call", method, organization = Empty, cluster = Empty)
    });
    (log_span, span)
}

fn describe(span: &TraceSpan, uri: &http::Uri) {
    if span.is_recording() {
        let method = uri.path().trim_start_matches('/');
        span.rename(method.to_owned());
        span.set("rpc.system.name", &"grpc");
        span.set("rpc.method", &method);
    }
}

/// A call that fails before its first message has its status in the headers. `None` is a failure of the connection.
fn record_status(span: &TraceSpan, headers: Option<&http::HeaderMap>) {
    if !span.is_recording() {
        return;
    }
    let name_of = |value: &http::HeaderValue| STATUS_NAMES.get(value.to_str().ok()?.parse::<usize>().ok()?);
    let status = match headers.map(|headers| headers.get("grpc-status")) {
        None => "UNAVAILABLE",
        Some(None) => "OK",
        Some(Some(value)) => name_of(value).unwrap_or(&"UNKNOWN"),
    };
    span.set("rpc.response.status_code", &status);
    if status != "OK" {
        span.fail(status);
    }
}
