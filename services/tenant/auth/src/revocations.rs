//! Revocation of otherwise valid certificates and tokens, for users who were removed or whose role was
//! reduced.
//!
//! The cell that hosts the cluster provides the complete list and stores it on disk, so revocations stay in
//! effect while the manager is unavailable.
//!
//! Not here: deciding which users are revoked and when (the manager), and identities that the cluster manages
//! itself, such as service accounts.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::RwLock;

/// Revokes the credentials that were issued to `user` up to `before_ms` (Unix time in milliseconds).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UserRevocation {
    /// The user name. An empty name means all users that the manager issues credentials for.
    pub user: String,
    pub before_ms: i64,
}

/// The revocations of one cluster.
#[derive(Debug, Default)]
pub(crate) struct RevocationList(RwLock<Arc<HashMap<String, i64>>>);

impl RevocationList {
    /// Replaces all revocations.
    pub(crate) fn replace(&self, revocations: impl IntoIterator<Item = UserRevocation>) {
        let mut cutoffs = HashMap::new();
        for UserRevocation { user, before_ms } in revocations {
            let before: &mut i64 = cutoffs.entry(user).or_insert(before_ms);
            *before = (*before).max(before_ms);
        }
        *self.0.write() = Arc::new(cutoffs);
    }

    /// Returns true if a credential issued to `user` at `issued_seconds` is revoked. Certificates have only
    /// second precision, so the start of that second is used, which errs toward revoking.
    pub(crate) fn is_revoked(&self, user: &str, issued_seconds: i64) -> bool {
        let cutoffs = self.0.read();
        // Fast path: this runs for every request, and the list is almost always empty.
        if cutoffs.is_empty() {
            return false;
        }
        let issued_ms = issued_seconds.saturating_mul(1000);
        let is_after_cutoff = |name: &str| cutoffs.get(name).is_none_or(|before_ms| issued_ms > *before_ms);
        !is_after_cutoff(user) || is_manager_user(user) && !is_after_cutoff("")
    }
}

/// Returns true for user names that the manager issues: an email address, an API token, an organization's
/// service account, or a person from single sign-on. Nodes, Kubernetes service accounts and components never match.
pub(crate) fn is_manager_user(user: &str) -> bool {
    !user.starts_with("system:")
        && (user.contains('@')
            || ["token:", "service-account:", "sso:"].iter().any(|prefix| user.starts_with(prefix)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revokes_credentials_issued_up_to_the_cutoff() {
        let revocations = RevocationList::default();
        assert!(!revocations.is_revoked("ann@example.com", 0), "none are known");
        let revocation = |user: &str, before_ms| UserRevocation { user: user.to_owned(), before_ms };
        revocations.replace([
            revocation("ann@example.com", 10_500),
            revocation("ann@example.com", 5_000),
            revocation("", 3_000),
        ]);
        for (user, issued, is_rejected) in [
            ("ann@example.com", 9, true),
            ("ann@example.com", 10, true),
            ("ann@example.com", 11, false),
            ("bob@example.com", 9, false),
            ("bob@example.com", 3, true),
            ("token:abc", 3, true),
            ("token:abc", 4, false),
            ("system:node:n1", 1, false),
            ("system:node:n1@example.com", 1, false),
            ("kubernetes-admin", 1, false),
        ] {
            assert_eq!(revocations.is_revoked(user, issued), is_rejected, "{user} {issued}");
        }
        revocations.replace([]);
        assert!(!revocations.is_revoked("ann@example.com", 1), "the list is replaced as a whole");
    }
}
