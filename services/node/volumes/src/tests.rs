//! Tests of pod volumes as containers see them.

use super::*;
use async_trait::async_trait;
use dev_testkit::NodeSample;
use k8s_openapi::api::core::v1::{
    ClusterTrustBundleProjection, ConfigMap, PersistentVolume, PersistentVolumeClaim,
    PodCertificateProjection, Secret,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use serde_json::{Value, json};
use std::os::unix::fs::MetadataExt;

/// A fake cluster with one ConfigMap, one Secret, and tokens that contain their request parameters.
struct FakeCluster {
    greeting: &'static str,
}

#[async_trait]
impl VolumeSources for FakeCluster {
    async fn config_map(&self, namespace: &str, name: &str) -> Result<Option<ConfigMap>, String> {
        let config_map =
            json!({ "data": { "greeting": self.greeting, "other": "o" }, "binaryData": { "bin": "AAE=" } });
        Ok((namespace == "blue" && name == "words").then(|| serde_json::from_value(config_map).unwrap()))
    }
    async fn secret(&self, namespace: &str, name: &str) -> Result<Option<Secret>, String> {
        let secret = json!({ "data": { "password": "c2VjcmV0" } });
        Ok((namespace == "blue" && name == "keys").then(|| serde_json::from_value(secret).unwrap()))
    }
    async fn token(&self, request: &TokenParams) -> Result<ServiceAccountToken, String> {
        let token = format!("{}/{}/{}", request.service_account, request.pod_uid, request.lifetime_s);
        Ok(ServiceAccountToken { token, issued: Timestamp::UNIX_EPOCH, expires: Timestamp::UNIX_EPOCH })
    }
    async fn trust_anchors(&self, _: &ClusterTrustBundleProjection) -> Result<String, String> {
        Ok("roots".to_owned())
    }
    async fn pod_credential(
        &self,
        _: &Pod,
        id: &str,
        _: &PodCertificateProjection,
    ) -> Result<PodCredential, String> {
        Ok(PodCredential { key: "key+".to_owned(), chain: id.to_owned() })
    }
    async fn claim(&self, _: &str, name: &str) -> Result<PersistentVolumeClaim, String> {
        let meta = json!({ "name": name, "uid": name });
        let claim =
            json!({ "metadata": meta, "spec": { "volumeName": name }, "status": { "phase": "Bound" } });
        Ok(serde_json::from_value(claim).unwrap())
    }
    async fn persistent_volume(&self, name: &str) -> Result<PersistentVolume, String> {
        let annotations = json!({ "pv.kubernetes.io/provisioned-by": "roadstead.dev/local-path" });
        let path_type = if name == "restored" { "Directory" } else { "DirectoryOrCreate" };
        let uid = if name == "restored" { name } else { "data" };
        let spec =
            json!({ "claimRef": { "uid": uid }, "hostPath": { "path": "/nowhere", "type": path_type } });
        let volume = json!({ "metadata": { "name": name, "annotations": annotations }, "spec": spec });
        Ok(serde_json::from_value(volume).unwrap())
    }
    fn allocatable(&self) -> BTreeMap<String, Quantity> {
        BTreeMap::from([("memory".to_owned(), Quantity("1Gi".to_owned()))])
    }
}

fn pod(volume: Value, security: Value) -> Pod {
    let mut volume = volume;
    volume["name"] = "v".into();
    let container = json!({ "name": "main", "volumeMounts": [{ "name": "v", "mountPath": "/v" }] });
    serde_json::from_value(json!({
        "metadata": { "name": "web", "namespace": "blue", "uid": "u1", "labels": { "app": "web" } },
        "spec": { "containers": [container], "volumes": [volume], "securityContext": security },
    }))
    .unwrap()
}

fn request<'a>(volume: &'a str, sub_path: &'a str) -> MountRequest<'a> {
    MountRequest { volume, sub_path, container: "main", ..MountRequest::default() }
}

/// Lists the files as `name:mode=content`, sorted by name.
fn listing(dir: &Path) -> Vec<String> {
    let mut names: Vec<String> =
        fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    names.retain(|name| !name.starts_with(".."));
    names.sort();
    let show = |name: &String| {
        let path = dir.join(name);
        let data = fs::read(&path).unwrap_or_default();
        format!("{name}:{:o}={}", fs::metadata(&path).unwrap().mode() & 0o777, data.escape_ascii())
    };
    names.iter().map(show).collect()
}

#[tokio::test]
#[ignore = "needs root; run `cargo xtask test --system`"]
async fn volumes_contain_the_requested_files() {
    let token = json!({ "projected": { "sources": [
        { "serviceAccountToken": { "path": "token", "expirationSeconds": 1200 } },
        { "configMap": { "name": "words", "items": [{ "key": "other", "path": "o" }] } },
        { "downwardAPI": { "items": [{ "path": "ns", "fieldRef": { "fieldPath": "metadata.namespace" } }] } },
    ] } });

    let certificates = json!({ "projected": { "sources": [
        { "clusterTrustBundle": { "path": "ca" } },
        { "podCertificate": { "credentialBundlePath": "both", "keyPath": "key" } },
    ] } });

    for (volume, security, expected) in [
        (json!({ "emptyDir": {} }), json!({}), Ok(vec![])),
        (
            certificates,
            json!({ "runAsUser": 7 }),
            Ok(vec!["both:600=key+v/1", "ca:600=roots", "key:600=key+"]),
        ),
        (json!({ "emptyDir": { "medium": "Memory", "sizeLimit": "1Mi" } }), json!({}), Ok(vec![])),
        (
            json!({ "configMap": { "name": "words" } }),
            json!({}),
            Ok(vec!["bin:644=\\x00\\x01", "greeting:644=hi", "other:644=o"]),
        ),
        (
            json!({ "configMap": { "name": "words", "defaultMode": 256, "items": [{ "key": "greeting", "path": "g" }] } }),
            json!({}),
            Ok(vec!["g:400=hi"]),
        ),
        (json!({ "configMap": { "name": "none", "optional": true } }), json!({}), Ok(vec![])),
        (
            json!({ "configMap": { "name": "none" } }),
            json!({}),
            Err("MountVolume.SetUp failed for volume \"v\" : configmap \"none\" not found"),
        ),
        (
            json!({ "secret": { "secretName": "keys", "items": [{ "key": "nope", "path": "x" }] } }),
            json!({}),
            Err("MountVolume.SetUp failed for volume \"v\" : references non-existent secret key: nope"),
        ),
        (
            json!({ "secret": { "secretName": "keys", "defaultMode": 256 } }),
            json!({ "fsGroup": 1000 }),
            Ok(vec!["password:440=secret"]),
        ),
        (token.clone(), json!({}), Ok(vec!["ns:644=blue", "o:644=o", "token:644=default/u1/1200"])),
        (
            token,
            json!({ "runAsUser": 1000 }),
            Ok(vec!["ns:644=blue", "o:644=o", "token:600=default/u1/1200"]),
        ),
        (
            json!({ "persistentVolumeClaim": { "claimName": "stolen" } }),
            json!({}),
            Err("MountVolume.SetUp failed for volume \"v\" : error processing PVC blue/stolen: \
                 its PersistentVolume is bound to another claim"),
        ),
        (
            json!({ "iscsi": { "targetPortal": "disks", "iqn": "iqn.2026-01.example:a", "lun": 0 } }),
            json!({}),
            Err("volume \"v\": iscsi volumes are not supported on this node"),
        ),
        (
            json!({ "hostPath": { "path": "/etc/passwd", "type": "Directory" } }),
            json!({}),
            Err(
                "MountVolume.SetUp failed for volume \"v\" : hostPath type check failed: /etc/passwd is not a directory",
            ),
        ),
    ] {
        let root = tempfile::tempdir().unwrap();
        let volumes = VolumeManager::new(root.path());
        let pod = pod(volume.clone(), security);
        let now = Timestamp::UNIX_EPOCH;

        let actual = volumes.set_up(&pod, &FakeCluster { greeting: "hi" }, now).await;
        let actual = actual.map(|mounted| listing(&mounted.path(request("v", "")).unwrap()));
        let actual = actual.map_err(|error| error.to_string());
        let expected =
            expected.map(|rows| rows.into_iter().map(str::to_owned).collect()).map_err(str::to_owned);
        assert_eq!(actual, expected, "{volume}");

        volumes.tear_down("u1").unwrap();
        let remaining = fs::read_dir(volumes.pod_dir("u1").join("volumes")).into_iter().flatten();
        assert_eq!(remaining.count(), 0, "{volume}");
        volumes.remove("u1").unwrap();
        assert!(mounts::mounted_below(root.path()).unwrap().is_empty(), "{volume}");
        assert!(!volumes.pod_dir("u1").exists(), "{volume}");
    }
}

#[tokio::test]
async fn only_volumes_that_a_container_uses_are_set_up() {
    let mounts = json!([{ "name": "c", "volumeMounts": [{ "name": "v", "mountPath": "/v" }] }]);
    let devices = json!([{ "name": "c", "volumeDevices": [{ "name": "v", "devicePath": "/v" }] }]);
    let file = json!({ "fileKeyRef": { "volumeName": "v", "path": "env", "key": "A" } });
    let env = json!([{ "name": "c", "env": [{ "name": "A", "valueFrom": file }] }]);
    for (list, containers, is_used) in [
        ("containers", json!([{ "name": "c" }]), false),
        ("containers", mounts.clone(), true),
        ("initContainers", mounts.clone(), true),
        ("ephemeralContainers", mounts, true),
        ("containers", devices, true),
        ("containers", env, true),
    ] {
        let root = tempfile::tempdir().unwrap();
        let mut spec =
            json!({ "containers": [], "volumes": [{ "name": "v", "configMap": { "name": "none" } }] });
        spec[list] = containers;
        let pod: Pod = serde_json::from_value(json!({ "metadata": { "uid": "u1" }, "spec": spec })).unwrap();
        let volumes = VolumeManager::new(root.path());
        let cluster = FakeCluster { greeting: "hi" };
        let result = volumes.set_up(&pod, &cluster, Timestamp::UNIX_EPOCH).await;
        assert_eq!(result.is_err(), is_used, "the ConfigMap is missing: {spec}");
    }
}

#[tokio::test]
async fn file_system_claim_is_not_set_up_for_a_device() {
    let root = tempfile::tempdir().unwrap();
    let mut pod = pod(json!({ "persistentVolumeClaim": { "claimName": "data" } }), json!({}));
    let devices = serde_json::from_value(json!([{ "name": "v", "devicePath": "/v" }])).unwrap();
    pod.spec.as_mut().unwrap().containers[0].volume_devices = devices;
    let volumes = VolumeManager::new(root.path());
    let cluster = FakeCluster { greeting: "hi" };
    let error = volumes.set_up(&pod, &cluster, Timestamp::UNIX_EPOCH).await.unwrap_err().to_string();
    assert!(
        error.ends_with("volume v has volumeMode Filesystem, but is specified in volumeDevices"),
        "{error}"
    );
    assert!(!root.path().join("local-path").exists());
}

#[tokio::test]
#[ignore = "needs root; run `cargo xtask test --system`"]
async fn content_is_updated_and_sub_path_is_remounted() {
    let root = tempfile::tempdir().unwrap();
    let volumes = VolumeManager::new(root.path());
    let pod = pod(json!({ "configMap": { "name": "words" } }), json!({}));

    for (second, greeting) in [(0, "hi"), (1, "hello")] {
        let now = Timestamp::from_second(second).unwrap();
        let mounted = volumes.set_up(&pod, &FakeCluster { greeting }, now).await.unwrap();
        let volume_path = mounted.path(request("v", "")).unwrap();
        assert_eq!(fs::read_to_string(volume_path.join("greeting")).unwrap(), greeting);

        // A restarted container sees the current content of the subPath.
        let file_path = mounted.path(request("v", "greeting")).unwrap();
        assert_eq!(fs::read_to_string(file_path).unwrap(), greeting);
        assert!(mounted.path(request("v", "../../x")).is_err());
        assert!(mounted.path(request("w", "")).is_err());
    }

    assert_eq!(volumes.orphans(&BTreeSet::new()).unwrap(), ["u1"]);
    assert!(volumes.orphans(&BTreeSet::from(["u1".to_owned()])).unwrap().is_empty());
    for uid in ["", ".", "..", "a/b"] {
        assert!(volumes.tear_down(uid).is_err(), "{uid:?}");
    }

    volumes.remove("u1").unwrap();
    volumes.remove("u1").unwrap();
}

#[tokio::test]
async fn refresh_updates_existing_volumes_and_creates_none() {
    let root = tempfile::tempdir().unwrap();
    let pod = pod(json!({ "configMap": { "name": "words" } }), json!({}));
    let earlier = VolumeManager::new(root.path());
    let mounted = earlier.set_up(&pod, &FakeCluster { greeting: "hi" }, Timestamp::UNIX_EPOCH).await.unwrap();
    let path = mounted.path(request("v", "")).unwrap();

    let volumes = VolumeManager::new(root.path());
    let now = Timestamp::from_second(1).unwrap();
    volumes.refresh_content(&pod, &FakeCluster { greeting: "hello" }, now).await.unwrap();
    assert_eq!(fs::read_to_string(path.join("greeting")).unwrap(), "hello");

    volumes.tear_down("u1").unwrap();
    volumes.refresh_content(&pod, &FakeCluster { greeting: "bye" }, now).await.unwrap();
    assert!(!path.exists());
}

#[tokio::test]
async fn a_pod_with_too_many_files_or_mounts_gets_none() {
    let item = |index| json!({ "key": "other", "path": format!("{index}/o") });
    let items: Vec<Value> = (0..10_000).map(item).collect();
    let many_files = pod(json!({ "configMap": { "name": "words", "items": items } }), json!({}));

    let mut many_mounts = pod(json!({ "emptyDir": {} }), json!({}));
    let mount = json!({ "name": "v", "mountPath": "/v", "subPath": "s" });
    many_mounts.spec.as_mut().unwrap().containers[0].volume_mounts =
        serde_json::from_value(json!(vec![mount; 10_000])).unwrap();

    for (pod, expected) in [(many_files, "more than 64 MiB"), (many_mounts, "its share of 512.0 MiB")] {
        let root = tempfile::tempdir().unwrap();
        let volumes = VolumeManager::new(root.path());
        let result = volumes.set_up(&pod, &FakeCluster { greeting: "" }, Timestamp::UNIX_EPOCH).await;
        let error = result.map(drop).unwrap_err().to_string();
        assert!(error.ends_with(expected), "{error}");
        assert!(!volumes.pod_dir("u1").exists());
    }
}

/// MetalLB's speaker mounts one ConfigMap inside another.
#[tokio::test]
async fn a_read_only_volume_has_the_mount_points_of_nested_volumes() {
    let mut pod = pod(json!({ "configMap": { "name": "words" } }), json!({}));
    let mounts = ["/v", "/v/a/b", "/v/../escaped", "/v/greeting"]
        .map(|path| json!({ "name": "v", "mountPath": path }));
    pod.spec.as_mut().unwrap().containers[0].volume_mounts = serde_json::from_value(json!(mounts)).unwrap();
    let root = tempfile::tempdir().unwrap();
    let volumes = VolumeManager::new(root.path());

    for (second, greeting) in [(0, "hello"), (1, "changed")] {
        let now = Timestamp::from_second(second).unwrap();
        let mounted = volumes.set_up(&pod, &FakeCluster { greeting }, now).await.unwrap();
        let dir = mounted.path(request("v", "")).unwrap();
        assert!(dir.join("a/b").is_dir() && !dir.join("../escaped").exists());
        assert_eq!(fs::read_to_string(dir.join("greeting")).unwrap(), greeting);
    }
}

#[test]
fn tokens_become_stale_before_they_expire() {
    let timestamp = |s: i64| Timestamp::from_second(s).unwrap();
    let hour = ServiceAccountToken { token: String::new(), issued: timestamp(0), expires: timestamp(3600) };
    let year =
        ServiceAccountToken { token: String::new(), issued: timestamp(0), expires: timestamp(365 * 86400) };
    for (token, now, stale) in [
        (&hour, 0, false),
        (&hour, 2880, false),
        (&hour, 2881, true),
        (&year, 86400, false),
        (&year, 86401, true),
    ] {
        assert_eq!(token.is_stale(timestamp(now)), stale, "{now}");
    }
}

#[tokio::test]
async fn local_path_data_outlives_pod_and_is_deleted_only_when_unused() {
    let root = tempfile::tempdir().unwrap();
    let group = json!({ "fsGroup": nix::unistd::getegid().as_raw() });
    let pod = pod(json!({ "persistentVolumeClaim": { "claimName": "data" } }), group);
    let cluster = FakeCluster { greeting: "" };
    let now = Timestamp::UNIX_EPOCH;
    let mounted = VolumeManager::new(root.path()).set_up(&pod, &cluster, now).await.unwrap();
    let dir = &mounted.volume("v").unwrap().path;
    tempfile::NamedTempFile::new_in(dir).unwrap().persist(dir.join("table")).unwrap();

    let restarted = VolumeManager::new(root.path());
    assert!(!restarted.delete_local_path("data").unwrap());
    restarted.set_up(&pod, &cluster, now).await.unwrap();
    assert_eq!(listing(dir), ["table:600="], "fsGroup is applied once");
    restarted.remove("u1").unwrap();
    for name in ["", ".", "..", "data/.."] {
        assert!(restarted.delete_local_path(name).is_err(), "{name:?}");
    }
    assert_eq!(listing(dir), ["table:600="]);
    assert!(restarted.delete_local_path("data").unwrap() && !dir.exists());
}

#[tokio::test]
async fn restored_local_path_is_mounted_only_if_its_data_exists() {
    let root = tempfile::tempdir().unwrap();
    let volumes = VolumeManager::new(root.path());
    let pod = pod(json!({ "persistentVolumeClaim": { "claimName": "restored" } }), json!({}));
    let cluster = FakeCluster { greeting: "" };

    let error = volumes.set_up(&pod, &cluster, Timestamp::UNIX_EPOCH).await.err().unwrap();
    assert!(error.to_string().contains("its data was deleted"), "{error}");
    fs::create_dir_all(root.path().join("local-path/restored")).unwrap();
    volumes.set_up(&pod, &cluster, Timestamp::UNIX_EPOCH).await.unwrap();
}

#[tokio::test]
async fn next_pod_applies_fs_group_by_its_change_policy() {
    let root = tempfile::tempdir().unwrap();
    let cluster = FakeCluster { greeting: "" };
    let volumes = VolumeManager::new(root.path());
    let set_up = async |policy: Value| {
        let group = json!({ "fsGroup": nix::unistd::getegid().as_raw(), "fsGroupChangePolicy": policy });
        let pod = pod(json!({ "persistentVolumeClaim": { "claimName": "data" } }), group);
        let mounted = volumes.set_up(&pod, &cluster, Timestamp::UNIX_EPOCH).await.unwrap();
        let dir = mounted.volume("v").unwrap().path.clone();
        volumes.remove("u1").unwrap();
        dir
    };
    let dir = set_up(Value::Null).await;
    tempfile::NamedTempFile::new_in(&dir).unwrap().persist(dir.join("table")).unwrap();
    for (policy, expected) in [(json!("OnRootMismatch"), "table:600="), (Value::Null, "table:660=")] {
        assert_eq!(listing(&set_up(policy).await), [expected]);
    }
}

#[test]
fn files_of_a_csi_driver_are_never_removed() {
    let root = tempfile::tempdir().unwrap();
    let volumes = VolumeManager::new(root.path());
    let data = volumes.pod_dir("u1").join(CSI_DIR).join("pv/mount/data");
    fs::create_dir_all(&data).unwrap();
    assert!(volumes.remove("u1").is_err() && data.exists());
}

#[tokio::test]
async fn samples_of_volumes_keep_their_data_and_markers() {
    let mut pod = pod(json!({ "emptyDir": {} }), json!({ "fsGroup": nix::unistd::getegid().as_raw() }));
    pod.metadata.uid = Some(NodeSample::POD_UID.to_owned());
    let claimed = "pvc-b83f5a17-92c4-4e6d-b0a8-5d1e3c7f2a46";
    for sample in NodeSample::all() {
        let volumes = VolumeManager::new(&sample.kubelet_dir());
        assert!(volumes.local_path(claimed).unwrap().join("table").exists());
        assert!(!volumes.delete_local_path(claimed).unwrap(), "the pod still uses the volume");

        let file = volumes.pod_dir(NodeSample::POD_UID).join("volumes/kubernetes.io~empty-dir/v/table");
        fs::set_permissions(file, std::os::unix::fs::PermissionsExt::from_mode(0o600)).unwrap();
        let mounted =
            volumes.set_up(&pod, &FakeCluster { greeting: "" }, Timestamp::UNIX_EPOCH).await.unwrap();
        assert_eq!(
            listing(&mounted.volume("v").unwrap().path),
            ["table:600=cached"],
            "fsGroup is applied once"
        );
    }
}
