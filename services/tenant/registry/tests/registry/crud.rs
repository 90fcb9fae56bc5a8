//! Tests the create, get, update, patch and delete behavior that all kinds share.

use crate::registry::support::{TestCluster, cluster, doc};
use api_machinery::Document;
use serde_json::{Value, json};
use tenant_client::{DeleteOptions, PatchRequest, PropagationPolicy};
use tenant_registry::{FieldValidation, RequestContext};

fn config_map(name: &str) -> Value {
    json!({"metadata": {"name": name}, "data": {"k": "v"}})
}

fn pod(name: &str) -> Value {
    json!({"metadata": {"name": name}, "spec": {"containers": [{"name": "c", "image": "web"}]}})
}

#[tokio::test]
async fn create_sets_system_fields() {
    let cluster = cluster().await;
    let created = cluster.create("configmaps", config_map("a")).await.unwrap();
    assert_eq!(created.namespace(), "default");
    assert_eq!(created.uid().len(), 36);
    assert_eq!(created.get_str("metadata.creationTimestamp"), Some("2026-11-30T21:00:00Z"));
    assert_eq!(cluster.get("configmaps", "default/a").await.unwrap(), created);
    let managed = &created.get_array("metadata.managedFields")[0];
    assert_eq!(
        (managed["manager"].as_str(), managed["operation"].as_str()),
        (Some("tester"), Some("Update"))
    );
}

#[tokio::test]
async fn create_errors_match_upstream() {
    let cluster = cluster().await;
    cluster.create("configmaps", config_map("a")).await.unwrap();
    for (value, code, message) in [
        (config_map("a"), 409, "configmaps \"a\" already exists"),
        (
            json!({"metadata": {}}),
            422,
            "ConfigMap \"\" is invalid: metadata.name: Required value: name or generateName is required",
        ),
        (
            json!({"metadata": {"name": "A", "resourceVersion": "7"}}),
            422,
            "ConfigMap \"A\" is invalid: metadata.name: Invalid value: \"A\": a lowercase RFC 1123 subdomain must consist of lower case alphanumeric characters, '-' or '.', and must start and end with an alphanumeric character (e.g. 'example.com', regex used for validation is '[a-z0-9]([-a-z0-9]*[a-z0-9])?(\\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*')",
        ),
        (
            json!({"metadata": {"name": "b"}, "kind": "Secret"}),
            400,
            "the object provided is unrecognized (must be of type ConfigMap): the kind in the data (Secret) does not match the expected kind (ConfigMap)",
        ),
        (
            json!({"metadata": {"name": "b"}, "apiVersion": "v2"}),
            400,
            "the API version in the data (v2) does not match the expected API version (v1)",
        ),
        (
            json!({"metadata": {"name": "b", "resourceVersion": "7"}}),
            500,
            "resourceVersion should not be set on objects to be created",
        ),
    ] {
        let status = cluster.create("configmaps", value).await.unwrap_err();
        assert_eq!((status.code, status.message.as_str()), (code, message));
    }

    let status = cluster.get("configmaps", "default/none").await.unwrap_err();
    assert_eq!((status.code, status.message.as_str()), (404, "configmaps \"none\" not found"));

    let elsewhere = doc(json!({"metadata": {"name": "c", "namespace": "y"}}));
    let resource = crate::registry::support::gvr("configmaps");
    let status = cluster.registry.create(&cluster.ctx, &resource, Some("x"), elsewhere).await.unwrap_err();
    assert_eq!(
        status.message,
        "the namespace of the provided object does not match the namespace sent on the request"
    );
}

#[tokio::test]
async fn generated_names_differ() {
    let cluster = cluster().await;
    let mut names = std::collections::HashSet::new();
    for _ in 0..20 {
        let created =
            cluster.create("configmaps", json!({"metadata": {"generateName": "x-"}})).await.unwrap();
        assert!(created.name().starts_with("x-") && created.name().len() == 7, "{}", created.name());
        assert!(names.insert(created.name().to_owned()));
    }
}

