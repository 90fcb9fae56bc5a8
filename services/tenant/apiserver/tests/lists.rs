//! Tests large, streamed lists: all formats return the same data.

use crate::support;

use std::io::Read;

use crate::support::{TestCluster, cluster};
use futures::future::join_all;
use http_body_util::BodyExt;
use serde_json::{Value, json};

const SECRETS: &str = "/api/v1/namespaces/default/secrets";
const PROTOBUF: &str = "application/vnd.kubernetes.protobuf";
const INDENTED: &str = "application/json;pretty=1";
const PARTIAL: &str = "as=PartialObjectMetadataList;v=v1;g=meta.k8s.io";

/// Base64 lengths of the Secret values, both below and above the size at which an object is sent without
/// copying.
const LENGTHS: [usize; 5] = [4, 8_000, 15_996, 60_000, 1_000_000];

async fn with_secrets(count: usize) -> TestCluster {
    let cluster = cluster().await;
    for number in 0..count {
        let value = "QUJD".repeat(LENGTHS[number % LENGTHS.len()] / 4);
        let body = json!({"metadata": {"name": format!("s{number:03}"), "labels": {"n": "x"}},
            "data": {"x": value}});
        cluster.create(SECRETS, body).await;
    }
    cluster
}

async fn list(cluster: &TestCluster, headers: &[(&str, &str)]) -> support::TestResponse {
    let response = cluster.send(Some(&cluster.admin()), "GET", SECRETS, headers, "").await;
    assert_eq!(response.code, 200, "{}", response.text());
    response
}

/// Decodes a protobuf list to JSON and checks its kind.
fn decoded(body: &[u8], kind: &'static str, group: &'static str) -> Value {
    let (gvk, value) = api_wire::protobuf::decode(body, None).unwrap();
    let version = if group.is_empty() { "v1" } else { "meta.k8s.io/v1" };
    assert_eq!((&*gvk.kind, gvk.api_version().as_str()), (kind, version));
    value
}

fn names_and_values(list: &Value) -> Vec<(String, usize)> {
    let items = list["items"].as_array().unwrap().iter();
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    items.map(|item| (text(&item["metadata"]["name"]), text(&item["data"]["x"]).len())).collect()
}

#[tokio::test]
async fn all_formats_return_the_same_list() {
    let cluster = with_secrets(10).await;
    let plain = list(&cluster, &[]).await;
    assert!(plain.body.ends_with(b"]}\n") && plain.body.len() > 2_000_000);
    let json = plain.json();
    let expected: Vec<(String, usize)> =
        (0..10).map(|number| (format!("s{number:03}"), LENGTHS[number % LENGTHS.len()])).collect();
    assert_eq!(names_and_values(&json), expected);
    assert!(
        json["metadata"]["resourceVersion"].is_string() && json["items"][0]["kind"].is_null(),
        "{}",
        json["metadata"]
    );
    let single =
        cluster.send(Some(&cluster.admin()), "GET", &format!("{SECRETS}/s004"), &[], "").await.json();
    assert_eq!(json["items"][4]["metadata"], single["metadata"]);

    let compressed = list(&cluster, &[("accept-encoding", "gzip")]).await;
    assert_eq!(compressed.header("content-encoding"), "gzip");
    let mut decompressed = Vec::new();
    flate2::read::GzDecoder::new(&*compressed.body).read_to_end(&mut decompressed).unwrap();
    assert!(decompressed == plain.body, "the decompressed body differs from the plain body");

    let protobuf = list(&cluster, &[("accept", PROTOBUF)]).await;
    assert_eq!(decoded(&protobuf.body, "SecretList", "")["items"], json["items"]);
    let indented = list(&cluster, &[("accept", INDENTED)]).await;
    assert_eq!(indented.json(), json);
    assert!(indented.text().contains("\n  \"items\": [\n    {\n      \"metadata\": {\n"));
    let yaml = list(&cluster, &[("accept", "application/yaml")]).await;
    assert_eq!(yaml.text().matches("\n    name: s0").count(), 10);
    assert!(yaml.text() == api_wire::yaml::from_json(&json), "the streamed YAML differs");
    let table = list(&cluster, &[("accept", "application/yaml;as=Table;v=v1;g=meta.k8s.io")]).await;
    let parsed_table = api_wire::yaml::read(&table.body).unwrap().value;
    assert_eq!(parsed_table["rows"][9]["cells"][0], "s009");
    assert_eq!(table.text(), api_wire::yaml::from_json(&parsed_table));

    let partial = list(&cluster, &[("accept", &format!("application/json;{PARTIAL}"))]).await.json();
    assert_eq!(partial["items"][4]["metadata"], single["metadata"]);
    assert_eq!(
        (&partial["kind"], &partial["items"][4]["data"]),
        (&json!("PartialObjectMetadataList"), &Value::Null)
    );
    let partial_protobuf = list(&cluster, &[("accept", &format!("{PROTOBUF};{PARTIAL}"))]).await;
    let partial_protobuf = decoded(&partial_protobuf.body, "PartialObjectMetadataList", "meta.k8s.io");
    assert_eq!(partial_protobuf["items"][4]["metadata"], single["metadata"]);
}

