//! Finds out from `/proc` whether a listening port of the node belongs to a host-network pod. Declaring a
//! `containerPort` is optional, so the pod's spec does not tell.

use std::collections::HashSet;
use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};

/// The state of a listening socket in `/proc/net/tcp`.
const LISTEN: &str = "0A";
/// Maximum file descriptors that are examined per process. A server opens its listeners before it has many
/// connections, so they have low numbers.
const MAX_DESCRIPTORS: usize = 1024;

/// Returns true if TCP `port` has a listener, and all its listeners belong to processes of the pods with `uids`.
/// `proc_dir` is the mount point of procfs. A process that cannot be examined belongs to no pod.
pub fn is_pod_port(proc_dir: &Path, uids: &[&str], port: u16) -> bool {
    let mut sockets = listening_sockets(proc_dir, port);
    if sockets.is_empty() {
        return false;
    }
    for process in entries(proc_dir) {
        // The systemd cgroup driver replaces the hyphens of a UID with underscores.
        let cgroups = fs::read_to_string(process.join("cgroup")).unwrap_or_default().replace('_', "-");
        if !uids.iter().any(|uid| cgroups.contains(&format!("pod{uid}"))) {
            continue;
        }
        let descriptors = process.join("fd");
        for target in entries(&descriptors).take(MAX_DESCRIPTORS).filter_map(|path| fs::read_link(path).ok())
        {
            if sockets.remove(&target) && sockets.is_empty() {
                return true;
            }
        }
    }
    false
}

fn entries(dir: &Path) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
}

/// Returns the sockets that listen on `port`, in the form of a descriptor's link target: `socket:[INODE]`.
fn listening_sockets(proc_dir: &Path, port: u16) -> HashSet<PathBuf> {
    let mut sockets = HashSet::new();
    let suffix = format!(":{port:04X}");
    for table in ["thread-self/net/tcp", "thread-self/net/tcp6"] {
        let Ok(file) = File::open(proc_dir.join(table)) else { continue };
        for line in BufReader::new(file).lines().map_while(Result::ok).skip(1) {
            let columns: Vec<&str> = line.split_whitespace().collect();
            // The kernel lists the listeners first, and a node can have very many connections.
            let [_, local, _, LISTEN, _, _, _, _, _, inode, ..] = columns[..] else { break };
            if local.ends_with(&suffix) {
                sockets.insert(PathBuf::from(format!("socket:[{inode}]")));
            }
        }
    }
    sockets
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_ports_on_which_pods_listen_are_found() {
        let dir = tempfile::tempdir().unwrap();
        let row = |port: u16, state: &str, inode: u32| {
            format!("0: 00:{port:04X} 00:0000 {state} 0:0 0:0 0 0 0 {inode} 1\n")
        };
        let ipv4 = [row(22, LISTEN, 1), row(80, LISTEN, 2), row(53, LISTEN, 3), row(4000, "01", 4)].concat();
        let ipv6 = [row(443, LISTEN, 5), row(53, LISTEN, 6), row(8080, LISTEN, 7)].concat();

        fs::create_dir_all(dir.path().join("thread-self/net")).unwrap();
        for (table, rows) in [("tcp", ipv4), ("tcp6", ipv6)] {
            fs::write(dir.path().join("thread-self/net").join(table), format!("header\n{rows}")).unwrap();
        }

        for (pid, cgroup, inodes) in [
            ("10", "0::/system.slice/ssh.service", vec![1, 6]),
            ("11", "0::/kubepods/burstable/poda-1/c", vec![2, 3, 4]),
            ("12", "0::/kubepods.slice/kubepods-podb_2.slice/c.scope", vec![5]),
            ("13", "0::/kubepods/podc-3/c", vec![7]),
        ] {
            let process = dir.path().join(pid);
            fs::create_dir_all(process.join("fd")).unwrap();
            fs::write(process.join("cgroup"), cgroup).unwrap();
            for inode in inodes {
                let descriptor = process.join(format!("fd/{inode}"));
                std::os::unix::fs::symlink(format!("socket:[{inode}]"), descriptor).unwrap();
            }
        }

        for (port, expected) in
            [(80, true), (443, true), (22, false), (53, false), (4000, false), (8080, false), (81, false)]
        {
            assert_eq!(is_pod_port(dir.path(), &["a-1", "b-2"], port), expected, "{port}");
        }
    }
}
