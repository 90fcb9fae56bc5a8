//! Tests custom resources over HTTP: response formats, discovery, OpenAPI and errors.

use crate::support::{TestCluster, cluster};
use http_body_util::BodyExt;
use serde_json::{Value, json};

const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const WIDGETS: &str = "/apis/example.com/v1/namespaces/default/widgets";
const TABLE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io,application/json";

fn definition() -> Value {
    json!({"metadata": {"name": "widgets.example.com"}, "spec": {
    "group": "example.com", "scope": "Namespaced",
    "names": {"plural": "widgets", "kind": "Widget", "listKind": "WidgetCollection", "shortNames": ["w"], "categories": ["all"]},
    "versions": [
        {"name": "v1", "served": true, "storage": true,
            "subresources": {"status": {}, "scale": {"specReplicasPath": ".spec.size", "statusReplicasPath": ".status.size"}},
            "additionalPrinterColumns": [
                {"name": "Size", "type": "integer", "jsonPath": ".spec.size", "description": "How large", "priority": 1},
                {"name": "Age", "type": "date", "jsonPath": ".metadata.creationTimestamp"}],
            "schema": {"openAPIV3Schema": {"type": "object", "description": "Of use", "properties": {
                "spec": {"type": "object", "properties": {"size": {"type": "integer", "default": 1},
                    "inner": {"type": "object", "x-kubernetes-embedded-resource": true, "x-kubernetes-preserve-unknown-fields": true}}},
                "status": {"type": "object", "properties": {"size": {"type": "integer"}}}}}}},
        {"name": "v1alpha1", "served": true, "storage": false, "deprecated": true, "deprecationWarning": "use v1",
            "schema": {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}}},
    ]}})
}

fn widget(name: &str) -> Value {
    json!({"apiVersion": "example.com/v1", "kind": "Widget", "metadata": {"name": name}, "spec": {}})
}

/// Creates the CRD and marks it as established, as the controller would.
async fn create_established_crd(cluster: &TestCluster) {
    let created = cluster.admin_send("POST", DEFINITIONS, definition()).await;
    assert_eq!(created.code, 201, "{}", created.text());
    let status = json!({"status": {"acceptedNames": created.json()["spec"]["names"], "conditions": [
        {"type": "NamesAccepted", "status": "True"}, {"type": "Established", "status": "True"}]}});
    let set = cluster.admin_send("PATCH", &format!("{DEFINITIONS}/widgets.example.com/status"), status).await;
    assert_eq!(set.code, 200, "{}", set.text());
}

#[tokio::test]
async fn a_failed_conversion_is_in_the_error_log() {
    let cluster = cluster().await;
    create_established_crd(&cluster).await;
    cluster.create(WIDGETS, widget("a")).await;

    // A port that is bound but does not listen refuses every connection.
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let url = format!("https://{}/", socket.local_addr().unwrap());
    let webhook = json!({"conversionReviewVersions": ["v1"], "clientConfig": {"url": url}});
    let patch = json!({"spec": {"conversion": {"strategy": "Webhook", "webhook": webhook}}});
    let patched = cluster.admin_send("PATCH", &format!("{DEFINITIONS}/widgets.example.com"), patch).await;
    assert_eq!(patched.code, 200, "{}", patched.text());

    let path = "/apis/example.com/v1alpha1/namespaces/default/widgets/a";
    let refused = cluster.admin_send("GET", path, Value::Null).await;
    assert_eq!(refused.code, 500, "{}", refused.text());
    let message = refused.json()["message"].clone();
    let entries = cluster.plane.error_log().entries();
    assert!(
        entries.iter().any(|entry| entry.component == "webhook" && message == entry.message),
        "{entries:?}"
    );
}

/// Covers CVE-2022-3162.
#[tokio::test]
async fn dot_segments_as_a_namespace_select_no_objects() {
    let cluster = cluster().await;
    create_established_crd(&cluster).await;
    assert_eq!(cluster.admin_send("POST", WIDGETS, widget("a")).await.code, 201);
    for (namespace, expected) in [("default", 1), ("..", 0), (".", 0), ("%2E%2E%2Fwidgets", 0)] {
        let path = format!("/apis/example.com/v1/namespaces/{namespace}/widgets");
        let list = cluster.admin_send("GET", &path, Value::Null).await.json();
        assert_eq!(list["items"].as_array().map_or(0, Vec::len), expected, "{namespace}");
    }
}

