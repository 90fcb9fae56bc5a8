//! Authentication and authorization for one cluster.
//!
//! [`Authenticator`] turns a client certificate, a bearer token or no credentials into a `UserInfo`.
//! [`ClusterAuthorizer`] decides whether that user may make a request: it allows `system:masters`, then
//! consults the node authorizer, then [`RbacAuthorizer`]. Start reading at [`Authenticator::authenticate`]
//! and [`RbacAuthorizer`].
//!
//! [`ClusterPki`] holds the keys of one cluster. [`TokenIssuer`] signs service account tokens, and
//! [`issue_session_token`] issues tokens for signed-in users. [`policy::default_objects`] returns the default
//! RBAC objects. [`review`] implements SubjectAccessReview and the other review APIs. [`RbacEscalationCheck`]
//! is part of the admission chain.
//!
//! All checks read the cluster's in-memory key space directly, so they never wait. Rules parsed from bodies
//! that many clusters share are shared too, as is the whole RBAC index of clusters that have exactly the
//! default objects.
//!
//! Not here: TLS handshakes (`base-net`), HTTP, writes to the store, and audit.

mod authenticate;
mod authorizer;
mod bootstrap_token;
mod constrained_impersonation;
mod external;
mod legacy_token;
mod node;
mod origin;
mod pki;
pub mod policy;
mod rbac;
pub mod review;
mod revocations;
pub mod revoked_nodes;
mod rotation;
mod stored;
mod token;
mod token_request;
mod user_token;
mod verifier;

pub use authenticate::{
    AuthenticationError, Authenticator, BEARER_PROTOCOL_PREFIX, CertificateCache, RequestCredentials,
    RequestIdentity,
};
pub use authorizer::{ClusterAuthorizer, forbidden};
pub use bootstrap_token::TOKEN_NODE_ANNOTATION;
pub use external::{ExternalIssuers, KeyFetch};
pub use legacy_token::LegacyTokenUse;
pub use node::NodeAuthorizer;
pub use origin::{
    CredentialChain, CredentialKind, CredentialOrigin, IssuedCredential, MAX_ORIGINS, ORIGIN_GROUP_PREFIX,
    REQUESTER_GROUP_PREFIX,
};
pub use pki::{API_SERVER_NAMES, ClusterPki, PkiEntryError, is_api_server_name, kubeconfig};
pub use rbac::access_entries::{ClusterAccessEntry, UNDO_PATH};
pub use rbac::{PolicyRule, RbacAuthorizer, RbacEscalationCheck, uncovered_rules};
pub use revocations::UserRevocation;
pub use rotation::{KeyPhase, KeyRotation, RotatedKey};
pub use token::{
    ISSUER, KubernetesClaims, ObjectRef, TokenBinding, TokenClaims, TokenError, TokenIssuer, TokenKeys,
};
pub use token_request::issue_token;
pub use user_token::{MAX_USER_TOKEN_SECONDS, UserTokenSession, issue_session_token, issue_user_token};
pub use verifier::CredentialVerifier;
