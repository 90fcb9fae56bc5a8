//! Finds the changes of access entries that would not have the effect which an admin expects.

use fleet_model::Role;
use fleet_model::access::{AccessEntries, AccessEntry, AccessPolicy};
use fleet_model::dry_run::MissingNamespacesQuery;
use fleet_model::sso::{SERVICE_ACCOUNT_PREFIX, SSO_PREFIX, ServiceAccount};
use manager_db::{DocumentOwner, MAX_MEMBERS};
use manager_identity::cluster_access::{entries, groups_of};

use super::Examination;
use crate::rest::{ApiResult, access_entries};

/// The person or program that an entry names.
enum Grantee {
    /// A role, or a user of single sign-on. The manager has no list of those.
    Unlisted,
    /// The text says what the principal is not, such as `a member`.
    Missing(&'static str),
    Known {
        role: Role,
        is_invited: bool,
        is_cluster_token: bool,
    },
}

impl Examination<'_> {
    pub(super) async fn set_access_entry(&mut self, entry: &AccessEntry) -> ApiResult<()> {
        access_entries::validate(entry)?;
        let principal = &entry.principal;
        let organization = &self.ctx.organization.name;

        match self.find_grantee(principal).await? {
            Grantee::Unlisted => {}
            Grantee::Missing(kind) => {
                self.impact.warn(format!(
                    "{principal} is not {kind} of {organization}, so this gives no access yet."
                ));
            }
            Grantee::Known { role, is_invited, .. } => {
                if let Some(message) = role_conflict(entry, role) {
                    self.impact.warn(message);
                }
                if is_invited {
                    self.impact.note(format!("{principal} gets this access after accepting the invitation."));
                }
            }
        }

        if !entry.namespaces.is_empty() && self.impact.may_name_objects() {
            let missing = self.ask(&MissingNamespacesQuery { names: entry.namespaces.clone() }).await;
            // Only the request's own names are repeated, because a cell's response is not trusted.
            let missing = missing.map(|missing| {
                entry.namespaces.iter().filter(|name| missing.contains(name)).cloned().collect()
            });
            self.impact.missing_namespaces(&missing);
        }
        Ok(())
    }

    pub(super) async fn delete_access_entry(&mut self, name: &str) -> ApiResult<()> {
        let mut remaining = entries(self.state, self.ctx.cluster.id).await?;
        let index = remaining.0.iter().position(|entry| entry.name.as_str() == name);
        let entry = remaining.0.remove(index.ok_or(access_entries::NOT_FOUND)?);

        let principal = &entry.principal;
        match self.find_grantee(principal).await? {
            Grantee::Missing(_) => {}
            Grantee::Known { role, .. } if role >= Role::Admin => {
                self.impact
                    .note(format!("{principal} is an admin of the organization, and keeps full access."));
            }
            grantee => {
                self.impact.warn(format!("{principal} will lose {}.", describe(&entry)));
                if let Grantee::Known { role, is_cluster_token, .. } = grantee
                    && let Some(message) = fallback(&remaining, principal, &groups_of(role, is_cluster_token))
                {
                    self.impact.warn(message);
                }
            }
        }
        Ok(())
    }

    async fn find_grantee(&self, principal: &str) -> ApiResult<Grantee> {
        let db = &self.state.db;
        let organization = self.ctx.organization.id;
        let known = |role: Role| Grantee::Known { role, is_invited: false, is_cluster_token: false };

        if principal.starts_with("role:") || principal.starts_with(SSO_PREFIX) {
            return Ok(Grantee::Unlisted);
        }
        if let Some(name) = principal.strip_prefix(SERVICE_ACCOUNT_PREFIX) {
            let account =
                db.document::<ServiceAccount>(DocumentOwner::Organization(organization), name).await?;
            return Ok(account.map_or(Grantee::Missing("a service account"), |row| known(row.value.role)));
        }
        if let Some(id) = principal.strip_prefix("token:") {
            let row = db.token(id).await?;
            let row =
                row.filter(|row| row.organization.as_ref().is_some_and(|owner| owner.id == organization));
            return Ok(row.map_or(Grantee::Missing("an API token"), |row| Grantee::Known {
                role: row.token.role,
                is_invited: false,
                is_cluster_token: row.token.cluster.is_some(),
            }));
        }

        // The search stays within the organization, so that it cannot reveal whether an address has an account.
        let members = db.members(organization, "", MAX_MEMBERS).await?;
        let member = members.iter().find(|member| member.user.email.as_str().eq_ignore_ascii_case(principal));
        Ok(member.map_or(Grantee::Missing("a member"), |member| Grantee::Known {
            role: member.role,
            is_invited: member.invited,
            is_cluster_token: false,
        }))
    }
}

/// Returns a message if the principal's role in the organization overrides the entry.
fn role_conflict(entry: &AccessEntry, role: Role) -> Option<String> {
    let principal = &entry.principal;
    let is_limited = entry.policy != AccessPolicy::Admin || !entry.namespaces.is_empty();
    match role {
        Role::Admin | Role::Operator if is_limited => Some(format!(
            "{principal} is an admin of the organization, and keeps full access despite this entry."
        )),
        Role::Viewer if entry.policy != AccessPolicy::View => {
            Some(format!("{principal} has the viewer role, so this gives only view access."))
        }
        Role::Guest if !is_limited => Some(format!(
            "{principal} has the guest role, so this gives all rights in the cluster, but none to manage it."
        )),
        Role::Billing | Role::Metrics => {
            Some(format!("{principal} has the {} role, so this gives no access.", role.as_str()))
        }
        Role::Admin | Role::Operator | Role::Developer | Role::Viewer | Role::Guest => None,
    }
}

/// Returns a message if no remaining entry names the principal, so that those of its role begin to apply.
fn fallback(remaining: &AccessEntries, principal: &str, groups: &[&str]) -> Option<String> {
    let inherited =
        remaining.applying_to(principal, groups).into_iter().filter(|entry| entry.group().is_some());
    let rights: Vec<String> = inherited.map(describe).collect();
    (!rights.is_empty())
        .then(|| format!("{principal} will then get the rights of their role: {}.", rights.join("; ")))
}

fn describe(entry: &AccessEntry) -> String {
    let policy = entry.policy.as_str();
    match entry.namespaces.as_slice() {
        [] => format!("{policy} access to the whole cluster"),
        [name] => format!("{policy} access to the namespace {name}"),
        names => format!("{policy} access to the namespaces {}", names.join(", ")),
    }
}
