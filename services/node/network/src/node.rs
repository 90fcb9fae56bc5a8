//! What a node's process does to its own namespaces before anything else starts.

use std::io;
use std::path::Path;

use nix::mount::{MsFlags, mount};

use crate::{CommandError, nft};

/// What Services, policies and the pod network need of the kernel: its option, and a command that fails without.
const FEATURES: [(&str, &str); 7] = [
    ("CONFIG_NF_TABLES_INET", "add table inet probe; add chain inet probe rules"),
    ("CONFIG_NFT_CT or CONFIG_NF_CONNTRACK_MARK", "add rule inet probe rules ct mark 1"),
    ("CONFIG_NFT_NAT", "add rule inet probe rules dnat ip to 192.0.2.1"),
    ("CONFIG_NFT_MASQ", "add rule inet probe rules masquerade"),
    ("CONFIG_NFT_NUMGEN", "add rule inet probe rules meta mark set numgen random mod 2"),
    ("CONFIG_NFT_FIB_INET", "add rule inet probe rules fib daddr type local"),
    ("CONFIG_NFT_REJECT_INET", "add rule inet probe rules reject"),
];

#[derive(Debug, thiserror::Error)]
pub enum NodeNetworkError {
    #[error("failed to {what}")]
    System {
        what: String,
        #[source]
        cause: io::Error,
    },
    #[error("this kernel lacks {option}, which a node needs: {said}")]
    MissingFeature { option: &'static str, said: String },
    #[error(transparent)]
    Command(#[from] CommandError),
}

fn system(what: impl Into<String>) -> impl FnOnce(io::Error) -> NodeNetworkError {
    let what = what.into();
    move |cause| NodeNetworkError::System { what, cause }
}

/// Makes the mount and UTS namespaces this process was started in its own: mounts spread no further, /run
/// is empty, CNI's cache lies below `cache_dir`, the host name is `name`.
///
/// Only for a process started by [`crate::launch`]: on a machine's own namespaces this would hide /run.
pub fn isolate(name: &str, cache_dir: &Path) -> Result<(), NodeNetworkError> {
    if !has_own_namespaces() {
        return Err(NodeNetworkError::System {
            what: "isolate the node's namespaces".to_owned(),
            cause: io::Error::other(
                "the process does not have its own mount and UTS namespaces, or they cannot be \
                 inspected; start it with `roadstead up`",
            ),
        });
    }
    let none = None::<&str>;
    // Private first, so that nothing reaches the machine; shared among the node's own children after, so
    // that mounts pods make with Bidirectional propagation are seen by the others.
    mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none)
        .and_then(|()| mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_SHARED, none))
        .map_err(|errno| system("change the mount propagation of /")(errno.into()))?;
    mount(Some("tmpfs"), "/run", Some("tmpfs"), MsFlags::MS_NOSUID | MsFlags::MS_NODEV, Some("mode=755"))
        .map_err(|errno| system("mount a private /run")(errno.into()))?;
    std::fs::create_dir_all("/run/lock").map_err(system("create /run/lock"))?;
    std::fs::create_dir_all("/run/netns").map_err(system("create /run/netns"))?;
    std::fs::create_dir_all("/var/lib/cni").map_err(system("create /var/lib/cni"))?;
    std::fs::create_dir_all(cache_dir).map_err(system(format!("create {}", cache_dir.display())))?;
    mount(Some(cache_dir), "/var/lib/cni", none, MsFlags::MS_BIND, none)
        .map_err(|errno| system("bind-mount /var/lib/cni")(errno.into()))?;
    rustix::system::sethostname(name.as_bytes()).map_err(|errno| system("set the host name")(errno.into()))
}

/// Whether this process has other mounts and another host name than whoever started it.
///
/// Only a clear yes is one: what follows would hide the machine's /run and change its host name. Process 1
/// would be the wrong one to compare with, since its namespaces may be hidden from us.
fn has_own_namespaces() -> bool {
    let parent = rustix::process::getppid().map(|parent| parent.as_raw_nonzero().to_string());
    let Some(parent) = parent else { return false };
    let of = |pid: &str, kind: &str| std::fs::read_link(format!("/proc/{pid}/ns/{kind}")).ok();
    ["mnt", "uts"].into_iter().all(|kind| match (of("self", kind), of(&parent, kind)) {
        (Some(ours), Some(parents)) => ours != parents,
        (_, _) => false,
    })
}

/// Lets this namespace forward packets, and finds out now rather than at the first Service whether the
/// kernel has what it takes.
pub async fn prepare() -> Result<(), NodeNetworkError> {
    for (key, value) in [("net/ipv4/ip_forward", "1"), ("net/ipv4/conf/all/rp_filter", "2")] {
        std::fs::write(format!("/proc/sys/{key}"), value).map_err(system(format!("set {key}")))?;
    }
    require(&FEATURES).await
}

/// One question if all is there; otherwise one more for each feature, up to the first that is missing.
async fn require(features: &[(&'static str, &str)]) -> Result<(), NodeNetworkError> {
    let commands: Vec<&str> = features.iter().map(|(_, command)| *command).collect();
    if nft::check(&(commands.join("\n") + "\n")).await.is_ok() {
        return Ok(());
    }
    for (at, (option, _)) in features.iter().enumerate() {
        match nft::check(&(commands[..=at].join("\n") + "\n")).await {
            Err(CommandError::Failed { said, .. }) => {
                return Err(NodeNetworkError::MissingFeature { option, said });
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
    fn a_missing_feature_is_named_in_one_line() {
        let Some(host) = dev_netlab::is_available().then(dev_netlab::Host::create) else { return };
        let features = [FEATURES[0], ("CONFIG_ABSENT", "add rule inet probe rules jump absent"), FEATURES[1]];
        let said = host.block_on(require(&features)).unwrap_err().to_string();
        assert!(said.starts_with("this kernel lacks CONFIG_ABSENT") && !said.contains('\n'), "{said}");
    }
}
