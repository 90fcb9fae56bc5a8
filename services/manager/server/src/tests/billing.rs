//! Tests of quotas, rate limits, suspension, metering and statements.

use std::assert_matches;

use base_brake::TestBrake;
use base_ids::{ClusterId, OrgId};
use base_poll::Wait;
use fleet_model::billing::{
    BalancerDemand, BillingStatement, MeteredResource, PriceList, StatementLine, meters,
};
use fleet_model::{ClusterDirectives, ClusterState, OperationKind, Role};
use fleet_rpc::Assignment;
use futures::future::join_all;
use manager_db::{DbError, DocumentOwner, UsageLevel, sql};
use manager_lifecycle::driver::prepare_assignment;
use manager_lifecycle::operations::new_operation;
use serde_json::{Value, json};

use super::scenario::{Backend, run_with_manager};
use super::{Harness, TestCredentials};

scenarios!(
    quotas_hold_under_concurrency,
    blocked_drains_do_not_raise_the_quota,
    requests_are_limited_by_rate_and_suspension,
    statements_count_every_second_once,
    past_usage_keeps_its_price_and_currency,
    prices_follow_the_plan_and_the_shape_of_a_cluster,
    a_plan_with_scheduled_prices_shows_its_present_ones,
    the_prices_of_release_0_1_give_the_same_bills,
    the_forecast_follows_recent_days,
    one_export_has_the_charges_of_all_organizations,
    charges_outlive_their_organization,
    the_rounded_lines_add_up_to_the_total,
    an_outage_lowers_the_availability,
    a_past_outage_is_recorded_once_with_its_own_times,
);

const RED: &str = "/api/v1/organizations/red";
const HOUR: u64 = 3600;

/// Gives the organization `red` a new plan, and returns an operator's credentials.
pub(super) async fn subscribe(harness: &Harness, limits: Value) -> TestCredentials {
    let operator = harness.operator_token().await;
    let plan = json!({"name": "small", "limits": limits});
    harness.send(&operator, "POST", "/api/v1/fleet/plans", Some(plan)).await.expect_status(201);
    let path = format!("{RED}/subscription?confirm=true");
    harness.send(&operator, "PATCH", &path, Some(json!({"plan": "other"}))).await.expect_status(409);
    harness.send(&operator, "PATCH", &path, Some(json!({"plan": "small"}))).await.expect_status(200);
    operator
}

async fn assignment(harness: &Harness, id: ClusterId) -> Assignment {
    let state = &harness.manager.state;
    let row = state.db.cluster_row(id).await.unwrap().unwrap();
    prepare_assignment(state, &row).await.unwrap().1
}

/// Records that the leader of a deleted cluster has drained it.
async fn confirm_deletion(harness: &Harness, id: ClusterId) {
    let db = &harness.manager.state.db;
    let row = db.cluster_row(id).await.unwrap().unwrap();
    db.finish_retained_deletion(&row, true, "deleted", harness.now()).await.unwrap();
}

