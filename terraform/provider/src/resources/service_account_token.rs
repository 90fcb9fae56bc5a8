//! `roadstead_service_account_token`: an API token that does not end with the person who created it.

use async_trait::async_trait;
use client_rest::encode_segment;
use fleet_model::CreatedToken;
use fleet_model::sso::CreateServiceAccountToken;

use super::api_token::{ApiTokenResource, find_valid_token};
use super::checks;
use crate::diagnostic::Diagnostic;
use crate::resource::{ApplyError, RequestContext, Resource};
use crate::schema::{Attribute, Schema};
use crate::value::AttributeMap;

const TYPE: &str = "roadstead_service_account_token";

/// After its creation, it behaves like any other API token.
pub struct ServiceAccountTokenResource;

#[async_trait]
impl Resource for ServiceAccountTokenResource {
    fn type_name(&self) -> &'static str {
        TYPE
    }

    fn schema(&self) -> Schema {
        let mut attributes = ApiTokenResource.schema().attributes;
        attributes.retain(|attribute| !matches!(attribute.name, "role" | "cluster"));
        let account = Attribute::text("service_account", "Name of the service account.");
        attributes.insert(0, account.required().requires_replace().with_validator(checks::name));
        let description = "An API token with the name and the role of a service account. Changing any argument \
             replaces the token. If the token has expired or was deleted, the next apply creates a new one. Import \
             it by its ID; `secret` is then null.";
        Schema { description, attributes }
    }

    async fn create(&self, ctx: &RequestContext, planned: &AttributeMap) -> Result<AttributeMap, ApplyError> {
        let org = ctx.organization(planned)?;
        let account = encode_segment(planned.text("service_account").unwrap_or_default());
        let path = format!("/api/v1/organizations/{org}/service-accounts/{account}/tokens");
        let request = CreateServiceAccountToken {
            description: planned.text("description").unwrap_or_default().to_owned(),
            expires_in_seconds: planned.unsigned("expires_in_seconds"),
        };

        let CreatedToken { token, secret } = ctx
            .create_once(
                TYPE,
                &path,
                &request,
                |client| {
                    let path = path.clone();
                    let request = request.clone();
                    async move { client.post::<CreatedToken>(&path, Some(&request)).await }
                },
                |client, id| async move { Ok(find_valid_token(&client, &id).await?.is_some()) },
                |created: &CreatedToken| created.token.id.clone(),
            )
            .await
            .map_err(|error| error.to_diagnostic("create a service account's token"))?;

        Ok(planned
            .clone()
            .with("organization", org.as_str())
            .with("id", token.id)
            .with("secret", secret)
            .with("created_at", token.created_at.to_string())
            .with("expires_at", token.expires_at.map(|expires_at| expires_at.to_string())))
    }

    async fn read(
        &self,
        ctx: &RequestContext,
        state: &AttributeMap,
    ) -> Result<Option<AttributeMap>, Diagnostic> {
        ApiTokenResource.read(ctx, state).await
    }

    async fn update(
        &self,
        ctx: &RequestContext,
        state: &AttributeMap,
        planned: &AttributeMap,
    ) -> Result<AttributeMap, ApplyError> {
        ApiTokenResource.update(ctx, state, planned).await
    }

    async fn delete(&self, ctx: &RequestContext, state: &AttributeMap) -> Result<(), Diagnostic> {
        ApiTokenResource.delete(ctx, state).await
    }

    async fn import(&self, ctx: &RequestContext, id: &str) -> Result<AttributeMap, Diagnostic> {
        ApiTokenResource.import(ctx, id).await
    }
}
