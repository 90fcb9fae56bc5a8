//! Tests exclusive CPUs, memory and devices. Needs two CPUs.

use std::sync::Arc;
use std::time::Duration;

use http::Method;
use node_csi::PluginConnection;
use node_devices::proto::pod_resources::pod_resources_lister_client::PodResourcesListerClient;
use node_devices::proto::pod_resources::{ContainerResources, Empty, PodName};
use node_pinning::IdSet;
use serde_json::{Value, json};

use crate::machine::rig::{DEFAULT, NODE, NodeRig, condition, pod};
use crate::machine::vendor::{DRIVER, FakeDeviceVendor, RESOURCE};

pub async fn guaranteed_container_gets_exclusive_cpu(rig: &mut NodeRig) {
    rig.create_pod("sharing", json!({}), limits(json!({ "memory": "32Mi" }))).await;
    let all_cpus = cpus(rig, "sharing").await;
    let reserved = IdSet::from_iter(all_cpus.first().copied());
    let settings = json!({
        "cpuManagerPolicy": "static",
        "reservedSystemCPUs": reserved,
        "memoryManagerPolicy": "Static",
        "reservedMemory": [{ "numaNode": 0, "limits": { "memory": "256Mi" } }],
        "topologyManagerPolicy": "single-numa-node",
    });
    rig.restart(settings.clone()).await;
    let guaranteed = limits(json!({ "cpu": "1", "memory": "32Mi" }));
    let init = json!({ "name": "init", "image": "roadstead.local/demo:1", "command": ["sh", "-c", ":"], "resources": guaranteed["resources"] });
    rig.create_pod("pinned", json!({ "initContainers": [init] }), guaranteed).await;
    let exclusive = cpus(rig, "pinned").await;
    assert!(exclusive.len() == 1 && exclusive != reserved, "{exclusive}");
    assert_eq!(cpus(rig, "sharing").await, &all_cpus - &exclusive);
    let pinned = oci_resources(rig, "pinned").await;
    assert!(pinned["cpu"]["quota"] == -1 && pinned["cpu"]["mems"].is_string(), "{pinned}");
    assert_eq!(oci_resources(rig, "sharing").await["memory"]["limit"], 32 << 20, "other limits stay");

    rig.restart(settings.clone()).await;
    rig.create_pod("later", json!({}), json!({})).await;
    assert_eq!((cpus(rig, "later").await, cpus(rig, "pinned").await), (&all_cpus - &exclusive, exclusive));
    let mut containers = rig.field(&pod("pinned"), "/spec/containers").await;
    for list in ["requests", "limits"] {
        containers[0]["resources"][list]["cpu"] = json!("500m");
    }
    rig.patch(&pod("pinned/resize"), json!({ "spec": { "containers": containers } })).await;
    let refused = async || {
        condition(&rig.field(&pod("pinned"), "/status").await, "PodResizePending")["reason"] == "Infeasible"
    };
    rig.eventually("the resize is refused", refused).await;

    rig.delete_pod("pinned").await;
    rig.eventually("the pool grows", async || cpus(rig, "later").await == all_cpus).await;

    // A damaged checkpoint ends only the pods that it was needed for.
    rig.create_pod("lost", json!({}), limits(json!({ "cpu": "1", "memory": "32Mi" }))).await;
    rig.wait_for_field(&pod("lost"), "/status/phase", "Running").await;
    std::fs::write(rig.config.root_dir.join("hardware.json"), "{").unwrap();
    rig.restart(settings).await;
    rig.wait_for_field(&pod("lost"), "/status/phase", "Failed").await;
    assert_eq!(rig.field(&pod("lost"), "/status/reason").await, "AllocationLost");
    rig.eventually("the pool grows again", async || cpus(rig, "later").await == all_cpus).await;
    rig.delete_pod("lost").await;
    tokio::join!(rig.delete_pod("sharing"), rig.delete_pod("later"));
    rig.restart(json!({})).await;
}

