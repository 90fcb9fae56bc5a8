//! Queries for the Kubernetes version of clusters.

use base_ids::ClusterId;
use fleet_model::cluster_upgrade::{KubernetesVersion, ReleaseChannel, UpgradeHistory};
use fleet_model::{ClusterDirectives, merge_patch};

use super::clusters::IdRow;
use super::{ClusterRow, DbError, ManagerDb, from_row, sql};

struct DirectivesText(String);

from_row!(DirectivesText("directives"));

struct VersionCount(String, i64);

from_row!(VersionCount("kubernetes_version", "n"));

impl ManagerDb {
    /// Stores the version together with its history, and bumps the generation. Returns false if the row has changed
    /// since `observed` was read.
    pub async fn set_kubernetes_version(
        &self,
        observed: &ClusterRow,
        version: KubernetesVersion,
        history: UpgradeHistory,
    ) -> Result<bool, DbError> {
        let id = observed.cluster.id;
        let stored: Option<DirectivesText> =
            self.one(sql("SELECT directives FROM clusters WHERE id = $1").bind(id)).await?;
        let directives = ClusterDirectives { upgrade: history, ..observed.directives.clone() };
        let json =
            merge_patch::replace_stored(&directives, &stored.map(|stored| stored.0).unwrap_or_default());
        let update =
            sql("UPDATE clusters SET kubernetes_version = $3, directives = $4, generation = generation + 1
             WHERE id = $1 AND generation = $2 AND state = 'ready' AND deleted_ms IS NULL");
        Ok(self.run(update.bind(id).bind(observed.generation).bind(version.to_string()).bind(json)).await?
            > 0)
    }

    /// Returns the serving clusters that may be in `channel` and older than its version. The caller must check their
    /// rows. Versions have the same length, so they compare as text.
    pub async fn clusters_behind_channel(&self, channel: ReleaseChannel) -> Result<Vec<ClusterId>, DbError> {
        let select = sql("SELECT id FROM clusters WHERE kubernetes_version < $1 AND spec LIKE $2
             AND state = 'ready' AND deleted_ms IS NULL AND hibernation_reason IS NULL");
        let setting = format!("%\"release_channel\":\"{}\"%", channel.as_str());
        let rows: Vec<IdRow> = self.all(select.bind(channel.version().to_string()).bind(setting)).await?;
        Ok(rows.into_iter().map(|row| row.0).collect())
    }

    /// Returns the number of clusters for each version, including the deleted ones that can be recovered.
    pub async fn cluster_counts_by_version(&self) -> Result<Vec<(String, i64)>, DbError> {
        let select =
            sql("SELECT kubernetes_version, COUNT(*) AS n FROM clusters GROUP BY kubernetes_version");
        let rows: Vec<VersionCount> = self.all(select).await?;
        Ok(rows.into_iter().map(|row| (row.0, row.1)).collect())
    }
}
