//! Usage and available resources of the whole node, from `/proc` and its file systems.
//!
//! A node that has only part of its machine is measured against that part. Its usage is that of its pods, and
//! it is not low on disk while the free space covers its capacity, however full the rest of the disk is.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use super::cgroup::{self, CgroupUsage, field};
use crate::context::KubeletContext;

/// `/proc/stat` counts in hundredths of a second on every architecture that containerd runs on.
pub const TICK_NS: u64 = 10_000_000;

/// The capacity of a resource and the amount still available.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ResourceLevel {
    pub available: u64,
    pub capacity: u64,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct FilesystemStats {
    pub bytes: ResourceLevel,
    pub inodes: ResourceLevel,
}

/// Bytes, packets, errors and drops of one network interface.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InterfaceStats {
    pub name: String,
    pub received: [u64; 4],
    pub transmitted: [u64; 4],
}

impl ResourceLevel {
    pub fn used(self) -> u64 {
        self.capacity.saturating_sub(self.available)
    }
}

impl FilesystemStats {
    /// Reads the file system that contains `path`. Byte counts are capped at `offered_bytes`.
    pub fn read(path: &Path, offered_bytes: u64) -> Option<FilesystemStats> {
        let fs = nix::sys::statvfs::statvfs(path).ok()?;
        let bytes = |blocks: u64| blocks.saturating_mul(fs.fragment_size()).min(offered_bytes);
        Some(FilesystemStats {
            bytes: ResourceLevel { available: bytes(fs.blocks_available()), capacity: bytes(fs.blocks()) },
            inodes: ResourceLevel { available: fs.files_free(), capacity: fs.files() },
        })
    }
}

/// Returns the file system that holds volumes and logs.
pub fn node_fs(kubelet: &KubeletContext) -> Option<FilesystemStats> {
    FilesystemStats::read(&kubelet.config.root_dir, kubelet.config.capacity.ephemeral_storage_bytes)
}

/// Returns the file system that holds images and containers' writable layers.
pub async fn image_fs(kubelet: &KubeletContext) -> Option<FilesystemStats> {
    let query = || async {
        let filesystems = kubelet.cri.image_fs_info().await.unwrap_or_default();
        filesystems.into_iter().find_map(|usage| Some(usage.fs_id?.mountpoint.into())).ok_or(())
    };
    let dir = kubelet.stats.image_dir.get_or_try_init(query).await.ok()?;
    FilesystemStats::read(dir, kubelet.config.capacity.ephemeral_storage_bytes)
}

/// Returns true if images and writable layers are known to be on another file system than volumes and logs.
pub fn has_separate_image_fs(kubelet: &KubeletContext) -> bool {
    let device = |dir: &Path| dir.metadata().ok().map(|metadata| metadata.dev());
    kubelet.stats.image_dir.get().is_some_and(|dir| device(dir) != device(&kubelet.config.root_dir))
}

/// Returns the memory available to pods: the smaller of the machine's available memory and the headroom of
/// the pods cgroup.
pub fn memory(kubelet: &KubeletContext) -> Option<ResourceLevel> {
    let config = &kubelet.config;
    let machine_available = field(&read("/proc/meminfo"), "MemAvailable:")? * 1024;
    let pods_available = config
        .machine
        .capacity_for_pods(&config.capacity)
        .memory_bytes
        .saturating_sub(pods_usage(kubelet).working_set_bytes);
    Some(ResourceLevel {
        available: machine_available.min(pods_available),
        capacity: config.capacity.memory_bytes,
    })
}

/// Returns the limit on process IDs that pods will reach first: that of the machine, of the pods cgroup, or of a
/// cgroup above it.
pub fn pids_for_pods(kubelet: &KubeletContext) -> Option<ResourceLevel> {
    let level = |cgroup: &Path| {
        let number = |name: &str| kubelet.cgroups.read_number(cgroup.to_str()?, name).map(i64::unsigned_abs);
        let capacity = number("pids.max")?;
        Some(ResourceLevel { available: capacity.saturating_sub(number("pids.current")?), capacity })
    };
    let pods_cgroup = kubelet.cgroups.pods_path();
    Path::new(&pods_cgroup).ancestors().filter_map(level).chain(pids()).min_by_key(|level| level.available)
}