#[tokio::test]
async fn metadata_and_tables_have_the_requested_version() {
    const WATCH: &str = "?watch=1&sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=true&timeoutSeconds=1";

    // The whole list is streamed, and a page of one item is buffered.
    let cluster = with_secrets(5).await;
    let revision = list(&cluster, &[]).await.json()["metadata"]["resourceVersion"].take();
    let replay = format!("?watch=1&timeoutSeconds=1&resourceVersion={}", revision.as_str().unwrap());
    assert_eq!(cluster.admin_send("DELETE", &format!("{SECRETS}/s001"), Value::Null).await.code, 200);
    let admin = cluster.admin();

    // The second version must not get a watch frame that was cached for the first.
    for version in ["v1", "v1beta1"] {
        let expected = format!("meta.k8s.io/{version}");
        let get = async |suffix: &str, media: &str, kind: &str| {
            let path = format!("{SECRETS}{suffix}");
            let accept = format!("{media};as={kind};v={version};g=meta.k8s.io");
            let response = cluster.send(Some(&admin), "GET", &path, &[("accept", accept.as_str())], "").await;
            assert_eq!(response.code, 200, "{path} {accept}: {}", response.text());
            response
        };

        // Each case has the JSON pointers of the objects whose version is checked.
        for (suffix, kind, pointers) in [
            ("/s000", "PartialObjectMetadata", &[""][..]),
            ("", "PartialObjectMetadataList", &["", "/items/0"]),
            ("?limit=1", "PartialObjectMetadataList", &["", "/items/0"]),
            (WATCH, "PartialObjectMetadata", &["/object"]),
            (replay.as_str(), "PartialObjectMetadata", &["/object"]),
            ("/s000", "Table", &["", "/rows/0/object"]),
            ("", "Table", &["", "/rows/0/object"]),
            (WATCH, "Table", &["/object"]),
            (replay.as_str(), "Table", &["/object", "/object/rows/0/object"]),
        ] {
            let body = get(suffix, "application/json", kind).await.text();
            assert!(!body.is_empty(), "{suffix} as {kind}");
            for line in body.lines() {
                let value: Value = serde_json::from_str(line).unwrap();
                for pointer in pointers {
                    let actual = value.pointer(&format!("{pointer}/apiVersion")).and_then(Value::as_str);
                    assert_eq!(actual, Some(expected.as_str()), "{suffix} as {kind} at {pointer:?}");
                }
            }
        }

        for (suffix, kind) in [
            ("/s000", "PartialObjectMetadata"),
            ("", "PartialObjectMetadataList"),
            ("?limit=1", "PartialObjectMetadataList"),
            (replay.as_str(), "PartialObjectMetadata"),
        ] {
            // In an envelope, the tag of the kind follows the version.
            let body = get(suffix, PROTOBUF, kind).await.text();
            assert!(body.contains(&format!("{expected}\x12")), "{suffix} as {kind} in {version}");
        }
    }
}

/// Long lists are streamed and use cached encodings. Short pages are buffered and use none.
#[tokio::test]
async fn long_lists_match_their_pages_before_and_after_a_change() {
    const TABLE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io";
    let cluster = cluster().await;
    let value = "QUJD".repeat(500);
    for number in 0..80 {
        let body = json!({"metadata": {"name": format!("s{number:03}")}, "data": {"x": value}});
        assert_eq!(cluster.admin_send("POST", SECRETS, body).await.code, 201);
    }

    // Returns the items or rows of all pages. The ages change, so only their presence is checked.
    let items = async |accept: &str, limit: usize| {
        let mut items = Vec::new();
        let mut token = String::new();
        loop {
            let path = format!("{SECRETS}?limit={limit}&continue={token}");
            let response =
                cluster.send(Some(&cluster.admin()), "GET", &path, &[("accept", accept)], "").await;
            assert_eq!(response.header("content-length").is_empty(), limit == 0, "{accept}");

            let mut page = match accept {
                TABLE => response.json(),
                _ => api_wire::protobuf::decode(&response.body, None).unwrap().1,
            };
            for item in page[if accept == TABLE { "rows" } else { "items" }].as_array_mut().unwrap() {
                assert!(accept != TABLE || item["cells"][3].take().is_string());
                items.push(item.take());
            }

            let Some(next) = page["metadata"]["continue"].as_str() else { return items };
            assert_eq!(page["metadata"]["remainingItemCount"], 80 - items.len());
            token = next.to_owned();
        }
    };

    for _round in 0..2 {
        for accept in [PROTOBUF, &format!("{PROTOBUF};{PARTIAL}"), TABLE] {
            let expected = items(accept, 30).await;
            assert!(expected.len() == 80 && items(accept, 0).await == expected, "{accept}");
        }

        let body = json!({"metadata": {"name": "s007"}, "data": {"x": value, "y": value}});
        assert_eq!(cluster.admin_send("PUT", &format!("{SECRETS}/s007"), body).await.code, 200);
    }
}

/// Objects are fetched while the response is being read, but they must all be from the list's revision.
#[tokio::test]
async fn slowly_read_list_is_a_consistent_snapshot() {
    let cluster = cluster().await;
    let create = async |name: String| {
        let body = json!({"metadata": {"name": name}, "data": {"x": "QUJD"}});
        assert_eq!(cluster.admin_send("POST", SECRETS, body).await.code, 201);
    };
    let expected: Vec<(String, usize)> = (0..1024).map(|number| (format!("s{number:04}"), 4)).collect();
    // Each request opens its own connection, and spends most of its time waiting.
    for batch in expected.chunks(16) {
        let creates: Vec<_> = batch.iter().map(|(name, _)| create(name.clone())).collect();
        join_all(creates).await;
    }
    let protobuf = list(&cluster, &[("accept", PROTOBUF)]).await;
    assert_eq!(names_and_values(&decoded(&protobuf.body, "SecretList", "")), expected);

    let unread = cluster.send_streaming(Some(&cluster.admin()), "GET", SECRETS, &[], "").await;
    create("s9999".to_owned()).await;
    assert_eq!(cluster.admin_send("DELETE", &format!("{SECRETS}/s1000"), json!({})).await.code, 200);
    let body = unread.into_body().collect().await.unwrap().to_bytes();
    assert_eq!(names_and_values(&serde_json::from_slice(&body).unwrap()), expected);
}
