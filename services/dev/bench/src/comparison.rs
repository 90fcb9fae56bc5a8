//! Compares Roadstead with another API server under the same load, one after the other on the same machine.
//!
//! The other server is the one at the `--beside` URL, and gets no special treatment. CPU time covers all
//! processes that handle a request: the gateway and the cell for Roadstead, and `--pids` for the other
//! server.

use std::time::Duration;

use anyhow::{Context, Result};
use dev_testkit::TestFleet;
use reqwest::{Method, StatusCode};
use serde_json::json;

use crate::BenchArgs;
use crate::load::{self, CrdStats, ListStats, WatchStats, WriteStats};
use crate::subject::ServerUnderTest;
use crate::table::ComparisonRow;

/// All namespaced benchmark objects are created in this namespace and deleted with it.
const NAMESPACE: &str = "roadstead-bench";

/// Time to wait for the allocator to return unused memory.
const SETTLE_TIME: Duration = Duration::from_secs(15);

/// Maximum number of attempts to delete a collection.
const MAX_DELETE_ATTEMPTS: usize = 20;

struct ServerResults {
    writes: WriteStats,
    bytes_per_object: f64,
    lists: ListStats,
    watches: WatchStats,
    crds: CrdStats,
}

/// Benchmarks both servers and returns rows with one value for each.
pub async fn compare(
    fleet: &TestFleet,
    other: &ServerUnderTest,
    arguments: &BenchArgs,
) -> Result<Vec<ComparisonRow>> {
    let roadstead = ServerUnderTest::cluster(fleet, fleet.kubeconfig()?)?;
    let roadstead = measure(&roadstead, arguments).await.context("failed to benchmark Roadstead")?;
    let other_results = measure(other, arguments).await.context("failed to benchmark the other server")?;
    clean_up(other).await?;
    Ok(comparison_rows(&roadstead, &other_results, arguments))
}

async fn measure(server: &ServerUnderTest, arguments: &BenchArgs) -> Result<ServerResults> {
    server.client()?.create("/api/v1/namespaces", &json!({"metadata": {"name": NAMESPACE}})).await?;
    let watches = load::watchers(server, NAMESPACE, arguments.watchers, arguments.events).await?;
    let crds = load::definitions(server, NAMESPACE, arguments.definitions).await?;
    tokio::time::sleep(SETTLE_TIME).await;
    let before = server.memory_bytes()?;
    let writes = load::writes(server, NAMESPACE, arguments.writes).await?;
    tokio::time::sleep(SETTLE_TIME).await;
    let bytes_per_object = server.memory_bytes()?.saturating_sub(before) as f64 / arguments.writes as f64;
    let lists = load::lists(server, NAMESPACE, arguments.pods).await?;
    Ok(ServerResults { writes, bytes_per_object, lists, watches, crds })
}

fn comparison_rows(
    roadstead: &ServerResults,
    other: &ServerResults,
    arguments: &BenchArgs,
) -> Vec<ComparisonRow> {
    let percentile = |select: fn(&ServerResults) -> &hdrhistogram::Histogram<u64>, quantile: f64| {
        [roadstead, other].map(|results| select(results).value_at_quantile(quantile) as f64 / 1000.0)
    };
    let for_both = |select: fn(&ServerResults) -> f64| [select(roadstead), select(other)];
    let creates =
        format!("creates of 1 KiB ConfigMaps, {} in flight, {}", load::IN_FLIGHT, roadstead.writes.count);
    let list = format!("list of {} pods ({:.1} MB)", arguments.pods, roadstead.lists.bytes as f64 / 1e6);
    let watch = format!("write to receipt, {} watchers x {} events", arguments.watchers, arguments.events);
    vec![
        ComparisonRow::higher_is_better(
            format!("{creates}, per CPU second"),
            "",
            for_both(|results| results.writes.per_cpu_second()),
            "3 times",
        ),
        ComparisonRow::higher_is_better(
            "the same, per second",
            "",
            for_both(|results| results.writes.per_second()),
            "",
        ),
        ComparisonRow::lower_is_better(
            "the same, p50",
            "ms",
            percentile(|results| &results.writes.latencies, 0.5),
            "",
        ),
        ComparisonRow::lower_is_better(
            "the same, p99",
            "ms",
            percentile(|results| &results.writes.latencies, 0.99),
            "no worse",
        ),
        ComparisonRow::lower_is_better(
            "memory per object",
            "bytes",
            for_both(|results| results.bytes_per_object),
            "",
        ),
        ComparisonRow::lower_is_better(
            format!("{list}, p50"),
            "ms",
            percentile(|results| &results.lists.full_response, 0.5),
            "10 times",
        ),
        ComparisonRow::lower_is_better(
            "the same, to the first byte",
            "ms",
            percentile(|results| &results.lists.first_byte, 0.5),
            "",
        ),
        ComparisonRow::lower_is_better(
            "the same, CPU",
            "ms",
            for_both(|results| results.lists.cpu_seconds_per_list * 1000.0),
            "",
        ),
        ComparisonRow::lower_is_better(
            "the same as protobuf, p50",
            "ms",
            percentile(|results| &results.lists.protobuf, 0.5),
            "",
        ),
        ComparisonRow::lower_is_better(
            format!("{watch}, p50"),
            "ms",
            percentile(|results| &results.watches.latencies, 0.5),
            "",
        ),
        ComparisonRow::lower_is_better(
            "the same, p99",
            "ms",
            percentile(|results| &results.watches.latencies, 0.99),
            "4 times",
        ),
        ComparisonRow::lower_is_better(
            "the same, CPU per received event",
            "µs",
            for_both(|results| results.watches.cpu_micros_per_event),
            "",
        ),
        ComparisonRow::lower_is_better(
            format!("CRD creation to first custom resource, p50 of {}", arguments.definitions),
            "ms",
            percentile(|results| &results.crds.usable, 0.5),
            "",
        ),
    ]
}

/// Empties and finalizes the namespace, because the other server may run without a namespace controller.
async fn clean_up(other: &ServerUnderTest) -> Result<()> {
    let api = other.client()?;
    let namespace = format!("/api/v1/namespaces/{NAMESPACE}");
    for kind in ["configmaps", "pods"] {
        let path = format!("{namespace}/{kind}?gracePeriodSeconds=0");
        // The server times out after one minute. Objects deleted until then stay deleted, so retry.
        for _ in 0..MAX_DELETE_ATTEMPTS {
            let response =
                api.request(Method::DELETE, &path).timeout(Duration::from_secs(600)).send().await?;
            if response.status() != StatusCode::GATEWAY_TIMEOUT {
                response.error_for_status()?;
                break;
            }
        }
    }
    api.call(Method::DELETE, &namespace, None).await?;
    let without_finalizers = json!({"metadata": {"name": NAMESPACE}, "spec": {"finalizers": []}});
    api.call(Method::PUT, &format!("{namespace}/finalize"), Some(&without_finalizers)).await?;
    Ok(())
}
