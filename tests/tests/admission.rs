//! Tests admission with the real binary: webhooks by URL, webhooks through a node, and CEL policies.
//!
//! The part that goes through a node requires root (`cargo xtask packages`).

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base64::Engine;
use dev_testkit::{FleetOptions, Kubectl, Scenarios, TestFleet, WebhookServer, free_port, is_root};
use serde_json::{Value, json};

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn webhooks_are_called_by_url() -> Result<()> {
    let (fleet, server) = start_fleet_and_webhook(0)?;
    let address = format!("127.0.0.1:{}", server.address.port());
    fleet.with_diagnostics(webhooks_by_url(&fleet.kubectl(), &server, &address))
}

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn webhooks_cannot_reach_private_addresses() -> Result<()> {
    let (fleet, _server) = start_fleet_and_webhook(0)?;
    fleet.with_diagnostics(blocked_addresses(&fleet.kubectl()))
}

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn policies_validate_and_mutate() -> Result<()> {
    let fleet = TestFleet::start(FleetOptions::default())?;
    fleet.with_diagnostics(policies(&fleet.kubectl()))
}

#[test]
#[ignore = "needs root; run `cargo xtask test --system`"]
fn services_are_called_through_a_node() -> Result<()> {
    ensure!(is_root(), "this test creates network namespaces: run it as root");
    let (fleet, server) = start_fleet_and_webhook(1)?;
    let kubectl = fleet.kubectl();
    fleet.with_diagnostics(kubectl.wait_for_output("get nodes", " Ready ", WAIT_TIMEOUT))?;
    apply(
        &kubectl,
        &json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "hook"},
        "spec": {"selector": {"app": "relay"}, "ports": [{"port": 443, "targetPort": 8443}]}}),
    )?;

    let scenarios = Scenarios::from_env();
    scenarios.run("webhook", || webhook_through_a_node(&kubectl, &server));
    scenarios.run("aggregated_api", || aggregated_api_through_a_node(&kubectl, &server));
    fleet.with_diagnostics(scenarios.finish())
}

/// Starts the webhook server, and a fleet that may connect to it on loopback.
fn start_fleet_and_webhook(nodes: u8) -> Result<(TestFleet, WebhookServer)> {
    let port = free_port()?.port();
    let listen = format!("0.0.0.0:{port}").parse()?;
    let server = WebhookServer::start(listen, &["127.0.0.1", "hook.default.svc"], handle_review)?;
    let env = vec![("ROADSTEAD_EGRESS_ALLOW", format!("127.0.0.1:{port}"))];
    Ok((TestFleet::start(FleetOptions { nodes, env, ..FleetOptions::default() })?, server))
}

/// The webhook handler. It denies ConfigMaps with `data.bad`, and adds `data.added` on the mutating path.
fn handle_review(path: &str, review: &Value) -> Value {
    let request = &review["request"];
    let mut response = json!({"uid": request["uid"], "allowed": true});

    match path {
        "/apis/far.example.com/v1" => {
            return json!({"kind": "APIResourceList", "groupVersion": "far.example.com/v1", "resources": []});
        }
        "/apis/far.example.com/v1/things" => return json!({"from": "beyond the tunnel"}),
        "/validate" if request.pointer("/object/data/bad").is_some() => {
            response["allowed"] = false.into();
            response["status"] = json!({"message": "no bad data here", "code": 403, "reason": "Forbidden"});
        }
        "/validate" => response["warnings"] = json!(["looked at"]),
        "/delete" => {
            response["allowed"] = false.into();
            response["status"] =
                json!({"message": format!("{} stays", request["name"].as_str().unwrap_or_default())});
        }
        "/connect" => {
            response["allowed"] = false.into();
            let command = request.pointer("/object/command").cloned().unwrap_or_default();
            response["status"] = json!({"message": format!("not {command}")});
        }
        // A delete has no object to patch.
        "/mutate" if request["operation"] != "DELETE" => {
            let patch = json!([{"op": "add", "path": "/data/added", "value": request["operation"]}]);
            let encoded = base64::engine::general_purpose::STANDARD.encode(patch.to_string());
            response["patch"] = encoded.into();
            response["patchType"] = "JSONPatch".into();
        }
        _ => {}
    }

    json!({"kind": "AdmissionReview", "apiVersion": "admission.k8s.io/v1", "response": response})
}

fn apply(kubectl: &Kubectl, object: &Value) -> Result<String> {
    kubectl.ok_with(&["apply", "-f", "-"], &object.to_string())
}

