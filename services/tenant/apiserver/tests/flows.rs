//! Tests common client workflows over HTTP: writes, reads in every format, watches and discovery.

use crate::support::{TestCluster, cluster};
use base_poll::Wait;
use http_body_util::BodyExt;
use serde_json::{Value, json};

const CONFIGMAPS: &str = "/api/v1/namespaces/default/configmaps";
const TABLE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io,application/json";

#[tokio::test]
async fn object_life_cycle_in_every_format() {
    let cluster = cluster().await;
    let object_path = &format!("{CONFIGMAPS}/one");
    let created = cluster
        .admin_send(
            "POST",
            CONFIGMAPS,
            json!({"metadata": {"name": "one", "labels": {"app": "x"}}, "data": {"k": "v"}}),
        )
        .await;
    assert_eq!(created.code, 201, "{}", created.text());
    let object = created.json();
    assert_eq!(object["kind"], "ConfigMap");
    assert_eq!(object["metadata"]["namespace"], "default");
    assert!(!object["metadata"]["uid"].as_str().unwrap().is_empty());

    let admin = cluster.admin();
    // path, accept, part of the content type, JSON pointer into the response, expected value
    for (path, accept, content_type, pointer, expected) in [
        (object_path.as_str(), "application/json", "application/json", "/data/k", json!("v")),
        (object_path, "*/*", "application/json", "/apiVersion", json!("v1")),
        (object_path, TABLE, "application/json", "/kind", json!("Table")),
        (object_path, TABLE, "application/json", "/rows/0/cells/0", json!("one")),
        (object_path, TABLE, "application/json", "/rows/0/object/kind", json!("PartialObjectMetadata")),
        (
            object_path,
            "application/json;as=PartialObjectMetadata;v=v1;g=meta.k8s.io",
            "application/json",
            "/metadata/name",
            json!("one"),
        ),
        (
            object_path,
            "application/json;as=PartialObjectMetadata;v=v1;g=meta.k8s.io",
            "application/json",
            "/data",
            Value::Null,
        ),
        (CONFIGMAPS, "application/json", "application/json", "/kind", json!("ConfigMapList")),
        (CONFIGMAPS, "application/json", "application/json", "/items/0/kind", Value::Null),
        (
            CONFIGMAPS,
            "application/json;as=PartialObjectMetadataList;v=v1;g=meta.k8s.io",
            "application/json",
            "/kind",
            json!("PartialObjectMetadataList"),
        ),
        (
            &format!("{CONFIGMAPS}?labelSelector=app%3Dx"),
            TABLE,
            "application/json",
            "/columnDefinitions/0/name",
            json!("Name"),
        ),
        (&format!("{CONFIGMAPS}?labelSelector=app%3Dy"), "", "application/json", "/items", json!([])),
    ] {
        let headers: Vec<(&str, &str)> = if accept.is_empty() { vec![] } else { vec![("accept", accept)] };
        let response = cluster.send(Some(&admin), "GET", path, &headers, "").await;
        assert_eq!(response.code, 200, "{path} {accept}: {}", response.text());
        assert!(response.header("content-type").contains(content_type), "{path} {accept}");
        let actual = response.json().pointer(pointer).cloned().unwrap_or_default();
        assert_eq!(actual, expected, "{path} {accept} {pointer}: {}", response.text());
    }
    let yaml = cluster.send(Some(&admin), "GET", object_path, &[("accept", "application/yaml")], "").await;
    assert!(yaml.text().contains("kind: ConfigMap"), "{}", yaml.text());

    let patched = cluster.admin_send("PATCH", object_path, json!({"data": {"k": null, "l": "w"}})).await;
    assert_eq!((patched.code, &patched.json()["data"]), (200, &json!({"l": "w"})), "{}", patched.text());
    let replaced = cluster
        .admin_send("PUT", object_path, json!({"metadata": {"name": "one"}, "data": {"m": "x"}}))
        .await;
    assert_eq!(replaced.code, 200, "{}", replaced.text());
    let deleted = cluster.admin_send("DELETE", object_path, Value::Null).await;
    assert_eq!((deleted.code, &deleted.json()["status"]), (200, &json!("Success")), "{}", deleted.text());
    assert_eq!(cluster.admin_send("GET", object_path, Value::Null).await.code, 404);
}