async fn quotas_hold_under_concurrency(harness: &Harness) {
    let state = &harness.manager.state;
    let red = harness.organization("red").await;
    let first = harness.cluster(red.id, "first").await;
    let second = harness.cluster(red.id, "second").await;
    let limits =
        json!({"clusters": 4, "replicas": 5, "machines": 5, "load_balancers": 3, "storage_mib": 400});
    let operator = subscribe(harness, limits).await;

    let template = state.db.cluster_row(first).await.unwrap().unwrap().cluster;
    let insert = |number: u32| {
        let mut cluster = template.clone();
        (cluster.id, cluster.name) = (ClusterId::generate(), format!("new-{number}").parse().unwrap());
        let operation = new_operation(state, red.id, OperationKind::ClusterCreate, &cluster);
        async move { state.db.insert_cluster(red.id, &Default::default(), &cluster, &operation, None).await }
    };
    let refusals: Vec<DbError> =
        join_all((0..6).map(insert)).await.into_iter().filter_map(Result::err).collect();
    assert_eq!(refusals.len(), 4, "{refusals:?}");
    assert!(refusals[0].to_string().contains("clusters: limit 4, used 4, requested 1"), "{refusals:?}");

    let admin = harness.token(Some(red.id), Role::Admin, None, None).await;
    let create_pool = |(cluster, name): (&str, &str)| {
        let path = format!("{RED}/clusters/{cluster}/nodepools");
        let body = json!({"name": name, "size": 2});
        let admin = &admin;
        async move { harness.send(admin, "POST", &path, Some(body)).await.status.as_u16() }
    };
    let pools = [("first", "a"), ("first", "b"), ("second", "a"), ("second", "b")];
    let mut statuses = join_all(pools.map(create_pool)).await;
    statuses.sort_unstable();
    assert_eq!(statuses, [201, 201, 409, 409]);

    let mut placement = state.db.placement(first).await.unwrap().unwrap();
    placement.replicas.desired = 3;
    let resized = state.db.change_replicas(&placement, &Default::default(), None).await;
    assert_matches!(resized, Err(DbError::QuotaExceeded(_)));

    // The second cluster gets the first one's grant only after that cell has confirmed the lower one.
    for (cluster, [existing, desired, granted], expected) in [
        (first, [0, 2, 0], 2),
        (second, [0, 2, 0], 1),
        (first, [0, 0, 2], 0),
        (second, [1, 2, 1], 1),
        (first, [0, 0, 0], 0),
        (second, [1, 2, 1], 2),
    ] {
        state
            .db
            .grant_load_balancers(red.id, cluster, BalancerDemand { existing, desired, granted })
            .await
            .unwrap();
        let directives =
            ClusterDirectives::from_json(&assignment(harness, cluster).await.directives_json).unwrap();
        assert_eq!(
            (directives.limits.granted_load_balancers, directives.limits.storage_mib),
            (expected, Some(100))
        );
    }

    let quotas = harness.send(&operator, "GET", &format!("{RED}/quotas"), None).await.expect_status(200);
    assert_eq!(quotas.body["items"][5], json!({"name": "machines", "limit": 5, "used": 4}));
    // Shrinking the pools frees no quota while their machines still run.
    let machine = json!({"id": "m", "name": "m", "state": "joined"});
    for (machines, expected) in [(json!([machine, machine]), 4), (json!([]), 2)] {
        let shrink = sql("UPDATE node_pools SET size = 1, machines = $1");
        state.db.run(shrink.bind(machines.to_string())).await.unwrap();
        assert_eq!(state.db.organization_usage(red.id).await.unwrap().machines, expected);
    }
    harness.send(&operator, "DELETE", "/api/v1/fleet/plans/small", None).await.expect_status(409);

    // A deleted cluster keeps its share of the storage.
    harness.send(&admin, "DELETE", &format!("{RED}/clusters/second"), None).await.expect_status(202);
    confirm_deletion(harness, second).await;
    let refusal = insert(6).await.unwrap_err().to_string();
    assert!(refusal.contains("storage_mib: limit 400, used 400"), "{refusal}");
}

async fn blocked_drains_do_not_raise_the_quota(harness: &Harness) {
    let db = &harness.manager.state.db;
    let red = harness.organization("red").await;
    harness.cluster(red.id, "demo").await;
    subscribe(harness, json!({"machines": 2})).await;
    let admin = harness.token(Some(red.id), Role::Admin, None, None).await;
    let pools = format!("{RED}/clusters/demo/nodepools");
    harness.send(&admin, "POST", &pools, Some(json!({"name": "a", "size": 2}))).await.expect_status(201);

    let machine = json!({"id": "m", "name": "m", "state": "deleting"});
    for (existing, size, expected) in [
        // The extra machine of a rolling replacement does not become part of the pool's size.
        (3, 3, 409),
        (3, 0, 200),
        // A mistake can be undone while the machines drain, but that cannot be repeated to collect more of them.
        (2, 2, 200),
        (4, 0, 200),
        (4, 1, 409),
        (0, 2, 200),
    ] {
        let machines = Value::Array(vec![machine.clone(); existing]);
        db.run(sql("UPDATE node_pools SET machines = $1").bind(machines.to_string())).await.unwrap();
        let response =
            harness.send(&admin, "PATCH", &format!("{pools}/a"), Some(json!({"size": size}))).await;
        assert_eq!(response.status.as_u16(), expected, "{existing} machines, size {size}: {response:?}");
        assert!(expected == 200 || response.text("detail").contains("blocked drains"), "{response:?}");
    }
}

