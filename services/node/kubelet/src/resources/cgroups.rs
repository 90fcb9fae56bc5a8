//! Manages pod cgroups, for cgroup v1 and v2.
//!
//! The tree is upstream's for the cgroupfs driver: `<root>/kubepods[/burstable|/besteffort]/pod<uid>`.
//! containerd receives a pod's path and creates the container cgroups below it. In v1 the directory must
//! exist in every hierarchy, and a cpuset cgroup is unusable until `cpuset.cpus` and `cpuset.mems` are copied
//! from its parent.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use api_helpers::QosClass;
use base_files::mountinfo::{self, MountEntry};
use k8s_openapi::api::core::v1::Pod;

use crate::pod::PodExt;
use crate::resources::qos::{self, PodLimits};

/// Creates, limits and removes the cgroups of one node's pods, for cgroup v1 and v2.
#[derive(Debug, Clone)]
pub struct CgroupManager {
    root: String,
    layout: CgroupLayout,
    reserves_memory: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum CgroupLayout {
    V1 {
        /// The mount point of every hierarchy and the controllers it has.
        hierarchies: Vec<(PathBuf, String)>,
        /// The empty v2 tree of a hybrid layout. runc still creates a directory there for each container.
        unified: Option<PathBuf>,
    },
    V2(PathBuf),
}

impl CgroupManager {
    /// Detects the machine's cgroup layout. `root` is the node's cgroup path, such as `/roadstead/n1`.
    pub fn detect(root: &str) -> io::Result<CgroupManager> {
        let table = mountinfo::read("/proc/self")?;
        let root = root.trim_matches('/').to_owned();
        Ok(CgroupManager { root, layout: detect_layout(table), reserves_memory: false })
    }

    pub(crate) fn with_memory_reservation(self, reserves_memory: bool) -> CgroupManager {
        CgroupManager { reserves_memory, ..self }
    }

    pub fn is_v2(&self) -> bool {
        matches!(self.layout, CgroupLayout::V2(_))
    }

    /// Returns the pod's cgroup path, which is passed to containerd.
    pub fn pod_path(&self, pod: &Pod) -> String {
        let class = match qos::qos_class(pod) {
            QosClass::Guaranteed => "kubepods",
            QosClass::BestEffort => "kubepods/besteffort",
            QosClass::Burstable => "kubepods/burstable",
        };
        let path = format!("{}/{class}/pod{}", self.root, pod.uid());
        format!("/{}", path.trim_start_matches('/'))
    }

    /// Returns the path of the parent cgroup of all pods.
    pub fn pods_path(&self) -> String {
        format!("{}/kubepods", self.root)
    }

    /// Creates the parent cgroup of all pods and limits it to `limits`, so that pods run out of memory before
    /// the machine does.
    pub fn limit_all_pods(&self, limits: &crate::NodeCapacity) -> io::Result<()> {
        let path = self.pods_path();
        match &self.layout {
            CgroupLayout::V1 { hierarchies, .. } => {
                hierarchies
                    .iter()
                    .try_for_each(|(mount, controllers)| create_v1(mount, &path, controllers).map(drop))?;
            }
            CgroupLayout::V2(mount) => drop(create_v2(mount, &path)?),
        }
        self.set_shares(&path, qos::shares(limits.cpu_millis.cast_signed()))?;
        self.set(
            &path,
            if self.is_v2() { "memory.max" } else { "memory.limit_in_bytes" },
            limits.memory_bytes,
        )
    }

    /// Limits the number of processes and threads of all pods together.
    pub(crate) fn limit_pids(&self, pids: u64) -> io::Result<()> {
        self.set(&self.pods_path(), "pids.max", pids)
    }

