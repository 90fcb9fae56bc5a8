//! The tunnels of nodes.

use std::sync::atomic::Ordering;
use std::time::Duration;

use base_edge_tunnel::{AppProtocol, Refusal};
use fleet_rpc::RevokedNode;

use crate::application::Application;
use crate::client::{Protocol, soon};
use crate::lab::{Lab, NODES, SITE, TOKEN, WAIT, WEB, node_certificate, token, trust, url};

const REJOINED: &str = "roadstead:rejoined:1";

#[tokio::test]
async fn only_a_clusters_own_nodes_get_its_traffic() {
    let lab = Lab::start().await;
    lab.change_shop(|shop| {
        let revoked = RevokedNode { name: "old".to_owned(), required_group: REJOINED.to_owned() };
        shop.node_trust.as_mut().unwrap().revoked_nodes.push(revoked);
    })
    .await;

    let node = "system:node:b";
    let cases = [
        ("another cluster's node", "shop", node_certificate(&lab.rival_ca, node, &[NODES])),
        ("an unknown cluster", "gone", node_certificate(&lab.shop_ca, node, &[NODES])),
        ("an administrator", "shop", node_certificate(&lab.shop_ca, "admin", &[NODES, "system:masters"])),
        ("a node's name without its group", "shop", node_certificate(&lab.shop_ca, node, &[])),
        ("a user's request", "shop", node_certificate(&lab.shop_ca, node, &[NODES, "roadstead:origin:x"])),
        ("a revoked node", "shop", node_certificate(&lab.shop_ca, "system:node:old", &[NODES])),
    ];
    for (number, (case, cluster, certificate)) in (1..).zip(cases) {
        let refused = lab.dial(cluster, &certificate, Application::new()).await;
        soon(refused.task).await.unwrap();
        lab.wait_for_metric("roadstead_edge_refused_connections_total{reason=\"node\"}", number).await;
        assert_eq!(lab.metric("roadstead_edge_tunnels"), 2, "{case}");
    }

    let rejoined = node_certificate(&lab.shop_ca, "system:node:old", &[NODES, REJOINED]);
    let _node = lab.dial("shop", &rejoined, Application::new()).await;
    lab.wait_for_metric("roadstead_edge_tunnels", 3).await;

    // A rotation retires the CA.
    lab.change_shop(|shop| shop.node_trust = Some(trust(&lab.web_ca))).await;
    lab.wait_for_metric("roadstead_edge_tunnels", 1).await;
}

#[tokio::test]
async fn a_request_tries_the_other_tunnels() {
    let lab = Lab::start().await;
    let working = Application::new();
    let certificate = node_certificate(&lab.shop_ca, "system:node:b", &[NODES]);
    let _node = lab.dial("shop", &certificate, working.clone()).await;
    lab.wait_for_metric("roadstead_edge_tunnels", 3).await;

    *lab.application.dial_result.lock() = Err(Refusal::Unreachable);
    assert_eq!(lab.client(Protocol::Http2).await.call("POST", &url(SITE, "/"), &[]).await.status, 200);
    assert_eq!(working.requests.load(Ordering::Relaxed), 1);
}

#[tokio::test]
async fn a_node_with_older_targets_is_used_only_while_no_other_is_left() {
    let lab = Lab::start().await;
    let address = url(SITE, "/");
    let stale_requests = || lab.application.requests.load(Ordering::Relaxed);
    lab.application.revision.send_replace(5);
    assert_eq!(lab.get(&address, &[]).await.status, 200);

    // The edge leaves the pooled connection to the first node unused.
    let current = Application::new();
    let certificate = node_certificate(&lab.shop_ca, "system:node:b", &[NODES]);
    let current_node = lab.dial("shop", &certificate, current.clone()).await;
    lab.wait_for_metric("roadstead_edge_tunnels", 3).await;
    current.revision.send_replace(6);
    WAIT.assert("the second node gets the requests", async || {
        lab.get(&address, &[]).await;
        current.requests.load(Ordering::Relaxed) > 0
    })
    .await;

    // The first node's pods are no fallback either.
    let before = stale_requests();
    *current.dial_result.lock() = Err(Refusal::NoReadyPod);
    current.retire.lock().cancel();
    WAIT.assert("the link has no pod", async || lab.get(&address, &[]).await.status == 503).await;
    assert_eq!(stale_requests(), before);

    drop(current_node);
    lab.wait_for_metric("roadstead_edge_tunnels", 2).await;
    assert_eq!(lab.get(&address, &[]).await.status, 200);
}

#[tokio::test]
async fn a_request_waits_until_the_node_knows_a_new_link() {
    let lab = Lab::with_limits(|limits| limits.node_timeout = Duration::from_secs(60)).await;
    *lab.application.dial_result.lock() = Err(Refusal::UnknownLink);
    let address = url(SITE, "/");
    let (reply, ()) = tokio::join!(lab.get(&address, &[]), async {
        lab.wait_for_metric("roadstead_edge_open_requests", 1).await;
        *lab.application.dial_result.lock() = Ok(AppProtocol::Http1);
    });
    assert_eq!(reply.status, 200);
}

#[tokio::test]
async fn no_request_fails_while_nodes_are_replaced() {
    let lab = Lab::start().await;
    let mut client = lab.client(Protocol::Http2).await;
    let address = url(SITE, "/");
    assert_eq!(client.call("POST", &address, &[]).await.status, 200);

    // The old tunnel closes only when the edge has dropped its pooled connection.
    lab.nodes[0].drain.cancel();
    lab.wait_for_metric("roadstead_edge_tunnels", 1).await;
    let (reply, second) = tokio::join!(client.call("POST", &address, &[]), async {
        lab.wait_for_metric("roadstead_edge_open_requests", 1).await;
        lab.shop_node("b").await
    });
    assert_eq!(reply.status, 200);

    let _third = lab.shop_node("c").await;
    lab.wait_for_metric("roadstead_edge_tunnels", 3).await;
    drop(second);
    assert_eq!(client.call("GET", &address, &[]).await.status, 200);
}

#[tokio::test]
async fn a_cluster_without_a_node_says_so() {
    let mut lab = Lab::with_limits(|limits| limits.node_timeout = Duration::from_millis(100)).await;
    lab.nodes.clear();
    lab.wait_for_metric("roadstead_edge_tunnels", 0).await;
    let reply = lab.get(&url(WEB, "/"), &[(TOKEN, &token("ann", WEB))]).await;
    assert!(reply.status == 503 && reply.text.contains("no node"), "{reply:?}");
}
