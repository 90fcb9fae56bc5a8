//! Queries for the versions that the fleet's managers have run.

use fleet_model::version::BuildVersion;

use super::{DbError, DbRow, FromDbRow, ManagerDb, sql};

struct VersionRow(BuildVersion);

impl FromDbRow for VersionRow {
    fn read(row: &DbRow) -> Result<VersionRow, sqlx::Error> {
        Ok(VersionRow(BuildVersion {
            version: row.get("version")?,
            min_format: row.get("min_format")?,
            max_format: row.get("max_format")?,
        }))
    }
}

impl ManagerDb {
    pub async fn fleet_versions(&self) -> Result<Vec<BuildVersion>, DbError> {
        let select = sql("SELECT version, min_format, max_format FROM fleet_versions ORDER BY version");
        Ok(self.all::<VersionRow>(select).await?.into_iter().map(|row| row.0).collect())
    }

    pub async fn record_version(&self, build: &BuildVersion) -> Result<(), DbError> {
        let upsert = sql("INSERT INTO fleet_versions (version, min_format, max_format) VALUES ($1, $2, $3)
             ON CONFLICT (version) DO UPDATE SET min_format = excluded.min_format, max_format = excluded.max_format");
        self.run(upsert.bind(&build.version).bind(build.min_format).bind(build.max_format)).await.map(drop)
    }
}
