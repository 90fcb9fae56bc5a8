//! Runs the conformance suite against the fake provider, directly and over gRPC.

use std::net::SocketAddr;
use std::sync::Arc;

use base_ids::{ClusterId, FleetMemberId};
use base_mtls::{TlsIdentity, member_dns_name};
use base_net::pki::{Ca, CertificateAndKey, CertificateProfile, YEAR};
use base_net::tasks::TaskGroup;
use cloud_interface::fake::{FakeProvider, ProviderCall};
use cloud_interface::suite::{self, SuiteHarness};
use cloud_interface::{
    CloudError, CloudProvider, ProviderIdentity, RemoteProvider, TLS_NAME, serve, watch_identity_file,
};
use tokio::net::TcpListener;

fn issue(ca: &Ca, name: &str) -> CertificateAndKey {
    ca.issue(&CertificateProfile {
        common_name: name.to_owned(),
        dns_names: vec![name.to_owned()],
        server: true,
        client: true,
        lifetime: YEAR,
        ..CertificateProfile::default()
    })
    .unwrap()
}

fn identity(ca: &Ca, name: &str) -> TlsIdentity {
    TlsIdentity::new(ca.cert_pem(), &issue(ca, name)).unwrap()
}

async fn serve_over_grpc(fake: &FakeProvider, tasks: &TaskGroup) -> (Ca, SocketAddr, RemoteProvider) {
    let ca = Ca::generate("fleet").unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    serve(listener, &identity(&ca, TLS_NAME), fake.shared(), tasks);
    let remote = RemoteProvider::new(address, TLS_NAME, &identity(&ca, "cell")).unwrap();
    (ca, address, remote)
}

#[tokio::test]
async fn fake_passes_conformance_suite() {
    let harness = SuiteHarness::new(FakeProvider::new().shared());
    suite::machines(&harness).await;
    suite::balancers(&harness).await;
}

#[tokio::test]
async fn fake_passes_conformance_suite_over_grpc() {
    base_net::tls::install_crypto_provider();
    let (fake, tasks) = (FakeProvider::new(), TaskGroup::new());
    let (_, _, remote) = serve_over_grpc(&fake, &tasks).await;
    let harness = SuiteHarness::new(Arc::new(remote));
    suite::machines(&harness).await;
    suite::balancers(&harness).await;
    assert!(fake.count(ProviderCall::CreateMachine) > 3);
    tasks.stop(std::time::Duration::from_secs(5)).await;
}

#[tokio::test]
async fn rejects_untrusted_callers_and_reports_unavailable_provider() {
    base_net::tls::install_crypto_provider();
    let (fake, tasks) = (FakeProvider::new(), TaskGroup::new());
    let (ca, address, remote) = serve_over_grpc(&fake, &tasks).await;
    remote.describe().await.unwrap();

    let foreign = Ca::generate("fleet").unwrap();
    let untrusted = RemoteProvider::new(address, TLS_NAME, &identity(&foreign, "cell")).unwrap();
    let error = untrusted.describe().await.unwrap_err();
    assert!(matches!(error, CloudError::Unavailable(_)), "{error}");
    assert_eq!(fake.count(ProviderCall::Describe), 1);

    let gateway = RemoteProvider::new(address, TLS_NAME, &identity(&ca, "gateway")).unwrap();
    let error = gateway.describe().await.unwrap_err();
    assert!(error.to_string().contains("only cells"), "{error}");
    assert_eq!(fake.count(ProviderCall::Describe), 1);

    let other_name = member_dns_name(TLS_NAME, FleetMemberId::generate());
    let misdirected = RemoteProvider::new(address, &other_name, &identity(&ca, "cell")).unwrap();
    assert!(matches!(misdirected.describe().await, Err(CloudError::Unavailable(_))));
    assert_eq!(fake.count(ProviderCall::Describe), 1);

    fake.fail(ProviderCall::ListMachines, CloudError::Exhausted("enough".to_owned()));
    let error = remote.list_machines(ClusterId::generate()).await.unwrap_err();
    assert_eq!(error, CloudError::Exhausted("enough".to_owned()));

    tasks.stop(std::time::Duration::from_secs(5)).await;
    let error = remote.describe().await.unwrap_err();
    assert!(matches!(error, CloudError::Unavailable(_)), "{error}");
}

#[tokio::test]
async fn provider_follows_its_identity_file() {
    let (dir, tasks) = (tempfile::tempdir().unwrap(), TaskGroup::new());
    let path = dir.path().join("identity.json");
    assert!(watch_identity_file(&path, &tasks).unwrap_err().to_string().contains("provider join"));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let write = |ca: &Ca| {
        let CertificateAndKey { cert_pem, key_pem } = issue(ca, TLS_NAME);
        let (name, ca_pem) = ("fake".to_owned(), ca.cert_pem().to_owned());
        let file = ProviderIdentity { name, address, ca_pem, cert_pem, key_pem, removed_members: [].into() };
        std::fs::write(&path, serde_json::to_vec(&file).unwrap()).unwrap();
    };
    let (old, new) = (Ca::generate("old").unwrap(), Ca::generate("new").unwrap());
    write(&old);
    let (file, served_identity) = watch_identity_file(&path, &tasks).unwrap();
    assert!(!format!("{file:?}").contains("PRIVATE KEY"));
    serve(listener, &served_identity, FakeProvider::new().shared(), &tasks);
    let [old_cell, new_cell] =
        [&old, &new].map(|ca| RemoteProvider::new(address, TLS_NAME, &identity(ca, "cell")).unwrap());
    old_cell.describe().await.unwrap();
    write(&new);
    let accepted = async {
        while new_cell.describe().await.is_err() {
            tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(std::time::Duration::from_secs(30), accepted).await.expect("the file is reloaded");
    old_cell.describe().await.unwrap_err();
}