async fn requests_are_limited_by_rate_and_suspension(harness: &Harness) {
    let red = harness.organization("red").await;
    let id = harness.cluster(red.id, "demo").await;
    let admin = harness.token(Some(red.id), Role::Admin, None, None).await;
    let operator = subscribe(harness, json!({"requests_per_minute": 2})).await;
    let cluster = format!("{RED}/clusters/demo");
    let subscription = format!("{RED}/subscription");
    for _ in 0..2 {
        harness.send(&admin, "GET", &cluster, None).await.expect_status(200);
    }
    let refused = harness.send(&admin, "GET", &cluster, None).await.expect_status(429);
    assert_eq!(refused.header("retry-after"), Some("31"));
    harness.advance(30);
    harness.send(&admin, "GET", &cluster, None).await.expect_status(200);

    for (suspended, status, reason) in
        [(true, 403, Some("its organization is suspended: unpaid")), (false, 200, None)]
    {
        let patch = json!({"plan": null, "suspended": suspended, "suspension_reason": "unpaid"});
        harness.send(&operator, "PATCH", &subscription, Some(patch)).await.expect_status(200);
        harness.send(&admin, "GET", &cluster, None).await.expect_status(200);
        harness
            .send(&admin, "PATCH", &cluster, Some(json!({"labels": {"a": "b"}})))
            .await
            .expect_status(status);
        assert_eq!(assignment(harness, id).await.hibernated.as_deref(), reason);
        let report = harness.send(&operator, "GET", &format!("{cluster}/status"), None).await.body;
        let unavailable =
            json!({"type": "Available", "status": "False", "message": "the organization is suspended"});
        assert_eq!(report["conditions"][0] == unavailable, suspended, "{report}");
    }
}

async fn statements_count_every_second_once(harness: &Harness) {
    let state = &harness.manager.state;
    let red = harness.organization("red").await;
    let operator = harness.operator_token().await;
    let created_at = harness.now();
    let id = harness.cluster(red.id, "demo").await;
    let prices =
        json!({"control_plane_active_hour": 2, "machine_types": [{"name": "large", "machine_hour": 4}]});
    harness.send(&operator, "PATCH", "/api/v1/fleet/prices", Some(prices)).await.expect_status(200);

    harness.advance(5400);
    let idle = [(id, vec![UsageLevel::control_plane(meters::IDLE)])];
    let machine = MeteredResource {
        kind: "machine".to_owned(),
        id: "m-1".to_owned(),
        provider: "local".to_owned(),
        machine_type: "large".to_owned(),
        spot: false,
        created_at,
        deleted_at: Some(harness.now()),
    };
    // A manager that takes over repeats the writes, and one whose clock was wrong has written into the future.
    let future = harness.now() + base_clock::SignedDuration::from_hours(24);
    for at in [future, harness.now(), harness.now()] {
        state.db.record_levels(red.id, &idle, at).await.unwrap();
        state.db.record_resources(red.id, id, std::slice::from_ref(&machine), at).await.unwrap();
    }
    harness.advance(100);
    harness.send(&operator, "DELETE", &format!("{RED}/clusters/demo"), None).await.expect_status(202);
    assert_eq!(state.db.cluster_row(id).await.unwrap().unwrap().cluster.state, ClusterState::Deleted);
    confirm_deletion(harness, id).await;

    // New prices leave the previous month as it was.
    harness.advance(40 * 24 * 3600);
    let prices = json!({"control_plane_active_hour": 9});
    harness.send(&operator, "PATCH", "/api/v1/fleet/prices", Some(prices)).await.expect_status(200);
    for (query, meter, expected) in [
        ("", meters::ACTIVE, vec![5400]),
        ("", meters::IDLE, vec![100]),
        ("", meters::MACHINE, vec![5400]),
        ("?hourly=true&day=1", meters::ACTIVE, vec![3600, 1800]),
    ] {
        let path = format!("{RED}/statements/2026-12{query}");
        let statement = harness.send(&operator, "GET", &path, None).await.expect_status(200).body;
        let lines = statement["lines"].as_array().unwrap().iter().filter(|line| line["meter"] == meter);
        let quantities: Vec<u64> = lines.map(|line| line["quantity"].as_u64().unwrap()).collect();
        assert_eq!((quantities, statement["total"].as_f64()), (expected, Some(9.0)), "{path}: {statement}");
    }
    let next_month = harness.send(&operator, "GET", &format!("{RED}/statements/2027-01"), None).await;
    assert_eq!(next_month.body["lines"], json!([]));

    let request = json!({"node_pools": [{"size": 2, "machine_type": "large"}]});
    let estimate = harness.send(&operator, "POST", &format!("{RED}/estimates"), Some(request)).await;
    assert_eq!(estimate.expect_status(200).body["total"].as_f64(), Some(730.0 * 17.0));

    let prices = json!({"machine_types": [{"name": "large", "machine_hour": 4, "spot_machine_hour": 1}]});
    harness.send(&operator, "PATCH", "/api/v1/fleet/prices", Some(prices)).await.expect_status(200);
    let config = json!({"capacity_type": "spot", "autoscaling": {"max_size": 5}});
    let request = json!({"node_pools": [{"size": 0, "machine_type": "large", "config": config}]});
    let estimate = harness.send(&operator, "POST", &format!("{RED}/estimates"), Some(request)).await;
    assert_eq!(estimate.expect_status(200).body["total"].as_f64(), Some(730.0 * 14.0));
}

