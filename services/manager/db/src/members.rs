//! Queries for the fleet's members and their enrollment tokens.

use std::net::SocketAddr;

use base_clock::Timestamp;
use base_ids::{CellId, FleetMemberId};
use fleet_model::HostPort;
use fleet_model::enrollment::EnrollmentTokenInfo;
use fleet_model::fleet::{AdvertisedAddress, CellAddresses, FleetMember};

use super::edges::delete_edge;
use super::tokens::lock_creating_token;
use super::{
    CountRow, DbError, DbRow, DbTransaction, FromDbRow, ManagerDb, SqlStatement, from_row, sql, to_json,
};

/// A member as it is stored. `member.online` is always false.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberRow {
    pub member: FleetMember,
    pub resolved_address: Option<SocketAddr>,
    /// The advertised address of the API port.
    pub api_address: Option<HostPort>,
    pub key_hash: String,
    pub ca_bundle_digest: String,
}

from_row!(FleetMember {
    id,
    role,
    name,
    zone,
    host,
    dedicated,
    unconfined,
    address,
    admin_address,
    build as json,
    certificate_expires_at: "certificate_expires_ms",
    started_at: "started_ms",
    last_seen_at: "last_seen_ms",
    online = false,
});

impl FromDbRow for MemberRow {
    fn read(row: &DbRow) -> Result<MemberRow, sqlx::Error> {
        Ok(MemberRow {
            member: FleetMember::read(row)?,
            resolved_address: row.get::<String>("resolved_address")?.parse().ok(),
            api_address: row.get::<String>("api_address")?.parse().ok(),
            key_hash: row.get("key_hash")?,
            ca_bundle_digest: row.get("ca_bundle_digest")?,
        })
    }
}

impl FromDbRow for CellAddresses {
    fn read(row: &DbRow) -> Result<CellAddresses, sqlx::Error> {
        let address = |advertised, resolved| -> Result<AdvertisedAddress, sqlx::Error> {
            let advertised: Option<HostPort> = row.get::<String>(advertised)?.parse().ok();
            let name = advertised.filter(|address| address.socket_addr().is_none());
            Ok(AdvertisedAddress { name, resolved: row.get(resolved)? })
        };
        Ok(CellAddresses {
            id: row.get("id")?,
            name: row.get("name")?,
            zone: row.get("zone")?,
            rpc: address("advertised_rpc", "rpc_address")?,
            api: address("advertised_api", "api_address")?,
        })
    }
}

/// An enrollment token as it is stored.
#[derive(Debug, Clone)]
pub struct EnrollmentTokenRow {
    pub info: EnrollmentTokenInfo,
    pub secret_hash: String,
    pub may_adopt: bool,
    /// The member's host, if the operator has chosen it.
    pub host: Option<String>,
    /// Empty while the token is unused.
    pub used_by_key_hash: String,
}

impl FromDbRow for EnrollmentTokenRow {
    fn read(row: &DbRow) -> Result<EnrollmentTokenRow, sqlx::Error> {
        let used_by_key_hash: String = row.get("used_by_key_hash")?;
        Ok(EnrollmentTokenRow {
            info: EnrollmentTokenInfo {
                id: row.get("id")?,
                role: row.get("role")?,
                zone: row.get("zone")?,
                shard: row.get("shard")?,
                expires_at: row.get("expires_ms")?,
                used: !used_by_key_hash.is_empty(),
                dedicated: row.get("dedicated")?,
            },
            secret_hash: row.get("secret_hash")?,
            may_adopt: row.get("may_adopt")?,
            host: row.get("host")?,
            used_by_key_hash,
        })
    }
}

struct RemovedRow(FleetMemberId);

from_row!(RemovedRow("id"));

/// Selects the removed cells whose rows are still in service or have their old names.
const SELECT_UNRETIRED_CELLS: &str = "SELECT id FROM cells WHERE id IN (SELECT id FROM removed_members)
     AND (state <> 'lost' OR name NOT LIKE 'removed-%')";

macro_rules! select_members {
    ($rest:literal) => {
        sql(concat!(
            "SELECT id, role, name, zone, host, address, resolved_address, admin_address, build, key_hash,
                 ca_bundle_digest, certificate_expires_ms, started_ms, last_seen_ms, dedicated, unconfined, api_address
             FROM fleet_members ",
            $rest
        ))
    };
}

macro_rules! select_tokens {
    ($rest:literal) => {
        sql(concat!(
            "SELECT id, secret_hash, role, zone, may_adopt, host, expires_ms, used_by_key_hash, dedicated, shard
             FROM enrollment_tokens ",
            $rest
        ))
    };
}

impl ManagerDb {
    /// Returns all members, ordered by role and name.
    pub async fn fleet_members(&self) -> Result<Vec<MemberRow>, DbError> {
        self.all(select_members!("ORDER BY role, name")).await
    }

    /// Returns the managers and cloud providers, oldest first.
    pub async fn managers_and_providers(&self) -> Result<Vec<MemberRow>, DbError> {
        self.all(select_members!("WHERE role IN ('manager', 'provider') ORDER BY joined_ms, name")).await
    }

