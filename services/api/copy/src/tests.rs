//! Each test case is one object, and the outcome of one rule.

use std::io::{Read, Write};

use api_machinery::Document;
use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use serde_json::{Value, json};

use super::*;

fn object(api_version: &str, kind: &str, body: Value) -> Document {
    let mut object = Document::from_value(body).unwrap();
    object.set("apiVersion", api_version);
    object.set("kind", kind);
    object
}

#[test]
fn every_kind_of_copy_suspends_unfinished_work() {
    let pod =
        |policy: &str, phase: &str| json!({"spec": {"restartPolicy": policy}, "status": {"phase": phase}});
    let complete = json!({"status": {"conditions": [{"type": "Complete", "status": "True"}]}});

    let run = |status: &str| json!({"status": {"conditions": [{"type": "Succeeded", "status": status}]}});
    let ray_job =
        |state: &str| object("ray.io/v1", "RayJob", json!({"status": {"jobDeploymentStatus": state}}));
    let scaled_job = |paused: Value| {
        let metadata = json!({"annotations": {"autoscaling.keda.sh/paused": paused}});
        object("keda.sh/v1alpha1", "ScaledJob", json!({"metadata": metadata}))
    };

    // The columns are in the order of `CopyKind::ALL`.
    for (work, expected) in [
        (object("batch/v1", "Job", json!({})), [true; 5]),
        (object("batch/v1", "Job", complete), [false; 5]),
        (object("batch/v1", "Job", json!({"spec": {"suspend": true}})), [false; 5]),
        (object("batch/v1", "CronJob", json!({})), [true, false, false, true, true]),
        (object("v1", "Pod", pod("OnFailure", "Running")), [true; 5]),
        (object("v1", "Pod", pod("Never", "Failed")), [false; 5]),
        (object("v1", "Pod", pod("Always", "Running")), [false; 5]),
        (object("example.com/v1", "Job", json!({})), [false; 5]),
        (object("argoproj.io/v1alpha1", "Workflow", json!({"status": {"phase": "Running"}})), [true; 5]),
        (object("argoproj.io/v1alpha1", "Workflow", json!({"status": {"phase": "Error"}})), [false; 5]),
        (object("kubeflow.org/v1", "PyTorchJob", json!({})), [true; 5]),
        (object("tekton.dev/v1", "PipelineRun", run("Unknown")), [true; 5]),
        (object("tekton.dev/v1", "PipelineRun", json!({"spec": {"status": "Cancelled"}})), [false; 5]),
        (object("tekton.dev/v1", "TaskRun", run("True")), [false; 5]),
        (object("tekton.dev/v1", "TaskRun", run("False")), [false; 5]),
        (ray_job("Running"), [true; 5]),
        (ray_job("Complete"), [false; 5]),
        (scaled_job(Value::Null), [true, false, false, true, true]),
        (scaled_job("false".into()), [true, false, false, true, true]),
        (scaled_job("true".into()), [false; 5]),
        (object("velero.io/v1", "Schedule", json!({})), [true, false, false, true, true]),
    ] {
        let is_suspended = |kind: CopyKind| {
            let mut copy = work.clone();
            suspend_work(&mut copy, kind.rules());
            let is_held = !is_active(&copy) || copy.get("spec.schedulingGates").is_some();
            is_held && copy.label(SUSPENDED_LABEL).is_some()
        };
        assert_eq!(CopyKind::ALL.map(is_suspended), expected, "{work:?}");
    }
}

#[test]
fn a_tekton_run_is_pending_without_a_start_time_or_else_canceled() {
    for (kind, outcome, expected, has_start_time) in [
        ("PipelineRun", "Unknown", "PipelineRunPending", false),
        ("PipelineRun", "False", "Cancelled", true),
        ("TaskRun", "Unknown", "TaskRunPending", false),
        ("TaskRun", "True", "TaskRunCancelled", true),
    ] {
        let conditions = json!([{"type": "Succeeded", "status": outcome}]);
        let status = json!({"startTime": "2020-01-01T00:00:00Z", "conditions": conditions});
        let mut run = object("tekton.dev/v1", kind, json!({"status": status}));
        suspend_finished_work(&mut run);
        suspend_work(&mut run, CopyKind::Import.rules());

        assert_eq!(run.get_str("spec.status"), Some(expected));
        assert_eq!(run.get("status.startTime").is_some(), has_start_time, "{expected}");
    }
}

#[test]
fn a_suspended_job_has_no_running_deadline_and_blocks_no_schedule() {
    let body = json!({
        "metadata": {"ownerReferences": [{"kind": "CronJob", "controller": true}]},
        "status": {"startTime": "2020-01-01T00:00:00Z", "succeeded": 2},
    });
    for (kind, keeps_owner) in
        [(CopyKind::Restore, false), (CopyKind::Undelete, false), (CopyKind::Fork, true)]
    {
        let mut job = object("batch/v1", "Job", body.clone());
        suspend_work(&mut job, kind.rules());

        assert_eq!(job.status(), Some(&json!({"succeeded": 2})), "{kind:?}");
        assert_eq!(job.get("metadata.ownerReferences").is_some(), keeps_owner, "{kind:?}");
    }
}

