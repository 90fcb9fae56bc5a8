//! Tests that resources count and are metered until they are gone, and of the volumes that outlive their clusters.

use base_ids::{ClusterId, OrgId};
use cloud_interface::fake::ProviderCall;
use cloud_interface::{CloudError, CloudProvider, DesiredResource, ResourceSpec, VolumeSpec};
use fleet_model::billing::meters;
use fleet_model::volumes::{FinishHandoverQuery, HANDED_OVER_KIND, VolumesQuery};
use fleet_model::{ClusterQuery, Role};
use fleet_rpc::{CloudReport, CloudResource, DrainClusterResponse, MachineReport, NodePoolReport};
use manager_core::config::ManagerConfig;
use manager_core::mail::{MailConfig, MailDestination};
use manager_db::sql;
use manager_lifecycle::driver::drive;
use manager_operations::{cloud_sweep, retained_volumes};
use manager_recovery::journal;
use serde_json::{Value, json};

use super::cloud::{CloudFleet, WAIT, volume_item};
use super::recovery::{Site, restore};
use super::{Harness, TestCredentials};

scenarios!(
    with_site: machines_count_until_their_leader_confirms_their_end,
    a_retained_volume_stays_until_an_admin_deletes_it,
    the_operator_deletes_a_retained_volume_only_after_notice,
    the_sweep_never_deletes_the_retained_volume_of_an_organization,
    a_handover_needs_an_admin_and_the_owner_of_the_account,
);

const RED: &str = "/api/v1/organizations/red";
const GIB: u64 = 1 << 30;
const DAY_SECONDS: u64 = 24 * 3600;

/// The organization `red` with a plan and the cluster `demo`, which the fake cell leads.
struct Tenant {
    fleet: CloudFleet,
    id: OrgId,
    cluster: ClusterId,
    admin: TestCredentials,
    operator: TestCredentials,
}

impl Tenant {
    async fn start(config: ManagerConfig) -> Tenant {
        let fleet = Box::pin(CloudFleet::start(config)).await;
        let harness = &fleet.harness;
        let id = harness.organization("red").await.id;
        let operator = harness.operator_token().await;
        let admin = harness.token(Some(id), Role::Admin, None, None).await;
        let plan = json!({"name": "small", "limits": {"clusters": 1, "machines": 2, "volume_gib": 10}});
        harness.send(&operator, "POST", "/api/v1/fleet/plans", Some(plan)).await.expect_status(201);
        let subscription = format!("{RED}/subscription");
        harness
            .send(&operator, "PATCH", &subscription, Some(json!({"plan": "small"})))
            .await
            .expect_status(200);

        fleet.cell.accept_moves();
        let cluster = harness.cluster(id, "demo").await;
        drive(&harness.manager.state, cluster).await.unwrap();
        Tenant { fleet, id, cluster, admin, operator }
    }

    async fn send(&self, caller: &TestCredentials, line: &str, expected: u16) -> Value {
        let (method, path) = line.split_once(' ').unwrap_or((line, ""));
        self.fleet
            .harness
            .send(caller, method, &format!("{RED}{path}"), None)
            .await
            .expect_status(expected)
            .body
    }

    async fn used(&self, quota: &str) -> u64 {
        let quotas = self.send(&self.operator, "GET /quotas", 200).await;
        let quota = quotas["items"].as_array().unwrap().iter().find(|item| item["name"] == quota).unwrap();
        quota["used"].as_u64().unwrap()
    }

    /// Returns the quantity that the meters whose name starts with `prefix` gain in the next 100 seconds.
    async fn metered_in_100_seconds(&self, prefix: &str) -> u64 {
        let total = async || -> u64 {
            let statement = self.send(&self.operator, "GET /statements/2026-12", 200).await;
            let lines = statement["lines"].as_array().unwrap().iter();
            let lines = lines.filter(|line| line["meter"].as_str().unwrap().starts_with(prefix));
            lines.map(|line| line["quantity"].as_u64().unwrap()).sum()
        };
        let before = total().await;
        self.fleet.harness.advance(100);
        total().await - before
    }

