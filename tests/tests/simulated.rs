//! Tests `roadstead up` where containers cannot run, and the change from simulated nodes to real ones.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use dev_testkit::{FleetOptions, Kubectl, TestFleet, binary_under_test};
use serde_json::json;

const TIMEOUT: Duration = Duration::from_secs(120);
const NOBODY: u32 = 65534;

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn the_tour_works_on_simulated_nodes() -> Result<()> {
    let mut fleet =
        TestFleet::start(FleetOptions { nodes: 1, unprivileged: true, ..FleetOptions::default() })?;
    let result = use_simulated_nodes(&mut fleet);
    fleet.with_diagnostics(result)
}

fn use_simulated_nodes(fleet: &mut TestFleet) -> Result<()> {
    check_notice(&fleet.startup_output.join("\n"))?;
    check_notice(&take_tour(fleet, None)?)?;

    let shop = shop_kubectl(fleet);
    for kubectl in [&fleet.kubectl(), &shop] {
        check_notice(&kubectl.ok("describe nodes -l roadstead.dev/simulated=true")?)?;
        check_contains(&kubectl.ok("get nodes -o wide")?, "simulated://")?;
        // The token has requested the node's certificate, and the node has then used that.
        let requests = kubectl.wait_for_output("get csr", "system:node:", TIMEOUT)?;
        check_contains(&requests, "system:bootstrap:")?;
    }
    let addresses = shop.ok("get pods --field-selector=status.phase=Running -o jsonpath={..podIP}")?;
    ensure!(addresses.split_whitespace().collect::<BTreeSet<_>>().len() >= 3, "{addresses}");

    features_ask_for_real_nodes(&shop)?;
    nodes_survive_a_crash(fleet, &shop)?;
    pools_grow_drain_and_go(fleet, &shop)?;
    a_node_cannot_ask_to_be_simulated(fleet)
}

fn features_ask_for_real_nodes(shop: &Kubectl) -> Result<()> {
    for command in
        ["logs deploy/web", "exec deploy/web -- true", "attach deploy/web", "port-forward deploy/web :8080"]
    {
        let output = shop.run(command)?;
        ensure!(!output.success, "`kubectl {command}` succeeded");
        check_notice(&output.stderr).context(command)?;
    }

    shop.ok("delete service web")?;
    shop.ok("expose deployment web --port=8080 --type=LoadBalancer")?;
    create_pod_with_volume(shop)?;
    for object in ["service/web", "pod/database", "pvc/data"] {
        check_notice(&shop.wait_for_output(&format!("describe {object}"), "need real nodes", TIMEOUT)?)?;
    }
    check_contains(&shop.ok("get service web")?, "<pending>")?;
    shop.wait_for_output("get pod database", "VolumeNeedsRealNode", TIMEOUT)?;

    // The ledger keeps a refused load balancer for a minute.
    shop.ok("delete service/web --wait=false")?;
    shop.ok("delete pod/database pvc/data --timeout=60s")?;
    shop.wait_for_output("get pv -o jsonpath=<{.items[*].kind}>", "<>", TIMEOUT).map(drop)
}

fn nodes_survive_a_crash(fleet: &mut TestFleet, shop: &Kubectl) -> Result<()> {
    let before = [node_uids(shop)?, node_uids(&fleet.kubectl())?];
    fleet.kill()?;
    fleet.restart()?;

    for kubectl in [shop, &fleet.kubectl()] {
        kubectl.wait_for_output("create deployment later --image=any", "created", TIMEOUT)?;
        kubectl.wait_for_output("get deployment later", "1/1", TIMEOUT)?;
    }
    ensure!([node_uids(shop)?, node_uids(&fleet.kubectl())?] == before, "a node was replaced");
    Ok(())
}

fn pools_grow_drain_and_go(fleet: &TestFleet, shop: &Kubectl) -> Result<()> {
    let run =
        |command: &str| shell(fleet, None, &format!("roadstead nodepool {command} --cluster shop --yes"));
    let first = shop.ok("get nodes -o jsonpath={.items[0].metadata.name}")?;
    check_contains(&run("resize workers --size 2")?, "2 Ready machines")?;

    run(&format!("reboot-machine workers {first}"))?;
    run(&format!("remove-machine workers {first}"))?;
    shop.wait_for_output("get deployment web", "3/3", TIMEOUT)?;
    let remaining = shop.ok("get nodes,pods -o wide")?;
    ensure!(!remaining.contains(&first), "{remaining}");

    run("delete workers")?;
    ensure!(node_uids(shop)?.is_empty());
    ensure!(fs::read_dir(fleet.data().join("cloud-local/machines"))?.count() == 0);
    Ok(())
}

