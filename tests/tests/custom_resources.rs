//! Tests custom resources on a whole fleet, from `kubectl apply -f crd.yaml` to the deletion of the CRD.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use base_poll::Wait;
use dev_testkit::{ApiClient, FleetOptions, Kubectl, TestFleet, time_limit};
use reqwest::Method;
use serde_json::{Value, json};

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const DEFAULT_CRONTABS: &str = "/apis/stable.example.com/v1/namespaces/default/crontabs";

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn a_crd_is_usable_soon_after_its_creation() -> Result<()> {
    let fleet = TestFleet::start(FleetOptions::default())?;
    fleet.with_diagnostics(usable_soon_after_creation(&TestClient::new(&fleet)?))
}

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn kubectl_shows_custom_objects() -> Result<()> {
    with_crontabs(|kubectl, _| {
        create_my_crontab(kubectl)?;
        kubectl_output(kubectl)
    })
}

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn custom_objects_are_validated_patched_and_scaled() -> Result<()> {
    with_crontabs(|kubectl, _| {
        create_my_crontab(kubectl)?;
        writes_and_validation(kubectl)
    })
}

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn server_side_apply_follows_the_schema() -> Result<()> {
    with_crontabs(|_, api| server_side_apply(api))
}

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn garbage_collection_and_quotas_cover_custom_objects() -> Result<()> {
    with_crontabs(|kubectl, _| controllers_handle_custom_objects(kubectl))
}

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn roles_cover_custom_resources() -> Result<()> {
    with_crontabs(|kubectl, _| rbac(kubectl))
}

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn conflicting_names_and_invalid_crds_are_refused() -> Result<()> {
    with_crontabs(|kubectl, _| names_and_conditions(kubectl))
}

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn discovery_and_openapi_follow_a_crd() -> Result<()> {
    with_crontabs(|_, api| discovery_and_openapi(api))
}

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn a_thousand_custom_objects_are_listed() -> Result<()> {
    with_crontabs(|_, api| {
        create_many_crontabs(api)?;
        many_objects(api)
    })
}

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn a_crd_is_deleted_with_its_objects() -> Result<()> {
    with_crontabs(|kubectl, api| {
        create_many_crontabs(api)?;
        crd_deletion(kubectl)
    })
}

/// Runs `test` on a new fleet whose cluster has the CRD [`CRONTABS`].
fn with_crontabs(test: fn(&Kubectl, &TestClient) -> Result<()>) -> Result<()> {
    let fleet = TestFleet::start(FleetOptions::default())?;
    let kubectl = fleet.kubectl();
    let run = || {
        ensure!(kubectl.ok_with(&["apply", "-f", "-"], CRONTABS)?.contains("created"));
        kubectl.ok("wait --for=condition=established --timeout=30s crd/crontabs.stable.example.com")?;
        test(&kubectl, &TestClient::new(&fleet)?)
    };
    fleet.with_diagnostics(run())
}

struct TestClient {
    client: ApiClient,
    runtime: tokio::runtime::Runtime,
}

impl TestClient {
    fn new(fleet: &TestFleet) -> Result<TestClient> {
        let client = ApiClient::new(&fleet.kubeconfig()?)?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        Ok(TestClient { client, runtime })
    }
    fn call(&self, method: Method, path: &str, body: Option<&Value>) -> Result<(u16, Value)> {
        self.runtime.block_on(self.client.call(method, path, body))
    }
    fn get(&self, path: &str) -> Result<Value> {
        let (code, value) = self.call(Method::GET, path, None)?;
        ensure!(code == 200, "GET {path}: {value}");
        Ok(value)
    }
    fn apply(&self, path: &str, manager: &str, body: &str) -> Result<(u16, Value)> {
        let path = format!("{path}?fieldManager={manager}&fieldValidation=Strict");
        let request = self
            .client
            .request(Method::PATCH, &path)
            .header("content-type", "application/apply-patch+yaml")
            .body(body.to_owned());
        self.runtime.block_on(async {
            let response = request.send().await?;
            Ok((response.status().as_u16(), response.json().await?))
        })
    }
}

fn definition(plural: &str, kind: &str, version: Value) -> Value {
    json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": format!("{plural}.example.com")},
        "spec": {"group": "example.com", "scope": "Namespaced", "names": {"plural": plural, "kind": kind},
            "versions": [version]}})
}