    /// Creates the pod's cgroup, and applies the pod's limits and a limit of `pids` processes. Idempotent.
    pub fn create(&self, pod: &Pod, pids: Option<u64>) -> io::Result<()> {
        let path = self.pod_path(pod);
        match &self.layout {
            CgroupLayout::V1 { hierarchies, .. } => {
                for (mount, controllers) in hierarchies {
                    create_v1(mount, &path, controllers)?;
                }
                // Version 1 cannot limit the swap of a container without a memory limit.
                self.set(&path, "memory.swappiness", 0)?;
            }
            CgroupLayout::V2(mount) => drop(create_v2(mount, &path)?),
        }
        if let Some(pids) = pids {
            self.set(&path, "pids.max", pids)?;
        }
        self.apply_limits(pod)
    }

    /// Sets the pod's cgroup to exactly the pod's limits. Its containers must already be within them.
    pub fn apply_limits(&self, pod: &Pod) -> io::Result<()> {
        let path = self.pod_path(pod);
        self.set_reservation(&path, qos::reservation_file(pod), qos::pod_memory_request(pod))?;
        self.set_limits(&path, qos::pod_limits(pod))
    }

    /// Removes the pod's CPU quota.
    pub fn remove_cpu_quota(&self, pod: &Pod) -> io::Result<()> {
        let (name, unlimited) = if self.is_v2() { ("cpu.max", "max") } else { ("cpu.cfs_quota_us", "-1") };
        self.set(&self.pod_path(pod), name, unlimited)
    }

    /// Limits the pod to `bytes` of huge pages of a `size` such as `2MB`.
    pub fn limit_huge_pages(&self, pod: &Pod, size: &str, bytes: u64) -> io::Result<()> {
        let limit = if self.is_v2() { "max" } else { "limit_in_bytes" };
        self.set(&self.pod_path(pod), &format!("hugetlb.{size}.{limit}"), bytes)
    }

    /// Raises the cgroup's limits to the pod's without lowering any, so that containers fit both before and
    /// after a resize.
    pub fn raise_limits(&self, pod: &Pod) -> io::Result<()> {
        let path = self.pod_path(pod);
        let mut limits = qos::pod_limits(pod);
        let [cpu, memory] = if self.is_v2() {
            ["cpu.max", "memory.max"]
        } else {
            ["cpu.cfs_quota_us", "memory.limit_in_bytes"]
        };
        let larger_limit = |desired: Option<i64>, file| Some(desired?.max(self.read_number(&path, file)?));
        limits.cpu_quota_us = larger_limit(limits.cpu_quota_us, cpu);
        limits.memory_bytes = larger_limit(limits.memory_bytes, memory);
        self.set_limits(&path, limits)
    }

    /// Sets the CPU weights of the QoS cgroups: Burstable by its total requests, and BestEffort to the
    /// minimum.
    pub fn set_qos_weights(&self, burstable_cpu_millis: i64) -> io::Result<()> {
        self.set_shares(&format!("{}/kubepods/burstable", self.root), qos::shares(burstable_cpu_millis))?;
        self.set_shares(&format!("{}/kubepods/besteffort", self.root), qos::shares(0))
    }

    /// Protects the total requests in the cgroups above the pods, because a cgroup has no more protection than its parent.
    pub(crate) fn reserve_memory(&self, guaranteed_bytes: i64, burstable_bytes: i64) -> io::Result<()> {
        // The node's own cgroup may have the reservation of its operator.
        let root = Some(&self.root).filter(|root| self.reserves_memory && !root.is_empty());
        for path in root.into_iter().chain([&self.pods_path()]) {
            self.set_reservation(path, "memory.min", guaranteed_bytes.saturating_add(burstable_bytes))?;
            self.set_reservation(path, "memory.low", burstable_bytes)?;
        }
        self.set_reservation(&format!("{}/burstable", self.pods_path()), "memory.low", burstable_bytes)
    }

    /// Also removes the reservation of an earlier configuration.
    fn set_reservation(&self, path: &str, file: &str, bytes: i64) -> io::Result<()> {
        self.set(path, file, if self.reserves_memory { bytes } else { 0 })
    }