#[test]
fn deleting_a_copy_leaves_the_storage_of_its_source() {
    const POLICY: &str = "/spec/deletionPolicy";
    let deletes = json!({"spec": {"deletionPolicy": "Delete"}});
    let managed = json!({"spec": {"deletionPolicy": "Delete", "forProvider": {}}});

    for (api_version, kind, body, pointer, expected) in [
        ("v1", "PersistentVolume", json!({}), "/spec/persistentVolumeReclaimPolicy", "Retain"),
        ("snapshot.storage.k8s.io/v1", "VolumeSnapshotContent", deletes.clone(), POLICY, "Retain"),
        ("groupsnapshot.storage.k8s.io/v1", "VolumeGroupSnapshotContent", deletes.clone(), POLICY, "Retain"),
        ("objectstorage.k8s.io/v1alpha1", "Bucket", deletes.clone(), POLICY, "Retain"),
        ("s3.aws.upbound.io/v1beta1", "Bucket", managed, POLICY, "Orphan"),
        (
            "s3.services.k8s.aws/v1alpha1",
            "Bucket",
            json!({}),
            "/metadata/annotations/services.k8s.aws~1deletion-policy",
            "retain",
        ),
        (
            "s3.aws.m.upbound.io/v1beta1",
            "Bucket",
            json!({"spec": {"managementPolicies": ["Delete", "Observe"], "forProvider": {}}}),
            "/spec/managementPolicies/0",
            "Observe",
        ),
        ("example.com/v1", "Widget", deletes, POLICY, "Delete"),
    ] {
        let mut copy = object(api_version, kind, body);
        let is_protected = protect_source(&mut copy);
        assert_eq!(
            copy.annotation(crate::RETAINED_ANNOTATION).is_some(),
            is_protected,
            "{api_version} {kind}"
        );
        assert_eq!(copy.pointer(pointer), Some(&json!(expected)), "{api_version} {kind}");
    }
}

#[test]
fn an_unfinished_helm_revision_fails_in_its_label_and_its_payload() {
    for kind in ["Secret", "ConfigMap"] {
        let layers = if kind == "Secret" { 2 } else { 1 };
        for (status, expected) in [
            ("pending-install", "failed"),
            ("pending-upgrade", "failed"),
            ("pending-rollback", "failed"),
            ("uninstalling", "failed"),
            ("deployed", "deployed"),
        ] {
            let release = json!({"name": "shop", "info": {"status": status, "notes": "kept"}, "version": 2});
            let mut encoder = GzEncoder::new(Vec::new(), Compression::best());
            encoder.write_all(release.to_string().as_bytes()).unwrap();
            let stored =
                (0..layers).fold(encoder.finish().unwrap(), |bytes, _| BASE64.encode(bytes).into_bytes());
            let body = json!({
                "metadata": {"labels": {"owner": "helm", "status": status}},
                "data": {"release": String::from_utf8(stored).unwrap()},
            });
            let mut record = object("v1", kind, body);

            release_lock(&mut record);

            let stored = record.get_str("data.release").unwrap().as_bytes().to_vec();
            let compressed = (0..layers).fold(stored, |bytes, _| BASE64.decode(bytes).unwrap());
            let mut text = String::new();
            GzDecoder::new(compressed.as_slice()).read_to_string(&mut text).unwrap();
            let actual: Value = serde_json::from_str(&text).unwrap();
            assert_eq!(record.label("status"), Some(expected), "{kind} {status}");
            assert_eq!(actual["info"]["status"], expected, "{kind} {status}");
            assert_eq!([&actual["info"]["notes"], &actual["version"]], [&json!("kept"), &json!(2)]);
        }
    }
}

#[test]
fn runtime_state_depends_on_who_wrote_the_object() {
    const LEASES: &str = "coordination.k8s.io/v1";
    let written_by = |manager: &str| json!({"metadata": {"managedFields": [{"manager": manager}]}});
    let named = |name: &str| json!({"metadata": {"name": name}});
    let of_release = json!({"metadata": {"annotations": {"meta.helm.sh/release-name": "shop"}}});
    let mirror = json!({"metadata": {"labels": {SNAPSHOT_MIRROR_LABEL: "true"}}});

    for (api_version, kind, body, expected) in [
        (LEASES, "Lease", written_by("operator"), true),
        (LEASES, "Lease", written_by("kubectl-create"), false),
        (LEASES, "Lease", of_release, false),
        ("v1", "Node", written_by("kubectl-create"), true),
        ("example.com/v1", "Node", json!({}), false),
        ("networking.k8s.io/v1", "ServiceCIDR", named("kubernetes"), true),
        ("networking.k8s.io/v1", "ServiceCIDR", named("extra"), false),
        ("v1", "ConfigMap", named("kube-root-ca.crt"), true),
        ("v1", "ConfigMap", named("roadstead-links"), false),
        ("v1", "Secret", json!({"type": "bootstrap.kubernetes.io/token"}), true),
        ("v1", "Secret", json!({"type": "kubernetes.io/service-account-token"}), false),
        ("snapshot.storage.k8s.io/v1", "VolumeSnapshot", mirror, true),
        ("snapshot.storage.k8s.io/v1", "VolumeSnapshot", json!({}), false),
    ] {
        let object = object(api_version, kind, body);
        assert_eq!(is_runtime_state(&object), expected, "{object:?}");
    }
}

#[test]
fn a_configuration_awaits_each_of_its_servers_separately() {
    let hook = |name: &str| json!({"clientConfig": {"service": {"namespace": "a", "name": name}}});
    let mut configuration = Document::from_value(json!({"webhooks": [hook("x"), hook("y")]})).unwrap();

    for (servers, expected) in [(&["a/x", "a/y"][..], Some("true")), (&["a/y"], Some("a/y")), (&[], None)] {
        let awaited = servers.iter().map(|server| (*server).to_owned()).collect();
        set_awaited_servers(&mut configuration, &awaited);

        assert_eq!(configuration.annotation(AWAITS_SERVER_ANNOTATION), expected);
        assert_eq!(awaited_servers(&configuration), awaited);
    }
}
