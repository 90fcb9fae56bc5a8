//! Checks that invalid requests get the same `Status` code, reason and message as in upstream.

use crate::support::cluster;
use serde_json::json;

const JSON: &str = "application/json";
const PODS: &str = "/api/v1/namespaces/default/pods";
const CONFIGMAPS: &str = "/api/v1/namespaces/default/configmaps";

#[tokio::test]
async fn invalid_requests_return_the_expected_status() {
    let cluster = cluster().await;
    cluster.create(CONFIGMAPS, json!({"metadata": {"name": "here"}, "data": {"a": "1"}})).await;
    let stale = json!({"metadata": {"name": "here", "resourceVersion": "1"}, "data": {"a": "2"}}).to_string();
    let big = format!(
        "{{\"metadata\":{{\"name\":\"big\"}},\"data\":{{\"x\":\"{}\"}}}}",
        "x".repeat(3 * 1024 * 1024)
    );

    // method, path, content type, accept, body, code, reason, part of the message
    let rows = [
        (
            "POST",
            CONFIGMAPS,
            JSON,
            "",
            "{\"metadata\":",
            400,
            "BadRequest",
            "the object provided is unrecognized (must be of type ConfigMap): couldn't get version/kind; json parse error",
        ),
        ("POST", CONFIGMAPS, JSON, "", "", 400, "BadRequest", "(<empty>)"),
        ("POST", CONFIGMAPS, JSON, "", "[]", 400, "BadRequest", "must be of type ConfigMap"),
        ("POST", CONFIGMAPS, JSON, "", big.as_str(), 413, "RequestEntityTooLarge", "limit is 3145728"),
        (
            "POST",
            CONFIGMAPS,
            "text/plain",
            "",
            "x",
            415,
            "UnsupportedMediaType",
            "the body of the request was in an unknown format - accepted media types include: application/json",
        ),
        (
            "POST",
            CONFIGMAPS,
            JSON,
            "",
            "{\"kind\":\"Pod\",\"apiVersion\":\"v1\"}",
            400,
            "BadRequest",
            "Pod in version \"v1\" cannot be handled as a ConfigMap",
        ),
        (
            "POST",
            CONFIGMAPS,
            JSON,
            "",
            "{\"kind\":\"ConfigMap\",\"apiVersion\":\"apps/v1\"}",
            400,
            "BadRequest",
            "no kind \"ConfigMap\" is registered for version \"apps/v1\" in scheme",
        ),
        (
            "POST",
            CONFIGMAPS,
            JSON,
            "",
            "{\"metadata\":{\"name\":\"here\"}}",
            409,
            "AlreadyExists",
            "configmaps \"here\" already exists",
        ),
        (
            "POST",
            CONFIGMAPS,
            JSON,
            "",
            "{\"metadata\":{\"name\":\"Not_OK\"}}",
            422,
            "Invalid",
            "metadata.name",
        ),
        (
            "POST",
            CONFIGMAPS,
            JSON,
            "",
            "{\"metadata\":{}}",
            422,
            "Invalid",
            "name or generateName is required",
        ),
        (
            "PUT",
            "/api/v1/namespaces/default/configmaps/here",
            JSON,
            "",
            &stale,
            409,
            "Conflict",
            "Operation cannot be fulfilled on configmaps \"here\": the object has been modified",
        ),
        (
            "PUT",
            "/api/v1/namespaces/default/configmaps/other",
            JSON,
            "",
            "{\"metadata\":{\"name\":\"here\"}}",
            400,
            "BadRequest",
            "does not match",
        ),
        (
            "PATCH",
            "/api/v1/namespaces/default/configmaps/here",
            JSON,
            "",
            "{}",
            415,
            "UnsupportedMediaType",
            "415: Unsupported Media Type",
        ),
        (
            "GET",
            "/api/v1/namespaces/default/widgets",
            "",
            "",
            "",
            404,
            "NotFound",
            "the server could not find the requested resource",
        ),
        (
            "GET",
            "/api/v1/namespaces/default/configmaps/gone",
            "",
            "",
            "",
            404,
            "NotFound",
            "configmaps \"gone\" not found",
        ),
        (
            "POST",
            "/api/v1/pods",
            JSON,
            "",
            "{}",
            405,
            "MethodNotAllowed",
            "the server does not allow this method on the requested resource",
        ),
        (
            "POST",
            "/api/v1/watch/namespaces/default/configmaps",
            JSON,
            "",
            "{}",
            405,
            "MethodNotAllowed",
            "the server does not allow this method on the requested resource",
        ),
        (
            "GET",
            PODS,
            "",
            "text/html",
            "",
            406,
            "NotAcceptable",
            "406: Not Acceptable\n\nAvailable representations: application/json, application/yaml, application/vnd.kubernetes.protobuf, application/json;stream=watch",
        ),
        (
            "GET",
            "/api/v1/namespaces/default/pods?labelSelector=a%3D%3D%3D",
            "",
            "",
            "",
            400,
            "BadRequest",
            "",
        ),
        ("GET", "/api/v1/namespaces/default/pods?limit=x", "", "", "", 400, "BadRequest", "invalid syntax"),
        ("GET", "/api/v1/pods?limit=", "", "", "", 400, "BadRequest", "parsing \"\": invalid syntax"),
        (
            "GET",
            "/api/v1/pods?limit=99999999999999999999",
            "",
            "",
            "",
            400,
            "BadRequest",
            "value out of range",
        ),
        ("GET", "/api/v1/pods?timeoutSeconds=x", "", "", "", 400, "BadRequest", "invalid syntax"),
        (
            "GET",
            "/api/v1/pods?timeout=5",
            "",
            "",
            "",
            400,
            "BadRequest",
            "invalid timeout specified in the request URL - time: missing unit in duration \"5\"",
        ),
        (
            "GET",
            PODS,
            "",
            "application/json;as=PartialObjectMetadata;v=v1;g=meta.k8s.io",
            "",
            406,
            "NotAcceptable",
            "you requested PartialObjectMetadata, but the requested object is a list (*core.PodList)",
        ),
        (
            "GET",
            "/api/v1/pods?includeObject=Nope",
            "",
            "application/json;as=Table;v=v1;g=meta.k8s.io",
            "",
            400,
            "BadRequest",
            "includeObject: Invalid value: \"Nope\": must be 'Metadata', 'Object', 'None', or empty",
        ),
        (
            "GET",
            "/api/v1/namespaces/default/configmaps/%2e%2e",
            "",
            "",
            "",
            400,
            "BadRequest",
            "Name parameter invalid: \"..\": may not be '..'",
        ),
        (
            "GET",
            "/api/v1/namespaces/default/configmaps/a%2Fb",
            "",
            "",
            "",
            404,
            "NotFound",
            "requested resource",
        ),
        (
            "DELETE",
            "/api/v1/namespaces/default/configmaps/here?dryRun=Some",
            "",
            "",
            "",
            422,
            "Invalid",
            "dryRun: Unsupported value: [\"Some\"]: supported values: \"All\"",
        ),
        (
            "DELETE",
            "/api/v1/namespaces/default/configmaps/here?propagationPolicy=",
            "",
            "",
            "",
            422,
            "Invalid",
            "propagationPolicy: Unsupported value: \"\": supported values: \"Foreground\", \"Background\", \"Orphan\", \"nil\"",
        ),
        (
            "GET",
            "/api/v1/namespaces/default/pods?fieldSelector=spec.color%3Dred",
            "",
            "",
            "",
            400,
            "BadRequest",
            "field label not supported: spec.color",
        ),
    ];
    let admin = cluster.admin();
    for (method, path, content_type, accept, body, code, reason, message) in rows {
        let mut headers = Vec::new();
        if !content_type.is_empty() {
            headers.push(("content-type", content_type));
        }
        if !accept.is_empty() {
            headers.push(("accept", accept));
        }
        let response = cluster.send(Some(&admin), method, path, &headers, body.to_owned()).await;
        let context = format!("{method} {path} {}: {}", &body[..body.len().min(60)], response.text());
        let status = response.json();
        assert_eq!(response.code, code, "{context}");
        assert_eq!(status["kind"], "Status", "{context}");
        assert_eq!(status["status"], "Failure", "{context}");
        assert_eq!(status["code"], code, "{context}");
        assert_eq!(status["reason"], reason, "{context}");
        assert!(status["message"].as_str().unwrap().contains(message), "{context}");
        assert!(!response.header("audit-id").is_empty(), "{context}");
    }
}

