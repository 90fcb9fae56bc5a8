//! The objects with which `cargo xtask dist --pgo` trains. They differ from the measured ones, so that a result shows
//! what users gain and not how well the compiler has learned the benchmark.

use serde_json::{Value, json};

use crate::load::object_name;

/// Returns an application's settings: up to six files of very different sizes.
pub fn config_map(number: usize) -> Value {
    let file = |index: usize| {
        let line = format!("listen.{index} = \"host-{number}.example:80{index}0\"\n");
        (format!("file-{index}.conf"), json!(line.repeat(1 + (number * index) % 23)))
    };
    let data: serde_json::Map<String, Value> = (0..=number % 6).map(file).collect();
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata(number), "data": data})
}

/// Returns the pod of a typical Deployment. Every second one has a sidecar, and every third a volume.
pub fn pod(number: usize) -> Value {
    let mut pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": metadata(number),
        "spec": {
            "schedulerName": "no-such-scheduler",
            "nodeSelector": {"kubernetes.io/os": "linux"},
            "containers": [{
                "name": "main",
                "image": format!("registry.example/shop/api:2.{}", number % 9),
                "args": ["--log-level=info", format!("--shard={number}")],
                "env": [{"name": "POD", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}],
                "ports": [{"containerPort": 8443, "name": "https"}, {"containerPort": 9090, "name": "metrics"}],
                "readinessProbe": {"httpGet": {"path": "/ready", "port": "https"}, "periodSeconds": 5},
                "resources": {"requests": {"cpu": "250m", "memory": "256Mi"}, "limits": {"memory": "1Gi"}},
                "securityContext": {"runAsNonRoot": true, "capabilities": {"drop": ["ALL"]}},
            }],
        },
    });

    let spec = &mut pod["spec"];
    if number.is_multiple_of(3) {
        spec["volumes"] = json!([{"name": "settings", "configMap": {"name": "settings"}}]);
        spec["containers"][0]["volumeMounts"] = json!([{"name": "settings", "mountPath": "/etc/shop"}]);
    }
    if let Some(containers) = spec["containers"].as_array_mut().filter(|_| number.is_multiple_of(2)) {
        containers.push(json!({"name": "proxy", "image": "registry.example/mesh/proxy:1.4"}));
    }
    pod
}

/// Returns the fields of a Lease that client-go's leader election keeps between renewals.
pub fn lease_spec() -> Value {
    json!({
        "holderIdentity": "shop-operator-6b7f9c8d4-q2x7n_0b9d6a52-4c1e-4f7a-9a37-5d1f0e8c2b64",
        "leaseDurationSeconds": 137,
        "acquireTime": "2025-11-30T08:15:42.123456Z",
        "leaseTransitions": 3,
    })
}

fn metadata(number: usize) -> Value {
    json!({
        "name": object_name(number),
        "labels": {"app.kubernetes.io/name": "shop", "app.kubernetes.io/instance": format!("shop-{}", number % 7)},
        "annotations": {"meta.helm.sh/release-name": "shop", "checksum/config": format!("{number:064x}")},
    })
}
