//! Runs `node-links` in a child process. Its API server never responds, so it serves from its stored state, as a
//! restarted dataplane does during an outage.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Result, bail};
use api_helpers::links::{
    LinkEdge, LinkPod, LinkTargets, LinkTunnels, ResolvedLink, TARGETS_CONFIG_MAP, TUNNELS_CONFIG_MAP,
};
use base_net::pki::{Ca, CertificateProfile, YEAR};
use futures::FutureExt;
use node_client::{ApiConnector, RotatingIdentity, ServerTarget};
use node_links::{CarrierConfig, LinkCarrier, PodConnector};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;

use crate::lab::{ChildRole, Lab, LabFiles, Process};
use crate::table::{self, TARGET, VISITED};

const NODE_NAME: &str = "node-1";

/// Starts a node that dials `edge`, and leads the visited link to `pod`.
pub fn start(lab: &Lab, edge: LinkEdge, pod: SocketAddr) -> Result<Process> {
    let tunnels = LinkTunnels {
        cluster_id: table::cluster_id(VISITED),
        edges: vec![edge],
        carriers: vec![NODE_NAME.to_owned()],
    };
    let link = ResolvedLink {
        id: table::link_id(VISITED),
        target: TARGET.to_owned(),
        pods: vec![LinkPod { address: pod, blocked: false }],
        ..ResolvedLink::default()
    };
    let targets = LinkTargets { links: vec![link], revision: None };

    let state_dir = lab.new_dir()?;
    std::fs::write(state_dir.join(format!("{TUNNELS_CONFIG_MAP}.json")), serde_json::to_vec(&tunnels)?)?;
    std::fs::write(state_dir.join(format!("{TARGETS_CONFIG_MAP}.json")), serde_json::to_vec(&targets)?)?;
    lab.start_child(&ChildRole::Node { state_dir })
}

/// Returns a connector with a node's certificate from `ca`.
pub fn connector(ca: &Ca, api_server: SocketAddr) -> Result<ApiConnector> {
    let identity = Arc::new(RotatingIdentity::default());
    identity.set(&ca.issue(&CertificateProfile {
        common_name: format!("system:node:{NODE_NAME}"),
        organizations: vec!["system:nodes".to_owned()],
        client: true,
        lifetime: YEAR,
        ..CertificateProfile::default()
    })?)?;
    let target = ServerTarget::new(&format!("https://{api_server}"), None, None)?;
    Ok(ApiConnector::with_ca(target, ca.cert_pem(), Some(identity))?)
}

/// Runs in the child process until that is killed.
pub async fn serve(files: LabFiles, state_dir: PathBuf) -> Result<()> {
    let api_server = TcpListener::bind("127.0.0.1:0").await?;
    let pods: PodConnector = Arc::new(|address: SocketAddr| TcpStream::connect(address).boxed());
    let config = CarrierConfig {
        node_name: NODE_NAME.to_owned(),
        connector: connector(&files.load_ca()?, api_server.local_addr()?)?,
        state_dir: Some(state_dir),
        pods: Some(pods),
    };
    LinkCarrier::default().run(config, CancellationToken::new()).await;
    bail!("the node has stopped carrying links")
}
