//! `data.roadstead_cloud_account_setup`: the values for the trust policy of an organization's role.

use async_trait::async_trait;

use crate::diagnostic::Diagnostic;
use crate::resource::{DataSource, RequestContext, client_diagnostic};
use crate::schema::{Attribute, Schema};
use crate::value::{AttributeMap, TerraformValue};

pub struct CloudAccountSetupDataSource;

#[async_trait]
impl DataSource for CloudAccountSetupDataSource {
    fn type_name(&self) -> &'static str {
        "roadstead_cloud_account_setup"
    }

    fn schema(&self) -> Schema {
        Schema {
            description: "Reads the values that the role of a `roadstead_cloud_account` must trust. It requires the \
             admin role.",
            attributes: vec![
                Attribute::text("organization", "Organization. Defaults to the provider's `organization`.")
                    .optional_computed(),
                Attribute::text("external_id", "Value for the condition `sts:ExternalId`.").computed(),
                Attribute::text_list("principals", "Principals that assume the role.").computed(),
            ],
        }
    }

    async fn read(&self, ctx: &RequestContext, config: &AttributeMap) -> Result<AttributeMap, Diagnostic> {
        let organization = ctx.organization(config)?;
        let setup = ctx.client().cloud_account_setup(&organization).await;
        let setup = setup.map_err(|error| client_diagnostic("read the cloud account's setup", &error))?;
        let principals = setup.principals.into_iter().map(TerraformValue::from).collect();
        Ok(AttributeMap::default()
            .with("organization", organization.as_str())
            .with("external_id", setup.external_id)
            .with("principals", TerraformValue::List(principals)))
    }
}