    async fn create_volume(&self, token: &str) -> String {
        let spec = ResourceSpec {
            cluster: self.cluster,
            client_token: token.parse().unwrap(),
            id: None,
            name: String::new(),
            tags: Default::default(),
            desired: DesiredResource::Volume(VolumeSpec {
                size_bytes: GIB,
                retain: true,
                ..Default::default()
            }),
        };
        self.fleet.provider.ensure_resource(&spec).await.unwrap().id
    }

    /// Makes the cluster's leader respond to drains like this, and takes the next steps.
    async fn drain(&self, response: DrainClusterResponse) {
        self.fleet.cell.set_drain_response(response);
        drive(&self.fleet.harness.manager.state, self.cluster).await.unwrap();
    }

    /// Purges the cluster, whose leader reports that it has kept `volumes`.
    async fn purge(&self, volumes: &[&String]) {
        let created_unix_ms = self.fleet.harness.now().as_millisecond();
        let to_resource = |id: &&String| CloudResource {
            kind: "volume".to_owned(),
            id: (*id).clone(),
            name: "default/data".to_owned(),
            provider: "aws".to_owned(),
            kept: true,
            size_bytes: GIB,
            created_unix_ms,
            deleted_unix_ms: created_unix_ms,
        };
        let response = DrainClusterResponse {
            resources: volumes.iter().map(to_resource).collect(),
            ..Default::default()
        };
        self.fleet.cell.set_drain_response(response.clone());
        self.send(&self.admin, "DELETE /clusters/demo?purge=true", 202).await;
        self.drain(response).await;
        self.send(&self.admin, "GET /clusters/demo", 404).await;
    }

    async fn retained_ids(&self) -> Vec<String> {
        let page = self.send(&self.operator, "GET /retained-volumes", 200).await;
        page["items"].as_array().unwrap().iter().map(|item| item["id"].as_str().unwrap().to_owned()).collect()
    }
}

