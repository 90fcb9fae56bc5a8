//! Queries for the disks on which members have run.

use base_ids::FleetMemberId;
use fleet_model::member_disk::MemberDisks;

use super::{DbError, DbRow, FromDbRow, ManagerDb, sql, to_json};

/// A member's disks as they were read.
#[derive(Debug)]
pub struct MemberDisksRow {
    pub member: FleetMemberId,
    pub disks: MemberDisks,
    content: String,
}

impl FromDbRow for MemberDisksRow {
    fn read(row: &DbRow) -> Result<MemberDisksRow, sqlx::Error> {
        Ok(MemberDisksRow {
            member: row.get("member_id")?,
            disks: row.json("content")?,
            content: row.get("content")?,
        })
    }
}

impl ManagerDb {
    /// Returns a row without disks if none is stored.
    pub async fn member_disks(&self, member: FleetMemberId) -> Result<MemberDisksRow, DbError> {
        let select = sql("SELECT member_id, content FROM member_disks WHERE member_id = $1");
        let row = self.one(select.bind(member.to_string())).await?;
        Ok(row.unwrap_or(MemberDisksRow { member, disks: MemberDisks::default(), content: String::new() }))
    }

    /// Returns the members that have had more than one disk.
    pub async fn disputed_disks(&self) -> Result<Vec<MemberDisksRow>, DbError> {
        self.all(sql("SELECT member_id, content FROM member_disks WHERE disputed = 1 ORDER BY member_id"))
            .await
    }

    /// Stores `row.disks`. Returns false if the row has changed since it was read.
    pub async fn put_member_disks(&self, row: &MemberDisksRow) -> Result<bool, DbError> {
        let upsert = sql("INSERT INTO member_disks (member_id, content, disputed) VALUES ($1, $2, $3)
             ON CONFLICT (member_id) DO UPDATE SET content = excluded.content, disputed = excluded.disputed
             WHERE member_disks.content = $4")
        .bind(row.member.to_string())
        .bind(to_json(&row.disks))
        .bind(row.disks.decision().is_some())
        .bind(&row.content);
        Ok(self.run(upsert).await? > 0)
    }
}