/// Compares errors with responses recorded from an upstream API server. In `recorded/refusals.txt`, cases are
/// separated by blank lines. Each has the request line, the headers, the body (prefixed with `|`) and the
/// response (prefixed with `=`).
#[tokio::test]
async fn errors_match_recorded_upstream_responses() {
    let cluster = cluster().await;
    let admin = cluster.admin();
    for (path, name) in [("namespaces", "recorded"), ("namespaces/recorded/configmaps", "here")] {
        let body = json!({"metadata": {"name": name}});
        assert_eq!(cluster.admin_send("POST", &format!("/api/v1/{path}"), body).await.code, 201);
    }

    let mut differences = String::new();
    for row in
        include_str!("recorded/refusals.txt").trim_end().split("\n\n").filter(|row| !row.starts_with('#'))
    {
        let (request, expected) = row.trim_end().split_once("\n= ").expect("a request and its response");
        let mut lines = request.lines();
        let (method, path) = lines.next().and_then(|line| line.split_once(' ')).expect("a request");
        let (body, headers): (Vec<&str>, Vec<&str>) = lines.partition(|line| line.starts_with('|'));
        let mut headers: Vec<(&str, &str)> =
            headers.iter().filter_map(|line| line.split_once(": ")).collect();
        if !body.is_empty() && headers.iter().all(|(name, _)| *name != "content-type") {
            headers.push(("content-type", JSON));
        }
        let body: Vec<&str> = body.iter().map(|line| line.strip_prefix("| ").unwrap_or_default()).collect();

        let response = cluster.send(Some(&admin), method, path, &headers, body.join("\n")).await;
        let status = response.json();
        let message = status["message"].as_str().unwrap_or_default().replace('\n', "\\n");
        let reason = status["reason"].as_str().unwrap_or("-");
        let actual = format!("{} {reason}: {}", response.code, message.trim_end());

        if actual != expected {
            differences += &format!("{request}\n- {expected}\n+ {actual}\n\n");
        }
    }

    assert!(differences.is_empty(), "- upstream, + ours\n{differences}");
}