fn schemaless_version(name: &str) -> Value {
    json!({"name": name, "served": true, "storage": true, "schema": {"openAPIV3Schema":
        {"type": "object", "x-kubernetes-preserve-unknown-fields": true}}})
}

fn usable_soon_after_creation(api: &TestClient) -> Result<()> {
    let mut fastest = Duration::MAX;
    let limit = time_limit(Duration::from_millis(100));
    let deadline = Instant::now() + WAIT_TIMEOUT;

    for round in 0.. {
        if fastest < limit || Instant::now() > deadline {
            break;
        }

        let plural = format!("quick{round}s");
        let definition = definition(&plural, &format!("Quick{round}"), schemaless_version("v1"));
        let object = json!({"apiVersion": "example.com/v1", "kind": format!("Quick{round}"),
            "metadata": {"name": "first"}, "spec": {"a": 1}});
        let path = format!("/apis/example.com/v1/namespaces/default/{plural}");

        let started = Instant::now();
        let (code, created) = api.call(Method::POST, DEFINITIONS, Some(&definition))?;
        ensure!(code == 201, "{created}");
        loop {
            let (code, response) = api.call(Method::POST, &path, Some(&object))?;
            if code == 201 {
                break;
            }
            ensure!(code == 404 && started.elapsed() < WAIT_TIMEOUT, "{response}");
        }
        fastest = fastest.min(started.elapsed());

        let (code, deleted) =
            api.call(Method::DELETE, &format!("{DEFINITIONS}/{plural}.example.com"), None)?;
        ensure!(code == 200, "{deleted}");
    }

    println!("definition to first object: {fastest:?}");
    // Use the fastest of several rounds, so that a busy machine does not fail the test.
    ensure!(fastest < limit, "a CRD took {fastest:?} to become usable");
    Ok(())
}

const CRONTABS: &str = r#"
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: crontabs.stable.example.com
spec:
  group: stable.example.com
  scope: Namespaced
  names: {plural: crontabs, singular: crontab, kind: CronTab, shortNames: [ct], categories: [all]}
  versions:
  - name: v1
    served: true
    storage: true
    subresources:
      status: {}
      scale: {specReplicasPath: .spec.replicas, statusReplicasPath: .status.replicas, labelSelectorPath: .status.selector}
    additionalPrinterColumns:
    - {name: Spec, type: string, description: The cron spec, jsonPath: .spec.cronSpec}
    - {name: Replicas, type: integer, jsonPath: .spec.replicas}
    - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
    selectableFields:
    - jsonPath: .spec.image
    schema:
      openAPIV3Schema:
        type: object
        description: CronTab for testing
        properties:
          spec:
            type: object
            description: The job and its schedule
            required: [cronSpec]
            properties:
              cronSpec: {type: string, pattern: '^(\d+|\*)(/\d+)?(\s+(\d+|\*)(/\d+)?){4}$'}
              image: {type: string, default: busybox, description: The image to run}
              replicas: {type: integer, minimum: 1, maximum: 10}
              ports:
                type: array
                x-kubernetes-list-type: map
                x-kubernetes-list-map-keys: [port]
                items: {type: object, required: [port], properties: {port: {type: integer}, name: {type: string}}}
          status:
            type: object
            properties: {replicas: {type: integer}, selector: {type: string}}
  - name: v1beta1
    served: true
    storage: false
    deprecated: true
    schema:
      openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}
"#;

fn crontab(name: &str, spec: &str) -> String {
    format!("apiVersion: stable.example.com/v1\nkind: CronTab\nmetadata: {{name: {name}}}\nspec: {spec}\n")
}

fn create_my_crontab(kubectl: &Kubectl) -> Result<()> {
    kubectl
        .ok_with(&["apply", "-f", "-"], &crontab("mine", "{cronSpec: '* * * * */5', replicas: 2}"))
        .map(drop)
}

