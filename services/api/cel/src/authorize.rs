//! The `authorizer` variable of admission policies and match conditions, which performs authorization checks.
//!
//! The caller supplies a [`CelAuthorizer`]. The chain of calls in the expression builds an [`AuthzRequest`].

use std::sync::Arc;

/// Performs the authorization checks that an expression requests. Implementations must not block, because
/// they are called during evaluation.
pub trait CelAuthorizer: Send + Sync {
    fn check(&self, request: &AuthzRequest) -> AuthzDecision;
}

/// The attributes of one authorization check. Attributes that the expression did not set are empty.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AuthzRequest {
    pub verb: String,
    /// The service account (namespace, name) to check. `None` checks the user who sent the API request.
    pub service_account: Option<(String, String)>,
    pub target: AuthzTarget,
}

/// The target of an authorization check: a resource or a non-resource path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AuthzTarget {
    /// A non-resource path, such as `/healthz`.
    Path(String),
    Resource(ResourceCheck),
}

impl Default for AuthzTarget {
    fn default() -> AuthzTarget {
        AuthzTarget::Path(String::new())
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ResourceCheck {
    pub group: String,
    pub resource: String,
    pub subresource: String,
    pub namespace: String,
    pub name: String,
    /// The selector as written in the expression. An invalid selector is treated as no selector.
    pub field_selector: String,
    pub label_selector: String,
}

/// The result of an authorization check.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AuthzDecision {
    pub allowed: bool,
    pub reason: String,
    pub error: Option<String>,
}

/// The CEL value for an authorizer, a partly built authorization check, or its decision.
#[derive(Clone)]
pub struct AuthorizerValue {
    pub(crate) authorizer: Arc<dyn CelAuthorizer>,
    pub(crate) service_account: Option<(String, String)>,
    pub(crate) stage: CheckStage,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum CheckStage {
    Authorizer,
    Path(String),
    Group(String),
    Resource(ResourceCheck),
    Decision(AuthzDecision),
}

impl std::fmt::Debug for AuthorizerValue {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("AuthorizerValue").field("stage", &self.stage).finish_non_exhaustive()
    }
}

impl AuthorizerValue {
    /// Creates the value of the `authorizer` variable.
    pub fn new(authorizer: Arc<dyn CelAuthorizer>) -> AuthorizerValue {
        AuthorizerValue { authorizer, service_account: None, stage: CheckStage::Authorizer }
    }
    /// Creates the value of the `authorizer.requestResource` variable.
    pub fn for_resource(authorizer: Arc<dyn CelAuthorizer>, resource: ResourceCheck) -> AuthorizerValue {
        AuthorizerValue { authorizer, service_account: None, stage: CheckStage::Resource(resource) }
    }

    pub(crate) fn type_name(&self) -> &'static str {
        match self.stage {
            CheckStage::Authorizer => "kubernetes.authorization.Authorizer",
            CheckStage::Path(_) => "kubernetes.authorization.PathCheck",
            CheckStage::Group(_) => "kubernetes.authorization.GroupCheck",
            CheckStage::Resource(_) => "kubernetes.authorization.ResourceCheck",
            CheckStage::Decision(_) => "kubernetes.authorization.Decision",
        }
    }
    /// Returns the total length of the attributes. Each call in a chain copies them.
    pub(crate) fn text_bytes(&self) -> usize {
        match &self.stage {
            CheckStage::Authorizer => 0,
            CheckStage::Path(text) | CheckStage::Group(text) => text.len(),
            CheckStage::Resource(check) => {
                let ResourceCheck {
                    group,
                    resource,
                    subresource,
                    namespace,
                    name,
                    field_selector,
                    label_selector,
                } = check;
                [group, resource, subresource, namespace, name, field_selector, label_selector]
                    .into_iter()
                    .map(String::len)
                    .sum()
            }
            CheckStage::Decision(decision) => decision.reason.len(),
        }
    }
    pub(crate) fn equals(&self, other: &AuthorizerValue) -> bool {
        Arc::ptr_eq(&self.authorizer, &other.authorizer)
            && self.stage == other.stage
            && self.service_account == other.service_account
    }
}
