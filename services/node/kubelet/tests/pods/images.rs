//! Pulls from a registry that wants a password, images from tars, images as volumes.

use axum::extract::Request;
use axum::response::IntoResponse;
use base64::prelude::{BASE64_STANDARD, Engine};
use http::StatusCode;
use node_runtime::images::demo_of_this_machine;
use serde_json::{Value, json};

use super::node::{Node, eventually, idle};

pub async fn a_private_image_is_for_those_with_its_secret(node: &Node) {
    start_registry(node).await;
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
    node.waits("stranger", "ImagePullBackOff").await;
    node.waits("sly", "ErrImageNeverPull").await;
}

pub async fn an_image_is_a_volume(node: &Node) {
    // Brought to the running node as a file, behind one that is corrupt.
    node.write("images/corrupt.tar", "no tar");
    let archive = demo_of_this_machine(3).await.unwrap();
    archive.write_to(&node.folder.join("images")).unwrap();
    let snapshotter = node.cri.features().await.unwrap().snapshotter;
    eventually("the tar is imported", async || {
        node.cri.image_status(&archive.reference).await.unwrap().is_some()
    })
    .await;

    let volumes =
        json!([{ "name": "data", "image": { "reference": archive.reference, "pullPolicy": "Never" } }]);
    let mounts = json!([{ "name": "data", "mountPath": "/data" }, { "name": "data", "mountPath": "/part", "subPath": "etc" }]);
    node.run("reader", idle(json!({ "volumeMounts": mounts }), json!({ "volumes": volumes }))).await;
    // Which has containerd collect its garbage.
    node.cri.remove_image(&archive.reference).await.unwrap();
    let script =
        "cat /data/etc/demo-version /part/demo-version; touch /data/a || touch /part/a || echo read-only";
    assert_eq!(node.exec("reader", script).await, "3 3 read-only");

    let list = format!(
        "ctr -a $PWD/containerd.sock -n k8s.io snapshots --snapshotter {snapshotter} info reader-data || true"
    );
    assert!(node.shell(&list).contains("View"));
    node.begin_deletion("reader", 0).await;
    node.gone("reader").await;
    eventually("the view goes with its pod", async || node.shell(&list).is_empty()).await;
}

/// Serves `demo:2` as any image of `registry.test`.
async fn start_registry(node: &Node) {
    let folder = node.folder.join("registry");
    demo_of_this_machine(2).await.unwrap().write_to(&folder).unwrap();
    let index: Value = node.shell("cd registry && tar -xf demo-2.tar && cat index.json").parse().unwrap();
    let answer = move |request: Request| async move {
        let password = format!("Basic {}", BASE64_STANDARD.encode("user:word"));
        if request.headers().get("authorization").is_none_or(|given| *given != password) {
            return (StatusCode::UNAUTHORIZED, [("www-authenticate", "Basic realm=\"test\"")])
                .into_response();
        }
        let [manifest, kind] =
            ["digest", "mediaType"].map(|field| index["manifests"][0][field].as_str().unwrap());
        let digest = request.uri().path().split_once("/blobs/").map_or(manifest, |(_, digest)| digest);
        let blob = std::fs::read(folder.join("blobs").join(digest.replace(':', "/"))).unwrap();
        ([("content-type", kind), ("docker-content-digest", digest)], blob).into_response()
    };
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    node.write("certs.d/registry.test/hosts.toml", &format!("server = \"{url}\"\n[host.\"{url}\"]\n"));
    tokio::spawn(axum::serve(listener, axum::Router::new().fallback(answer)).into_future());
}