/// Sends an operator's requests about prices and about the bill of `red`.
pub(super) struct BillingClient<'a> {
    harness: &'a Harness,
    operator: TestCredentials,
}

impl BillingClient<'_> {
    pub(super) async fn new(harness: &Harness) -> BillingClient<'_> {
        BillingClient { harness, operator: harness.operator_token().await }
    }

    pub(super) async fn send(&self, method: &str, path: &str, body: Option<Value>, status: u16) -> Value {
        self.harness
            .send(&self.operator, method, &format!("/api/v1/{path}"), body)
            .await
            .expect_status(status)
            .body
    }

    pub(super) async fn patch(&self, path: &str, body: Value) {
        self.send("PATCH", path, Some(body), 200).await;
    }

    pub(super) async fn statement(&self, period: &str) -> Value {
        self.send("GET", &format!("organizations/red/statements/{period}"), None, 200).await
    }

    /// Returns each line that costs something, as it reads on the bill.
    pub(super) async fn charges(&self, period: &str) -> Vec<String> {
        let statement: BillingStatement = serde_json::from_value(self.statement(period).await).unwrap();
        let charged = statement.lines.iter().filter(|line| line.amount > 0.0);
        let text = |line: &StatementLine| {
            let StatementLine { description, usage, unit_price, amount, currency, .. } = line;
            format!("{description}: {usage} x {unit_price} = {amount} {currency}")
        };
        charged.map(text).collect()
    }
}

/// Adds a cluster, and starts its usage without waiting for the meter.
pub(super) async fn metered_cluster(harness: &Harness, organization: OrgId, name: &str) -> ClusterId {
    let id = harness.cluster(organization, name).await;
    harness.manager.state.db.record_levels(organization, &[(id, Vec::new())], harness.now()).await.unwrap();
    id
}

async fn past_usage_keeps_its_price_and_currency(harness: &Harness) {
    let client = BillingClient::new(harness).await;
    let red = harness.organization("red").await;
    metered_cluster(harness, red.id, "demo").await;

    // The first hour is free, in the default currency.
    for (prices, hours) in [
        (json!({}), 1),
        (json!({"currency": "JPY", "control_plane_active_hour": 43}), 1),
        (json!({"currency": "EUR", "control_plane_active_hour": 1}), 2),
        (json!({"machine_hour": 5}), 1),
        (json!({"control_plane_active_hour": 2}), 4),
        (json!({"control_plane_active_hour": 99, "start_date": "2026-12-20"}), 0),
        (json!({"control_plane_active_hour": 3, "start_date": "2026-12-02"}), 0),
    ] {
        client.patch("fleet/prices", prices).await;
        harness.advance(hours * HOUR);
    }
    let prices = client.send("GET", "organizations/red/prices", None, 200).await;
    assert_eq!(prices["current"]["control_plane_active_hour"], 2.0);
    assert_eq!(prices["next"]["start"], "2026-12-02T00:00:00Z");
    assert_eq!(client.send("GET", "fleet/prices?current=true", None, 200).await, prices["current"]);
    assert_eq!(client.send("GET", "fleet/prices", None, 200).await, prices["next"]["prices"]);

    harness.advance(20 * HOUR);
    let expected = [
        "Control plane, active: 19 x 2 = 38 EUR",
        "Control plane, active: 5 x 3 = 15 EUR",
        "Control plane, active: 3 x 1 = 3 EUR",
        "Control plane, active: 1 x 43 = 43 JPY",
    ];
    assert_eq!(client.charges("2026-12").await, expected);
    let statement = client.statement("2026-12").await;
    assert_eq!((&statement["total"], &statement["currency"]), (&json!(56.0), &json!("EUR")));
    assert_eq!(statement["other_currencies"], json!([{"currency": "JPY", "total": 43.0, "forecast": 43.0}]));
    // The change that was scheduled for the 20th has been replaced.
    assert_eq!(statement["forecast"], 56.0 + 3.0 * (744.0 - 29.0));
    assert_eq!(client.statement("2026-12?hourly=true").await["total"], 56.0);

    // Neither a new date nor the old one reaches into the past.
    client.send("PATCH", "fleet/prices", Some(json!({"start_date": "2026-12-01"})), 422).await;
    client.patch("fleet/prices", json!({"control_plane_active_hour": 1000})).await;
    assert_eq!(client.charges("2026-12").await, expected);
}

