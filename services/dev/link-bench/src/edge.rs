//! Runs `fleet-edge` in a child process, with TLS and its usual limits.

use std::net::SocketAddr;
use std::path::PathBuf;

use anyhow::Result;
use base_ids::FleetMemberId;
use base_net::tasks::TaskGroup;
use dev_testkit::free_port;
use fleet_edge::{CertificateFiles, EdgeConfig, EdgeLimits};
use fleet_member::FleetLink;
use fleet_model::fleet::{FleetRole, FleetSettings};
use serde::{Deserialize, Serialize};

use crate::lab::{ChildRole, Lab, LabFiles, Process};
use crate::manager::FakeManager;
use crate::table;

#[derive(Serialize, Deserialize)]
pub struct EdgeSetup {
    data_dir: PathBuf,
    manager: SocketAddr,
    address: SocketAddr,
    node_address: SocketAddr,
}

pub struct EdgeProcess {
    /// The address for visitors.
    pub address: SocketAddr,
    pub node_address: SocketAddr,
    pub key_hash: String,
    pub process: Process,
    _manager: FakeManager,
}

impl EdgeProcess {
    /// Starts an edge, and waits until it has a table with this number of clusters.
    pub async fn start(lab: &Lab, clusters: u64) -> Result<EdgeProcess> {
        let mut manager = FakeManager::start(&lab.ca, table::build(clusters, &lab.ca)?).await?;
        let address = free_port()?;
        let node_address = free_port()?;
        let setup = EdgeSetup { data_dir: lab.new_dir()?, manager: manager.address, address, node_address };
        let process = lab.start_child(&ChildRole::Edge(setup))?;
        let key_hash = manager.wait_for_edge().await?;
        Ok(EdgeProcess { address, node_address, key_hash, process, _manager: manager })
    }
}

/// Runs in the child process until that is killed.
pub async fn serve(files: LabFiles, setup: EdgeSetup, file_limit: u64) -> Result<()> {
    let identity = fleet_pki::test_identity(&files.load_ca()?, FleetRole::Edge, FleetMemberId::generate())?;
    let settings = FleetSettings { managers: vec![setup.manager.into()], ..FleetSettings::default() };
    let config = EdgeConfig {
        data_dir: setup.data_dir,
        listen: setup.address,
        node_listen: setup.node_address,
        node_address: setup.node_address.into(),
        certificate: Some(CertificateFiles { chain: files.wildcard_certificate, key: files.wildcard_key }),
        proxy_protocol_from: Vec::new(),
        limits: EdgeLimits::for_file_limit(file_limit),
    };

    let tasks = TaskGroup::new();
    let _edge = fleet_edge::start(config, FleetLink::fixed(identity, settings), &tasks).await?;
    std::future::pending().await
}