#[tokio::test]
async fn stale_resource_version_conflicts_and_missing_one_overwrites() {
    let cluster = cluster().await;
    let first = cluster.create("configmaps", config_map("a")).await.unwrap();
    let mut second = first.clone();
    second.set("data.k", "two");
    let second = cluster.update("configmaps", second).await.unwrap();
    let mut stale = first.clone();
    stale.set("data.k", "three");
    let status = cluster.update("configmaps", stale.clone()).await.unwrap_err();
    assert_eq!(status.code, 409);
    assert_eq!(
        status.message,
        "Operation cannot be fulfilled on configmaps \"a\": the object has been modified; please apply your changes to the latest version and try again"
    );
    stale.remove("metadata.resourceVersion");
    let third = cluster.update("configmaps", stale.clone()).await.unwrap();
    assert_ne!(third.resource_version(), second.resource_version());
    // A no-op update creates no revision.
    let unchanged = cluster.update("configmaps", stale).await.unwrap();
    assert_eq!(unchanged.resource_version(), third.resource_version());
    let mut other = third.clone();
    other.set("metadata.uid", "0190163d-8694-739b-aea5-966c26f8ad91");
    assert_eq!(cluster.update("configmaps", other).await.unwrap_err().code, 409);
}

#[tokio::test]
async fn status_update_keeps_daemon_set_template_generation() {
    let cluster = cluster().await;
    let set = json!({"metadata": {"name": "agent"},
        "spec": {"selector": {"matchLabels": {"a": "b"}}, "template": {"metadata": {"labels": {"a": "b"}},
            "spec": {"containers": [{"name": "c", "image": "agent"}]}}}});
    let created = cluster.create("apps/v1/daemonsets", set).await.unwrap();
    let count =
        |set: &Document| set.annotation("deprecated.daemonset.template.generation").map(str::to_owned);
    assert_eq!(count(&created).as_deref(), Some("1"));
    let mut status = created;
    status.metadata_mut().remove("annotations");
    status.set("status.numberReady", 1);
    let status = cluster.status("apps/v1/daemonsets", status).await.unwrap();
    assert_eq!(count(&status).as_deref(), Some("1"));
}

#[tokio::test]
async fn update_cannot_set_deletion_fields() {
    let cluster = cluster().await;
    cluster.create("configmaps", config_map("a")).await.unwrap();
    for (metadata, refused) in [
        (json!({"deletionTimestamp": "2020-01-01T00:00:00Z"}), Some("metadata.deletionTimestamp")),
        (json!({"deletionGracePeriodSeconds": 5}), Some("metadata.deletionGracePeriodSeconds")),
        (json!({"deletionTimestamp": null, "creationTimestamp": "2020-01-01T00:00:00Z"}), None),
    ] {
        let patched = cluster
            .patch("configmaps", "default/a", PatchRequest::Merge(json!({"metadata": metadata})))
            .await;
        let detail = patched.err().map(|status| (status.code, status.message));
        let expected = refused.map(|field| (422, format!("{field}: Invalid value: ")));
        match (&detail, &expected) {
            (Some((code, message)), Some((expected, part))) => {
                assert!(
                    code == expected && message.contains(part) && message.ends_with("field is immutable"),
                    "{detail:?}"
                );
            }
            _ => assert_eq!(detail, None, "{metadata}"),
        }
    }
}