fn a_node_cannot_ask_to_be_simulated(fleet: &TestFleet) -> Result<()> {
    let config = fs::read_to_string(fleet.data().join("nodes/node-1/simulated.yaml"))?;
    let file = fleet.data().join("own-node.yaml");
    fs::write(&file, config + "simulated: true\n")?;
    let mut node = fleet.bare_command("node");
    check_fails(node.args(["run", "--config"]).arg(file), "unknown field `simulated`")
}

#[test]
#[ignore = "needs root; run `cargo xtask test --system`"]
fn sudo_makes_simulated_nodes_real_and_they_stay_real() -> Result<()> {
    let mut fleet =
        TestFleet::start(FleetOptions { nodes: 1, user: Some(NOBODY), ..FleetOptions::default() })?;
    let result = become_real(&mut fleet).and_then(|()| stay_real(&mut fleet));
    fleet.with_diagnostics(result)
}

fn become_real(fleet: &mut TestFleet) -> Result<()> {
    take_tour(fleet, Some(NOBODY))?;
    let shop = shop_kubectl(fleet);
    shop.ok("delete service web")?;
    shop.ok("expose deployment web --port=8080 --type=LoadBalancer")?;
    create_pod_with_volume(&shop)?;
    shop.wait_for_output("get pod database", "VolumeNeedsRealNode", TIMEOUT)?;
    fleet.stop()?;

    // Root writes these files anew, as at a first start.
    for name in ["admin.token", "manager.url", "fleet-ca.pem", "demo.kubeconfig"] {
        fs::remove_file(fleet.data().join(name))?;
    }
    fleet.run_as(None);
    fleet.set_env(vec![("SUDO_UID", NOBODY.to_string()), ("SUDO_GID", NOBODY.to_string())]);
    fleet.restart()?;

    shop.wait_for_output("logs deploy/web", "listens on", TIMEOUT)?;
    shop.wait_for_output("exec database -- touch /data/kept", "", TIMEOUT)?;
    shop.wait_for_output("get service web", "198.19.", TIMEOUT)?;
    for kubectl in [&fleet.kubectl(), &shop] {
        let nodes = kubectl.wait_for_output("get nodes -o yaml", "containerd://", TIMEOUT)?;
        ensure!(!nodes.to_lowercase().contains("simulated"), "{nodes}");
    }

    let commands = "kubectl --kubeconfig .roadstead/demo.kubeconfig get nodes
        roadstead cluster fork shop --name copy
        KUBECONFIG=.roadstead/other.kubeconfig roadstead cluster create other --connect";
    shell(fleet, Some(NOBODY), commands).map(drop)
}

fn stay_real(fleet: &mut TestFleet) -> Result<()> {
    let shop = shop_kubectl(fleet);
    let before = node_uids(&shop)?;
    fleet.stop()?;

    check_fails(fleet.command("up").uid(NOBODY).gid(NOBODY), "root or another user has started")?;
    let check_refused = |wrapper: &str, reason: &str| {
        let mut up = Command::new("timeout");
        up.arg("60").args(wrapper.split(' ')).arg(fleet.binary()).args(["up", "--data"]).arg(fleet.data());
        check_fails(
            &mut up,
            &format!("has real nodes, which cannot start because this process may not {reason}"),
        )
    };
    check_refused("setpriv --bounding-set -sys_admin", "create namespaces")?;

    // The machine of the pool is enough for a refusal.
    fs::rename(fleet.data().join("nodes"), fleet.data().join("saved-nodes"))?;
    check_refused("setpriv --bounding-set -net_admin", "configure networks")?;
    fs::rename(fleet.data().join("saved-nodes"), fleet.data().join("nodes"))?;

    fleet.restart()?;
    shop.wait_for_output("exec database -- ls /data", "kept", TIMEOUT)?;
    ensure!(node_uids(&shop)? == before, "the node was replaced");
    Ok(())
}

