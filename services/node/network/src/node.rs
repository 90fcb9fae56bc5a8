//! Prepares the namespaces of a node's process before any other component starts.

use std::io;
use std::os::fd::AsRawFd;
use std::path::Path;

use futures::future::BoxFuture;
use nix::mount::{MsFlags, mount};
use rustix::fs::{Mode, OFlags};

use crate::{CommandError, nft};

/// Kernel features that Services, network policies and the pod network need. Each entry is a kernel option
/// and an nft command that fails without it.
const FEATURES: [(&str, &str); 7] = [
    ("CONFIG_NF_TABLES_INET", "add table inet probe; add chain inet probe rules"),
    ("CONFIG_NFT_CT or CONFIG_NF_CONNTRACK_MARK", "add rule inet probe rules ct mark 1"),
    ("CONFIG_NFT_NAT", "add rule inet probe rules dnat ip to 192.0.2.1"),
    ("CONFIG_NFT_MASQ", "add rule inet probe rules masquerade"),
    ("CONFIG_NFT_NUMGEN", "add rule inet probe rules meta mark set numgen random mod 2"),
    ("CONFIG_NFT_FIB_INET", "add rule inet probe rules fib daddr type local"),
    ("CONFIG_NFT_REJECT_INET", "add rule inet probe rules reject"),
];

/// The two timeouts, in seconds, are kube-proxy's: a half-closed connection must outlive the kernel's default
/// of one minute. Without `be_liberal`, a packet outside the TCP window is not translated back, and its
/// receiver resets the connection.
const CONNTRACK_SETTINGS: [(&str, &str); 3] = [
    ("nf_conntrack_tcp_timeout_established", "86400"),
    ("nf_conntrack_tcp_timeout_close_wait", "3600"),
    ("nf_conntrack_tcp_be_liberal", "1"),
];

/// kube-proxy's limits for the number of tracked connections: per CPU, at least, and at most.
const CONNTRACK_PER_CPU: usize = 32_768;
const MIN_CONNTRACK: usize = 131_072;
const MAX_CONNTRACK: usize = 1_048_576;
/// Tracked connections per bucket of the hash table, as with kube-proxy.
const CONNTRACK_PER_BUCKET: usize = 4;

#[derive(Debug, thiserror::Error)]
pub enum NodeNetworkError {
    #[error("failed to {operation}")]
    System {
        operation: String,
        #[source]
        cause: io::Error,
    },
    #[error("this kernel lacks {option}, which a node needs: {message}")]
    MissingFeature { option: &'static str, message: String },
    #[error(transparent)]
    Command(#[from] CommandError),
}

fn system_error(operation: impl Into<String>) -> impl FnOnce(io::Error) -> NodeNetworkError {
    let operation = operation.into();
    move |cause| NodeNetworkError::System { operation, cause }
}

/// Isolates the mount and UTS namespaces of this process: stops mount propagation to the host, mounts an
/// empty `/run`, stores the CNI cache in `cache_dir` and sets the host name to `name`.
///
/// Use this only in a process started by [`crate::launch`]. In the host's namespaces it would hide `/run`.
///
/// # Errors
/// Fails if the process shares these namespaces with its parent, or if a system call fails.
pub fn isolate(name: &str, cache_dir: &Path) -> Result<(), NodeNetworkError> {
    if !has_own_namespaces() {
        return Err(NodeNetworkError::System {
            operation: "isolate the node's namespaces".to_owned(),
            cause: io::Error::other(
                "the process does not have its own mount and UTS namespaces, or they cannot be \
                 inspected; start it with `roadstead up`",
            ),
        });
    }

    let none = None::<&str>;
    // First make all mounts private, so that nothing propagates to the host. Then share them with the node's
    // child processes, so that mounts with Bidirectional propagation are visible to other pods.
    mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none)
        .and_then(|()| mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_SHARED, none))
        .map_err(|errno| system_error("change the mount propagation of /")(errno.into()))?;