#[tokio::test]
async fn watch_delivers_all_events_and_times_out() {
    let cluster = cluster().await;
    let list = cluster.admin_send("GET", CONFIGMAPS, Value::Null).await.json();
    let revision = list["metadata"]["resourceVersion"].as_str().unwrap().to_owned();
    for (method, path, body) in [
        ("POST", CONFIGMAPS.to_owned(), json!({"metadata": {"name": "a"}})),
        ("PATCH", format!("{CONFIGMAPS}/a"), json!({"data": {"k": "v"}})),
        ("DELETE", format!("{CONFIGMAPS}/a"), Value::Null),
    ] {
        let response = cluster.admin_send(method, &path, body).await;
        assert!(response.code < 300, "{}", response.text());
    }
    let events = collect_watch_events(
        &cluster,
        &format!("{CONFIGMAPS}?watch=1&resourceVersion={revision}&timeoutSeconds=1&allowWatchBookmarks=true"),
    )
    .await;
    let actual: Vec<String> = events
        .iter()
        .map(|event| format!("{} {}", event["type"].as_str().unwrap(), event["object"]["metadata"]["name"]))
        .collect();
    assert_eq!(actual, ["ADDED \"a\"", "MODIFIED \"a\"", "DELETED \"a\"", "BOOKMARK null"]);
    let revisions: Vec<u64> = events
        .iter()
        .map(|event| event["object"]["metadata"]["resourceVersion"].as_str().unwrap().parse().unwrap())
        .collect();
    assert!(revisions.is_sorted(), "{revisions:?}");

    // Initial events are followed by a bookmark that marks their end.
    cluster.admin_send("POST", CONFIGMAPS, json!({"metadata": {"name": "b"}})).await;
    let events = collect_watch_events(&cluster, &format!("{CONFIGMAPS}?watch=1&sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=true&timeoutSeconds=1")).await;
    assert_eq!(events[0]["type"], "ADDED");
    let end = events.iter().find(|event| event["type"] == "BOOKMARK").unwrap();
    assert_eq!(end["object"]["metadata"]["annotations"]["k8s.io/initial-events-end"], "true");
}

#[tokio::test]
async fn table_watch_marks_the_end_of_initial_events_in_a_row() {
    let cluster = cluster().await;
    let path = format!(
        "{CONFIGMAPS}?watch=1&sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=true&timeoutSeconds=1&labelSelector=none"
    );
    let response =
        cluster.send_streaming(Some(&cluster.admin()), "GET", &path, &[("accept", TABLE)], "").await;
    let body = response.into_body().collect().await.unwrap().to_bytes();
    let end: Value = serde_json::from_slice(body.split(|byte| *byte == b'\n').next().unwrap()).unwrap();
    for (pointer, expected) in [
        ("/type", Some(json!("BOOKMARK"))),
        ("/object/metadata/annotations", None),
        ("/object/columnDefinitions/0/name", Some(json!("Name"))),
        ("/object/rows/0/cells/0", Some(json!(""))),
        ("/object/rows/0/object/metadata/annotations", Some(json!({"k8s.io/initial-events-end": "true"}))),
        ("/object/rows/1", None),
    ] {
        assert_eq!(end.pointer(pointer), expected.as_ref(), "{pointer}");
    }
}

/// A client retries after this error. It would mistake a response without events for an empty collection.
#[tokio::test]
async fn future_revision_is_reported_as_a_watch_error_event() {
    let cluster = cluster().await;
    let path = "/api/v1/configmaps?watch=1&sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=true&resourceVersion=99999999&timeoutSeconds=9";
    let events = collect_watch_events(&cluster, path).await;
    let [event] = &events[..] else { panic!("{events:?}") };
    assert_eq!(event["type"], "ERROR");
    for (pointer, expected) in [
        ("/object/code", json!(504)),
        ("/object/reason", json!("Timeout")),
        ("/object/details/retryAfterSeconds", json!(1)),
        ("/object/details/causes/0/reason", json!("ResourceVersionTooLarge")),
    ] {
        assert_eq!(event.pointer(pointer), Some(&expected), "{pointer}");
    }
}