#[tokio::test]
async fn spec_and_status_are_updated_separately() {
    let cluster = cluster().await;
    let deployment = json!({"metadata": {"name": "web"}, "status": {"replicas": 9},
        "spec": {"selector": {"matchLabels": {"a": "b"}}, "template": {"metadata": {"labels": {"a": "b"}},
            "spec": {"containers": [{"name": "c", "image": "web"}]}}}});
    let created = cluster.create("apps/v1/deployments", deployment).await.unwrap();
    assert_eq!(created.generation(), 1);
    assert_eq!(created.get("status"), Some(&json!({})));
    let mut change = created.clone();
    change.set("spec.replicas", 3);
    change.set("status.replicas", 3);
    let changed = cluster.update("apps/v1/deployments", change).await.unwrap();
    assert_eq!((changed.generation(), changed.get("status.replicas")), (2, None));
    let mut status = changed.clone();
    status.set("spec.replicas", 7);
    status.set("status.replicas", 3);
    let status = cluster.status("apps/v1/deployments", status).await.unwrap();
    assert_eq!(status.get_i64("spec.replicas"), Some(3));
    assert_eq!((status.generation(), status.get_i64("status.replicas")), (2, Some(3)));
    let scale = doc(json!({"metadata": {"name": "web"}, "spec": {"replicas": 5}}));
    let scale = cluster.update_subresource("apps/v1/deployments", "scale", scale).await.unwrap();
    assert_eq!((scale.kind(), scale.get_i64("spec.replicas")), ("Scale", Some(5)));
    assert_eq!(scale.get_str("status.selector"), Some("a=b"));
    assert_eq!(cluster.get("apps/v1/deployments", "default/web").await.unwrap().generation(), 3);
}

#[tokio::test]
async fn patches_of_every_type() {
    let cluster = cluster().await;
    cluster.create("configmaps", config_map("a")).await.unwrap();
    for (patch, expected) in [
        (PatchRequest::Merge(json!({"data": {"k": null, "m": "1"}})), json!({"m": "1"})),
        (
            PatchRequest::Json(json!([{"op": "add", "path": "/data/j", "value": "2"}])),
            json!({"j": "2", "m": "1"}),
        ),
        (PatchRequest::Strategic(json!({"data": {"s": "3", "j": null}})), json!({"m": "1", "s": "3"})),
    ] {
        let patched = cluster.patch("configmaps", "default/a", patch).await.unwrap();
        assert_eq!(patched.get("data"), Some(&expected));
    }

    let apply = |data: Value, manager: &str, force| PatchRequest::Apply {
        document: json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a"}, "data": data}),
        manager: manager.to_owned(),
        force,
    };
    let status =
        cluster.patch("configmaps", "default/a", apply(json!({"s": "4"}), "ssa", false)).await.unwrap_err();
    assert_eq!(status.code, 409, "{status}");
    let applied =
        cluster.patch("configmaps", "default/a", apply(json!({"s": "4"}), "ssa", true)).await.unwrap();
    assert_eq!(applied.get("data"), Some(&json!({"m": "1", "s": "4"})));

    // An apply creates a missing object.
    let new = PatchRequest::Apply {
        document: json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "n"}, "data": {"x": "y"}}),
        manager: "ssa".to_owned(),
        force: false,
    };
    let created = cluster.patch("configmaps", "default/n", new.clone()).await.unwrap();
    assert_eq!(created.get_array("metadata.managedFields")[0]["operation"], "Apply");
    let reapplied = cluster.patch("configmaps", "default/n", new).await.unwrap();
    assert_eq!(reapplied.resource_version(), created.resource_version());

    let stale = PatchRequest::Merge(json!({"metadata": {"resourceVersion": "1"}, "data": {"z": "1"}}));
    assert_eq!(cluster.patch("configmaps", "default/a", stale).await.unwrap_err().code, 409);

    let strict = RequestContext { field_validation: FieldValidation::Strict, ..cluster.ctx.clone() };
    let unknown = PatchRequest::Merge(json!({"dta": {}}));
    let resource = crate::registry::support::gvr("configmaps");
    let patching = cluster.registry.patch(&strict, &resource, Some("default"), "a", &unknown);
    let status = patching.await.unwrap_err();
    assert!(status.message.contains("strict decoding error: unknown field \"dta\""), "{status}");
}

#[tokio::test]
async fn dry_runs_store_nothing() {
    let cluster = cluster().await;
    let dry = TestCluster { ctx: RequestContext { dry_run: true, ..cluster.ctx.clone() }, ..cluster };
    let before = dry.registry.group().space().revision();
    let created = dry.create("configmaps", config_map("a")).await.unwrap();
    assert_eq!((created.name(), created.get("metadata.resourceVersion")), ("a", None));
    assert_eq!(dry.registry.group().space().revision(), before);
    assert_eq!(dry.get("configmaps", "default/a").await.unwrap_err().code, 404);
}

