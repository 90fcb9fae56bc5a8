//! The handler that says what the removal of a member ends, and what stays according to the audit logs.
//!
//! Not here: the removal itself (`organization_members`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::{Path, State};
use base_clock::Timestamp;
use fleet_model::audit::{ClusterAuditFilter, ManagementAuditEvent, ManagementAuditFilter, SearchAudit};
use fleet_model::identity::{MemberRemoval, RemainingAccess};
use fleet_model::{Cluster, Member};
use futures::stream::{self, StreamExt};
use manager_db::MAX_MEMBERS;
use manager_events::audit_sinks;
use manager_identity::cluster_access::require_data_access;
use manager_identity::invitations::find_member;
use manager_lifecycle::{LifecycleState, cell_calls};
use serde_json::Value;
use tokio::time::Instant;

use super::ApiResult;
use super::access::OrganizationContext;
use crate::HttpState;

/// Clients expect a response within ten seconds.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(8);
/// Each search reads a cluster's log from the backup store.
const MAX_CONCURRENT_SEARCHES: usize = 4;
/// The newest events of one kind that are read. More results would be too many to review.
const MAX_EVENTS: usize = 500;
/// More clusters could not be searched in time.
const MAX_CLUSTERS: i64 = 5000;

/// The named resources that give access or receive data: the start of their actions, and their kind.
const NAMED_RESOURCES: [(&str, &str); 5] = [
    ("service-accounts", "service account"),
    ("webhooks", "webhook"),
    ("cloud-accounts", "cloud account"),
    ("clusters.access-entries", "access entry"),
    ("clusters.links", "link"),
];

/// The settings that give access or receive data: their action, the field that does, and their kind.
const SETTINGS: [(&str, &str, &str); 3] = [
    ("identity-provider.update", "issuer", "identity provider"),
    ("clusters.audit-sink.update", "url", "audit sink"),
    ("clusters.settings.update", "oidc_issuers", "OIDC issuers"),
];

/// The Kubernetes resources that give access, and their kind.
const CLUSTER_RESOURCES: [(&str, &str); 4] = [
    ("clusterrolebindings", "ClusterRoleBinding"),
    ("rolebindings", "RoleBinding"),
    ("serviceaccounts", "ServiceAccount"),
    ("serviceaccounts/token", "token of the ServiceAccount"),
];

#[utoipa::path(get, path = "/api/v1/organizations/{organization}/members/{user}/removal-preview", operation_id = "preview_member_removal",
    description = "Says what the removal of a member would end, and what would stay, without making it. It wakes no cluster.",
    params(("organization" = String, Path), ("user" = String, Path, format = "uuid")),
    responses((status = 200, body = MemberRemoval)))]
pub(super) async fn preview(
    State(http): State<Arc<HttpState>>,
    State(state): State<Arc<LifecycleState>>,
    ctx: OrganizationContext,
    Path((_organization, user)): Path<(String, String)>,
) -> ApiResult<Json<MemberRemoval>> {
    let member = find_member(&state, ctx.organization.id, &user).await?;
    let principals = state.db.principals_of(ctx.organization.id, member.user.id).await?;
    let search = RemovalSearch { state: &state, ctx: &ctx, principals };
    let mut removal = MemberRemoval { ended: search.ended(&member).await?, ..MemberRemoval::default() };
    if member.invited {
        return Ok(Json(removal));
    }

    let deadline = Instant::now() + SEARCH_TIMEOUT;
    let permit = http.limits.audit_reads.acquire(manager_shares::Party::current()).await;
    search.search_organization(&member, &mut removal).await?;
    drop(permit);

    let clusters = state.db.clusters(ctx.organization.id, None, "", MAX_CLUSTERS).await?;
    let searches = clusters.into_iter().map(|cluster| search.search_cluster(cluster, deadline));
    let mut searches = stream::iter(searches.collect::<Vec<_>>()).buffered(MAX_CONCURRENT_SEARCHES);
    while let Some(found) = searches.next().await {
        removal.remaining.extend(found.remaining);
        removal.gaps.extend(found.gaps);
    }
    Ok(Json(removal))
}

struct RemovalSearch<'a> {
    state: &'a LifecycleState,
    ctx: &'a OrganizationContext,
    /// The member's address, and their API tokens.
    principals: Vec<String>,
}

