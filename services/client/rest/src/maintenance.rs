//! Endpoints for a cluster's settings, upgrades, key rotations and node agents.

use base_ids::Slug;
use fleet_model::agent_release::{AgentRelease, ClusterAgentUpdate};
use fleet_model::cluster_upgrade::{RollBackCluster, UpgradeCluster, UpgradeReport};
use fleet_model::key_rotation::{ClusterKeys, FinishRotation, StartRotation};
use fleet_model::{Cluster, ClusterRef, Operation};
use serde_json::Value;

use crate::{ManagerClient, Result, cluster_path, with_query};

impl ManagerClient {
    pub async fn settings(&self, org: &Slug, cluster: impl Into<ClusterRef>) -> Result<Value> {
        self.get(&format!("{}/settings", cluster_path(org, cluster))).await
    }
    pub async fn update_settings(
        &self,
        org: &Slug,
        cluster: impl Into<ClusterRef>,
        patch: &Value,
    ) -> Result<Value> {
        self.patch(&format!("{}/settings", cluster_path(org, cluster)), patch).await
    }

    /// Runs the pre-flight check for a change of the cluster's version.
    pub async fn upgrade_report(
        &self,
        org: &Slug,
        cluster: impl Into<ClusterRef>,
        version: Option<String>,
    ) -> Result<UpgradeReport> {
        let path = format!("{}/upgrade", cluster_path(org, cluster));
        self.get(&with_query(&path, &[("version", version)])).await
    }
    pub async fn upgrade_cluster(
        &self,
        org: &Slug,
        cluster: impl Into<ClusterRef>,
        request: &UpgradeCluster,
    ) -> Result<Operation> {
        self.post(&format!("{}/upgrade", cluster_path(org, cluster)), Some(request)).await
    }
    pub async fn roll_back_cluster(
        &self,
        org: &Slug,
        cluster: impl Into<ClusterRef>,
        request: &RollBackCluster,
    ) -> Result<Operation> {
        self.post(&format!("{}/rollback", cluster_path(org, cluster)), Some(request)).await
    }
    pub async fn finalize_cluster_upgrade(
        &self,
        org: &Slug,
        cluster: impl Into<ClusterRef>,
    ) -> Result<Cluster> {
        self.post(&format!("{}/upgrade/finalize", cluster_path(org, cluster)), None::<&()>).await
    }

    pub async fn cluster_keys(&self, org: &Slug, cluster: impl Into<ClusterRef>) -> Result<ClusterKeys> {
        self.get(&format!("{}/rotation", cluster_path(org, cluster))).await
    }
    pub async fn start_rotation(
        &self,
        org: &Slug,
        cluster: impl Into<ClusterRef>,
        request: &StartRotation,
    ) -> Result<Operation> {
        self.post(&format!("{}/rotations", cluster_path(org, cluster)), Some(request)).await
    }
    pub async fn finish_rotation(
        &self,
        org: &Slug,
        cluster: impl Into<ClusterRef>,
        request: &FinishRotation,
    ) -> Result<ClusterKeys> {
        self.post(&format!("{}/rotation/finish", cluster_path(org, cluster)), Some(request)).await
    }

    pub async fn agent_update(
        &self,
        org: &Slug,
        cluster: impl Into<ClusterRef>,
    ) -> Result<ClusterAgentUpdate> {
        self.get(&format!("{}/agent-update", cluster_path(org, cluster))).await
    }
    pub async fn agent_release(&self) -> Result<AgentRelease> {
        self.get("/api/v1/fleet/agent-release").await
    }
    pub async fn update_agent_release(&self, patch: &Value) -> Result<AgentRelease> {
        self.patch("/api/v1/fleet/agent-release", patch).await
    }
}