async fn machines_count_until_their_leader_confirms_their_end(site: &mut Site) {
    let red = Tenant::start(Harness::config(site.database())).await;
    let harness = &red.fleet.harness;
    let pools = format!("{RED}/clusters/demo/nodepools");
    let create = async |name: &str, expected| {
        let pool = json!({"name": name, "size": 2, "provider": "aws"});
        harness.send(&red.admin, "POST", &pools, Some(pool)).await.expect_status(expected)
    };
    let report = async |pool: Option<NodePoolReport>| {
        drive(&harness.manager.state, red.cluster).await.unwrap();
        let node_pools = pool.into_iter().collect();
        red.fleet.cell.lead(red.cluster, 1, Some(CloudReport { node_pools, ..Default::default() }));
    };

    // A pool that shrinks before its first report may have all of its machines.
    let id = create("a", 201).await.text("id");
    harness
        .send(&red.admin, "PATCH", &format!("{pools}/a"), Some(json!({"size": 0})))
        .await
        .expect_status(200);
    assert_eq!(red.used("machines").await, 2);
    let machines = vec![MachineReport { state: "deleting".to_owned(), ..Default::default() }];
    report(Some(NodePoolReport { id: id.clone(), machines, ..Default::default() })).await;
    WAIT.assert("the report frees one machine", async || red.used("machines").await == 1).await;

    // A leader without controllers does not end a pool's deletion. The other pool shows that its report was stored.
    let other = json!({"name": "other", "size": 0, "provider": "aws"});
    let other = harness.send(&red.admin, "POST", &pools, Some(other)).await.expect_status(201).text("id");
    red.send(&red.admin, "DELETE /clusters/demo/nodepools/a", 202).await;
    report(Some(NodePoolReport { id: other, message: "stored".to_owned(), ..Default::default() })).await;
    let get_other = async || red.send(&red.admin, "GET /clusters/demo/nodepools/other", 200).await;
    WAIT.assert("the report is stored", async || get_other().await["message"] == "stored").await;
    assert_eq!(red.used("machines").await, 1);
    report(Some(NodePoolReport { id, ..Default::default() })).await;
    WAIT.assert("the pool is gone", async || red.used("machines").await == 0).await;

    // A deletion that hangs frees nothing. After it, only the volumes are metered.
    create("b", 201).await;
    let hanging = DrainClusterResponse { left: 2, volume_bytes: GIB, ..Default::default() };
    let stopped = DrainClusterResponse { left: 0, has_storage: true, ..hanging.clone() };
    let observe = async || {
        let quotas = [red.used("clusters").await, red.used("machines").await, red.used("volume_gib").await];
        let control_plane = red.metered_in_100_seconds("control_plane").await;
        (quotas, control_plane, red.metered_in_100_seconds(meters::VOLUME).await)
    };
    red.fleet.cell.set_drain_response(hanging.clone());
    red.send(&red.admin, "DELETE /clusters/demo", 202).await;
    red.drain(hanging.clone()).await;
    assert_eq!(observe().await, ([1, 2, 10], 100, 102_400));
    red.drain(stopped).await;
    assert_eq!(observe().await, ([0, 0, 10], 0, 102_400));

    // The same holds for a purge.
    let name = "demo".parse().unwrap();
    assert!(harness.manager.state.db.undelete_cluster(red.cluster, &name, harness.now()).await.unwrap());
    red.fleet.cell.set_drain_response(hanging.clone());
    red.send(&red.admin, "DELETE /clusters/demo?purge=true", 202).await;
    red.drain(hanging).await;
    assert_eq!(observe().await, ([1, 2, 10], 100, 102_400));
    let cluster = Some(json!({"name": "next"}));
    let refused =
        harness.send(&red.admin, "POST", &format!("{RED}/clusters"), cluster).await.expect_status(409);
    assert!(refused.text("detail").contains("exceeded quota for clusters"), "{refused:?}");
    red.drain(DrainClusterResponse::default()).await;
    assert_eq!(observe().await, ([0, 0, 0], 0, 0));
    red.fleet.harness.stop().await;
}

async fn a_retained_volume_stays_until_an_admin_deletes_it(site: &mut Site) {
    let config = site.config(None);
    let red = Tenant::start(config.clone()).await;
    let harness = &red.fleet.harness;
    let state = &harness.manager.state;
    let volume = red.create_volume("one").await;
    journal::sync(state).await.unwrap();
    let old_dump = state.db.dump().await.unwrap().bytes;
    red.purge(&[&volume]).await;

    let check_retained = async || {
        assert_eq!(red.retained_ids().await, std::slice::from_ref(&volume));
        assert_eq!(red.used("volume_gib").await, 1);
        assert_eq!(red.metered_in_100_seconds(meters::VOLUME).await, 102_400);
    };
    check_retained().await;
    let refused = red.send(&red.operator, "POST /retained-volume-notices", 409).await;
    assert!(refused["detail"].as_str().unwrap().contains("cannot send the notice"), "{refused}");
    let cluster = Some(json!({"name": "next"}));
    let refused =
        harness.send(&red.admin, "POST", &format!("{RED}/clusters"), cluster).await.expect_status(409);
    assert!(refused.text("detail").contains("delete a retained volume"), "{refused:?}");
    let refused = red.send(&red.operator, "DELETE", 409).await;
    assert!(refused["detail"].as_str().unwrap().contains("retained volumes"), "{refused}");

    // The journal brings the volume back into a restored database, and the hourly checks keep it.
    journal::sync(state).await.unwrap();
    restore(&config.database, &old_dump).await;
    journal::sync(state).await.unwrap();
    state.db.repair_usage(harness.now()).await.unwrap();
    retained_volumes::forget_deleted(state, false).await.unwrap();
    check_retained().await;

    let item = format!("retained-volumes/aws/{volume}");
    let blue = harness.organization("blue").await.id;
    let stranger = harness.token(Some(blue), Role::Admin, None, None).await;
    harness
        .send(&stranger, "DELETE", &format!("/api/v1/organizations/blue/{item}"), None)
        .await
        .expect_status(404);
    let developer = harness.token(Some(red.id), Role::Developer, None, None).await;
    red.send(&developer, &format!("DELETE /{item}"), 403).await;
    red.fleet.provider.fail(ProviderCall::DeleteResource, CloudError::Unavailable("down".to_owned()));
    red.send(&red.admin, &format!("DELETE /{item}"), 503).await;
    check_retained().await;

    red.send(&red.admin, &format!("DELETE /{item}"), 204).await;
    assert!(red.fleet.provider.resources().is_empty() && red.retained_ids().await.is_empty());
    assert_eq!(red.used("volume_gib").await, 0);
    assert_eq!(red.metered_in_100_seconds(meters::VOLUME).await, 0);
    red.send(&red.operator, "DELETE", 204).await;
    red.fleet.harness.stop().await;
}

