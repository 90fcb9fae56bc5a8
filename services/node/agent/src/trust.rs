//! Follows a rotation of the cluster's CA: receives each new CA bundle, and confirms when the node has certificates
//! from the CA that signs.
//!
//! The bundle comes from the API server itself. A ConfigMap would let its editors choose whom the kubelet trusts.
//!
//! Not here: renewing the certificates (`certificates`).

use std::sync::Arc;
use std::time::Duration;

use base_backoff::ExponentialBackoff;
use base_net::pki::{CertificateAndKey, public_key_hash};
use k8s_openapi::api::core::v1::Node;
use kube::api::{Api, Patch, PatchParams};
use node_client::{ApiConnector, RotatingIdentity};
use serde::Deserialize;
use serde_json::json;
use tokio::sync::watch;
use tracing::{debug, info, warn};

use crate::config::{AgentError, NodeConfig};
use crate::join::{self, NodeCredentials};

/// The cell waits for this annotation before it drops the old CA.
const CA_HASH_ANNOTATION: &str = "roadstead.dev/ca-hash";

/// The server responds after four minutes at the latest.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(300);

/// Delay between failed requests for the bundle.
const RETRY_BACKOFF: ExponentialBackoff =
    ExponentialBackoff { initial: Duration::from_secs(1), max: Duration::from_secs(60) };

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The confirmation is repeated, because the Node may have been created again.
const CONFIRM_INTERVAL: Duration = Duration::from_secs(60);

/// The trusted CAs, starting with the one that signs. `None` unless the CA has been rotated.
pub type RotatedBundle = watch::Receiver<Option<String>>;

/// Returns true if the certificate is not from the CA that signs.
pub fn is_outdated(cert_pem: &str, bundle: &RotatedBundle) -> bool {
    let Some(ca_pem) = bundle.borrow().clone() else { return false };
    let subject = join::with_certificate(&ca_pem, |ca| Ok(ca.subject().as_raw().to_vec()));
    let issuer = join::with_certificate(cert_pem, |leaf| Ok(leaf.issuer().as_raw().to_vec()));
    matches!((subject, issuer), (Ok(subject), Ok(issuer)) if subject != issuer)
}

#[derive(Deserialize)]
struct BundleResponse {
    /// Empty if the CA was never rotated.
    version: String,
    ca_pem: String,
}

/// Stores each new bundle, and passes it to `connector`, to the kubelet's server and to `rotated`. Never returns.
pub async fn follow(
    config: NodeConfig,
    connector: ApiConnector,
    client: kube::Client,
    kubelet_client_ca: watch::Sender<String>,
    rotated: watch::Sender<Option<String>>,
) {
    let mut version = String::new();
    let mut delays = RETRY_BACKOFF.delays();
    let apply = |ca_pem: &str| -> Result<(), AgentError> {
        connector.set_ca(ca_pem)?;
        kubelet_client_ca.send_replace(ca_pem.to_owned());
        NodeCredentials::replace_ca(&config, ca_pem)?;
        rotated.send_replace(Some(ca_pem.to_owned()));
        Ok(())
    };
    loop {
        match wait_for_bundle(&client, &version).await {
            Some(bundle) if bundle.version.is_empty() || bundle.version == version => delays.reset(),
            Some(bundle) => match apply(&bundle.ca_pem) {
                Ok(()) => {
                    info!("the cluster's CA bundle was updated");
                    version = bundle.version;
                    delays.reset();
                }
                Err(error) => warn!(error = %base_error::chain(&error), "failed to update the CA bundle"),
            },
            None => debug!("failed to get the CA bundle"),
        }
        tokio::time::sleep(delays.next_delay()).await;
    }
}

async fn wait_for_bundle(client: &kube::Client, version: &str) -> Option<BundleResponse> {
    let path = format!("/{}/CaBundle?{version}", base_tunnel::SERVICE_NAME);
    let request = http::Request::get(path).body(Vec::new()).ok()?;
    let body = tokio::time::timeout(REQUEST_TIMEOUT, client.request_text(request)).await.ok()?.ok()?;
    serde_json::from_str(&body).ok()
}

/// Annotates the Node with the CA's hash whenever both of its certificates are from that CA. It does nothing in a
/// cluster whose CA was never rotated.
pub async fn confirm(
    name: String,
    client: kube::Client,
    mut bundle: RotatedBundle,
    identity: Arc<RotatingIdentity>,
    serving: watch::Receiver<Option<CertificateAndKey>>,
) {
    if bundle.wait_for(Option::is_some).await.is_err() {
        return;
    }

    let nodes: Api<Node> = Api::all(client);
    let mut confirmed: Option<(String, tokio::time::Instant)> = None;
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;

        // Read first, so that a newer bundle is never confirmed with older certificates.
        let Some(hash) = bundle.borrow().as_deref().and_then(|pem| public_key_hash(pem).ok()) else {
            continue;
        };
        if confirmed.as_ref().is_some_and(|(known, at)| *known == hash && at.elapsed() < CONFIRM_INTERVAL) {
            continue;
        }

        let serving_pem = serving.borrow().as_ref().map(|issued| issued.cert_pem.clone());
        let certificates = [identity.cert_pem(), serving_pem];
        if certificates.iter().any(|pem| pem.as_deref().is_none_or(|pem| is_outdated(pem, &bundle))) {
            continue;
        }

        let patch = Patch::Merge(json!({"metadata": {"annotations": {CA_HASH_ANNOTATION: hash}}}));
        match nodes.patch(&name, &PatchParams::default(), &patch).await {
            Ok(_) => confirmed = Some((hash, tokio::time::Instant::now())),
            Err(error) => debug!(error = %base_error::chain(&error), "failed to confirm the cluster's CA"),
        }
    }
}