async fn a_plan_with_scheduled_prices_shows_its_present_ones(harness: &Harness) {
    let client = BillingClient::new(harness).await;
    client.send("POST", "fleet/plans", Some(json!({"name": "team"})), 201).await;

    for (prices, expected) in [
        (json!({"machine_hour": 1, "start_date": "2026-12-20"}), json!(null)),
        (json!({"machine_hour": 2, "start_date": null}), json!(2.0)),
        (json!({"machine_hour": 3, "start_date": "2026-12-20"}), json!(2.0)),
    ] {
        client.patch("fleet/plans/team", json!({"prices": prices})).await;
        let plan = client.send("GET", "fleet/plans/team?current=true", None, 200).await;
        assert_eq!(plan["prices"]["machine_hour"], expected, "{prices}");
    }
    assert_eq!(client.send("GET", "fleet/plans/team", None, 200).await["prices"]["machine_hour"], 3.0);
}

async fn prices_follow_the_plan_and_the_shape_of_a_cluster(harness: &Harness) {
    let state = &harness.manager.state;
    let client = BillingClient::new(harness).await;
    let red = harness.organization("red").await;
    let id = metered_cluster(harness, red.id, "demo").await;
    client.patch("fleet/prices", json!({"control_plane_active_hour": 1})).await;
    let prices =
        json!({"control_plane_active_hour": 10, "replicated_active_hour": 20, "dedicated_cell_hour": 100});
    client.send("POST", "fleet/plans", Some(json!({"name": "team", "prices": prices})), 201).await;

    let invalid = json!({"limits": {"clusters": 7}, "prices": {"machine_hour": -1}});
    client.send("PATCH", "fleet/plans/team", Some(invalid), 400).await;
    let plan = client.send("GET", "fleet/plans/team", None, 200).await;
    assert_eq!(
        (&plan["limits"]["clusters"], &plan["prices"]["dedicated_cell_hour"]),
        (&json!(null), &json!(100.0))
    );

    harness.advance(HOUR);
    client.patch("organizations/red/subscription", json!({"plan": "team"})).await;
    harness.advance(HOUR);
    let request = json!({"replicas": 3, "isolation": "dedicated"});
    let estimate = client.send("POST", "organizations/red/estimates", Some(request), 200).await;
    assert_eq!(estimate["total"], 730.0 * 320.0);

    state.db.run(sql("UPDATE clusters SET replicas = 3")).await.unwrap();
    let active = vec![UsageLevel::control_plane(meters::ACTIVE)];
    state.db.record_levels(red.id, &[(id, active)], harness.now()).await.unwrap();
    harness.advance(HOUR);

    // The bill outlives the plan, and a new plan of that name does not inherit its prices.
    client.patch("organizations/red/subscription", json!({"plan": null})).await;
    client.send("DELETE", "fleet/plans/team", None, 204).await;
    client.send("POST", "fleet/plans", Some(json!({"name": "team"})), 201).await;
    client.patch("organizations/red/subscription", json!({"plan": "team"})).await;
    harness.advance(2 * HOUR);
    assert_eq!(
        client.charges("2026-12").await,
        [
            "Control plane, active (3 replicas): 1 x 20 = 20 USD",
            "Control plane, active: 1 x 10 = 10 USD",
            "Control plane, active (3 replicas): 2 x 1 = 2 USD",
            "Control plane, active: 1 x 1 = 1 USD",
        ]
    );

    // The meter notices a resize by itself, also if the activity stays the same.
    for replicas in [3_u8, 5] {
        let update =
            sql("UPDATE clusters SET hibernation_reason = '', replicas = $1, generation = generation + 1");
        state.db.run(update.bind(u32::from(replicas))).await.unwrap();
        let is_recorded = async || {
            let open = state.db.usage_levels(&[id].into()).await.unwrap().remove(&id).unwrap_or_default();
            open.iter().any(|interval| interval.meter == meters::HIBERNATED && interval.replicas == replicas)
        };
        Wait::up_to(std::time::Duration::from_secs(60)).every_ms(50).assert("the resize", is_recorded).await;
    }
}

