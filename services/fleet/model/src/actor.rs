//! The record of who made a request, for audit entries and operations.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The kind of principal behind a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ActorKind {
    /// A signed-in person.
    User,
    /// An API token that does not belong to a service account.
    Token,
    ServiceAccount,
    /// The manager itself, such as in an automatic upgrade.
    System,
    /// A value from a newer version.
    #[serde(other)]
    Unknown,
}

/// The principal that made a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Actor {
    pub kind: ActorKind,
    /// The name that clusters also see: an email address, `token:ID` or `service-account:NAME`.
    pub name: String,
    /// True if the principal acted with the operator role.
    #[serde(default)]
    pub operator: bool,
    /// The client's IP address. Absent for the manager itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub address: Option<IpAddr>,
}

impl Actor {
    /// Returns the actor for changes that the manager makes by itself.
    pub fn system() -> Actor {
        Actor { kind: ActorKind::System, name: "system:manager".to_owned(), operator: false, address: None }
    }
}
