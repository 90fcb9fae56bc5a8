//! The certificates and client connections of replicas whose data is unreadable.
//!
//! Not here: where the certificates come from (`clients::damaged`).

use std::collections::HashMap;

use base_ids::ClusterId;
use base_net::deferred_auth::DeferredAuthServer;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::cluster::frontend::ClusterFrontend;

/// Accepts the clients of a damaged replica, only to tell them why it does not serve.
#[derive(Clone)]
pub(crate) struct DamagedFrontend {
    pub(crate) frontend: ClusterFrontend,
    pub(crate) certificate: watch::Receiver<CertificateState>,
}

#[derive(Clone)]
pub(crate) enum CertificateState {
    Loading,
    Loaded(DeferredAuthServer),
    /// The last attempt to load it has failed.
    Unavailable,
}

/// The frontends of the damaged replicas to which a client has connected. It has at most one per assigned cluster.
#[derive(Default)]
pub(crate) struct DamagedFrontends(Mutex<HashMap<ClusterId, DamagedFrontend>>);

impl DamagedFrontends {
    pub(crate) fn get_or_insert(
        &self,
        id: ClusterId,
        create: impl FnOnce() -> DamagedFrontend,
    ) -> DamagedFrontend {
        self.0.lock().entry(id).or_insert_with(create).clone()
    }

    /// Closes the connections of a replica that has been opened or removed, and forgets its certificate.
    pub(crate) fn close(&self, id: ClusterId) {
        let removed = self.0.lock().remove(&id);
        if let Some(damaged) = removed {
            damaged.frontend.stop.cancel();
        }
    }
}
