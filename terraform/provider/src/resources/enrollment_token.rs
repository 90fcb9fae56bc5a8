//! The ephemeral `roadstead_enrollment_token`: the token with which one new member joins the fleet.

use async_trait::async_trait;
use client_rest::{ClientError, ManagerClient};
use fleet_model::enrollment::{CreateEnrollmentToken, EnrollmentToken, check_host, check_zone};
use fleet_model::fleet::FleetRole;
use fleet_model::shard::ShardName;

use crate::diagnostic::Diagnostic;
use crate::resource::{CreateError, RequestContext, operator_diagnostic};
use crate::resources::checks;
use crate::resources::ephemeral::TokenIssuer;
use crate::schema::Attribute;
use crate::value::{AttributeMap, TerraformValue};

const TYPE: &str = "roadstead_enrollment_token";

pub(super) struct EnrollmentTokenIssuer;

#[async_trait]
impl TokenIssuer for EnrollmentTokenIssuer {
    fn token_type(&self) -> &'static str {
        TYPE
    }

    fn attributes(&self) -> Vec<Attribute> {
        vec![
            Attribute::text("role", "Role of the new member: `cell`, `gateway`, `edge` or `provider`.")
                .required()
                .with_validator(validate_role),
            Attribute::text("zone", "Failure domain of the new member, such as an availability zone.")
                .required()
                .with_validator(validate_zone),
            Attribute::text(
                "host",
                "Machine on which the new member runs. Defaults to the host that it states when it joins.",
            )
            .with_validator(validate_host),
            Attribute::bool(
                "dedicated",
                "Whether the new cell is a dedicated cell, which hosts one cluster at a time.",
            ),
            Attribute::text("shard", "Shard of the new cell, which can never change. Defaults to `default`.")
                .with_validator(checks::name),
            Attribute::number(
                "expires_in_seconds",
                "Lifetime of the token in seconds. Defaults to one hour. The maximum is 7 days.",
            )
            .with_validator(checks::enrollment_token_seconds),
            Attribute::text("id", "ID of the token.").computed(),
            Attribute::text("token", "Secret value of the token.").computed().sensitive(),
            Attribute::text(
                "command",
                "Command to run as root on the machine. It joins the fleet and installs a systemd service. \
                 It contains the token.",
            )
            .computed()
            .sensitive(),
            Attribute::text_list("managers", "`HOST:PORT` of each manager's gRPC service.").computed(),
            Attribute::text("ca_hash", "Hash of the fleet CA's public key, as `sha256:HEX`.").computed(),
            Attribute::text("expires_at", "Expiration time in RFC 3339 format.").computed(),
        ]
    }

    async fn issue(&self, ctx: &RequestContext, planned: &AttributeMap) -> Result<AttributeMap, Diagnostic> {
        let shard = planned.text("shard").map(str::parse::<ShardName>).transpose();
        let shard = shard
            .map_err(|error| Diagnostic::error("Invalid shard", error.to_string()).for_attribute("shard"))?;
        let request = CreateEnrollmentToken {
            role: parse_role(planned.text("role").unwrap_or_default())
                .map_err(|reason| Diagnostic::error("Invalid role", reason).for_attribute("role"))?,
            zone: planned.text("zone").unwrap_or_default().to_owned(),
            host: planned.text("host").map(str::to_owned),
            dedicated: planned.bool("dedicated").unwrap_or_default(),
            shard,
            expires_in_seconds: planned.unsigned("expires_in_seconds"),
        };

        let action = "create an enrollment token";
        let created = ctx
            .create_once(
                TYPE,
                "fleet",
                &request,
                |client| {
                    let request = request.clone();
                    async move { client.create_enrollment_token(&request).await }
                },
                |client, id| async move { is_usable(&client, &id).await },
                |token: &EnrollmentToken| token.id.clone(),
            )
            .await
            .map_err(|error| match &error {
                CreateError::Client(error) => operator_diagnostic(action, error),
                CreateError::Journal(_) | CreateError::Request(_) => error.to_diagnostic(action),
            })?;

        let managers = created.managers.iter().map(|manager| manager.to_string().into()).collect();
        Ok(planned
            .clone()
            .with("id", created.id.as_str())
            .with("token", created.token.as_str())
            .with("command", created.join_command())
            .with("managers", TerraformValue::List(managers))
            .with("ca_hash", created.ca_hash.as_str())
            .with("expires_at", created.expires_at.to_string()))
    }

    async fn revoke(&self, ctx: &RequestContext, state: &AttributeMap) -> Result<(), Diagnostic> {
        let Some(id) = state.text("id") else { return Ok(()) };
        let result = match ctx.client().delete_enrollment_token(id).await {
            // A caller who is not an operator also gets 404, but cannot list the tokens.
            Err(error) if error.is_not_found() => ctx.client().enrollment_tokens().await.map(drop),
            result => result,
        };
        result.map_err(|error| operator_diagnostic(&format!("delete the enrollment token {id}"), &error))
    }
}

/// Returns true if a machine can still join with the token.
async fn is_usable(client: &ManagerClient, id: &str) -> Result<bool, ClientError> {
    let now = jiff::Timestamp::now();
    let tokens = client.enrollment_tokens().await?;
    Ok(tokens.iter().any(|token| token.id == id && !token.used && token.expires_at > now))
}

fn parse_role(text: &str) -> Result<FleetRole, String> {
    FleetRole::parse(text).filter(|role| *role != FleetRole::Manager).ok_or_else(|| {
        format!(
            "{text:?} is not a valid role. Use cell, gateway, edge or provider. A manager needs no token."
        )
    })
}

fn validate_role(value: &TerraformValue) -> Result<(), String> {
    let TerraformValue::Text(text) = value else { return Ok(()) };
    parse_role(text).map(drop)
}

fn validate_host(value: &TerraformValue) -> Result<(), String> {
    let TerraformValue::Text(text) = value else { return Ok(()) };
    check_host(text).map_err(|rule| format!("The host {text:?} {rule}."))
}

fn validate_zone(value: &TerraformValue) -> Result<(), String> {
    let TerraformValue::Text(text) = value else { return Ok(()) };
    check_zone(text).map_err(|rule| format!("The zone {text:?} {rule}."))
}
