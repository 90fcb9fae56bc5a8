//! Tests what a cell reports for metering.

use base_ids::ClusterId;
use fleet_model::ClusterQuery;
use fleet_model::billing::{MeteringQuery, MeteringReport};
use fleet_rpc::{Assignment, IssueTokenRequest, QueryClusterRequest};
use serde_json::json;

use crate::start_cell;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tenants_own_storage_is_not_metered() {
    let fixture = start_cell().await;
    let id = ClusterId::generate();
    let mut manager = fixture.manager();
    let server_name = fleet_model::server_name(&id);
    fixture.assign(id, Assignment { generation: 1, founding: true, ..crate::empty_assignment() }).await;
    let request = IssueTokenRequest {
        cluster_id: id.to_string(),
        user: "admin".to_owned(),
        groups: vec!["system:masters".to_owned()],
        lifetime_seconds: 600,
        ..IssueTokenRequest::default()
    };
    let issued = manager.issue_token(request).await.unwrap().into_inner();
    let address = fixture.cell.api_address;
    let client = reqwest::Client::builder()
        .no_proxy()
        .resolve(&server_name, address)
        .tls_certs_only([reqwest::Certificate::from_pem(issued.ca_pem.as_bytes()).unwrap()])
        .build()
        .unwrap();
    let volume = json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "nfs"}, "spec": {
        "accessModes": ["ReadWriteMany"], "capacity": {"storage": "1Ti"},
        "nfs": {"server": "nas.example.com", "path": "/"},
    }});
    let response = client
        .post(format!("https://{server_name}:{}/api/v1/persistentvolumes", address.port()))
        .bearer_auth(&issued.token)
        .header("content-type", "application/json")
        .body(volume.to_string())
        .send()
        .await
        .unwrap();
    assert_eq!(response.status().as_u16(), 201, "{:?}", response.text().await);

    let query = QueryClusterRequest {
        cluster_id: id.to_string(),
        name: MeteringQuery::NAME.to_owned(),
        json: serde_json::to_string(&MeteringQuery { with_backup: false }).unwrap(),
    };
    let response = manager.query_cluster(query).await.unwrap().into_inner();
    let report: MeteringReport = serde_json::from_str(&response.json).unwrap();
    assert_eq!(report.volume_bytes, Some(0));
    drop((client, manager));
    fixture.stop().await;
}
