//! Checks the memory used by an object that has been read: at most 1.5 times its JSON plus 300 bytes.
//!
//! The test counts bytes requested from the allocator, which adds about an eighth and its own pages. The
//! bounds here leave room for that. `cargo xtask bench` measures the whole process.

use std::alloc::System;
use std::sync::Arc;

use api_machinery::{Document, Gvk, LabelSelector};
use base_clock::ManualClock;
use cap::Cap;
use serde_json::{Value, json};
use store_mvcc::KeySpaceLimits;
use store_raft::RaftGroup;
use tenant_admission::AdmissionChain;
use tenant_client::{AuthorizationDecision, Authorizer, RequestAttributes, UserInfo};
use tenant_registry::{ListOptions, Registry, RequestContext, bootstrap};

#[global_allocator]
static ALLOCATOR: Cap<System> = Cap::new(System, usize::MAX);

const OBJECTS: usize = 2_000;

struct AllowAll;
impl Authorizer for AllowAll {
    fn authorize(&self, _user: &UserInfo, _access: &RequestAttributes) -> AuthorizationDecision {
        AuthorizationDecision::Allow { reason: "test".to_owned() }
    }
}

/// This is a single test because all allocations of the process are counted.
#[tokio::test]
#[ignore = "needs a process of its own; run `cargo xtask test`"]
async fn objects_cost_little_more_than_their_json() {
    check("configmaps", "ConfigMap", |number| {
        json!({"metadata": {"name": format!("o{number}"), "labels": {"shard": format!("{}", number % 16)}},
            "data": {"x": "x".repeat(1024)}})
    })
    .await;

    check("pods", "Pod", |number| {
        json!({
            "metadata": {
                "name": format!("web-7d4b9c6f5-{number}"),
                "labels": {"app": "web", "pod-template-hash": "7d4b9c6f5", "number": format!("{number}")},
                "finalizers": ["example.com/tracked"],
                "ownerReferences": [{"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "web-7d4b9c6f5",
                    "uid": "0190163d-8694-739b-aea5-966c26f8ad91", "controller": true}]
            },
            // Include the fields that admission adds to every pod.
            "spec": {
                "serviceAccountName": "default",
                "containers": [{
                    "name": "main",
                    "image": "roadstead.local/demo:1",
                    "ports": [{"containerPort": 8080, "name": "http"}],
                    "resources": {"requests": {"cpu": "10m", "memory": "16Mi"}},
                    "volumeMounts": [{"name": "kube-api-access-x7x2k", "readOnly": true,
                        "mountPath": "/var/run/secrets/kubernetes.io/serviceaccount"}]
                }],
                "tolerations": [
                    {"key": "node.kubernetes.io/not-ready", "operator": "Exists", "effect": "NoExecute",
                        "tolerationSeconds": 300},
                    {"key": "node.kubernetes.io/unreachable", "operator": "Exists", "effect": "NoExecute",
                        "tolerationSeconds": 300}
                ],
                "volumes": [{"name": "kube-api-access-x7x2k", "projected": {"defaultMode": 420, "sources": [
                    {"serviceAccountToken": {"expirationSeconds": 3607, "path": "token"}},
                    {"configMap": {"name": "kube-root-ca.crt", "items": [{"key": "ca.crt", "path": "ca.crt"}]}},
                    {"downwardAPI": {"items": [{"path": "namespace",
                        "fieldRef": {"apiVersion": "v1", "fieldPath": "metadata.namespace"}}]}}
                ]}}]
            }
        })
    })
    .await;
}

async fn check(plural: &str, kind: &'static str, object: impl Fn(usize) -> Value) {
    let registry = cluster().await;
    let mut user = UserInfo::component("tester");
    user.groups.push(UserInfo::MASTERS.to_owned());
    let ctx = RequestContext { field_manager: "tester".to_owned(), ..RequestContext::for_user(user) };
    let resource = registry.find("", "v1", plural).expect("a built-in kind").gvr.clone();

    let create = async |number| {
        let document = Document::from_value(object(number)).expect("an object");
        let created = registry.create(&ctx, &resource, Some("default"), document).await.expect("created");
        created.object.to_json(&Gvk::new("", "v1", kind)).len()
    };

    // Warm up, so that one-time allocations are not counted.
    create(OBJECTS).await;
    let before = ALLOCATOR.allocated();
    let mut json_bytes = 0;
    for number in 0..OBJECTS {
        json_bytes = create(number).await;
    }

    // A list with a label selector parses and caches the header of every object.
    let labels = LabelSelector::parse("none!=x").expect("a selector");
    let options = ListOptions { labels, ..ListOptions::default() };
    let listed = registry.list(&ctx, &resource, Some("default"), &options).await.expect("a list");
    assert_eq!(listed.items.len(), OBJECTS + 1);
    drop(listed);

    let bytes_per_object = (ALLOCATOR.allocated() - before) / OBJECTS;
    let allowed = json_bytes * 5 / 4 + 300;
    assert!(
        bytes_per_object <= allowed,
        "{plural}: {bytes_per_object} bytes each, {json_bytes} of JSON, {allowed} allowed"
    );
}

async fn cluster() -> Arc<Registry> {
    let now = "2026-11-30T21:00:00Z".parse().expect("a time");
    let group = RaftGroup::in_memory(KeySpaceLimits::default());
    let command = bootstrap::command(&bootstrap::BootstrapOptions {
        now,
        keys: Vec::new(),
        client_ca_pem: "ca".to_owned(),
        front_proxy_ca_pem: "front".to_owned(),
        defaults: &[],
        dual_stack: false,
    });
    group.write(command.expect("the first command")).await.expect("written");
    let clock = ManualClock::new("2026-11-30T21:00:00Z".parse().expect("a time"));
    Registry::new(group, Arc::new(AdmissionChain::default()), Arc::new(AllowAll), clock)
}
