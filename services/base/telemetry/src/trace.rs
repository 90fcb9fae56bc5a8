//! The spans of traces, and their W3C trace context. Start at [`TraceSpan`].
//!
//! A trace holds only the attributes that are set here by name. Log lines and their spans are never exported, because
//! an error's text may quote an object.

use std::borrow::Cow;
use std::collections::HashMap;
use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::OnceLock;

use http::{HeaderMap, HeaderValue};
use opentelemetry::propagation::TextMapPropagator;
use opentelemetry::trace::{SpanBuilder, SpanContext, SpanKind, Status, TraceContextExt};
use opentelemetry::{Context, KeyValue};
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::SdkTracer;

const TRACEPARENT: &str = "traceparent";

/// Set only if this process exports traces.
pub(crate) static TRACER: OnceLock<SdkTracer> = OnceLock::new();

/// Returns true if this process exports traces.
#[inline]
pub fn is_tracing() -> bool {
    TRACER.get().is_some()
}

/// Identifies a span, so that another task or process can continue its trace. It is displayed as a `traceparent`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TraceParent(SpanContext);

impl TraceParent {
    /// Returns the span in whose [scope](TraceSpan::scope) this thread is running.
    pub fn current() -> Option<TraceParent> {
        TRACER.get()?;
        Context::map_current(TraceParent::of)
    }

    /// Parses a `traceparent`. Returns `None` if it is malformed.
    pub fn parse(text: &str) -> Option<TraceParent> {
        let carrier = HashMap::from([(TRACEPARENT.to_owned(), text.to_owned())]);
        TraceParent::of(&TraceContextPropagator::new().extract_with_context(&Context::new(), &carrier))
    }

    pub(crate) fn from_headers(headers: &HeaderMap) -> Option<TraceParent> {
        TraceParent::parse(headers.get(TRACEPARENT)?.to_str().ok()?)
    }

    pub(crate) fn to_context(&self) -> Context {
        Context::new().with_remote_span_context(self.0.clone())
    }

    fn of(context: &Context) -> Option<TraceParent> {
        let span = context.span();
        span.span_context().is_valid().then(|| TraceParent(span.span_context().clone()))
    }
}

impl fmt::Display for TraceParent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let flags = u8::from(self.0.is_sampled());
        write!(f, "00-{:032x}-{:016x}-{flags:02x}", self.0.trace_id(), self.0.span_id())
    }
}

/// One step of a trace, which ends on drop. Without an exporter, outside a trace, or in a trace that is not sampled, it
/// is an empty value whose methods do nothing.
///
/// ```
/// let span = base_telemetry::TraceSpan::step("commit");
/// span.set_number("operations", 2);
/// assert!(!span.is_recording());
/// ```
#[derive(Debug, Default)]
#[must_use = "the span ends when it is dropped"]
pub struct TraceSpan(Option<Box<Context>>);

impl TraceSpan {
    /// Starts the span of an HTTP request that this process serves. Unless the request comes from this process, it
    /// starts a trace, which only links to the caller's. No client can therefore write into the operator's traces or
    /// decide their sampling.
    #[inline]
    pub fn request(headers: &HeaderMap) -> TraceSpan {
        if is_tracing() { TraceSpan::start_request(headers) } else { TraceSpan(None) }
    }

    /// Starts a child of the current span for work inside this process.
    #[inline]
    pub fn step(name: &'static str) -> TraceSpan {
        if is_tracing() { TraceSpan::start_child(name, SpanKind::Internal) } else { TraceSpan(None) }
    }

    /// Starts a child of the current span for a call to another process.
    #[inline]
    pub fn call(name: &'static str) -> TraceSpan {
        if is_tracing() { TraceSpan::start_child(name, SpanKind::Client) } else { TraceSpan(None) }
    }

    /// Starts a child of `parent`, which must not come from a tenant.
    pub fn resume(parent: Option<&TraceParent>, name: &'static str) -> TraceSpan {
        TraceSpan::start_below(parent, SpanBuilder::from_name(name))
    }

