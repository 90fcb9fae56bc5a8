//! Tests namespace isolation. The test runs itself again in new namespaces.

use std::process::Command;

use node_network::node;

const INSIDE: &str = "ROADSTEAD_TEST_INSIDE";

#[tokio::test]
#[ignore = "needs root; run `cargo xtask test --system`"]
async fn a_node_hides_nothing_from_the_machine_and_the_machine_nothing_it_needs() {
    if let Some(cache) = std::env::var_os(INSIDE) {
        return inside(cache.as_ref()).await;
    }
    let cache = tempfile::tempdir().unwrap();
    let name = "isolate::a_node_hides_nothing_from_the_machine_and_the_machine_nothing_it_needs";
    let output = Command::new("unshare")
        .args(["--mount", "--uts", "--net", "--propagation", "private", "--"])
        .arg(std::env::current_exe().unwrap())
        .args(["--exact", name, "--include-ignored", "--nocapture"])
        .env(INSIDE, cache.path())
        .output()
        .unwrap();
    let text =
        String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{text}");
    assert!(text.contains("1 passed"), "{text}");
    // No change is visible on the host.
    assert!(!std::path::Path::new("/run/only-inside").exists());
    assert_ne!(rustix::system::uname().nodename().to_bytes(), b"node-of-a-test");
    assert!(cache.path().join("in-the-cache").exists(), "the CNI cache must be in the node's directory");
}

async fn inside(cache: &std::path::Path) {
    node::isolate("node-of-a-test", cache).unwrap();
    assert_eq!(rustix::system::uname().nodename().to_bytes(), b"node-of-a-test");
    std::fs::write("/run/only-inside", "").unwrap();
    std::fs::write("/var/lib/cni/in-the-cache", "").unwrap();
    assert!(std::fs::read_dir("/sys/fs/cgroup").unwrap().count() > 0, "cgroups must stay visible");
    node::prepare().await.unwrap();
    let tables = node_network::run("nft", &["list", "tables"], None).await.unwrap();
    assert_eq!(tables, "");
}
