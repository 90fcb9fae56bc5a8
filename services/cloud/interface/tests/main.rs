//! Runs the conformance suite against the fake provider, directly and over gRPC.

use std::net::SocketAddr;
use std::sync::Arc;

use base_ids::ClusterId;
use base_net::pki::{Ca, CertificateAndKey, CertificateProfile, YEAR};
use base_net::tasks::TaskGroup;
use cloud_interface::fake::{FakeProvider, ProviderCall};
use cloud_interface::suite::{self, SuiteHarness};
use cloud_interface::{CloudError, CloudProvider, RemoteProvider, TLS_NAME, serve};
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

async fn serve_over_grpc(fake: &FakeProvider, tasks: &TaskGroup) -> (Ca, SocketAddr, RemoteProvider) {
    let ca = Ca::generate("fleet").unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    serve(listener, &issue(&ca, TLS_NAME), ca.cert_pem(), fake.shared(), tasks).unwrap();
    let remote = RemoteProvider::new(address, ca.cert_pem(), &issue(&ca, "cell")).unwrap();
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
    let untrusted = RemoteProvider::new(address, foreign.cert_pem(), &issue(&foreign, "cell")).unwrap();
    let error = untrusted.describe().await.unwrap_err();
    assert!(matches!(error, CloudError::Unavailable(_)), "{error}");
    assert_eq!(fake.count(ProviderCall::Describe), 1);

    let gateway = RemoteProvider::new(address, ca.cert_pem(), &issue(&ca, "gateway")).unwrap();
    let error = gateway.describe().await.unwrap_err();
    assert!(error.to_string().contains("only cells"), "{error}");
    assert_eq!(fake.count(ProviderCall::Describe), 1);

    fake.fail(ProviderCall::ListMachines, CloudError::Exhausted("enough".to_owned()));
    let error = remote.list_machines(ClusterId::generate()).await.unwrap_err();
    assert_eq!(error, CloudError::Exhausted("enough".to_owned()));

    tasks.stop(std::time::Duration::from_secs(5)).await;
    let error = remote.describe().await.unwrap_err();
    assert!(matches!(error, CloudError::Unavailable(_)), "{error}");
}