/// Returns the process IDs of the machine.
pub fn pids() -> Option<ResourceLevel> {
    let limits = ["pid_max", "threads-max"].map(|name| read(&format!("/proc/sys/kernel/{name}")));
    let capacity: u64 = limits.iter().filter_map(|limit| limit.trim().parse().ok()).min()?;
    let used = read("/proc/loadavg").split_once('/')?.1.split(' ').next()?.parse().ok()?;
    Some(ResourceLevel { available: capacity.saturating_sub(used), capacity })
}

/// Returns the usage of all pods together.
pub fn pods_usage(kubelet: &KubeletContext) -> CgroupUsage {
    cgroup::read(&kubelet.cgroups, &kubelet.cgroups.pods_path()).unwrap_or_default()
}

pub fn usage(kubelet: &KubeletContext) -> CgroupUsage {
    let memory_limit_bytes = Some(kubelet.config.capacity.memory_bytes);
    let machine = parse_machine_usage(&read("/proc/stat"), &read("/proc/meminfo"));
    if machine.memory_limit_bytes == memory_limit_bytes {
        let events = read("/proc/vmstat");
        let [page_faults, major_page_faults] =
            ["pgfault", "pgmajfault"].map(|name| field(&events, name).unwrap_or(0));
        CgroupUsage { page_faults, major_page_faults, ..machine }
    } else {
        CgroupUsage { memory_limit_bytes, ..pods_usage(kubelet) }
    }
}

/// Returns the interfaces in a process's network namespace, except loopback.
pub fn interfaces(pid: u32) -> Vec<InterfaceStats> {
    read(&format!("/proc/{pid}/net/dev"))
        .lines()
        .filter_map(parse_interface)
        .filter(|stats| stats.name != "lo")
        .collect()
}

fn parse_interface(line: &str) -> Option<InterfaceStats> {
    let (name, counters) = line.split_once(':')?;
    let counters: Vec<u64> = counters.split_whitespace().filter_map(|field| field.parse().ok()).collect();
    let four_counters = |from: usize| counters.get(from..)?.first_chunk().copied();
    Some(InterfaceStats {
        name: name.trim().to_owned(),
        received: four_counters(0)?,
        transmitted: four_counters(8)?,
    })
}

fn parse_machine_usage(stat: &str, meminfo: &str) -> CgroupUsage {
    let ticks: Vec<u64> =
        stat.split_whitespace().skip(1).map_while(|column_text| column_text.parse().ok()).collect();
    // User, nice, system, and interrupts of both kinds.
    let busy: u64 = [0, 1, 2, 5, 6].into_iter().filter_map(|column| ticks.get(column)).sum();
    let bytes = |name: &str| field(meminfo, name).unwrap_or(0) * 1024;
    let memory_bytes = bytes("MemTotal:").saturating_sub(bytes("MemFree:"));
    CgroupUsage {
        cpu_ns: busy.saturating_mul(TICK_NS),
        memory_bytes,
        working_set_bytes: memory_bytes.saturating_sub(bytes("Inactive(file):")),
        rss_bytes: bytes("AnonPages:"),
        cache_bytes: bytes("Cached:"),
        swap_bytes: bytes("SwapTotal:").saturating_sub(bytes("SwapFree:")),
        memory_limit_bytes: Some(bytes("MemTotal:")),
        ..CgroupUsage::default()
    }
}

pub fn read(path: &str) -> String {
    fs::read_to_string(path).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_machine_is_read_from_proc() {
        let meminfo = "MemTotal:   100 kB\nMemFree:    30 kB\nInactive(file):   20 kB\n";
        let usage = parse_machine_usage("cpu  50 10 30 9000 700 4 6 80 0 0\ncpu0 1 1 1\n", meminfo);
        assert_eq!(
            (usage.cpu_ns, usage.memory_bytes, usage.working_set_bytes),
            (1_000_000_000, 70 << 10, 50 << 10)
        );
        let expected =
            InterfaceStats { name: "eth0".into(), received: [1, 2, 3, 4], transmitted: [5, 6, 7, 8] };
        assert_eq!(parse_interface("  eth0: 1 2 3 4 0 0 0 0 5 6 7 8 0 0 0 0"), Some(expected));
        assert_eq!(parse_interface("Inter-|   Receive"), None);
    }
}
