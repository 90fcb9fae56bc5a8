//! Starting, reporting, renewing the certificate and stopping.

use std::cell::Cell;
use std::sync::atomic::Ordering;
use std::time::Duration;

use base_net::pki;
use bytes::Bytes;
use http_body::Frame;
use http_body_util::BodyExt;

use crate::application::Application;
use crate::client::{
    Protocol, TEST_TIMEOUT, assert_closes, assert_echoes, channel, full, next_data, request, soon,
};
use crate::lab::{BLOG, Lab, NODES, SITE, TOKEN, WAIT, WEB, node_certificate, token, url, write_certificate};

#[tokio::test]
async fn a_restarted_edge_serves_its_confirmed_table_without_a_manager() {
    let mut lab = Lab::start().await;
    lab.change_shop(|shop| shop.sessions.truncate(1)).await;
    lab.manager_tasks.stop(TEST_TIMEOUT).await;
    lab.restart_edge().await;
    assert_eq!(lab.metric("roadstead_edge_manager_connected"), 0);

    // The request waits for the node to dial again.
    let address = url(WEB, "/");
    let ann_token = token("ann", WEB);
    let headers = [(TOKEN, ann_token.as_str())];
    let (reply, _node) = tokio::join!(lab.get(&address, &headers), async {
        lab.wait_for_metric("roadstead_edge_open_requests", 1).await;
        lab.shop_node("a").await
    });
    assert_eq!(reply.received("roadstead-user"), ["ann@example.com"]);
    assert_eq!(lab.get(&address, &[(TOKEN, &token("guest", WEB))]).await.status, 401);
}

#[tokio::test]
async fn a_restarted_edge_keeps_its_key_and_prefers_the_managers_table() {
    let mut lab = Lab::start().await;
    lab.change_shop(|_| {}).await;
    WAIT.assert("the edge reports", async || !lab.manager.reports.lock().is_empty()).await;
    let first = lab.manager.reports.lock()[0].clone();

    // Only the end of a whole table tells the edge that this cluster is gone.
    lab.manager.table.send_modify(|table| table.clusters.truncate(1));
    lab.restart_edge().await;
    assert_eq!(lab.get(&url(BLOG, "/"), &[]).await.status, 404);

    let latest = || lab.manager.reports.lock().last().unwrap().clone();
    WAIT.assert("the new edge reports", async || latest().run_id != first.run_id).await;
    assert_eq!(latest().key_hash, first.key_hash);
    assert_eq!(latest().node_address, "edge.example.net:7444");
    assert!(first.key_hash.starts_with("sha256:") && first.certificate_expires_at_ms > 0);
}

#[tokio::test]
async fn an_edge_is_ready_once_each_cluster_has_a_tunnel() {
    let mut lab = Lab::with_limits(|limits| limits.node_timeout = Duration::from_secs(600)).await;
    lab.restart_edge().await;
    let shop = lab.shop_node("a").await;
    lab.wait_for_metric("roadstead_edge_tunnels", 1).await;
    assert!(lab.edge.readiness().is_err());

    let certificate = node_certificate(&lab.rival_ca, "system:node:a", &[NODES]);
    let _rival = lab.dial("rival", &certificate, Application::new()).await;
    soon(lab.edge.wait_for_nodes()).await;
    drop(shop);
    lab.wait_for_metric("roadstead_edge_tunnels", 1).await;
    assert_eq!(lab.edge.readiness(), Ok(()));
}

#[tokio::test]
async fn a_cluster_without_nodes_only_delays_readiness() {
    let mut lab = Lab::with_limits(|limits| limits.node_timeout = Duration::from_millis(100)).await;
    lab.restart_edge().await;
    WAIT.assert("the edge is ready", async || lab.edge.readiness().is_ok()).await;
}

#[tokio::test]
async fn bytes_that_no_manager_got_are_reported_after_restarts() {
    let mut lab = Lab::start().await;
    WAIT.assert("the edge reports", async || !lab.manager.reports.lock().is_empty()).await;
    let run_id = lab.manager.reports.lock()[0].run_id.clone();
    lab.manager.refuses_reports.store(true, Ordering::Relaxed);
    assert_eq!(lab.get(&url(SITE, "/"), &[]).await.status, 200);
    lab.wait_for_metric("roadstead_edge_open_requests", 0).await;
    let expected = lab.metric("roadstead_edge_sent_bytes_total");

    for _ in 0..2 {
        soon(lab.edge.drain(Duration::from_secs(1))).await;
        lab.restart_edge().await;
    }
    lab.manager.refuses_reports.store(false, Ordering::Relaxed);
    let with_usage = || lab.manager.reports.lock().iter().find(|report| !report.usage.is_empty()).cloned();
    WAIT.assert("the usage arrives", async || with_usage().is_some()).await;
    let report = with_usage().unwrap();
    assert_eq!(report.run_id, run_id);
    assert_eq!(report.usage[0].sent_bytes, expected);
}