    fn start_request(headers: &HeaderMap) -> TraceSpan {
        let builder = SpanBuilder::from_name("HTTP").with_kind(SpanKind::Server);
        let span = TraceSpan::start(builder, &Context::current());
        if let Some(context) = &span.0
            && let Some(caller) = TraceParent::from_headers(headers)
        {
            context.span().add_link(caller.0, Vec::new());
        }
        span
    }

    fn start_child(name: &'static str, kind: SpanKind) -> TraceSpan {
        let parent = Context::current();
        if !parent.has_active_span() {
            return TraceSpan(None);
        }
        TraceSpan::start(SpanBuilder::from_name(name).with_kind(kind), &parent)
    }

    pub(crate) fn start_below(parent: Option<&TraceParent>, builder: SpanBuilder) -> TraceSpan {
        let Some(parent) = parent else { return TraceSpan(None) };
        TraceSpan::start(builder, &parent.to_context())
    }

    fn start(builder: SpanBuilder, parent: &Context) -> TraceSpan {
        let Some(tracer) = TRACER.get() else { return TraceSpan(None) };
        let context = Context::new().with_span(builder.start_with_context(tracer, parent));
        let is_sampled = context.span().span_context().is_sampled();
        TraceSpan(is_sampled.then(|| Box::new(context)))
    }

    #[inline]
    pub fn is_recording(&self) -> bool {
        self.0.is_some()
    }

    /// Runs `work` with this span as the current one.
    pub fn scope<F: Future + ?Sized>(&self, mut work: Pin<&mut F>) -> impl Future<Output = F::Output> {
        poll_fn(move |task| {
            let _guard = self.0.as_deref().map(|context| context.clone().attach());
            work.as_mut().poll(task)
        })
    }

    /// Adds the `traceparent` with which the receiver of a request continues this trace.
    pub fn inject(&self, headers: &mut HeaderMap) {
        if let Some(parent) = self.0.as_deref().and_then(TraceParent::of)
            && let Ok(value) = HeaderValue::try_from(parent.to_string())
        {
            headers.insert(TRACEPARENT, value);
        }
    }

    /// Replaces the name, which must have few possible values.
    pub fn rename(&self, name: impl Into<Cow<'static, str>>) {
        if let Some(context) = &self.0 {
            context.span().update_name(name);
        }
    }

    /// Sets an attribute. Never pass a secret, a body, a query string or the text of an error.
    pub fn set(&self, key: &'static str, value: &dyn fmt::Display) {
        if let Some(context) = &self.0 {
            context.span().set_attribute(KeyValue::new(key, value.to_string()));
        }
    }

    pub fn set_number(&self, key: &'static str, value: i64) {
        if let Some(context) = &self.0 {
            context.span().set_attribute(KeyValue::new(key, value));
        }
    }

    /// Marks the step as failed. `error_type` names a class of errors, such as `timeout`.
    pub fn fail(&self, error_type: &str) {
        if let Some(context) = &self.0 {
            context.span().set_attribute(KeyValue::new("error.type", error_type.to_owned()));
            context.span().set_status(Status::error(""));
        }
    }

    /// Sets the method of an HTTP request. Clients may invent methods, and those are all recorded as `_OTHER`.
    pub fn set_method(&self, method: &http::Method) {
        const KNOWN: [&str; 9] =
            ["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS", "CONNECT", "TRACE"];
        if self.is_recording() {
            let known = KNOWN.into_iter().find(|known| *known == method.as_str());
            self.set("http.request.method", &known.unwrap_or("_OTHER"));
        }
    }

    /// Sets the status code of an HTTP response. A 5xx marks the step as failed.
    pub fn set_status_code(&self, code: u16) {
        self.set_number("http.response.status_code", code.into());
        if code >= 500 && self.is_recording() {
            self.fail(&code.to_string());
        }
    }
}

impl Drop for TraceSpan {
    #[inline]
    fn drop(&mut self) {
        // A task that has inherited the span may hold its context for much longer.
        if let Some(context) = &self.0 {
            context.span().end();
        }
    }
}

/// Sets an attribute of the current span.
pub(crate) fn set_on_current(key: &'static str, value: &dyn fmt::Display) {
    if is_tracing() {
        Context::current().span().set_attribute(KeyValue::new(key, value.to_string()));
    }
}
