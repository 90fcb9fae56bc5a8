//! The Service port to which a link leads.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::FieldProblem;
use crate::access::is_namespace_name;

/// One port of a Service. Its text form is `NAMESPACE/SERVICE:PORT`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct LinkTarget {
    #[schema(pattern = "^[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?$")]
    pub namespace: String,
    #[schema(pattern = "^[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?$")]
    pub service: String,
    /// The number or the name of one of the Service's ports.
    #[schema(pattern = "^[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?$", example = "80")]
    pub port: String,
}

/// The error for a text that is no [`LinkTarget`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid Service {0:?}: expected NAMESPACE/SERVICE:PORT, such as web/api:80")]
pub struct ParseLinkTargetError(String);

impl LinkTarget {
    /// Returns one problem per invalid field.
    pub fn validate(&self) -> Vec<FieldProblem> {
        const NAME_RULE: &str =
            "must be 1 to 63 lowercase letters, digits and hyphens, without a hyphen at either end";

        // Services and their ports are named by the same rule as namespaces.
        let is_valid_port = match self.port.bytes().all(|byte| byte.is_ascii_digit()) {
            true => !self.port.starts_with('0') && self.port.parse::<u16>().is_ok(),
            false => is_namespace_name(&self.port),
        };
        let checks = [
            ("/namespace", is_namespace_name(&self.namespace), NAME_RULE),
            ("/service", is_namespace_name(&self.service), NAME_RULE),
            ("/port", is_valid_port, "must be a number from 1 to 65535, or the name of a port"),
        ];
        let failed = checks.into_iter().filter(|(_, is_valid, _)| !is_valid);
        failed.map(|(field, _, detail)| FieldProblem::new(field, detail)).collect()
    }
}

impl FromStr for LinkTarget {
    type Err = ParseLinkTargetError;

    fn from_str(text: &str) -> Result<LinkTarget, ParseLinkTargetError> {
        let invalid = || ParseLinkTargetError(text.to_owned());
        let (namespace, rest) = text.trim().split_once('/').ok_or_else(invalid)?;
        let (service, port) = rest.split_once(':').ok_or_else(invalid)?;
        let target = LinkTarget {
            namespace: namespace.to_owned(),
            service: service.to_owned(),
            port: port.to_owned(),
        };
        if target.validate().is_empty() { Ok(target) } else { Err(invalid()) }
    }
}

impl fmt::Display for LinkTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}:{}", self.namespace, self.service, self.port)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_target_has_a_namespace_a_service_and_a_port() {
        for (text, is_valid) in [
            ("web/api:80", true),
            ("web/api:http", true),
            ("web/api:65535", true),
            ("web/api:65536", false),
            ("web/api:0", false),
            ("web/api:080", false),
            ("web/api:", false),
            ("web/api", false),
            ("api:80", false),
            ("web/API:80", false),
            ("web/a/b:80", false),
        ] {
            let actual = text.parse::<LinkTarget>().ok().map(|target| target.to_string());
            assert_eq!(actual.as_deref(), is_valid.then_some(text), "{text}");
        }
    }
}