async fn the_prices_of_release_0_1_give_the_same_bills(harness: &Harness) {
    let db = &harness.manager.state.db;
    let client = BillingClient::new(harness).await;
    let red = harness.organization("red").await;
    metered_cluster(harness, red.id, "demo").await;
    subscribe(harness, json!({})).await;

    // That release applied a list to every plan, from the start of its month.
    harness.advance((31 * 24 + 10) * HOUR);
    for (month, price) in [("2026-10", 2.0), ("2027-01", 3.0)] {
        let currency = "EUR".to_owned();
        let list = PriceList { currency, control_plane_active_hour: Some(price), ..PriceList::default() };
        db.insert_document(DocumentOwner::Fleet, month, &list).await.unwrap();
    }

    client.patch("fleet/prices", json!({"control_plane_active_hour": 4})).await;
    harness.advance(HOUR);
    assert_eq!(client.charges("2026-12").await, ["Control plane, active: 744 x 2 = 1488 EUR"]);
    assert_eq!(
        client.charges("2027-01").await,
        ["Control plane, active: 10 x 3 = 30 EUR", "Control plane, active: 1 x 4 = 4 EUR"]
    );
}

async fn the_forecast_follows_recent_days(harness: &Harness) {
    let db = &harness.manager.state.db;
    let client = BillingClient::new(harness).await;
    let red = harness.organization("red").await;
    let prices =
        json!({"control_plane_active_hour": 9, "control_plane_idle_hour": 1, "snapshot_gib_hour": 0.25});
    client.patch("fleet/prices", prices).await;
    let office = metered_cluster(harness, red.id, "office").await;
    let trial = metered_cluster(harness, red.id, "trial").await;
    let record = async |level: UsageLevel| {
        db.record_levels(red.id, &[(office, vec![level])], harness.now()).await.unwrap();
    };
    record(UsageLevel::snapshots(4 << 30)).await;

    harness.advance(6 * HOUR);
    assert_eq!(client.statement("2026-12").await.get("forecast"), None, "six hours predict nothing");
    client.send("DELETE", "organizations/red/clusters/trial", None, 202).await;
    confirm_deletion(harness, trial).await;

    // The cluster `office` is active for six hours a day. With its snapshots, a day costs 54 + 18 + 24.
    for _ in 0..2 {
        record(UsageLevel::control_plane(meters::IDLE)).await;
        harness.advance(18 * HOUR);
        record(UsageLevel::control_plane(meters::ACTIVE)).await;
        let statement = client.statement("2026-12").await;
        assert_eq!(statement["forecast"], 31.0 * 96.0 + 54.0, "{statement}");
        assert_eq!(statement["clusters"][0]["forecast"], 31.0 * 96.0);
        assert_eq!(statement["clusters"][1]["forecast"], 54.0, "a deleted cluster adds nothing");
        harness.advance(6 * HOUR);
    }
    assert_eq!(client.statement("2026-12?day=1").await.get("forecast"), None);

    // Minutes in another state, which costs a ninth, change it by less than a percent.
    let before = client.statement("2026-12").await["forecast"].as_f64().unwrap();
    record(UsageLevel::control_plane(meters::IDLE)).await;
    harness.advance(17 * 60);
    let after = client.statement("2026-12").await["forecast"].as_f64().unwrap();
    assert!((after / before - 1.0).abs() < 0.01, "{before} became {after}");

    // A new month starts with the last week of the previous one, in which the cluster was idle.
    harness.advance((31 * 24 - 54) * HOUR - 17 * 60);
    assert_eq!(client.statement("2027-01").await["forecast"], 744.0 * 2.0);
    assert_eq!(client.statement("2026-12").await.get("forecast"), None);
}