#[tokio::test]
async fn duplicate_owner_references_are_removed_with_a_warning() {
    let cluster = cluster().await;
    let owner = |name: &str, uid: &str| json!({"apiVersion": "v1", "kind": "A", "name": name, "uid": uid});
    let b = owner("b", "1");
    let c = owner("c", "1");
    let other = owner("c", "2");
    let with_owners = |owners: &[&Value]| json!({"metadata": {"name": "a", "ownerReferences": owners}});
    let object_path = format!("{CONFIGMAPS}/a");
    let add_duplicate = json!([{"op": "add", "path": "/metadata/ownerReferences/-", "value": b}]);
    let sent = " contains duplicate entries; API server dedups";
    let patched = " contains duplicate entries after mutating admission happens; API server dedups";

    for (method, path, content_type, body, owners, expected_warning) in [
        (
            "POST",
            CONFIGMAPS,
            "application/json",
            with_owners(&[&b, &b, &c, &other, &other]),
            3,
            Some((sent, "1, 2")),
        ),
        ("PUT", &object_path, "application/json", with_owners(&[&b, &b]), 1, Some((sent, "1"))),
        ("PATCH", &object_path, "application/json-patch+json", add_duplicate, 1, Some((patched, "1"))),
        (
            "PATCH",
            &object_path,
            "application/merge-patch+json",
            with_owners(&[&b, &b]),
            1,
            Some((patched, "1")),
        ),
        ("PUT", &object_path, "application/json", with_owners(&[&b, &c]), 2, None),
    ] {
        let headers = [("content-type", content_type)];
        let response = cluster.send(Some(&cluster.admin()), method, path, &headers, body.to_string()).await;
        assert_eq!(
            response.json()["metadata"]["ownerReferences"].as_array().map(Vec::len),
            Some(owners),
            "{body}"
        );

        let warning = response.header("warning");
        match expected_warning {
            None => assert_eq!(warning, "", "{body}"),
            Some((phrase, uids)) => {
                assert!(
                    warning.contains(phrase) && warning.ends_with(&format!("observed: {uids}\"")),
                    "{warning}"
                );
            }
        }
    }
}

async fn collect_watch_events(cluster: &TestCluster, path: &str) -> Vec<Value> {
    let response = cluster.send_streaming(Some(&cluster.admin()), "GET", path, &[], "").await;
    assert_eq!(response.status(), 200);
    let body = response.into_body().collect().await.unwrap().to_bytes();
    body.split(|byte| *byte == b'\n')
        .filter(|line| !line.is_empty())
        .map(|line| serde_json::from_slice(line).unwrap())
        .collect()
}

#[tokio::test]
async fn non_resource_paths_are_served() {
    let cluster = cluster().await;
    let aggregated = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";
    let admin = cluster.admin();

    for (path, accept, expected) in [
        ("/version", "", "v1.36.0"),
        ("/readyz", "", "ok"),
        ("/readyz?verbose", "", "[+]etcd ok\n"),
        ("/readyz?verbose&exclude=etcd", "", "[+]etcd excluded: ok\n"),
        ("/livez/ping", "", "ok"),
        ("/healthz", "", "ok"),
        ("/metrics", "", "apiserver_current_inflight_requests"),
        ("/api", "", "\"versions\":[\"v1\"]"),
        ("/apis", "", "\"name\":\"apps\""),
        ("/apis/apps/v1", "", "\"deployments\""),
        ("/api/v1", "", "\"shortNames\":[\"po\"]"),
        ("/apis", aggregated, "APIGroupDiscoveryList"),
        ("/.well-known/openid-configuration", "", "jwks_uri"),
        ("/openid/v1/jwks", "", "\"keys\""),
        ("/statusz", "", "Emulation version: 1.36"),
        ("/flagz", "application/json;g=config.k8s.io;v=v1beta1;as=Flagz", "\"profiling\":\"false\""),
        ("/", "", "/readyz/etcd"),
    ] {
        let headers: Vec<(&str, &str)> = if accept.is_empty() { vec![] } else { vec![("accept", accept)] };
        let response = cluster.send(Some(&admin), "GET", path, &headers, "").await;
        assert_eq!(response.code, 200, "{path}");
        assert!(response.text().contains(expected), "{path}: {}", response.text());

        let etag = response.header("etag").to_owned();
        if !etag.is_empty() {
            let mut headers = headers;
            headers.push(("if-none-match", &etag));
            assert_eq!(cluster.send(Some(&admin), "GET", path, &headers, "").await.code, 304, "{path}");
        }
    }

    // Anonymous users may read only health and version.
    for (path, code) in
        [("/readyz", 200), ("/version", 200), ("/metrics", 403), ("/flagz", 403), ("/api", 403)]
    {
        assert_eq!(cluster.send(None, "GET", path, &[], "").await.code, code, "{path}");
    }
}