#[tokio::test]
async fn non_resource_paths_respond_in_plain_text() {
    let cluster = cluster().await;
    let admin = cluster.admin();
    let not_found = "404 page not found\n";
    for (method, path, code, expected) in [
        ("GET", "/nowhere", 404, not_found),
        ("GET", "/apis/unknown.example.com", 404, not_found),
        ("GET", "/apis/unknown.example.com/v1/widgets", 404, not_found),
        ("GET", "//api/v1", 404, not_found),
        ("GET", "/healthz/", 404, not_found),
        ("GET", "/readyz/nope", 404, not_found),
        ("GET", "/openid", 404, not_found),
        ("GET", "/api/v1/nodes/%zz", 400, "400 Bad Request"),
        ("POST", "/healthz", 200, "ok"),
        ("GET", "/livez/ping?verbose", 200, "ok"),
        ("HEAD", "/healthz", 200, ""),
        ("HEAD", "/version", 405, ""),
        ("HEAD", "/api/v1/nodes/x", 405, ""),
    ] {
        let response = cluster.send(Some(&admin), method, path, &[], "").await;
        assert_eq!((response.code, response.text().as_str()), (code, expected), "{method} {path}");
        if method != "HEAD" {
            assert_eq!(response.header("content-type"), "text/plain; charset=utf-8", "{method} {path}");
        }
    }
}

#[tokio::test]
async fn unauthorized_and_foreign_credentials_are_rejected() {
    let blue = cluster().await;
    let red = cluster().await;
    let user = blue.pki.issue_client("jane", &["developers"], std::time::Duration::from_secs(3600)).unwrap();
    let list = |headers: Vec<(&'static str, String)>, identity: Option<base_net::pki::CertificateAndKey>| {
        let blue = &blue;
        async move {
            let headers: Vec<(&str, &str)> =
                headers.iter().map(|(name, value)| (*name, value.as_str())).collect();
            let response = blue.send(identity.as_ref(), "GET", PODS, &headers, "").await;
            (response.code, response.json()["message"].as_str().unwrap_or_default().to_owned())
        }
    };
    // A token issued by the red cluster, which is valid only there.
    let token = red
        .admin_send(
            "POST",
            "/api/v1/namespaces/kube-system/serviceaccounts",
            json!({"metadata": {"name": "sa"}}),
        )
        .await;
    assert_eq!(token.code, 201, "{}", token.text());
    let issued = red
        .admin_send("POST", "/api/v1/namespaces/kube-system/serviceaccounts/sa/token", json!({"spec": {}}))
        .await;
    assert_eq!(issued.code, 201, "{}", issued.text());
    let foreign = format!("Bearer {}", issued.json()["status"]["token"].as_str().unwrap());

    assert_eq!(
        list(vec![], None).await,
        (403, "pods is forbidden: User \"system:anonymous\" cannot list resource \"pods\" in API group \"\" in the namespace \"default\"".to_owned())
    );
    assert_eq!(
        list(vec![], Some(user)).await,
        (403, "pods is forbidden: User \"jane\" cannot list resource \"pods\" in API group \"\" in the namespace \"default\"".to_owned())
    );
    assert_eq!(
        list(vec![("authorization", "Bearer rubbish".to_owned())], None).await,
        (401, "Unauthorized".to_owned())
    );
    assert_eq!(list(vec![("authorization", foreign.clone())], None).await, (401, "Unauthorized".to_owned()));
    let red_response = red.send(None, "GET", PODS, &[("authorization", &foreign)], "").await;
    assert!(
        red_response.json()["message"].as_str().unwrap().contains("system:serviceaccount:kube-system:sa"),
        "{}",
        red_response.text()
    );

    // A certificate from another cluster's CA identifies no user, but a valid token is still accepted.
    assert_eq!(blue.send(Some(&red.admin()), "GET", "/version", &[], "").await.code, 401);
    let with_token = red.send(Some(&blue.admin()), "GET", PODS, &[("authorization", &foreign)], "").await;
    assert_eq!(with_token.text(), red_response.text());
}

