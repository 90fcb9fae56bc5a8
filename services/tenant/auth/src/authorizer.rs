//! The authorizer chain and the wording of its 403 errors.

use std::sync::Arc;

use api_machinery::{Gvr, Status, StatusDetails, StatusReason, truncate_text};
use store_mvcc::KeySpace;
use tenant_client::{AuthorizationDecision, AuthorizationTarget, Authorizer, RequestAttributes, UserInfo};

use crate::node::NodeAuthorizer;
use crate::rbac::RbacAuthorizer;

/// The authorizer chain of one cluster. It allows everything for `system:masters`, then consults the node
/// authorizer, then RBAC. Cloning is cheap.
#[derive(Debug, Clone)]
pub struct ClusterAuthorizer {
    node: Option<Arc<NodeAuthorizer>>,
    rbac: Arc<RbacAuthorizer>,
}

impl ClusterAuthorizer {
    /// Creates an authorizer that reads `key_space` and follows its changes.
    pub fn new(key_space: Arc<KeySpace>) -> ClusterAuthorizer {
        ClusterAuthorizer {
            node: Some(Arc::new(NodeAuthorizer::new(key_space.clone()))),
            rbac: Arc::new(RbacAuthorizer::new(key_space)),
        }
    }
    /// Like [`ClusterAuthorizer::new`], without the node authorizer.
    pub fn rbac_only(key_space: Arc<KeySpace>) -> ClusterAuthorizer {
        ClusterAuthorizer { node: None, rbac: Arc::new(RbacAuthorizer::new(key_space)) }
    }
    pub fn rbac(&self) -> &Arc<RbacAuthorizer> {
        &self.rbac
    }

    /// Authorizes a request.
    ///
    /// # Errors
    /// Returns the `Forbidden` (403) status for the client if `access` is not allowed.
    pub fn require(&self, user: &UserInfo, access: &RequestAttributes) -> Result<(), Status> {
        require(self, user, access)
    }
}

impl Authorizer for ClusterAuthorizer {
    fn authorize(&self, user: &UserInfo, access: &RequestAttributes) -> AuthorizationDecision {
        if user.is_in_group(UserInfo::MASTERS) {
            return AuthorizationDecision::Allow { reason: String::new() };
        }
        let Some(node) = &self.node else { return self.rbac.authorize(user, access) };

        // Join the reasons of authorizers without an opinion with newlines, as upstream's union authorizer
        // does.
        let node_reason = match node.authorize(user, access) {
            AuthorizationDecision::NoOpinion { reason } => reason,
            decision => return decision,
        };
        match self.rbac.authorize(user, access) {
            AuthorizationDecision::NoOpinion { reason } if !node_reason.is_empty() && !reason.is_empty() => {
                AuthorizationDecision::NoOpinion { reason: format!("{node_reason}\n{reason}") }
            }
            AuthorizationDecision::NoOpinion { reason } if reason.is_empty() => {
                AuthorizationDecision::NoOpinion { reason: node_reason }
            }
            decision => decision,
        }
    }
}

/// Returns the `Forbidden` (403) status for the client if `authorizer` does not allow `access`.
pub(crate) fn require(
    authorizer: &dyn Authorizer,
    user: &UserInfo,
    access: &RequestAttributes,
) -> Result<(), Status> {
    match authorizer.authorize(user, access) {
        AuthorizationDecision::Allow { .. } => Ok(()),
        AuthorizationDecision::NoOpinion { reason } | AuthorizationDecision::Deny { reason } => {
            Err(forbidden(user, access, &reason))
        }
    }
}

/// Returns the `Forbidden` (403) status for `access`, with upstream's wording.
pub fn forbidden(user: &UserInfo, access: &RequestAttributes, reason: &str) -> Status {
    // Even a client without credentials gets this response, so it must stay small whatever the request was.
    let shorten = |text: &str| truncate_text(text, 512).into_owned();
    let user_name = shorten(&user.name);
    let verb = shorten(&access.verb);
    let reason_suffix =
        if reason.is_empty() { String::new() } else { format!(": {}", truncate_text(reason, 4096)) };

    match &access.target {
        AuthorizationTarget::Path(path) => {
            let message = format!(
                "forbidden: User {user_name:?} cannot {verb} path {:?}{reason_suffix}",
                shorten(path)
            );
            let mut status = Status::failure(403, StatusReason::Forbidden, message);
            status.details = Some(StatusDetails::default());
            status
        }
        AuthorizationTarget::Resource { group, version, resource, subresource, namespace, name } => {
            let [group, version, resource, subresource, namespace, name] =
                [group, version, resource, subresource, namespace, name].map(|text| shorten(text));
            let full_resource =
                if subresource.is_empty() { resource.clone() } else { format!("{resource}/{subresource}") };
            let scope = if namespace.is_empty() {
                "at the cluster scope".to_owned()
            } else {
                format!("in the namespace {namespace:?}")
            };
            let detail = format!(
                "User {user_name:?} cannot {verb} resource {full_resource:?} in API group {group:?} {scope}{reason_suffix}"
            );
            let gvr = Gvr { group: group.into(), version: version.into(), resource: resource.into() };
            Status::forbidden(&gvr, &name, &detail)
        }
    }
}