#[tokio::test]
async fn deleting_waits_for_finalizers() {
    let cluster = cluster().await;
    let with_finalizer = json!({"metadata": {"name": "a", "finalizers": ["example.com/x"]}});
    cluster.create("configmaps", with_finalizer).await.unwrap();
    let pending = cluster.delete("configmaps", "default/a", DeleteOptions::default()).await.unwrap().unwrap();
    assert!(pending.is_deleting());
    assert_eq!(pending.get_i64("metadata.deletionGracePeriodSeconds"), Some(0));
    let mut with_extra_finalizer = pending.clone();
    with_extra_finalizer.set("metadata.finalizers", json!(["example.com/x", "example.com/y"]));
    let status = cluster.update("configmaps", with_extra_finalizer).await.unwrap_err();
    assert!(status.message.contains("no new finalizers can be added"), "{status}");
    let status = cluster.create("configmaps", config_map("a")).await.unwrap_err();
    assert_eq!(status.message, "object is being deleted: configmaps \"a\" already exists");
    let mut finalized = pending;
    finalized.metadata_mut().remove("finalizers");
    cluster.update("configmaps", finalized).await.unwrap();
    assert_eq!(cluster.get("configmaps", "default/a").await.unwrap_err().code, 404);
}

#[tokio::test]
async fn propagation_becomes_finalizers() {
    let cluster = cluster().await;
    for (propagation, expected) in [
        (Some(PropagationPolicy::Orphan), Some(json!(["orphan"]))),
        (Some(PropagationPolicy::Foreground), Some(json!(["foregroundDeletion"]))),
        (Some(PropagationPolicy::Background), None),
        (None, None),
    ] {
        cluster.create("configmaps", config_map("a")).await.unwrap();
        let options = DeleteOptions { propagation, ..DeleteOptions::default() };
        let remaining = cluster.delete("configmaps", "default/a", options).await.unwrap();
        assert_eq!(
            remaining.as_ref().and_then(|remaining| remaining.get("metadata.finalizers")),
            expected.as_ref()
        );
        if let Some(mut remaining) = remaining {
            remaining.metadata_mut().remove("finalizers");
            cluster.update("configmaps", remaining).await.unwrap();
        }
    }
    let wrong_uid = DeleteOptions { uid: Some("x".to_owned()), ..DeleteOptions::default() };
    cluster.create("configmaps", config_map("a")).await.unwrap();
    let status = cluster.delete("configmaps", "default/a", wrong_uid).await.unwrap_err();
    assert!(status.message.contains("the UID in the precondition (x) does not match"), "{status}");
}

#[tokio::test]
async fn scheduled_pods_are_deleted_gracefully() {
    let cluster = cluster().await;
    let created = cluster.create("pods", pod("p")).await.unwrap();
    assert_eq!(created.get_str("status.phase"), Some("Pending"));
    assert_eq!(created.get_str("status.qosClass"), Some("BestEffort"));
    assert_eq!(created.generation(), 1);
    // An unscheduled pod is removed immediately.
    assert!(cluster.delete("pods", "default/p", DeleteOptions::default()).await.unwrap().is_none());

    cluster.create("pods", pod("p")).await.unwrap();
    let binding = doc(json!({"metadata": {"name": "p"}, "target": {"kind": "Node", "name": "n1"}}));
    let pods = crate::registry::support::gvr("pods");
    let bind = |body| {
        cluster.registry.create_subresource(&cluster.ctx, &pods, Some("default"), "p", "binding", body)
    };
    bind(binding.clone()).await.unwrap();
    let bound = cluster.get("pods", "default/p").await.unwrap();
    assert_eq!(bound.get_str("spec.nodeName"), Some("n1"));
    assert_eq!(bound.get_array("status.conditions")[0]["type"], "PodScheduled");
    let status = bind(binding).await.unwrap_err();
    assert_eq!(
        status.message,
        "Operation cannot be fulfilled on pods/binding \"p\": pod p is already assigned to node \"n1\""
    );

    let pending = cluster.delete("pods", "default/p", DeleteOptions::default()).await.unwrap().unwrap();
    assert_eq!(pending.get_str("metadata.deletionTimestamp"), Some("2026-11-30T21:00:30Z"));
    assert_eq!(pending.get_i64("metadata.deletionGracePeriodSeconds"), Some(30));
    assert_eq!(pending.generation(), bound.generation() + 1);
    let repeated = cluster.delete("pods", "default/p", DeleteOptions::default()).await.unwrap().unwrap();
    assert_eq!(repeated.resource_version(), pending.resource_version());
    let quicker = DeleteOptions { grace_period_seconds: Some(5), ..DeleteOptions::default() };
    let quicker = cluster.delete("pods", "default/p", quicker).await.unwrap().unwrap();
    assert_eq!(quicker.get_str("metadata.deletionTimestamp"), Some("2026-11-30T21:00:05Z"));
    let immediate = DeleteOptions { grace_period_seconds: Some(0), ..DeleteOptions::default() };
    assert!(cluster.delete("pods", "default/p", immediate).await.unwrap().is_none());
    assert_eq!(cluster.get("pods", "default/p").await.unwrap_err().code, 404);
}

