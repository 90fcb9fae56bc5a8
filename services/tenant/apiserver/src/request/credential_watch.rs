//! Ends long-running requests when their credential expires or is revoked. Upstream lets them continue.
//!
//! A waiting request costs one timer and no task. Other requests never create the future.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use store_mvcc::ReadError;
use tenant_auth::{CredentialChain, revoked_nodes};

use crate::control_plane::ControlPlane;

/// Timers do not follow the wall clock. This bounds the delay after that clock has jumped past an expiry.
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(600);

impl ControlPlane {
    /// Returns true if no credential of `chain` has expired or is revoked, and no origin has lost its access.
    pub fn accepts(&self, chain: &CredentialChain) -> bool {
        self.authenticator.is_valid(chain)
    }

    /// Makes long-running requests check their credentials whenever a node is revoked.
    fn follow_revoked_nodes(&self) {
        let space = self.registry.group().space().clone();
        let changed = self.revocations_changed.clone();
        self.spawn(async move {
            loop {
                match space.watch(revoked_nodes::COLLECTION, space.revision()) {
                    Err(ReadError::Closed) => return,
                    // A snapshot from a peer has replaced the state between the two calls.
                    Err(_) => {}
                    // The first notice covers the time before the watch began.
                    Ok(mut watch) => loop {
                        changed.send_replace(());
                        if watch.next().await.is_err() {
                            break;
                        }
                    },
                }
            }
        });
    }

    /// Resolves when `chain` becomes invalid, when its holder loses an access entry, or when the control plane is
    /// dropped and so learns of no more revocations. Never resolves for an empty chain.
    pub(crate) fn credential_ended(
        self: &Arc<ControlPlane>,
        chain: CredentialChain,
    ) -> impl Future<Output = ()> + Send + use<> {
        if chain.is_of_node() {
            self.follows_revoked_nodes.call_once(|| self.follow_revoked_nodes());
        }
        let weak_plane = Arc::downgrade(self);
        let mut changes = self.revocations_changed.subscribe();
        let entries = self.authorizer.rbac().access_entries_of(&chain);
        async move {
            let Some(expires_seconds) = chain.expires_seconds() else { return pending::<()>().await };
            loop {
                let now = weak_plane.upgrade().and_then(|plane| {
                    let current = plane.authorizer.rbac().access_entries_of(&chain);
                    let keeps_entries = entries.iter().all(|entry| current.contains(entry));
                    (keeps_entries && plane.accepts(&chain)).then(|| plane.clock.now())
                });
                let Some(now) = now else { return };
                let remaining_ms = expires_seconds.saturating_mul(1000).saturating_sub(now.as_millisecond());
                let remaining = Duration::from_millis(u64::try_from(remaining_ms).unwrap_or(0));
                if let Ok(Err(_)) =
                    tokio::time::timeout(remaining.min(MAX_CHECK_INTERVAL), changes.changed()).await
                {
                    return;
                }
            }
        }
    }
}
