//! The cgroups that pods live in, in version 1 and 2.
//!
//! `<root>/kubepods[/burstable|/besteffort]/pod<uid>`: upstream's tree for the cgroupfs driver. containerd is
//! given a pod's path and makes the containers' cgroups below it. In version 1 the folder must exist in every
//! hierarchy, and cpuset's is unusable until cpus and mems are copied from above.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::Pod;

use crate::pod::PodExt;
use crate::resources::qos::{self, PodLimits};

#[derive(Debug, Clone)]
pub struct Cgroups {
    root: String,
    layout: Layout,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Layout {
    V1 {
        /// The mount point of every hierarchy and the controllers it has.
        hierarchies: Vec<(PathBuf, String)>,
        /// An empty version 2 tree beside them, where runc makes a folder for each container all the same.
        unified: Option<PathBuf>,
    },
    V2(PathBuf),
}

impl Cgroups {
    /// Finds the machine's layout. `root` is a path in it, such as `/roadstead/n1`.
    pub fn detect(root: &str) -> io::Result<Cgroups> {
        let table = fs::read_to_string("/proc/self/mountinfo")?;
        let root = root.trim_matches('/').to_owned();
        Ok(Cgroups { root, layout: layout(&table) })
    }

    pub fn is_v2(&self) -> bool {
        matches!(self.layout, Layout::V2(_))
    }

    /// What containerd is told: the pod's path in the hierarchy.
    pub fn pod_path(&self, pod: &Pod) -> String {
        let class = match qos::qos_class(pod) {
            "Guaranteed" => "kubepods",
            "BestEffort" => "kubepods/besteffort",
            _ => "kubepods/burstable",
        };
        let path = format!("{}/{class}/pod{}", self.root, pod.uid());
        format!("/{}", path.trim_start_matches('/'))
    }

    /// The cgroup above those of all pods.
    pub fn pods_path(&self) -> String {
        format!("{}/kubepods", self.root)
    }

    /// Holds all pods together to their part of the node, so that it is a pod that runs out of memory and not the
    /// machine.
    pub fn hold_all(&self, room: &crate::Capacity) -> io::Result<()> {
        let path = self.pods_path();
        match &self.layout {
            Layout::V1 { hierarchies, .. } => {
                hierarchies
                    .iter()
                    .try_for_each(|(mount, controllers)| make_v1(mount, &path, controllers).map(drop))?;
            }
            Layout::V2(mount) => drop(make_v2(mount, &path)?),
        }
        self.set_shares(&path, qos::shares(room.cpu_millis.cast_signed()))?;
        self.set(&path, if self.is_v2() { "memory.max" } else { "memory.limit_in_bytes" }, room.memory_bytes)
    }

    /// Makes the pod's cgroup and holds it to the pod's limits and to `pids` processes. Repeating it is harmless.
    pub fn make(&self, pod: &Pod, pids: Option<u64>) -> io::Result<()> {
        let path = self.pod_path(pod);
        match &self.layout {
            Layout::V1 { hierarchies, .. } => {
                for (mount, controllers) in hierarchies {
                    make_v1(mount, &path, controllers)?;
                }
                // Version 1 cannot limit the swap of a container without a memory limit.
                self.set(&path, "memory.swappiness", 0)?;
            }
            Layout::V2(mount) => drop(make_v2(mount, &path)?),
        }
        if let Some(pids) = pids {
            self.set(&path, "pids.max", pids)?;
        }
        self.hold(pod)
    }

    /// Holds the pod's cgroup to just the pod's limits. Its containers must be within them.
    pub fn hold(&self, pod: &Pod) -> io::Result<()> {
        self.set_limits(&self.pod_path(pod), qos::pod_limits(pod))
    }

    /// Lets the pod use its CPUs without pause.
    pub fn lift_quota(&self, pod: &Pod) -> io::Result<()> {
        let (name, none) = if self.is_v2() { ("cpu.max", "max") } else { ("cpu.cfs_quota_us", "-1") };
        self.set(&self.pod_path(pod), name, none)
    }