    /// Returns the working set in bytes of a container, or of the whole pod if `container_id` is empty.
    pub fn memory_in_use(&self, pod: &Pod, container_id: &str) -> Option<i64> {
        let path = format!("{}/{container_id}", self.pod_path(pod));
        let [usage, cache] = if self.is_v2() {
            ["memory.current", "inactive_file "]
        } else {
            ["memory.usage_in_bytes", "total_inactive_file "]
        };
        let stat = read(&self.control_file(&path, "memory.stat")?).ok()?;
        let cache: i64 = stat.lines().find_map(|line| line.strip_prefix(cache)?.parse().ok())?;
        Some(self.read_number(&path, usage)? - cache)
    }

    /// Returns true if the kernel accounts for swap in the pod's cgroup.
    pub fn limits_swap(&self, pod: &Pod) -> bool {
        let file = if self.is_v2() { "memory.swap.max" } else { "memory.memsw.limit_in_bytes" };
        self.control_file(&self.pod_path(pod), file).is_some()
    }

    /// Returns true if the cgroup at `path`, or one below it, has a process.
    pub(crate) fn has_processes(&self, path: &str) -> bool {
        !self.processes(path).is_empty()
    }

    /// Sends SIGKILL to all processes of a pod, and prevents new ones. Returns false if it had none. This needs
    /// neither the runtime nor a process ID.
    pub(crate) fn kill(&self, pod: &Pod) -> bool {
        let path = self.pod_path(pod);
        // Otherwise a fork bomb would replace each killed process. This fails if the cgroup was just removed.
        let _ = self.set(&path, "pids.max", 0);
        self.kill_processes(&path)
    }

    /// Removes the pod's cgroup.
    pub fn remove(&self, pod: &Pod) -> io::Result<()> {
        self.remove_or_kill(&self.pod_path(pod))
    }

    /// Removes the cgroup of a pod whose QoS class is no longer known.
    pub fn remove_orphan(&self, uid: &str) -> io::Result<()> {
        let remove = |class| self.remove_path(&format!("{}/kubepods/{class}pod{uid}", self.root));
        ["", "burstable/", "besteffort/"].into_iter().try_for_each(remove)
    }

    /// Removes all pod cgroups and the node's root cgroup, when the node is stopped.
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

    /// Writes a control file, unless the kernel lacks it. In that case the containers' own limits fail, with
    /// an error that the pod's owner sees.
    fn set(&self, path: &str, name: &str, value: impl ToString) -> io::Result<()> {
        self.control_file(path, name).map_or(Ok(()), |file| write(&file, &value.to_string()))
    }

    /// Reads the first number of a control file. Returns `None` for no limit.
    pub(crate) fn read_number(&self, path: &str, name: &str) -> Option<i64> {
        let text = read(&self.control_file(path, name)?).ok()?;
        text.split_whitespace().next()?.parse().ok().filter(|number| *number >= 0)
    }

    /// Returns the path of a control file of the cgroup at `path`, if it exists. `name` starts with the
    /// controller's name.
    pub(crate) fn control_file(&self, path: &str, name: &str) -> Option<PathBuf> {
        let (controller, _) = name.split_once('.')?;
        let mount = match &self.layout {
            CgroupLayout::V1 { hierarchies, .. } => {
                &hierarchies.iter().find(|(_, controllers)| has_controller(controllers, controller))?.0
            }
            CgroupLayout::V2(mount) => mount,
        };
        Some(mount.join(path.trim_start_matches('/')).join(name)).filter(|file| file.exists())
    }

    /// Returns the directory of the cgroup at `path` in the v2 hierarchy, if the machine has that.
    pub(super) fn v2_dir(&self, path: &str) -> Option<PathBuf> {
        let mount = match &self.layout {
            CgroupLayout::V1 { unified, .. } => unified.as_ref()?,
            CgroupLayout::V2(mount) => mount,
        };
        Some(mount.join(path.trim_start_matches('/')))
    }

