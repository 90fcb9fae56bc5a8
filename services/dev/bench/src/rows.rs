//! What is measured.

use std::time::{Duration, Instant};

use anyhow::Result;
use base_ids::Slug;
use dev_testkit::{ApiClient, Fleet, Kubeconfig};
use fleet_model::CreateCluster;
use hdrhistogram::Histogram;
use serde_json::json;

use crate::cell::{cpu_ticks, resident_bytes};
use crate::load::{self, IN_FLIGHT, micros};
use crate::subject::Subject;
use crate::table::Row;

/// Idle clusters are measured after their start-up work has settled.
const SETTLE: Duration = Duration::from_secs(10);

/// Create → first successful `create configmap`, one after the other, and what they cost when idle.
pub async fn clusters(fleet: &Fleet, count: usize) -> Result<Vec<Row>> {
    let manager = fleet.client()?;
    let org: Slug = "bench".parse()?;
    manager.create_organization(&org).await?;
    let before = resident_bytes(fleet)?;
    let mut times = Histogram::<u64>::new(3)?;
    for number in 0..count {
        let name: Slug = format!("c{number}").parse()?;
        let started = Instant::now();
        manager.create_cluster(&org, &CreateCluster::named(name.clone())).await?;
        let config = Kubeconfig::parse(&manager.kubeconfig(&org, &name).await?.kubeconfig)?;
        let api = ApiClient::new(&config)?;
        let body = json!({"metadata": {"name": "first"}, "data": {"a": "b"}});
        api.create("/api/v1/namespaces/default/configmaps", &body).await?;
        times.record(micros(started.elapsed()))?;
    }
    tokio::time::sleep(SETTLE).await;
    let each = resident_bytes(fleet)?.saturating_sub(before) / count as u64;
    let cpu_before = cpu_ticks(fleet)?;
    tokio::time::sleep(SETTLE).await;
    let idle = (cpu_ticks(fleet)? - cpu_before) as f64 / SETTLE.as_secs_f64();
    Ok(vec![
        Row::new(
            format!("cluster create to first ConfigMap, {count} clusters, p50"),
            millis(times.value_at_quantile(0.5)),
            "under 50 ms",
        ),
        Row::new("the same, p99", millis(times.value_at_quantile(0.99)), ""),
        Row::new(
            format!("memory of the cell per idle cluster, over {count}"),
            format!("{:.0} KiB", each as f64 / 1024.0),
            "under 1 MiB",
        ),
        Row::new(format!("CPU of the cell with {count} idle clusters"), format!("{idle:.1} % of a core"), ""),
    ])
}

/// Creates of 1 KiB ConfigMaps, each on disk before it is acknowledged.
pub async fn writes(fleet: &Fleet, count: usize) -> Result<Vec<Row>> {
    let found = load::writes(&Subject::cluster(fleet, fleet.kubeconfig()?)?, "default", count).await?;
    Ok(vec![
        Row::new(
            format!("creates of 1 KiB ConfigMaps, {IN_FLIGHT} in flight, fsynced, {count}"),
            format!("{:.0}/s", found.per_second()),
            "",
        ),
        Row::new(
            "the same, per second of the cell's and the gateway's CPU",
            format!("{:.0}", found.per_cpu_second()),
            "3 times kube-apiserver's",
        ),
        Row::new("the same, p50", millis(found.times.value_at_quantile(0.5)), ""),
        Row::new("the same, p99", millis(found.times.value_at_quantile(0.99)), ""),
    ])
}

/// One unpaged list of many pods, as JSON.
pub async fn list(fleet: &Fleet, count: usize) -> Result<Vec<Row>> {
    let subject = Subject::cluster(fleet, fleet.kubeconfig()?)?;
    subject.client()?.create("/api/v1/namespaces", &json!({"metadata": {"name": "many"}})).await?;
    let found = load::lists(&subject, "many", count).await?;
    let mib = found.bytes as f64 / f64::from(1 << 20);
    Ok(vec![
        Row::new(
            format!("list of {count} pods ({mib:.1} MiB of JSON), p50 of {}", found.whole.len()),
            millis(found.whole.value_at_quantile(0.5)),
            "10 times quicker than kube-apiserver",
        ),
        Row::new(
            "the same, to the first byte",
            millis(found.first_byte.value_at_quantile(0.5)),
            "under 5 ms",
        ),
        Row::new("the same as protobuf, p50", millis(found.protobuf.value_at_quantile(0.5)), ""),
    ])
}

pub(crate) fn millis(micros: u64) -> String {
    format!("{:.1} ms", micros as f64 / 1000.0)
}
