//! Tests that programs on a joined machine find the paths of a stock node.

use anyhow::{Result, ensure};
use dev_testkit::{TestFleet, TestMachine, stdout_of};

use crate::join::{JoinCommand, run_to_end};

/// A CSI driver such as Trident runs the machine's own `mkdir` and `mount`. The kubelet, and the containers that an agent
/// of 0.1.0 has started, must see that mount.
const HOST_MOUNT: &str = r#"
    mkdir /var/lib/kubelet/plugins/volume
    mount -t tmpfs volume /var/lib/kubelet/plugins/volume
    touch /var/lib/kubelet/plugins/volume/data
    ls "$0/kubelet/plugins/volume"
    umount "$0/kubelet/plugins/volume"
    rmdir /var/lib/kubelet/plugins/volume
"#;

pub fn machine_has_the_stock_paths(machine: &TestMachine) -> Result<()> {
    for (script, expected) in [
        (HOST_MOUNT, "data"),
        ("ls /var/lib/kubelet/pods/*/volumes/*projected/*", "token"),
        ("readlink -e /var/log/containers/there_default_*.log", "/var/log/pods/default_there_"),
        ("touch /etc/kubernetes/manifests/.marker; ls -A $0/kubelet/manifests", ".marker"),
        ("curl --fail --silent --noproxy '*' http://127.0.0.1:10248/healthz", "ok"),
    ] {
        let output = stdout_of(machine.command("sh").args(["-ec", script]).arg(machine.dir_path("data")))?;
        ensure!(output.contains(expected), "{script}: {output}");
    }
    Ok(())
}

pub fn second_node_is_refused(fleet: &TestFleet, machine: &TestMachine, join: &JoinCommand) -> Result<()> {
    let data = machine.dir_path("other");
    let command = join.with_extra("--name", "other").command_on(machine, &fleet.node_binary(), &data, &[]);
    let (success, stderr) = run_to_end(command)?;
    ensure!(!success && stderr.contains("another kubelet uses this machine"), "{stderr}");
    ensure!(!data.join("pki").exists(), "the refused node has an identity");
    Ok(())
}
