//! The scenarios of `serving` in which a link must not serve.

use anyhow::{Context, Result, ensure};
use dev_testkit::TestEdge;
use serde_json::json;

use super::application::TestCluster;
use super::serving::LinkedApplication;
use super::visitor::TestLink;
use super::{WAIT, read_metric, wait_for_tunnels};

const PRIVATE: &str = "This link is private";
const TURNED_OFF: &str = "This link is turned off";
const NO_NODE: &str = "has no node that is connected";

/// Admits only the namespace's own pods.
const OWN_PODS_POLICY: &str = r#"
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: own-pods}
spec: {podSelector: {}, ingress: [{from: [{podSelector: {}}]}]}
"#;

const LINKS_POLICY: &str = r#"
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: links}
spec:
  podSelector: {}
  ingress:
  - from:
    - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: kube-system}}
      podSelector: {matchLabels: {roadstead.dev/link-source: "true"}}
"#;

/// The endpoint is a working pod of the application, which the Service does not select.
pub(super) fn ignores_endpoints_written_by_hand(app: &LinkedApplication<'_>) -> Result<()> {
    let LinkedApplication { cluster, visitor, .. } = app;
    let pod_address = cluster.kubectl.ok("get pod web-1 -o jsonpath={.status.podIP}")?;

    for (name, selector, reason) in
        [("manual", json!(null), "has no selector"), ("mixed", json!({"app": "absent"}), "has no ready pod")]
    {
        let service = json!({
            "apiVersion": "v1", "kind": "Service", "metadata": {"name": name},
            "spec": {"selector": selector, "ports": [{"port": 8080}]},
        });
        let endpoints = json!({
            "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
            "metadata": {"name": name, "labels": {"kubernetes.io/service-name": name}},
            "addressType": "IPv4", "endpoints": [{"addresses": [pod_address]}], "ports": [{"name": "", "port": 8080}],
        });
        cluster.kubectl.ok_with(&["create", "-f", "-"], &format!("{service}\n{endpoints}"))?;

        // Other pods do reach the endpoint.
        let address = cluster.kubectl.ok(&format!("get service {name} -o jsonpath={{.spec.clusterIP}}"))?;
        visitor.wait_for(&app.pods[0], &format!("/connect?{address}:8080"), 200, "connected")?;

        let link = cluster.create_link(name, &format!("{name}:8080"))?;
        visitor.wait_for(&link, "/", 503, reason)?;
    }
    Ok(())
}

/// With a single carrier, one pod is on the carrier itself, and the other is not.
pub(super) fn obeys_network_policies(app: &LinkedApplication<'_>, edge: &TestEdge) -> Result<()> {
    let kubectl = &app.cluster.kubectl;
    kubectl.ok("cordon node-2")?;
    let outcome = wait_for_tunnels(edge, 1).and_then(|()| block_and_admit(app));

    kubectl.ok("delete networkpolicies --all")?;
    kubectl.ok("uncordon node-2")?;
    outcome.and_then(|()| wait_for_tunnels(edge, 2))
}

/// Policies check only new connections, so each request here makes the pod close its own.
fn block_and_admit(app: &LinkedApplication<'_>) -> Result<()> {
    let LinkedApplication { cluster, visitor, .. } = app;
    cluster.apply(OWN_PODS_POLICY)?;
    for link in &app.pods {
        visitor.wait_for(link, "/close", 503, "a NetworkPolicy blocks the connection")?;
    }
    let status = cluster.cli("link get web")?;
    ensure!(status.contains("not serving: A NetworkPolicy blocks the link"), "{status}");

    let page = visitor.wait_for(&app.open, "/close", 503, "This link is not available")?;
    ensure!(!page.body.contains("NetworkPolicy"), "a stranger has learned the reason: {}", page.body);

    cluster.apply(LINKS_POLICY)?;
    app.pods.iter().try_for_each(|link| visitor.wait_for(link, "/close", 200, "sha256").map(drop))
}

pub(super) fn refuses_other_tokens(app: &LinkedApplication<'_>) -> Result<()> {
    let LinkedApplication { cluster, visitor, .. } = app;
    let fleet = cluster.fleet;

    // The rival's cluster and link have the same names. Its token works there, because only a session gets the reason.
    let rival = TestCluster::create_rival(fleet)?;
    let rival_link = rival.create_link("web", "web:80")?;
    let rival_token = rival.token("web")?;
    ensure!(rival_link.url != app.web.url, "two organizations share {}", app.web.url);
    visitor.wait_for(&rival_link.with_token(&rival_token), "/", 503, NO_NODE)?;

    let api_token = fleet.cli("token create test --role admin --org rival")?;
    for (owner, token) in [
        ("another organization's link", &rival_token),
        ("another organization's admin", &api_token),
        ("another link of the cluster", &cluster.token("pod-0")?),
    ] {
        visitor.get(&app.web.with_token(token), "/")?.check(401, PRIVATE).context(owner)?;
    }

    let file = fleet.data().join("rival.token");
    std::fs::write(&file, api_token)?;
    let refusal = cluster.cli(&format!("link token web --token-file {}", file.display())).err();
    let refusal = format!("{:#}", refusal.context("another organization's admin has got a token")?);
    ensure!(refusal.contains("Not found"), "{refusal}");
    Ok(())
}

