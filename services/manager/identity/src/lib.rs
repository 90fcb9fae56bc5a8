//! Identities in the manager: authentication, accounts, single sign-on, and what a caller may do inside a cluster.
//!
//! Start reading at [`auth::authenticate`], which resolves a credential to a [`auth::Caller`]. Most functions need only
//! the database, and take a [`CoreState`].
//!
//! Not here: the access that each route requires (`manager-http`).

pub mod accounts;
pub mod auth;
pub mod cluster_access;
pub mod invitations;
pub mod security_policy;
pub mod sso;

use std::ops::Deref;
use std::sync::Arc;

use manager_core::CoreState;

use crate::auth::password::{PasswordError, PasswordService};
use crate::auth::throttle::SignInRateLimiter;

/// The in-memory state of signing in. It dereferences to the [`CoreState`].
pub struct IdentityState {
    pub core: Arc<CoreState>,
    pub passwords: PasswordService,
    pub throttle: SignInRateLimiter,
    issuer_calls: sso::IssuerCallLimiter,
}

impl IdentityState {
    /// Creates the state. It computes one password hash.
    pub fn new(core: Arc<CoreState>) -> Result<Arc<IdentityState>, PasswordError> {
        Ok(Arc::new(IdentityState {
            core,
            passwords: PasswordService::new()?,
            throttle: SignInRateLimiter::default(),
            issuer_calls: sso::IssuerCallLimiter::default(),
        }))
    }
}

impl Deref for IdentityState {
    type Target = CoreState;
    fn deref(&self) -> &CoreState {
        &self.core
    }
}