    mount(Some("tmpfs"), "/run", Some("tmpfs"), MsFlags::MS_NOSUID | MsFlags::MS_NODEV, Some("mode=755"))
        .map_err(|errno| system_error("mount a private /run")(errno.into()))?;
    std::fs::create_dir_all("/run/lock").map_err(system_error("create /run/lock"))?;
    std::fs::create_dir_all("/run/netns").map_err(system_error("create /run/netns"))?;

    // Local nodes share the kernel's boot ID, so the kubelet reports this one instead. A mount over the kernel's file
    // would keep pods in user namespaces from mounting `/proc`.
    std::fs::read("/proc/sys/kernel/random/uuid")
        .and_then(|id| std::fs::write("/run/roadstead-boot-id", id))
        .map_err(system_error("write the node's boot ID"))?;

    std::fs::create_dir_all("/var/lib/cni").map_err(system_error("create /var/lib/cni"))?;
    std::fs::create_dir_all(cache_dir).map_err(system_error(format!("create {}", cache_dir.display())))?;
    mount(Some(cache_dir), "/var/lib/cni", none, MsFlags::MS_BIND, none)
        .map_err(|errno| system_error("bind-mount /var/lib/cni")(errno.into()))?;

    rustix::system::sethostname(name.as_bytes())
        .map_err(|errno| system_error("set the host name")(errno.into()))
}

/// Gives the node an `/etc/resolv.conf` with this content. Call it after [`isolate`].
///
/// # Errors
/// Fails if the process shares its namespaces with its parent, or if the host has no such file or link.
pub fn mount_resolv_conf(content: &str) -> io::Result<()> {
    if !has_own_namespaces() {
        return Err(io::Error::other("the process does not have its own mount namespace"));
    }
    let source = "/run/roadstead-resolv.conf";
    std::fs::write(source, content)?;

    // The file is often a link into the host's `/run`, which is hidden now. A mount through this descriptor covers the
    // link itself.
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let descriptor = rustix::fs::open("/etc/resolv.conf", flags, Mode::empty())?;
    let target = format!("/proc/self/fd/{}", descriptor.as_raw_fd());
    Ok(mount(Some(source), target.as_str(), None::<&str>, MsFlags::MS_BIND, None::<&str>)?)
}

/// Returns true if this process has different mount and UTS namespaces than its parent.
///
/// Returns false when in doubt, because isolation would hide the host's `/run` and change its host name. The
/// comparison does not use PID 1, whose namespaces may be unreadable.
fn has_own_namespaces() -> bool {
    let parent = rustix::process::getppid().map(|parent| parent.as_raw_nonzero().to_string());
    let Some(parent) = parent else { return false };
    let namespace = |pid: &str, kind: &str| std::fs::read_link(format!("/proc/{pid}/ns/{kind}")).ok();
    ["mnt", "uts"].into_iter().all(|kind| match (namespace("self", kind), namespace(&parent, kind)) {
        (Some(own_namespace), Some(parent_namespace)) => own_namespace != parent_namespace,
        (_, _) => false,
    })
}

/// Enables packet forwarding in this network namespace and checks the required kernel features, so that a
/// missing feature is reported at startup and not with the first Service.
pub fn prepare() -> BoxFuture<'static, Result<(), NodeNetworkError>> {
    Box::pin(async move {
        enable_forwarding()?;
        require_features(&FEATURES).await?;
        // These files exist only now that the check has loaded connection tracking. A node works without them.
        for (key, value) in CONNTRACK_SETTINGS {
            if let Err(error) = std::fs::write(format!("/proc/sys/net/netfilter/{key}"), value) {
                tracing::warn!(key, error = %base_error::chain(&error), "failed to configure connection tracking");
            }
        }
        Ok(())
    })
}

/// Enables IPv4 forwarding and the loose reverse path filter. Returns false if both were set already.
pub fn enable_forwarding() -> Result<bool, NodeNetworkError> {
    let mut changed = false;
    for (key, value) in [("net/ipv4/ip_forward", "1"), ("net/ipv4/conf/all/rp_filter", "2")] {
        let path = format!("/proc/sys/{key}");
        if !std::fs::read_to_string(&path).is_ok_and(|current| current.trim() == value) {
            std::fs::write(path, value).map_err(system_error(format!("set {key}")))?;
            changed = true;
        }
    }
    Ok(changed)
}

