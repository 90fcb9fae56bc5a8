//! Tests the plans of large clusters.

use std::time::Instant;

use super::tests::{core, object};
use super::*;

/// Comparing each Service with each workload takes minutes.
#[test]
fn a_long_chain_of_servers_is_followed_in_linear_time() {
    const COUNT: usize = 10_000;

    let reference = json!({"spec": {"service": {"namespace": "a", "name": "s0"}}});
    let mut objects = vec![object("apiregistration.k8s.io/v1", "APIService", "v1.example.com", reference)];
    for index in 0..=COUNT {
        // Each server names the next one, but none names the last.
        let next = format!("s{}", (index + 1) % COUNT);
        let name = format!("a/s{index}");
        let labels = json!({"all": "yes", "app": name});
        let template = json!({"metadata": {"labels": labels}, "spec": {"containers": [{"args": [next]}]}});
        objects.push(object("apps/v1", "Deployment", &name, json!({"spec": {"template": template}})));
        objects.push(core("Service", &name, json!({"spec": {"selector": labels}})));
    }

    let started = Instant::now();
    let needed = WebhookIndex::new(objects.iter()).needed_by_servers();
    assert_eq!(needed.len(), COUNT);
    assert!(started.elapsed().as_secs() < 30, "{:?}", started.elapsed());
}
