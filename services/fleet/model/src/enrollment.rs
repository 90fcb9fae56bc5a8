//! Enrollment tokens and the rotation of the fleet CA, as the REST API shows them.
//!
//! Not here: the tokens with which nodes join a cluster (`cluster`).

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::HostPort;
use crate::fleet::FleetRole;
use crate::shard::ShardName;

/// The longest lifetime of a token: a week, for machines that are ordered ahead.
pub const MAX_TOKEN_LIFETIME_SECONDS: u32 = 7 * 24 * 3600;

/// The limit of a Kubernetes label value, which is where cloud zones usually appear.
const MAX_ZONE_BYTES: usize = 63;

/// Validates the name of a zone.
///
/// # Errors
/// Returns the rule that the name violates.
pub fn check_zone(zone: &str) -> Result<(), &'static str> {
    let is_valid = (1..=MAX_ZONE_BYTES).contains(&zone.len())
        && zone.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte));
    if is_valid { Ok(()) } else { Err("must be 1 to 63 letters, digits, '.', '_' and '-'") }
}

/// The limit of a DNS name.
const MAX_HOST_BYTES: usize = 253;

/// Validates a member's host. A valid host is neither an option nor a command in a shell.
///
/// # Errors
/// Returns the rule that the host violates.
pub fn check_host(host: &str) -> Result<(), &'static str> {
    let is_valid = host.len() <= MAX_HOST_BYTES
        && host.starts_with(|first: char| first.is_ascii_alphanumeric())
        && host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-:".contains(&byte));
    if is_valid {
        Ok(())
    } else {
        Err("must be 1 to 253 letters, digits, '.', '_', '-' and ':', and begin with a letter or a digit")
    }
}

/// Request for a token with which one cell, gateway, edge or cloud provider can join the fleet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CreateEnrollmentToken {
    /// Managers need no token, so `manager` is refused.
    pub role: FleetRole,
    /// The failure domain that the member will belong to.
    #[schema(pattern = "^[A-Za-z0-9._-]{1,63}$")]
    pub zone: String,
    /// The machine on which the member will run. Default: the host that the member states when it joins.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(pattern = "^[A-Za-z0-9][A-Za-z0-9._:-]{0,252}$")]
    pub host: Option<String>,
    /// For the role `cell`: the member will be a dedicated cell, which hosts one cluster at a time.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub dedicated: bool,
    /// For the role `cell`: the shard that the member will belong to for good. Default: `default`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, pattern = "^[a-z]([a-z0-9-]{0,38}[a-z0-9])?$")]
    pub shard: Option<ShardName>,
    /// Default: one hour.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "crate::whole_number")]
    #[schema(minimum = 1, maximum = 604800)]
    pub expires_in_seconds: Option<u32>,
}

/// An enrollment token without its secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct EnrollmentTokenInfo {
    pub id: String,
    pub role: FleetRole,
    pub zone: String,
    #[schema(value_type = String, format = "date-time")]
    pub expires_at: Timestamp,
    /// The shard of the cell that joins with it. It has no meaning for other roles.
    #[serde(default)]
    #[schema(value_type = String)]
    pub shard: ShardName,
    /// True once a member has joined with it.
    pub used: bool,
    /// True if the token is for a dedicated cell.
    #[serde(default)]
    pub dedicated: bool,
}

/// A new enrollment token, with everything else that a join command needs.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct EnrollmentToken {
    pub id: String,
    pub role: FleetRole,
    pub zone: String,
    #[schema(value_type = String, format = "date-time")]
    pub expires_at: Timestamp,
    /// The secret. It is shown only once.
    pub token: String,
    /// `sha256:<hex>` of the public key of the fleet CA.
    pub ca_hash: String,
    /// The `HOST:PORT` of each manager's gRPC service.
    #[schema(value_type = Vec<String>)]
    pub managers: Vec<HostPort>,
    /// True if the token is for a dedicated cell.
    #[serde(default)]
    pub dedicated: bool,
}

impl EnrollmentToken {
    /// Returns the command to run on the joining machine.
    pub fn join_command(&self) -> String {
        let managers: Vec<String> = self.managers.iter().map(ToString::to_string).collect();
        let managers = managers.join(",");
        // A shell would expand the brackets of an IPv6 address.
        let managers = if managers.contains('[') { format!("'{managers}'") } else { managers };
        let EnrollmentToken { role, token, ca_hash, .. } = self;
        let options = if self.dedicated { "--dedicated --install" } else { "--install" };
        format!("roadstead {role} join --manager {managers} --token {token} --ca-hash {ca_hash} {options}")
    }
}

impl std::fmt::Debug for EnrollmentToken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("EnrollmentToken").field("id", &self.id).finish_non_exhaustive()
    }
}

/// The phase of a rotation of the fleet CA.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum RotationPhase {
    /// There is one CA.
    Idle,
    /// Members add the new CA to their bundle. The old CA still signs.
    Trusting,
    /// Members get certificates from the new CA. The old CA is still trusted.
    Reissuing,
}

/// The fleet CA and the progress of its rotation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct FleetCa {
    /// `sha256:<hex>` of the public key of the CA that signs.
    pub ca_hash: String,
    /// All trusted CA certificates, starting with the one that signs.
    pub ca_bundle_pem: String,
    pub phase: RotationPhase,
    /// The members that have not confirmed the bundle yet, each as `ROLE NAME`.
    pub waiting_for: Vec<String>,
}

/// Request to replace the fleet CA.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RotateFleetCa {
    /// The hash of the CA to replace. It keeps a repeated request from starting a second rotation.
    pub ca_hash: String,
}