#[test]
#[ignore = "needs root; run `cargo xtask test --system`"]
fn the_probe_finds_what_root_may_not_do() -> Result<()> {
    // With a real node, `up` prints the probe's result and exits.
    let data = tempfile::tempdir()?;
    fs::create_dir_all(data.path().join("nodes/node-1"))?;
    fs::write(data.path().join("nodes/node-1/run.yaml"), "")?;

    for (restriction, expected) in [
        ("unshare --map-root-user", "from inside its user namespace"),
        ("mount --bind -o ro /proc/sys /proc/sys &&", "may not change kernel settings"),
        ("mount -t tmpfs none /sys/fs/cgroup &&", "may not create cgroups"),
        ("mount --bind /dev/null /usr/sbin/nft &&", "apt-get install nftables"),
    ] {
        let script = format!(r#"{restriction} timeout 60 "$0" up --data "$1""#);
        let mut up = Command::new("unshare");
        up.args(["--mount", "sh", "-c", &script]).arg(binary_under_test()?).arg(data.path());
        check_fails(&mut up, expected)?;
    }
    Ok(())
}

#[test]
#[ignore = "needs root; run `cargo xtask test --system`"]
fn a_broken_node_network_is_an_error_and_not_simulated() -> Result<()> {
    let dir = tempfile::tempdir()?;
    symlink("/bin/false", dir.path().join("nft"))?;

    let mut up = Command::new("timeout");
    up.args(["60", "unshare", "--net"])
        .arg(binary_under_test()?)
        .args(["up", "--data"])
        .arg(dir.path().join("data"));
    up.env("PATH", format!("{}:{}", dir.path().display(), std::env::var("PATH")?));
    check_fails(&mut up, "failed to create the node network (it needs")
}

/// Runs the commands of the README's tour, and returns their output.
fn take_tour(fleet: &TestFleet, user: Option<u32>) -> Result<String> {
    let readme = fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../README.md"))?;
    let tour = readme.split("\n## ").find(|section| section.starts_with("Take the tour"));
    let commands: Vec<&str> =
        tour.context("the README has no tour")?.lines().filter_map(|line| line.strip_prefix("$ ")).collect();

    // The data directory is also the user's home. Another user may be unable to read the original kubectl.
    let programs = fleet.data().join("programs");
    fs::create_dir(&programs)?;
    fs::set_permissions(&programs, PermissionsExt::from_mode(0o755))?;
    symlink(".", fleet.data().join(".roadstead"))?;
    symlink(fleet.binary(), programs.join("roadstead"))?;
    if Kubectl::program().is_absolute() {
        fs::copy(Kubectl::program(), programs.join("kubectl"))?;
    }

    let output = shell(fleet, user, &commands.join("\n"))?;
    check_contains(&output, "3/3")?;
    check_contains(&output, "\nhttp://web--shop-")?;
    check_contains(&output, "Created cluster staging")?;
    check_contains(&output, "web: http://web--staging-")?;
    Ok(output)
}

/// Runs `script` in the terminal that [`take_tour`] has set up.
fn shell(fleet: &TestFleet, user: Option<u32>, script: &str) -> Result<String> {
    let path = format!("{}/programs:{}", fleet.data().display(), std::env::var("PATH")?);
    let mut command = Command::new("/bin/sh");
    command
        .args(["-ec", script])
        .current_dir(fleet.data())
        .env_clear()
        .env("HOME", fleet.data())
        .env("PATH", path);
    if let Some(user) = user {
        command.uid(user).gid(user);
    }

    let output = command.output()?;
    let text = String::from_utf8(output.stdout)?;
    ensure!(output.status.success(), "{script}\n{text}{}", String::from_utf8_lossy(&output.stderr));
    Ok(text)
}

fn shop_kubectl(fleet: &TestFleet) -> Kubectl {
    Kubectl::new(&fleet.data().join("shop.kubeconfig"))
}

fn create_pod_with_volume(kubectl: &Kubectl) -> Result<()> {
    let claim = json!({
        "apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "data"},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}},
    });
    let mounts = json!([{"name": "data", "mountPath": "/data"}]);
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": "database"},
        "spec": {
            "containers": [{"name": "main", "image": "roadstead.local/demo:1", "volumeMounts": mounts}],
            "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}],
        },
    });
    kubectl.ok_with(&["create", "-f", "-"], &format!("{claim}\n{pod}")).map(drop)
}

fn node_uids(kubectl: &Kubectl) -> Result<String> {
    kubectl.ok("get nodes -o jsonpath={.items[*].metadata.uid}")
}

/// Checks that `text` says that no container runs, and how to get real nodes.
fn check_notice(text: &str) -> Result<()> {
    let parts = ["simulated", "no container runs", "real nodes", "cargo xtask up --sudo"];
    parts.iter().try_for_each(|part| check_contains(text, part))
}

fn check_fails(command: &mut Command, expected: &str) -> Result<()> {
    let output = command.output()?;
    ensure!(!output.status.success(), "{command:?} succeeded");
    check_contains(&String::from_utf8_lossy(&output.stderr), expected)
}

fn check_contains(text: &str, expected: &str) -> Result<()> {
    ensure!(text.contains(expected), "expected {expected:?} in:\n{text}");
    Ok(())
}