    /// Returns the addresses of the cells that are members, ordered by ID.
    pub async fn cell_addresses(&self) -> Result<Vec<CellAddresses>, DbError> {
        let select = "SELECT c.id, m.name, m.zone, c.rpc_address, c.api_address, m.address AS advertised_rpc,
                 m.api_address AS advertised_api
             FROM cells c JOIN fleet_members m ON m.id = c.id ORDER BY c.id";
        self.all(sql(select)).await
    }

    pub async fn fleet_member(&self, id: FleetMemberId) -> Result<Option<MemberRow>, DbError> {
        self.one(select_members!("WHERE id = $1").bind(id.to_string())).await
    }

    /// Inserts or updates a member. Fails with `Constraint` if another member of its role has its name.
    pub async fn put_fleet_member(&self, row: &MemberRow) -> Result<(), DbError> {
        self.run(upsert_member(row)).await.map(drop)
    }

    /// Deletes a member's row without revoking its certificate.
    pub async fn forget_fleet_member(&self, id: FleetMemberId) -> Result<(), DbError> {
        self.run(sql("DELETE FROM fleet_members WHERE id = $1").bind(id.to_string())).await.map(drop)
    }

    /// Uses up a token, if the member has one, and stores the member, or does neither. Returns false if the token was
    /// deleted or used with another key in the meantime.
    pub async fn enroll(&self, token_id: Option<&str>, row: &MemberRow) -> Result<bool, DbError> {
        let mut tx = self.begin().await?;
        let claim = sql(
            "UPDATE enrollment_tokens SET used_by_key_hash = $2 WHERE id = $1 AND used_by_key_hash IN ('', $2)",
        );
        if let Some(token_id) = token_id
            && tx.run(claim.bind(token_id).bind(&row.key_hash)).await? == 0
        {
            return Ok(false);
        }
        tx.run(upsert_member(row)).await?;
        // A join is not a heartbeat: the member is offline until its process starts.
        let never_seen = sql("UPDATE fleet_members SET last_seen_ms = 0 WHERE id = $1");
        tx.run(never_seen.bind(row.member.id.to_string())).await?;
        tx.commit().await?;
        Ok(true)
    }

    /// Gives a cell another name, and marks it as lost.
    pub async fn rename_lost_cell(&self, id: CellId, name: &str) -> Result<(), DbError> {
        let mut tx = self.begin().await?;
        for statement in [
            "UPDATE fleet_members SET name = $2 WHERE id = $1",
            "UPDATE cells SET name = $2, state = 'lost' WHERE id = $1",
        ] {
            tx.run(sql(statement).bind(id).bind(name)).await?;
        }
        tx.commit().await
    }

    pub async fn removed_members(&self) -> Result<Vec<FleetMemberId>, DbError> {
        let rows: Vec<RemovedRow> = self.all(sql("SELECT id FROM removed_members")).await?;
        Ok(rows.into_iter().map(|row| row.0).collect())
    }

    pub async fn is_member_removed(&self, id: FleetMemberId) -> Result<bool, DbError> {
        let row: Option<RemovedRow> =
            self.one(sql("SELECT id FROM removed_members WHERE id = $1").bind(id.to_string())).await?;
        Ok(row.is_some())
    }

    /// Records a removal and deletes the member. Returns false and changes nothing if it is a cell that holds
    /// replicas, unless the cell is lost or `force` is set.
    pub async fn remove_fleet_member(&self, id: FleetMemberId, force: bool) -> Result<bool, DbError> {
        let mut tx = self.begin().await?;
        if !retire_cell(&mut tx, CellId::from_uuid(*id.as_uuid()), force).await? {
            return Ok(false);
        }
        for statement in [
            "INSERT INTO removed_members (id) VALUES ($1) ON CONFLICT (id) DO NOTHING",
            "DELETE FROM fleet_members WHERE id = $1",
            "DELETE FROM member_disks WHERE member_id = $1",
        ] {
            tx.run(sql(statement).bind(id.to_string())).await?;
        }
        delete_edge(&mut tx, id).await?;
        tx.commit().await?;
        Ok(true)
    }

