//! What the node as a whole uses and has left, from `/proc` and its file systems.
//!
//! A node that offers a part of its machine is measured against that part: it uses what its pods use, and is not
//! short of disk while as much is free as it offers, however full the rest is.

use std::fs;
use std::path::Path;

use super::cgroup::{self, Usage, field};
use crate::shared::Shared;

/// `/proc/stat` counts in hundredths of a second on every architecture that containerd runs on.
const TICK_NS: u64 = 10_000_000;

/// How much there is of something, and how much of that is left.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Level {
    pub available: u64,
    pub capacity: u64,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Filesystem {
    pub bytes: Level,
    pub inodes: Level,
}

/// Bytes, packets, errors and drops of one network interface.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Interface {
    pub name: String,
    pub received: [u64; 4],
    pub transmitted: [u64; 4],
}

impl Level {
    pub fn used(self) -> u64 {
        self.capacity.saturating_sub(self.available)
    }
}

impl Filesystem {
    /// The one that `path` is on, as far as `offered_bytes` of it count.
    pub fn of(path: &Path, offered_bytes: u64) -> Option<Filesystem> {
        let fs = nix::sys::statvfs::statvfs(path).ok()?;
        let bytes = |blocks: u64| blocks.saturating_mul(fs.fragment_size()).min(offered_bytes);
        Some(Filesystem {
            bytes: Level { available: bytes(fs.blocks_available()), capacity: bytes(fs.blocks()) },
            inodes: Level { available: fs.files_free(), capacity: fs.files() },
        })
    }
}

/// Where volumes and logs are.
pub fn node_fs(shared: &Shared) -> Option<Filesystem> {
    Filesystem::of(&shared.config.root_dir, shared.config.capacity.ephemeral_storage_bytes)
}

/// Where images and containers' writable layers are.
pub async fn image_fs(shared: &Shared) -> Option<Filesystem> {
    let ask = || async {
        let all = shared.cri.image_fs_info().await.unwrap_or_default();
        all.into_iter().find_map(|one| Some(one.fs_id?.mountpoint.into())).ok_or(())
    };
    let folder = shared.stats.image_folder.get_or_try_init(ask).await.ok()?;
    Filesystem::of(folder, shared.config.capacity.ephemeral_storage_bytes)
}

/// What pods can still take: the lesser of what the machine has left and what their cgroup has.
pub fn memory(shared: &Shared) -> Option<Level> {
    let config = &shared.config;
    let of_machine = field(&read("/proc/meminfo"), "MemAvailable:")? * 1024;
    let of_pods =
        config.machine.for_pods(&config.capacity).memory_bytes.saturating_sub(pods(shared).working_set_bytes);
    Some(Level { available: of_machine.min(of_pods), capacity: config.capacity.memory_bytes })
}

pub fn pids() -> Option<Level> {
    let limits = ["pid_max", "threads-max"].map(|name| read(&format!("/proc/sys/kernel/{name}")));
    let capacity: u64 = limits.iter().filter_map(|limit| limit.trim().parse().ok()).min()?;
    let used = read("/proc/loadavg").split_once('/')?.1.split(' ').next()?.parse().ok()?;
    Some(Level { available: capacity.saturating_sub(used), capacity })
}

/// All pods together.
pub fn pods(shared: &Shared) -> Usage {
    cgroup::read(&shared.cgroups, &shared.cgroups.pods_path()).unwrap_or_default()
}

pub fn usage(shared: &Shared) -> Usage {
    let memory_limit_bytes = Some(shared.config.capacity.memory_bytes);
    let machine = machine(&read("/proc/stat"), &read("/proc/meminfo"));
    if machine.memory_limit_bytes == memory_limit_bytes {
        machine
    } else {
        Usage { memory_limit_bytes, ..pods(shared) }
    }
}

/// The interfaces in the network namespace of a process, but for loopback.
pub fn interfaces(pid: u32) -> Vec<Interface> {
    read(&format!("/proc/{pid}/net/dev"))
        .lines()
        .filter_map(interface)
        .filter(|one| one.name != "lo")
        .collect()
}

fn interface(line: &str) -> Option<Interface> {
    let (name, counters) = line.split_once(':')?;
    let counters: Vec<u64> = counters.split_whitespace().filter_map(|one| one.parse().ok()).collect();
    let four = |from: usize| counters.get(from..)?.first_chunk().copied();
    Some(Interface { name: name.trim().to_owned(), received: four(0)?, transmitted: four(8)? })
}

fn machine(stat: &str, meminfo: &str) -> Usage {
    let ticks: Vec<u64> = stat.split_whitespace().skip(1).map_while(|one| one.parse().ok()).collect();
    // User, nice, system, and interrupts of both kinds.
    let busy: u64 = [0, 1, 2, 5, 6].into_iter().filter_map(|column| ticks.get(column)).sum();
    let bytes = |name: &str| field(meminfo, name).unwrap_or(0) * 1024;
    let memory_bytes = bytes("MemTotal:").saturating_sub(bytes("MemFree:"));
    Usage {
        cpu_ns: busy.saturating_mul(TICK_NS),
        memory_bytes,
        working_set_bytes: memory_bytes.saturating_sub(bytes("Inactive(file):")),
        rss_bytes: bytes("AnonPages:"),
        cache_bytes: bytes("Cached:"),
        memory_limit_bytes: Some(bytes("MemTotal:")),
        ..Usage::default()
    }
}

fn read(path: &str) -> String {
    fs::read_to_string(path).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_machine_is_read_from_proc() {
        let meminfo = "MemTotal:   100 kB\nMemFree:    30 kB\nInactive(file):   20 kB\n";
        let usage = machine("cpu  50 10 30 9000 700 4 6 80 0 0\ncpu0 1 1 1\n", meminfo);
        assert_eq!(
            (usage.cpu_ns, usage.memory_bytes, usage.working_set_bytes),
            (1_000_000_000, 70 << 10, 50 << 10)
        );
        let expected = Interface { name: "eth0".into(), received: [1, 2, 3, 4], transmitted: [5, 6, 7, 8] };
        assert_eq!(interface("  eth0: 1 2 3 4 0 0 0 0 5 6 7 8 0 0 0 0"), Some(expected));
        assert_eq!(interface("Inter-|   Receive"), None);
    }
}
