//! Tests pulls from a registry with authentication, imports from tar files, and image volumes.

use std::collections::BTreeSet;
use std::time::Duration;

use axum::extract::Request;
use axum::response::IntoResponse;
use base64::prelude::{BASE64_STANDARD, Engine};
use http::StatusCode;
use node_runtime::images::demo_from_host_busybox;
use serde_json::{Value, json};
use tokio::sync::watch;

use super::node::{TestNode, WAIT, idle};

/// Configures the shell as the credential provider for `*.cloud.test`. It records its requests.
pub const PROVIDERS: &str = r#"
apiVersion: kubelet.config.k8s.io/v1
kind: CredentialProviderConfig
providers:
- name: sh
  apiVersion: credentialprovider.kubelet.k8s.io/v1
  matchImages: ["*.cloud.test"]
  defaultCacheDuration: 12h
  args: [-c, 'cat >> /run/node/asked; echo "$ANSWER"']
  env:
  - name: ANSWER
    value: >
      {"apiVersion": "credentialprovider.kubelet.k8s.io/v1", "kind": "CredentialProviderResponse",
      "cacheKeyType": "Registry", "auth": {"eu.cloud.test": {"username": "user", "password": "word"}}}
"#;

/// The repositories requested from the registry, and those whose responses are being held back.
#[derive(Default)]
struct RegistryGate {
    requested: BTreeSet<String>,
    held: BTreeSet<String>,
}

pub async fn private_image_requires_pull_secret(node: &TestNode) {
    start_registry(node, "registry.test", 2).await;
    let config = json!({ "auths": { "registry.test": { "username": "user", "password": "word" } } });
    let data = json!({ ".dockerconfigjson": BASE64_STANDARD.encode(config.to_string()) });
    node.api
        .put("/api/v1/namespaces/blue/secrets/key", json!({ "metadata": { "name": "key" }, "data": data }))
        .await;
    let image = |policy: &str| json!({ "image": "registry.test/private:2", "imagePullPolicy": policy });
    let with_key = json!({ "imagePullSecrets": [{ "name": "key" }] });
    node.run("owner", idle(image("Always"), with_key.clone())).await;
    assert_eq!(node.exec("owner", "cat /etc/demo-version").await, "2");

    node.create("stranger", idle(image("IfNotPresent"), json!({}))).await;
    node.create("sly", idle(image("Never"), json!({}))).await;
    node.run("colleague", idle(image("Never"), with_key)).await;
    node.wait_for_waiting_reason("stranger", "ImagePullBackOff").await;
    node.wait_for_waiting_reason("sly", "ErrImageNeverPull").await;
}

pub async fn pulls_run_in_parallel_with_node_credentials(node: &TestNode) {
    let gate = start_registry(node, "eu.cloud.test", 4).await;
    let names = ["pull-a", "pull-b", "pull-c", "pull-d", "pull-e"];
    gate.send_modify(|gate| gate.held = names.map(str::to_owned).into());
    let spec = |name: &str, policy: &str| {
        idle(json!({ "image": format!("eu.cloud.test/{name}:4"), "imagePullPolicy": policy }), json!({}))
    };

    for name in names {
        node.create(name, spec(name, "Always")).await;
    }

    let have_begun = async |count: usize| {
        WAIT.assert("pulls begin", async || gate.borrow().requested.len() >= count).await;
        // Wait long enough to detect a pull beyond the limit.
        tokio::time::sleep(Duration::from_millis(500)).await;
        assert_eq!(gate.borrow().requested.len(), count);
    };
    have_begun(3).await;

    let first = gate.borrow().requested.first().unwrap().clone();
    gate.send_modify(|gate| gate.held.retain(|name| *name != first));
    node.ready(&first).await;
    have_begun(4).await;

    gate.send_modify(|gate| gate.held.clear());
    // An image pulled with the node's credentials is available to every pod.
    node.create("pull-not", spec(&first, "Never")).await;
    futures::future::join_all(names.into_iter().chain(["pull-not"]).map(async |name| {
        node.ready(name).await;
        node.begin_deletion(name, 0).await;
        node.wait_deleted(name).await;
    }))
    .await;

    let request: Value = node.shell("cat asked").parse().expect("the provider is called once for all pulls");
    assert_eq!(request["kind"], "CredentialProviderRequest");
    assert!(names.iter().any(|name| request["image"] == format!("eu.cloud.test/{name}")), "{request}");
}

