//! RBAC: the rules that bindings grant to users, groups and service accounts.
//!
//! [`RbacAuthorizer`] follows the four RBAC collections in a cluster's key space. It compares their
//! persistent maps by pointer, so checking an unchanged policy costs a few loads even in a busy cluster. A
//! changed policy is indexed again, from rules that are parsed once per process (`index`). `rule` matches
//! rules against requests, and `escalation` restricts writes to roles and bindings. `access_entries` adds the
//! manager's bindings.
//!
//! Upstream: `plugin/pkg/auth/authorizer/rbac/rbac.go`.

pub(crate) mod access_entries;
mod escalation;
mod index;
mod rule;

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use api_machinery::steps;
use arc_swap::ArcSwapOption;
use parking_lot::Mutex;
use store_mvcc::{CollectionSnapshot, KeySpace};
use tenant_client::{AuthorizationDecision, AuthorizationTarget, Authorizer, RequestAttributes, UserInfo};

pub use escalation::RbacEscalationCheck;
use index::{ParsedBinding, PolicyIndex, RoleRef};
pub use rule::{PolicyRule, uncovered_rules};

/// The RBAC collections, in the order of [`IndexedPolicy::snapshots`].
const COLLECTIONS: [&str; 4] = ["clusterroles", "clusterrolebindings", "roles", "rolebindings"];

/// Authorizes requests by the roles and bindings in one cluster's key space.
///
/// Every decision uses the current policy; the index is rebuilt on the first request after a change. RBAC
/// never denies: it returns either `Allow` or `NoOpinion`.
pub struct RbacAuthorizer {
    key_space: Arc<KeySpace>,
    policy: ArcSwapOption<IndexedPolicy>,
    /// `None` if no manager controls access to the cluster.
    access_entries: ArcSwapOption<Vec<access_entries::ClusterAccessEntry>>,
    /// Held while a changed policy is indexed, so that concurrent requests do not all rebuild it.
    indexing: Mutex<()>,
}

/// An index and the snapshots that it was built from.
struct IndexedPolicy {
    /// The latest revision at which `snapshots` were verified to be current.
    verified_revision: AtomicU64,
    snapshots: [CollectionSnapshot; 4],
    index: Arc<PolicyIndex>,
}

impl std::fmt::Debug for RbacAuthorizer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Rbac").finish_non_exhaustive()
    }
}

impl RbacAuthorizer {
    pub fn new(key_space: Arc<KeySpace>) -> RbacAuthorizer {
        RbacAuthorizer {
            key_space,
            policy: ArcSwapOption::empty(),
            access_entries: ArcSwapOption::empty(),
            indexing: Mutex::new(()),
        }
    }

    /// Returns the rules of each role that is bound to `user` in `namespace`, or only cluster-wide if it is
    /// empty. A role occurs once per binding, always as the same allocation. Also returns an error message
    /// for each binding whose role is missing, as `kubectl auth can-i --list` shows them.
    pub fn bound_roles(&self, user: &UserInfo, namespace: &str) -> (Vec<Arc<[PolicyRule]>>, Vec<String>) {
        let mut roles = Vec::new();
        let missing = self.visit(user, namespace, |_, rules| {
            roles.push(rules);
            true
        });
        (roles, missing)
    }

    /// Returns the rules of a role that a binding in `namespace` can refer to, or `None` if the role does not
    /// exist.
    pub fn rules_of(&self, kind: &str, namespace: &str, name: &str) -> Option<Arc<[PolicyRule]>> {
        let reference = RoleRef { kind: kind.to_owned(), name: name.to_owned() };
        self.index().rules(&reference, namespace).map(|role| role.rules())
    }

    /// Calls `visitor` with each binding and its role's rules until it returns false. Returns a message for
    /// each missing role.
    fn visit(
        &self,
        user: &UserInfo,
        namespace: &str,
        mut visitor: impl FnMut(&dyn std::fmt::Display, Arc<[PolicyRule]>) -> bool,
    ) -> Vec<String> {
        let index = self.index();
        let mut missing = Vec::new();
        let (entry_rules, bound_user) = self.apply_access_entries(&index, user, namespace);
        let user: &UserInfo = &bound_user;
        if !entry_rules.into_iter().all(|rules| visitor(&"an access entry", rules)) {
            return missing;
        }

        // An access review can name any number of groups, and a binding any number of subjects.
        let mut sorted_groups: Vec<&str> = user.groups.iter().map(String::as_str).collect();
        sorted_groups.sort_unstable();

        let mut visit_binding = |binding: &ParsedBinding, binding_namespace: &str| {
            steps::charge(steps::LARGE_STEP + binding.subjects.len());
            let Some(subject) = binding.subject_for(&user.name, &sorted_groups, binding_namespace) else {
                return true;
            };
            let Some(role) = index.rules(&binding.role, binding_namespace) else {
                missing.push(binding.role.not_found());
                return true;
            };
            let source = RuleSource { binding, subject, binding_namespace };
            visitor(&source, role.rules())
        };

        let mut should_continue = true;
        for binding in index.cluster_bindings(user) {
            should_continue = visit_binding(binding, "");
            if !should_continue {
                break;
            }
        }
        if should_continue && !namespace.is_empty() {
            for binding in index.bindings_in(namespace) {
                if !visit_binding(binding, namespace) {
                    break;
                }
            }
        }
        missing
    }

