//! Queries for organizations.

use base_brake::DeletionPermit;
use base_ids::{OrgId, Slug};
use fleet_model::Organization;
use fleet_model::billing::StatementLine;
use serde::{Deserialize, Serialize};

use super::documents::put_document;
use super::{DbError, Document, DocumentOwner, ManagerDb, from_row, sql};

/// The charges of a deleted organization in one month. They name no person. The document's name is `MONTH/ID`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct FinalCharges {
    /// Such as `2026-12`.
    pub month: String,
    pub organization: Organization,
    pub lines: Vec<StatementLine>,
}

impl Document for FinalCharges {
    const KIND: &'static str = "final charges";
    /// They expire like the usage that they replace, and take less space.
    const MAX_PER_OWNER: i64 = i64::MAX;
}

impl FinalCharges {
    fn name(&self) -> String {
        format!("{}/{}", self.month, self.organization.id)
    }
}

from_row!(Organization { id, name, created_at: "created_ms" });

impl ManagerDb {
    pub async fn insert_organization(&self, organization: &Organization) -> Result<(), DbError> {
        self.run(
            sql("INSERT INTO organizations (id, name, created_ms) VALUES ($1, $2, $3)")
                .bind(organization.id)
                .bind(&organization.name)
                .bind(organization.created_at),
        )
        .await?;
        Ok(())
    }

    pub async fn organization(&self, name: &Slug) -> Result<Option<Organization>, DbError> {
        self.one(sql("SELECT id, name, created_ms FROM organizations WHERE name = $1").bind(name)).await
    }

    /// Returns the organizations whose stored subscription names `plan`, by name.
    pub async fn subscribers(&self, plan: &Slug) -> Result<Vec<Organization>, DbError> {
        // `replace` finds the field in the subscription's JSON. Unlike `LIKE`, it has no wildcards.
        let select = sql("SELECT o.id, o.name, o.created_ms FROM organizations o
             JOIN documents d ON d.kind = 'subscription' AND d.owner = o.id
             WHERE replace(d.content, $1, '') <> d.content ORDER BY o.name");
        self.all(select.bind(format!("\"plan\":\"{plan}\""))).await
    }

    /// Lists all organizations by name, starting after `after`.
    pub async fn organizations(&self, after: &str, limit: i64) -> Result<Vec<Organization>, DbError> {
        self.all(
            sql("SELECT id, name, created_ms FROM organizations WHERE name > $1 ORDER BY name LIMIT $2")
                .bind(after)
                .bind(limit),
        )
        .await
    }

    /// Lists the charges of deleted organizations in `month`, starting after the organization `after`.
    pub async fn final_charges(
        &self,
        month: &str,
        after: Option<OrgId>,
        limit: i64,
    ) -> Result<Vec<FinalCharges>, DbError> {
        let after = format!("{month}/{}", after.map(|id| id.to_string()).unwrap_or_default());
        let rows = self.documents::<FinalCharges>(DocumentOwner::Fleet, &after, limit).await?;
        Ok(rows.into_iter().map(|row| row.value).filter(|charges| charges.month == month).collect())
    }

    /// Deletes the charges of deleted organizations in the months before `month`.
    pub async fn delete_final_charges_before(
        &self,
        month: &str,
        _: &DeletionPermit<'_>,
    ) -> Result<(), DbError> {
        let delete = sql("DELETE FROM documents WHERE kind = $1 AND title < $2");
        self.run(delete.bind(FinalCharges::KIND).bind(month)).await.map(drop)
    }

    /// Deletes an organization with its members, tokens and usage, and erases the accounts that belong to no other one.
    /// Its `charges` stay.
    /// Returns false if it does not exist, and [`DbError::Constraint`] if it still has clusters or retained volumes.
    pub async fn delete_organization(&self, id: OrgId, charges: &[FinalCharges]) -> Result<bool, DbError> {
        let mut tx = self.begin().await?;
        let people = super::accounts::people_of(&mut tx, id).await?;
        for statement in [
            "DELETE FROM api_tokens WHERE organization_id = $1",
            "DELETE FROM invitations WHERE organization_id = $1",
            "DELETE FROM link_traffic WHERE organization_id = $1",
            "DELETE FROM members WHERE organization_id = $1",
        ] {
            tx.run(sql(statement).bind(id)).await?;
        }
        let deleted = tx.run(sql("DELETE FROM organizations WHERE id = $1").bind(id)).await?;

        // The deletion has waited for the organization's lock, so a purge cannot add a volume after this check.
        let retained = sql("SELECT COUNT(*) AS n FROM retained_volumes WHERE organization_id = $1");
        if tx.one::<super::CountRow>(retained.bind(id)).await?.is_some_and(|count| count.0 > 0) {
            return Err(DbError::Constraint);
        }

        // A concurrent deletion has stored the charges, and may have taken the usage from under this caller.
        for month in charges.iter().filter(|_| deleted > 0) {
            tx.run(put_document(DocumentOwner::Fleet, &month.name(), month)).await?;
        }
        for user in &people {
            super::accounts::erase_if_unused(&mut tx, user).await?;
        }
        tx.commit().await?;
        Ok(deleted > 0)
    }
}
