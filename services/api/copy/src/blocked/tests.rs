use serde_json::json;

use super::*;
use crate::{CopyKind, EMPTY_VOLUME_GATE, gate_workload, hold_claim, reserve_volume, suspend_work};

/// Returns an object in the namespace `a`, unless its kind has none.
fn object(kind: &str, name: &str, body: Value) -> Document {
    let mut object = Document::from_value(body).unwrap();
    object.set("apiVersion", "v1");
    object.set("kind", kind);
    object.set("metadata.name", name);
    if !matches!(kind, "Namespace" | "Node" | "PersistentVolume") && !kind.ends_with("WebhookConfiguration") {
        object.set("metadata.namespace", "a");
    }
    object
}

fn workload(kind: &str, name: &str, pod_spec: Value) -> Document {
    object(
        kind,
        name,
        json!({"spec": {"template": {"metadata": {"labels": {"app": name}}, "spec": pod_spec}}}),
    )
}

fn edited(mut object: Document, edit: impl FnOnce(&mut Document)) -> Document {
    edit(&mut object);
    object
}

fn owned_by(object: Document, kind: &str, name: &str) -> Document {
    let owner = json!({"apiVersion": "apps/v1", "kind": kind, "name": name, "uid": "1", "controller": true});
    edited(object, |object| object.set("metadata.ownerReferences", json!([owner])))
}

fn inventory(objects: &[Document]) -> Inventory {
    let mut inventory = Inventory::default();
    for object in objects {
        inventory.add(&format!("{}s", object.kind().to_lowercase()), object);
    }
    inventory
}

fn describe(inventory: Inventory) -> String {
    let blocked = inventory.into_blocked();
    Vec::from_iter(blocked.iter().map(|item| format!("{} {:?}", item.name, item.reason))).join(", ")
}

/// Describes the blocked workloads of a cluster that also has the namespace `a` and the node `n1`.
fn check(objects: &[Document]) -> String {
    let others = [object("Namespace", "a", json!({})), object("Node", "n1", json!({}))];
    describe(inventory(&[objects, others.as_slice()].concat()))
}

#[test]
fn a_pod_needs_the_objects_that_it_refers_to() {
    let volume = |source: Value| json!({"volumes": [source]});
    let variable = |source: Value| json!({"initContainers": [{"env": [{"valueFrom": source}]}]});
    for (spec, expected) in [
        (json!({"serviceAccountName": "default", "priorityClassName": "system-node-critical"}), ""),
        (json!({"serviceAccountName": "x"}), "web MissingServiceAccount"),
        (json!({"priorityClassName": "x"}), "web MissingPriorityClass"),
        (json!({"runtimeClassName": "x"}), "web MissingRuntimeClass"),
        (json!({"nodeName": "n1"}), ""),
        (json!({"nodeSelector": {"kubernetes.io/hostname": "x"}}), "web MissingNode"),
        (json!({"containers": [{"envFrom": [{"configMapRef": {"name": "x"}}]}]}), "web MissingConfigMap"),
        (volume(json!({"secret": {"secretName": "login"}})), ""),
        (volume(json!({"secret": {"secretName": "x"}})), "web MissingSecret"),
        (volume(json!({"secret": {"secretName": "x", "optional": true}})), ""),
        (volume(json!({"secret": {"secretName": "login", "items": [{"key": "x"}]}})), "web MissingSecret"),
        (volume(json!({"projected": {"sources": [{"configMap": {"name": "x"}}]}})), "web MissingConfigMap"),
        (volume(json!({"projected": {"sources": [{"configMap": {"name": "kube-root-ca.crt"}}]}})), ""),
        (volume(json!({"csi": {"driver": "x"}})), "web MissingCsiDriver"),
        (volume(json!({"persistentVolumeClaim": {"claimName": "x"}})), "web MissingClaim"),
        (variable(json!({"secretKeyRef": {"name": "login", "key": "password"}})), ""),
        (variable(json!({"secretKeyRef": {"name": "login", "key": "x"}})), "web MissingSecret"),
    ] {
        let secret = object("Secret", "login", json!({"data": {"password": ""}}));
        assert_eq!(check(&[workload("Deployment", "web", spec.clone()), secret]), expected, "{spec}");
    }
}