    /// Holds the pod to `bytes` in huge pages of a `size` like `2MB`.
    pub fn hold_huge_pages(&self, pod: &Pod, size: &str, bytes: u64) -> io::Result<()> {
        let limit = if self.is_v2() { "max" } else { "limit_in_bytes" };
        self.set(&self.pod_path(pod), &format!("hugetlb.{size}.{limit}"), bytes)
    }

    /// Raises the limits of the pod's cgroup to the pod's, and lowers none: room for containers of either size.
    pub fn widen(&self, pod: &Pod) -> io::Result<()> {
        let (path, mut limits) = (self.pod_path(pod), qos::pod_limits(pod));
        let [cpu, memory] = if self.is_v2() {
            ["cpu.max", "memory.max"]
        } else {
            ["cpu.cfs_quota_us", "memory.limit_in_bytes"]
        };
        let wider = |wanted: Option<i64>, file| Some(wanted?.max(self.figure(&path, file)?));
        limits.cpu_quota_us = wider(limits.cpu_quota_us, cpu);
        limits.memory_bytes = wider(limits.memory_bytes, memory);
        self.set_limits(&path, limits)
    }

    /// Weighs the QoS classes against Guaranteed pods: Burstable by its requests, BestEffort as good as nothing.
    pub fn weigh_classes(&self, burstable_cpu_millis: i64) -> io::Result<()> {
        self.set_shares(&format!("{}/kubepods/burstable", self.root), qos::shares(burstable_cpu_millis))?;
        self.set_shares(&format!("{}/kubepods/besteffort", self.root), qos::shares(0))
    }

    /// The memory that a container, or with an empty id its whole pod, uses and the kernel cannot simply drop.
    pub fn memory_in_use(&self, pod: &Pod, container_id: &str) -> Option<i64> {
        let path = format!("{}/{container_id}", self.pod_path(pod));
        let [usage, cache] = if self.is_v2() {
            ["memory.current", "inactive_file "]
        } else {
            ["memory.usage_in_bytes", "total_inactive_file "]
        };
        let stat = read(&self.control_file(&path, "memory.stat")?).ok()?;
        let cache: i64 = stat.lines().find_map(|line| line.strip_prefix(cache)?.parse().ok())?;
        Some(self.figure(&path, usage)? - cache)
    }

    /// Whether the kernel accounts for swap in the pod's cgroup.
    pub fn limits_swap(&self, pod: &Pod) -> bool {
        let file = if self.is_v2() { "memory.swap.max" } else { "memory.memsw.limit_in_bytes" };
        self.control_file(&self.pod_path(pod), file).is_some()
    }

    /// Removes the pod's cgroup.
    pub fn remove(&self, pod: &Pod) -> io::Result<()> {
        self.remove_or_kill(&self.pod_path(pod))
    }

    /// Removes the cgroup of a pod whose class nobody knows any more.
    pub fn remove_orphan(&self, uid: &str) -> io::Result<()> {
        let remove = |class| self.remove_path(&format!("{}/kubepods/{class}pod{uid}", self.root));
        ["", "burstable/", "besteffort/"].into_iter().try_for_each(remove)
    }

    /// Removes all that is below the root, and the root: for a node that goes away.
    pub fn remove_all(&self) -> io::Result<()> {
        self.remove_or_kill(&format!("{}/kubepods", self.root))?;
        if self.root.is_empty() { Ok(()) } else { self.remove_path(&self.root) }
    }

    fn set_limits(&self, path: &str, limits: PodLimits) -> io::Result<()> {
        self.set_shares(path, limits.cpu_shares)?;
        if self.is_v2() {
            let or_max = |limit: Option<i64>| limit.map_or("max".to_owned(), |limit| limit.to_string());
            self.set(path, "cpu.max", format!("{} {}", or_max(limits.cpu_quota_us), limits.cpu_period_us))?;
            self.set(path, "memory.max", or_max(limits.memory_bytes))
        } else {
            self.set(path, "cpu.cfs_period_us", limits.cpu_period_us)?;
            self.set(path, "cpu.cfs_quota_us", limits.cpu_quota_us.unwrap_or(-1))?;
            self.set(path, "memory.limit_in_bytes", limits.memory_bytes.unwrap_or(-1))
        }
    }

    fn set_shares(&self, path: &str, shares: i64) -> io::Result<()> {
        if self.is_v2() {
            self.set(path, "cpu.weight", qos::weight(shares))
        } else {
            self.set(path, "cpu.shares", shares)
        }
    }

