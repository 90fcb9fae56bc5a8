//! User identities and request attributes, shared by authentication, authorization, admission and audit.

use std::collections::BTreeMap;
use std::sync::Arc;

use api_machinery::FieldSelector;
use async_trait::async_trait;

/// An authenticated user, as in the `UserInfo` of `authentication.k8s.io/v1`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct UserInfo {
    pub name: String,
    pub uid: String,
    pub groups: Vec<String>,
    pub extra: BTreeMap<String, Vec<String>>,
}

impl UserInfo {
    pub const MASTERS: &'static str = "system:masters";
    pub const AUTHENTICATED: &'static str = "system:authenticated";
    pub const UNAUTHENTICATED: &'static str = "system:unauthenticated";
    /// Names the manager's credentials from which another one is derived (`tenant_auth::CredentialOrigin`). It is a key
    /// in `extra` during requests that can create a credential, and an annotation on a join token's Secret.
    pub const ORIGIN_KEY: &'static str = "roadstead.dev/origin";

    /// Returns the identity of a control plane component, such as `system:kube-scheduler`.
    pub fn component(name: &str) -> UserInfo {
        UserInfo {
            name: name.to_owned(),
            groups: vec![UserInfo::AUTHENTICATED.to_owned()],
            ..UserInfo::default()
        }
    }
    /// Returns the identity of a ServiceAccount, as the controllers of kube-controller-manager use.
    pub fn service_account(namespace: &str, name: &str) -> UserInfo {
        UserInfo {
            name: format!("system:serviceaccount:{namespace}:{name}"),
            groups: vec![
                "system:serviceaccounts".to_owned(),
                format!("system:serviceaccounts:{namespace}"),
                UserInfo::AUTHENTICATED.to_owned(),
            ],
            ..UserInfo::default()
        }
    }
    /// Returns the origins that a credential gets if the current request creates it.
    pub fn origins(&self) -> &[String] {
        self.extra.get(UserInfo::ORIGIN_KEY).map_or(&[], Vec::as_slice)
    }
    pub fn is_in_group(&self, group: &str) -> bool {
        self.groups.iter().any(|name| name == group)
    }
}

/// The attributes of a request that authorizers evaluate.
///
/// Upstream: `authorizer.Attributes` in `apiserver/pkg/authorization/authorizer/interfaces.go`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RequestAttributes {
    /// `get`, `list`, `watch`, `create`, `update`, `patch`, `delete`, `deletecollection`, or the
    /// lower-case HTTP method for a path.
    pub verb: String,
    pub target: AuthorizationTarget,
    /// The field selector of a list, watch or deletecollection. It is needed because nodes may list only
    /// their own pods.
    pub fields: FieldSelector,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AuthorizationTarget {
    Resource {
        group: String,
        version: String,
        resource: String,
        /// Empty for the object itself.
        subresource: String,
        /// Empty for cluster scope or all namespaces.
        namespace: String,
        /// Empty if the request names no object.
        name: String,
    },
    /// A non-resource URL, such as `/healthz` or `/metrics`.
    Path(String),
}

impl Default for AuthorizationTarget {
    fn default() -> AuthorizationTarget {
        AuthorizationTarget::Path(String::new())
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AuthorizationDecision {
    Allow {
        reason: String,
    },
    /// No authorizer allowed the request.
    NoOpinion {
        reason: String,
    },
    /// An authorizer explicitly denied the request.
    Deny {
        reason: String,
    },
}

impl AuthorizationDecision {
    pub fn is_allowed(&self) -> bool {
        matches!(self, AuthorizationDecision::Allow { .. })
    }
}

/// Decides whether a user may make a request. It is called at least once per request, so it must use only
/// in-memory data.
pub trait Authorizer: Send + Sync + 'static {
    fn authorize(&self, user: &UserInfo, access: &RequestAttributes) -> AuthorizationDecision;
}

pub type SharedAuthorizer = Arc<dyn Authorizer>;

/// A byte stream to an address that only a node can reach.
pub trait NodeStream: tokio::io::AsyncRead + tokio::io::AsyncWrite + Send + Unpin {}
impl<T: tokio::io::AsyncRead + tokio::io::AsyncWrite + Send + Unpin> NodeStream for T {}

/// Opens connections from the API server to or through the nodes of its cluster. Each node's outbound tunnel
/// carries them (see `docs/architecture.md`).
#[async_trait]
pub trait NodeDialer: Send + Sync + 'static {
    /// Connects to `address` (such as `127.0.0.1:10250` or `10.244.0.7:8080`) from `node`.
    ///
    /// A connection for a user has an `owner`, which is usually a namespace. It fails with `ResourceBusy` if the owner
    /// has used up its share of the tunnel. The control plane's own connections have none, and a reserve of their own.
    async fn dial(
        &self,
        node: &str,
        address: std::net::SocketAddr,
        owner: Option<&str>,
    ) -> std::io::Result<Box<dyn NodeStream>>;
    /// Returns the nodes that have an open tunnel. Used to choose a node through which to reach a Service.
    fn connected(&self) -> Vec<String>;
}
