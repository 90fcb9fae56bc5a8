//! Each case is a cluster then and now, and the writes between them.

use serde_json::{Value as Json, json};
use uuid::Uuid;

use super::*;

const NOW: Timestamp = Timestamp::UNIX_EPOCH;

/// `"collection name"` and the object, whose uid follows from that; beside the namespace `a`.
fn cluster(objects: &[(&str, Json)]) -> Entries {
    let entry = |(place, body): &(&str, Json)| {
        let key = key(place);
        let mut document = Document::from_value(body.clone()).unwrap();
        let (namespace, name) = key.name.split_once('/').unwrap_or(("", &key.name));
        document.set("metadata.namespace", namespace);
        document.set("metadata.name", name);
        document.set_default("metadata.uid", uid(place));
        let (body, stamp) = document.to_stored();
        (key.clone(), unwritten(key, Value { body, stamp: stamp.encode() }))
    };
    [("namespaces a", json!({}))].iter().chain(objects).map(entry).collect()
}

fn key(place: &str) -> Key {
    let (collection, name) = place.split_once(' ').unwrap();
    Key::new(collection, name)
}

fn uid(place: &str) -> String {
    Uuid::new_v5(&Uuid::nil(), place.as_bytes()).to_string()
}

fn owned_by(place: &str) -> Json {
    let name = place.rsplit('/').next();
    let owner =
        json!({"apiVersion": "v1", "kind": "Owner", "name": name, "uid": uid(place), "controller": true});
    json!({"metadata": {"ownerReferences": [owner]}})
}

fn service() -> Json {
    json!({"spec": {"type": "NodePort", "clusterIP": "10.96.0.9", "clusterIPs": ["10.96.0.9"], "ports": [{"nodePort": 30001}]}})
}

fn said(plan: &Plan) -> String {
    let sign = |op: &Op| if matches!(op, Op::Put { .. }) { '+' } else { '-' };
    let ops = plan.ops.iter().map(|op| format!("{}{} {}", sign(op), op.key().collection, op.key().name));
    ops.collect::<Vec<_>>().join(", ")
}

fn applied(mut entries: Entries, ops: &[Op]) -> Entries {
    for op in ops {
        match op {
            Op::Put { key, value, .. } => entries.insert(key.clone(), unwritten(key.clone(), value.clone())),
            Op::Delete { key, .. } => entries.remove(key),
        };
    }
    entries
}

#[test]
fn what_comes_back_and_what_goes() {
    // Whether it comes back when it was deleted since, goes when it was made since, and is in a fork.
    for (place, body, wanted) in [
        ("configmaps a/x", json!({}), [true, true, true]),
        ("example.com/nodes x", json!({}), [true, true, true]),
        ("secrets a/x", json!({"type": "Opaque"}), [true, true, true]),
        ("secrets a/x", json!({"type": "bootstrap.kubernetes.io/token"}), [false; 3]),
        ("secrets a/x", json!({"type": "kubernetes.io/service-account-token"}), [false; 3]),
        ("clusterrolebindings x", json!({}), [false, false, true]),
        ("certificatesigningrequests x", json!({}), [false; 3]),
        ("nodes x", json!({}), [false; 3]),
        ("_cloud entry/x", json!({}), [false; 3]),
        ("_keys ca", json!({}), [false; 3]),
        ("configmaps a/kube-root-ca.crt", json!({}), [false; 3]),
        ("pods a/x", json!({}), [true, true, true]),
        ("pods a/x", owned_by("replicasets a/x"), [false; 3]),
        ("validatingwebhookconfigurations x", json!({}), [true, true, false]),
        ("apiservices x", json!({"spec": {"service": {"name": "x"}}}), [true, true, false]),
    ] {
        let (with, without) = (cluster(&[(place, body.clone())]), cluster(&[]));
        let plans = [
            restore(&without, &with, false, NOW),
            restore(&with, &without, false, NOW),
            fork(&without, &with, NOW),
        ];
        assert_eq!(plans.map(|plan| !plan.ops.is_empty()), wanted, "{place} {body}");
        assert_eq!(said(&restore(&with, &with, true, NOW)), "", "{place}");
    }
}

#[test]
fn a_uid_that_tokens_were_bound_to_never_returns() {
    let deleting = json!({"metadata": {"deletionTimestamp": "2020-01-01T00:00:00Z"}});
    for (place, now, returns) in [
        ("deployments a/x", None, true),
        ("pods a/x", None, false),
        ("secrets a/x", None, false),
        ("serviceaccounts a/x", None, false),
        ("serviceaccounts a/x", Some(json!({"metadata": {"uid": uid("made again")}})), false),
        ("serviceaccounts a/x", Some(deleting), false),
        ("serviceaccounts a/x", Some(json!({"changed": true})), true),
    ] {
        let current = cluster(now.map(|body| (place, body)).as_slice());
        let plan = restore(&current, &cluster(&[(place, json!({}))]), true, NOW);
        let restored = document(&applied(current, &plan.ops)[&key(place)]).unwrap();
        assert_eq!(restored.uid() == uid(place), returns, "{place}");
    }
}