    /// What the kernel lacks is passed over: the containers' own limits fail there, with a message for the pod's owner.
    fn set(&self, path: &str, name: &str, value: impl ToString) -> io::Result<()> {
        self.control_file(path, name).map_or(Ok(()), |file| write(&file, &value.to_string()))
    }

    /// The first number of a file; `None` for "no limit".
    fn figure(&self, path: &str, name: &str) -> Option<i64> {
        let text = read(&self.control_file(path, name)?).ok()?;
        text.split_whitespace().next()?.parse().ok().filter(|figure| *figure >= 0)
    }

    /// A file of the cgroup at `path`, if it exists. Its name begins with that of its controller.
    pub(crate) fn control_file(&self, path: &str, name: &str) -> Option<PathBuf> {
        let (controller, _) = name.split_once('.')?;
        let mount = match &self.layout {
            Layout::V1 { hierarchies, .. } => &hierarchies.iter().find(|(_, all)| has(all, controller))?.0,
            Layout::V2(mount) => mount,
        };
        Some(mount.join(path.trim_start_matches('/')).join(name)).filter(|file| file.exists())
    }

    /// What an interrupted start or a container with the host's pids left running is killed, for the next try.
    fn remove_or_kill(&self, path: &str) -> io::Result<()> {
        self.remove_path(path).inspect_err(|_| {
            for mount in self.mounts() {
                kill_below(&mount.join(path.trim_start_matches('/')));
            }
        })
    }

    fn remove_path(&self, path: &str) -> io::Result<()> {
        self.mounts().iter().try_for_each(|mount| remove_tree(&mount.join(path.trim_start_matches('/'))))
    }

    fn mounts(&self) -> Vec<&PathBuf> {
        match &self.layout {
            Layout::V1 { hierarchies, unified } => {
                hierarchies.iter().map(|(mount, _)| mount).chain(unified).collect()
            }
            Layout::V2(mount) => vec![mount],
        }
    }
}

fn layout(mountinfo: &str) -> Layout {
    let mut hierarchies = Vec::new();
    let mut unified = None;
    for line in mountinfo.lines() {
        let Some((left, right)) = line.split_once(" - ") else { continue };
        let mount = left.split(' ').nth(4).unwrap_or_default();
        let mut right = right.split(' ');
        match right.next() {
            Some("cgroup") => {
                let options = right.nth(1).unwrap_or_default();
                hierarchies.push((PathBuf::from(mount), options.to_owned()));
            }
            Some("cgroup2") => unified = Some(PathBuf::from(mount)),
            _ => {}
        }
    }
    if hierarchies.is_empty() {
        Layout::V2(unified.unwrap_or_else(|| "/sys/fs/cgroup".into()))
    } else {
        Layout::V1 { hierarchies, unified }
    }
}

fn has(controllers: &str, wanted: &str) -> bool {
    controllers.split(',').any(|one| one == wanted)
}

fn make_v1(mount: &Path, path: &str, controllers: &str) -> io::Result<PathBuf> {
    let mut folder = mount.to_owned();
    for step in path.split('/').filter(|step| !step.is_empty()) {
        let above = folder.clone();
        folder.push(step);
        make_folder(&folder)?;
        if has(controllers, "cpuset") {
            for file in ["cpuset.cpus", "cpuset.mems"] {
                let own = read(&folder.join(file))?;
                if own.trim().is_empty() {
                    write(&folder.join(file), read(&above.join(file))?.trim())?;
                }
            }
        }
    }
    Ok(folder)
}

fn make_v2(mount: &Path, path: &str) -> io::Result<PathBuf> {
    let mut folder = mount.to_owned();
    for step in path.split('/').filter(|step| !step.is_empty()) {
        for controller in ["cpu", "cpuset", "memory", "pids", "io", "hugetlb"] {
            // Which ones there are differs from kernel to kernel: each is asked for alone.
            if let Err(cause) = write(&folder.join("cgroup.subtree_control"), &format!("+{controller}")) {
                tracing::debug!(folder = %folder.display(), controller, %cause, "failed to enable cgroup controller");
            }
        }
        folder.push(step);
        make_folder(&folder)?;
    }
    Ok(folder)
}

fn kill_below(folder: &Path) {
    let processes = read(&folder.join("cgroup.procs")).unwrap_or_default();
    // Those of another process namespace read as 0, which would be our own group.
    for pid in processes.lines().filter_map(|line| line.parse().ok()).filter(|pid| *pid > 1) {
        let killed = nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), nix::sys::signal::SIGKILL);
        tracing::info!(pid, ?killed, cgroup = %folder.display(), "killing a process left in a pod's cgroup");
    }
    let below = fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path());
    below.filter(|path| path.is_dir()).for_each(|path| kill_below(&path));
}