#[tokio::test]
async fn custom_resources_are_served_in_every_format() {
    let cluster = cluster().await;
    let before = cluster.admin_send("GET", WIDGETS, Value::Null).await;
    assert_eq!((before.code, before.text().as_str()), (404, "404 page not found\n"));

    create_established_crd(&cluster).await;
    cluster.create(WIDGETS, widget("a")).await;

    let admin = cluster.admin();
    let widget_path = &format!("{WIDGETS}/a");
    let all_widgets_path = "/apis/example.com/v1/widgets";
    for (path, accept, code, pointer, expected) in [
        (widget_path.as_str(), "application/json", 200, "/spec/size", json!(1)),
        (widget_path, "application/json", 200, "/metadata/generation", json!(1)),
        (widget_path, "application/vnd.kubernetes.protobuf, application/json", 200, "/kind", json!("Widget")),
        (widget_path, "application/vnd.kubernetes.protobuf", 406, "/reason", json!("NotAcceptable")),
        (WIDGETS, "", 200, "/kind", json!("WidgetCollection")),
        (WIDGETS, "", 200, "/metadata/continue", json!("")),
        (WIDGETS, "", 200, "/items/0/kind", json!("Widget")),
        (WIDGETS, "", 200, "/items/0/apiVersion", json!("example.com/v1")),
        (all_widgets_path, TABLE, 200, "/columnDefinitions/0/name", json!("Name")),
        (all_widgets_path, TABLE, 200, "/columnDefinitions/1/description", json!("How large")),
        (
            all_widgets_path,
            TABLE,
            200,
            "/columnDefinitions/2/description",
            json!("Custom resource definition column (in JSONPath format): .metadata.creationTimestamp"),
        ),
        (all_widgets_path, TABLE, 200, "/columnDefinitions/1/priority", json!(1)),
        (all_widgets_path, TABLE, 200, "/columnDefinitions/2/type", json!("date")),
        (all_widgets_path, TABLE, 200, "/rows/0/cells/1", json!(1)),
        (
            all_widgets_path,
            "application/json;as=PartialObjectMetadataList;v=v1;g=meta.k8s.io",
            200,
            "/items/0/metadata/name",
            json!("a"),
        ),
        (
            "/apis/example.com/v1alpha1/namespaces/default/widgets/a",
            "",
            200,
            "/apiVersion",
            json!("example.com/v1alpha1"),
        ),
        ("/apis/example.com/v1alpha1/widgets", TABLE, 200, "/columnDefinitions/1/name", json!("Age")),
        ("/apis/example.com/v2/widgets", "", 404, "/reason", json!("NotFound")),
        ("/apis/example.com/v1/widgets/a", "", 404, "/reason", json!("NotFound")),
        (&format!("{widget_path}/scale"), "", 200, "/spec/replicas", json!(1)),
        (&format!("{widget_path}/scale"), TABLE, 200, "/columnDefinitions/1/name", json!("Desired")),
        (&format!("{widget_path}/scale"), TABLE, 200, "/rows/0/cells/1", json!(1)),
        (&format!("{widget_path}/scale"), TABLE, 200, "/rows/0/object/metadata/name", json!("a")),
        (&format!("{widget_path}/log"), "", 404, "/reason", json!("NotFound")),
        (
            "/apis/example.com/v1alpha1/namespaces/default/widgets/a/status",
            "",
            404,
            "/reason",
            json!("NotFound"),
        ),
    ] {
        let headers: Vec<(&str, &str)> = if accept.is_empty() { vec![] } else { vec![("accept", accept)] };
        let response = cluster.send(Some(&admin), "GET", path, &headers, "").await;
        assert_eq!(response.code, code, "{path} {accept}: {}", response.text());
        if !response.header("content-type").contains("protobuf") {
            let actual = response.json().pointer(pointer).cloned().unwrap_or_default();
            assert_eq!(actual, expected, "{path} {accept} {pointer}: {}", response.text());
        }
    }

    let old = cluster.admin_send("GET", "/apis/example.com/v1alpha1/widgets", Value::Null).await;
    assert_eq!(old.header("warning"), "299 - \"use v1\"");
    let metrics = cluster.admin_send("GET", "/metrics", Value::Null).await.text();
    assert!(metrics.contains("group=\"example.com\",version=\"v1\",resource=\"widgets\""), "{metrics}");
}