async fn the_operator_deletes_a_retained_volume_only_after_notice(site: &mut Site) {
    let dir = tempfile::tempdir().unwrap();
    let mailbox = dir.path().join("mail");
    let destination = MailDestination::Directory(mailbox.clone());
    let mail = Some(MailConfig { from: "mail@roadstead.test".to_owned(), destination });
    let red = Tenant::start(ManagerConfig { mail, ..Harness::config(site.database()) }).await;
    let harness = &red.fleet.harness;
    let volume = red.create_volume("one").await;
    let delete = format!("DELETE /retained-volumes/aws/{volume}");
    let notify = "POST /retained-volume-notices";

    // A notice from before a recovery of the cluster counts neither during its purge nor after it.
    let db = &harness.manager.state.db;
    let adopted = sql("INSERT INTO retained_volumes
             (organization_id, provider, resource_id, kind, name, cluster_id, cluster_name, size_bytes, retained_ms,
              notified_ms)
         VALUES ($1, 'aws', $2, 'volume', '', $3, '', 0, $4, 0)");
    db.run(adopted.bind(red.id).bind(&volume).bind(red.cluster).bind(harness.now())).await.unwrap();
    red.fleet.cell.set_drain_response(DrainClusterResponse { left: 1, ..Default::default() });
    red.send(&red.admin, "DELETE /clusters/demo?purge=true", 202).await;
    red.send(&red.operator, &delete, 409).await;
    red.drain(DrainClusterResponse::default()).await;
    red.send(&red.admin, "GET /clusters/demo", 404).await;
    red.send(&red.operator, &delete, 409).await;

    // No period starts without an admin member.
    red.send(&red.operator, notify, 409).await;
    harness.member("red", "ann@red.example", "admin").await;

    // Neither age nor a notice that reached no admin counts.
    std::fs::remove_dir_all(&mailbox).unwrap();
    std::fs::write(&mailbox, "not a directory").unwrap();
    red.send(&red.operator, notify, 503).await;
    harness.advance(40 * DAY_SECONDS);
    red.send(&red.operator, &delete, 409).await;

    std::fs::remove_file(&mailbox).unwrap();
    red.send(&red.admin, notify, 403).await;
    red.send(&red.operator, notify, 200).await;
    let message = std::fs::read_dir(&mailbox).unwrap().next().unwrap().unwrap().path();
    let message = std::fs::read_to_string(message).unwrap();
    assert!(message.contains("To: ann@red.example") && message.contains("30 days"), "{message}");

    harness.advance(30 * DAY_SECONDS - 1);
    red.send(&red.operator, &delete, 409).await;
    assert_eq!(red.fleet.provider.count(ProviderCall::DeleteResource), 0);
    harness.advance(1);
    red.send(&red.operator, &delete, 204).await;
    assert!(red.fleet.provider.resources().is_empty());

    let events = red.send(&red.admin, "GET /audit-events", 200).await;
    for (action, status) in [("retained-volume-notices.create", 200), ("retained-volumes.delete", 204)] {
        let is_match = |event: &Value| {
            event["action"] == action && event["status"] == status && event["actor"]["operator"] == true
        };
        assert!(events["items"].as_array().unwrap().iter().any(is_match), "{action} is not in {events}");
    }
    red.fleet.harness.stop().await;
}

async fn the_sweep_never_deletes_the_retained_volume_of_an_organization(site: &mut Site) {
    let red = Tenant::start(Harness::config(site.database())).await;
    let harness = &red.fleet.harness;
    let state = &harness.manager.state;
    let provider = &red.fleet.provider;
    let role_arn = "arn:aws:iam::1:role/r";
    let account = json!({"name": "aws", "role_arn": role_arn});
    harness
        .send(&red.admin, "POST", &format!("{RED}/cloud-accounts"), Some(account))
        .await
        .expect_status(201);

    // The purge does not record a volume in the organization's own account.
    let own = "in-own-account".to_owned();
    red.purge(&[&own]).await;
    assert!(red.retained_ids().await.is_empty());
    red.fleet.cell.remove_replica(red.cluster);

    // The operator's account has two volumes that no ledger has reported, and one whose organization is gone.
    let [named, unnamed] = [red.create_volume("one").await, red.create_volume("two").await];
    let ownerless = "ownerless".to_owned();
    let in_operator_account =
        [(&named, red.cluster), (&unnamed, red.cluster), (&ownerless, ClusterId::generate())];
    provider
        .set_inventory(None, in_operator_account.map(|(id, cluster)| volume_item(id, cluster, true)).into());
    provider.set_inventory(Some(role_arn), vec![volume_item(&own, red.cluster, true)]);

    let delete = async |organization: Option<&str>, id: &str| {
        let item = json!({"provider": "aws", "organization": organization, "kind": "volume", "id": id});
        let request = Some(json!({"items": [item], "confirm": true}));
        let response =
            harness.send(&red.operator, "POST", "/api/v1/fleet/cloud-orphans/deletions", request).await;
        response.expect_status(200).body["items"][0]["error"].is_null()
    };
    assert!(!delete(Some("red"), &own).await && !delete(None, &named).await);
    assert_eq!(red.retained_ids().await, std::slice::from_ref(&named));
    cloud_sweep::sweep(state).await.unwrap();
    assert_eq!(red.retained_ids().await, [named, unnamed.clone()]);
    assert_eq!(red.used("volume_gib").await, 2);
    assert!(!delete(None, &unnamed).await);
    assert_eq!(provider.count(ProviderCall::DeleteInventoryItem), 0);
    assert!(delete(None, &ownerless).await);

    // A volume is forgotten only if its provider says that it is gone.
    state
        .db
        .run(
            sql("UPDATE retained_volumes SET provider = 'unreachable' WHERE resource_id = $1").bind(&unnamed),
        )
        .await
        .unwrap();
    for resource in provider.resources() {
        provider.delete_resource(red.cluster, resource.kind, &resource.id).await.unwrap();
    }
    retained_volumes::forget_deleted(state, false).await.unwrap();
    assert_eq!(red.retained_ids().await, [unnamed]);
    red.fleet.harness.stop().await;
}

async fn a_handover_needs_an_admin_and_the_owner_of_the_account(site: &mut Site) {
    let red = Tenant::start(Harness::config(site.database())).await;
    let CloudFleet { harness, cell, provider, .. } = &red.fleet;
    let [first, second] = [red.create_volume("one").await, red.create_volume("two").await];
    let report = |first_state: &str| {
        let volumes = [(&first, first_state), (&second, "ready")].map(|(id, state)| {
            json!({
                "id": id, "kind": "volume", "provider": "aws", "state": state, "claim": "default/data",
                "size_bytes": GIB, "zone": "", "retain": false, "created_at": harness.now(),
            })
        });
        cell.set_query_response(VolumesQuery::NAME, json!(volumes).to_string());
    };
    let hand_over = |id: &str| format!("POST /clusters/demo/volumes/{id}/hand-over");
    let approve = |id: &str| format!("POST /clusters/demo/volumes/{id}/approve-handover");
    cell.set_query_response(FinishHandoverQuery::NAME, "null".to_owned());
    report("ready");

    // Neither an admin nor the operator can do it alone, and an approval is for one volume.
    harness.member("red", "alice@red.example", "admin").await;
    let refusal = red.send(&red.admin, &hand_over(&first), 409).await;
    assert!(refusal.to_string().contains("approve-handover"), "{refusal}");
    red.send(&red.admin, &approve(&first), 403).await;
    red.send(&red.operator, &approve("unknown"), 404).await;
    for _ in 0..2 {
        red.send(&red.operator, &approve(&first), 204).await;
    }
    red.send(&red.operator, &hand_over(&first), 403).await;
    red.send(&red.admin, &hand_over(&second), 409).await;
    report("deleting");
    red.send(&red.admin, &hand_over(&first), 409).await;
    assert_eq!(provider.count(ProviderCall::HandOverVolume), 0);

    // The manager calls the cell only after the provider has confirmed the handover.
    report("ready");
    provider.fail(ProviderCall::HandOverVolume, CloudError::still_attached(&first));
    red.send(&red.admin, &hand_over(&first), 409).await;
    provider.lose_response(ProviderCall::HandOverVolume);
    red.send(&red.admin, &hand_over(&first), 503).await;
    assert_eq!(cell.take_query(FinishHandoverQuery::NAME), None);
    for state in ["ready", "handed_over"] {
        report(state);
        red.send(&red.admin, &hand_over(&first), 204).await;
        assert_eq!(cell.take_query(FinishHandoverQuery::NAME), Some(json!({"volume_id": first}).to_string()));
        assert_eq!(provider.count(ProviderCall::HandOverVolume), 3, "{state}");
    }

    // An organization needs no approval in its own account.
    let blue = harness.organization("blue").await.id;
    let admin = harness.token(Some(blue), Role::Admin, None, None).await;
    let account = json!({"name": "aws", "role_arn": "arn:aws:iam::1:role/r"});
    let send = async |path: &str, body| {
        harness.send(&admin, "POST", &format!("/api/v1/organizations/blue{path}"), body).await
    };
    send("/cloud-accounts", Some(account)).await.expect_status(201);
    let cluster = harness.cluster(blue, "demo").await;
    drive(&harness.manager.state, cluster).await.unwrap();

    // Its cell names a volume of another cluster, which the provider refuses.
    let refusal = send(&format!("/clusters/demo/volumes/{second}/hand-over"), None).await.expect_status(409);
    assert!(refusal.text("detail").contains("has no volume"), "{refusal:?}");
    assert!(provider.last_scope().access.role.is_some_and(|role| role.belongs_to(blue)));
    assert_eq!(provider.handed_over_volumes(), std::slice::from_ref(&first));

    // A purge does not turn the volume into a retained one.
    let line = CloudResource {
        kind: HANDED_OVER_KIND.to_owned(),
        id: first,
        provider: "aws".to_owned(),
        kept: true,
        created_unix_ms: harness.now().as_millisecond(),
        ..Default::default()
    };
    let response = DrainClusterResponse { resources: vec![line], ..Default::default() };
    cell.set_drain_response(response.clone());
    red.send(&red.admin, "DELETE /clusters/demo?purge=true", 202).await;
    red.drain(response).await;
    red.send(&red.admin, "GET /clusters/demo", 404).await;
    assert!(red.retained_ids().await.is_empty());
    red.fleet.harness.stop().await;
}
