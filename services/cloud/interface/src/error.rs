//! Provider errors. Each variant determines how the caller reacts; see the header of `cloud.proto`.

use tonic::{Code, Status};

/// An error from a [`crate::CloudProvider`] call. Use [`CloudError::is_retryable`] to decide whether to
/// retry.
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
    /// Returns true if repeating the same request can succeed.
    pub fn is_retryable(&self) -> bool {
        match self {
            CloudError::Exhausted(_) | CloudError::Denied(_) | CloudError::Unavailable(_) => true,
            CloudError::Invalid(_) | CloudError::TokenUsed(_) | CloudError::Unsupported(_) => false,
        }
    }
    /// Returns true if the failed call certainly created nothing. After [`CloudError::Unavailable`], the
    /// outcome is unknown.
    pub fn is_outcome_certain(&self) -> bool {
        !matches!(self, CloudError::Unavailable(_))
    }
}

impl From<CloudError> for Status {
    fn from(error: CloudError) -> Status {
        match error {
            CloudError::Invalid(message) => Status::invalid_argument(message),
            CloudError::TokenUsed(message) => Status::already_exists(message),
            CloudError::Exhausted(message) => Status::resource_exhausted(message),
            CloudError::Denied(message) => Status::permission_denied(message),
            CloudError::Unsupported(message) => Status::unimplemented(message),
            CloudError::Unavailable(message) => Status::unavailable(message),
        }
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
        match status.code() {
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
