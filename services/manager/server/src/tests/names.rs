//! The DNS names of clusters.

use fleet_model::fleet::ClusterSettings;
use manager_core::settings;
use manager_lifecycle::names;

use super::Harness;

scenarios!(domain_reaches_existing_clusters_and_cannot_be_replaced);

async fn domain_reaches_existing_clusters_and_cannot_be_replaced(harness: &Harness) {
    let state = &harness.manager.state;
    let change_to = async |endpoint: &str| {
        let settings = ClusterSettings { endpoint: endpoint.parse().ok(), ..ClusterSettings::default() };
        names::check_change(state, &settings).await.map_err(|error| error.to_string())?;
        state.db.put_fleet_settings(&settings, None).await.unwrap();
        settings::publish(state).await;
        Ok::<(), String>(())
    };

    for without_clusters in ["mistyped.example.com:443", "other.example.com:443", ""] {
        change_to(without_clusters).await.unwrap();
    }

    let organization = harness.organization("acme").await;
    let label = harness.cluster(organization.id, "web").await.dns_label();
    let operator = harness.operator_token().await;

    let too_long = format!("{}com:443", "a23456789.".repeat(22));
    for (endpoint, error, domain, port) in [
        ("", None, "roadstead.local", None),
        ("k8s.example.com:443", None, "k8s.example.com", Some("")),
        ("k8s.example.com:6443", None, "k8s.example.com", Some(":6443")),
        ("other.example.com:6443", Some("nodes use k8s.example.com"), "k8s.example.com", Some(":6443")),
        ("", Some("nodes use k8s.example.com"), "k8s.example.com", Some(":6443")),
        ("192.0.2.7:443", Some("must be a DNS name"), "k8s.example.com", Some(":6443")),
        (&too_long, Some("at most 219 characters"), "k8s.example.com", Some(":6443")),
    ] {
        match (change_to(endpoint).await, error) {
            (Ok(()), None) => {}
            (Err(actual), Some(expected)) => assert!(actual.contains(expected), "{actual}"),
            (actual, _) => panic!("{endpoint}: {actual:?}"),
        }

        let path = "/api/v1/organizations/acme/clusters/web";
        let cluster = harness.send(&operator, "GET", path, None).await.expect_status(200);
        assert_eq!(cluster.text("server_name"), format!("{label}.{domain}"));
        let expected = port.map(|port| format!("https://{label}.{domain}{port}"));
        assert_eq!(cluster.body["endpoint"].as_str(), expected.as_deref());
    }
}