#[tokio::test]
async fn errors_do_not_repeat_long_urls() {
    let cluster = crate::support::cluster().await;
    let without_roles =
        cluster.pki.issue_client("no-roles", &[], std::time::Duration::from_secs(3600)).unwrap();
    let long = "x".repeat(8000);
    for (path, code) in [
        (format!("/{long}"), 403),
        (format!("/api/v1/namespaces/default/pods/{long}"), 403),
        (format!("/api/v1/pods?fieldSelector=metadata.name%3D{long}"), 403),
        (format!("/{long}/{long}"), 414),
    ] {
        let response = cluster.send(Some(&without_roles), "GET", &path, &[], "").await;
        assert_eq!(response.code, code, "{}", &path[..40]);
        assert!(response.body.len() < 2048, "{}", &path[..40]);
    }
}

#[tokio::test]
async fn field_validation_covers_the_members_of_a_json_patch() {
    const PATCH: &str =
        r#"[{"op": "add", "path": "/metadata/labels/a", "value": "1", "value": "2", "to": "x"}]"#;
    let cluster = cluster().await;
    let patch = async |validation: &str| {
        let path = format!("/api/v1/namespaces/default?fieldValidation={validation}");
        let headers = [("content-type", "application/json-patch+json")];
        cluster.send(Some(&cluster.admin()), "PATCH", &path, &headers, PATCH).await
    };

    for (validation, code, warnings) in [("Ignore", 200, 0), ("Warn", 200, 2), ("Strict", 422, 0)] {
        let response = patch(validation).await;
        assert_eq!((response.code, response.headers.get_all("warning").iter().count()), (code, warnings));
    }

    let expected = r#"json patch unknown field "[0].to", json patch duplicate field "[0].value""#;
    let status = patch("Strict").await.json();
    assert!(status["message"].as_str().unwrap().ends_with(expected), "{status}");
}

#[tokio::test]
async fn deprecated_options_have_upstreams_effect() {
    let cluster = cluster().await;
    let account = json!({"metadata": {"name": "default"}});
    cluster.admin_send("POST", "/api/v1/namespaces/default/serviceaccounts", account).await;
    let spec = json!({"containers": [{"name": "c", "image": "web"}]});
    let pod = json!({"metadata": {"name": "a", "finalizers": ["example.com/hold"]}, "spec": spec});
    cluster.admin_send("POST", PODS, pod).await;

    let eviction = json!({"metadata": {"name": "a"}, "deleteOptions": {"orphanDependents": true}});
    cluster.admin_send("POST", &format!("{PODS}/a/eviction"), eviction).await;
    let evicted = cluster.admin_send("GET", &format!("{PODS}/a"), json!(null)).await.json();
    assert_eq!(evicted["metadata"]["finalizers"], json!(["example.com/hold", "orphan"]));

    for (method, path, body, expected) in [
        ("GET", "a?export=true", json!(null), 400),
        ("GET", "a/status?export=", json!(null), 400),
        ("GET", "a?export=false", json!(null), 200),
        ("DELETE", "a?propagationPolicy=Background", json!(null), 200),
        ("DELETE", "a?orphanDependents=false", json!(null), 202),
        ("DELETE", "a", json!({"orphanDependents": false}), 202),
    ] {
        let response = cluster.admin_send(method, &format!("{PODS}/{path}"), body).await;
        assert_eq!(response.code, expected, "{method} {path}");
    }
}
