//! Tests the sources of the REST API's certificate, with real handshakes. ACME needs Debian's `pebble`.

use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, SystemTime};

use base_net::pki::{Ca, CertificateAndKey, CertificateProfile};
use base_poll::Wait;
use manager_core::config::{HttpsConfig, ManagerConfig};
use manager_db::{CountRow, DatabaseUrl, sql};
use manager_http::https::{acme, refresh};
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::Harness;

const DAY: Duration = Duration::from_secs(24 * 3600);

async fn start_manager(dir: &Path, configure: impl FnOnce(&mut ManagerConfig)) -> Harness {
    let mut config = Harness::config(DatabaseUrl::Sqlite(dir.join("db")));
    configure(&mut config);
    Harness::start_with(config).await
}

async fn connect(
    port: u16,
    name: &str,
    ca_pem: &str,
    protocol: &str,
) -> std::io::Result<TlsStream<TcpStream>> {
    let connector = TlsConnector::from(base_net::tls::client(ca_pem, None, &[protocol]).unwrap());
    connector
        .connect(name.to_owned().try_into().unwrap(), TcpStream::connect(("127.0.0.1", port)).await?)
        .await
}

/// Returns the certificate that the manager presents, if it is valid for `name` under the CA.
async fn served(harness: &Harness, name: &str, ca_pem: &str) -> Option<Vec<u8>> {
    let stream = connect(harness.manager.rest_address.port(), name, ca_pem, "h2").await.ok()?;
    Some(stream.get_ref().1.peer_certificates()?[0].to_vec())
}

async fn eventually<T>(description: &str, attempt: impl AsyncFn() -> Option<T>) -> T {
    let wait = Wait::up_to(Duration::from_secs(40)).every_ms(50);
    wait.until_ok(description, async || attempt().await.ok_or_else(|| anyhow::anyhow!("none"))).await.unwrap()
}

fn issue(ca: &Ca, now: SystemTime) -> CertificateAndKey {
    let dns_names = vec!["localhost".to_owned()];
    ca.issue_at(&CertificateProfile { dns_names, server: true, lifetime: DAY, ..Default::default() }, now)
        .unwrap()
}

fn write_pair(dir: &Path, cert_pem: &str, key_pem: &str) {
    std::fs::write(dir.join("tls.crt"), cert_pem).unwrap();
    std::fs::write(dir.join("tls.key"), key_pem).unwrap();
}

#[tokio::test]
async fn fleet_ca_certificate_covers_the_public_name_and_is_renewed() {
    let dir = tempfile::tempdir().unwrap();
    let harness = start_manager(dir.path(), |config| {
        config.url = Some("https://API.example.com:8443".to_owned());
    })
    .await;
    let state = &harness.manager.api.http;
    let ca_pem = harness.manager.ca_bundle_pem();
    let now = SystemTime::now();
    for (name, is_valid) in
        [("api.example.com", true), ("127.0.0.1", true), ("localhost", true), ("example.com", false)]
    {
        assert_eq!(served(&harness, name, &ca_pem).await.is_some(), is_valid, "{name}");
    }
    let port = harness.manager.rest_address.port();
    assert!(connect(port, "localhost", &ca_pem, "acme-tls/1").await.is_err(), "there is no challenge");
    // The last step is a clock that is corrected backwards.
    for (day, expires_on_day) in [(59, 90), (61, 151), (400, 490), (0, 90)] {
        refresh(state, now + day * DAY).await.unwrap();
        let expires_after = state.https.expires_at().duration_since(now).unwrap() + DAY / 2;
        assert_eq!(expires_after.as_secs() / DAY.as_secs(), expires_on_day, "day {day}");
    }
    harness.stop().await;
}

#[tokio::test]
async fn files_are_reloaded_only_when_they_are_a_valid_pair() {
    let dir = tempfile::tempdir().unwrap();
    let ca = Ca::generate("public").unwrap();
    let now = SystemTime::now();
    let old = issue(&ca, now);
    let new = issue(&ca, now);
    let expired = issue(&ca, now - 2 * DAY);

    write_pair(dir.path(), &old.cert_pem, &old.key_pem);
    let harness = start_manager(dir.path(), |config| {
        config.https = HttpsConfig::Files {
            cert_file: dir.path().join("tls.crt"),
            key_file: dir.path().join("tls.key"),
        };
    })
    .await;
    let first = served(&harness, "localhost", ca.cert_pem()).await.unwrap();

    let truncated_chain = format!("{}{}", new.cert_pem, &ca.cert_pem()[..200]);
    for (case, cert_pem, key_pem) in [
        ("the key is not written yet", new.cert_pem.as_str(), old.key_pem.as_str()),
        ("an empty certificate file", "", &new.key_pem),
        ("a half-written chain", &truncated_chain, &new.key_pem),
        ("an expired certificate", &expired.cert_pem, &expired.key_pem),
    ] {
        write_pair(dir.path(), cert_pem, key_pem);
        assert!(refresh(&harness.manager.api.http, now).await.is_err(), "{case}");
        assert_eq!(served(&harness, "localhost", ca.cert_pem()).await.as_ref(), Some(&first), "{case}");
    }

    write_pair(dir.path(), &new.cert_pem, &new.key_pem);
    let reloaded = async || served(&harness, "localhost", ca.cert_pem()).await.filter(|leaf| *leaf != first);
    eventually("the new certificate is served", reloaded).await;

    harness.stop().await;
}