#[tokio::test]
async fn namespace_is_removed_after_finalize() {
    let cluster = cluster().await;
    cluster.create("namespaces", json!({"metadata": {"name": "blue"}})).await.unwrap();
    let terminating = cluster.delete("namespaces", "blue", DeleteOptions::default()).await.unwrap().unwrap();
    assert_eq!(terminating.get_str("status.phase"), Some("Terminating"));
    assert!(terminating.is_deleting());
    let mut empty = terminating;
    empty.remove("spec.finalizers");
    cluster.update_subresource("namespaces", "finalize", empty).await.unwrap();
    assert_eq!(cluster.get("namespaces", "blue").await.unwrap_err().code, 404);
}

#[tokio::test]
async fn evictions_respect_the_budget() {
    let cluster = cluster().await;
    let mut running = cluster
        .create("pods", {
            let mut pod = pod("p");
            pod["metadata"]["labels"] = json!({"app": "web"});
            pod["spec"]["nodeName"] = "n1".into();
            pod
        })
        .await
        .unwrap();
    running.set("status", json!({"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}));
    cluster.status("pods", running).await.unwrap();

    let budget = json!({"metadata": {"name": "b"}, "spec": {"minAvailable": 1, "selector": {"matchLabels": {"app": "web"}}}});
    let budget = cluster.create("policy/v1/poddisruptionbudgets", budget).await.unwrap();
    let pods = crate::registry::support::gvr("pods");
    let evict = || {
        let body = doc(json!({"metadata": {"name": "p"}}));
        cluster.registry.create_subresource(&cluster.ctx, &pods, Some("default"), "p", "eviction", body)
    };

    let mut status = budget;
    status.set("status", json!({"observedGeneration": 1, "currentHealthy": 1, "desiredHealthy": 1, "disruptionsAllowed": 0, "expectedPods": 1}));
    let status = cluster.status("policy/v1/poddisruptionbudgets", status).await.unwrap();
    let refused = evict().await.unwrap_err();
    assert_eq!(
        (refused.code, refused.message.as_str()),
        (429, "Cannot evict pod as it would violate the pod's disruption budget.")
    );

    let mut raised_budget = status;
    raised_budget.set("status.disruptionsAllowed", 1);
    cluster.status("policy/v1/poddisruptionbudgets", raised_budget).await.unwrap();
    evict().await.unwrap();

    let evicted = cluster.get("pods", "default/p").await.unwrap();
    assert!(evicted.is_deleting());
    assert!(
        evicted
            .get_array("status.conditions")
            .iter()
            .any(|condition| condition["type"] == "DisruptionTarget")
    );
    let final_budget = cluster.get("policy/v1/poddisruptionbudgets", "default/b").await.unwrap();
    assert_eq!(final_budget.get_i64("status.disruptionsAllowed"), Some(0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn apply_recreates_concurrently_deleted_object() {
    let cluster = std::sync::Arc::new(cluster().await);
    let deleting = {
        let cluster = cluster.clone();
        tokio::spawn(async move {
            loop {
                let _ = cluster.delete("configmaps", "default/a", DeleteOptions::default()).await;
                tokio::task::yield_now().await;
            }
        })
    };

    let applying = (0..4).map(|number| {
        let cluster = cluster.clone();
        tokio::spawn(async move {
            for round in 0..100 {
                let applied = cluster
                    .patch("configmaps", "default/a", PatchRequest::Apply {
                        document: json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a"},
                            "data": {format!("x{number}"): format!("{round}")}}),
                        manager: format!("m{number}"),
                        force: true,
                    })
                    .await;
                assert!(applied.is_ok(), "{applied:?}");
            }
        })
    });

    for applied in applying.collect::<Vec<_>>() {
        applied.await.unwrap();
    }
    deleting.abort();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn concurrent_patches_are_all_applied() {
    let cluster = std::sync::Arc::new(cluster().await);
    cluster.create("configmaps", config_map("a")).await.unwrap();
    let deployment = json!({"metadata": {"name": "web"}, "spec": {"selector": {"matchLabels": {"a": "b"}},
        "template": {"metadata": {"labels": {"a": "b"}}, "spec": {"containers": [{"name": "c", "image": "web"}]}}}});
    cluster.create("apps/v1/deployments", deployment).await.unwrap();

    let mut patching = tokio::task::JoinSet::new();
    for index in 0..30 {
        let cluster = cluster.clone();
        patching.spawn(async move {
            let patch = PatchRequest::Merge(json!({"data": {format!("k{index}"): "v"}}));
            cluster.patch("configmaps", "default/a", patch).await.unwrap();

            let scale = PatchRequest::Merge(json!({"spec": {"replicas": index}}));
            let resource = crate::registry::support::gvr("apps/v1/deployments");
            let scaled = cluster.registry.patch_subresource(
                &cluster.ctx,
                &resource,
                Some("default"),
                "web",
                "scale",
                &scale,
            );
            scaled.await.unwrap();
        });
    }

    patching.join_all().await;
    let patched = cluster.get("configmaps", "default/a").await.unwrap();
    assert_eq!(patched.get("data").and_then(Value::as_object).map(serde_json::Map::len), Some(31));
}

#[tokio::test]
async fn ip_address_name_must_be_canonical() {
    let cluster = cluster().await;
    for (name, refused) in [
        ("255.255.255.255", None),
        ("fe80::42:1dff:fe84:f9e2", None),
        ("web", Some("must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)")),
        ("FE80::1", Some("must be in canonical form (\"fe80::1\")")),
        ("::ffff:1.2.3.4", Some("must not be an IPv4-mapped IPv6 address")),
    ] {
        let value =
            json!({"metadata": {"name": name}, "spec": {"parentRef": {"resource": "r", "name": "n"}}});
        let created = cluster.create("networking.k8s.io/v1/ipaddresses", value).await;
        let expected = refused.map(|detail| {
            format!("IPAddress.networking.k8s.io {name:?} is invalid: metadata.name: Invalid value: {name:?}: {detail}")
        });
        assert_eq!(created.err().map(|status| status.message), expected);
    }
}

#[tokio::test]
async fn device_requests_are_defaulted_and_immutable() {
    let cluster = cluster().await;
    let claim = |request: Value| json!({"metadata": {"generateName": "c-"}, "spec": {"devices": {"requests": [request]}}});

    for (request, expected) in [
        (
            json!({"name": "r", "exactly": {"deviceClassName": "gpu"}}),
            Ok(
                json!({"name": "r", "exactly": {"deviceClassName": "gpu", "allocationMode": "ExactCount", "count": 1}}),
            ),
        ),
        (
            json!({"name": "r", "firstAvailable": [{"name": "a", "deviceClassName": "gpu", "allocationMode": "All"}]}),
            Ok(
                json!({"name": "r", "firstAvailable": [{"name": "a", "deviceClassName": "gpu", "allocationMode": "All"}]}),
            ),
        ),
        (
            json!({"name": "r"}),
            Err(
                "spec.devices.requests[0]: Required value: exactly one of `exactly` or `firstAvailable` is required",
            ),
        ),
        (
            json!({"name": "r", "exactly": {"deviceClassName": "gpu", "allocationMode": "All", "count": 2}}),
            Err(
                "spec.devices.requests[0].exactly.count: Invalid value: 2: must not be specified when allocationMode is 'All'",
            ),
        ),
    ] {
        let created = cluster.create("resource.k8s.io/v1/resourceclaims", claim(request)).await;
        match expected {
            Ok(expected) => assert_eq!(created.unwrap().get_array("spec.devices.requests"), [expected]),
            Err(detail) => {
                let message = created.unwrap_err().message;
                assert!(message.ends_with(detail), "{message}");
            }
        }
    }

    let request = json!({"name": "r", "exactly": {"deviceClassName": "gpu"}});
    let mut created = cluster.create("resource.k8s.io/v1/resourceclaims", claim(request)).await.unwrap();
    created.set("metadata.labels", json!({"a": "b"}));
    let mut created = cluster.update("resource.k8s.io/v1/resourceclaims", created).await.unwrap();
    created.set("spec.devices.requests", json!([]));
    let refused = cluster.update("resource.k8s.io/v1/resourceclaims", created).await.unwrap_err();
    assert!(refused.message.ends_with("field is immutable"), "{refused}");
}

#[tokio::test]
async fn labels_and_annotations_change_along_with_some_subresources() {
    let cluster = cluster().await;
    let request = json!({"metadata": {"name": "a"},
        "spec": {"request": crate::registry::messages::REQUEST, "signerName": "example.com/s", "usages": ["client auth"]}});
    cluster.create("certificates.k8s.io/v1/certificatesigningrequests", request).await.unwrap();
    cluster.create("namespaces", json!({"metadata": {"name": "a"}})).await.unwrap();
    let conditions = json!([{"type": "Approved", "status": "True", "reason": "r"}]);
    for (resource, subresource, path, part) in [
        ("certificates.k8s.io/v1/certificatesigningrequests", "approval", "status.conditions", conditions),
        ("namespaces", "finalize", "spec.finalizers", json!(["example.com/wait"])),
    ] {
        let mut object = cluster.get(resource, "a").await.unwrap();
        object.set("metadata.annotations", json!({"x": "y"}));
        object.set(path, part);
        let put = cluster.update_subresource(resource, subresource, object).await.unwrap();
        let has_annotation = put.get("metadata.annotations") == Some(&json!({"x": "y"}));
        assert_eq!((has_annotation, put.get_array(path).len()), (true, 1), "{resource}/{subresource}");
        assert_eq!(cluster.get(resource, "a").await.unwrap(), put, "{resource}/{subresource}");
    }
}

#[tokio::test]
async fn an_empty_list_clears_managed_fields() {
    let cluster = cluster().await;
    let reset = json!({"metadata": {"managedFields": []}});
    let replace = json!([{"op": "replace", "path": "/metadata/managedFields", "value": []}]);
    let create = async |name: &str| {
        cluster.create("configmaps", json!({"metadata": {"name": name}, "data": {"a": "1"}})).await.unwrap()
    };

    for (name, patch) in [
        ("merge", PatchRequest::Merge(reset.clone())),
        ("strategic", PatchRequest::Strategic(reset)),
        ("json", PatchRequest::Json(replace)),
    ] {
        create(name).await;
        let patched = cluster.patch("configmaps", &format!("default/{name}"), patch).await.unwrap();
        assert_eq!(patched.get("metadata.managedFields"), None, "{name}");
    }

    let mut object = create("update").await;
    object.set("metadata.managedFields", json!([]));
    assert_eq!(cluster.update("configmaps", object).await.unwrap().get("metadata.managedFields"), None);
}
