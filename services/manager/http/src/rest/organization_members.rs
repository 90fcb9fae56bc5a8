//! Handlers for organization members.

use std::sync::Arc;

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::{Extension, Json};
use fleet_model::{CreateMember, Member, Page, Role, UpdateMember};
use manager_core::CoreState;
use manager_core::changefeed::announce_access_change;
use manager_core::problem::ApiError;
use manager_db::MemberChangeOutcome;
use manager_identity::cluster_access::admit_lasting_access;
use manager_identity::invitations::{InvitationRequest, conceal_account, find_member, invite};
use manager_lifecycle::LifecycleState;

use super::ApiResult;
use super::access::OrganizationContext;
use super::access_entries::forget_starts;
use super::body::JsonBody;
use super::conditional::PriorRepresentation;
use super::extract::{PageQuery, page};

const LAST_ADMIN: &str = "this is the organization's last admin; make another member an admin first";

#[utoipa::path(get, path = "/api/v1/organizations/{organization}/members", operation_id = "list_members",
    params(("organization" = String, Path), PageQuery),
    responses((status = 200, body = Page<Member>)))]
pub(super) async fn list(
    state: State<Arc<CoreState>>,
    ctx: OrganizationContext,
    query: PageQuery,
) -> ApiResult<Json<Page<Member>>> {
    let limit = query.limit()?;
    let items = state.db.members(ctx.organization.id, query.after(), limit + 1).await?;
    let items: Vec<Member> =
        items.into_iter().map(|member| conceal_account(ctx.organization.id, member)).collect();
    Ok(page(items, limit, |item| item.user.email.to_string()))
}

#[utoipa::path(post, path = "/api/v1/organizations/{organization}/members", request_body = CreateMember,
    operation_id = "create_member", params(("organization" = String, Path)),
    responses((status = 201, body = Member,
            description = "The user is invited, by email unless the response has the code. Inviting a user again replaces the \
             earlier invitation."),
        (status = 409, description = "The user is already a member, or the organization has reached its member limit.")))]
pub(super) async fn create(
    state: State<Arc<CoreState>>,
    ctx: OrganizationContext,
    JsonBody(request): JsonBody<CreateMember>,
) -> ApiResult<(StatusCode, Json<Member>)> {
    check_member_role(request.role)?;

    let invitation = InvitationRequest { email: &request.email, role: request.role, link: None };
    let (_, member) = invite(&state, &ctx.caller, &ctx.organization, invitation).await?;
    Ok((StatusCode::CREATED, Json(member)))
}

#[utoipa::path(patch, path = "/api/v1/organizations/{organization}/members/{user}", request_body = UpdateMember,
    operation_id = "update_member",
    params(("organization" = String, Path), ("user" = String, Path, format = "uuid")),
    responses((status = 200, body = Member),
        (status = 409, description = "The last admin cannot be demoted, nor the last one that the security policy needs.")))]
pub(super) async fn update(
    state: State<Arc<LifecycleState>>,
    ctx: OrganizationContext,
    Path((_organization, user)): Path<(String, String)>,
    JsonBody(request): JsonBody<UpdateMember>,
) -> ApiResult<(Extension<PriorRepresentation>, Json<Member>)> {
    check_member_role(request.role)?;
    let before = find_member(&state, ctx.organization.id, &user).await?;
    let user = before.user.id;
    if !before.role.includes(request.role) {
        admit_lasting_access(&state, &ctx.caller, &ctx.organization, None).await?;
    }
    if before.role != request.role {
        forget_starts(&state, ctx.organization.id, &before.user.email.to_string()).await?;
    }
    to_result(state.db.set_role(ctx.organization.id, user, request.role, state.now()).await?)?;
    // A demotion revokes kubeconfigs, which must reach the clusters.
    state.wake_driver.notify_one();
    announce_access_change(&state, Some(user)).await;

    let after = state.db.member(ctx.organization.id, user).await?.ok_or(ApiError::NotFound("member"))?;
    let [before, after] = [before, after].map(|member| conceal_account(ctx.organization.id, member));
    Ok((PriorRepresentation::of(&before), Json(after)))
}

#[utoipa::path(delete, path = "/api/v1/organizations/{organization}/members/{user}",
    operation_id = "delete_member",
    params(("organization" = String, Path), ("user" = String, Path, format = "uuid")),
    responses((status = 204, description = "The member is removed. Their access entries, their shares of links and the tokens that they created in this organization are deleted. \
     Kubeconfigs issued to the member or to those tokens are revoked."),
        (status = 409, description = "The last admin cannot be removed, nor the last one that the security policy needs.")))]
pub(super) async fn delete(
    state: State<Arc<CoreState>>,
    ctx: OrganizationContext,
    Path((_organization, user)): Path<(String, String)>,
) -> ApiResult<(Extension<PriorRepresentation>, StatusCode)> {
    let member = find_member(&state, ctx.organization.id, &user).await?;
    let user = member.user.id;
    to_result(state.db.remove_member(ctx.organization.id, user, state.now()).await?)?;
    state.wake_driver.notify_one();
    announce_access_change(&state, Some(user)).await;
    Ok((PriorRepresentation::of(&conceal_account(ctx.organization.id, member)), StatusCode::NO_CONTENT))
}

fn check_member_role(role: Role) -> ApiResult<()> {
    match role {
        Role::Billing | Role::Guest | Role::Viewer | Role::Developer | Role::Admin => Ok(()),
        Role::Operator | Role::Metrics => {
            let detail = format!(
                "a member's role must be admin, developer, viewer, guest or billing, not {}",
                role.as_str()
            );
            Err(ApiError::field("/role", detail))
        }
    }
}

fn to_result(outcome: MemberChangeOutcome) -> ApiResult<()> {
    match outcome {
        MemberChangeOutcome::Done => Ok(()),
        MemberChangeOutcome::Missing => Err(ApiError::NotFound("member")),
        MemberChangeOutcome::LastAdmin => Err(ApiError::Conflict(LAST_ADMIN.to_owned())),
    }
}
