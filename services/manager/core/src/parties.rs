//! Finds the party of an organization, which depends on its plan.

use std::collections::HashMap;
use std::time::Duration;

use base_ids::OrgId;
use futures::future::BoxFuture;
use manager_shares::Party;
use parking_lot::Mutex;

use crate::CoreState;

/// Time after which a plan is read again, because another manager may have changed it.
const PLAN_TTL: Duration = Duration::from_secs(5);

/// The parties of the organizations that were active recently, each with the monotonic time at which it expires.
#[derive(Debug, Default)]
pub struct PartyCache(Mutex<HashMap<OrgId, (Party, Duration)>>);

impl PartyCache {
    /// Makes the organization's next job read its plan.
    pub fn forget(&self, organization: OrgId) {
        self.0.lock().remove(&organization);
    }

    fn insert(&self, organization: OrgId, party: Party, now: Duration) {
        let mut parties = self.0.lock();
        if parties.len() == parties.capacity() {
            parties.retain(|_, (_, expires_at)| now < *expires_at);
        }
        parties.insert(organization, (party, now + PLAN_TTL));
    }
}

/// Returns the party that an organization's work belongs to. If the database fails, an organization whose plan is not
/// known counts as one on `sign-up`.
pub fn party_of(state: &CoreState, organization: OrgId) -> BoxFuture<'_, Party> {
    Box::pin(async move {
        let now = state.clock.monotonic();
        let cached = state.parties.0.lock().get(&organization).copied();
        if let Some((party, _)) = cached.filter(|(_, expires_at)| now < *expires_at) {
            return party;
        }

        let party = match state.db.subscription(organization).await {
            Ok(subscription) if subscription.is_sign_up() => Party::SignUp(organization),
            Ok(_) => Party::Organization(organization),
            // The job's own queries report the failure.
            Err(_) => return cached.map_or(Party::SignUp(organization), |(party, _)| party),
        };
        state.parties.insert(organization, party, now);
        party
    })
}
