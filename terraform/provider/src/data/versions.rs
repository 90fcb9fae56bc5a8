//! `data.roadstead_versions`: the supported Kubernetes versions.

use async_trait::async_trait;

use crate::diagnostic::Diagnostic;
use crate::resource::{DataSource, RequestContext, client_diagnostic};
use crate::schema::{Attribute, Schema};
use crate::value::{AttributeMap, TerraformValue};

pub struct VersionsDataSource;

#[async_trait]
impl DataSource for VersionsDataSource {
    fn type_name(&self) -> &'static str {
        "roadstead_versions"
    }

    fn schema(&self) -> Schema {
        Schema {
            description: "Lists the Kubernetes versions that are available for clusters.",
            attributes: vec![
                Attribute::text("default", "Version that a new cluster gets if it does not specify one.")
                    .computed(),
                Attribute::text_list("versions", "All available versions.").computed(),
            ],
        }
    }

    async fn read(&self, ctx: &RequestContext, _config: &AttributeMap) -> Result<AttributeMap, Diagnostic> {
        let versions = ctx
            .client()
            .versions()
            .await
            .map_err(|error| client_diagnostic("list the Kubernetes versions", &error))?;
        let default = versions.iter().find(|release| release.default).map(|release| release.version.clone());
        let names = versions.into_iter().map(|release| release.version.into()).collect();
        Ok(AttributeMap::default().with("default", default).with("versions", TerraformValue::List(names)))
    }
}