pub async fn plugin_device_is_allocated_to_one_container(rig: &mut NodeRig) {
    let vendor = Arc::new(FakeDeviceVendor::default());
    let one_gpu = limits(json!({ RESOURCE: "1" }));
    let allocatable = "/status/allocatable/example.com~1gpu";
    vendor.healthy.send_replace("abc");
    vendor.register(&rig.config.root_dir).await;
    rig.wait_for_field(NODE, allocatable, "3").await;
    vendor.healthy.send_replace("ab");
    rig.wait_for_field(NODE, allocatable, "2").await;
    assert_eq!(rig.field(NODE, "/status/capacity").await[RESOURCE], "3");
    rig.create_pod("first", json!({}), one_gpu.clone()).await;
    assert_eq!(rig.sh("first", "test -c /dev/gpu-$GPU && echo $GPU /vendor/g*").await, "b /vendor/gpu.sock");
    assert_eq!(vendor.take_calls(), "allocate b, start b");
    let (container, allocatable_devices) = pod_resources(rig, "first").await;
    assert_eq!((container.devices[0].ids.concat().as_str(), allocatable_devices), ("b", 2));
    let health = "/status/containerStatuses/0/allocatedResourcesStatus/0/resources/0/health";
    for (healthy, expected) in [("a", "Unhealthy"), ("ab", "Healthy")] {
        vendor.healthy.send_replace(healthy);
        rig.wait_for_field(&pod("first"), health, expected).await;
    }

    // The pod arrives before the plug-in has registered again.
    rig.restart(json!({})).await;
    rig.wait_for_field(NODE, allocatable, "0").await;
    rig.create_pod("second", json!({}), one_gpu.clone()).await;
    vendor.register(&rig.config.root_dir).await;
    assert_eq!(rig.sh("second", "echo $GPU").await, "a");
    // The next pod waits for the device until the container has stopped.
    rig.api.call(Method::DELETE, &pod("first?gracePeriodSeconds=0"), None).await.unwrap();
    rig.create_pod("third", json!({}), one_gpu).await;
    assert_eq!(rig.sh("third", "echo $GPU").await, "b");
    rig.wait_for_field(NODE, allocatable, "2").await;
    vendor.healthy.send_replace("");
    tokio::join!(
        rig.wait_for_field(NODE, allocatable, "0"),
        rig.delete_pod("second"),
        rig.delete_pod("third")
    );
}

pub async fn claim_stays_prepared_until_its_last_pod_is_deleted(rig: &mut NodeRig) {
    let create = async |collection: &str, spec: Value| {
        rig.create(&format!("/apis/resource.k8s.io/v1/{collection}"), "gpus", json!({ "spec": spec })).await;
    };
    let pool = json!({ "name": "n1", "generation": 1, "resourceSliceCount": 1 });
    let requests =
        ["left", "right"].map(|name| json!({ "name": name, "exactly": { "deviceClassName": "gpus" } }));
    create("deviceclasses", json!({})).await;
    create("resourceslices", json!({ "driver": DRIVER, "nodeName": "n1", "pool": pool, "devices": [{ "name": "a" }, { "name": "b" }] })).await;
    create("namespaces/default/resourceclaims", json!({ "devices": { "requests": requests } })).await;
    let schedule = async |name: &str, claim: Value| {
        let container =
            json!({ "name": "main", "image": "roadstead.local/demo:1", "resources": { "claims": [claim] } });
        let spec = json!({ "containers": [container], "resourceClaims": [{ "name": "c", "resourceClaimName": "gpus" }] });
        rig.create(&format!("{DEFAULT}/pods"), name, json!({ "spec": spec })).await;
    };
    schedule("both", json!({ "name": "c" })).await;
    rig.wait_for_warning("DRA driver gpu.example.com is not registered").await;
    let vendor = Arc::new(FakeDeviceVendor::default());
    vendor.serve(&rig.config.root_dir.join("plugins_registry/gpu.sock"));
    assert_eq!(rig.sh("both", "echo /dev/gpu*").await, "/dev/gpu-left /dev/gpu-right");
    schedule("half", json!({ "name": "c", "request": "right" })).await;
    assert_eq!(rig.sh("half", "echo /dev/gpu*").await, "/dev/gpu-right");
    let claimed = pod_resources(rig, "half").await.0.claims.remove(0);
    assert_eq!(claimed.claim_name, "gpus");
    assert_eq!(Vec::from_iter(claimed.devices.iter().map(|device| device.device_name.as_str())), ["right"]);
    let entry = "/status/containerStatuses/0/allocatedResourcesStatus/0/name";
    rig.wait_for_field(&pod("half"), entry, "claim:c/right").await;
    rig.delete_pod("both").await;
    assert_eq!(vendor.take_calls(), "");

    rig.kubelet.stop(Duration::from_secs(30)).await;
    rig.api.call(Method::DELETE, &pod("half?gracePeriodSeconds=0"), None).await.unwrap();
    rig.restart(json!({})).await;
    rig.eventually("the claim is unprepared", async || vendor.take_calls() == "unprepare gpus").await;
}

