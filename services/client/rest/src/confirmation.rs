//! Recognizes the response to a change of access that some replicas have not confirmed.

use std::sync::{Arc, Mutex, PoisonError};

use fleet_model::confirmation::{UnconfirmedChange, UnconfirmedResponse};
use serde::Deserialize;
use serde_json::Value;

use crate::{ClientError, ManagerClient};

/// Collects the unconfirmed changes of a client. Clones share the list.
#[derive(Debug, Clone, Default)]
pub struct UnconfirmedChanges(Arc<Mutex<Vec<UnconfirmedChange>>>);

impl UnconfirmedChanges {
    /// Returns the changes since the last call.
    pub fn take(&self) -> Vec<UnconfirmedChange> {
        std::mem::take(&mut *self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

impl ManagerClient {
    /// Returns a client that adds an unconfirmed change to `changes` and returns the usual response, instead of failing
    /// with [`ClientError::Unconfirmed`].
    pub fn with_unconfirmed_changes(self, changes: UnconfirmedChanges) -> ManagerClient {
        ManagerClient { unconfirmed_changes: Some(changes), ..self }
    }

    /// Takes the field `unconfirmed` out of the body of a 202, and reports it.
    pub(crate) fn check_confirmed(&self, path: &str, body: &mut Value) -> Result<(), ClientError> {
        // The proxy passes on a cluster's response, whose text is untrusted.
        let response = UnconfirmedResponse::deserialize(&*body).ok().filter(|_| !path.contains("/proxy/"));
        let (Some(response), Some(fields)) = (response, body.as_object_mut()) else { return Ok(()) };
        fields.remove("unconfirmed");

        let Some(changes) = &self.unconfirmed_changes else {
            return Err(ClientError::Unconfirmed(response.unconfirmed));
        };
        changes.0.lock().unwrap_or_else(PoisonError::into_inner).push(response.unconfirmed);
        Ok(())
    }
}