    /// Removes a cgroup. On failure, kills its remaining processes so that the next attempt succeeds. An
    /// interrupted start or a `hostPID` container can leave some.
    fn remove_or_kill(&self, path: &str) -> io::Result<()> {
        self.remove_path(path).inspect_err(|_| {
            self.kill_processes(path);
        })
    }

    /// Kills the processes in and below the cgroup at `path`. Returns false if there were none.
    pub(crate) fn kill_processes(&self, path: &str) -> bool {
        let processes = self.processes(path);
        if processes.is_empty() {
            return false;
        }

        tracing::info!(count = processes.len(), cgroup = path, "killing the processes left in a cgroup");
        // Processes of another PID namespace are listed as 0, and killing 0 would signal our own process group.
        for pid in processes.into_iter().filter(|pid| *pid > 1) {
            // When process IDs are scarce, the ID of a process that has exited is reused at once.
            if fs::read_to_string(format!("/proc/{pid}/cgroup")).is_ok_and(|cgroups| cgroups.contains(path)) {
                let _ = nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), nix::sys::signal::SIGKILL);
            }
        }
        true
    }

    /// Returns the processes in and below the cgroup at `path`.
    pub(crate) fn processes(&self, path: &str) -> BTreeSet<i32> {
        let mut processes = BTreeSet::new();
        for mount in self.mounts() {
            collect_processes(&mount.join(path.trim_start_matches('/')), &mut processes);
        }
        processes
    }

    fn remove_path(&self, path: &str) -> io::Result<()> {
        self.mounts().iter().try_for_each(|mount| remove_tree(&mount.join(path.trim_start_matches('/'))))
    }

    fn mounts(&self) -> Vec<&PathBuf> {
        match &self.layout {
            CgroupLayout::V1 { hierarchies, unified } => {
                hierarchies.iter().map(|(mount, _)| mount).chain(unified).collect()
            }
            CgroupLayout::V2(mount) => vec![mount],
        }
    }
}

fn detect_layout(table: Vec<MountEntry>) -> CgroupLayout {
    let mut hierarchies = Vec::new();
    let mut unified = None;
    for mount in table {
        match mount.fs_type.as_str() {
            "cgroup" => hierarchies.push((mount.mount_point, mount.super_options)),
            "cgroup2" => unified = Some(mount.mount_point),
            _ => {}
        }
    }
    if hierarchies.is_empty() {
        CgroupLayout::V2(unified.unwrap_or_else(|| "/sys/fs/cgroup".into()))
    } else {
        CgroupLayout::V1 { hierarchies, unified }
    }
}

fn has_controller(controllers: &str, controller: &str) -> bool {
    controllers.split(',').any(|name| name == controller)
}

fn create_v1(mount: &Path, path: &str, controllers: &str) -> io::Result<PathBuf> {
    let mut dir = mount.to_owned();
    for segment in path.split('/').filter(|segment| !segment.is_empty()) {
        let parent = dir.clone();
        dir.push(segment);
        create_dir(&dir)?;
        if has_controller(controllers, "cpuset") {
            for file in ["cpuset.cpus", "cpuset.mems"] {
                let current = read(&dir.join(file))?;
                if current.trim().is_empty() {
                    write(&dir.join(file), read(&parent.join(file))?.trim())?;
                }
            }
        }
    }
    Ok(dir)
}

fn create_v2(mount: &Path, path: &str) -> io::Result<PathBuf> {
    let mut dir = mount.to_owned();
    for segment in path.split('/').filter(|segment| !segment.is_empty()) {
        for controller in ["cpu", "cpuset", "memory", "pids", "io", "hugetlb"] {
            // Available controllers differ between kernels, so each is enabled separately.
            if let Err(cause) = write(&dir.join("cgroup.subtree_control"), &format!("+{controller}")) {
                tracing::debug!(
                    dir = %dir.display(),
                    controller,
                    error = %base_error::chain(&cause),
                    "failed to enable cgroup controller"
                );
            }
        }
        dir.push(segment);
        create_dir(&dir)?;
    }
    Ok(dir)
}

