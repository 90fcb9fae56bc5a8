//! Queries about the use of cloud providers by clusters.

use base_ids::{CellId, ClusterId, OrgId, Slug};

use super::clusters::IdRow;
use super::{CountRow, DbError, ManagerDb, from_row, sql, to_json};

/// A cluster's owner, and the cells that have a replica of it in any role.
#[derive(Debug)]
pub struct ClusterHostsRow {
    pub id: ClusterId,
    pub organization_id: OrgId,
    pub organization: Slug,
    pub cells: Vec<CellId>,
    /// The content of the organization's document with its cloud accounts.
    pub accounts: Option<String>,
    /// The volumes that the cluster is copying from its source: a list of `VolumeCopy`, as JSON.
    pub copies: Option<String>,
}

from_row!(ClusterHostsRow { id, organization_id, organization, cells, accounts, copies });

/// Selects [`ClusterHostsRow`]. `$2` is the kind of the document.
macro_rules! select_hosts {
    ($rest:literal) => {
        sql(concat!(
            "SELECT c.id, c.organization_id, o.name AS organization,
                 (SELECT string_agg(r.cell_id, ' ' ORDER BY r.number) FROM cluster_replicas r
                  WHERE r.cluster_id = c.id) AS cells,
                 (SELECT d.content FROM documents d WHERE d.kind = $2 AND d.owner = c.organization_id) AS accounts,
                 (SELECT v.copies FROM volume_copies v WHERE v.fork_id = c.id) AS copies
             FROM clusters c JOIN organizations o ON o.id = c.organization_id ",
            $rest
        ))
    };
}

impl ManagerDb {
    /// Returns the rows of those clusters in `ids` that exist. An organization has at most one document of
    /// `accounts_kind`.
    pub async fn cluster_hosts(
        &self,
        ids: &[ClusterId],
        accounts_kind: &str,
    ) -> Result<Vec<ClusterHostsRow>, DbError> {
        let select = match self.is_shared() {
            true => select_hosts!("WHERE c.id = ANY(ARRAY(SELECT json_array_elements_text($1::json)))"),
            false => select_hosts!("WHERE c.id IN (SELECT value FROM json_each($1))"),
        };
        self.all(select.bind(to_json(&ids)).bind(accounts_kind)).await
    }

    /// Returns the IDs of an organization's clusters, including those that can be recovered.
    pub async fn all_cluster_ids_of(&self, organization: OrgId) -> Result<Vec<ClusterId>, DbError> {
        let select = sql("SELECT id FROM clusters WHERE organization_id = $1");
        let rows: Vec<IdRow> = self.all(select.bind(organization)).await?;
        Ok(rows.into_iter().map(|row| row.0).collect())
    }

    /// Returns true if a cluster of the organization has a node pool or a metered load balancer at `provider`.
    pub async fn uses_provider(&self, organization: OrgId, provider: &str) -> Result<bool, DbError> {
        let select = sql("SELECT COUNT(*) AS n FROM clusters c
             WHERE c.organization_id = $1 AND (c.deleted_ms IS NULL OR c.stopping = 1)
                 AND (EXISTS (SELECT 1 FROM node_pools p WHERE p.cluster_id = c.id AND p.provider = $2)
                     OR (c.provider = $2 AND EXISTS (SELECT 1 FROM usage_intervals u
                         WHERE u.cluster_id = c.id AND u.end_ms IS NULL AND u.resource LIKE 'load-balancer/%')))");
        let count: Option<CountRow> = self.one(select.bind(organization).bind(provider)).await?;
        Ok(count.is_some_and(|count| count.0 > 0))
    }

    /// Returns the clusters that have an autoscaled node pool.
    pub async fn autoscaled_clusters(&self) -> Result<Vec<ClusterId>, DbError> {
        let select = sql("SELECT DISTINCT c.id FROM clusters c JOIN node_pools p ON p.cluster_id = c.id
             WHERE c.state = 'ready' AND c.deleted_ms IS NULL AND p.config LIKE $1");
        let rows: Vec<IdRow> = self.all(select.bind(r#"%"autoscaling":{%"#)).await?;
        Ok(rows.into_iter().map(|row| row.0).collect())
    }
}
