//! Links a request's span to its caller's trace and records the response.
//!
//! Without an exporter, the functions in this module do nothing.

use opentelemetry::Context;
use opentelemetry::propagation::{Extractor, TextMapPropagator};
use opentelemetry::trace::{Status, TraceContextExt};
use opentelemetry_sdk::propagation::TraceContextPropagator;
use tracing::Span;
use tracing_opentelemetry::OpenTelemetrySpanExt;

/// Specifies how far the trace context sent by a caller is trusted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CallerTrust {
    /// The span becomes part of the caller's trace, and the caller decides whether it is sampled.
    Trusted,
    /// The span starts a new trace and links to the caller's. External callers can neither write into the
    /// operator's traces nor control their sampling.
    Untrusted,
}

/// Connects `span` to the trace named by a request's `traceparent` and `tracestate` headers (W3C Trace
/// Context). `header` returns a header's value. Call this before the span is entered, because its trace
/// cannot change afterwards.
pub fn continue_trace<'a>(span: &Span, header: impl Fn(&str) -> Option<&'a str>, caller: CallerTrust) {
    let Some(traceparent) = header("traceparent").filter(|_| !span.is_disabled()) else { return };
    let carrier = TraceHeaders { traceparent, tracestate: header("tracestate") };
    let remote = TraceContextPropagator::new().extract_with_context(&Context::new(), &carrier);
    let context = remote.span().span_context().clone();
    if !context.is_valid() {
        return;
    }
    match caller {
        // This fails without an exporter or for an unrecorded span. There is no trace to join in either case.
        CallerTrust::Trusted => drop(span.set_parent(remote)),
        CallerTrust::Untrusted => span.add_link(context),
    }
}

/// Records the HTTP status code on a request's span and marks a 5xx as an error. `name` returns a
/// low-cardinality span name such as `GET /api/v1/nodes/{:name}`. It is called only if the span is recorded.
pub fn record_response(span: &Span, code: u16, name: impl FnOnce() -> String) {
    let context = span.context();
    let otel_span = context.span();
    if !otel_span.is_recording() {
        return;
    }
    otel_span.update_name(name());
    otel_span.set_attribute(opentelemetry::KeyValue::new("http.response.status_code", i64::from(code)));
    if code >= 500 {
        otel_span.set_status(Status::error(""));
    }
}

struct TraceHeaders<'a> {
    traceparent: &'a str,
    tracestate: Option<&'a str>,
}

impl Extractor for TraceHeaders<'_> {
    fn get(&self, key: &str) -> Option<&str> {
        match key {
            "traceparent" => Some(self.traceparent),
            "tracestate" => self.tracestate,
            _ => None,
        }
    }
    /// The propagator only looks up known headers and never lists them.
    fn keys(&self) -> Vec<&str> {
        Vec::new()
    }
}