pub async fn image_can_be_mounted_as_volume(node: &TestNode) {
    // Import the image into the running node, after a corrupt file.
    node.write("images/corrupt.tar", "no tar");
    let archive = demo_from_host_busybox(3).await.unwrap();
    archive.write_to(&node.dir.join("images")).unwrap();
    let snapshotter = node.cri.features().await.unwrap().snapshotter;
    WAIT.assert("the tar is imported", async || {
        node.cri.image_status(&archive.reference).await.unwrap().is_some()
    })
    .await;

    let volumes =
        json!([{ "name": "data", "image": { "reference": archive.reference, "pullPolicy": "Never" } }]);
    let mounts = json!([{ "name": "data", "mountPath": "/data" }, { "name": "data", "mountPath": "/part", "subPath": "etc" }]);
    node.run("reader", idle(json!({ "volumeMounts": mounts }), json!({ "volumes": volumes }))).await;
    // Removing the image triggers containerd's garbage collection.
    node.cri.remove_image(&archive.reference).await.unwrap();
    let script =
        "cat /data/etc/demo-version /part/demo-version; touch /data/a || touch /part/a || echo read-only";
    assert_eq!(node.exec("reader", script).await, "3 3 read-only");

    let list = format!(
        "ctr -a $PWD/containerd.sock -n k8s.io snapshots --snapshotter {snapshotter} info reader-data || true"
    );
    assert!(node.shell(&list).contains("View"));
    node.begin_deletion("reader", 0).await;
    node.wait_deleted("reader").await;
    WAIT.assert("the view is removed with its pod", async || node.shell(&list).is_empty()).await;
}

/// Serves a version of `demo` as any image of `host`.
async fn start_registry(node: &TestNode, host: &str, version: u32) -> watch::Sender<RegistryGate> {
    let dir = node.dir.join(host);
    demo_from_host_busybox(version).await.unwrap().write_to(&dir).unwrap();
    let index: Value = node.shell(&format!("cd {host} && tar -xf *.tar && cat index.json")).parse().unwrap();

    let gate = watch::Sender::new(RegistryGate::default());
    let handle = gate.clone();
    let handler = move |request: Request| async move {
        let repository = request.uri().path().split('/').nth(2).unwrap().to_owned();
        gate.send_modify(|gate| gate.requested.extend([repository.clone()]));
        gate.subscribe().wait_for(|gate| !gate.held.contains(&repository)).await.unwrap();

        let password = format!("Basic {}", BASE64_STANDARD.encode("user:word"));
        if request.headers().get("authorization").is_none_or(|header| *header != password) {
            return (StatusCode::UNAUTHORIZED, [("www-authenticate", "Basic realm=\"test\"")])
                .into_response();
        }

        let [manifest, kind] =
            ["digest", "mediaType"].map(|field| index["manifests"][0][field].as_str().unwrap());
        let digest = request.uri().path().split_once("/blobs/").map_or(manifest, |(_, digest)| digest);
        let blob = std::fs::read(dir.join("blobs").join(digest.replace(':', "/"))).unwrap();
        ([("content-type", kind), ("docker-content-digest", digest)], blob).into_response()
    };

    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    node.write(&format!("certs.d/{host}/hosts.toml"), &format!("server = \"{url}\"\n[host.\"{url}\"]\n"));
    tokio::spawn(axum::serve(listener, axum::Router::new().fallback(handler)).into_future());
    handle
}
