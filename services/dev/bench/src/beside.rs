//! Ours and another API server under the same load, one after the other on the same machine.
//!
//! The other is whatever answers at `--beside`; it is told apart by nothing but its address. The CPU that is
//! counted is that of all processes a request goes through: gateway and cell here, `--pids` there.

use std::time::Duration;

use anyhow::{Context, Result};
use dev_testkit::Fleet;
use reqwest::{Method, StatusCode};
use serde_json::json;

use crate::Arguments;
use crate::load::{self, Defined, Lists, Watched, Writes};
use crate::subject::Subject;
use crate::table::Pair;

/// Everything that is left there is in it, and goes with it.
const NAMESPACE: &str = "roadstead-bench";

/// Until memory that is only waiting to be given back has been.
const SETTLE: Duration = Duration::from_secs(15);

/// How often a collection is deleted until it is gone.
const TRIES: usize = 20;

struct Measured {
    writes: Writes,
    bytes_each: f64,
    lists: Lists,
    watched: Watched,
    defined: Defined,
}

/// Rows of two figures each.
pub async fn compare(fleet: &Fleet, other: &Subject, arguments: &Arguments) -> Result<Vec<Pair>> {
    let ours = Subject::cluster(fleet, fleet.kubeconfig()?)?;
    let ours = measure(&ours, arguments).await.context("failed to benchmark Roadstead")?;
    let measured = measure(other, arguments).await.context("failed to benchmark the other server")?;
    clean_up(other).await?;
    Ok(pairs(&ours, &measured, arguments))
}

async fn measure(on: &Subject, arguments: &Arguments) -> Result<Measured> {
    on.client()?.create("/api/v1/namespaces", &json!({"metadata": {"name": NAMESPACE}})).await?;
    let watched = load::watchers(on, NAMESPACE, arguments.watchers, arguments.events).await?;
    let defined = load::definitions(on, NAMESPACE, arguments.definitions).await?;
    tokio::time::sleep(SETTLE).await;
    let before = on.memory_bytes()?;
    let writes = load::writes(on, NAMESPACE, arguments.writes).await?;
    tokio::time::sleep(SETTLE).await;
    let bytes_each = on.memory_bytes()?.saturating_sub(before) as f64 / arguments.writes as f64;
    let lists = load::lists(on, NAMESPACE, arguments.pods).await?;
    Ok(Measured { writes, bytes_each, lists, watched, defined })
}

fn pairs(ours: &Measured, other: &Measured, arguments: &Arguments) -> Vec<Pair> {
    let percentile = |of: fn(&Measured) -> &hdrhistogram::Histogram<u64>, part: f64| {
        [ours, other].map(|one| of(one).value_at_quantile(part) as f64 / 1000.0)
    };
    let each = |of: fn(&Measured) -> f64| [of(ours), of(other)];
    let creates =
        format!("creates of 1 KiB ConfigMaps, {} in flight, {}", load::IN_FLIGHT, ours.writes.count);
    let list = format!("list of {} pods ({:.1} MB)", arguments.pods, ours.lists.bytes as f64 / 1e6);
    let watch = format!("write to receipt, {} watchers x {} events", arguments.watchers, arguments.events);
    vec![
        Pair::more(
            format!("{creates}, per CPU second"),
            "",
            each(|one| one.writes.per_cpu_second()),
            "3 times",
        ),
        Pair::more("the same, per second", "", each(|one| one.writes.per_second()), ""),
        Pair::less("the same, p50", "ms", percentile(|one| &one.writes.times, 0.5), ""),
        Pair::less("the same, p99", "ms", percentile(|one| &one.writes.times, 0.99), "no worse"),
        Pair::less("memory per object", "bytes", each(|one| one.bytes_each), ""),
        Pair::less(format!("{list}, p50"), "ms", percentile(|one| &one.lists.whole, 0.5), "10 times"),
        Pair::less("the same, to the first byte", "ms", percentile(|one| &one.lists.first_byte, 0.5), ""),
        Pair::less("the same, CPU", "ms", each(|one| one.lists.cpu_seconds_each * 1000.0), ""),
        Pair::less("the same as protobuf, p50", "ms", percentile(|one| &one.lists.protobuf, 0.5), ""),
        Pair::less(format!("{watch}, p50"), "ms", percentile(|one| &one.watched.times, 0.5), ""),
        Pair::less("the same, p99", "ms", percentile(|one| &one.watched.times, 0.99), "4 times"),
        Pair::less("the same, CPU per received event", "µs", each(|one| one.watched.cpu_micros_each), ""),
        Pair::less(
            format!("CRD creation to first custom resource, p50 of {}", arguments.definitions),
            "ms",
            percentile(|one| &one.defined.usable, 0.5),
            "",
        ),
    ]
}

/// Nobody may be there to empty a namespace that is deleted, so it is done from here.
async fn clean_up(other: &Subject) -> Result<()> {
    let api = other.client()?;
    let namespace = format!("/api/v1/namespaces/{NAMESPACE}");
    for kind in ["configmaps", "pods"] {
        let path = format!("{namespace}/{kind}?gracePeriodSeconds=0");
        // A server gives up on what takes it over a minute; what it has deleted until then stays deleted.
        for _ in 0..TRIES {
            let answer = api.request(Method::DELETE, &path).timeout(Duration::from_secs(600)).send().await?;
            if answer.status() != StatusCode::GATEWAY_TIMEOUT {
                answer.error_for_status()?;
                break;
            }
        }
    }
    api.call(Method::DELETE, &namespace, None).await?;
    let nothing_left = json!({"metadata": {"name": NAMESPACE}, "spec": {"finalizers": []}});
    api.call(Method::PUT, &format!("{namespace}/finalize"), Some(&nothing_left)).await?;
    Ok(())
}