/// Raises the number of connections that the kernel tracks, as kube-proxy does. Call it after [`prepare`]. A higher
/// limit is kept, and a failure is only logged.
///
/// The limit is the whole machine's, so this does nothing outside the initial network namespace.
pub fn raise_conntrack_limit() {
    let cpus = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    if let Err(error) = raise_conntrack_limit_in(Path::new("/proc/sys/net"), cpus) {
        tracing::warn!(error = %base_error::chain(&error), "failed to raise nf_conntrack_max");
    }
}

fn raise_conntrack_limit_in(sysctls: &Path, cpus: usize) -> io::Result<()> {
    // Only the initial namespace has this setting.
    if !sysctls.join("core/netdev_max_backlog").exists() {
        return Ok(());
    }

    let limit = (cpus * CONNTRACK_PER_CPU).clamp(MIN_CONNTRACK, MAX_CONNTRACK);
    for (key, value) in [("nf_conntrack_max", limit), ("nf_conntrack_buckets", limit / CONNTRACK_PER_BUCKET)]
    {
        let path = sysctls.join("netfilter").join(key);
        let current: usize = std::fs::read_to_string(&path)?.trim().parse().map_err(io::Error::other)?;
        // A limit of zero means that there is none.
        if (1..value).contains(&current) {
            std::fs::write(path, value.to_string())?;
        }
    }
    Ok(())
}

/// Checks all features with one command. If that fails, adds them one at a time to find the first missing
/// feature.
async fn require_features(features: &[(&'static str, &str)]) -> Result<(), NodeNetworkError> {
    let commands: Vec<&str> = features.iter().map(|(_, command)| *command).collect();
    if nft::check(&(commands.join("\n") + "\n")).await.is_ok() {
        return Ok(());
    }
    for (index, (option, _)) in features.iter().enumerate() {
        match nft::check(&(commands[..=index].join("\n") + "\n")).await {
            Err(CommandError::Failed { message, .. }) => {
                return Err(NodeNetworkError::MissingFeature { option, message });
            }
            other => other?,
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_that_was_just_started_has_no_namespace_of_its_own() {
        assert!(!has_own_namespaces());
    }

    #[test]
    fn conntrack_limit_is_only_raised_and_only_for_a_whole_machine() {
        for (is_machine, cpus, before, expected) in [
            (true, 2, ["7680", "7680"], ["131072", "32768"]),
            (true, 16, ["262144", "262144"], ["524288", "262144"]),
            (true, 96, ["262144", "65536"], ["1048576", "262144"]),
            (true, 2, ["2000000", "500000"], ["2000000", "500000"]),
            (false, 16, ["7680", "7680"], ["7680", "7680"]),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let write = |path: &Path, text: &str| {
                std::fs::create_dir_all(path.parent().unwrap()).unwrap();
                std::fs::write(path, text).unwrap();
            };
            let files =
                ["max", "buckets"].map(|key| dir.path().join(format!("netfilter/nf_conntrack_{key}")));
            files.iter().zip(before).for_each(|(path, text)| write(path, text));
            if is_machine {
                write(&dir.path().join("core/netdev_max_backlog"), "1000");
            }

            raise_conntrack_limit_in(dir.path(), cpus).unwrap();
            assert_eq!(
                files.map(|path| std::fs::read_to_string(path).unwrap()),
                expected,
                "{cpus} {before:?}"
            );
        }
    }

    #[test]
    #[ignore = "needs root; run `cargo xtask test --system`"]
    fn a_missing_feature_is_named_in_one_line() {
        let host = dev_netlab::NetnsHost::create();
        let features = [FEATURES[0], ("CONFIG_ABSENT", "add rule inet probe rules jump absent"), FEATURES[1]];
        let message = host.block_on(require_features(&features)).unwrap_err().to_string();
        assert!(
            message.starts_with("this kernel lacks CONFIG_ABSENT") && !message.contains('\n'),
            "{message}"
        );
    }
}
