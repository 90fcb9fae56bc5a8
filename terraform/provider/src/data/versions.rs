//! `data.roadstead_versions`: the Kubernetes versions that clusters can have.

use async_trait::async_trait;

use crate::diagnostic::Diagnostic;
use crate::resource::{Call, DataSource, client_refused};
use crate::schema::{Attribute, Schema};
use crate::value::{Object, Value};

pub struct Versions;

#[async_trait]
impl DataSource for Versions {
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

    async fn read(&self, call: &Call, _config: &Object) -> Result<Object, Diagnostic> {
        let versions = call
            .client()
            .versions()
            .await
            .map_err(|error| client_refused("list the Kubernetes versions", &error))?;
        let default = versions.iter().find(|one| one.default).map(|one| one.version.clone());
        let all = versions.into_iter().map(|one| one.version.into()).collect();
        Ok(Object::default().with("default", default).with("versions", Value::List(all)))
    }
}