#[tokio::test]
async fn body_validation_matches_upstream() {
    let cluster = cluster().await;
    create_established_crd(&cluster).await;
    let admin = cluster.admin();

    let widget_json = |rest: &str| {
        format!(
            "{{\"apiVersion\":\"example.com/v1\",\"kind\":\"Widget\",\"metadata\":{{\"name\":\"x\"}},{rest}}}"
        )
    };
    let json_type = "application/json";
    let merge = "application/merge-patch+json";
    cluster.create(WIDGETS, widget("there")).await;

    for (method, path, kind, body, code, message) in [
        (
            "POST",
            "?fieldValidation=Strict",
            json_type,
            widget_json("\"spec\":{\"size\":1,\"size\":2,\"odd\":1}"),
            400,
            "Widget in version \"v1\" cannot be handled as a Widget: strict decoding error: duplicate field \"spec.size\", unknown field \"spec.odd\"",
        ),
        (
            "POST",
            "?fieldValidation=Strict",
            json_type,
            widget_json("\"odd\":1").replace("\"name\":\"x\"", "\"name\":\"x\",\"odd\":1"),
            400,
            "Widget in version \"v1\" cannot be handled as a Widget: strict decoding error: unknown field \"metadata.odd\", unknown field \"odd\"",
        ),
        (
            "POST",
            "",
            json_type,
            widget_json("\"spec\":{\"size\":\"1\"}"),
            422,
            "spec.size: Invalid value: \"string\": spec.size in body must be of type integer: \"string\"",
        ),
        (
            "POST",
            "",
            json_type,
            widget_json("\"spec\":{}").replace("Widget", "Gadget"),
            422,
            "Gadget.example.com \"x\" is invalid: kind: Invalid value: \"Gadget\": must be Widget",
        ),
        (
            "POST",
            "",
            json_type,
            "{\"metadata\":{\"name\":\"x\"}}".to_owned(),
            400,
            "the object provided is unrecognized (must be of type Widget): Object 'Kind' is missing in '{\"metadata\":{\"name\":\"x\"}}' ({\"metadata\":{\"name\":\"x\"}})",
        ),
        (
            "PATCH",
            "/there",
            merge,
            "{\"kind\":\"Gadget\"}".to_owned(),
            422,
            "Gadget.example.com \"there\" is invalid: kind: Invalid value: \"Gadget\": must be Widget",
        ),
        (
            "PATCH",
            "/there",
            merge,
            "{\"apiVersion\":\"example.com/v2\"}".to_owned(),
            422,
            "Widget.example.com \"there\" is invalid: apiVersion: Invalid value: \"example.com/v2\": must be example.com/v1",
        ),
        (
            "POST",
            "",
            "application/vnd.kubernetes.protobuf",
            "k8s".to_owned(),
            415,
            "the body of the request was in an unknown format - accepted media types include: application/json, application/yaml",
        ),
        (
            "PATCH",
            "/there",
            "application/strategic-merge-patch+json",
            "{}".to_owned(),
            415,
            "the body of the request was in an unknown format - accepted media types include: application/json-patch+json, application/merge-patch+json, application/apply-patch+yaml",
        ),
        (
            "PATCH",
            "/there?fieldValidation=Strict",
            merge,
            "{\"spec\":{\"odd\":1}}".to_owned(),
            422,
            "\\\"spec\\\":{\\\"odd\\\":1,\\\"size\\\":1}}\": strict decoding error: unknown field \"spec.odd\"",
        ),
        (
            "PATCH",
            "/there/scale",
            merge,
            "{\"spec\":{\"replicas\":-1}}".to_owned(),
            422,
            "Scale.autoscaling \"there\" is invalid: spec.replicas: Invalid value: -1: must be greater than or equal to 0",
        ),
        (
            "POST",
            "",
            json_type,
            widget_json("\"spec\":{\"inner\":{\"kind\":\"Pod\"}}"),
            422,
            "Widget.example.com \"x\" is invalid: spec.inner.apiVersion: Required value",
        ),
        (
            "PATCH",
            "/new?fieldManager=me",
            "application/apply-patch+yaml",
            "apiVersion: example.com/v1\nkind: Widget\nodd: 1\n".to_owned(),
            500,
            "failed to create typed patch object (/; example.com/v1, Kind=Widget): .odd: field not declared in schema",
        ),
        (
            "PATCH",
            "/new?fieldManager=me&fieldValidation=Strict",
            "application/apply-patch+yaml",
            "apiVersion: example.com/v1\nkind: Widget\nspec:\n  size: 1\n  size: 2\n".to_owned(),
            400,
            "error strict decoding YAML: error converting YAML to JSON: yaml: unmarshal errors:\n  line 5: key \"size\" already set in map",
        ),
    ] {
        let response = cluster
            .send(Some(&admin), method, &format!("{WIDGETS}{path}"), &[("content-type", kind)], body.clone())
            .await;
        assert_eq!(response.code, code, "{method} {path} {body}: {}", response.text());
        let actual = response.json()["message"].as_str().unwrap_or_default().to_owned();
        assert!(
            actual.starts_with(message) || actual.contains(message),
            "{method} {path} {body}:\n{actual}\n{message}"
        );
    }

    let warned = cluster
        .send(
            Some(&admin),
            "POST",
            WIDGETS,
            &[("content-type", json_type)],
            widget_json("\"spec\":{\"odd\":1}"),
        )
        .await;
    assert_eq!((warned.code, warned.header("warning")), (201, "299 - \"unknown field \\\"spec.odd\\\"\""));
    assert_eq!(warned.json()["spec"], json!({"size": 1}));

    let dry = cluster.admin_send("POST", &format!("{WIDGETS}?dryRun=All"), widget("dry")).await;
    assert_eq!((dry.code, dry.json()["spec"]["size"].clone()), (201, json!(1)), "{}", dry.text());
    assert_eq!(cluster.admin_send("GET", &format!("{WIDGETS}/dry"), Value::Null).await.code, 404);
}

