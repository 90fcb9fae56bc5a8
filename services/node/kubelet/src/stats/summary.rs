//! `/stats/summary`: the Summary API, `stats/v1alpha1`.

use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;

use base_clock::rfc3339;
use node_volumes::DiskUsage;
use serde_json::{Value, json};

use super::disk::{self, PodDisk};
use super::node::{self, FilesystemStats, InterfaceStats};
use super::{CgroupSample, ClaimSample, PodSample, StatsSnapshot, cgroup, io, rates};
use crate::context::KubeletContext;
use crate::pod::PodExt;
use crate::pods::PodManager;

/// Returns the summary. Takes half a second if a container is new, to measure its CPU rate.
pub async fn summary(kubelet: &Arc<KubeletContext>, pods: &PodManager, only_cpu_and_memory: bool) -> Value {
    let system_cgroups = system_cgroups(kubelet).await;
    let read = || {
        // Hold the lock, so that readings are recorded in order.
        let mut rates = kubelet.stats.rates.lock();
        let snapshot = StatsSnapshot::take(kubelet, pods);
        let system = system_samples(kubelet, &system_cgroups);
        // Processes can share a cgroup, which must be recorded once.
        let samples = snapshot.samples().chain(system.iter().map(|(_, sample)| sample));
        let counters: HashMap<&str, u64> =
            samples.map(|item| (item.path.as_str(), item.usage.cpu_ns)).collect();
        let nanocores = rates.update(counters.into_iter(), kubelet.config.clock.monotonic());
        (snapshot, system, nanocores)
    };
    let (mut snapshot, mut system, mut nanocores) = read();
    if snapshot.samples().any(|sample| !nanocores.contains_key(&sample.path)) {
        tokio::time::sleep(rates::MIN_WINDOW).await;
        (snapshot, system, nanocores) = read();
        // Pods with a container that has just started appear in the next summary.
        snapshot.pods.retain(|pod| {
            pod.containers
                .iter()
                .map(|item| &item.sample)
                .chain([&pod.sample])
                .all(|item| nanocores.contains_key(&item.path))
        });
    }
    let writer = SummaryWriter { kubelet: kubelet.clone(), time: rfc3339(snapshot.time), nanocores };
    let mut node_stats = writer.sample(&snapshot.node);
    node_stats["nodeName"] = json!(kubelet.config.node_name);
    node_stats["systemContainers"] =
        system.iter().map(|(name, sample)| with_name(name, writer.sample(sample))).collect();
    let mut pod_stats: Vec<Value> = snapshot.pods.iter().map(|pod| writer.pod(pod)).collect();
    if only_cpu_and_memory {
        return json!({ "node": node_stats, "pods": pod_stats });
    }

    let node_fs = node::node_fs(kubelet);
    let image_fs = node::image_fs(kubelet).await;
    let node_fs = node_fs.unwrap_or_default();
    let image_fs = image_fs.unwrap_or_default();
    let pids = node::pids().unwrap_or_default();
    node_stats["fs"] = writer.filesystem(node_fs, None);
    let runtime_fs = writer.filesystem(image_fs, None);
    node_stats["runtime"] = json!({ "imageFs": runtime_fs, "containerFs": runtime_fs });
    node_stats["rlimit"] = json!({ "time": writer.time, "maxpid": pids.capacity, "curproc": pids.used() });
    node_stats["network"] = writer.network(&node::interfaces(std::process::id()));
    let measured_pods: Vec<_> = snapshot.pods.iter().map(|item| item.pod.clone()).collect();
    let (disks, claims) =
        tokio::join!(disk::measure(kubelet, pods, &measured_pods), snapshot.claims(kubelet));
    for ((pod, stats), (disk, claims)) in
        snapshot.pods.iter().zip(&mut pod_stats).zip(disks.iter().zip(&claims))
    {
        for (index, container) in pod.containers.iter().enumerate() {
            let used = disk.containers.get(&container.name).copied().unwrap_or_default();
            stats["containers"][index]["rootfs"] = writer.filesystem(image_fs, Some(used.rootfs));
            stats["containers"][index]["logs"] = writer.filesystem(node_fs, Some(used.logs));
        }
        stats["volume"] = writer.volumes(pod, node_fs, disk, claims);
        stats["ephemeral-storage"] = writer.filesystem(node_fs, Some(disk.total()));
        stats["network"] = writer.network(&pod.interfaces(kubelet));
        stats["process_stats"] = json!({ "process_count": pod.sample.usage.tasks });
    }
    json!({ "node": node_stats, "pods": pod_stats })
}

