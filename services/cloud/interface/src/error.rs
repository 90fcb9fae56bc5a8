//! Provider errors. Each variant determines how the caller reacts; see the header of `cloud.proto`.

use tonic::metadata::MetadataValue;
use tonic::{Code, Status};

/// The metadata that distinguishes the errors that share a gRPC code.
const REASON_KEY: &str = "roadstead-reason";

/// An error from a [`crate::CloudProvider`] call.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CloudError {
    /// The request can never succeed and must be changed.
    #[error("the provider rejected the request: {0}")]
    Invalid(String),
    /// The client token already belongs to a different resource.
    #[error("the client token is already in use: {0}")]
    TokenUsed(String),
    /// A quota or address pool is exhausted. Retry with a long backoff.
    #[error("quota or capacity exhausted: {0}")]
    Exhausted(String),
    /// The zone has no capacity for the machine type, or no usable subnet. Another zone or type may work.
    #[error("no capacity: {0}")]
    NoCapacity(String),
    /// The cloud's rate limit or the account's call budget is exceeded. A part of the call may have taken effect.
    #[error("too many cloud API calls: {0}")]
    Throttled(String),
    /// The cloud rejects the provider's own credentials. The operator must fix them.
    #[error("the cloud rejected the provider's credentials: {0}")]
    Denied(String),
    /// The provider does not support the operation.
    #[error("the provider does not support this operation: {0}")]
    Unsupported(String),
    /// A temporary failure. The call may have taken effect, and should be retried.
    #[error("the provider is not available: {0}")]
    Unavailable(String),
}

impl CloudError {
    /// Returns the error for the reboot of a machine that the cluster does not have, or that is not running.
    pub fn no_running_machine(id: &str) -> CloudError {
        CloudError::Invalid(format!("the cluster has no running machine {id:?}"))
    }
    /// Returns the error for the boot log of a machine that the cluster does not have.
    pub fn no_machine(id: &str) -> CloudError {
        CloudError::Invalid(format!("the cluster has no machine {id:?}"))
    }
    /// Returns the error for the handover of a volume that the cluster does not have.
    pub fn no_volume(id: &str) -> CloudError {
        CloudError::Invalid(format!("the cluster has no volume {id:?}"))
    }
    /// Returns the error for a new volume with the client token of one that has been handed over.
    pub fn handed_over(id: &str) -> CloudError {
        CloudError::TokenUsed(format!(
            "volume {id} has been handed over; delete the claim and create it again"
        ))
    }
    /// Returns the error for the handover of a volume that is attached.
    pub fn still_attached(id: &str) -> CloudError {
        CloudError::Invalid(format!("volume {id} is attached to a machine; stop the pods that use it"))
    }
    pub(crate) fn message_mut(&mut self) -> &mut String {
        match self {
            CloudError::Invalid(message)
            | CloudError::TokenUsed(message)
            | CloudError::Exhausted(message)
            | CloudError::NoCapacity(message)
            | CloudError::Throttled(message)
            | CloudError::Denied(message)
            | CloudError::Unsupported(message)
            | CloudError::Unavailable(message) => message,
        }
    }
    /// Returns true if the failed call certainly created nothing. After [`CloudError::Unavailable`], the
    /// outcome is unknown.
    pub fn is_outcome_certain(&self) -> bool {
        !matches!(self, CloudError::Unavailable(_) | CloudError::Throttled(_))
    }
    /// Returns the reason for conditions and Events.
    pub fn reason(&self) -> &'static str {
        match self {
            CloudError::Invalid(_) | CloudError::TokenUsed(_) => "InvalidRequest",
            CloudError::Exhausted(_) => "QuotaExceeded",
            CloudError::NoCapacity(_) => "NoCapacity",
            CloudError::Throttled(_) => "Throttled",
            CloudError::Denied(_) => "MissingPermission",
            CloudError::Unsupported(_) => "Unsupported",
            CloudError::Unavailable(_) => "CloudUnreachable",
        }
    }
    /// Returns the error's text, followed by what the tenant can do about it.
    pub fn with_remedy(&self) -> String {
        let remedy = match self {
            CloudError::Invalid(_) | CloudError::Unsupported(_) => "change the request",
            CloudError::Exhausted(_) => "raise the account's quota, or delete resources that are not needed",
            CloudError::NoCapacity(_) => {
                "allow more zones or machine types, or check the organization's subnets"
            }
            CloudError::Denied(_) => {
                "grant the permission to the account's role or credential, replace a credential that has expired, or ask the operator to"
            }
            CloudError::TokenUsed(_) | CloudError::Throttled(_) | CloudError::Unavailable(_) => {
                "the call is retried automatically, and existing resources keep running"
            }
        };
        format!("{self}; {remedy}")
    }
}

impl From<CloudError> for Status {
    fn from(error: CloudError) -> Status {
        let reason = MetadataValue::from_static(error.reason());
        let mut status = match error {
            CloudError::Invalid(message) => Status::invalid_argument(message),
            CloudError::TokenUsed(message) => Status::already_exists(message),
            CloudError::Exhausted(message) | CloudError::NoCapacity(message) => {
                Status::resource_exhausted(message)
            }
            CloudError::Denied(message) => Status::permission_denied(message),
            CloudError::Unsupported(message) => Status::unimplemented(message),
            CloudError::Unavailable(message) | CloudError::Throttled(message) => Status::unavailable(message),
        };
        status.metadata_mut().insert(REASON_KEY, reason);
        status
    }
}

impl From<Status> for CloudError {
    fn from(status: Status) -> CloudError {
        // For a failed connection, tonic's message is only "transport error", and the cause is in `source`.
        let causes = std::error::Error::source(&status).map(|cause| base_error::chain(cause).to_string());
        let message = match causes {
            Some(causes) if causes.contains(status.message()) => causes,
            Some(causes) => format!("{}: {causes}", status.message()),
            None => status.message().to_owned(),
        };
        let reason = status.metadata().get(REASON_KEY).and_then(|value| value.to_str().ok());
        match status.code() {
            Code::ResourceExhausted if reason == Some("NoCapacity") => CloudError::NoCapacity(message),
            Code::Unavailable if reason == Some("Throttled") => CloudError::Throttled(message),
            Code::InvalidArgument => CloudError::Invalid(message),
            Code::AlreadyExists => CloudError::TokenUsed(message),
            // gRPC itself also uses this code for a message that is too large, for which a quick retry does
            // not help either.
            Code::ResourceExhausted => CloudError::Exhausted(message),
            Code::PermissionDenied => CloudError::Denied(message),
            Code::Unimplemented => CloudError::Unsupported(message),
            _ => CloudError::Unavailable(message),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_round_trip_through_grpc_status() {
        let text = || "why".to_owned();
        for error in [
            CloudError::Invalid(text()),
            CloudError::TokenUsed(text()),
            CloudError::Exhausted(text()),
            CloudError::NoCapacity(text()),
            CloudError::Throttled(text()),
            CloudError::Denied(text()),
            CloudError::Unsupported(text()),
            CloudError::Unavailable(text()),
        ] {
            assert_eq!(CloudError::from(Status::from(error.clone())), error);
        }
        for status in [Status::internal("why"), Status::deadline_exceeded("why"), Status::unknown("why")] {
            assert_eq!(CloudError::from(status), CloudError::Unavailable(text()));
        }
    }
}
