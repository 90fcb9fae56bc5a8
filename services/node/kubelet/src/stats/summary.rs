//! `/stats/summary`: the Summary API, `stats/v1alpha1`.

use std::collections::HashMap;
use std::sync::Arc;

use base_clock::rfc3339;
use node_volumes::DiskUsage;
use serde_json::{Value, json};

use super::disk::{self, PodDisk};
use super::node::{self, Filesystem, Interface};
use super::{ClaimSample, PodSample, Sample, Snapshot, rates};
use crate::pod::PodExt;
use crate::pods::Pods;
use crate::shared::Shared;

/// The document. Takes half a second when it sees a container for the first time, to learn its use of the CPU.
pub async fn summary(shared: &Arc<Shared>, pods: &Pods, only_cpu_and_memory: bool) -> Value {
    let read = || {
        // Under the lock, so that readings arrive in their order.
        let mut rates = shared.stats.rates.lock();
        let snapshot = Snapshot::take(shared, pods);
        let counters = snapshot.samples().map(|one| (one.path.as_str(), one.usage.cpu_ns));
        let nanocores = rates.update(counters, shared.config.clock.monotonic());
        (snapshot, nanocores)
    };
    let (mut snapshot, mut nanocores) = read();
    if nanocores.len() < snapshot.samples().count() {
        tokio::time::sleep(rates::SHORTEST).await;
        (snapshot, nanocores) = read();
        // What has started just now is in the next summary.
        snapshot.pods.retain(|pod| {
            pod.containers
                .iter()
                .map(|one| &one.sample)
                .chain([&pod.sample])
                .all(|one| nanocores.contains_key(&one.path))
        });
    }
    let writer = Writer { time: rfc3339(snapshot.time), nanocores };
    let mut of_node = writer.sample(&snapshot.node);
    of_node["nodeName"] = json!(shared.config.node_name);
    let mut of_pods: Vec<Value> = snapshot.pods.iter().map(|pod| writer.pod(pod)).collect();
    if only_cpu_and_memory {
        return json!({ "node": of_node, "pods": of_pods });
    }

    let (node_fs, image_fs) = (node::node_fs(shared), node::image_fs(shared).await);
    let (node_fs, image_fs) = (node_fs.unwrap_or_default(), image_fs.unwrap_or_default());
    let pids = node::pids().unwrap_or_default();
    of_node["fs"] = writer.filesystem(node_fs, None);
    of_node["runtime"] = json!({ "imageFs": writer.filesystem(image_fs, None) });
    of_node["rlimit"] = json!({ "time": writer.time, "maxpid": pids.capacity, "curproc": pids.used() });
    of_node["network"] = writer.network(&node::interfaces(std::process::id()));
    let documents: Vec<_> = snapshot.pods.iter().map(|one| one.pod.clone()).collect();
    let (disks, claims) = tokio::join!(disk::measure(shared, &documents), snapshot.claims(shared));
    for ((pod, told), (disk, claims)) in snapshot.pods.iter().zip(&mut of_pods).zip(disks.iter().zip(&claims))
    {
        for (index, container) in pod.containers.iter().enumerate() {
            let used = disk.containers.get(&container.name).copied().unwrap_or_default();
            told["containers"][index]["rootfs"] = writer.filesystem(image_fs, Some(used.rootfs));
            told["containers"][index]["logs"] = writer.filesystem(node_fs, Some(used.logs));
        }
        told["volume"] = writer.volumes(pod, node_fs, disk, claims);
        told["ephemeral-storage"] = writer.filesystem(node_fs, Some(disk.total()));
        told["network"] = writer.network(&pod.interfaces(shared));
        told["process_stats"] = json!({ "process_count": pod.sample.usage.tasks });
    }
    json!({ "node": of_node, "pods": of_pods })
}

struct Writer {
    time: String,
    /// By cgroup.
    nanocores: HashMap<String, u64>,
}

impl Writer {
    fn pod(&self, one: &PodSample) -> Value {
        let mut told = self.sample(&one.sample);
        told["podRef"] =
            json!({ "name": one.pod.name(), "namespace": one.pod.namespace(), "uid": one.pod.uid() });
        told["containers"] =
            one.containers.iter().map(|one| named(&one.name, self.sample(&one.sample))).collect();
        told
    }

    fn sample(&self, sample: &Sample) -> Value {
        let Sample { path, started, usage } = sample;
        let mut memory = json!({
            "time": self.time,
            "usageBytes": usage.memory_bytes,
            "workingSetBytes": usage.working_set_bytes,
            "rssBytes": usage.rss_bytes,
            "pageFaults": usage.page_faults,
            "majorPageFaults": usage.major_page_faults,
        });
        if let Some(limit) = usage.memory_limit_bytes {
            memory["availableBytes"] = json!(limit.saturating_sub(usage.working_set_bytes));
        }
        let nanocores = self.nanocores.get(path);
        let cpu =
            json!({ "time": self.time, "usageNanoCores": nanocores, "usageCoreNanoSeconds": usage.cpu_ns });
        json!({ "startTime": rfc3339(*started), "cpu": cpu, "memory": memory })
    }

    fn volumes(&self, pod: &PodSample, node_fs: Filesystem, disk: &PodDisk, claims: &[ClaimSample]) -> Value {
        let empty_dirs =
            disk.empty_dirs.iter().map(|(name, used)| named(name, self.filesystem(node_fs, Some(*used))));
        let claims = claims.iter().map(|one| {
            let mut told = named(&one.volume, self.filesystem(one.filesystem, None));
            told["pvcRef"] = json!({ "name": one.claim, "namespace": pod.pod.namespace() });
            told
        });
        empty_dirs.chain(claims).collect()
    }

    /// A file system, or somebody's `part` of it.
    fn filesystem(&self, Filesystem { bytes, inodes }: Filesystem, part: Option<DiskUsage>) -> Value {
        let used = part.unwrap_or(DiskUsage { bytes: bytes.used(), inodes: inodes.used() });
        json!({
            "time": self.time,
            "availableBytes": bytes.available,
            "capacityBytes": bytes.capacity,
            "usedBytes": used.bytes,
            "inodesFree": inodes.available,
            "inodes": inodes.capacity,
            "inodesUsed": used.inodes,
        })
    }

    fn network(&self, interfaces: &[Interface]) -> Value {
        let counters = |one: &Interface| {
            let ([rx_bytes, _, rx_errors, _], [tx_bytes, _, tx_errors, _]) = (one.received, one.transmitted);
            named(
                &one.name,
                json!({ "rxBytes": rx_bytes, "rxErrors": rx_errors, "txBytes": tx_bytes, "txErrors": tx_errors }),
            )
        };
        let mut told =
            interfaces.iter().find(|one| one.name == "eth0").map_or(json!({ "name": "" }), counters);
        told["time"] = json!(self.time);
        told["interfaces"] = interfaces.iter().map(counters).collect();
        told
    }
}

fn named(name: &str, mut told: Value) -> Value {
    told["name"] = json!(name);
    told
}