pub(super) fn collect_processes(dir: &Path, processes: &mut BTreeSet<i32>) {
    let listed = read(&dir.join("cgroup.procs")).unwrap_or_default();
    processes.extend(listed.lines().filter_map(|line| line.parse::<i32>().ok()));
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            collect_processes(&entry.path(), processes);
        }
    }
}

/// Removes a cgroup and those below it; they must have no processes.
fn remove_tree(dir: &Path) -> io::Result<()> {
    let entries = match fs::read_dir(dir) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(with_path(dir, error)),
    };
    for entry in entries {
        let entry = entry.map_err(|error| with_path(dir, error))?;
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            remove_tree(&entry.path())?;
        }
    }
    match fs::remove_dir(dir) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(with_path(dir, error)),
        _ => Ok(()),
    }
}

fn create_dir(dir: &Path) -> io::Result<()> {
    match fs::create_dir(dir) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(with_path(dir, error)),
        _ => Ok(()),
    }
}

fn read(path: &Path) -> io::Result<String> {
    fs::read_to_string(path).map_err(|error| with_path(path, error))
}

fn write(path: &Path, value: &str) -> io::Result<()> {
    fs::write(path, value).map_err(|error| with_path(path, error))
}

fn with_path(path: &Path, error: io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn v2_resize_raises_limits_first_and_lowers_them_last() {
        let mount = tempfile::tempdir().unwrap();
        let cgroups = CgroupManager {
            root: String::new(),
            layout: CgroupLayout::V2(mount.path().to_owned()),
            reserves_memory: false,
        };
        let dir = mount.path().join("kubepods/podu1");
        fs::create_dir_all(&dir).unwrap();
        let files = ["cpu.weight", "cpu.max", "memory.max", "pids.max"].map(|name| dir.join(name));
        files.iter().for_each(|file| write(file, "max").unwrap());
        let actual = || files.each_ref().map(|file| read(file).unwrap());
        let pod = |cpu: &str, memory: &str| -> Pod {
            let spec = serde_json::json!({ "resources": { "limits": { "cpu": cpu, "memory": memory } } });
            serde_json::from_value(serde_json::json!({ "metadata": { "uid": "u1" }, "spec": spec })).unwrap()
        };
        cgroups.create(&pod("1", "2M"), Some(64)).unwrap();
        assert_eq!(actual(), ["39", "100000 100000", "2000000", "64"]);
        cgroups.raise_limits(&pod("2", "1M")).unwrap();
        assert_eq!(actual(), ["79", "200000 100000", "2000000", "64"]);
        cgroups.apply_limits(&pod("2", "1M")).unwrap();
        assert_eq!(actual(), ["79", "200000 100000", "1000000", "64"]);
    }

    #[test]
    fn a_new_kubelet_thaws_the_pods_of_every_class() {
        let mount = tempfile::tempdir().unwrap();
        let layout = CgroupLayout::V1 { hierarchies: Vec::new(), unified: Some(mount.path().to_owned()) };
        let cgroups = CgroupManager { root: "n1".to_owned(), layout, reserves_memory: false };
        let files = ["n1/kubepods", "n1/kubepods/burstable", "n1/kubepods/besteffort", "n2/kubepods"]
            .map(|class| mount.path().join(class).join("podu1/cgroup.freeze"));
        for file in &files {
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            write(file, "1").unwrap();
        }

        crate::resources::freezer::thaw_all_pods(&cgroups);
        assert_eq!(files.map(|file| read(&file).unwrap()), ["0", "0", "0", "1"]);
    }

    #[test]
    fn detects_layout_from_mountinfo() {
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
            [(v1, CgroupLayout::V1 { hierarchies, unified }), (v2, CgroupLayout::V2("/sys/fs/cgroup".into()))]
        {
            assert_eq!(detect_layout(mountinfo::parse(table.as_bytes())), expected);
        }
    }
}