/// Returns the export of a month with two currencies and several meters. `green` has no usage.
async fn export_sample_charges(harness: &Harness) -> String {
    let db = &harness.manager.state.db;
    let client = BillingClient::new(harness).await;
    let prices = json!({"currency": "EUR", "control_plane_active_hour": 0.07, "volume_gib_hour": 0.00011});
    client.patch("fleet/prices", prices).await;
    let prices = json!({"currency": "JPY", "control_plane_active_hour": 43});
    client.send("POST", "fleet/plans", Some(json!({"name": "japan", "prices": prices})), 201).await;

    let blue = harness.organization("blue").await;
    harness.organization("green").await;
    let red = harness.organization("red").await;
    client.patch("organizations/red/subscription", json!({"plan": "japan"})).await;
    let shop = metered_cluster(harness, blue.id, "shop").await;
    metered_cluster(harness, red.id, "demo").await;
    db.record_levels(blue.id, &[(shop, vec![UsageLevel::volumes(10 << 30)])], harness.now()).await.unwrap();
    harness.advance(HOUR + 1000);

    let response = harness.send(&client.operator, "GET", "/api/v1/fleet/charges/2026-12", None).await;
    assert_eq!(response.header("content-type"), Some("text/csv"));
    response.expect_status(200).body.as_str().unwrap().to_owned()
}

async fn one_export_has_the_charges_of_all_organizations(harness: &Harness) {
    let csv = export_sample_charges(harness).await;
    let rows = csv.lines().map(|line| {
        let values: Vec<&str> = line.split(',').collect();
        [values[0], values[2], values[3]].join(" ")
    });
    assert_eq!(
        rows.collect::<Vec<String>>(),
        [
            "BilledCost BillingAccountName BillingCurrency",
            "0.089444 blue EUR",
            "0.001406 blue EUR",
            "54.944444 red JPY"
        ]
    );
}

async fn the_rounded_lines_add_up_to_the_total(harness: &Harness) {
    let client = BillingClient::new(harness).await;
    let red = harness.organization("red").await;
    client.patch("fleet/prices", json!({"control_plane_active_hour": 0.007})).await;
    for name in ["a", "b", "c"] {
        metered_cluster(harness, red.id, name).await;
    }
    harness.advance(2 * HOUR);

    // Each line by itself would round to one cent.
    for period in ["2026-12", "2026-12?hourly=true"] {
        let statement: BillingStatement = serde_json::from_value(client.statement(period).await).unwrap();
        let rounded = fleet_model::billing::total(statement.lines.iter().map(|line| line.rounded_amount));
        assert_eq!((statement.total, rounded), (0.042, 0.04), "{period}");
        assert!(
            statement.lines.iter().all(|line| (line.rounded_amount - line.amount).abs() < 0.01),
            "{period}"
        );
    }
}

async fn charges_outlive_their_organization(harness: &Harness) {
    let db = &harness.manager.state.db;
    let client = BillingClient::new(harness).await;
    export_sample_charges(harness).await;
    harness.advance(40 * 24 * HOUR);
    for statement in
        ["UPDATE usage_intervals SET end_ms = $1 WHERE end_ms IS NULL", "DELETE FROM clusters WHERE $1 > 0"]
    {
        db.run(sql(statement).bind(harness.now())).await.unwrap();
    }

    let export = async || {
        let mut rows = Vec::new();
        for month in ["2026-11", "2026-12", "2027-01"] {
            let csv = client.send("GET", &format!("fleet/charges/{month}"), None, 200).await;
            rows.extend(csv.as_str().unwrap().lines().skip(1).map(str::to_owned));
        }
        rows.sort();
        rows
    };
    let before = export().await;
    assert_eq!(before.len(), 6, "{before:?}");

    // A new organization of the same name neither inherits nor replaces the charges.
    for name in ["red", "blue"] {
        client.send("DELETE", &format!("organizations/{name}"), None, 204).await;
        harness.organization(name).await;
        assert_eq!(export().await, before, "{name}");
    }
    assert_eq!(client.statement("2026-12").await["lines"], json!([]));

    db.delete_final_charges_before("2027-01", &TestBrake::permit()).await.unwrap();
    assert_eq!(export().await.len(), 3);
}

#[test]
#[ignore = "needs focus-validator; run `cargo xtask test --system`"]
fn the_export_conforms_to_focus() {
    run_with_manager(Backend::Sqlite, |harness| {
        Box::pin(async move {
            let csv = export_sample_charges(harness).await;
            // The validator reports both halves of the rule that InvoiceId is either null or an invoice's ID.
            assert_eq!(failed_focus_rules(&csv), ["InvoiceId-C-005-C"]);
        })
    });
}