    /// Returns the index of the current policy, and rebuilds it if needed.
    fn index(&self) -> Arc<PolicyIndex> {
        if let Some(index) = self.current_index() {
            return index;
        }
        let _indexing = self.indexing.lock();
        // Another thread may have rebuilt the index while this one waited for the lock.
        if let Some(index) = self.current_index() {
            return index;
        }
        let snapshots = COLLECTIONS.map(|name| self.key_space.snapshot(name));
        let _previous_policy = self.policy.load_full();
        let index = PolicyIndex::shared(&snapshots);
        self.store_policy(snapshots, index.clone());
        index
    }

    /// Returns the cached index if its snapshots are still current.
    fn current_index(&self) -> Option<Arc<PolicyIndex>> {
        let policy = self.policy.load();
        let policy = policy.as_ref()?;
        let revision = self.key_space.revision();
        if revision.0 == policy.verified_revision.load(Ordering::Relaxed) {
            return Some(policy.index.clone());
        }
        let latest = COLLECTIONS.map(|name| self.key_space.snapshot(name));
        let is_unchanged = latest.iter().zip(&policy.snapshots).all(|(latest, cached)| {
            // Two empty maps do not necessarily share a root.
            latest.entries.ptr_eq(&cached.entries) || (latest.entries.is_empty() && cached.entries.is_empty())
        });
        if !is_unchanged {
            return None;
        }
        let verified = latest.iter().map(|snapshot| snapshot.revision.0).min().unwrap_or_default();
        policy.verified_revision.store(verified, Ordering::Relaxed);
        Some(policy.index.clone())
    }

    fn store_policy(&self, snapshots: [CollectionSnapshot; 4], index: Arc<PolicyIndex>) {
        // All four snapshots are known to be current only up to the oldest of their revisions.
        let checked = snapshots.iter().map(|snapshot| snapshot.revision).min().unwrap_or_default();
        self.policy.store(Some(Arc::new(IndexedPolicy {
            verified_revision: checked.0.into(),
            snapshots,
            index,
        })));
    }
}

impl Authorizer for RbacAuthorizer {
    fn authorize(&self, user: &UserInfo, access: &RequestAttributes) -> AuthorizationDecision {
        let namespace = match &access.target {
            AuthorizationTarget::Resource { namespace, .. } => namespace.as_str(),
            AuthorizationTarget::Path(_) => "",
        };
        let mut allowed = None;
        // Many bindings can refer to one large role.
        let mut checked_roles = HashSet::new();
        let missing = self.visit(user, namespace, |source, rules| {
            if checked_roles.insert(rules.as_ptr()) && rules.iter().any(|rule| rule.allows(access)) {
                allowed = Some(format!("RBAC: allowed by {source}"));
            }
            allowed.is_none()
        });
        match allowed {
            Some(reason) => AuthorizationDecision::Allow { reason },
            None if missing.is_empty() => AuthorizationDecision::NoOpinion { reason: String::new() },
            None if missing.len() == 1 => {
                AuthorizationDecision::NoOpinion { reason: format!("RBAC: {}", missing[0]) }
            }
            None => AuthorizationDecision::NoOpinion { reason: format!("RBAC: [{}]", missing.join(", ")) },
        }
    }
}

/// The binding and subject that granted a rule. `Display` uses upstream's wording.
struct RuleSource<'a> {
    binding: &'a ParsedBinding,
    subject: usize,
    binding_namespace: &'a str,
}

impl std::fmt::Display for RuleSource<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let RuleSource { binding, binding_namespace, .. } = self;
        if binding_namespace.is_empty() {
            write!(f, "ClusterRoleBinding {:?}", &*binding.name)?;
        } else {
            write!(f, "RoleBinding {:?}", format!("{}/{binding_namespace}", binding.name))?;
        }
        let subject = &binding.subjects[self.subject];
        write!(
            f,
            " of {} {:?} to {}",
            binding.role.kind,
            binding.role.name,
            subject.describe(binding_namespace)
        )
    }
}

#[cfg(test)]
pub(crate) mod tests;