#[tokio::test]
async fn flow_schemas_classify_requests_and_defaults_are_restored() {
    let cluster = cluster().await;
    let group = "/apis/flowcontrol.apiserver.k8s.io/v1";
    let schemas = format!("{group}/flowschemas");
    let levels = format!("{group}/prioritylevelconfigurations");
    let make = async |path: &str, object: Value| {
        let created = cluster.admin_send("POST", path, object).await;
        assert_eq!(created.code, 201, "{}", created.text());
        created.json()["metadata"]["uid"].as_str().unwrap().to_owned()
    };
    let level = json!({"metadata": {"name": "slow"}, "spec": {"type": "Limited", "limited":
        {"nominalConcurrencyShares": 1, "limitResponse": {"type": "Reject"}}}});
    let schema = json!({"metadata": {"name": "jane"}, "spec": {"matchingPrecedence": 50,
        "priorityLevelConfiguration": {"name": "slow"}, "rules": [{
            "subjects": [{"kind": "User", "user": {"name": "jane"}}],
            "nonResourceRules": [{"verbs": ["get"], "nonResourceURLs": ["/version"]}]}]}});
    let uids = [make(&schemas, schema).await, make(&levels, level).await];
    let jane = cluster.pki.issue_client("jane", &[], std::time::Duration::from_secs(3600)).unwrap();
    let classes = async |path: &str| {
        let response = cluster.send(Some(&jane), "GET", path, &[], "").await;
        ["flowschema", "prioritylevel"]
            .map(|kind| response.header(&format!("x-kubernetes-pf-{kind}-uid")).to_owned())
    };
    assert_eq!(classes("/version").await, uids);
    let others = classes("/api").await;
    assert!(others.iter().all(|uid| uid.len() == 36 && !uids.contains(uid)), "{others:?}");

    // A deleted default is recreated, and each schema's status reports whether its priority level exists.
    let deleted = cluster.admin_send("DELETE", &format!("{schemas}/probes"), Value::Null).await;
    assert_eq!(deleted.code, 200, "{}", deleted.text());
    let wait = Wait::up_to(std::time::Duration::from_secs(10)).every_ms(50);
    for (path, expected) in [("jane", "\"status\":\"False\""), ("probes", "\"matchingPrecedence\":2")] {
        let read =
            async || Ok(cluster.admin_send("GET", &format!("{schemas}/{path}"), Value::Null).await.text());
        wait.until(path, read, |body| body.contains(expected)).await.unwrap();
    }
}