#[tokio::test]
async fn a_corrupt_table_is_replaced() {
    let mut lab = Lab::start().await;
    lab.change_shop(|_| {}).await;
    std::fs::write(lab.config.data_dir.join("links.table"), [0xff; 3]).unwrap();
    lab.restart_edge().await;
    assert_eq!(lab.metric("roadstead_edge_links"), 4);
}

#[tokio::test]
async fn the_certificate_follows_its_files() {
    let lab = Lab::start().await;
    let files = lab.config.certificate.as_ref().unwrap();
    let served = async || {
        let stream = lab.tls(lab.tcp().await, Protocol::Http2).await;
        stream.get_ref().1.peer_certificates().unwrap().to_vec()
    };
    let original = served().await;

    std::fs::write(&files.key, "half a key").unwrap();
    lab.wait_for_metric("roadstead_edge_certificate_problem", 1).await;
    assert_eq!(served().await, original);

    let renewed = write_certificate(&lab.web_ca, "*.apps.example.net", files);
    lab.wait_for_metric("roadstead_edge_certificate_problem", 0).await;
    assert_eq!(served().await, pki::certs_from_pem(&renewed.cert_pem).unwrap());

    lab.change_table(|table| table.site.as_mut().unwrap().origin = "https://apps.example.org".to_owned())
        .await;
    assert_eq!(lab.metric("roadstead_edge_certificate_problem"), 1);
}

#[tokio::test]
async fn the_bytes_to_visitors_are_reported_by_the_end() {
    let lab = Lab::start().await;
    let mut client = lab.client(Protocol::Http2).await;
    let response =
        client.send(request("POST", &url(SITE, "/echo"), &[], full(vec![1; 100_000]))).await.unwrap();
    soon(response.into_body().collect()).await.unwrap();
    let mut socket = lab.client(Protocol::Http1).await.websocket(&url(SITE, "/socket"), &[]).await.unwrap();
    assert_echoes(&mut socket, &[2; 20_000]).await;
    assert_eq!(client.call("GET", &url(WEB, "/"), &[]).await.status, 401);

    soon(lab.edge.drain(Duration::from_secs(20))).await;
    let usage = Vec::from_iter(lab.manager.reports.lock().iter().flat_map(|report| report.usage.clone()));
    assert!(usage.iter().all(|usage| usage.cluster_id == "shop" && usage.organization_id == "acme"));
    let sent_bytes = usage.last().unwrap().sent_bytes;
    assert!((120_000..120_200).contains(&sent_bytes), "{sent_bytes}");
    assert_eq!(lab.metric("roadstead_edge_sent_bytes_total"), sent_bytes);
}

#[tokio::test]
async fn no_request_fails_during_a_drain() {
    let lab = Lab::start().await;
    let address = url(SITE, "/");
    let mut steady = lab.client(Protocol::Http1).await;
    assert_eq!(steady.call("GET", &address, &[]).await.status, 200);
    let mut socket = lab.client(Protocol::Http1).await.websocket(&url(SITE, "/socket"), &[]).await.unwrap();
    let mut uploads = Vec::new();
    for protocol in [Protocol::Http1, Protocol::Http2] {
        let (sender, body) = channel();
        let mut client = lab.client(protocol).await;
        let echo = client.send(request("POST", &url(SITE, "/echo"), &[], body)).await.unwrap().into_body();
        uploads.push((sender, echo, client));
    }

    let has_drained = Cell::new(false);
    let drain = async {
        lab.edge.drain(Duration::from_secs(600)).await;
        has_drained.set(true);
    };
    let visitors = async {
        // A busy connection learns of its end in a response.
        loop {
            let reply = steady.call("POST", &address, &[]).await;
            assert_eq!(reply.status, 200);
            if reply.header("connection") == ["close"] {
                break;
            }
        }
        assert_closes(&mut socket).await;

        for (sender, mut echo, _client) in uploads {
            assert!(!has_drained.get());
            sender.unbounded_send(Frame::data(Bytes::from("late"))).unwrap();
            assert_eq!(next_data(&mut echo).await, "late");
            drop(sender);
            soon(echo.collect()).await.unwrap();
        }
    };
    soon(futures::future::join(drain, visitors)).await;
    lab.wait_for_metric("roadstead_edge_tunnels", 0).await;
}
