//! How much of a cluster's control plane runs.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Clusters cool down when they are idle and warm up when they are used; their clients need not know.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Temperature {
    #[default]
    Active,
    /// Only heartbeats are written: it serves, and its controllers start with the next other write.
    Dozing,
    /// Out of memory. The next authenticated request wakes it, unless a person hibernated it.
    Hibernated,
}

impl Temperature {
    pub fn as_str(self) -> &'static str {
        match self {
            Temperature::Active => "active",
            Temperature::Dozing => "dozing",
            Temperature::Hibernated => "hibernated",
        }
    }
}

/// A person's wish that a cluster serve nobody until it is woken. Its pods run on.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Hibernation {
    /// What the cluster's clients are told with their 503; at most 200 characters.
    #[serde(default)]
    #[schema(max_length = 200, pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]*$")]
    pub reason: String,
}