/// Removes a cgroup and those below it; they must have no processes.
fn remove_tree(folder: &Path) -> io::Result<()> {
    let entries = match fs::read_dir(folder) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(named(folder, error)),
    };
    for entry in entries {
        let entry = entry.map_err(|error| named(folder, error))?;
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            remove_tree(&entry.path())?;
        }
    }
    match fs::remove_dir(folder) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(named(folder, error)),
        _ => Ok(()),
    }
}

fn make_folder(folder: &Path) -> io::Result<()> {
    match fs::create_dir(folder) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(named(folder, error)),
        _ => Ok(()),
    }
}

fn read(path: &Path) -> io::Result<String> {
    fs::read_to_string(path).map_err(|error| named(path, error))
}

fn write(path: &Path, value: &str) -> io::Result<()> {
    fs::write(path, value).map_err(|error| named(path, error))
}

fn named(path: &Path, error: io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn in_version_2_a_resize_widens_first_and_narrows_last() {
        let mount = tempfile::tempdir().unwrap();
        let cgroups = Cgroups { root: String::new(), layout: Layout::V2(mount.path().to_owned()) };
        let folder = mount.path().join("kubepods/podu1");
        fs::create_dir_all(&folder).unwrap();
        let files = ["cpu.weight", "cpu.max", "memory.max", "pids.max"].map(|name| folder.join(name));
        files.iter().for_each(|file| write(file, "max").unwrap());
        let found = || files.each_ref().map(|file| read(file).unwrap());
        let pod = |cpu: &str, memory: &str| -> Pod {
            let spec = serde_json::json!({ "resources": { "limits": { "cpu": cpu, "memory": memory } } });
            serde_json::from_value(serde_json::json!({ "metadata": { "uid": "u1" }, "spec": spec })).unwrap()
        };
        cgroups.make(&pod("1", "2M"), Some(64)).unwrap();
        assert_eq!(found(), ["39", "100000 100000", "2000000", "64"]);
        cgroups.widen(&pod("2", "1M")).unwrap();
        assert_eq!(found(), ["79", "200000 100000", "2000000", "64"]);
        cgroups.hold(&pod("2", "1M")).unwrap();
        assert_eq!(found(), ["79", "200000 100000", "1000000", "64"]);
    }

    #[test]
    fn a_layout_is_read_off_the_mounts() {
        let v1 = "30 22 0:26 / /sys/fs/cgroup ro - tmpfs tmpfs ro\n\
                  31 30 0:27 / /sys/fs/cgroup/cpu,cpuacct rw - cgroup cgroup rw,cpu,cpuacct\n\
                  32 30 0:28 / /sys/fs/cgroup/systemd rw - cgroup cgroup rw,name=systemd\n\
                  33 30 0:29 / /sys/fs/cgroup/unified rw - cgroup2 cgroup2 rw\n";
        let v2 = "31 22 0:27 / /sys/fs/cgroup rw - cgroup2 cgroup2 rw\n";
        let mount = |path: &str, options: &str| (PathBuf::from(path), options.to_owned());
        let hierarchies = vec![
            mount("/sys/fs/cgroup/cpu,cpuacct", "rw,cpu,cpuacct"),
            mount("/sys/fs/cgroup/systemd", "rw,name=systemd"),
        ];
        let unified = Some("/sys/fs/cgroup/unified".into());
        for (table, expected) in
            [(v1, Layout::V1 { hierarchies, unified }), (v2, Layout::V2("/sys/fs/cgroup".into()))]
        {
            assert_eq!(layout(table), expected);
        }
    }
}
