//! Constrained impersonation (KEP-5284): permission to act as another user for certain requests only.
//!
//! The sender needs two permissions of the same mode: `impersonate:<mode>` on the identity, in the API group
//! `authentication.k8s.io`, and `impersonate-on:<mode>:<verb>` on the request's own target.
//!
//! Not here: the unconstrained verb `impersonate` (`authenticate`).
//!
//! Upstream: `apiserver/pkg/endpoints/filters/impersonation/mode.go`.

use api_machinery::validation::is_dns_subdomain;
use tenant_client::{AuthorizationDecision, AuthorizationTarget, Authorizer, RequestAttributes, UserInfo};

pub(crate) const NODE_PREFIX: &str = "system:node:";
const ACCOUNT_PREFIX: &str = "system:serviceaccount:";

/// Returns true if `sender` may make `request` as `desired`, which holds the values of the impersonation headers.
pub(crate) fn is_allowed(
    authorizer: &dyn Authorizer,
    sender: &UserInfo,
    desired: &UserInfo,
    request: &RequestAttributes,
) -> bool {
    let allows = |verb: String, target: AuthorizationTarget| {
        let access = RequestAttributes { verb, target, ..RequestAttributes::default() };
        matches!(authorizer.authorize(sender, &access), AuthorizationDecision::Allow { .. })
    };
    let may_act =
        |mode: &str| allows(format!("impersonate-on:{mode}:{}", request.verb), request.target.clone());
    let may_be = |mode: &str, resource: &str, subresource: &str, namespace: &str, name: &str| {
        let target = AuthorizationTarget::Resource {
            group: "authentication.k8s.io".to_owned(),
            version: "v1".to_owned(),
            resource: resource.to_owned(),
            subresource: subresource.to_owned(),
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        };
        allows(format!("impersonate:{mode}"), target)
    };

    // Nodes and service accounts have fixed groups.
    let has_only_name = desired.uid.is_empty() && desired.groups.is_empty() && desired.extra.is_empty();
    if let Some(node) = desired.name.strip_prefix(NODE_PREFIX) {
        let is_own_node = sender.name.starts_with(ACCOUNT_PREFIX)
            && sender
                .extra
                .get("authentication.kubernetes.io/node-name")
                .is_some_and(|names| *names == [node]);
        let may_be_node = |mode: &str, name: &str| may_act(mode) && may_be(mode, "nodes", "", "", name);
        return has_only_name
            && is_dns_subdomain(node)
            && ((is_own_node && may_be_node("associated-node", "*")) || may_be_node("arbitrary-node", node));
    }
    if let Some((namespace, account)) =
        desired.name.strip_prefix(ACCOUNT_PREFIX).and_then(|rest| rest.split_once(':'))
    {
        let mode = "serviceaccount";
        return has_only_name && may_act(mode) && may_be(mode, "serviceaccounts", "", namespace, account);
    }
    let mode = "user-info";
    may_act(mode)
        && may_be(mode, "users", "", "", &desired.name)
        && (desired.uid.is_empty() || may_be(mode, "uids", "", "", &desired.uid))
        && desired.groups.iter().all(|group| {
            !group.is_empty() && group != UserInfo::MASTERS && may_be(mode, "groups", "", "", group)
        })
        && desired.extra.iter().all(|(key, values)| {
            is_valid_extra_key(key)
                && values.iter().all(|value| !value.is_empty() && may_be(mode, "userextras", key, "", value))
        })
}

/// Returns true for a lower-case path with a domain prefix, such as `example.com/scopes`.
fn is_valid_extra_key(key: &str) -> bool {
    !key.contains(char::is_uppercase)
        && key.split_once('/').is_some_and(|(domain, path)| is_dns_subdomain(domain) && !path.is_empty())
}
