//! Tests the operator's name, look and links.

use manager_core::config::ManagerConfig;
use manager_core::mail::{MailConfig, MailDestination};
use manager_db::DatabaseUrl;
use serde_json::json;

use super::TestCredentials::Anonymous;
use super::{Harness, OPERATOR};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_sign_in_page_and_mail_have_the_operators_name() {
    let dir = tempfile::tempdir().unwrap();
    let mailbox = dir.path().join("mail");
    let destination = MailDestination::Directory(mailbox.clone());
    let mail = Some(MailConfig { from: "mail@acme.test".to_owned(), destination });
    let config =
        ManagerConfig { mail, ..Harness::config(DatabaseUrl::Sqlite(dir.path().join("manager.db"))) };
    let harness = Box::pin(Harness::start_with(config.clone())).await;
    harness.create_operator().await;

    let operator = harness.operator_token().await;
    for (patch, expected) in [
        (json!({"name": "Acme", "support_url": "mailto:help@acme.test", "accent_color": "#7a4fc0"}), 200),
        (json!({"accent_color": null}), 200),
        (json!({"name": "Evil", "logo": "data:image/svg+xml;base64,PHN2Zz4="}), 400),
        (json!({"terms_url": "javascript:alert(1)"}), 400),
        (json!({"color": "#7a4fc0"}), 400),
    ] {
        let response = harness.send(&operator, "PATCH", "/api/v1/fleet/branding", Some(patch.clone())).await;
        assert_eq!(response.status, expected, "{patch}");
    }
    let before_restart =
        harness.send(&Anonymous, "GET", "/api/v1/branding", None).await.expect_status(200).body;
    assert_eq!([&before_restart["name"], &before_restart["accent_color"]], [&json!("Acme"), &json!(null)]);
    harness.stop().await;

    let harness = Box::pin(Harness::start_with(config)).await;
    let reset = Some(json!({"email": OPERATOR}));
    harness.send(&Anonymous, "POST", "/api/v1/password-resets", reset).await.expect_status(202);
    let file = std::fs::read_dir(&mailbox).unwrap().next().unwrap().unwrap().path();
    let message = std::fs::read_to_string(file).unwrap();
    for expected in
        ["From: Acme <mail@acme.test>", "Subject: Reset your Acme password", "Support: mailto:help@acme.test"]
    {
        assert!(message.contains(expected), "{message}");
    }
    assert!(!message.contains("Roadstead"), "{message}");
    harness.stop().await;
}
