//! Queries for the management audit log, and for the progress of clusters' audit sinks.

use base_brake::DeletionPermit;
use base_clock::Timestamp;
use base_ids::{ClusterId, OrgId};
use fleet_model::EmailAddress;
use fleet_model::audit::{AuditPosition, AuditSinkStatus, ManagementAuditEvent, ManagementAuditFilter};

use super::{DbError, DbRow, FromDbRow, ManagerDb, SqlStatement, from_row, sql, to_json};

/// Time for which management audit events are kept. Yearly compliance reviews need a little over a year.
const RETENTION_MS: i64 = 400 * 24 * 3600 * 1000;
/// The number of newest events that an organization keeps. With the usual size, they take about 100 MB.
const MAX_EVENTS_PER_ORGANIZATION: i64 = 200_000;
/// A log keeps this fraction of its limit in refusals, in addition to its other events.
const REFUSAL_LIMIT_DIVISOR: i64 = 10;
/// The action of which each run of kubectl adds one event, and a viewer any number.
const CLUSTER_TOKEN_ACTION: &str = "clusters.token.create";

impl FromDbRow for ManagementAuditEvent {
    fn read(row: &DbRow) -> Result<ManagementAuditEvent, sqlx::Error> {
        row.json("content")
    }
}

struct OverfullOrganization(OrgId);

from_row!(OverfullOrganization("organization_id"));

/// An account with one of its organizations, if it has any.
pub struct AccountMembership {
    pub is_staff: bool,
    pub organization: Option<OrgId>,
}

from_row!(AccountMembership { is_staff, organization: "organization_id" });

/// Builds the statement that reduces the events in `$scope` to the number `$1`. It deletes the oldest events of the
/// `$source` that has the most, so one source cannot displace the events of the others.
macro_rules! trim_largest_sources {
    ($source:literal, $scope:literal) => {
        sql(concat!(
            "DELETE FROM audit_events WHERE id IN (SELECT id FROM (SELECT id, ROW_NUMBER() OVER (PARTITION BY ",
            $source,
            " ORDER BY id DESC) AS place FROM audit_events WHERE ",
            $scope,
            ") ranked ORDER BY place, id DESC LIMIT 2000000000 OFFSET $1)"
        ))
    };
}

/// The progress of a cluster's audit sink.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AuditDelivery {
    pub next: AuditPosition,
    pub status: AuditSinkStatus,
}

impl FromDbRow for AuditDelivery {
    fn read(row: &DbRow) -> Result<AuditDelivery, sqlx::Error> {
        let status =
            AuditSinkStatus { delivered_at: row.get("delivered_ms")?, error: row.get("last_error")? };
        Ok(AuditDelivery { next: AuditPosition::from_text(&row.get::<String>("next_position")?), status })
    }
}

fn upsert_event(
    organization: Option<OrgId>,
    cluster: Option<ClusterId>,
    event: &ManagementAuditEvent,
    refusal_source: Option<&str>,
) -> SqlStatement {
    let put = sql("INSERT INTO audit_events (id, organization_id, cluster_id, cluster_name, actor_name, action_name,
             created_ms, content, refusal_source)
         VALUES ($1, $2, $3, $4, $5, $6, $7, $8, $9)
         ON CONFLICT (id) DO UPDATE SET organization_id = excluded.organization_id,
             cluster_id = excluded.cluster_id, cluster_name = excluded.cluster_name, content = excluded.content");
    let put = put.bind(&event.id).bind(organization).bind(cluster).bind(event.cluster.as_ref());
    put.bind(&event.actor.name).bind(&event.action).bind(event.time).bind(to_json(event)).bind(refusal_source)
}

impl ManagerDb {
    /// Inserts or replaces an event. Fails with [`DbError::Constraint`] if the organization is gone.
    pub async fn put_audit_event(
        &self,
        organization: Option<OrgId>,
        cluster: Option<ClusterId>,
        event: &ManagementAuditEvent,
    ) -> Result<(), DbError> {
        self.run(upsert_event(organization, cluster, event, None)).await.map(drop)
    }

    /// Like [`ManagerDb::put_audit_event`], for a refused request that `source` has caused.
    pub async fn put_audit_refusal(
        &self,
        organization: Option<OrgId>,
        cluster: Option<ClusterId>,
        event: &ManagementAuditEvent,
        source: &str,
    ) -> Result<(), DbError> {
        self.run(upsert_event(organization, cluster, event, Some(source))).await.map(drop)
    }