#[tokio::test]
async fn reviews_are_evaluated_and_not_stored() {
    let cluster = cluster().await;
    cluster
        .create("/api/v1/namespaces/default/serviceaccounts", json!({"metadata": {"name": "robot"}}))
        .await;

    let elsewhere = json!({"metadata": {"namespace": "other"}, "spec": {}});
    let refused =
        cluster.admin_send("POST", "/api/v1/namespaces/default/serviceaccounts/robot/token", elsewhere).await;
    assert_eq!(refused.code, 400, "{}", refused.text());

    let request = json!({"spec": {"expirationSeconds": 600}});
    let issued = cluster.create("/api/v1/namespaces/default/serviceaccounts/robot/token", request).await;
    let token = issued["status"]["token"].as_str().unwrap().to_owned();

    for (path, body, pointer, expected) in [
        (
            "/apis/authentication.k8s.io/v1/tokenreviews",
            json!({"spec": {"token": token}}),
            "/status/user/username",
            json!("system:serviceaccount:default:robot"),
        ),
        (
            "/apis/authentication.k8s.io/v1/selfsubjectreviews",
            json!({}),
            "/status/userInfo/username",
            json!("admin"),
        ),
        (
            "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews",
            json!({"spec": {"resourceAttributes": {"verb": "get", "resource": "pods"}}}),
            "/status/allowed",
            json!(true),
        ),
        (
            "/apis/authorization.k8s.io/v1/subjectaccessreviews",
            json!({"spec": {"user": "jane", "resourceAttributes": {"verb": "get", "resource": "pods"}}}),
            "/status/allowed",
            json!(false),
        ),
    ] {
        let response = cluster.admin_send("POST", path, body).await;
        assert_eq!(response.code, 201, "{path}: {}", response.text());
        assert_eq!(response.json().pointer(pointer), Some(&expected), "{path}: {}", response.text());
    }

    let bearer = format!("Bearer {token}");
    let me = cluster
        .send(
            None,
            "POST",
            "/apis/authentication.k8s.io/v1/selfsubjectreviews",
            &[("authorization", &bearer), ("content-type", "application/json")],
            "{}",
        )
        .await;
    assert_eq!(
        me.json()["status"]["userInfo"]["username"],
        "system:serviceaccount:default:robot",
        "{}",
        me.text()
    );

    let table = cluster
        .send(
            Some(&cluster.admin()),
            "POST",
            "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews",
            &[
                ("accept", "application/json;as=Table;v=v1;g=meta.k8s.io"),
                ("content-type", "application/json"),
            ],
            "{}",
        )
        .await;
    assert_eq!(table.code, 406, "{}", table.text());
}

#[tokio::test]
async fn protobuf_requests_and_responses_work() {
    use api_machinery::Gvk;
    use api_wire::protobuf;
    const BINARY: &str = "application/vnd.kubernetes.protobuf";
    let cluster = cluster().await;
    let admin = cluster.admin();
    let gvk = Gvk::new("", "v1", "ConfigMap");
    let body = protobuf::encode(&gvk, &json!({"metadata": {"name": "binary"}, "data": {"k": "v"}})).unwrap();
    let headers =
        [("content-type", BINARY), ("accept", "application/vnd.kubernetes.protobuf,application/json")];
    let created = cluster.send(Some(&admin), "POST", CONFIGMAPS, &headers, body).await;
    assert_eq!((created.code, created.header("content-type")), (201, BINARY), "{}", created.text());
    let (kind, object) = protobuf::decode(&created.body, None).unwrap();
    assert_eq!((kind, &object["data"]["k"]), (gvk, &json!("v")));

    let list = cluster.send(Some(&admin), "GET", CONFIGMAPS, &[("accept", BINARY)], "").await;
    let (kind, list) = protobuf::decode(&list.body, None).unwrap();
    assert_eq!(&*kind.kind, "ConfigMapList");
    assert_eq!(list["items"][0]["metadata"]["name"], "binary");

    let missing =
        cluster.send(Some(&admin), "GET", &format!("{CONFIGMAPS}/gone"), &[("accept", BINARY)], "").await;
    let (kind, status) = protobuf::decode(&missing.body, None).unwrap();
    assert_eq!((&*kind.kind, &status["reason"], missing.code), ("Status", &json!("NotFound"), 404));

    let path = format!("{CONFIGMAPS}?watch=1&resourceVersion=0&timeoutSeconds=1");
    let watch = cluster
        .send(
            Some(&admin),
            "GET",
            &path,
            &[("accept", "application/vnd.kubernetes.protobuf;stream=watch")],
            "",
        )
        .await;
    assert_eq!(watch.header("content-type"), "application/vnd.kubernetes.protobuf;stream=watch");
    let length = u32::from_be_bytes(watch.body[..4].try_into().unwrap()) as usize;
    assert_eq!(watch.body.len(), 4 + length, "one frame and nothing else");

    let garbage =
        cluster.send(Some(&admin), "POST", CONFIGMAPS, &[("content-type", BINARY)], "k8s\0\x0a\x05x").await;
    assert_eq!(
        (garbage.code, garbage.json()["reason"].clone()),
        (400, json!("BadRequest")),
        "{}",
        garbage.text()
    );
}