fn configuration(
    kind: &str,
    name: &str,
    client: Value,
    operation: &str,
    resource: &str,
    extra_fields: Value,
) -> Value {
    let mut webhook = json!({
        "name": format!("{name}.example.com"), "admissionReviewVersions": ["v1"], "sideEffects": "None",
        "clientConfig": client, "timeoutSeconds": 30,
        "rules": [{"operations": [operation], "apiGroups": [""], "apiVersions": ["v1"], "resources": [resource]}],
        "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "default"}},
    });
    if let (Some(webhook), Some(extra_fields)) = (webhook.as_object_mut(), extra_fields.as_object()) {
        webhook.extend(extra_fields.clone());
    }
    json!({"apiVersion": "admissionregistration.k8s.io/v1", "kind": kind, "metadata": {"name": name}, "webhooks": [webhook]})
}

fn expect_failure(kubectl: &Kubectl, args: &str, expected: &str) -> Result<()> {
    let output = kubectl.run(args)?;
    ensure!(
        !output.success && output.stderr.contains(expected),
        "`{args}` should fail with {expected:?}: {output:?}"
    );
    Ok(())
}

fn webhooks_by_url(kubectl: &Kubectl, server: &WebhookServer, url: &str) -> Result<()> {
    let client = |path: &str| json!({"url": format!("https://{url}{path}"), "caBundle": server.ca_base64});
    let validating = "ValidatingWebhookConfiguration";
    let mutating = "MutatingWebhookConfiguration";
    apply(
        kubectl,
        &configuration(validating, "check", client("/validate"), "CREATE", "configmaps", json!({})),
    )?;
    apply(kubectl, &configuration(mutating, "change", client("/mutate"), "*", "configmaps", json!({})))?;
    expect_failure(
        kubectl,
        "create configmap bad --from-literal=bad=1",
        "admission webhook \"check.example.com\" denied the request: no bad data here",
    )?;
    let created = kubectl.run("create configmap good --from-literal=a=1")?;
    ensure!(created.success && created.stderr.contains("Warning: looked at"), "{created:?}");
    ensure!(kubectl.ok("get configmap good -o jsonpath={.data.added}")? == "CREATE");
    kubectl.ok("label configmap good x=y")?;
    ensure!(kubectl.ok("get configmap good -o jsonpath={.data.added}")? == "UPDATE");
    let requests = server.take_requests();
    let update =
        requests.iter().find(|(_, review)| review.pointer("/request/operation") == Some(&json!("UPDATE")));
    let (_, review) = update.context("the webhook received no update")?;
    for (pointer, expected) in [
        ("/request/kind/kind", json!("ConfigMap")),
        ("/request/namespace", json!("default")),
        ("/request/name", json!("good")),
        ("/request/dryRun", json!(false)),
        ("/request/oldObject/data/added", json!("CREATE")),
        ("/request/object/metadata/labels/x", json!("y")),
    ] {
        ensure!(review.pointer(pointer) == Some(&expected), "{pointer}: {review}");
    }
    let groups = review.pointer("/request/userInfo/groups").and_then(Value::as_array).context("no groups")?;
    ensure!(groups.contains(&json!("system:authenticated")), "{review}");

    // Match conditions exclude requests. An invalid condition is rejected when it is written.
    let conditions =
        json!({"matchConditions": [{"name": "not-mine", "expression": "object.metadata.name != 'mine'"}]});
    apply(
        kubectl,
        &configuration(validating, "check", client("/validate"), "CREATE", "configmaps", conditions),
    )?;
    kubectl.ok("create configmap mine --from-literal=bad=1")?;
    let mistake = json!({"matchConditions": [{"name": "x", "expression": "... []bad"}]});
    let wrong = configuration(validating, "wrong", client("/validate"), "CREATE", "configmaps", mistake);
    let output = kubectl.run_with(&["apply", "-f", "-"], &wrong.to_string())?;
    ensure!(!output.success && output.stderr.contains("compilation failed"), "{output:?}");

    apply(kubectl, &configuration(validating, "keep", client("/delete"), "DELETE", "configmaps", json!({})))?;
    expect_failure(
        kubectl,
        "delete configmap good",
        "admission webhook \"keep.example.com\" denied the request: good stays",
    )?;
    kubectl.ok("delete validatingwebhookconfiguration keep check")?;
    kubectl.ok("delete mutatingwebhookconfiguration change")?;
    kubectl.ok("delete configmap good mine")?;
    Ok(())
}

fn blocked_addresses(kubectl: &Kubectl) -> Result<()> {
    for (url, expected) in [
        ("https://127.0.0.1:1/x", "dial tcp 127.0.0.1:1: address not allowed"),
        ("https://169.254.169.254/latest", "dial tcp 169.254.169.254:443: address not allowed"),
        ("https://[::ffff:127.0.0.1]/x", "dial tcp 127.0.0.1:443: address not allowed"),
        ("https://10.96.0.1/x", "dial tcp 10.96.0.1:443: address not allowed"),
    ] {
        let hook = configuration(
            "ValidatingWebhookConfiguration",
            "dead",
            json!({"url": url}),
            "CREATE",
            "secrets",
            json!({}),
        );
        apply(kubectl, &hook)?;

        expect_failure(
            kubectl,
            "create secret generic s --from-literal=a=b",
            "failed calling webhook \"dead.example.com\"",
        )?;
        expect_failure(kubectl, "create secret generic s --from-literal=a=b", expected)?;

        // A broken webhook cannot block its own deletion.
        kubectl.ok("delete validatingwebhookconfiguration dead")?;
    }

    kubectl.ok("create secret generic s --from-literal=a=b")?;
    Ok(())
}

