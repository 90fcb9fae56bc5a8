//! `data.roadstead_kubeconfig`: cluster credentials for a single Terraform run.

use async_trait::async_trait;

use crate::diagnostic::Diagnostic;
use crate::resource::{DataSource, RequestContext};
use crate::resources::{checks, kubeconfig};
use crate::schema::{Attribute, Schema};
use crate::value::AttributeMap;

pub struct KubeconfigDataSource;

#[async_trait]
impl DataSource for KubeconfigDataSource {
    fn type_name(&self) -> &'static str {
        "roadstead_kubeconfig"
    }

    fn schema(&self) -> Schema {
        let mut attributes = vec![
            Attribute::text("cluster", "Name or ID of the cluster.")
                .required()
                .with_validator(checks::reference),
            Attribute::text(
                "organization",
                "Organization that owns the cluster. Defaults to the provider's `organization`.",
            )
            .optional_computed()
            .with_validator(checks::name),
            Attribute::text("id", "ID of the cluster.").computed(),
        ];
        attributes.extend(kubeconfig::output_attributes());
        Schema {
            description: "Issues cluster credentials for the identity that the provider authenticates as. Every read \
             issues a new certificate, so use this data source to configure other providers. For \
             credentials that stay the same between runs, use the `roadstead_kubeconfig` resource.",
            attributes,
        }
    }

    async fn read(&self, ctx: &RequestContext, config: &AttributeMap) -> Result<AttributeMap, Diagnostic> {
        kubeconfig::issue(ctx, config).await
    }
}