#[tokio::test]
async fn discovery_and_openapi_list_served_custom_resources() {
    let cluster = cluster().await;
    let admin = cluster.admin();
    let get = |path: &'static str, accept: &'static str| {
        let cluster = &cluster;
        let admin = &admin;
        async move { cluster.send(Some(admin), "GET", path, &[("accept", accept)], "").await }
    };

    const AGGREGATED: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";
    let groups_before = get("/apis", "application/json").await;
    assert!(!groups_before.text().contains("example.com"));
    let none = get("/apis/example.com", "application/json").await;
    assert_eq!(none.code, 404);
    let index = get("/openapi/v3", "application/json").await;

    create_established_crd(&cluster).await;
    for (path, accept, expected) in [
        (
            "/apis",
            "application/json",
            "{\"name\":\"example.com\",\"preferredVersion\":{\"groupVersion\":\"example.com/v1\",\"version\":\"v1\"}",
        ),
        (
            "/apis",
            AGGREGATED,
            "\"responseKind\":{\"group\":\"example.com\",\"kind\":\"Widget\",\"version\":\"v1\"}",
        ),
        ("/apis/example.com", "application/json", "\"groupVersion\":\"example.com/v1alpha1\""),
        ("/apis/example.com/v1", "application/json", "\"name\":\"widgets/scale\""),
        ("/apis/example.com/v1", "application/json", "\"categories\":[\"all\"]"),
        ("/openapi/v2", "application/json", "\"com.example.v1.Widget\":{\"description\":\"Of use\""),
        ("/openapi/v3", "application/json", "apis/example.com/v1alpha1?hash="),
        (
            "/openapi/v3/apis/example.com/v1",
            "application/json",
            "\"#/components/schemas/com.example.v1.Widget\"",
        ),
        ("/apis/example.com/v1", "application/yaml", "groupVersion: example.com/v1\n"),
        ("/", "application/json", "/apis/example.com/v1alpha1"),
    ] {
        let response = get(path, accept).await;
        assert_eq!(response.code, 200, "{path}");
        assert!(
            response.text().contains(expected),
            "{path} {accept} lacks {expected}: {:.4000}",
            response.text()
        );
    }

    let protobuf = get("/openapi/v2", "application/com.github.proto-openapi.spec.v2.v1.0+protobuf").await;
    assert!(protobuf.body.windows(21).any(|part| part == b"com.example.v1.Widget"));
    let index_after = get("/openapi/v3", "application/json").await;
    assert_ne!(index_after.header("etag"), index.header("etag"));

    let deleted =
        cluster.admin_send("DELETE", &format!("{DEFINITIONS}/widgets.example.com"), Value::Null).await;
    assert_eq!((deleted.code, deleted.json()["kind"].clone()), (200, json!("CustomResourceDefinition")));
    let ending = get("/apis/example.com/v1", "application/json").await;
    assert!(!ending.text().contains("\"create\""), "{}", ending.text());

    let remove_finalizers = json!({"metadata": {"finalizers": null}});
    assert_eq!(
        cluster
            .admin_send("PATCH", &format!("{DEFINITIONS}/widgets.example.com"), remove_finalizers)
            .await
            .code,
        200
    );
    assert_eq!(get("/apis/example.com/v1", "application/json").await.code, 404);
    assert_eq!(get("/openapi/v3", "application/json").await.header("etag"), index.header("etag"));
}