fn policies(kubectl: &Kubectl) -> Result<()> {
    let group = "admissionregistration.k8s.io/v1";
    let rules = json!([{"operations": ["CREATE", "UPDATE"], "apiGroups": ["apps"], "apiVersions": ["v1"], "resources": ["deployments"]}]);
    let policy = |kind: &str, name: &str, extra_fields: Value| {
        let mut spec = json!({"failurePolicy": "Fail", "matchConstraints": {"resourceRules": rules}});
        if let (Some(spec), Some(extra_fields)) = (spec.as_object_mut(), extra_fields.as_object()) {
            spec.extend(extra_fields.clone());
        }
        json!({"apiVersion": group, "kind": kind, "metadata": {"name": name}, "spec": spec})
    };
    let replica_limit = json!({
        "paramKind": {"apiVersion": "v1", "kind": "ConfigMap"},
        "variables": [{"name": "most", "expression": "int(params.data.most)"}],
        "validations": [{"expression": "object.spec.replicas <= variables.most",
            "messageExpression": "'at most ' + string(variables.most) + ' replicas'"}],
    });
    apply(kubectl, &policy("ValidatingAdmissionPolicy", "few", replica_limit))?;
    kubectl.ok("create configmap limits --from-literal=most=2")?;
    let params = json!({"name": "limits", "namespace": "default", "parameterNotFoundAction": "Deny"});
    let bound = json!({"policyName": "few", "validationActions": ["Deny"], "paramRef": params});
    apply(
        kubectl,
        &json!({"apiVersion": group, "kind": "ValidatingAdmissionPolicyBinding", "metadata": {"name": "few"}, "spec": bound}),
    )?;
    expect_failure(
        kubectl,
        "create deployment many --image=i --replicas=3",
        "ValidatingAdmissionPolicy 'few' with binding 'few' denied request: at most 2 replicas",
    )?;
    kubectl.ok("create deployment some --image=i --replicas=1")?;
    expect_failure(kubectl, "patch deployment some -p {\"spec\":{\"replicas\":5}}", "at most 2 replicas")?;
    // An invalid expression is rejected when the policy is written.
    let wrong =
        policy("ValidatingAdmissionPolicy", "wrong", json!({"validations": [{"expression": "object.x =="}]}));
    let output = kubectl.run_with(&["apply", "-f", "-"], &wrong.to_string())?;
    ensure!(!output.success && output.stderr.contains("spec.validations[0].expression"), "{output:?}");

    let apply_expression = "Object{metadata: Object.metadata{labels: {'team': 'blue'}}, spec: Object.spec{template: Object.spec.template{metadata: Object.spec.template.metadata{labels: {'team': 'blue'}}}}}";
    let change = json!({
        "reinvocationPolicy": "Never",
        "matchConditions": [{"name": "not-ours", "expression": "!has(object.metadata.labels.team)"}],
        "mutations": [{"patchType": "ApplyConfiguration", "applyConfiguration": {"expression": apply_expression}},
            {"patchType": "JSONPatch", "jsonPatch": {"expression": "[JSONPatch{op: 'add', path: '/metadata/annotations', value: {'by': 'policy'}}]"}}],
    });
    apply(kubectl, &policy("MutatingAdmissionPolicy", "team", change))?;
    apply(
        kubectl,
        &json!({"apiVersion": group, "kind": "MutatingAdmissionPolicyBinding", "metadata": {"name": "team"}, "spec": {"policyName": "team"}}),
    )?;
    kubectl.ok("create deployment ours --image=i --replicas=1")?;
    let path = "jsonpath={.metadata.labels.team}{.spec.template.metadata.labels.team}{.metadata.annotations.by}{.spec.template.metadata.labels.app}";
    let actual = kubectl.ok(&format!("get deployment ours -o {path}"))?;
    ensure!(actual == "bluebluepolicyours", "{actual}");
    kubectl.ok("delete validatingadmissionpolicy few")?;
    kubectl.ok("delete mutatingadmissionpolicy team")?;
    kubectl.ok("delete deployment some ours")?;
    Ok(())
}

