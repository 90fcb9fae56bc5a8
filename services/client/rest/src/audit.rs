//! Endpoints for logs and history, and for the audit sinks and webhooks that receive events.

use base_ids::Slug;
use fleet_model::ClusterRef;
use fleet_model::audit::ControlPlaneLogEntry;
use fleet_model::history::ChangePage;
use fleet_model::webhook::Webhook;
use serde_json::Value;

use crate::{ManagerClient, QueryParameters, Result, cluster_path, with_query};

/// Selects an audit log. A cluster's log has Kubernetes events, and the others have management events.
#[derive(Debug, Clone, Copy)]
pub enum AuditLog<'a> {
    Fleet,
    Organization(&'a Slug),
    Cluster(&'a Slug, &'a ClusterRef),
}

impl ManagerClient {
    /// Returns one page of a log's events, with its gaps.
    pub async fn audit_events(&self, log: AuditLog<'_>, query: &QueryParameters) -> Result<Value> {
        let owner = match log {
            AuditLog::Fleet => "/api/v1/fleet".to_owned(),
            AuditLog::Organization(org) => format!("/api/v1/organizations/{org}"),
            AuditLog::Cluster(org, cluster) => cluster_path(org, cluster),
        };
        self.get(&with_query(&format!("{owner}/audit-events"), query)).await
    }
    pub async fn control_plane_logs(
        &self,
        org: &Slug,
        cluster: impl Into<ClusterRef>,
        query: &QueryParameters,
    ) -> Result<Vec<ControlPlaneLogEntry>> {
        let path = format!("{}/logs", cluster_path(org, cluster));
        self.all_pages(&with_query(&path, query)).await
    }
    /// Returns one page of the changes to a cluster's objects.
    pub async fn object_changes(
        &self,
        org: &Slug,
        cluster: impl Into<ClusterRef>,
        query: &QueryParameters,
    ) -> Result<ChangePage> {
        let path = format!("{}/proxy/history/changes", cluster_path(org, cluster));
        self.get(&with_query(&path, query)).await
    }

    pub async fn audit_sink(
        &self,
        org: &Slug,
        cluster: impl Into<ClusterRef>,
    ) -> Result<serde_json::Map<String, Value>> {
        self.get(&format!("{}/audit-sink", cluster_path(org, cluster))).await
    }
    pub async fn audit_sink_status(&self, org: &Slug, cluster: impl Into<ClusterRef>) -> Result<Value> {
        self.get(&format!("{}/audit-sink/status", cluster_path(org, cluster))).await
    }
    pub async fn update_audit_sink(
        &self,
        org: &Slug,
        cluster: impl Into<ClusterRef>,
        patch: &Value,
    ) -> Result<Value> {
        self.patch(&format!("{}/audit-sink", cluster_path(org, cluster)), patch).await
    }

    pub async fn webhooks(&self, org: &Slug) -> Result<Vec<Webhook>> {
        self.all_pages(&format!("/api/v1/organizations/{org}/webhooks")).await
    }
    pub async fn create_webhook(&self, org: &Slug, request: &Value) -> Result<Webhook> {
        self.post(&format!("/api/v1/organizations/{org}/webhooks"), Some(request)).await
    }
    pub async fn update_webhook(&self, org: &Slug, name: &Slug, patch: &Value) -> Result<Webhook> {
        self.patch(&format!("/api/v1/organizations/{org}/webhooks/{name}"), patch).await
    }
    pub async fn delete_webhook(&self, org: &Slug, name: &Slug) -> Result<()> {
        self.delete(&format!("/api/v1/organizations/{org}/webhooks/{name}")).await
    }
}
