//! Access entries: bindings that the manager decides, which cannot be changed from inside the cluster.
//!
//! The group names are those in the manager's credentials (`fleet_model::access`).

use std::borrow::Cow;
use std::sync::{Arc, LazyLock};

use sha2::{Digest, Sha256};
use tenant_client::UserInfo;

use super::index::{PolicyIndex, RoleRef};
use super::{PolicyRule, RbacAuthorizer};
use crate::origin::CredentialChain;
use crate::pki::ClusterPki;
use crate::revocations::is_manager_user;

const ADMINS: &str = "roadstead:admins";
const DEVELOPERS: &str = "roadstead:developers";
/// Also the name of the ClusterRole that allows reading nodes.
const VIEWERS: &str = "roadstead:viewers";
/// The groups that decide which entries apply. Certificates store positions in this list, so it may only grow.
pub(crate) const ROLE_GROUPS: [&str; 6] =
    [ADMINS, DEVELOPERS, VIEWERS, "roadstead:cluster-tokens", ClusterPki::ADMIN_GROUP, UserInfo::MASTERS];

static FULL_AUTHORITY: LazyLock<Arc<[PolicyRule]>> =
    LazyLock::new(|| Arc::from(PolicyRule::full_authority()));

/// The URL that a user needs to read the history since their access began. It is also one of the history's endpoints.
pub const UNDO_PATH: &str = "/history/undo";

static SHARED_HISTORY: LazyLock<Arc<[PolicyRule]>> = LazyLock::new(|| {
    let non_resource_urls = vec![UNDO_PATH.to_owned()];
    Arc::from([PolicyRule { verbs: vec!["get".to_owned()], non_resource_urls, ..PolicyRule::default() }])
});

/// Allows `kubectl top pods`. Elsewhere, the installation of metrics-server adds this to the role `view`.
static POD_METRICS: LazyLock<Arc<[PolicyRule]>> = LazyLock::new(|| {
    Arc::from([PolicyRule {
        verbs: vec!["get".to_owned(), "list".to_owned()],
        api_groups: vec!["metrics.k8s.io".to_owned()],
        resources: vec!["pods".to_owned()],
        ..PolicyRule::default()
    }])
});

/// Binds a ClusterRole to a user or a group. A user whom entries name does not get the entries of groups.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterAccessEntry {
    /// A user name, which is compared without regard to case, or a group.
    pub subject: String,
    pub is_group: bool,
    /// `admin`, `edit` or `view`. On the whole cluster, `admin` allows everything.
    pub role: &'static str,
    /// Empty for the whole cluster.
    pub namespaces: Vec<String>,
}

impl ClusterAccessEntry {
    fn names(&self, user: &str) -> bool {
        !self.is_group && self.subject.eq_ignore_ascii_case(user)
    }
}

/// Returns the entries that name `user`, or else those of the groups that `is_in_group` accepts.
fn applicable<'a>(
    entries: &'a [ClusterAccessEntry],
    user: &str,
    is_in_group: impl Fn(&str) -> bool,
) -> Vec<&'a ClusterAccessEntry> {
    let named: Vec<&ClusterAccessEntry> = entries.iter().filter(|entry| entry.names(user)).collect();
    if named.is_empty() {
        return entries.iter().filter(|entry| entry.is_group && is_in_group(&entry.subject)).collect();
    }
    named
}

fn is_developer(user: &UserInfo) -> bool {
    // Credentials that are older than access entries have only the group of cluster admins.
    user.is_in_group(DEVELOPERS) || (user.is_in_group(ClusterPki::ADMIN_GROUP) && is_manager_user(&user.name))
}

/// Returns the role and the namespaces of each entry that applies to `user`.
fn granted_roles<'a>(
    entries: &'a [ClusterAccessEntry],
    user: &UserInfo,
) -> Vec<(&'static str, &'a [String])> {
    let is_developer = is_developer(user);
    let is_viewer = !is_developer && user.is_in_group(VIEWERS);
    let is_in_group = |group: &str| if group == DEVELOPERS { is_developer } else { user.is_in_group(group) };
    applicable(entries, &user.name, is_in_group)
        .into_iter()
        .map(|entry| (if is_viewer { "view" } else { entry.role }, entry.namespaces.as_slice()))
        .collect()
}