#[tokio::test]
async fn discovery_and_openapi_list_a_limited_number_of_versions() {
    let cluster = cluster().await;
    let aliases: Vec<String> = (0..100).map(|index| format!("n{index}")).collect();
    let names = json!({"plural": "widgets", "singular": "widget", "kind": "Widget", "listKind": "WidgetList",
        "shortNames": aliases, "categories": aliases});
    let version = |number: usize| {
        json!({"name": format!("v{number}"), "served": true, "storage": number == 1,
            "schema": {"openAPIV3Schema": {"type": "object"}}})
    };
    let versions: Vec<Value> = (1..=100).map(version).collect();

    for group in ["a.example.com", "b.example.com", "c.example.com"] {
        let definition = json!({"metadata": {"name": format!("widgets.{group}")},
            "spec": {"group": group, "scope": "Cluster", "names": names, "versions": versions}});
        cluster.create(DEFINITIONS, definition).await;

        let status = json!({"status": {"acceptedNames": names, "conditions": [
            {"type": "NamesAccepted", "status": "True"}, {"type": "Established", "status": "True"}]}});
        let set = cluster.admin_send("PATCH", &format!("{DEFINITIONS}/widgets.{group}/status"), status).await;
        assert_eq!(set.code, 200, "{}", set.text());
    }

    // With 200 names each, 250 versions reach the limit. The others are still served.
    for (path, expected) in [
        ("/apis/c.example.com/v50", 200),
        ("/apis/c.example.com/v51", 404),
        ("/apis/c.example.com/v51/widgets", 200),
        ("/openapi/v3/apis/c.example.com/v50", 200),
        ("/openapi/v3/apis/c.example.com/v51", 404),
    ] {
        assert_eq!(cluster.admin_send("GET", path, Value::Null).await.code, expected, "{path}");
    }
}

#[tokio::test]
async fn watch_ends_when_its_crd_is_deleted() {
    let cluster = cluster().await;
    create_established_crd(&cluster).await;
    let admin = cluster.admin();
    let response = cluster
        .send_streaming(Some(&admin), "GET", &format!("{WIDGETS}?watch=1&resourceVersion=0"), &[], "")
        .await;
    assert_eq!(response.status(), 200);
    let mut body = response.into_body();

    cluster.admin_send("POST", WIDGETS, widget("a")).await;
    let remove_finalizers = json!({"metadata": {"finalizers": null}});
    cluster.admin_send("DELETE", &format!("{WIDGETS}/a"), Value::Null).await;
    cluster.admin_send("DELETE", &format!("{DEFINITIONS}/widgets.example.com"), Value::Null).await;
    cluster.admin_send("PATCH", &format!("{DEFINITIONS}/widgets.example.com"), remove_finalizers).await;

    let mut received = Vec::new();
    while let Some(frame) = body.frame().await {
        if let Ok(data) = frame.unwrap().into_data() {
            received.extend_from_slice(&data);
        }
    }

    let events: Vec<Value> = String::from_utf8(received)
        .unwrap()
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect();
    let kinds: Vec<&str> = events.iter().filter_map(|event| event["type"].as_str()).collect();
    assert_eq!(kinds, ["ADDED", "DELETED"]);
    assert_eq!(events[0]["object"]["apiVersion"], "example.com/v1");
}
