//! The objects of the large cluster. They have the fields that kubelets and ordinary applications set.

use std::net::Ipv4Addr;

use base_clock::{Timestamp, rfc3339, rfc3339_micro};
use serde_json::{Value, json};

const IMAGES_PER_NODE: usize = 20;

pub fn node_name(number: usize) -> String {
    format!("node-{number:05}")
}

fn node_address(number: usize) -> Ipv4Addr {
    Ipv4Addr::from_bits(Ipv4Addr::new(172, 16, 0, 1).to_bits() + number as u32)
}

/// Returns the address of a node's pod. The addresses of a node repeat after 250 pods.
pub fn pod_address(node: usize, pod: usize) -> Ipv4Addr {
    Ipv4Addr::from_bits(Ipv4Addr::new(10, 128, 0, 2).to_bits() + (node * 256 + pod % 250) as u32)
}

fn image(number: usize) -> String {
    format!("registry.example/team/application-{}", number % (2 * IMAGES_PER_NODE))
}

pub fn node(number: usize) -> Value {
    let name = node_name(number);
    let amounts = json!({"cpu": "16", "memory": "64Gi", "ephemeral-storage": "100Gi", "pods": "110"});
    let cached_image = |index: usize| {
        let image = image(number + index);
        json!({"names": [format!("{image}@sha256:{:064x}", 7), format!("{image}:1")], "sizeBytes": 80_000_000})
    };
    let images: Vec<Value> = (0..IMAGES_PER_NODE).map(cached_image).collect();

    json!({
        "metadata": {"name": name, "labels": {
            "kubernetes.io/hostname": name, "kubernetes.io/os": "linux", "kubernetes.io/arch": "amd64",
            "node.kubernetes.io/instance-type": "large", "topology.kubernetes.io/region": "r1",
            "topology.kubernetes.io/zone": format!("z{}", number % 3),
        }},
        "status": {
            "capacity": amounts, "allocatable": amounts, "conditions": node_conditions(), "images": images,
            "addresses": [{"type": "InternalIP", "address": node_address(number).to_string()},
                {"type": "Hostname", "address": name}],
            "daemonEndpoints": {"kubeletEndpoint": {"Port": 10250}},
            "nodeInfo": {
                "machineID": format!("{number:032x}"), "systemUUID": format!("{number:036x}"),
                "bootID": format!("{number:036x}"), "kernelVersion": "6.12.0", "osImage": "Debian GNU/Linux 13",
                "containerRuntimeVersion": "containerd://2.1.0", "kubeletVersion": "v1.36.0",
                "operatingSystem": "linux", "architecture": "amd64",
            },
        },
    })
}

pub fn node_conditions() -> Value {
    let now = rfc3339(Timestamp::now());
    let condition = |kind: &str, status: &str| {
        json!({"type": kind, "status": status, "reason": format!("Kubelet{kind}{status}"),
            "message": format!("the kubelet reports that {kind} is {status}"),
            "lastHeartbeatTime": now, "lastTransitionTime": "2026-01-01T00:00:00Z"})
    };
    json!([
        condition("MemoryPressure", "False"),
        condition("DiskPressure", "False"),
        condition("PIDPressure", "False"),
        condition("Ready", "True"),
    ])
}

pub fn lease(name: &str, node_uid: &str) -> Value {
    json!({
        "metadata": {"name": name, "ownerReferences": [{"apiVersion": "v1", "kind": "Node", "name": name, "uid": node_uid}]},
        "spec": {"holderIdentity": name, "leaseDurationSeconds": 40, "renewTime": renew_time()},
    })
}

pub fn renew_time() -> String {
    rfc3339_micro(Timestamp::now())
}

/// Returns a Deployment. `number` chooses its image.
pub fn deployment(name: &str, number: usize, replicas: usize) -> Value {
    let container = json!({
        "name": "main", "image": format!("{}:1", image(number)),
        "ports": [{"name": "http", "containerPort": 8080}],
        "env": [{"name": "APPLICATION", "value": name}],
        "resources": {"requests": {"cpu": "100m", "memory": "128Mi"}},
    });
    json!({"metadata": {"name": name}, "spec": {
        "replicas": replicas, "selector": {"matchLabels": {"app": name}},
        "template": {"metadata": {"labels": {"app": name, "tier": "load"}}, "spec": {"containers": [container]}},
    }})
}

pub fn service(name: &str) -> Value {
    json!({"metadata": {"name": name}, "spec": {"selector": {"app": name}, "ports": [{"port": 80, "targetPort": 8080}]}})
}

/// Returns the patch with which a kubelet reports that a pod is running and ready.
pub fn running_status(node: usize, address: Ipv4Addr) -> Value {
    let now = rfc3339(Timestamp::now());
    let host = node_address(node).to_string();
    let id = address.to_bits();
    let address = address.to_string();
    let conditions = ["PodReadyToStartContainers", "Initialized", "Ready", "ContainersReady"]
        .map(|kind| json!({"type": kind, "status": "True", "lastTransitionTime": now}));
    json!({"status": {
        "phase": "Running", "conditions": conditions, "startTime": now,
        "hostIP": host, "hostIPs": [{"ip": host}], "podIP": address, "podIPs": [{"ip": address}],
        "containerStatuses": [{
            "name": "main", "ready": true, "started": true, "restartCount": 0,
            "state": {"running": {"startedAt": now}}, "image": format!("{}:1", image(0)),
            "imageID": format!("{}@sha256:{:064x}", image(0), 7), "containerID": format!("containerd://{id:064x}"),
        }],
    }})
}