/// Returns a digest of the access that `entries` give `user`, or `None` if the user administers the whole cluster.
pub(crate) fn limited_access_digest(entries: &[ClusterAccessEntry], user: &UserInfo) -> Option<u64> {
    if user.is_in_group(ADMINS) || user.is_in_group(UserInfo::MASTERS) {
        return None;
    }
    let mut roles = granted_roles(entries, user);
    if roles.iter().any(|(role, namespaces)| *role == "admin" && namespaces.is_empty()) {
        return None;
    }

    roles.sort_unstable();
    let mut digest = Sha256::new();
    for (role, namespaces) in roles {
        digest.update(format!("{role}:{};", namespaces.join(",")));
    }
    Some(digest.finalize().iter().take(8).fold(0, |number, byte| (number << 8) | u64::from(*byte)))
}

impl RbacAuthorizer {
    /// Replaces all access entries. Until the first call, only roles and bindings decide.
    pub fn set_access_entries(&self, entries: Vec<ClusterAccessEntry>) {
        self.access_entries.store(Some(Arc::new(entries)));
    }

    /// Returns the entries from which the holder of `chain` may have access. A chain does not record groups, so
    /// these include the entries of all groups.
    pub fn access_entries_of(&self, chain: &CredentialChain) -> Vec<ClusterAccessEntry> {
        let holder = chain.presented.as_ref().filter(|presented| is_manager_user(&presented.user));
        let (Some(holder), Some(entries)) = (holder, self.access_entries.load_full()) else {
            return Vec::new();
        };
        applicable(&entries, &holder.user, |_| true).into_iter().cloned().collect()
    }

