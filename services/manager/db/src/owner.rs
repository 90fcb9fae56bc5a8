//! Queries that tell this database from its copies.
//!
//! Not here: the decisions (`ownership` in `manager-recovery`).

use base_ids::FleetId;
use fleet_model::fleet::ClusterSettings;
use serde::{Deserialize, Serialize};

use super::{CountRow, DbError, DbRow, DbTransaction, FromDbRow, ManagerDb, SqlStatement, sql, to_json};

/// The standing of one database. The default is that of the database with which the fleet was created.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct OwnerRecord {
    /// Oldest first.
    pub takeovers: Vec<Takeover>,
    /// True from a takeover until the first start of a manager, which needs no other confirmation.
    pub is_chosen: bool,
    /// The evidence that this database is a copy. No manager starts on it until a takeover.
    pub refusal: Option<String>,
    /// Set in a drill: the only backup store that its managers may use.
    pub drill_store: Option<String>,
}

/// The operator's decision that a database continues the fleet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Takeover {
    /// The previous owner ID, and the last segment of its journal.
    pub from: FleetId,
    pub segment: i64,
    /// The new owner ID.
    pub to: FleetId,
}

impl OwnerRecord {
    /// Returns the ID under which the bucket has the dumps and the journal of this database.
    pub fn owner_id(&self, fleet: FleetId) -> FleetId {
        self.takeovers.last().map_or(fleet, |takeover| takeover.to)
    }
}

impl FromDbRow for OwnerRecord {
    fn read(row: &DbRow) -> Result<OwnerRecord, sqlx::Error> {
        row.json("content")
    }
}

const SELECT_RECORD: &str = "SELECT content FROM fleet_owner";

fn upsert_record(record: &OwnerRecord) -> SqlStatement {
    sql("INSERT INTO fleet_owner (slot, content) VALUES (1, $1)
         ON CONFLICT (slot) DO UPDATE SET content = excluded.content")
    .bind(to_json(record))
}

/// Records a takeover, and makes the first dump under the new ID due.
pub async fn take_over(tx: &mut DbTransaction, takeover: Takeover) -> Result<(), DbError> {
    tx.run(sql("UPDATE journal_state SET last_backup_ms = NULL")).await?;
    let mut record: OwnerRecord = tx.one(sql(SELECT_RECORD)).await?.unwrap_or_default();
    record.takeovers.push(takeover);
    record.is_chosen = true;
    record.refusal = None;
    tx.run(upsert_record(&record)).await.map(drop)
}

/// Turns a recovered database into a drill. It loses the fleet CA and the clusters' addresses. Returns the latter.
pub async fn start_drill(tx: &mut DbTransaction, store: &str) -> Result<ClusterSettings, DbError> {
    let select = sql("SELECT data_format, clusters, backup FROM fleet_settings");
    let settings: Option<crate::settings::SettingsRow> = tx.one(select).await?;
    let mut record: OwnerRecord = tx.one(sql(SELECT_RECORD)).await?.unwrap_or_default();
    record.drill_store = Some(store.to_owned());

    for statement in [
        upsert_record(&record),
        sql("DELETE FROM fleet_authority"),
        sql("UPDATE fleet_settings SET clusters = '{}', backup = 'null'"),
    ] {
        tx.run(statement).await?;
    }
    Ok(settings.map(|settings| settings.clusters).unwrap_or_default())
}

impl ManagerDb {
    pub async fn owner_record(&self) -> Result<OwnerRecord, DbError> {
        Ok(self.one(sql(SELECT_RECORD)).await?.unwrap_or_default())
    }

    pub async fn put_owner_record(&self, record: &OwnerRecord) -> Result<(), DbError> {
        self.run(upsert_record(record)).await.map(drop)
    }

    /// Returns [`OwnerRecord::owner_id`], or `None` if the database has no fleet.
    pub async fn owner_id(&self) -> Result<Option<FleetId>, DbError> {
        let record = self.owner_record().await?;
        Ok(self.fleet_id().await?.map(|fleet| record.owner_id(fleet)))
    }

    /// Replaces the claim of the manager `name`.
    pub async fn put_claim(&self, name: &str, claim: &str) -> Result<(), DbError> {
        let upsert = sql("INSERT INTO manager_claims (name, claim, site) VALUES ($1, $2, '')
             ON CONFLICT (name) DO UPDATE SET claim = excluded.claim");
        self.run(upsert.bind(name).bind(claim)).await.map(drop)
    }

    pub async fn has_claim(&self, claim: &str) -> Result<bool, DbError> {
        self.has_any(sql("SELECT COUNT(*) AS n FROM manager_claims WHERE claim = $1").bind(claim)).await
    }

    /// Records where the manager `name`, which has a claim, was confirmed.
    pub async fn put_site(&self, name: &str, site: &str) -> Result<(), DbError> {
        self.run(sql("UPDATE manager_claims SET site = $2 WHERE name = $1").bind(name).bind(site))
            .await
            .map(drop)
    }

    pub async fn has_site(&self, site: &str) -> Result<bool, DbError> {
        self.has_any(sql("SELECT COUNT(*) AS n FROM manager_claims WHERE site = $1").bind(site)).await
    }

    /// Returns true if a cell or gateway should be calling the managers.
    pub async fn has_witnesses(&self) -> Result<bool, DbError> {
        self.has_any(sql(
            "SELECT (SELECT COUNT(*) FROM cells WHERE id NOT IN (SELECT id FROM removed_members))
             + (SELECT COUNT(*) FROM fleet_members WHERE role = 'gateway') AS n",
        ))
        .await
    }

    async fn has_any(&self, count: SqlStatement) -> Result<bool, DbError> {
        Ok(self.one::<CountRow>(count).await?.is_some_and(|count| count.0 > 0))
    }
}