/// Runs the FinOps Foundation's validator, with the rules that its package contains.
fn failed_focus_rules(csv: &str) -> Vec<String> {
    const FEATURES: &str = "ACCOUNT_NAMING_SUPPORTED,PUBLIC_PRICE_LIST_SUPPORTED,USAGE_MEASUREMENT_SUPPORTED,\
        UNIT_PRICING_SUPPORTED,BILLING_BASED_ON_PROVISIONED_RESOURCES_SUPPORTED,RESOURCE_TYPE_ASSIGNMENT_SUPPORTED";

    // It reads its list of currencies from a relative path, and writes a log beside it.
    let dir = tempfile::tempdir().unwrap();
    let package =
        dev_testkit::tool_path("focus-validator/lib/python3.12/site-packages/focus_validator").unwrap();
    std::os::unix::fs::symlink(package, dir.path().join("focus_validator")).unwrap();
    std::fs::write(dir.path().join("charges.csv"), csv).unwrap();

    let mut command =
        std::process::Command::new(dev_testkit::tool("focus-validator", "focus-validator").unwrap());
    command.current_dir(dir.path()).args([
        "--data-file=charges.csv",
        "--validate-version=1.2",
        "--block-download",
    ]);
    command.args(["--applicability-criteria", FEATURES]);
    let output = dev_testkit::output_of(command).unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    // It exits with 0 even if rules fail.
    let report = String::from_utf8_lossy(&output.stdout);
    assert!(report.contains("BilledCost-C-000-M: PASS"), "{report}");
    let failed = report.lines().filter_map(|line| line.split_once(": FAIL")?.0.rsplit(' ').next());
    failed.map(str::to_owned).collect()
}

async fn an_outage_lowers_the_availability(harness: &Harness) {
    let state = &harness.manager.state;
    let red = harness.organization("red").await;
    let id = harness.cluster(red.id, "demo").await;
    // The cluster's cell never responds, so the manager's own loop records the outage.
    let ids = std::collections::BTreeSet::from([id]);
    let is_recorded = async || {
        let levels = state.db.usage_levels(&ids).await.unwrap();
        levels.get(&id).is_some_and(|open| UsageLevel::downtime(true).is_recorded(open))
    };
    Wait::up_to(std::time::Duration::from_secs(60)).every_ms(50).assert("the downtime", is_recorded).await;
    harness.advance(90);
    let operator = harness.operator_token().await;
    let path = format!("{RED}/clusters/demo/availability");
    let availability = harness.send(&operator, "GET", &path, None).await.expect_status(200).body;
    assert_eq!(availability, json!({"total_seconds": 90, "unavailable_seconds": 90, "percent": 0.0}));
}

async fn a_past_outage_is_recorded_once_with_its_own_times(harness: &Harness) {
    use std::collections::HashMap;
    use std::time::Duration;

    let state = &harness.manager.state;
    let red = harness.organization("red").await;
    let id = harness.cluster(red.id, "demo").await;
    let operator = harness.operator_token().await;
    harness.advance(1000);

    // A second manager that takes over records the same outage, with a start and an end of its own.
    for (started_ago, ended_ago, expected) in [(50, 20, 30), (45, 10, 40)] {
        let recorded = async {
            loop {
                let ago = |seconds| tokio::time::Instant::now() - Duration::from_secs(seconds);
                let down = HashMap::from([(id, Duration::from_secs(started_ago - ended_ago))]);
                state.outages.update(ago(ended_ago), &down, true);
                let changed = state.outages.update(ago(ended_ago), &HashMap::new(), true);
                manager_lifecycle::meter_queue::notify(state, &changed);
                tokio::time::sleep(Duration::from_millis(300)).await;

                let path = format!("{RED}/clusters/demo/availability");
                let availability = harness.send(&operator, "GET", &path, None).await.expect_status(200).body;
                let actual = availability["unavailable_seconds"].as_u64().unwrap();
                assert!(actual < 60, "the outage is counted twice: {availability}");
                if actual + 2 >= expected {
                    return;
                }
            }
        };
        tokio::time::timeout(Duration::from_secs(60), recorded).await.unwrap();
    }
}
