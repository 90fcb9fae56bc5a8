//! Tells the operator what a suspension would do, and tells an organization's owners when one begins or ends.
//!
//! Not here: the suspension itself, which is a field of the subscription (`billing`).

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use base_ids::OrgId;
use fleet_model::dry_run::ChangeImpact;
use fleet_model::plan::Subscription;
use fleet_model::{EmailAddress, Organization, Role};
use futures::future::join_all;
use manager_core::CoreState;
use manager_db::{DbError, MAX_MEMBERS};

use super::ApiResult;
use super::access::OrganizationContext;

#[utoipa::path(get, path = "/api/v1/organizations/{organization}/suspension-preview", operation_id = "preview_suspension",
    description = "Says what a suspension of the organization would do, without making it.",
    params(("organization" = String, Path)),
    responses((status = 200, body = ChangeImpact)))]
pub(super) async fn preview(
    state: State<Arc<CoreState>>,
    ctx: OrganizationContext,
) -> ApiResult<Json<ChangeImpact>> {
    let Organization { id, name, .. } = ctx.organization;
    if state.db.subscription(id).await?.suspended {
        let messages = vec![format!("Organization {name} is already suspended. Only the reason changes.")];
        return Ok(Json(ChangeImpact { messages, ..ChangeImpact::default() }));
    }

    let usage = state.db.organization_usage(id).await?;
    let mut messages = vec![
        format!(
            "This stops the control planes of {} of organization {name}.",
            counted(usage.clusters, "cluster")
        ),
        format!("Its {} can then only read and delete.", counted(usage.members, "member")),
    ];
    if usage.links > 0 {
        messages.push(format!("It turns off {}.", counted(usage.links, "link")));
    }
    if usage.machines + usage.load_balancers > 0 {
        messages.push(format!(
            "Up to {} and {} keep running, but nothing repairs or scales them.",
            counted(usage.machines, "machine"),
            counted(usage.load_balancers, "load balancer")
        ));
    }
    messages.push(match owners(&state, id).await?.len() {
        _ if !state.mail.is_configured() => {
            "The fleet sends no email, so tell the organization yourself.".to_owned()
        }
        0 => "No member has the admin or billing role, so no email is sent.".to_owned(),
        count => {
            format!("An email goes to {} with the admin or billing role.", counted(count as u64, "member"))
        }
    });
    Ok(Json(ChangeImpact { needs_confirmation: true, messages, ..ChangeImpact::default() }))
}

/// Sends the owners a message that the suspension has begun or ended. A failure is logged and undoes nothing, because a
/// suspension must also work while the mail server is down.
pub(super) async fn notify_owners(
    state: &CoreState,
    organization: &Organization,
    subscription: &Subscription,
) {
    let recipients = match owners(state, organization.id).await {
        Ok(recipients) => recipients,
        Err(error) => {
            tracing::error!(error = %base_error::chain(&error), "failed to list the owners of an organization");
            return;
        }
    };

    let (subject, text) = notice(organization.name.as_str(), subscription);
    // The mailer limits its connections, and logs and counts each failure.
    join_all(recipients.iter().map(|recipient| state.mail.send_notice(recipient, &subject, &text))).await;
}

/// Returns the addresses of the members who can act on a suspension.
async fn owners(state: &CoreState, organization: OrgId) -> Result<Vec<EmailAddress>, DbError> {
    let members = state.db.members(organization, "", MAX_MEMBERS).await?.into_iter();
    let owners = members.filter(|member| !member.invited && member.role.includes(Role::Billing));
    Ok(owners.map(|member| member.user.email).collect())
}

/// Returns the subject and the text of the message.
fn notice(name: &str, subscription: &Subscription) -> (String, String) {
    if !subscription.suspended {
        let text = format!(
            "The suspension of your organization {name} has ended. Its clusters serve again, unless you have \
             hibernated them."
        );
        return (format!("Organization {name} is no longer suspended"), text);
    }

    // A message is ASCII. The console shows any reason.
    let reason = match subscription.suspension_reason.as_deref() {
        None | Some("") => String::new(),
        Some(reason) if reason.is_ascii() => format!("\n\nReason: {reason}"),
        Some(_) => "\n\nThe console shows the reason.".to_owned(),
    };
    let text = format!(
        "Your organization {name} has been suspended.{reason}\n\nThe Kubernetes API of its clusters is stopped, and its \
         members can only read and delete. No data was deleted, and its machines keep running. Contact support to end \
         the suspension."
    );
    (format!("Organization {name} is suspended"), text)
}

fn counted(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}
