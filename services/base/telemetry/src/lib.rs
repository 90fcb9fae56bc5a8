//! Logging to standard error, and optional trace export to an OpenTelemetry collector.
//!
//! `main` calls [`init`] once. Log lines get the fields `cluster`, `organization` and `request_id` from their spans
//! (`scope`), and `rate_limit` limits the output of each cluster. The fields hold IDs, never user-chosen names. Traces
//! have spans of their own ([`TraceSpan`]), so that neither the log's filter nor its text reaches the collector.
//!
//! Not here: metrics. `base-admin` serves those of a process, and `tenant-apiserver` those of a cluster.

mod export;
mod grpc;
mod lazy_span;
mod rate_limit;
mod scope;
mod trace;

pub use grpc::{TracedChannel, TracedServer, TracedServerLayer};
pub use lazy_span::{LazySpan, current_span};
use opentelemetry::trace::TracerProvider as _;
use opentelemetry_sdk::trace::SdkTracerProvider;
pub use scope::{
    ScopedFuture, in_cluster, in_organization, in_trace, inherit, record_cluster, record_organization,
    set_cluster_source,
};
pub use trace::{TraceParent, TraceSpan, is_tracing};
use tracing::Subscriber;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, Layer};

/// The log filter without `ROADSTEAD_LOG`. openraft logs the start and stop of every group, and every message to an
/// unreachable cell. object_store logs every retry of every request. Our own code logs each such outage once.
pub const DEFAULT_FILTER: &str = "info,openraft=error,object_store=warn";

/// The target of the spans that carry IDs. It is always enabled, so that a warning has them under any filter.
pub const SPAN_TARGET: &str = "base_telemetry::span";

#[derive(Debug, thiserror::Error)]
pub enum TelemetryError {
    #[error("ROADSTEAD_LOG is not a filter such as `info,store_raft=debug`")]
    Filter(#[source] tracing_subscriber::filter::ParseError),
    #[error("failed to set up OTLP export to {endpoint}")]
    Otlp {
        endpoint: String,
        #[source]
        cause: opentelemetry_otlp::ExporterBuildError,
    },
    #[error("tracing is already initialized")]
    AlreadyInitialized(#[source] tracing_subscriber::util::TryInitError),
}

/// Configuration of logging and trace export.
#[derive(Debug, Clone, Default)]
pub struct TelemetryOptions {
    /// The service name in traces, such as `roadstead-cell`.
    pub service: String,
    /// The log filter, such as `info,store_raft=debug`.
    pub filter: String,
    /// Write JSON lines instead of human-readable text.
    pub json: bool,
    /// The collector's URL, such as `http://127.0.0.1:4317`. `None` disables export.
    pub otlp_endpoint: Option<String>,
}

impl TelemetryOptions {
    /// Reads the options from `ROADSTEAD_LOG`, `ROADSTEAD_LOG_FORMAT` (`text` or `json`) and the standard
    /// `OTEL_EXPORTER_OTLP_TRACES_ENDPOINT` or `OTEL_EXPORTER_OTLP_ENDPOINT`. The SDK reads the other `OTEL_`
    /// variables itself: headers, resource attributes, sampler, batch sizes.
    pub fn from_env(service: &str) -> TelemetryOptions {
        let endpoint = |name: &str| std::env::var(name).ok().filter(|url| !url.is_empty());
        TelemetryOptions {
            service: service.to_owned(),
            filter: std::env::var("ROADSTEAD_LOG").unwrap_or_else(|_| DEFAULT_FILTER.to_owned()),
            json: std::env::var("ROADSTEAD_LOG_FORMAT").is_ok_and(|format| format == "json"),
            otlp_endpoint: endpoint("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT")
                .or_else(|| endpoint("OTEL_EXPORTER_OTLP_ENDPOINT")),
        }
    }
}

/// Flushes buffered spans when dropped, waiting a few seconds at most. `main` holds it until it returns.
#[must_use]
#[derive(Debug)]
pub struct TelemetryGuard {
    provider: Option<SdkTracerProvider>,
}

impl Drop for TelemetryGuard {
    fn drop(&mut self) {
        if let Some(provider) = &self.provider
            && let Err(error) = provider.shutdown_with_timeout(export::FLUSH_TIMEOUT)
        {
            tracing::debug!(error = %base_error::chain(&error), "failed to flush the remaining spans");
        }
    }
}

/// Installs the global tracing subscriber. If an OTLP endpoint is set, call this inside a tokio runtime.
///
/// # Errors
/// Fails if the filter is invalid, the exporter cannot be built, or a subscriber is already installed.
pub fn init(options: &TelemetryOptions) -> Result<TelemetryGuard, TelemetryError> {
    let (subscriber, guard) = subscriber(options, std::io::stderr)?;
    subscriber.try_init().map_err(TelemetryError::AlreadyInitialized)?;
    // A directive such as `[request{verb=get}]=debug` needs the span before it can enable a line.
    if !options.filter.contains('[') {
        lazy_span::allow_deferral();
    }
    Ok(guard)
}

/// Builds the subscriber that [`init`] installs, with the log written to `log`. Tests use this because they
/// share a process. The first exporter of a process receives all of its traces.
pub fn subscriber<W>(
    options: &TelemetryOptions,
    log: W,
) -> Result<(impl Subscriber + Send + Sync + use<W>, TelemetryGuard), TelemetryError>
where
    W: for<'a> tracing_subscriber::fmt::MakeWriter<'a> + Send + Sync + 'static,
{
    let filter = EnvFilter::try_new(&options.filter).map_err(TelemetryError::Filter)?;
    // The SDK logs an error for every rejected batch. The `export` module logs the outage once instead.
    let filter = match "opentelemetry=off".parse() {
        Ok(directive) if !options.filter.contains("opentelemetry") => filter.add_directive(directive),
        _ => filter,
    };
    let filter = filter.add_directive(format!("{SPAN_TARGET}=info").parse().map_err(TelemetryError::Filter)?);

    let use_color = std::io::IsTerminal::is_terminal(&std::io::stderr());
    let log_layer = tracing_subscriber::fmt::layer().with_writer(log);
    let log_layer =
        if options.json { log_layer.json().boxed() } else { log_layer.with_ansi(use_color).boxed() };

    let provider = options
        .otlp_endpoint
        .as_deref()
        .map(|url| export::tracer_provider(&options.service, url))
        .transpose()?;
    if let Some(provider) = &provider {
        trace::TRACER.get_or_init(|| provider.tracer("roadstead"));
    }

    Ok((
        tracing_subscriber::registry()
            .with(filter)
            .with(rate_limit::LogRateLimit::default())
            .with(log_layer)
            .with(lazy_span::EnterLazySpan),
        TelemetryGuard { provider },
    ))
}
