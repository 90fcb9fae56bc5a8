//! A cache of users' short-lived cluster tokens.

use std::collections::HashMap;

use base_clock::Timestamp;
use base_ids::TenantId;
use fleet_model::Role;
use parking_lot::Mutex;

/// Token lifetime requested from cells: long enough for a console page, and short enough to be of little use
/// if stolen.
pub(crate) const LIFETIME_SECONDS: u64 = 600;

/// A token with less than this time left is not used for new requests.
const MIN_REMAINING_SECONDS: i64 = 120;

/// Maximum number of cached tokens. A full cache is cleared, which costs one call per token that is needed
/// again.
const MAX_TOKENS: usize = 4096;

/// A token together with the CA of its cluster.
#[derive(Debug, Clone)]
pub(crate) struct ClusterToken {
    pub(crate) token: String,
    pub(crate) ca_pem: String,
    pub(crate) expires_at_seconds: i64,
}

/// A user's identity in one cluster.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct ClusterUser {
    pub(crate) cluster: TenantId,
    pub(crate) user: String,
    pub(crate) group: &'static str,
}

impl ClusterUser {
    pub(crate) fn new(cluster: TenantId, user: String, role: Role) -> ClusterUser {
        ClusterUser { cluster, user, group: group(role) }
    }
}

/// Maps an organization role to its Kubernetes group.
fn group(role: Role) -> &'static str {
    match role {
        Role::Viewer => "roadstead:viewers",
        Role::Developer | Role::Admin | Role::Operator => "system:masters",
    }
}

#[derive(Debug, Default)]
pub(crate) struct TokenCache(Mutex<HashMap<ClusterUser, ClusterToken>>);

impl TokenCache {
    pub(crate) fn find(&self, person: &ClusterUser, now: Timestamp) -> Option<ClusterToken> {
        let known = self.0.lock();
        let granted = known.get(person)?;
        (granted.expires_at_seconds - MIN_REMAINING_SECONDS > now.as_second()).then(|| granted.clone())
    }

    /// Removes a token that the cluster rejected. Its user may have been removed and added again since.
    pub(crate) fn remove(&self, person: &ClusterUser) {
        self.0.lock().remove(person);
    }

    pub(crate) fn insert(&self, person: ClusterUser, granted: ClusterToken) {
        let mut known = self.0.lock();
        if known.len() >= MAX_TOKENS {
            known.clear();
        }
        known.insert(person, granted);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn caches_token_per_user_until_near_expiry() {
        let tokens = TokenCache::default();
        let cluster = TenantId::generate();
        let ann = ClusterUser::new(cluster, "ann@example.com".to_owned(), Role::Admin);
        let granted = ClusterToken { token: "t".to_owned(), ca_pem: String::new(), expires_at_seconds: 1000 };
        tokens.insert(ann.clone(), granted);
        let at = |seconds| Timestamp::from_second(seconds).unwrap();
        for (row, person, now, found) in [
            ("fresh", ann.clone(), 400, true),
            ("about to end", ann.clone(), 880, false),
            (
                "the same user with a lower role",
                ClusterUser::new(cluster, ann.user.clone(), Role::Viewer),
                400,
                false,
            ),
            (
                "another person",
                ClusterUser::new(cluster, "bob@example.com".to_owned(), Role::Admin),
                400,
                false,
            ),
            (
                "another cluster",
                ClusterUser::new(TenantId::generate(), ann.user.clone(), Role::Admin),
                400,
                false,
            ),
        ] {
            assert_eq!(tokens.find(&person, at(now)).is_some(), found, "{row}");
        }
    }
}