#[test]
fn a_fork_holds_on_to_nothing_of_its_source() {
    for (place, path, then, wanted) in [
        ("pods a/x", "spec.nodeName", "node-1", None),
        ("pods a/x", "status.phase", "Running", Some("Pending")),
        ("pods a/x", "status.phase", "Succeeded", Some("Succeeded")),
        ("services a/x", "status.loadBalancer.ingress", "192.0.2.7", None),
        ("persistentvolumes x", "spec.persistentVolumeReclaimPolicy", "Delete", Some("Retain")),
        (
            "customresourcedefinitions x",
            "spec.conversion.webhook.clientConfig.url",
            "https://example.com",
            None,
        ),
    ] {
        let mut body = Document::default();
        body.set(path, then);
        let plan = fork(&cluster(&[]), &cluster(&[(place, body.into_value())]), NOW);
        let forked = document(&applied(Entries::new(), &plan.ops)[&key(place)]).unwrap();
        assert_eq!(forked.get_str(path), wanted, "{place} {path}");
    }
}

#[test]
fn a_restore_that_was_cut_short_anywhere_is_finished_by_planning_again() {
    let past = cluster(&[("services a/x", service()), ("secrets a/x", json!({})), ("roles a/x", json!({}))]);
    let current =
        cluster(&[("namespaces b", json!({})), ("leases b/x", json!({})), ("roles b/x", json!({}))]);
    let plan = restore(&current, &past, false, NOW);
    let wanted = "-leases b/x, -namespaces b, -roles b/x, +_nodeports 30001, +ipaddresses 10.96.0.9, +secrets a/x, +services a/x";
    assert_eq!((said(&plan).as_str(), plan.rbac_withheld, plan.growth_keys), (wanted, 1, 1));
    for done in 0..=plan.ops.len() {
        let rest = restore(&applied(current.clone(), &plan.ops[..done]), &past, false, NOW);
        assert!(
            rest.ops.iter().map(Op::key).eq(plan.ops[done..].iter().map(Op::key)),
            "{done}: {}",
            said(&rest)
        );
    }
}

#[test]
fn an_undo_brings_back_what_the_deletion_took_along_or_says_why_not() {
    let past = cluster(&[
        ("namespaces b", json!({})),
        ("rolebindings b/x", json!({})),
        ("deployments a/x", json!({})),
        ("replicasets a/x", owned_by("deployments a/x")),
        ("pods a/x", owned_by("replicasets a/x")),
        ("services a/x", service()),
        ("customresourcedefinitions widgets.example.com", json!({})),
        ("example.com/widgets a/x", json!({})),
        ("example.com/widgets b/x", json!({})),
    ]);
    let current = cluster(&[("_nodeports 30001", json!({}))]);
    for (resource, namespace, name, wanted) in [
        ("ns", "", "b", "+namespaces b, +rolebindings b/x"),
        ("deployments.apps", "a", "x", "+deployments a/x, +replicasets a/x"),
        (
            "crd",
            "",
            "widgets.example.com",
            "+customresourcedefinitions widgets.example.com, +example.com/widgets a/x",
        ),
        ("namespace", "", "a", "exists, so there is no deletion to undo"),
        ("rolebinding", "b", "x", "namespaces \"b\", which is deleted as well; undo that first"),
        (
            "widgets.example.com",
            "a",
            "x",
            "\"widgets.example.com\", which is deleted as well; undo that first",
        ),
        ("rs", "a", "x", "Owner \"x\", which is deleted as well; undo that first"),
        ("pod", "a", "x", "stay deleted"),
        ("svc", "a", "x", "nodeports \"30001\" is now held by another Service"),
        ("cm", "a", "x", "no deleted configmaps \"a/x\""),
        ("_keys", "", "ca", "PLURAL.GROUP"),
    ] {
        let planned = key_of(resource, Some(namespace), name).and_then(|root| {
            check_undelete(&current, &past, &root)?;
            undelete(&current, &past, &root, NOW)
        });
        match planned {
            Ok(plan) => assert_eq!(said(&plan), wanted),
            Err(error) => assert!(error.to_string().ends_with(wanted), "{resource}: {error}"),
        }
    }
}

#[test]
fn a_volume_is_never_back_before_its_claim() {
    let volume = |phase: &str| ("persistentvolumes v", json!({"status": {"phase": phase}}));
    let past = cluster(&[("persistentvolumeclaims a/c", json!({})), volume("Bound")]);
    let plan = restore(&cluster(&[volume("Released")]), &past, false, NOW);
    assert_eq!(said(&plan), "+persistentvolumeclaims a/c, +persistentvolumes v");
}