pub(super) fn serves_a_fork_until_its_node_is_revoked(
    app: &LinkedApplication<'_>,
    edge: &TestEdge,
) -> Result<()> {
    let visitor = &app.visitor;
    let fork = TestCluster::create_fork(app.cluster.fleet)?;
    let link = check_copied_links(app, &fork)?;
    visitor.wait_for(&link, "/", 503, NO_NODE)?;

    fork.cli("nodepool create workers --size 1 --timeout 3m")?;
    let description = visitor.wait_until_served(&link)?;
    ensure!(description["links"] == fork.url_variables()?, "the pod has other URLs: {description}");
    let node = description["node"].as_str().context("the pod names no node")?;
    ensure!(node.starts_with("workers-"), "the source's {node} has served the fork's link");

    // The fork's node has dialed the edge, but its pods cannot.
    let path = format!("/connect?{}", edge.node_address.context("the edge has not joined")?);
    visitor.get(&app.web, &path)?.check(200, "connected").context("the source")?;
    visitor.get(&link, &path)?.check(200, "ConnectionRefusedError").context("the fork")?;

    revoke_node(app, edge, &link, node).context("revocation")
}

/// Returns the fork's link `web`, with a token.
fn check_copied_links(app: &LinkedApplication<'_>, fork: &TestCluster<'_>) -> Result<TestLink> {
    let originals = app.cluster.links()?;
    let copies = fork.links()?;
    ensure!(copies.keys().eq(originals.keys()), "the fork has the links {:?}", copies.keys());

    for (name, copy) in &copies {
        ensure!(copy.url != originals[name].url && !copy.public, "{copy:?}");
        app.visitor.wait_for(&TestLink::new(&copy.url), "/", 401, PRIVATE)?;
    }
    let refusal = fork.cli("link update open --public").err().context("a confined fork has a public link")?;
    ensure!(format!("{refusal:#}").contains("confined"), "{refusal:#}");

    let link = TestLink::new(&copies["web"].url);
    app.visitor.get(&link.with_token(&app.cluster.token("web")?), "/")?.check(401, PRIVATE)?;
    Ok(link.with_token(&fork.token("web")?))
}

/// Revokes the only node of the fork. It cannot learn that it is no carrier any more, so it keeps dialing the edge.
fn revoke_node(app: &LinkedApplication<'_>, edge: &TestEdge, link: &TestLink, node: &str) -> Result<()> {
    let refusals = || read_metric(edge, r#"roadstead_edge_refused_connections_total{reason="node"}"#);
    let before = refusals()?;
    let mut socket = app.visitor.open_websocket(link)?;
    socket.check_echo("hello")?;

    app.cluster.fleet.cli(&format!("cluster revoke-node trial --node {node} --yes"))?;
    app.visitor.get(link, "/")?.check(503, NO_NODE)?;
    socket.wait_until_closed()?;
    WAIT.blocking_until("the edge refuses the node", refusals, |count| *count > before)?;
    app.visitor.get(&app.web, "/")?.check(200, "Shop").map(drop)
}

pub(super) fn obeys_the_operators_switch(app: &LinkedApplication<'_>) -> Result<()> {
    let LinkedApplication { cluster, visitor, .. } = app;
    let mut own_socket = visitor.open_websocket(&app.open)?;
    let mut other_socket = visitor.open_websocket(&app.web)?;
    own_socket.check_echo("hello")?;

    // The command returns once the edge has applied the change.
    cluster.fleet.cli(&format!("fleet link disable {} --reason test --yes", app.open.url))?;
    visitor.get(&app.open, "/")?.check(403, TURNED_OFF)?;
    own_socket.wait_until_closed()?;
    other_socket.check_echo("hello")?;

    cluster.fleet.cli(&format!("fleet link enable {}", app.open.url))?;
    visitor.wait_until_served(&app.open).map(drop)
}

pub(super) fn is_off_during_a_suspension(app: &LinkedApplication<'_>) -> Result<()> {
    let LinkedApplication { cluster, visitor, .. } = app;
    let mut socket = visitor.open_websocket(&app.web)?;
    socket.check_echo("hello")?;

    cluster.fleet.cli("fleet org suspend demo --yes")?;
    for link in [&app.open, &app.web] {
        visitor.get(link, "/")?.check(403, TURNED_OFF)?;
    }
    socket.wait_until_closed()?;

    cluster.fleet.cli("fleet org resume demo")?;
    cluster.wait_for_pods()?;
    [&app.open, &app.web].into_iter().try_for_each(|link| visitor.wait_until_served(link).map(drop))
}
