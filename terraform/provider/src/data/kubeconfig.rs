//! `data.roadstead_kubeconfig`: access to a cluster for the length of one run.

use async_trait::async_trait;

use crate::diagnostic::Diagnostic;
use crate::resource::{Call, DataSource};
use crate::resources::{checks, kubeconfig};
use crate::schema::{Attribute, Schema};
use crate::value::Object;

pub struct Kubeconfig;

#[async_trait]
impl DataSource for Kubeconfig {
    fn type_name(&self) -> &'static str {
        "roadstead_kubeconfig"
    }

    fn schema(&self) -> Schema {
        let mut attributes = vec![
            Attribute::text("cluster", "Name or ID of the cluster.").required().checked(checks::reference),
            Attribute::text(
                "organization",
                "Organization that owns the cluster. Defaults to the provider's `organization`.",
            )
            .chosen()
            .checked(checks::name),
            Attribute::text("id", "ID of the cluster.").computed(),
        ];
        attributes.extend(kubeconfig::parts_schema());
        Schema {
            description: "Issues cluster credentials for the identity that the provider authenticates as. Every read \
             issues a new certificate, so use this data source to configure other providers. For \
             credentials that stay the same between runs, use the `roadstead_kubeconfig` resource.",
            attributes,
        }
    }

    async fn read(&self, call: &Call, config: &Object) -> Result<Object, Diagnostic> {
        kubeconfig::issue(call, config).await
    }
}