#[tokio::test]
async fn in_process_client_is_authorized_and_fenced() {
    use api_machinery::{Document, Gvr};
    use futures::StreamExt;
    use tenant_client::{CreateOptions, ListOptions, UserInfo, WatchEvent, WatchOptions};
    let cluster = cluster().await;
    let maps = Gvr::core("configmaps");
    let document = |name: &str| Document::from_value(json!({"metadata": {"name": name}})).unwrap();
    let create_options = CreateOptions { namespace: Some("default".to_owned()), ..CreateOptions::default() };

    let stranger = cluster.plane.client(UserInfo::component("system:stranger"), None);
    let refused = stranger.create(&maps, document("a"), create_options.clone()).await.unwrap_err();
    assert_eq!(refused.code, 403, "{refused}");

    let mut admin = UserInfo::component("admin");
    admin.groups.push(UserInfo::MASTERS.to_owned());
    let client = cluster.plane.client(admin.clone(), None);
    let before = client.list(&maps, ListOptions::default()).await.unwrap().revision;
    let options = WatchOptions { after: before, ..WatchOptions::default() };
    let mut watch = client.watch(&maps, options).await.unwrap();
    let created = client.create(&maps, document("a"), create_options.clone()).await.unwrap();
    match watch.next().await {
        Some(Ok(WatchEvent::Added(observed))) => assert_eq!(observed.header.uid, created.header.uid),
        other => panic!("{other:?}"),
    }
    // A controller that outlives its leader term cannot write.
    let fenced = cluster.plane.client(admin, Some(store_mvcc::Term(999)));
    let refused = fenced.create(&maps, document("b"), create_options).await.unwrap_err();
    assert_eq!(refused.code, 409, "{refused}");
    assert_eq!(client.get(&maps, Some("default"), "b").await.unwrap_err().code, 404);
}

#[tokio::test]
async fn concurrent_watches_see_the_same_order() {
    let cluster = cluster().await;
    let list = cluster.admin_send("GET", CONFIGMAPS, Value::Null).await.json();
    let revision = list["metadata"]["resourceVersion"].as_str().unwrap().to_owned();
    let creating = async {
        let creates = (0..40).map(|index| {
            let body = json!({"metadata": {"name": format!("many-{index}")}});
            cluster.admin_send("POST", CONFIGMAPS, body)
        });
        for response in futures::future::join_all(creates).await {
            assert_eq!(response.code, 201, "{}", response.text());
        }
    };
    let path = format!("{CONFIGMAPS}?watch=1&resourceVersion={revision}&timeoutSeconds=4");
    let ((), first_events, second_events) =
        tokio::join!(creating, collect_watch_events(&cluster, &path), collect_watch_events(&cluster, &path));
    assert_eq!(first_events.len(), 40);
    assert_eq!(first_events, second_events);
}

#[tokio::test]
async fn load_is_counted_by_user_and_user_agent() {
    let cluster = cluster().await;
    let admin = cluster.admin();
    let agent = ("user-agent", "test/1");
    let list = cluster.send(Some(&admin), "GET", CONFIGMAPS, &[agent], "").await;
    cluster.send(None, "GET", CONFIGMAPS, &[agent], "").await;
    cluster.send(None, "GET", CONFIGMAPS, &[agent, ("authorization", "Bearer wrong")], "").await;
    let watch_path = format!("{CONFIGMAPS}?watch=1");
    let _watch = cluster.send_streaming(Some(&admin), "GET", &watch_path, &[], "").await;

    let (_, clients) = cluster.plane.client_load();
    let actual: Vec<_> = clients
        .iter()
        .map(|one| (one.user.as_str(), one.user_agent.as_str(), one.counts.requests, one.open_watches))
        .collect();
    let expected = [
        ("admin", "test/1", 1, 0),
        ("system:anonymous", "test/1", 1, 0),
        ("(unauthenticated)", "test/1", 1, 0),
        ("admin", "", 1, 1),
    ];
    assert_eq!(actual, expected);
    assert_eq!(clients[0].counts.response_bytes, list.body.len() as u64);

    let minutes = cluster.plane.load_by_minute();
    let requests: u32 = minutes.iter().map(|load| load.requests).sum();
    let timed: u32 = minutes.iter().flat_map(|load| load.latency_buckets).sum();
    assert_eq!((requests, timed), (4, 3), "a watch has no latency");
}