impl RemovalSearch<'_> {
    async fn ended(&self, member: &Member) -> ApiResult<Vec<String>> {
        let email = &member.user.email;
        let mut sentences = vec![match member.invited {
            true => format!("The invitation of {email} stops working."),
            false => format!(
                "{email} loses the {} role, and their kubeconfigs stop working.",
                member.role.as_str()
            ),
        }];

        let tokens: Vec<&str> =
            self.principals.iter().filter_map(|name| name.strip_prefix("token:")).collect();
        if !tokens.is_empty() {
            sentences.push(format!("Their API tokens are deleted: {}.", tokens.join(", ")));
        }

        let mut entries = Vec::new();
        for row in self.state.db.named_entries(Some(self.ctx.organization.id)).await? {
            let own = row.entries.iter().filter(|entry| self.is_member(&entry.principal));
            entries.extend(own.map(|entry| format!("{} in {}", entry.name, row.cluster)));
        }
        if !entries.is_empty() {
            sentences.push(format!("Their access entries are deleted: {}.", entries.join(", ")));
        }

        let links = self.state.db.organization_links(self.ctx.organization.id).await?;
        let shared = links.iter().filter(|link| link.shared_with.iter().any(|name| self.is_member(name)));
        let mut shared: Vec<String> =
            shared.map(|link| format!("{} in {}", link.name, link.cluster)).collect();
        shared.sort();
        if !shared.is_empty() {
            sentences.push(format!("These links are no longer shared with them: {}.", shared.join(", ")));
        }
        Ok(sentences)
    }

    fn is_member(&self, name: &str) -> bool {
        self.principals.iter().any(|principal| principal.eq_ignore_ascii_case(name))
    }

    /// Returns everyone's events of these actions that may have taken effect, oldest first.
    async fn events(
        &self,
        actions: &[String],
        gaps: &mut Vec<String>,
    ) -> ApiResult<Vec<ManagementAuditEvent>> {
        let organization = Some(self.ctx.organization.id);
        let mut all = Vec::new();
        for action in actions {
            let filter = ManagementAuditFilter { action: Some(action.clone()), ..Default::default() };
            let events = self.state.db.audit_events(organization, &filter, "", MAX_EVENTS as i64).await?;
            if let Some(oldest) = events.get(MAX_EVENTS - 1) {
                gaps.push(format!("The events {action} before {:.0} were not searched.", oldest.time));
            }
            all.extend(events.into_iter().filter(|event| event.refusal.is_none()));
        }
        all.sort_by(|left, right| left.id.cmp(&right.id));
        Ok(all)
    }

    async fn search_organization(&self, member: &Member, removal: &mut MemberRemoval) -> ApiResult<()> {
        let MemberRemoval { remaining, gaps, .. } = removal;
        let db = &self.state.db;
        let is_own = |event: &&ManagementAuditEvent| self.is_member(&event.actor.name);
        let found = |kind: &str, name: &str, event: &ManagementAuditEvent| RemainingAccess {
            kind: kind.to_owned(),
            name: name.to_owned(),
            cluster: event.cluster.clone(),
            changed_at: event.time,
        };

        for event in
            self.events(&["service-accounts.tokens.create".to_owned()], gaps).await?.iter().filter(is_own)
        {
            let Some(row) = db.token(event.result_id.as_deref().unwrap_or_default()).await? else { continue };
            if row.token.expires_at.is_none_or(|time| time > self.state.now()) {
                let name = format!("{} of {}", row.token.id, row.token.principal.unwrap_or_default());
                remaining.push(found("service account token", &name, event));
            }
        }

        let mut members = db.members(self.ctx.organization.id, "", MAX_MEMBERS).await?;
        members.retain(|other| !other.invited && other.user.id != member.user.id);
        let invitations = self.events(&["members.create".to_owned()], gaps).await?;
        for email in members.iter().map(|other| other.user.email.as_str()) {
            let latest =
                invitations.iter().rfind(|event| changed_text(event, "email").eq_ignore_ascii_case(email));
            remaining.extend(latest.filter(is_own).map(|event| found("invited member", email, event)));
        }

        for (prefix, kind) in NAMED_RESOURCES {
            let actions = ["create", "update", "delete"].map(|verb| format!("{prefix}.{verb}"));
            let mut latest = BTreeMap::new();
            for event in &self.events(&actions, gaps).await? {
                let name = match event.action == actions[0] {
                    true => changed_text(event, "name"),
                    false => event.path.rsplit('/').next().unwrap_or_default(),
                };
                let key = (event.cluster.clone(), name.to_owned());
                // The member's own entries end with them.
                if event.action == actions[2] || self.is_member(changed_text(event, "principal")) {
                    latest.remove(&key);
                } else if is_own(&event) {
                    latest.insert(key, found(kind, name, event));
                }
            }
            remaining.extend(latest.into_values());
        }

        for (action, field, kind) in SETTINGS {
            let mut latest = BTreeMap::new();
            for event in &self.events(&[action.to_owned()], gaps).await? {
                let Some(value) = event.diff.as_ref().and_then(|diff| diff.get(field)) else { continue };
                let is_set = !value.is_null() && value.as_array().is_none_or(|items| !items.is_empty());
                let name = value.as_str().unwrap_or(field);
                latest.insert(
                    event.cluster.clone(),
                    (is_set && is_own(&event)).then(|| found(kind, name, event)),
                );
            }
            remaining.extend(latest.into_values().flatten());
        }
        Ok(())
    }

    /// Returns what it has found by `deadline`, with a gap if that is not everything.
    async fn search_cluster(&self, cluster: Cluster, deadline: Instant) -> MemberRemoval {
        let mut found = MemberRemoval::default();
        let failure = match tokio::time::timeout_at(deadline, self.find_objects(&cluster, &mut found)).await {
            Ok(outcome) => outcome.err().map(|error| error.response_parts().2),
            Err(_) => Some("it took too long".to_owned()),
        };

        found.gaps.extend(failure.map(|reason| format!("the search did not finish: {reason}")));
        found.gaps.sort();
        found.gaps.dedup();
        for gap in &mut found.gaps {
            *gap = format!("The audit log of cluster {} may not show everything: {gap}.", cluster.name);
        }
        found
    }

    async fn find_objects(&self, cluster: &Cluster, found: &mut MemberRemoval) -> ApiResult<()> {
        require_data_access(self.state, &self.ctx.caller, &self.ctx.organization, cluster).await?;
        audit_sinks::flush(self.state, cluster).await?;

        for (resource, kind) in CLUSTER_RESOURCES {
            let filter = ClusterAuditFilter { resource: Some(resource.to_owned()), ..Default::default() };
            let mut events = Vec::new();
            for principal in &self.principals {
                let of_member = ClusterAuditFilter { user: Some(principal.clone()), ..filter.clone() };
                events.extend(self.object_events(cluster, of_member, &mut found.gaps).await?);
            }
            if let Some(since) = events.iter().map(|event| event.time).min() {
                let deletions =
                    ClusterAuditFilter { verb: Some("delete".to_owned()), since: Some(since), ..filter };
                events.extend(self.object_events(cluster, deletions, &mut found.gaps).await?);
            }

            events.sort_by_key(|event| event.time);
            let latest: BTreeMap<&str, &ObjectEvent> =
                events.iter().map(|event| (&*event.object, event)).collect();
            found.remaining.extend(latest.into_values().filter(|event| !event.is_deletion).map(|event| {
                RemainingAccess {
                    kind: kind.to_owned(),
                    name: event.object.clone(),
                    cluster: Some(cluster.name.to_string()),
                    changed_at: event.time,
                }
            }));
        }
        Ok(())
    }

    /// Returns the successful writes among the cluster's events that match `filter`.
    async fn object_events(
        &self,
        cluster: &Cluster,
        filter: ClusterAuditFilter,
        gaps: &mut Vec<String>,
    ) -> ApiResult<Vec<ObjectEvent>> {
        let mut search = SearchAudit { filter, before: None, limit: MAX_EVENTS };
        let mut events = Vec::new();
        loop {
            let page = cell_calls::query(self.state, cluster, &search).await?;
            events.extend(page.lines.iter().filter_map(|line| ObjectEvent::parse(line)));
            gaps.extend(page.gaps);
            if page.next.is_none() {
                return Ok(events);
            }
            if events.len() >= MAX_EVENTS {
                gaps.push(format!("only the newest {MAX_EVENTS} changes of each kind were read"));
                return Ok(events);
            }
            search.before = page.next;
        }
    }
}

