//! Appends to the change feed whenever a row changes that the edges' link table depends on.
//!
//! Triggers do this in the changing transaction, so no statement can forget it, not even a replay of the journal. They
//! append nothing in a fleet without links. Changes of a cluster's own row have the topic `cluster` instead.
//!
//! Not here: the feed itself (`changes`), and the table (`manager-edges`).

use base_ids::{ClusterId, OrgId};
use fleet_model::access::OperatorGrant;
use fleet_model::plan::{BillingPlan, Subscription};
use fleet_model::security_policy::SecurityPolicy;
use fleet_model::sso::ServiceAccount;

use super::statement::dynamic_sql;
use super::{
    ConfirmationScope, CountRow, DbError, Document, IDENTITY_PROVIDER_KIND, ManagerDb, StoredNodeTrust,
    from_row, sql,
};

/// The topic of the triggers' changes. A change names a cluster, or else an organization, or else concerns all links.
pub const LINKS_TOPIC: &str = "links";

/// A cluster that has links.
#[derive(Debug, Clone, Copy)]
pub struct LinkedCluster {
    pub id: ClusterId,
    pub organization: OrgId,
}

from_row!(LinkedCluster { id, organization: "organization_id" });

/// Returns each watched table, with a query for the `organization_id` and `cluster_id` that a change of `ROW` concerns.
///
/// Existing triggers are never replaced, so a changed query needs a new prefix in the triggers' names.
fn watched_tables() -> [(&'static str, String); 9] {
    let of_cluster =
        "SELECT (SELECT organization_id FROM clusters WHERE id = ROW.cluster_id) AS organization_id,
         ROW.cluster_id AS cluster_id";
    let with_sessions = |condition: &str| {
        format!("SELECT DISTINCT organization_id, cluster_id FROM link_sessions WHERE {condition}")
    };
    // A member's API token depends on the account too, such as on its second factor.
    let of_user = |user: &str| {
        with_sessions(&format!(
            "credential IN (SELECT 'session:' || id FROM sessions WHERE user_id = {user}
                 UNION SELECT 'token:' || t.id FROM members m JOIN api_tokens t ON t.organization_id = m.organization_id
                     WHERE m.user_id = {user} AND t.created_by = m.user_id)"
        ))
    };
    let kinds = [
        BillingPlan::KIND,
        IDENTITY_PROVIDER_KIND,
        OperatorGrant::KIND,
        SecurityPolicy::KIND,
        ServiceAccount::KIND,
        StoredNodeTrust::KIND,
        Subscription::KIND,
    ];

    [
        ("links", of_cluster.to_owned()),
        ("disabled_links", of_cluster.to_owned()),
        (
            "link_shares",
            "SELECT ROW.organization_id AS organization_id, cluster_id FROM links WHERE id = ROW.link_id".to_owned(),
        ),
        (
            "link_sessions",
            "SELECT ROW.organization_id AS organization_id, ROW.cluster_id AS cluster_id WHERE ROW.kind <> 'code'"
                .to_owned(),
        ),
        ("sessions", with_sessions("credential = 'session:' || ROW.id")),
        ("api_tokens", with_sessions("credential = 'token:' || ROW.id")),
        ("users", of_user("ROW.id")),
        (
            "members",
            "SELECT ROW.organization_id AS organization_id, CAST(NULL AS TEXT) AS cluster_id
             WHERE EXISTS (SELECT 1 FROM link_sessions WHERE organization_id = ROW.organization_id)"
                .to_owned(),
        ),
        (
            "documents",
            format!(
                "SELECT ROW.organization_id AS organization_id, ROW.cluster_id AS cluster_id
                 WHERE ROW.kind IN ('{}') AND EXISTS (SELECT 1 FROM links)
                 UNION {}",
                kinds.join("', '"),
                of_user("ROW.user_id")
            ),
        ),
    ]
}

fn sqlite_triggers(table: &str, query: &str) -> Vec<String> {
    let trigger = |(event, row): (&str, &str)| {
        format!(
            "CREATE TRIGGER IF NOT EXISTS link_change_{table}_{event} AFTER {event} ON {table} BEGIN
                 INSERT INTO changes (revision, topic, organization_id, cluster_id)
                 SELECT COALESCE((SELECT MAX(revision) FROM changes), 0) + ROW_NUMBER() OVER (), '{LINKS_TOPIC}',
                     affected.organization_id, affected.cluster_id
                 FROM ({}) affected;
             END",
            query.replace("ROW", row)
        )
    };
    [("insert", "NEW"), ("update", "NEW"), ("delete", "OLD")].map(trigger).into()
}

/// The trigger is deferred, like the others of the feed. Each statement locks one table, so it cannot deadlock with
/// the transactions of running managers.
fn postgres_trigger(table: &str, query: &str) -> String {
    format!(
        "DO $install$ BEGIN
             PERFORM pg_advisory_xact_lock(hashtext('roadstead_install_triggers'));
             IF EXISTS (SELECT 1 FROM pg_trigger WHERE tgname = 'link_change' AND tgrelid = '{table}'::regclass) THEN
                 RETURN;
             END IF;

             CREATE OR REPLACE FUNCTION link_change_{table}() RETURNS trigger LANGUAGE plpgsql
             SET search_path FROM CURRENT AS $$
             DECLARE
                 changed record;
             BEGIN
                 IF TG_OP = 'DELETE' THEN
                     changed := OLD;
                 ELSIF TG_OP = 'UPDATE' AND OLD IS NOT DISTINCT FROM NEW THEN
                     RETURN NULL;
                 ELSE
                     changed := NEW;
                 END IF;
                 PERFORM append_change('{LINKS_TOPIC}', affected.organization_id, affected.cluster_id, NULL)
                     FROM ({}) affected;
                 RETURN NULL;
             END $$;

             CREATE CONSTRAINT TRIGGER link_change AFTER INSERT OR UPDATE OR DELETE ON {table}
                 DEFERRABLE INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION link_change_{table}();
         END $install$",
        query.replace("ROW", "changed")
    )
}

impl ManagerDb {
    /// Installs the triggers of [`LINKS_TOPIC`], unless they exist.
    pub(crate) async fn install_link_triggers(&self) -> Result<(), DbError> {
        for (table, query) in watched_tables() {
            let statements = if self.is_shared() {
                vec![postgres_trigger(table, &query)]
            } else {
                sqlite_triggers(table, &query)
            };
            for statement in statements {
                self.run(dynamic_sql(statement)).await?;
            }
        }
        Ok(())
    }

    pub async fn linked_clusters(&self) -> Result<Vec<LinkedCluster>, DbError> {
        self.all(sql("SELECT id, organization_id FROM clusters WHERE id IN (SELECT cluster_id FROM links)"))
            .await
    }

    /// Returns true if a cluster in `scope` has or had a link. An edge may still know one that was deleted.
    pub async fn has_had_links(&self, scope: ConfirmationScope) -> Result<bool, DbError> {
        let select = match scope {
            ConfirmationScope::Cluster(id) => {
                sql("SELECT COUNT(*) AS n FROM link_hosts WHERE cluster_id = $1").bind(id)
            }
            ConfirmationScope::Organization(id) => sql("SELECT COUNT(*) AS n
                 FROM clusters c JOIN link_hosts h ON h.cluster_id = c.id WHERE c.organization_id = $1")
            .bind(id),
            ConfirmationScope::Fleet => sql("SELECT COUNT(*) AS n FROM link_hosts"),
        };
        Ok(self.one::<CountRow>(select).await?.is_some_and(|count| count.0 > 0))
    }
}