    /// Stores a token, and deletes those that expired before `expired_before`. An unused token with the same ID
    /// is replaced. Returns false if a token with that ID was used already.
    pub async fn put_enrollment_token(
        &self,
        row: &EnrollmentTokenRow,
        created_by_token: Option<&str>,
        expired_before: Timestamp,
    ) -> Result<bool, DbError> {
        self.run(sql("DELETE FROM enrollment_tokens WHERE expires_ms < $1").bind(expired_before)).await?;
        let insert = sql(
            "INSERT INTO enrollment_tokens (id, secret_hash, role, zone, may_adopt, expires_ms, used_by_key_hash,
                 host, created_by_token, dedicated, shard)
             VALUES ($1, $2, $3, $4, $5, $6, '', $7, $8, $9, $10)
             ON CONFLICT (id) DO UPDATE SET secret_hash = excluded.secret_hash, expires_ms = excluded.expires_ms
             WHERE enrollment_tokens.used_by_key_hash = ''",
        )
        .bind(&row.info.id)
        .bind(&row.secret_hash)
        .bind(row.info.role.as_str())
        .bind(&row.info.zone)
        .bind(row.may_adopt)
        .bind(row.info.expires_at)
        .bind(row.host.clone())
        .bind(created_by_token)
        .bind(row.info.dedicated)
        .bind(row.info.shard.as_str());
        let mut tx = self.begin().await?;
        lock_creating_token(&mut tx, created_by_token).await?;
        let is_stored = tx.run(insert).await? > 0;
        tx.commit().await?;
        Ok(is_stored)
    }

    pub async fn enrollment_token(&self, id: &str) -> Result<Option<EnrollmentTokenRow>, DbError> {
        self.one(select_tokens!("WHERE id = $1").bind(id)).await
    }

    /// Lists tokens by ID, starting after `after`.
    pub async fn enrollment_tokens(
        &self,
        after: &str,
        limit: i64,
    ) -> Result<Vec<EnrollmentTokenRow>, DbError> {
        self.all(select_tokens!("WHERE id > $1 ORDER BY id LIMIT $2").bind(after).bind(limit)).await
    }

    /// Returns false if there is no such token.
    pub async fn delete_enrollment_token(&self, id: &str) -> Result<bool, DbError> {
        Ok(self.run(sql("DELETE FROM enrollment_tokens WHERE id = $1").bind(id)).await? > 0)
    }
}

fn upsert_member(row: &MemberRow) -> SqlStatement {
    let member = &row.member;
    sql("INSERT INTO fleet_members (id, role, name, zone, host, address, resolved_address, admin_address, build,
             key_hash, ca_bundle_digest, certificate_expires_ms, started_ms, last_seen_ms, joined_ms, dedicated,
             unconfined, api_address)
         VALUES ($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12, $13, $14, $14, $15, $16, $17)
         ON CONFLICT (id) DO UPDATE SET name = excluded.name, zone = excluded.zone, host = excluded.host,
             address = excluded.address, resolved_address = excluded.resolved_address,
             admin_address = excluded.admin_address, build = excluded.build, key_hash = excluded.key_hash,
             ca_bundle_digest = excluded.ca_bundle_digest, certificate_expires_ms = excluded.certificate_expires_ms,
             started_ms = excluded.started_ms, last_seen_ms = excluded.last_seen_ms, dedicated = excluded.dedicated,
             unconfined = excluded.unconfined, api_address = excluded.api_address")
    .bind(member.id.to_string())
    .bind(member.role.as_str())
    .bind(&member.name)
    .bind(&member.zone)
    .bind(&member.host)
    .bind(&member.address)
    .bind(row.resolved_address.map(|address| address.to_string()).unwrap_or_default())
    .bind(&member.admin_address)
    .bind(to_json(&member.build))
    .bind(&row.key_hash)
    .bind(&row.ca_bundle_digest)
    .bind(member.certificate_expires_at)
    .bind(member.started_at)
    .bind(member.last_seen_at)
    .bind(member.dedicated)
    .bind(member.unconfined)
    .bind(row.api_address.as_ref().map(ToString::to_string).unwrap_or_default())
}

/// Applies [`retire_cell`] to removed cells whose rows come from a dump, a journal entry or a descriptor that is
/// older than the removal.
pub(crate) async fn retire_removed_cells(tx: &mut DbTransaction) -> Result<(), DbError> {
    let cells: Vec<RemovedRow> = tx.all(sql(SELECT_UNRETIRED_CELLS)).await?;
    for RemovedRow(id) in cells {
        retire_cell(tx, CellId::from_uuid(*id.as_uuid()), true).await?;
    }
    Ok(())
}

/// Deletes the cell's row if there is one. A row that replicas still refer to stays as a lost cell under
/// another name, so that those replicas are rebuilt and receipts list them as unconfirmed. Returns false if
/// that would happen to a cell that is not lost, unless `force` is set.
pub(crate) async fn retire_cell(tx: &mut DbTransaction, id: CellId, force: bool) -> Result<bool, DbError> {
    let delete = sql("DELETE FROM cells WHERE id = $1
         AND NOT EXISTS (SELECT 1 FROM cluster_replicas WHERE cell_id = $1)
         AND NOT EXISTS (SELECT 1 FROM stale_replicas WHERE cell_id = $1)");
    tx.run(delete.bind(id)).await?;
    let in_service: Option<CountRow> =
        tx.one(sql("SELECT COUNT(*) AS n FROM cells WHERE id = $1 AND state <> 'lost'").bind(id)).await?;
    if !force && in_service.is_some_and(|count| count.0 > 0) {
        return Ok(false);
    }
    let name = format!("removed-{}", id.as_uuid().simple());
    tx.run(sql("UPDATE cells SET state = 'lost', name = $2 WHERE id = $1").bind(id).bind(name)).await?;
    Ok(true)
}
