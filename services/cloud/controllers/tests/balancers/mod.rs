//! Tests the annotations, the failure condition and the periodic resync of load balancers.

use super::*;

fn annotate(cluster: &TestCluster, name: &str, value: &str) {
    let mut service = cluster.api.read(&SERVICES, "default", "web").unwrap();
    service["metadata"]["annotations"][format!("service.beta.kubernetes.io/aws-load-balancer-{name}")] =
        json!(value);
    cluster.api.put(&SERVICES, service);
}

fn status(cluster: &TestCluster) -> Value {
    cluster.api.read(&SERVICES, "default", "web").unwrap()["status"].clone()
}

#[tokio::test]
async fn an_invalid_annotation_is_a_condition_and_targets_stay_current() {
    let cluster = TestCluster::new();
    cluster.service("web", "LoadBalancer");
    cluster.until("an address", |cluster| cluster.address("web").is_some()).await;
    annotate(&cluster, "proxy-protocol", "yes");
    cluster
        .until("the condition", |cluster| status(cluster)["conditions"][0]["reason"] == "InvalidService")
        .await;

    cluster.pool(1);
    cluster.until("a target", |cluster| cluster.cloud.balancers()[0].0.targets.len() == 1).await;

    annotate(&cluster, "proxy-protocol", "*");
    cluster.until("no condition", |cluster| status(cluster)["conditions"][0].is_null()).await;
    assert!(cluster.cloud.balancers()[0].0.options.proxy_protocol);
    assert_eq!(status(&cluster)["loadBalancer"]["ingress"][0]["ipMode"], "Proxy");
}

#[tokio::test]
async fn a_restricted_cluster_uses_only_the_resources_assigned_to_it() {
    for (annotation, name) in [
        ("ssl-cert", "production"),
        ("eip-allocations", "eipalloc-1"),
        ("private-ipv4-addresses", "10.0.0.7"),
    ] {
        let cluster = TestCluster::new();
        let allow = |name: &str| {
            cluster.desired.send_modify(|desired| desired.allowed_resources = Some(vec![name.to_owned()]));
        };
        allow("other");
        cluster.service("web", "LoadBalancer");
        cluster.until("an address", |cluster| cluster.address("web").is_some()).await;
        let options = || cluster.cloud.balancers()[0].0.options.clone();
        let before = options();

        annotate(&cluster, annotation, name);
        let is_refused = |cluster: &TestCluster| {
            status(cluster)["conditions"][0]["message"]
                .as_str()
                .is_some_and(|text| text.contains("not assigned"))
        };
        cluster.until("the refusal", is_refused).await;
        assert_eq!(options(), before, "{annotation}");

        allow(name);
        cluster.until("the new options", |_| options() != before).await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_unchanged_load_balancer_is_ensured_every_few_minutes() {
    let mut cluster = TestCluster::new();
    cluster.clock = Arc::new(PausedClock(tokio::time::Instant::now()));
    cluster.fail_over().await;
    cluster.service("web", "LoadBalancer");
    tokio::time::sleep(Duration::from_secs(100)).await;
    let calls = cluster.cloud.count(ProviderCall::EnsureBalancer);
    tokio::time::sleep(Duration::from_secs(310)).await;
    assert_eq!(cluster.cloud.count(ProviderCall::EnsureBalancer), calls + 1);
}
