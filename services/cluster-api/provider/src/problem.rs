//! Turns failures into the reason and the message of a condition and an Event. Each message says what to do.

use client_rest::ClientError;
use fleet_model::ProblemType;

/// The API server refuses an Event with a longer note.
const MAX_MESSAGE_BYTES: usize = 1024;

/// The cause of a [`Problem`]. `docs/guides/cluster-api.md` lists these names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reason {
    InvalidCredentials,
    Unauthorized,
    Forbidden,
    QuotaExceeded,
    FleetUnreachable,
    RequestRefused,
    ManagementClusterError,
    InvalidSpec,
    NameTaken,
    ClusterNotFound,
    ForeignCluster,
    ForeignSecret,
    EndpointConflict,
    DeletionProtected,
}

/// An obstacle that lasts until a person acts, or until a server returns.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Problem {
    pub reason: Reason,
    pub message: String,
}

impl Problem {
    pub fn new(reason: Reason, message: impl Into<String>) -> Problem {
        let mut message = message.into();
        message.truncate(message.floor_char_boundary(MAX_MESSAGE_BYTES));
        Problem { reason, message }
    }

    /// Returns the problem for a response of the fleet that cannot be used.
    pub(crate) fn invalid_response(subject: &str) -> Problem {
        let message = format!("The fleet sent an invalid {subject}. Report this to the fleet's operator.");
        Problem::new(Reason::RequestRefused, message)
    }
}

impl From<ClientError> for Problem {
    fn from(error: ClientError) -> Problem {
        let cause = base_error::chain(&error).to_string();
        // In a condition, the ID would change the status at every retry.
        if let Some(request_id) = error.request_id() {
            tracing::info!(request_id, error = cause, "the fleet refused a request");
        }

        let (reason, advice) = match error.status() {
            Some(401) => (
                Reason::Unauthorized,
                "The API token has expired or was deleted. Put a new one into the credentials Secret",
            ),
            Some(403) => (
                Reason::Forbidden,
                "The API token lacks a permission. It needs the developer role, and admin access to the cluster",
            ),
            _ if error.is(ProblemType::QuotaExceeded) || error.is(ProblemType::RateQuotaExceeded) => (
                Reason::QuotaExceeded,
                "The organization has reached a limit of its plan. Free resources, or ask for a larger plan",
            ),
            Some(400..500) => (
                Reason::RequestRefused,
                "The fleet refused a request. Correct the cause, and the controller tries again",
            ),
            _ => (
                Reason::FleetUnreachable,
                "The fleet's API is not available. Check the controller's --server and --ca-file, and the network \
                 between them",
            ),
        };
        Problem::new(reason, format!("{advice}. Cause: {cause}"))
    }
}

impl From<kube::Error> for Problem {
    fn from(error: kube::Error) -> Problem {
        let cause = match &error {
            kube::Error::Api(status) => status.message.clone(),
            other => base_error::chain(other).to_string(),
        };
        let advice = "A request to the management cluster failed. If this lasts, check the controller's ClusterRole, \
                      and the namespace's quotas and admission policies";
        Problem::new(Reason::ManagementClusterError, format!("{advice}. Cause: {cause}"))
    }
}
