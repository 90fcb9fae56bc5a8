//! Exports spans to an OpenTelemetry collector over gRPC.
//!
//! An unavailable collector must not affect serving. Spans wait in the SDK's queue of 2,048 and are dropped
//! when it is full. A dedicated thread sends them, so request handlers never wait. `HealthLoggingExporter`
//! logs once when the collector fails and once when it recovers.
//!
//! Not here: metrics, which are scraped as text, and logs, which are written to standard error.

use std::sync::Mutex;
use std::time::Duration;

use opentelemetry_otlp::{SpanExporter, WithExportConfig};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::trace::{SdkTracerProvider, SpanData};

use crate::TelemetryError;

/// Timeout for sending one batch. It is shorter than `FLUSH_TIMEOUT`, so that a collector that accepts
/// connections but never responds does not delay process exit.
const SEND_TIMEOUT: Duration = Duration::from_secs(2);

/// Time that process exit waits for buffered spans to be sent.
pub(crate) const FLUSH_TIMEOUT: Duration = Duration::from_secs(3);

/// Builds the tracer provider. Call this inside a tokio runtime, which runs the connection's tasks.
pub(crate) fn tracer_provider(service: &str, endpoint: &str) -> Result<SdkTracerProvider, TelemetryError> {
    let exporter = SpanExporter::builder()
        .with_tonic()
        .with_endpoint(endpoint)
        .with_timeout(SEND_TIMEOUT)
        .build()
        .map_err(|cause| TelemetryError::Otlp { endpoint: endpoint.to_owned(), cause })?;
    let exporter = HealthLoggingExporter {
        exporter,
        endpoint: endpoint.to_owned(),
        health: Mutex::new(CollectorHealth::Unknown),
    };
    let resource = Resource::builder().with_service_name(service.to_owned()).build();
    Ok(SdkTracerProvider::builder().with_batch_exporter(exporter).with_resource(resource).build())
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CollectorHealth {
    Unknown,
    Available,
    Unavailable,
}

/// Wraps an exporter and logs changes in the collector's availability instead of every failed batch.
#[derive(Debug)]
struct HealthLoggingExporter {
    exporter: SpanExporter,
    endpoint: String,
    health: Mutex<CollectorHealth>,
}

impl HealthLoggingExporter {
    fn record_result(&self, result: &OTelSdkResult) {
        let current = if result.is_ok() { CollectorHealth::Available } else { CollectorHealth::Unavailable };
        let previous = {
            let mut health = self.health.lock().unwrap_or_else(|poisoned| poisoned.into_inner());
            std::mem::replace(&mut *health, current)
        };
        let endpoint = &self.endpoint;
        match (previous, result) {
            (CollectorHealth::Unknown | CollectorHealth::Available, Err(error)) => tracing::warn!(
                endpoint,
                error = %base_error::chain(&error),
                "failed to export spans to the OpenTelemetry collector; dropping spans until it recovers"
            ),
            (CollectorHealth::Unavailable, Ok(())) => {
                tracing::info!(endpoint, "the OpenTelemetry collector is accepting spans again");
            }
            (CollectorHealth::Unavailable, Err(_))
            | (CollectorHealth::Unknown | CollectorHealth::Available, Ok(())) => {}
        }
    }
}

impl opentelemetry_sdk::trace::SpanExporter for HealthLoggingExporter {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let result = self.exporter.export(batch).await;
        self.record_result(&result);
        result
    }

    fn shutdown_with_timeout(&self, timeout: Duration) -> OTelSdkResult {
        self.exporter.shutdown_with_timeout(timeout)
    }

    fn force_flush(&self) -> OTelSdkResult {
        self.exporter.force_flush()
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.exporter.set_resource(resource);
    }
}
