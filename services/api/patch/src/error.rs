//! Errors from decoding and patching.

use api_machinery::{Status, StatusCause, StatusDetails, StatusReason};

/// The reason why a patch or body was rejected. Each variant maps to one HTTP status.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum PatchError {
    /// The body is not valid for its content type (400).
    #[error("{0}")]
    Malformed(String),
    /// An error for which upstream has no specific status, although the client may have caused it (500,
    /// without a reason).
    #[error("{0}")]
    Internal(String),
    /// The patch is valid but cannot be applied to the object (422).
    #[error("{0}")]
    DoesNotApply(String),
    /// A `test` operation of a JSON patch has found another value at this path (422).
    #[error("testing value {0} failed: test failed")]
    TestFailed(String),
    /// The patch needs more work than one request is allowed (413).
    #[error("{0}")]
    TooLarge(String),
    /// Another manager owns fields that the patch would change (409).
    #[error("{message}")]
    Conflict { message: String, causes: Vec<StatusCause> },
}

impl PatchError {
    /// Converts the error to the `Status` that is sent to the client.
    pub fn to_status(&self) -> Status {
        match self {
            PatchError::Malformed(message) => Status::bad_request(message.clone()),
            PatchError::Internal(message) => {
                let mut status = Status::failure(500, StatusReason::Unknown, message.clone());
                status.reason = None;
                status
            }
            // Upstream does not include the cause in the response.
            PatchError::DoesNotApply(_) | PatchError::TestFailed(_) => {
                let text = "the server rejected our request due to an error in our request";
                let mut status = Status::failure(422, StatusReason::Invalid, text);
                status.details = Some(StatusDetails::default());
                status
            }
            PatchError::TooLarge(message) => Status::too_large(message.clone()),
            PatchError::Conflict { message, causes } => {
                let mut status = Status::failure(409, StatusReason::Conflict, message.clone());
                for cause in causes {
                    status = status.with_cause(cause.clone());
                }
                status
            }
        }
    }
}