/// Returns the cgroups of upstream's system containers, by name. `misc` has the processes of a machine without systemd.
async fn system_cgroups(kubelet: &KubeletContext) -> Vec<(&'static str, String)> {
    let runtime = tokio::net::UnixStream::connect(&kubelet.config.cri_socket).await.ok();
    let runtime = runtime.and_then(|stream| stream.peer_cred().ok()?.pid()).map(|pid| pid.to_string());
    let init = (!Path::new("/run/systemd/system").exists()).then_some("1");
    let processes = [("kubelet", Some("self")), ("runtime", runtime.as_deref()), ("misc", init)];
    let cgroups = processes
        .into_iter()
        .filter_map(|(name, process)| Some((name, cgroup::of_process(&kubelet.cgroups, process?)?)));
    // The root stands for the node.
    cgroups.filter(|(_, path)| path != "/").chain([("pods", kubelet.cgroups.pods_path())]).collect()
}

fn system_samples(
    kubelet: &KubeletContext,
    cgroups: &[(&'static str, String)],
) -> Vec<(&'static str, CgroupSample)> {
    let sample = |(name, path): &(&'static str, String)| {
        let usage = cgroup::read(&kubelet.cgroups, path)?;
        Some((*name, CgroupSample { path: path.clone(), started: kubelet.stats.started, usage }))
    };
    cgroups.iter().filter_map(sample).collect()
}

struct SummaryWriter {
    kubelet: Arc<KubeletContext>,
    time: String,
    /// By cgroup.
    nanocores: HashMap<String, u64>,
}

impl SummaryWriter {
    fn pod(&self, item: &PodSample) -> Value {
        let mut stats = self.sample(&item.sample);
        stats["podRef"] =
            json!({ "name": item.pod.name(), "namespace": item.pod.namespace(), "uid": item.pod.uid() });
        stats["containers"] =
            item.containers.iter().map(|item| with_name(&item.name, self.sample(&item.sample))).collect();
        stats
    }

    fn sample(&self, sample: &CgroupSample) -> Value {
        let CgroupSample { path, started, usage } = sample;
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
        let swap = json!({ "time": self.time, "swapUsageBytes": usage.swap_bytes });
        let mut stats = json!({ "startTime": rfc3339(*started), "cpu": cpu, "memory": memory, "swap": swap });

        for resource in ["cpu", "memory", "io"] {
            let pressure = io::pressure(&self.kubelet.cgroups, &sample.cgroup(&self.kubelet), resource);
            // As upstream, the CPU and memory have zeros where the kernel reports no pressure.
            if let Some(pressure) = pressure.or_else(|| (resource != "io").then(io::PressureStats::default)) {
                stats[resource]["time"] = json!(self.time);
                stats[resource]["psi"] = json!(pressure);
            }
        }
        stats
    }

    fn volumes(
        &self,
        pod: &PodSample,
        node_fs: FilesystemStats,
        disk: &PodDisk,
        claims: &[ClaimSample],
    ) -> Value {
        let empty_dirs =
            disk.empty_dirs.iter().map(|(name, used)| with_name(name, self.filesystem(node_fs, Some(*used))));
        let claims = claims.iter().map(|sample| {
            let mut stats = with_name(&sample.volume, self.filesystem(sample.filesystem, None));
            stats["pvcRef"] = json!({ "name": sample.claim, "namespace": pod.pod.namespace() });
            stats
        });
        empty_dirs.chain(claims).collect()
    }

    /// Returns the stats of a file system. With `part`, the used amounts are those of that part.
    fn filesystem(
        &self,
        FilesystemStats { bytes, inodes }: FilesystemStats,
        part: Option<DiskUsage>,
    ) -> Value {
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

    fn network(&self, interfaces: &[InterfaceStats]) -> Value {
        let counters = |interface: &InterfaceStats| {
            let ([rx_bytes, _, rx_errors, _], [tx_bytes, _, tx_errors, _]) =
                (interface.received, interface.transmitted);
            with_name(
                &interface.name,
                json!({ "rxBytes": rx_bytes, "rxErrors": rx_errors, "txBytes": tx_bytes, "txErrors": tx_errors }),
            )
        };
        let mut stats = interfaces
            .iter()
            .find(|interface| interface.name == "eth0")
            .map_or(json!({ "name": "" }), counters);
        stats["time"] = json!(self.time);
        stats["interfaces"] = interfaces.iter().map(counters).collect();
        stats
    }
}

fn with_name(name: &str, mut stats: Value) -> Value {
    stats["name"] = json!(name);
    stats
}