#[test]
fn only_workloads_that_would_start_are_listed_and_each_once() {
    let broken = || json!({"runtimeClassName": "x"});
    let pod = |phase: &str| object("Pod", "p", json!({"spec": broken(), "status": {"phase": phase}}));
    let job = || workload("Job", "once", json!({}));
    let web = || workload("Deployment", "web", broken());

    for (objects, expected) in [
        (vec![edited(web(), |web| web.set("spec.replicas", 0))], ""),
        (vec![pod("Running")], ""),
        (vec![pod("Succeeded")], ""),
        (vec![pod("Pending")], "p MissingRuntimeClass"),
        (vec![edited(job(), |job| job.set("spec.suspend", true))], ""),
        (vec![edited(job(), |job| assert!(suspend_work(job, CopyKind::Fork.rules())))], "once Suspended"),
        (vec![edited(web(), |web| assert!(gate_workload(web, EMPTY_VOLUME_GATE)))], "web Gated"),
        (
            vec![
                web(),
                owned_by(workload("ReplicaSet", "web-1", broken()), "Deployment", "web"),
                owned_by(pod("Pending"), "ReplicaSet", "web-1"),
            ],
            "web MissingRuntimeClass",
        ),
    ] {
        assert_eq!(check(&objects), expected, "{objects:?}");
    }
    assert_eq!(describe(inventory(&[job(), web()])), "web MissingRuntimeClass, once NoNodes");
}

#[test]
fn a_stateful_set_is_blocked_by_the_claims_of_its_replicas() {
    let rules = CopyKind::Fork.rules();
    let set = edited(workload("StatefulSet", "db", json!({})), |set| {
        set.set("spec.replicas", 2);
        set.set("spec.volumeClaimTemplates", json!([{"metadata": {"name": "data"}}]));
    });
    let claim = |name: &str| {
        let annotations = json!({"pv.kubernetes.io/bind-completed": "yes"});
        let body = json!({"metadata": {"annotations": annotations}, "spec": {"volumeName": "disk"}});
        object("PersistentVolumeClaim", name, body)
    };
    let volume = || object("PersistentVolume", "disk", json!({}));

    for (objects, expected) in [
        (vec![], ""),
        (vec![claim("data-db-1"), volume()], ""),
        (vec![claim("data-db-1")], "db ClaimLost"),
        (vec![claim("data-db-2")], ""),
        (
            vec![edited(claim("data-db-0"), |claim| hold_claim(claim, Hold::LostVolume, rules))],
            "db ClaimLost",
        ),
        (
            vec![claim("data-db-0"), edited(volume(), |volume| reserve_volume(volume, rules))],
            "db ClaimReserved",
        ),
        (
            vec![claim("data-db-0"), edited(volume(), |volume| volume.set("spec.csi.driver", "x"))],
            "db MissingCsiDriver",
        ),
    ] {
        assert_eq!(
            check(&[objects.as_slice(), std::slice::from_ref(&set)].concat()),
            expected,
            "{objects:?}"
        );
    }
}

#[test]
fn a_webhook_whose_server_does_not_start_blocks_the_pods_that_it_checks() {
    let broken = json!({"runtimeClassName": "x"});
    for (server, policy, selected, expected) in [
        (json!({}), "Fail", "web", ""),
        (broken.clone(), "Fail", "web", "server MissingRuntimeClass, web WebhookDown"),
        (broken.clone(), "Fail", "other", "server MissingRuntimeClass"),
        (broken.clone(), "Ignore", "web", "server MissingRuntimeClass"),
    ] {
        let webhook = json!({
            "name": "check",
            "failurePolicy": policy,
            "clientConfig": {"service": {"namespace": "a", "name": "hook"}},
            "rules": [{"apiGroups": [""], "resources": ["pods"], "operations": ["CREATE"]}],
            "objectSelector": {"matchExpressions": [{"key": "app", "operator": "In", "values": [selected]}]},
        });
        let objects = [
            object("ValidatingWebhookConfiguration", "check", json!({"webhooks": [webhook]})),
            object("Service", "hook", json!({"spec": {"selector": {"app": "server"}}})),
            workload("Deployment", "server", server),
            workload("Deployment", "web", json!({})),
        ];
        assert_eq!(check(&objects), expected, "{policy} for {selected}");
    }
}

#[test]
fn an_injector_that_fails_open_blocks_pods_only_while_its_server_is_awaited() {
    for (is_awaited, replicas, expected) in [
        (true, 1, "server MissingRuntimeClass, web WebhookDown"),
        (true, 0, ""),
        (false, 1, "server MissingRuntimeClass"),
    ] {
        let webhook = json!({
            "failurePolicy": "Ignore",
            "clientConfig": {"service": {"namespace": "a", "name": "hook"}},
            "rules": [{"apiGroups": [""], "resources": ["pods"], "operations": ["CREATE"]}],
        });
        let annotations = json!({"roadstead.dev/awaits-server": is_awaited.to_string()});
        let configuration = json!({"metadata": {"annotations": annotations}, "webhooks": [webhook]});
        let server = workload("Deployment", "server", json!({"runtimeClassName": "x"}));
        let objects = [
            object("MutatingWebhookConfiguration", "inject", configuration),
            object("Service", "hook", json!({"spec": {"selector": {"app": "server"}}})),
            edited(server, |server| server.set("spec.replicas", replicas)),
            workload("Deployment", "web", json!({})),
            workload("DaemonSet", "network", json!({"hostNetwork": true})),
        ];
        assert_eq!(check(&objects), expected, "{is_awaited} {replicas}");
    }
}
