//! Measures the memory use of an idle tenant's controllers. The asserted limit is far above the expected
//! value.

use std::time::Duration;

use crate::support::*;

/// Returns the private memory of this process in bytes, or `None` if the system does not report it.
fn resident() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let line = status.lines().find(|line| line.starts_with("RssAnon:"))?;
    line.split_whitespace().nth(1)?.parse::<u64>().ok().map(|kib| kib * 1024)
}

#[tokio::test(start_paused = true)]
#[ignore = "needs a process of its own; run `cargo xtask test`"]
async fn an_idle_tenant_is_small() {
    const TENANTS: u64 = 100;
    let with_namespaces = || {
        let tenant = cluster();
        ["default", "kube-system", "kube-public", "kube-node-lease"]
            .iter()
            .for_each(|name| tenant.namespace(name));
        tenant
    };
    // The first tenant also initializes the shared state.
    let mut tenants = vec![with_namespaces()];
    tokio::time::sleep(Duration::from_secs(60)).await;
    let before = resident().unwrap();
    for _ in 0..TENANTS {
        tenants.push(with_namespaces());
        tokio::time::sleep(Duration::from_secs(10)).await;
    }
    let bytes_per_tenant = resident().unwrap().saturating_sub(before) / TENANTS;
    println!("an idle tenant's controllers with a store in memory: {bytes_per_tenant} bytes");
    assert_eq!(tenants.len() as u64, TENANTS + 1);
    assert!(bytes_per_tenant < 512 * 1024, "{bytes_per_tenant} bytes");
}