    /// Returns the organizations that the account has joined, or nothing if there is no such account. It is one
    /// statement in both cases, so that its duration does not reveal the account.
    pub async fn memberships_of_account(
        &self,
        email: &EmailAddress,
    ) -> Result<Vec<AccountMembership>, DbError> {
        let select = sql("SELECT u.is_operator + u.is_support AS is_staff, m.organization_id
             FROM users u LEFT JOIN members m ON m.user_id = u.id AND m.invited = 0
             WHERE u.email = $1 AND u.password_hash IS NOT NULL");
        self.all(select.bind(email.as_str())).await
    }

    pub async fn delete_audit_event(&self, id: &str) -> Result<(), DbError> {
        self.run(sql("DELETE FROM audit_events WHERE id = $1").bind(id)).await.map(drop)
    }

    /// Lists the events of one organization or of the whole fleet, newest first, starting before the ID `before`
    /// (empty for the first page).
    pub async fn audit_events(
        &self,
        organization: Option<OrgId>,
        filter: &ManagementAuditFilter,
        before: &str,
        limit: i64,
    ) -> Result<Vec<ManagementAuditEvent>, DbError> {
        macro_rules! select {
            ($scope:literal) => {
                sql(concat!(
                    "SELECT content FROM audit_events WHERE ",
                    $scope,
                    " AND ($2 IS NULL OR actor_name = $2) AND ($3 IS NULL OR action_name = $3)
                     AND ($4 IS NULL OR cluster_id = $4 OR cluster_name = $4) AND ($5 IS NULL OR created_ms >= $5)
                     AND ($6 IS NULL OR created_ms <= $6) AND ($7 = '' OR id < $7) ORDER BY id DESC LIMIT $8"
                ))
            };
        }
        // Separate statements, so that the first one uses its index.
        let select =
            if organization.is_some() { select!("organization_id = $1") } else { select!("$1 IS NULL") };
        let select = select.bind(organization).bind(filter.actor.as_ref()).bind(filter.action.as_ref());
        self.all(
            select
                .bind(filter.cluster.as_ref())
                .bind(filter.since)
                .bind(filter.until)
                .bind(before)
                .bind(limit),
        )
        .await
    }

    /// Deletes the events that are too old or too many.
    pub async fn delete_old_audit_events(
        &self,
        now: Timestamp,
        permit: &DeletionPermit<'_>,
    ) -> Result<(), DbError> {
        self.run(
            sql("DELETE FROM audit_events WHERE created_ms < $1").bind(now.as_millisecond() - RETENTION_MS),
        )
        .await?;
        self.trim_audit_events(MAX_EVENTS_PER_ORGANIZATION, permit).await
    }

    /// Reduces each organization's changes to `limit`, and its refusals to a tenth of that. Issued cluster tokens keep
    /// at most half of a full log, so that they cannot displace the record of changes. The events without an
    /// organization have the same limits, except for the changes of operators.
    pub async fn trim_audit_events(&self, limit: i64, _: &DeletionPermit<'_>) -> Result<(), DbError> {
        let refusal_limit = limit / REFUSAL_LIMIT_DIVISOR;
        let select = sql("SELECT organization_id FROM audit_events
             WHERE organization_id IS NOT NULL AND refusal_source IS NOT NULL
             GROUP BY organization_id HAVING COUNT(*) > $1");
        let overfull: Vec<OverfullOrganization> = self.all(select.bind(refusal_limit)).await?;
        for OverfullOrganization(organization) in overfull {
            let trim = trim_largest_sources!(
                "refusal_source",
                "organization_id = $2 AND refusal_source IS NOT NULL"
            );
            self.run(trim.bind(refusal_limit).bind(organization)).await?;
        }

        let select = sql("SELECT organization_id FROM audit_events WHERE organization_id IS NOT NULL
             GROUP BY organization_id HAVING COUNT(*) > $1");
        let overfull: Vec<OverfullOrganization> = self.all(select.bind(limit)).await?;
        for OverfullOrganization(organization) in overfull {
            let tokens = trim_largest_sources!(
                "actor_name",
                "organization_id = $2 AND refusal_source IS NULL AND action_name = $3"
            );
            self.run(tokens.bind(limit / 2).bind(organization).bind(CLUSTER_TOKEN_ACTION)).await?;
            let changes =
                trim_largest_sources!("actor_name", "organization_id = $2 AND refusal_source IS NULL");
            self.run(changes.bind(limit).bind(organization)).await?;
        }

        let refusals =
            trim_largest_sources!("refusal_source", "organization_id IS NULL AND refusal_source IS NOT NULL");
        self.run(refusals.bind(refusal_limit)).await?;
        let changes = trim_largest_sources!(
            "actor_name",
            r#"organization_id IS NULL AND refusal_source IS NULL AND content NOT LIKE '%"operator":true%'"#
        );
        self.run(changes.bind(limit)).await.map(drop)
    }

    /// Returns the progress of a cluster's sink. Without a row, that is the start of the log.
    pub async fn audit_delivery(&self, cluster: ClusterId) -> Result<AuditDelivery, DbError> {
        let row: Option<AuditDelivery> =
            self.one(sql("SELECT * FROM audit_deliveries WHERE cluster_id = $1").bind(cluster)).await?;
        Ok(row.unwrap_or_default())
    }

    pub async fn put_audit_delivery(
        &self,
        cluster: ClusterId,
        delivery: &AuditDelivery,
    ) -> Result<(), DbError> {
        let put = sql("INSERT INTO audit_deliveries (cluster_id, next_position, delivered_ms, last_error)
             VALUES ($1, $2, $3, $4)
             ON CONFLICT (cluster_id) DO UPDATE SET next_position = excluded.next_position,
                 delivered_ms = excluded.delivered_ms, last_error = excluded.last_error");
        let put = put.bind(cluster).bind(delivery.next.to_string()).bind(delivery.status.delivered_at);
        self.run(put.bind(delivery.status.error.as_ref())).await.map(drop)
    }
}