/// Runs a pod that relays connections to the webhook server on this machine. The API server reaches the pod
/// through the node's tunnel, which leads only to pods.
fn webhook_through_a_node(kubectl: &Kubectl, server: &WebhookServer) -> Result<()> {
    let node = kubectl
        .ok("get nodes -o jsonpath={.items[0].status.addresses[?(@.type==\"InternalIP\")].address}")?;
    let (net, _) = node.rsplit_once('.').context("the node has no IPv4 address")?;
    let relay = format!("exec nc -ll -p 8443 -e nc {net}.1 {}", server.address.port());
    apply(
        kubectl,
        &json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "relay", "labels": {"app": "relay"}},
        "spec": {"terminationGracePeriodSeconds": 0,
            "containers": [{"name": "main", "image": "roadstead.local/demo:1", "command": ["sh", "-c", relay]}]}}),
    )?;
    // An EndpointSlice also lists pods that are not ready, and a ready pod may not be listening yet.
    kubectl.wait_for_output(
        "get endpointslices -l kubernetes.io/service-name=hook -o jsonpath={.items[*].endpoints[*].conditions.ready}",
        "true",
        WAIT_TIMEOUT,
    )?;
    // 20FB is port 8443.
    kubectl.wait_for_output("exec relay -- grep -qs :20FB /proc/net/tcp /proc/net/tcp6", "", WAIT_TIMEOUT)?;
    let client = |path: &str| json!({"service": {"namespace": "default", "name": "hook", "path": path}, "caBundle": server.ca_base64});
    let kind = "ValidatingWebhookConfiguration";
    apply(kubectl, &configuration(kind, "inside", client("/validate"), "CREATE", "configmaps", json!({})))?;
    expect_failure(
        kubectl,
        "create configmap bad --from-literal=bad=1",
        "admission webhook \"inside.example.com\" denied the request: no bad data here",
    )?;

    // Exec goes through admission before it reaches a kubelet.
    apply(kubectl, &configuration(kind, "shell", client("/connect"), "CONNECT", "pods/exec", json!({})))?;
    kubectl.ok("run sleeper --image=roadstead.local/demo:1 --restart=Never -- sleep 600")?;
    kubectl.wait_for_output("get pod sleeper", "Running", WAIT_TIMEOUT)?;
    expect_failure(
        kubectl,
        "exec sleeper -- ls",
        "admission webhook \"shell.example.com\" denied the request: not [\"ls\"]",
    )?;
    kubectl.ok("delete validatingwebhookconfiguration shell")?;
    kubectl.ok("exec sleeper -- ls")?;
    kubectl.ok("delete pod sleeper --now --wait=false")?;

    // A user-written endpoint must not lead into the operator's network.
    let slice = json!({"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": "IPv4",
        "metadata": {"name": "hook-1", "labels": {"kubernetes.io/service-name": "hook"}},
        "ports": [{"name": "", "port": 8443, "protocol": "TCP"}], "endpoints": [{"addresses": ["127.0.0.1"]}]});
    let output = kubectl.run_with(&["apply", "-f", "-"], &slice.to_string())?;
    ensure!(!output.success, "an endpoint on loopback was stored: {output:?}");
    kubectl.ok("delete pod relay --now")?;
    kubectl.wait_for_output(
        "get endpointslices -l kubernetes.io/service-name=hook -o jsonpath=[{.items[*].endpoints}]",
        "[null]",
        WAIT_TIMEOUT,
    )?;
    expect_failure(
        kubectl,
        "create configmap c --from-literal=a=b",
        "no endpoints available for service \"hook\"",
    )?;
    kubectl.ok("delete validatingwebhookconfiguration inside")?;
    kubectl.ok("create configmap c --from-literal=a=b")?;
    Ok(())
}

/// Uses the same Service for an aggregated API server.
fn aggregated_api_through_a_node(kubectl: &Kubectl, server: &WebhookServer) -> Result<()> {
    let node = kubectl
        .ok("get nodes -o jsonpath={.items[0].status.addresses[?(@.type==\"InternalIP\")].address}")?;
    let (net, _) = node.rsplit_once('.').context("the node has no IPv4 address")?;
    let relay = format!("nc -ll -p 8443 -e nc {net}.1 {}", server.address.port());
    kubectl.ok(&format!("run far -l app=relay --image=roadstead.local/demo:1 --command -- {relay}"))?;
    kubectl.ok("wait pod far --for=condition=Ready --timeout=60s")?;
    let service = json!({
        "apiVersion": "apiregistration.k8s.io/v1", "kind": "APIService", "metadata": {"name": "v1.far.example.com"},
        "spec": {"group": "far.example.com", "version": "v1", "groupPriorityMinimum": 100, "versionPriority": 1,
            "service": {"namespace": "default", "name": "hook"}, "caBundle": server.ca_base64},
    });
    apply(kubectl, &service)?;
    kubectl
        .wait_for_output("get --raw /apis/far.example.com/v1/things", "beyond the tunnel", WAIT_TIMEOUT)
        .map(drop)
}