    /// Returns the rules that entries give `user` in `namespace`, and the user to match against bindings.
    ///
    /// That user lacks a default group if the entries no longer give what its binding gives. This restricts
    /// credentials that were issued before the entries changed.
    pub(super) fn apply_access_entries<'a>(
        &self,
        index: &PolicyIndex,
        user: &'a UserInfo,
        namespace: &str,
    ) -> (Vec<Arc<[PolicyRule]>>, Cow<'a, UserInfo>) {
        let mut rules = Vec::new();
        let mut bound_user = Cow::Borrowed(user);

        // Nodes, service accounts and components send most requests.
        if user.name.starts_with("system:") {
            return (rules, bound_user);
        }
        let Some(entries) = self.access_entries.load_full() else { return (rules, bound_user) };
        if user.is_in_group(ADMINS) {
            return (vec![Arc::clone(&FULL_AUTHORITY)], bound_user);
        }

        let cluster_role = |name: &str| {
            let reference = RoleRef { kind: "ClusterRole".to_owned(), name: name.to_owned() };
            index.rules(&reference, "").map(|role| role.rules())
        };

        let mut is_admin = false;
        let mut is_cluster_wide = false;
        let mut has_namespaces = false;
        for (role, namespaces) in granted_roles(&entries, user) {
            is_cluster_wide |= namespaces.is_empty();
            has_namespaces |= !namespaces.is_empty();
            if namespaces.is_empty() && role == "admin" {
                is_admin = true;
                rules.push(Arc::clone(&FULL_AUTHORITY));
            } else if namespaces.is_empty() {
                rules.extend(cluster_role(role).into_iter().chain(cluster_role(VIEWERS)));
            } else if namespaces.iter().any(|name| name == namespace) {
                rules.extend(cluster_role(role));
                rules.push(Arc::clone(&POD_METRICS));
            }
        }
        if !is_admin && (has_namespaces || entries.iter().any(|entry| entry.names(&user.name))) {
            rules.push(Arc::clone(&SHARED_HISTORY));
        }

        // Withdraw the groups whose bindings would grant more than the access entries do.
        for (group, is_withdrawn) in
            [(ClusterPki::ADMIN_GROUP, is_developer(user) && !is_admin), (VIEWERS, !is_cluster_wide)]
        {
            if is_withdrawn && user.is_in_group(group) {
                bound_user.to_mut().groups.retain(|name| name != group);
            }
        }
        (rules, bound_user)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use store_mvcc::{KeySpace, KeySpaceLimits};
    use tenant_client::{AuthorizationTarget, Authorizer, RequestAttributes};

    use super::*;
    use crate::rbac::tests::put;
    use crate::{CredentialKind, IssuedCredential};

    fn authorizer() -> RbacAuthorizer {
        let key_space = Arc::new(KeySpace::new(KeySpaceLimits::default()));
        for (role, verb) in [("cluster-admin", "*"), ("admin", "*"), ("edit", "create"), ("view", "get")] {
            let rules = json!([{"verbs": ["get", verb], "apiGroups": [""], "resources": ["pods"]}]);
            put(&key_space, "clusterroles", json!({"metadata": {"name": role}, "rules": rules}));
        }
        for (role, group) in [("cluster-admin", ClusterPki::ADMIN_GROUP), ("view", VIEWERS)] {
            let binding = json!({"metadata": {"name": role}, "roleRef": {"kind": "ClusterRole", "name": role},
                "subjects": [{"kind": "Group", "name": group}]});
            put(&key_space, "clusterrolebindings", binding);
        }
        RbacAuthorizer::new(key_space)
    }

    fn entry(subject: &str, role: &'static str, namespaces: &[&str]) -> ClusterAccessEntry {
        let namespaces = namespaces.iter().map(|&name| name.to_owned()).collect();
        ClusterAccessEntry { subject: subject.to_owned(), is_group: !subject.contains('@'), role, namespaces }
    }

    #[test]
    fn entries_decide_what_members_may_do() {
        const OLD: &str = ClusterPki::ADMIN_GROUP;
        let rbac = authorizer();
        let developers = entry(DEVELOPERS, "admin", &[]);
        let shop = entry("Ann@x", "edit", &["shop"]);

        // The expected outcomes are for: create in shop, get in shop, get in other, get in all namespaces.
        for (entries, name, groups, expected) in [
            (vec![developers.clone()], "ann@x", vec![DEVELOPERS], "yyyy"),
            (vec![developers.clone()], "ann@x", vec![OLD], "yyyy"),
            (vec![developers.clone(), shop.clone()], "ann@x", vec![DEVELOPERS, OLD], "yynn"),
            (vec![developers.clone(), shop.clone()], "ann@x", vec![OLD], "yynn"),
            (vec![developers, shop.clone()], "bob@x", vec![DEVELOPERS], "yyyy"),
            (vec![shop.clone()], "bob@x", vec![DEVELOPERS, OLD], "nnnn"),
            (vec![shop.clone()], "ann@x", vec![VIEWERS], "nynn"),
            (vec![shop], "ann@x", vec![ADMINS], "yyyy"),
            (vec![entry("ann@x", "admin", &["shop"])], "ann@x", vec![DEVELOPERS], "yynn"),
            (vec![entry("ann@x", "admin", &[])], "ann@x", vec![VIEWERS], "nyyy"),
            (vec![], "ann@x", vec![VIEWERS], "nnnn"),
            (vec![], "kubernetes-admin", vec![OLD], "yyyy"),
        ] {
            let groups = groups.into_iter().map(str::to_owned).collect();
            let user = UserInfo { name: name.to_owned(), groups, ..UserInfo::default() };
            rbac.set_access_entries(entries.clone());

            let outcome = |(verb, namespace): (&str, &str)| {
                let target = AuthorizationTarget::Resource {
                    group: String::new(),
                    version: "v1".to_owned(),
                    resource: "pods".to_owned(),
                    subresource: String::new(),
                    namespace: namespace.to_owned(),
                    name: String::new(),
                };
                let access =
                    RequestAttributes { verb: verb.to_owned(), target, ..RequestAttributes::default() };
                if rbac.authorize(&user, &access).is_allowed() { 'y' } else { 'n' }
            };

            let requests = [("create", "shop"), ("get", "shop"), ("get", "other"), ("get", "")];
            assert_eq!(
                requests.into_iter().map(outcome).collect::<String>(),
                expected,
                "{user:?} {entries:?}"
            );
        }
    }

    #[test]
    fn streams_depend_only_on_the_entries_of_their_user() {
        let rbac = authorizer();
        let developers = entry(DEVELOPERS, "admin", &[]);
        let own = entry("ann@x", "view", &[]);
        rbac.set_access_entries(vec![developers.clone(), own.clone()]);
        for (user, expected) in
            [("ann@x", vec![own]), ("bob@x", vec![developers]), ("system:node:n1", vec![])]
        {
            let credential = IssuedCredential { user: user.to_owned(), ..IssuedCredential::default() };
            let chain = CredentialChain::new(CredentialKind::UserToken, credential, &[]);
            assert_eq!(rbac.access_entries_of(&chain), expected, "{user}");
        }
    }
}
