//! Tests volumes that need no CSI driver.

use std::fs;
use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};

use crate::machine::rig::{DEFAULT, NodeRig, VOLUMES, claim_spec, mount_tmpfs};

/// Creates a block device of 1 MiB on the file `image`. The kernel detaches it when the returned file is closed.
fn attach_loop_device(image: &Path) -> (String, fs::File) {
    fs::write(image, vec![0; 1 << 20]).unwrap();
    let attached = Command::new("losetup").args(["--find", "--show"]).arg(image).output().unwrap();
    assert!(attached.status.success(), "{attached:?}");
    let path = String::from_utf8(attached.stdout).unwrap().trim().to_owned();
    let device = fs::File::open(&path).unwrap();
    assert!(Command::new("losetup").args(["--detach", &path]).status().unwrap().success());
    (path, device)
}

pub async fn claim_data_is_kept_until_the_claim_is_deleted(rig: &NodeRig) {
    let claims = format!("{DEFAULT}/persistentvolumeclaims");
    let metadata = json!({ "annotations": { "volume.kubernetes.io/selected-node": "n1" } });
    let mut spec = claim_spec("");
    spec["storageClassName"] = json!("local-path");
    let claim = rig.create(&claims, "data", json!({ "metadata": metadata, "spec": spec })).await;
    let provisioned = format!("pvc-{}", claim["metadata"]["uid"].as_str().unwrap());
    let data = json!({ "name": "data", "persistentVolumeClaim": { "claimName": "data" } });
    let disk = rig.host_dir("disk");
    let scratch = rig.host_dir("scratch");
    let mut read_only = rig.claim("local", local(json!(disk), "Filesystem", "n1")).await;
    read_only["persistentVolumeClaim"]["readOnly"] = json!(true);
    let (device_path, _open_device) = attach_loop_device(&rig.host_dir("images").join("raw"));
    let device = rig.claim("device", local(json!(device_path), "Block", "n1")).await;
    let spec = json!({ "hostPath": { "path": scratch }, "capacity": { "storage": "1Gi" }, "accessModes": ["ReadWriteOnce"] });
    rig.create(VOLUMES, "scratch", json!({ "spec": spec })).await;
    let ephemeral = json!({ "name": "scratch", "ephemeral": { "volumeClaimTemplate": { "spec": claim_spec("scratch") } } });
    let mounts = ["data", "local", "scratch"].map(|name| json!({ "name": name, "mountPath": name }));
    let container =
        json!({ "volumeMounts": mounts, "volumeDevices": [{ "name": "device", "devicePath": "/dev/raw" }] });
    rig.create_pod("writer", json!({ "volumes": [data, read_only, device, ephemeral] }), container).await;
    let script = "echo rows > /data/table; touch /scratch/x /local/x; head -c 5 /dev/raw | wc -c";
    assert_eq!(rig.sh("writer", script).await, "touch: /local/x: Read-only file system\n5");
    assert!(scratch.join("x").exists());
    rig.delete_pod("writer").await;

    rig.create_pod_with("reader", data).await;
    assert_eq!(rig.sh("reader", "stat -c '%g %a' /v/table").await, "2000 664");
    rig.api.call(http::Method::DELETE, &format!("{claims}/data"), None).await.unwrap();
    rig.create_pod_with("astray", rig.claim("far", local(json!(disk), "Filesystem", "n2")).await).await;
    rig.wait_for_warning("node affinity of PV far").await;
    assert_eq!(rig.sh("reader", "cat /v/table").await, "rows", "data is not deleted while a pod uses it");
    let dir = rig.config.root_dir.join("local-path").join(&provisioned);
    assert!(dir.exists());
    tokio::join!(rig.delete_pod("reader"), rig.delete_pod("astray"));
    rig.wait_for_field(&format!("{VOLUMES}/{provisioned}"), "", Value::Null).await;
    assert!(!dir.exists());
}

pub async fn mounts_respect_read_only_sub_path_and_propagation(rig: &NodeRig) {
    let host = rig.host_dir("host");
    mount_tmpfs(&host.join("part/inner"));
    std::os::unix::fs::symlink("/etc", host.join("out")).unwrap();
    std::os::unix::fs::symlink(host.join("part"), host.join("link")).unwrap();
    let volumes = json!({ "volumes": [
        { "name": "host", "hostPath": { "path": host, "type": "Directory" } },
        { "name": "root", "hostPath": { "path": "/var/lib/kubelet/plugins_registry", "type": "Directory" } },
        { "name": "memory", "emptyDir": { "medium": "Memory", "sizeLimit": "1Mi" } },
        { "name": "words", "configMap": { "name": "none", "optional": true } },
    ] });
    let mounts = json!([
        { "name": "host", "mountPath": "/ro", "readOnly": true },
        { "name": "host", "mountPath": "/rro", "readOnly": true, "recursiveReadOnly": "Enabled" },
        { "name": "host", "mountPath": "/part", "subPathExpr": "$(PART)" },
        { "name": "host", "mountPath": "/linked", "subPath": "link" },
        { "name": "host", "mountPath": "/follows", "mountPropagation": "HostToContainer" },
        { "name": "host", "mountPath": "/both", "mountPropagation": "Bidirectional" },
        { "name": "root", "mountPath": "/registry" },
        { "name": "memory", "mountPath": "/memory" },
        { "name": "words", "mountPath": "/words" },
    ]);
    let env = json!([{ "name": "PART", "value": "part" }]);
    let container = json!({ "volumeMounts": mounts, "env": env, "securityContext": { "privileged": true } });
    rig.create_pod("mounts", volumes.clone(), container).await;
    let escape = json!({ "volumeMounts": [{ "name": "host", "mountPath": "/v", "subPath": "out" }] });
    rig.create_pod("escape", volumes, escape).await;

    let script = "mkdir /both/own && mount -t tmpfs tmpfs /both/own && touch /both/own/x";
    assert_eq!(rig.sh("mounts", script).await, "");
    assert!(host.join("own/x").exists());
    mount_tmpfs(&host.join("late"));
    fs::write(host.join("late/x"), "").unwrap();
    for (script, expected) in [
        ("touch /ro/part/inner/kept; ls /part/inner", "kept"),
        ("ls /linked", "inner"),
        ("touch /rro/part/inner/x", "touch: /rro/part/inner/x: Read-only file system"),
        ("touch /words/x", "touch: /words/x: Read-only file system"),
        ("stat -c %a /memory", "1777"),
        ("ls /follows/late", "x"),
        ("ls /rro/late", ""),
        ("head -c 2000000 /dev/zero > /memory/x 2>/dev/null; wc -c < /memory/x", "1048576"),
    ] {
        assert_eq!(rig.sh("mounts", script).await, expected, "{script}");
    }
    rig.wait_for_warning("failed to mount subPath \"out\"").await;
    tokio::join!(rig.delete_pod("mounts"), rig.delete_pod("escape"));
    assert!(host.join("part/inner/kept").exists(), "the machine keeps its mounts and its files");
}

fn local(path: Value, mode: &str, node: &str) -> Value {
    let term = json!({ "matchExpressions": [{ "key": "kubernetes.io/hostname", "operator": "In", "values": [node] }] });
    let affinity = json!({ "required": { "nodeSelectorTerms": [term] } });
    json!({ "spec": { "local": { "path": path }, "volumeMode": mode, "nodeAffinity": affinity } })
}