/// Uses a limit of zero pages, because the machine may have none.
pub async fn empty_dir_supports_huge_pages(rig: &NodeRig) {
    let mut container = limits(json!({ "memory": "32Mi", "hugepages-2Mi": "0" }));
    container["volumeMounts"] = json!([{ "name": "v", "mountPath": "/v" }]);
    rig.create_pod(
        "huge",
        json!({ "volumes": [{ "name": "v", "emptyDir": { "medium": "HugePages" } }] }),
        container,
    )
    .await;
    let mount = rig.sh("huge", "grep ' /v ' /proc/mounts").await;
    assert!(mount.contains("hugetlbfs") && mount.contains("pagesize=2M"), "{mount}");
    rig.delete_pod("huge").await;
}

/// Returns the pod's first container and the number of allocatable devices, from the PodResources API.
async fn pod_resources(rig: &NodeRig, name: &str) -> (ContainerResources, usize) {
    let connection = PluginConnection::open(&rig.config.root_dir.join("pod-resources/kubelet.sock")).unwrap();
    let mut client = PodResourcesListerClient::new(connection.channel());
    let request = PodName { name: name.to_owned(), namespace: "default".to_owned() };
    let mut described = client.get(request).await.unwrap().into_inner().pod.unwrap();
    assert!(client.list(Empty {}).await.unwrap().into_inner().pods.contains(&described));
    let allocatable = client.get_allocatable_resources(Empty {}).await.unwrap().into_inner();
    (described.containers.remove(0), allocatable.devices.len())
}

fn limits(limits: Value) -> Value {
    json!({ "resources": { "limits": limits } })
}

/// Returns the CPUs that the container's first process may run on.
async fn cpus(rig: &NodeRig, name: &str) -> IdSet {
    let line = rig.sh(name, "grep Cpus_allowed_list /proc/1/status").await;
    line.trim_start_matches("Cpus_allowed_list:").parse().unwrap()
}

/// Returns the resources in the container's OCI spec. With a single NUMA node, the kernel does not show
/// whether memory was pinned.
async fn oci_resources(rig: &NodeRig, name: &str) -> Value {
    let id = rig.field(&pod(name), "/status/containerStatuses/0/containerID").await;
    let mut ctr = tokio::process::Command::new("ctr");
    ctr.arg("-a").arg(&rig.config.cri_socket).args(["-n", "k8s.io", "containers", "info"]);
    let info = ctr.arg(id.as_str().unwrap().trim_start_matches("containerd://")).output().await.unwrap();
    serde_json::from_slice::<Value>(&info.stdout).unwrap()["Spec"]["linux"]["resources"].take()
}