fn kubectl_output(kubectl: &Kubectl) -> Result<()> {
    ensure!(kubectl.ok_with(&["apply", "-f", "-"], CRONTABS)?.contains("unchanged"));

    let table = kubectl.ok("get ct")?;
    let mut lines = table.lines();
    let head: Vec<&str> = lines.next().unwrap_or_default().split_whitespace().collect();
    ensure!(head == ["NAME", "SPEC", "REPLICAS", "AGE"], "{table}");
    ensure!(lines.next().is_some_and(|row| row.starts_with("mine   * * * * */5   2")), "{table}");

    for (args, expected) in [
        (
            "api-resources --api-group=stable.example.com",
            "crontabs   ct           stable.example.com/v1   true         CronTab",
        ),
        ("explain ct", "CronTab for testing"),
        ("explain ct.spec", "The job and its schedule"),
        ("explain ct.spec.image", "FIELD: image <string>"),
        ("explain ct.metadata.name", "FIELD: name <string>"),
        ("get all", "crontab.stable.example.com/mine"),
        ("get ct mine -o jsonpath={.spec.image}", "busybox"),
        ("get ct --field-selector spec.image=busybox -o name", "crontab.stable.example.com/mine"),
        (
            "get crontabs.v1beta1.stable.example.com mine -o jsonpath={.apiVersion}",
            "stable.example.com/v1beta1",
        ),
        ("describe ct mine", "Cron Spec:  * * * * */5"),
    ] {
        let output = kubectl.ok(args)?;
        ensure!(output.contains(expected), "{args}: {output}");
    }

    let old = kubectl.run("get crontabs.v1beta1.stable.example.com")?;
    ensure!(
        old.stderr.contains("Warning: stable.example.com/v1beta1 CronTab is deprecated"),
        "{}",
        old.stderr
    );

    let unsupported = kubectl.run("get ct --field-selector spec.cronSpec=x")?;
    ensure!(
        unsupported.stderr.contains("field label not supported: spec.cronSpec"),
        "{}",
        unsupported.stderr
    );
    Ok(())
}

