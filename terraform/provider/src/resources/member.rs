//! `roadstead_member`: a person's role in an organization.

use async_trait::async_trait;
use base_ids::UserId;
use client_rest::ManagerClient;
use fleet_model::{CreateMember, Member, Role};

use super::operator::check_email;
use super::{checks, id_of};
use crate::diagnostic::Diagnostic;
use crate::resource::{ApplyError, RequestContext, Resource, client_diagnostic};
use crate::schema::{Attribute, Schema};
use crate::value::{AttributeMap, TerraformValue};

pub struct MemberResource;

#[async_trait]
impl Resource for MemberResource {
    fn type_name(&self) -> &'static str {
        "roadstead_member"
    }

    fn schema(&self) -> Schema {
        Schema {
            description: "Invites a person to an organization. It requires the admin role. An invitation expires after a \
             week; replace the resource to send a new one. Import it as `ORGANIZATION/EMAIL`.",
            attributes: vec![
                Attribute::text("organization", "Organization. Defaults to the provider's `organization`.")
                    .optional_computed()
                    .requires_replace()
                    .with_validator(checks::name),
                Attribute::text("email", "The person's email address, in lowercase.")
                    .required()
                    .requires_replace()
                    .with_validator(check_email),
                Attribute::text("role", "`admin`, `developer`, `viewer`, `guest` or `billing`.")
                    .required()
                    .with_validator(check_role),
                Attribute::text("id", "ID of the user.").computed(),
                Attribute::text("secret", "The invitation code, if the fleet has no mail server and the provider has `store_invitation_codes = true`.")
                    .computed()
                    .sensitive(),
            ],
        }
    }

    /// A repeated invitation replaces the earlier one, so an interrupted creation leaves nothing behind.
    async fn create(&self, ctx: &RequestContext, planned: &AttributeMap) -> Result<AttributeMap, ApplyError> {
        let org = ctx.organization(planned)?;
        let email = planned.text("email").unwrap_or_default().parse::<fleet_model::EmailAddress>();
        let email = email.map_err(|error| Diagnostic::error("Invalid email address", error.to_string()))?;
        let request = CreateMember { email, role: planned_role(planned)? };
        let member = ctx.client().create_member(&org, &request).await;
        let member = member.map_err(|error| client_diagnostic("invite a member", &error))?;
        let state = planned.clone().with("organization", org.as_str()).with("id", member.user.id.to_string());
        Ok(state.with("secret", member.invitation.filter(|_| ctx.provider.store_invitation_codes)))
    }

    async fn read(
        &self,
        ctx: &RequestContext,
        state: &AttributeMap,
    ) -> Result<Option<AttributeMap>, Diagnostic> {
        let member =
            find(ctx.client(), &ctx.organization(state)?, state.text("email").unwrap_or_default()).await?;
        Ok(member.map(|member| {
            state.clone().with("id", member.user.id.to_string()).with("role", member.role.as_str())
        }))
    }

    async fn update(
        &self,
        ctx: &RequestContext,
        state: &AttributeMap,
        planned: &AttributeMap,
    ) -> Result<AttributeMap, ApplyError> {
        let org = ctx.organization(state)?;
        let user = id_of::<UserId>(state, "user")?;
        let role = planned_role(planned)?;
        let updated = ctx.client().update_member(&org, user, role).await;
        updated.map_err(|error| client_diagnostic("change a member's role", &error))?;
        Ok(planned.clone())
    }

    async fn delete(&self, ctx: &RequestContext, state: &AttributeMap) -> Result<(), Diagnostic> {
        let org = ctx.organization(state)?;
        let user = id_of::<UserId>(state, "user")?;
        match ctx.client().delete_member(&org, user).await {
            Err(error) if !error.is_not_found() => Err(client_diagnostic("remove a member", &error)),
            _ => Ok(()),
        }
    }

    async fn import(&self, ctx: &RequestContext, id: &str) -> Result<AttributeMap, Diagnostic> {
        let missing = || {
            Diagnostic::error("No such member", format!("{id:?} is not the ORGANIZATION/EMAIL of a member."))
        };
        let (org, email) = id.split_once('/').ok_or_else(missing)?;
        let state = AttributeMap::default().with("organization", org).with("email", email);
        self.read(ctx, &state).await?.ok_or_else(missing)
    }
}

async fn find(
    client: &ManagerClient,
    org: &base_ids::Slug,
    email: &str,
) -> Result<Option<Member>, Diagnostic> {
    match client.members(org).await {
        Ok(members) => Ok(members.into_iter().find(|member| member.user.email.as_str() == email)),
        Err(error) if error.is_not_found() => Ok(None),
        Err(error) => Err(client_diagnostic("list the members", &error)),
    }
}

fn parse_role(text: &str) -> Result<Role, String> {
    let role = Role::parse(text).filter(|role| !matches!(role, Role::Operator | Role::Metrics));
    role.ok_or_else(|| {
        format!("{text:?} is not a valid role. Use admin, developer, viewer, guest or billing.")
    })
}

fn check_role(value: &TerraformValue) -> Result<(), String> {
    let TerraformValue::Text(text) = value else { return Ok(()) };
    parse_role(text).map(drop)
}

fn planned_role(planned: &AttributeMap) -> Result<Role, Diagnostic> {
    parse_role(planned.text("role").unwrap_or_default())
        .map_err(|reason| Diagnostic::error("Invalid role", reason).for_attribute("role"))
}