/// A running ACME server, which is killed when dropped.
struct Pebble {
    process: Child,
    https: HttpsConfig,
    /// The root of the certificates that it issues.
    root_pem: String,
}

impl Pebble {
    /// Starts a server that validates challenges on `challenge_port`.
    async fn start(dir: &Path, challenge_port: u16) -> Pebble {
        let ca = Ca::generate("pebble").unwrap();
        let ca_file = dir.join("ca.crt");
        let pair = issue(&ca, SystemTime::now());
        write_pair(dir, &pair.cert_pem, &pair.key_pem);
        std::fs::write(&ca_file, ca.cert_pem()).unwrap();

        let api = dev_testkit::free_port().unwrap();
        let management = dev_testkit::free_port().unwrap();
        let config = json!({"pebble": {
            "listenAddress": api, "managementListenAddress": management, "tlsPort": challenge_port,
            "certificate": "tls.crt", "privateKey": "tls.key", "certificateValidityPeriod": 90 * DAY.as_secs(),
        }});
        std::fs::write(dir.join("pebble.json"), config.to_string()).unwrap();

        let process = Command::new("pebble")
            .args(["-config", "pebble.json"])
            .envs([("PEBBLE_VA_NOSLEEP", "1"), ("PEBBLE_WFE_NONCEREJECT", "0"), ("PEBBLE_AUTHZREUSE", "0")])
            .current_dir(dir)
            .stdin(Stdio::null())
            .spawn()
            .expect("failed to start pebble; run `cargo xtask packages`");

        let directory_url = format!("https://localhost:{}/dir", api.port());
        let https = HttpsConfig::Acme {
            directory_url,
            email: Some("ops@example.com".to_owned()),
            ca_file: Some(ca_file),
        };
        let mut pebble = Pebble { process, https, root_pem: String::new() };

        let listening = async |port| connect(port, "localhost", ca.cert_pem(), "http/1.1").await.ok();
        eventually("pebble serves ACME", async || listening(api.port()).await).await;
        let mut stream =
            eventually("pebble serves its root", async || listening(management.port()).await).await;
        stream.write_all(b"GET /roots/0 HTTP/1.0\r\n\r\n").await.unwrap();
        // The PEM parser skips the response's headers.
        stream.read_to_string(&mut pebble.root_pem).await.unwrap();
        pebble
    }
}

impl Drop for Pebble {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an ACME server; run `cargo xtask test --system`"]
async fn managers_share_an_acme_certificate_and_its_challenge() {
    let dir = tempfile::tempdir().unwrap();
    let public_address = dev_testkit::free_port().unwrap();
    let pebble = Pebble::start(dir.path(), public_address.port()).await;
    let start = async |listen| {
        start_manager(dir.path(), |config| {
            config.listen = listen;
            (config.url, config.https) = (Some("https://localhost".to_owned()), pebble.https.clone());
        })
        .await
    };
    let public = start(public_address).await;
    let first =
        eventually("the order is done", async || served(&public, "localhost", &pebble.root_pem).await).await;
    let hidden = start(([127, 0, 0, 1], 0).into()).await;
    assert_eq!(served(&hidden, "localhost", &pebble.root_pem).await.as_ref(), Some(&first));
    assert_eq!(hidden.metric("roadstead_manager_acme_pending").await, 0.0);
    let state = &hidden.manager.api.http;
    let now = SystemTime::now();
    let count = async |query| state.db.one::<CountRow>(sql(query)).await.unwrap().unwrap().0;
    let rows = async || count("SELECT COUNT(*) AS n FROM manager_keys WHERE name LIKE 'acme %'").await;
    eventually("only the account and the certificate are stored", async || (rows().await == 2).then_some(()))
        .await;

    // The ACME server reaches only the manager that does not order.
    for (day, is_renewed) in [(59, false), (61, true)] {
        acme::order_if_due(state, now + day * DAY).await.unwrap();
        refresh(&public.manager.api.http, now + day * DAY).await.unwrap();
        let current = served(&public, "localhost", &pebble.root_pem).await.unwrap();
        assert_eq!(current != first, is_renewed, "day {day}");
    }

    public.stop().await;
    // Pebble reuses an account's authorization in 1 % of the orders, even with reuse set to 0.
    state.db.run(sql("DELETE FROM manager_keys WHERE name LIKE 'acme account %'")).await.unwrap();
    let error = acme::order_if_due(state, now + 61 * DAY).await.unwrap_err().to_string();
    assert!(error.starts_with("the ACME server could not validate localhost: Failed to connect"), "{error}");
    assert!(served(&hidden, "localhost", &pebble.root_pem).await.is_some(), "the certificate was dropped");
    hidden.stop().await;
}

#[tokio::test]
async fn fleet_ca_certificate_is_served_until_the_first_order_succeeds() {
    let dir = tempfile::tempdir().unwrap();
    let harness = start_manager(dir.path(), |config| {
        let directory_url = "https://127.0.0.1:1/dir".to_owned();
        config.https = HttpsConfig::Acme { directory_url, email: None, ca_file: None };
        config.url = Some("https://api.example.com".to_owned());
    })
    .await;
    assert!(served(&harness, "api.example.com", &harness.manager.ca_bundle_pem()).await.is_some());
    assert_eq!(harness.metric("roadstead_manager_acme_pending").await, 1.0);
    harness.stop().await;
}