fn writes_and_validation(kubectl: &Kubectl) -> Result<()> {
    for (spec, expected) in [
        ("{cronSpec: '* * * * *', foo: true}", "unknown field \"spec.foo\""),
        ("{replicas: 1}", "spec.cronSpec: Required value"),
        (
            "{cronSpec: '* * * * *', replicas: 11}",
            "spec.replicas: Invalid value: 11: spec.replicas in body should be less than or equal to 10",
        ),
        (
            "{cronSpec: hourly}",
            "spec.cronSpec: Invalid value: \"hourly\": spec.cronSpec in body should match",
        ),
    ] {
        for verb in ["create", "apply"] {
            let refused = kubectl.run_with(&[verb, "-f", "-"], &crontab("refused", spec))?;
            ensure!(
                !refused.success && refused.stderr.contains(expected),
                "{verb} {spec}: {}",
                refused.stderr
            );
        }
    }

    kubectl.ok_with(&["patch", "ct", "mine", "--type=merge", "-p", r#"{"spec":{"image":"demo"}}"#], "")?;
    kubectl.ok_with(
        &["patch", "ct", "mine", "--type=json", "-p", r#"[{"op":"remove","path":"/spec/replicas"}]"#],
        "",
    )?;
    ensure!(kubectl.ok("get ct mine -o jsonpath={.metadata.generation}")? == "3");
    let strategic = kubectl.run_with(&["patch", "ct", "mine", "--type=strategic", "-p", "{}"], "")?;
    ensure!(!strategic.success, "{}", strategic.stdout);

    kubectl.ok_with(&["patch", "ct", "mine", "--type=merge", "-p", r#"{"spec":{"replicas":4}}"#], "")?;
    kubectl.ok("scale ct mine --replicas=3")?;
    ensure!(kubectl.ok("get ct mine -o jsonpath={.spec.replicas}")? == "3");

    let patch = r#"{"status":{"replicas":2,"selector":"app=x"},"spec":{"replicas":9}}"#;
    kubectl.ok_with(&["patch", "ct", "mine", "--subresource=status", "--type=merge", "-p", patch], "")?;
    ensure!(kubectl.ok("get ct mine -o jsonpath={.spec.replicas}-{.status.replicas}")? == "3-2");
    ensure!(kubectl.ok("get ct mine --subresource=scale -o jsonpath={.status.selector}")? == "app=x");

    kubectl.ok("label ct mine tier=back")?;
    ensure!(kubectl.ok("get ct -l tier=back -o name")?.contains("mine"));

    kubectl.ok_with(&["apply", "-f", "-"], &crontab("other", "{cronSpec: '* * * * *'}"))?;
    kubectl.ok("delete ct --all")?;
    ensure!(kubectl.ok("get ct -o name")?.trim().is_empty());
    Ok(())
}

fn server_side_apply(api: &TestClient) -> Result<()> {
    let path = "/apis/stable.example.com/v1/namespaces/default/crontabs/applied";
    let body = |ports: &str| crontab("applied", &format!("{{cronSpec: '* * * * *', ports: [{ports}]}}"));

    let (code, created) = api.apply(path, "ann", &body("{port: 80, name: web}"))?;
    ensure!(code == 201, "{created}");

    let (code, merged) = api.apply(path, "bob", &body("{port: 443, name: tls}"))?;
    ensure!(
        code == 200 && merged["spec"]["ports"].as_array().is_some_and(|ports| ports.len() == 2),
        "{merged}"
    );
    let managers = merged["metadata"]["managedFields"].as_array().map_or(0, Vec::len);
    ensure!(managers == 2, "{merged}");

    let (code, conflict) = api.apply(path, "bob", &body("{port: 80, name: mine}"))?;
    ensure!(
        code == 409
            && conflict["message"].as_str().is_some_and(|text| text.contains("conflict with \"ann\"")),
        "{conflict}"
    );

    for (body, expected) in [
        (body("").replace("spec:", "unknownField: x\nspec:"), ".unknownField: field not declared in schema"),
        (body("").replace("{name: applied}", "{name: applied, odd: x}"), ".metadata.odd: field not declared in schema"),
        ("\napiVersion: stable.example.com/v1\nkind: CronTab\nmetadata:\n  name: applied\nspec:\n  image: a\n  image: b\n".to_owned(), "line 8: key \"image\" already set in map"),
    ] {
        let (code, refused) = api.apply(path, "eve", &body)?;
        ensure!(code >= 400 && refused["message"].as_str().is_some_and(|text| text.contains(expected)), "{expected}: {refused}");
    }

    let (code, deleted) = api.call(Method::DELETE, path, None)?;
    ensure!(
        code == 200 && deleted["status"] == "Success" && deleted["details"]["kind"] == "crontabs",
        "{deleted}"
    );
    Ok(())
}

/// The garbage collector, quotas and namespace deletion handle custom resources like built-in ones.
fn controllers_handle_custom_objects(kubectl: &Kubectl) -> Result<()> {
    kubectl.ok("create namespace nest")?;
    kubectl.ok_with(&["-n", "nest", "apply", "-f", "-"], &crontab("owner", "{cronSpec: '* * * * *'}"))?;
    let uid = kubectl.ok("-n nest get ct owner -o jsonpath={.metadata.uid}")?;
    let owned = format!(
        "apiVersion: v1\nkind: ConfigMap\nmetadata:\n  name: owned\n  ownerReferences:\n  - {{apiVersion: stable.example.com/v1, kind: CronTab, name: owner, uid: {uid}}}\n"
    );
    kubectl.ok_with(&["-n", "nest", "create", "-f", "-"], &owned)?;
    kubectl.ok("-n nest delete ct owner")?;
    kubectl.ok("-n nest wait --for=delete configmap/owned --timeout=30s")?;

    let hard = "apiVersion: v1\nkind: ResourceQuota\nmetadata: {name: few}\nspec: {hard: {count/crontabs.stable.example.com: '1'}}\n";
    kubectl.ok_with(&["-n", "nest", "create", "-f", "-"], hard)?;
    kubectl.wait_for_output(
        "-n nest get quota few -o jsonpath={.status.used}",
        "\"count/crontabs.stable.example.com\":\"0\"",
        WAIT_TIMEOUT,
    )?;
    kubectl.ok_with(&["-n", "nest", "create", "-f", "-"], &crontab("one", "{cronSpec: '* * * * *'}"))?;

    let over_quota =
        kubectl.run_with(&["-n", "nest", "create", "-f", "-"], &crontab("two", "{cronSpec: '* * * * *'}"))?;
    ensure!(over_quota.stderr.contains("exceeded quota: few"), "{}", over_quota.stderr);

    kubectl.ok("-n nest delete ct one")?;
    kubectl.wait_for_output(
        "-n nest get quota few -o jsonpath={.status.used}",
        "\"count/crontabs.stable.example.com\":\"0\"",
        WAIT_TIMEOUT,
    )?;

    kubectl.ok_with(&["-n", "nest", "create", "-f", "-"], &crontab("left", "{cronSpec: '* * * * *'}"))?;
    kubectl.ok("delete namespace nest --timeout=60s")?;
    Ok(())
}

fn rbac(kubectl: &Kubectl) -> Result<()> {
    kubectl.ok("create serviceaccount reader")?;
    kubectl.ok("create role crontab-reader --verb=get,list --resource=crontabs.stable.example.com")?;
    kubectl.ok("create rolebinding crontab-reader --role=crontab-reader --serviceaccount=default:reader")?;
    let can_i = |verb: &str| {
        kubectl.run(&format!(
            "auth can-i {verb} crontabs.stable.example.com --as=system:serviceaccount:default:reader"
        ))
    };
    ensure!(can_i("list")?.stdout.trim() == "yes" && can_i("create")?.stdout.trim() == "no");
    let list = kubectl.run("get ct --as=system:serviceaccount:default:reader")?;
    ensure!(list.success, "{}", list.stderr);
    kubectl.ok("delete rolebinding/crontab-reader role/crontab-reader serviceaccount/reader")?;
    Ok(())
}

fn names_and_conditions(kubectl: &Kubectl) -> Result<()> {
    let rival = definition("rivals", "CronTab", schemaless_version("v1"))
        .to_string()
        .replace("example.com", "stable.example.com");
    kubectl.ok_with(&["create", "-f", "-"], &rival)?;
    let path = "jsonpath={.status.conditions[?(@.type=='NamesAccepted')].message}";
    kubectl.wait_for_output(
        &format!("get crd rivals.stable.example.com -o {path}"),
        "\"CronTabList\" is already in use",
        WAIT_TIMEOUT,
    )?;
    ensure!(!kubectl.run("get rivals.stable.example.com")?.success);
    kubectl.ok("delete crd rivals.stable.example.com --timeout=30s")?;

    for (change, expected) in [
        (
            ("\"storage\":true", "\"storage\":false"),
            "must have exactly one version marked as storage version",
        ),
        (("bads.example.com", "other.example.com"), "must be spec.names.plural+\".\"+spec.group"),
        (
            (
                "\"x-kubernetes-preserve-unknown-fields\":true",
                "\"properties\":{\"spec\":{\"description\":\"untyped\"}}",
            ),
            "must not be empty for specified object fields",
        ),
    ] {
        let bad = definition("bads", "Bad", schemaless_version("v1")).to_string().replace(change.0, change.1);
        let refused = kubectl.run_with(&["create", "-f", "-"], &bad)?;
        ensure!(refused.stderr.contains(expected), "{expected}: {}", refused.stderr);
    }

    Ok(())
}

/// Discovery and OpenAPI reflect a CRD as soon as it is served.
fn discovery_and_openapi(api: &TestClient) -> Result<()> {
    let group = api.get("/apis/stable.example.com")?;
    ensure!(
        group["preferredVersion"]["version"] == "v1"
            && group["versions"].as_array().is_some_and(|versions| versions.len() == 2),
        "{group}"
    );

    let listed = api.get("/apis/stable.example.com/v1")?;
    let names: Vec<&str> = listed["resources"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(|entry| entry["name"].as_str())
        .collect();
    ensure!(names == ["crontabs", "crontabs/status", "crontabs/scale"], "{listed}");

    let aggregated = api.runtime.block_on(async {
        let request = api
            .client
            .request(Method::GET, "/apis")
            .header("accept", "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList");
        request.send().await?.json::<Value>().await
    })?;
    let discovered = aggregated["items"]
        .as_array()
        .into_iter()
        .flatten()
        .find(|entry| entry["metadata"]["name"] == "stable.example.com");
    let discovered = discovered.context("the group is not in the aggregated document")?;
    ensure!(discovered["versions"][0]["resources"][0]["responseKind"]["kind"] == "CronTab", "{discovered}");

    let index = api.get("/openapi/v3")?;
    let url = index["paths"]["apis/stable.example.com/v1"]["serverRelativeURL"]
        .as_str()
        .context("no such document")?
        .to_owned();
    let document = api.get(&url)?;
    let schema = &document["components"]["schemas"]["com.example.stable.v1.CronTab"];
    ensure!(schema["properties"]["spec"]["properties"]["image"]["default"] == "busybox", "{schema}");

    let v2_document = api.get("/openapi/v2")?;
    ensure!(
        v2_document["definitions"]["com.example.stable.v1.CronTab"]["description"] == "CronTab for testing"
    );
    ensure!(v2_document["definitions"]["com.example.stable.v1beta1.CronTab"]["type"] == "object");

    let before = index["paths"]["apis/stable.example.com/v1"].clone();
    let patch = json!([{"op": "replace", "path": "/spec/versions/0/schema/openAPIV3Schema/description", "value": "Changed"}]);
    let request = api
        .client
        .request(Method::PATCH, &format!("{DEFINITIONS}/crontabs.stable.example.com"))
        .header("content-type", "application/json-patch+json")
        .body(patch.to_string());
    api.runtime.block_on(async { request.send().await })?.error_for_status()?;
    ensure!(
        api.get("/openapi/v3")?["paths"]["apis/stable.example.com/v1"] != before,
        "the document's hash must change"
    );
    ensure!(
        api.get("/openapi/v2")?["definitions"]["com.example.stable.v1.CronTab"]["description"] == "Changed"
    );
    Ok(())
}

/// Creates the objects `n0` to `n999`.
fn create_many_crontabs(api: &TestClient) -> Result<()> {
    let bodies: Vec<Value> = (0..1000)
        .map(|n| json!({"apiVersion": "stable.example.com/v1", "kind": "CronTab", "metadata": {"name": format!("n{n}")},
            "spec": {"cronSpec": "* * * * *", "replicas": 1 + n % 10, "ports": [{"port": 80, "name": "web"}]}}))
        .collect();
    for chunk in bodies.chunks(50) {
        let created = api.runtime.block_on(futures::future::join_all(
            chunk.iter().map(|body| api.client.call(Method::POST, DEFAULT_CRONTABS, Some(body))),
        ));
        for created in created {
            ensure!(created?.0 == 201);
        }
    }
    Ok(())
}

fn many_objects(api: &TestClient) -> Result<()> {
    let mut durations = Vec::new();
    for _ in 0..5 {
        let started = Instant::now();
        let list = api.get(DEFAULT_CRONTABS)?;
        durations.push(started.elapsed());
        ensure!(
            list["kind"] == "CronTabList"
                && list["items"].as_array().is_some_and(|items| items.len() == 1000)
        );
    }
    println!("list of 1000 custom objects: {durations:?}");
    let page = api.get(&format!("{DEFAULT_CRONTABS}?limit=10"))?;
    ensure!(page["metadata"]["remainingItemCount"] == 990, "{}", page["metadata"]);
    Ok(())
}

/// Deleting a CRD removes its objects, ends their watches and removes it from discovery.
fn crd_deletion(kubectl: &Kubectl) -> Result<()> {
    kubectl.ok_with(
        &["patch", "ct", "n1", "--type=merge", "-p", r#"{"metadata":{"finalizers":["example.com/wait"]}}"#],
        "",
    )?;

    kubectl.ok("delete crd crontabs.stable.example.com --wait=false")?;
    let path = "jsonpath={.status.conditions[?(@.type=='Terminating')].status}";
    kubectl.wait_for_output(
        &format!("get crd crontabs.stable.example.com -o {path}"),
        "True",
        WAIT_TIMEOUT,
    )?;

    let refused = kubectl.run_with(&["create", "-f", "-"], &crontab("late", "{cronSpec: '* * * * *'}"))?;
    ensure!(
        refused.stderr.contains("create not allowed while custom resource definition is terminating"),
        "{}",
        refused.stderr
    );

    let list = || kubectl.ok("get ct -o name");
    Wait::up_to(WAIT_TIMEOUT)
        .blocking_until("only n1 is left", list, |names| names.trim() == "crontab.stable.example.com/n1")?;

    kubectl
        .ok_with(&["patch", "ct", "n1", "--type=merge", "-p", r#"{"metadata":{"finalizers":null}}"#], "")?;
    kubectl.ok("wait --for=delete crd/crontabs.stable.example.com --timeout=30s")?;
    let deleted = kubectl.run("get --raw /apis/stable.example.com/v1")?;
    ensure!(
        deleted.stderr.contains("the server could not find the requested resource"),
        "{}",
        deleted.stderr
    );
    Ok(())
}
