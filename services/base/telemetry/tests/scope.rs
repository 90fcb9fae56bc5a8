//! Tests which IDs a log line gets, and whose budget it uses.

use std::cell::Cell;

use base_ids::{ClusterId, OrgId};
use base_telemetry::{TelemetryOptions, in_cluster, in_organization, inherit, record_cluster};
use tracing_subscriber::util::SubscriberInitExt;

use crate::no_collector::LogBuffer;

thread_local! {
    static RUNNING: Cell<Option<ClusterId>> = const { Cell::new(None) };
}

/// While a scoped subscriber exists, `tracing` ignores the spans that are created for a line.
#[tokio::test]
#[ignore = "needs a process of its own; run `cargo xtask test`"]
async fn a_line_has_the_ids_and_the_budget_of_its_work() {
    let log = LogBuffer::default();
    let writer = log.clone();
    let options = TelemetryOptions { filter: "warn".to_owned(), json: true, ..TelemetryOptions::default() };
    let (subscriber, _guard) = base_telemetry::subscriber(&options, move || writer.clone()).unwrap();
    subscriber.init();
    base_telemetry::set_cluster_source(|| RUNNING.get());
    let noisy = ClusterId::generate();
    let quiet = ClusterId::generate();
    let organization = OrgId::generate();

    // Both clusters log from the same place.
    for (cluster, lines) in [(noisy, 10_000), (quiet, 1)] {
        RUNNING.set(Some(cluster));
        (0..lines).for_each(|_| tracing::warn!("case: thread"));
    }
    RUNNING.set(None);
    tracing::warn!("case: none");
    in_cluster(noisy, async { tracing::warn!("case: suppressed") }).await;
    let inheriting = async { tokio::spawn(inherit(async { tracing::warn!("case: inherited") })).await };
    in_cluster(quiet, inheriting).await.unwrap();
    in_organization(organization, async {
        tracing::warn!("case: organization");
        record_cluster(quiet);
        tracing::warn!("case: recorded");
        record_cluster(noisy);
        tracing::warn!("case: recorded");
    })
    .await;

    let text = String::from_utf8(log.0.lock().unwrap().clone()).unwrap();
    let ids =
        [("noisy", noisy.to_string()), ("quiet", quiet.to_string()), ("acme", organization.to_string())];
    let describe = |line: &str| {
        let case = line.split_once("case: ").unwrap().1.split('"').next().unwrap();
        let names = ids.iter().filter(|(_, id)| line.contains(id)).map(|(name, _)| *name);
        format!("{case}: {}", names.collect::<Vec<_>>().join(" "))
    };
    let mut actual: Vec<String> = text.lines().map(describe).collect();
    assert!(actual.len() < 2000, "{} lines", actual.len());
    actual.dedup();
    let expected = [
        "thread: noisy",
        "thread: quiet",
        "none: ",
        "inherited: quiet",
        "organization: acme",
        "recorded: quiet acme",
    ];
    assert_eq!(actual, expected);
}
