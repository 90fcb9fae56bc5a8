//! Tests kubectl and the CLI against control planes, on a fleet without nodes.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base_poll::Wait;
use dev_testkit::{ApiClient, FleetOptions, Kubeconfig, Kubectl, TestFleet};
use serde_json::Value;

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

fn start_fleet() -> Result<TestFleet> {
    TestFleet::start(FleetOptions::default())
}

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn health_version_and_metrics_are_served() -> Result<()> {
    let fleet = start_fleet()?;
    let kubectl = fleet.kubectl();
    ensure!(kubectl.ok("get --raw /livez")? == "ok");
    ensure!(kubectl.ok("get --raw /healthz")? == "ok");
    let verbose = kubectl.ok("get --raw /readyz?verbose")?;
    ensure!(verbose.contains("[+]etcd ok") && verbose.contains("readyz check passed"), "{verbose}");
    let version: Value = serde_json::from_str(&kubectl.ok("get --raw /version")?)?;
    ensure!(version["gitVersion"].as_str().is_some_and(|v| v.starts_with("v1.36.")), "{version}");
    ensure!(kubectl.ok("get --raw /metrics")?.contains("apiserver_request_total"));
    Ok(())
}

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn kubectl_creates_reads_and_deletes_objects() -> Result<()> {
    let fleet = start_fleet()?;
    let kubectl = fleet.kubectl();
    kubectl.ok("create configmap settings --from-literal=color=blue")?;
    ensure!(kubectl.ok("get configmap settings -o jsonpath={.data.color}")? == "blue");
    let duplicate = kubectl.run("create configmap settings")?;
    ensure!(duplicate.stderr.contains("configmaps \"settings\" already exists"), "{}", duplicate.stderr);
    kubectl.ok("label configmap settings tier=front")?;
    kubectl.ok("annotate configmap settings note=hello")?;
    ensure!(kubectl.ok("get configmap -l tier=front -o name")?.trim() == "configmap/settings");
    let table = kubectl.ok("get configmap settings")?;
    ensure!(table.starts_with("NAME") && table.contains("DATA"), "{table}");
    kubectl.ok("create secret generic key --from-literal=a=b")?;
    ensure!(kubectl.ok("get secret key -o jsonpath={.data.a}")? == "Yg==");
    kubectl.ok("delete configmap/settings secret/key")?;
    let deleted = kubectl.run("get configmap settings")?;
    ensure!(deleted.stderr.contains("configmaps \"settings\" not found"), "{}", deleted.stderr);
    Ok(())
}

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn kubectl_applies_and_patches_objects() -> Result<()> {
    let fleet = start_fleet()?;
    let kubectl = fleet.kubectl();
    let manifest = |color: &str| {
        format!(
            "apiVersion: v1\nkind: ConfigMap\nmetadata:\n  name: applied\ndata:\n  color: {color}\n  kept: yes-it-is\n"
        )
    };
    ensure!(kubectl.ok_with(&["apply", "-f", "-"], &manifest("red"))?.contains("created"));
    ensure!(kubectl.ok_with(&["apply", "-f", "-"], &manifest("red"))?.contains("unchanged"));
    let diff = kubectl.run_with(&["diff", "-f", "-"], &manifest("green"))?;
    ensure!(diff.stdout.contains("-  color: red") && diff.stdout.contains("+  color: green"), "{diff:?}");
    ensure!(kubectl.ok_with(&["apply", "-f", "-"], &manifest("green"))?.contains("configured"));

    for (kind, patch, expected) in [
        ("merge", r#"{"data":{"color":"one"}}"#, "one"),
        ("json", r#"[{"op":"replace","path":"/data/color","value":"two"}]"#, "two"),
        ("strategic", r#"{"data":{"color":"three"}}"#, "three"),
    ] {
        kubectl.ok_with(&["patch", "configmap", "applied", "--type", kind, "-p", patch], "")?;
        let actual = kubectl.ok("get configmap applied -o jsonpath={.data.color}")?;
        ensure!(actual == expected, "{kind}: {actual}");
    }
    ensure!(kubectl.ok("get configmap applied -o jsonpath={.data.kept}")? == "yes-it-is");

    let unknown = "apiVersion: v1\nkind: ConfigMap\nmetadata:\n  name: applied\nspecc: {}\n";
    let refused = kubectl.run_with(&["apply", "-f", "-"], unknown)?;
    ensure!(refused.stderr.contains("unknown field \"specc\""), "{}", refused.stderr);
    kubectl.ok("delete configmap applied")?;
    Ok(())
}

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn kubectl_lists_and_explains_resources() -> Result<()> {
    let fleet = start_fleet()?;
    let kubectl = fleet.kubectl();
    let resources = kubectl.ok("api-resources")?;
    for expected in [
        "deployments                         deploy",
        "pods                                po",
        "leases",
        "validatingadmissionpolicies",
        "resourceclaims",
        "customresourcedefinitions           crd,crds",
    ] {
        ensure!(resources.contains(expected), "{expected:?} is missing from:\n{resources}");
    }
    let explained = kubectl.ok("explain pod.spec.containers.image")?;
    ensure!(explained.contains("FIELD: image <string>"), "{explained}");
    ensure!(explained.contains("Container image name"), "{explained}");
    ensure!(kubectl.ok("explain deployment.spec.strategy")?.contains("rollingUpdate"));
    ensure!(kubectl.ok("explain pod.spec.restartPolicy")?.contains("ENUM:"));
    Ok(())
}

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn a_namespace_is_deleted_with_its_objects() -> Result<()> {
    let fleet = start_fleet()?;
    let kubectl = fleet.kubectl();
    kubectl.ok("create namespace short-lived")?;
    kubectl.wait_for_output("-n short-lived get serviceaccount", "default", WAIT_TIMEOUT)?;
    kubectl.wait_for_output("-n short-lived get configmap", "kube-root-ca.crt", WAIT_TIMEOUT)?;
    kubectl.ok("-n short-lived create configmap inside")?;
    kubectl.ok("delete namespace short-lived --timeout=60s")?;
    ensure!(!kubectl.run("get namespace short-lived")?.success);
    Ok(())
}

/// Without a node, pods stay Pending, but all controllers above them work.
#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn controllers_manage_a_deployment() -> Result<()> {
    let fleet = start_fleet()?;
    let kubectl = fleet.kubectl();
    kubectl.ok("create deployment web --image=roadstead.local/demo:1 --replicas=3")?;
    kubectl.wait_for_output(
        "get replicaset -l app=web -o jsonpath={.items[*].status.replicas}",
        "3",
        WAIT_TIMEOUT,
    )?;
    kubectl.wait_for_output("get pods -l app=web", "Pending", WAIT_TIMEOUT)?;
    ensure!(kubectl.ok("get --raw /metrics")?.contains("workqueue_depth{name=\"deployment-controller\"}"));
    let described = kubectl.wait_for_output(
        "describe pods -l app=web --show-events",
        "FailedScheduling",
        WAIT_TIMEOUT,
    )?;
    ensure!(described.contains("no nodes available to schedule pods"), "{described}");

    kubectl.ok("scale deployment web --replicas=1")?;
    kubectl.wait_for_output("get deployment web -o jsonpath={.status.replicas}", "1", WAIT_TIMEOUT)?;
    kubectl.ok("set image deployment/web demo=roadstead.local/demo:2")?;
    kubectl.wait_for_output("rollout history deployment/web", "2", WAIT_TIMEOUT)?;
    kubectl.ok("rollout undo deployment/web")?;
    kubectl.wait_for_output(
        "get deployment web -o jsonpath={.spec.template.spec.containers[0].image}",
        "demo:1",
        WAIT_TIMEOUT,
    )?;

    kubectl.ok("expose deployment web --port=80 --target-port=8080")?;
    ensure!(kubectl.ok("get service web -o jsonpath={.spec.clusterIP}")?.starts_with("10.96."));
    kubectl.wait_for_output("get endpointslices -l kubernetes.io/service-name=web", "web-", WAIT_TIMEOUT)?;

    kubectl.ok("delete service/web deployment/web")?;
    kubectl.wait_for_output(
        "get pods -l app=web --no-headers --ignore-not-found -o name",
        "",
        WAIT_TIMEOUT,
    )?;
    let list = || kubectl.ok("get replicasets,pods -l app=web -o name");
    Wait::up_to(WAIT_TIMEOUT)
        .blocking_until("all dependents are deleted", list, |names| names.trim().is_empty())?;
    Ok(())
}

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn a_service_account_has_only_the_access_of_its_roles() -> Result<()> {
    let fleet = start_fleet()?;
    let kubectl = fleet.kubectl();
    ensure!(kubectl.ok("auth can-i delete nodes")?.trim() == "yes");
    kubectl.ok("create serviceaccount robot")?;
    let token = kubectl.ok("create token robot")?.trim().to_owned();
    // Do not use kubectl, because the kubeconfig's client certificate would take precedence over the token.
    let config = fleet.kubeconfig()?;
    let api = ApiClient::anonymous(&config)?;
    let runtime = runtime()?;
    let list = |path: &str| {
        let request = api.request(reqwest::Method::GET, path).bearer_auth(&token);
        runtime.block_on(async { Ok::<_, anyhow::Error>(request.send().await?.json::<Value>().await?) })
    };

    let denied = list("/api/v1/namespaces/default/pods")?;
    ensure!(
        denied["message"]
            == "pods is forbidden: User \"system:serviceaccount:default:robot\" cannot list resource \"pods\" in API group \"\" in the namespace \"default\"",
        "{denied}"
    );

    kubectl.ok("create role reader --verb=get,list --resource=pods")?;
    kubectl.ok("create rolebinding reads --role=reader --serviceaccount=default:robot")?;
    ensure!(list("/api/v1/namespaces/default/pods")?["kind"] == "PodList");
    ensure!(list("/api/v1/namespaces/kube-system/pods")?["code"] == 403);

    kubectl.ok("delete rolebinding/reads role/reader serviceaccount/robot")?;
    ensure!(
        list("/api/v1/namespaces/default/pods")?["code"] == 401,
        "the token must be invalid after its ServiceAccount is deleted"
    );
    Ok(())
}

/// Each row is a request, followed by the code, reason and message of the expected Status.
#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn bad_requests_get_a_status() -> Result<()> {
    let fleet = start_fleet()?;
    fleet.kubectl().wait_for_output("get configmap", "kube-root-ca.crt", WAIT_TIMEOUT)?;
    let config = fleet.kubeconfig()?;
    let api = ApiClient::new(&config)?;
    let runtime = runtime()?;

    let maps = "/api/v1/namespaces/default/configmaps";
    let json = "application/json";
    let oversized = format!(
        r#"{{"apiVersion":"v1","kind":"ConfigMap","metadata":{{"name":"big"}},"data":{{"x":"{}"}}}}"#,
        "x".repeat(4 << 20)
    );
    let rows: [(&str, &str, &str, &str, u64, &str, &str); 9] = [
        ("POST", maps, json, "{", 400, "BadRequest", ""),
        ("POST", maps, json, &oversized, 413, "RequestEntityTooLarge", ""),
        (
            "POST",
            maps,
            "text/csv",
            "a,b",
            415,
            "UnsupportedMediaType",
            "the body of the request was in an unknown format",
        ),
        (
            "GET",
            "/api/v1/namespaces/default/gadgets",
            json,
            "",
            404,
            "NotFound",
            "the server could not find the requested resource",
        ),
        (
            "GET",
            "/api/v1/namespaces/default/configmaps/none",
            json,
            "",
            404,
            "NotFound",
            "configmaps \"none\" not found",
        ),
        (
            "POST",
            maps,
            json,
            r#"{"apiVersion":"v1","kind":"Secret","metadata":{"name":"x"}}"#,
            400,
            "BadRequest",
            "",
        ),
        (
            "POST",
            maps,
            json,
            r#"{"apiVersion":"v1","kind":"ConfigMap","metadata":{"name":"No Such Name"}}"#,
            422,
            "Invalid",
            "ConfigMap \"No Such Name\" is invalid: metadata.name: Invalid value",
        ),
        (
            "PUT",
            "/api/v1/namespaces/default/configmaps/kube-root-ca.crt",
            json,
            r#"{"apiVersion":"v1","kind":"ConfigMap","metadata":{"name":"kube-root-ca.crt","resourceVersion":"1"}}"#,
            409,
            "Conflict",
            "Operation cannot be fulfilled on configmaps \"kube-root-ca.crt\": the object has been modified",
        ),
        ("DELETE", "/api/v1/nodes/none", json, "", 404, "NotFound", "nodes \"none\" not found"),
    ];

    for (method, path, content_type, body, code, reason, message) in rows {
        let label = format!("{method} {path} {:.60}", body);
        let request =
            api.request(method.parse()?, path).header("content-type", content_type).body(body.to_owned());
        let status: Value =
            runtime.block_on(async { request.send().await?.json().await }).with_context(|| label.clone())?;
        ensure!(
            status["kind"] == "Status" && status["code"] == code && status["reason"] == reason,
            "{label}: {status}"
        );
        ensure!(
            status["message"].as_str().is_some_and(|text| text.starts_with(message)),
            "{label}: {status}"
        );
    }

    let anonymous = ApiClient::anonymous(&config)?;
    let (code, status) = runtime.block_on(anonymous.call(reqwest::Method::GET, maps, None))?;
    ensure!(code == 403, "{status}");
    ensure!(status["message"].as_str().is_some_and(|text| text.contains("system:anonymous")), "{status}");
    let request = anonymous.request(reqwest::Method::GET, maps).bearer_auth("nonsense");
    let code = runtime.block_on(async { request.send().await })?.status();
    ensure!(code == 401, "{code}");
    Ok(())
}

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn the_cli_creates_lists_and_deletes_a_cluster() -> Result<()> {
    let fleet = start_fleet()?;
    let created = fleet.roadstead(&["cluster", "create", "acme", "--org", "demo"])?;
    ensure!(created.contains("acme") && created.contains("ready"), "{created}");
    let kubeconfig = fleet.roadstead(&["cluster", "kubeconfig", "acme", "--certificate"])?;
    let path = fleet.data().join("acme.kubeconfig");
    std::fs::write(&path, kubeconfig)?;
    let kubectl = Kubectl::new(&path);
    kubectl.ok("create configmap first")?;

    let listed = fleet.roadstead(&["cluster", "list"])?;
    ensure!(listed.contains("acme") && listed.contains("demo"), "{listed}");
    let json: Value = serde_json::from_str(&fleet.roadstead(&["cluster", "list", "-o", "json"])?)?;
    ensure!(json["items"].as_array().is_some_and(|items| items.len() == 2), "{json}");
    for (args, expected) in [
        (vec!["cluster", "create", "acme"], "has a cluster named acme"),
        (vec!["cluster", "get", "none"], "there is no such cluster"),
        (vec!["cluster", "list", "--org", "strangers"], "there is no such organization"),
        (vec!["fleet", "org", "delete", "demo", "--yes"], "still has clusters"),
    ] {
        let error = fleet.roadstead(&args).unwrap_err().to_string();
        ensure!(error.contains(expected), "{args:?}: {error}");
    }

    fleet.roadstead(&["cluster", "delete", "acme", "--yes"])?;
    ensure!(!kubectl.run("get configmap first")?.success, "a deleted cluster still responds");
    ensure!(!fleet.roadstead(&["cluster", "list"])?.contains("acme"));
    Ok(())
}

/// Credentials of one cluster are not valid for any other cluster.
#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn tenants_are_isolated() -> Result<()> {
    let fleet = start_fleet()?;
    fleet.roadstead(&["fleet", "org", "create", "red"])?;
    fleet.roadstead(&["cluster", "create", "red", "--org", "red"])?;
    let red = Kubeconfig::parse(&fleet.cli("cluster kubeconfig --certificate red --org red")?)?;
    let blue = fleet.kubeconfig()?;
    let runtime = runtime()?;

    // Blue rejects red's client certificate.
    let mixed = Kubeconfig { cert_pem: red.cert_pem.clone(), key_pem: red.key_pem.clone(), ..blue.clone() };
    let response =
        runtime.block_on(ApiClient::new(&mixed)?.call(reqwest::Method::GET, "/api/v1/namespaces", None));
    ensure!(matches!(response, Ok((401, _))), "blue accepted red's certificate: {response:?}");

    // Blue rejects a token of red's ServiceAccount.
    let path = fleet.data().join("red.kubeconfig");
    std::fs::write(&path, fleet.roadstead(&["cluster", "kubeconfig", "red", "--org", "red"])?)?;
    let token =
        Kubectl::new(&path).wait_for_output("-n kube-system create token default", ".", WAIT_TIMEOUT)?;
    let request = ApiClient::anonymous(&blue)?
        .request(reqwest::Method::GET, "/api/v1/namespaces")
        .bearer_auth(token.trim());
    let code = runtime.block_on(async { request.send().await })?.status();
    ensure!(code == 401, "blue accepted red's token: {code}");

    // An organization's token can access only that organization.
    let secret = fleet.roadstead(&["token", "create", "test", "--role", "admin", "--org", "red"])?;
    let file = fleet.data().join("red.token");
    std::fs::write(&file, secret)?;
    let as_red = |args: &[&str]| {
        let file = file.display().to_string();
        fleet.roadstead(&[args, &["--token-file", &file]].concat())
    };
    ensure!(as_red(&["cluster", "list", "--org", "red"])?.contains("red"));
    ensure!(as_red(&["cluster", "list"])?.contains("red"));
    ensure!(!as_red(&["org", "list"])?.contains("demo"));
    for args in [
        vec!["cluster", "list", "--org", "demo"],
        vec!["cluster", "kubeconfig", "demo", "--org", "demo"],
        vec!["cluster", "delete", "demo", "--org", "demo", "--yes"],
    ] {
        let error = as_red(&args).unwrap_err().to_string();
        ensure!(error.contains("Not found"), "{args:?}: {error}");
    }
    let error = as_red(&["fleet", "org", "create", "mine"]).unwrap_err().to_string();
    ensure!(error.contains("requires the operator role"), "{error}");
    fleet.roadstead(&["cluster", "delete", "red", "--org", "red", "--purge", "--yes"])?;
    fleet.roadstead(&["fleet", "org", "delete", "red", "--yes"])?;
    Ok(())
}

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn data_survives_restart() -> Result<()> {
    let mut fleet = start_fleet()?;
    let kubectl = fleet.kubectl();
    kubectl.ok("create configmap survivor --from-literal=a=b")?;
    let before: Value = serde_json::from_str(&kubectl.ok("get configmap survivor -o json")?)?;
    fleet.stop()?;
    fleet.restart()?;
    let after: Value = serde_json::from_str(&kubectl.ok("get configmap survivor -o json")?)?;
    ensure!(before == after, "{before} became {after}");
    fleet.kill()?;
    fleet.restart()?;
    let after: Value = serde_json::from_str(&kubectl.ok("get configmap survivor -o json")?)?;
    ensure!(before == after, "{before} became {after} after kill -9");
    Ok(())
}

fn runtime() -> Result<tokio::runtime::Runtime> {
    Ok(tokio::runtime::Builder::new_current_thread().enable_all().build()?)
}

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn reports_a_port_or_data_directory_that_is_in_use() -> Result<()> {
    let fleet = TestFleet::start(FleetOptions { demo: false, ..FleetOptions::default() })?;
    let same_dir = fleet.command("up").args(["--nodes", "0"]).output()?;
    let error = String::from_utf8_lossy(&same_dir.stderr).into_owned();
    ensure!(error.contains("is in use by process"), "{error}");
    ensure!(error.trim().lines().count() == 1, "more than one line: {error}");

    let other = fleet.data().join("other");
    let same_port = fleet
        .bare_command("up")
        .args(["--nodes", "0", "--manager", &fleet.manager.to_string(), "--data"])
        .arg(&other)
        .output()?;
    let error = String::from_utf8_lossy(&same_port.stderr).into_owned();
    ensure!(error.contains("cannot listen on") && error.contains("is another manager running?"), "{error}");
    ensure!(error.trim().lines().count() == 1, "more than one line: {error}");
    Ok(())
}