/// Returns a field of an event's diff, or an empty text.
fn changed_text<'a>(event: &'a ManagementAuditEvent, field: &str) -> &'a str {
    event.diff.as_ref().and_then(|diff| diff[field].as_str()).unwrap_or_default()
}

/// A successful write of a Kubernetes object.
struct ObjectEvent {
    /// `NAME`, or `NAMESPACE/NAME`.
    object: String,
    is_deletion: bool,
    time: Timestamp,
}

impl ObjectEvent {
    fn parse(line: &str) -> Option<ObjectEvent> {
        let event: Value = base_json::from_slice(line.as_bytes()).ok()?;
        let verb = event["verb"].as_str()?;
        let is_dry_run = event["requestURI"].as_str().is_some_and(|uri| uri.contains("dryRun=All"));
        let is_write = ["create", "update", "patch", "delete"].contains(&verb) && !is_dry_run;
        if !is_write || event["responseStatus"]["code"].as_u64()? >= 300 {
            return None;
        }

        let name = event["objectRef"]["name"].as_str().unwrap_or("(generated name)");
        let namespace = event["objectRef"]["namespace"].as_str().filter(|namespace| !namespace.is_empty());
        Some(ObjectEvent {
            object: namespace.map_or_else(|| name.to_owned(), |namespace| format!("{namespace}/{name}")),
            is_deletion: verb == "delete",
            time: event["stageTimestamp"].as_str()?.parse().ok()?,
        })
    }
}
