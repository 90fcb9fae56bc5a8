//! Tests for concurrent requests, of which only one may succeed.

use futures::future::join_all;
use serde_json::json;

use super::{Harness, PASSWORD, TestCredentials};

scenarios!(
    concurrent_creates_with_same_name_succeed_once,
    concurrent_requests_with_same_key_run_once,
    concurrent_patches_of_different_fields_all_apply,
    invitation_is_accepted_once_under_concurrency,
    two_admins_cannot_both_leave,
    removed_member_loses_access_immediately,
);

const MEMBERS: &str = "/api/v1/organizations/red/members";

/// Counts the `statuses` that equal `expected`.
fn count(statuses: &[u16], expected: u16) -> usize {
    statuses.iter().filter(|status| **status == expected).count()
}

async fn concurrent_creates_with_same_name_succeed_once(harness: &Harness) {
    let operator = harness.operator_token().await;
    let attempts = (0..16).map(|_| async {
        let body = Some(json!({"name": "acme"}));
        harness.send(&operator, "POST", "/api/v1/organizations", body).await.status.as_u16()
    });
    let statuses = join_all(attempts).await;
    assert_eq!((count(&statuses, 201), count(&statuses, 409)), (1, 15), "{statuses:?}");
}

async fn concurrent_requests_with_same_key_run_once(harness: &Harness) {
    let operator = harness.operator_token().await;
    let attempts = (0..16).map(|_| async {
        let body = Some(json!({"description": "ci", "role": "operator"}).to_string());
        let headers = [("idempotency-key", "k")];
        harness.send_with(&operator, "POST", "/api/v1/tokens", body, &headers).await
    });
    let responses = join_all(attempts).await;
    let statuses: Vec<u16> = responses.iter().map(|response| response.status.as_u16()).collect();
    assert_eq!(count(&statuses, 201) + count(&statuses, 409), 16, "{statuses:?}");
    let created: Vec<String> = responses
        .iter()
        .filter(|response| response.status == 201)
        .map(|response| response.text("secret"))
        .collect();
    assert!(!created.is_empty() && created.iter().all(|secret| *secret == created[0]), "{statuses:?}");
    let tokens = harness.send(&operator, "GET", "/api/v1/tokens", None).await.expect_status(200).body;
    assert_eq!(tokens["items"].as_array().unwrap().len(), 2, "the operator's own token and one new one");
}

/// A patch changes only the fields that it names, even with concurrent patches.
async fn concurrent_patches_of_different_fields_all_apply(harness: &Harness) {
    let red = harness.organization("red").await;
    harness.cluster(red.id, "demo").await;
    let operator = harness.operator_token().await;

    let cluster = "/api/v1/organizations/red/clusters/demo";
    let pools = format!("{cluster}/nodepools");
    let created = json!({"name": "w", "size": 1});
    let pool = harness.send(&operator, "POST", &pools, Some(created)).await.expect_status(201);
    // Address the pool by ID, because one of the patches renames it.
    let pool = format!("{pools}/{}", pool.text("id"));

    for round in 0..4 {
        let patches = [
            (&pool, json!({"size": 10 + round})),
            (&pool, json!({"labels": {format!("a{round}"): "1"}})),
            (&pool, json!({"name": format!("w{round}")})),
            (&cluster.to_owned(), json!({"labels": {format!("a{round}"): "1"}})),
            (&cluster.to_owned(), json!({"labels": {format!("b{round}"): "1"}})),
            (&cluster.to_owned(), json!({"labels": {format!("c{round}"): "1"}})),
        ];
        let sent = patches.iter().map(|(path, patch)| {
            let operator = &operator;
            async move { harness.send(operator, "PATCH", path, Some(patch.clone())).await.expect_status(200) }
        });
        join_all(sent).await;

        let pool = harness.send(&operator, "GET", &pool, None).await.expect_status(200).body;
        assert_eq!((&pool["size"], &pool["name"]), (&json!(10 + round), &json!(format!("w{round}"))));
        assert_eq!(pool["labels"][format!("a{round}")], "1", "{pool}");
        let cluster = harness.send(&operator, "GET", cluster, None).await.expect_status(200).body;
        for letter in ["a", "b", "c"] {
            assert_eq!(cluster["labels"][format!("{letter}{round}")], "1", "{cluster}");
        }
    }
}

async fn invitation_is_accepted_once_under_concurrency(harness: &Harness) {
    harness.organization("red").await;
    let invite = json!({"email": "ann@red.example", "role": "viewer"});
    let invited =
        harness.send(&harness.operator_token().await, "POST", MEMBERS, Some(invite)).await.expect_status(201);
    let invitation = invited.text("invitation");
    let attempts = (0..4).map(|number| {
        let body = json!({"invitation": invitation, "name": format!("Ann {number}"), "password": PASSWORD});
        async {
            harness.send(&TestCredentials::Anonymous, "POST", "/api/v1/invitations/accept", Some(body)).await
        }
    });
    let responses = join_all(attempts).await;
    let statuses: Vec<u16> = responses.iter().map(|response| response.status.as_u16()).collect();
    assert_eq!((count(&statuses, 201), count(&statuses, 404)), (1, 3), "{statuses:?}");
}

async fn two_admins_cannot_both_leave(harness: &Harness) {
    harness.organization("red").await;
    let ann = harness.member("red", "ann@red.example", "admin").await;
    let bob = harness.member("red", "bob@red.example", "admin").await;
    let ann_id = harness.user_id("ann@red.example").await;
    let bob_id = harness.user_id("bob@red.example").await;
    let leave = async |credential: &TestCredentials, id: &str| {
        harness.send(credential, "DELETE", &format!("{MEMBERS}/{id}"), None).await.status.as_u16()
    };
    let (ann_status, bob_status) = futures::join!(leave(&ann, &ann_id), leave(&bob, &bob_id));
    let statuses = [ann_status, bob_status];
    assert_eq!((count(&statuses, 204), count(&statuses, 409)), (1, 1), "{statuses:?}");
}

async fn removed_member_loses_access_immediately(harness: &Harness) {
    harness.organization("red").await;
    let ann = harness.member("red", "ann@red.example", "admin").await;
    let bob = harness.member("red", "bob@red.example", "admin").await;
    let bob_id = harness.user_id("bob@red.example").await;
    let remove = async {
        let path = format!("{MEMBERS}/{bob_id}");
        harness.send(&ann, "DELETE", &path, None).await.expect_status(204);
    };
    // Bob's concurrent requests either succeed or are rejected. None causes a server error.
    let bob_requests = join_all((0..8).map(|number| {
        let body = json!({"email": format!("friend{number}@red.example"), "role": "admin"});
        let bob = &bob;
        async move { harness.send(bob, "POST", MEMBERS, Some(body)).await.status.as_u16() }
    }));
    let ((), statuses) = futures::join!(remove, bob_requests);
    assert!(statuses.iter().all(|status| matches!(status, 201 | 404)), "{statuses:?}");
    let body = json!({"email": "late@red.example", "role": "admin"});
    harness.send(&bob, "POST", MEMBERS, Some(body)).await.expect_status(404);
}
