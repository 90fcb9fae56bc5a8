//! Tests which lines of libraries the default log filter keeps.

use base_telemetry::{DEFAULT_FILTER, TelemetryOptions};

use crate::no_collector::LogBuffer;

#[test]
fn retries_of_the_object_store_are_not_logged() {
    let log = LogBuffer::default();
    let writer = log.clone();
    let options = TelemetryOptions { filter: DEFAULT_FILTER.to_owned(), ..TelemetryOptions::default() };
    let (subscriber, _guard) = base_telemetry::subscriber(&options, move || writer.clone()).unwrap();

    tracing::subscriber::with_default(subscriber, || {
        tracing::info!(target: "object_store::client::retry", "backing off");
        tracing::info!("the backup store is available again");
    });

    let text = String::from_utf8(log.0.lock().unwrap().clone()).unwrap();
    assert!(text.contains("available again") && !text.contains("backing off"), "{text}");
}
