//! Service-account tokens that live in Secrets (KEP-2799): `secrets` fills them in, `cleaner` retires unused ones.
//!
//! Not here: the tokens of pods, which kubelets request from the API; checking a token (`tenant-auth`).

pub(crate) mod cleaner;
pub(crate) mod secrets;

use api_machinery::Object;

use crate::catalog::res;
use crate::controller::{Change, Key};
use crate::references::{References, mentions};

const TYPE: &str = "kubernetes.io/service-account-token";
const ACCOUNT_NAME: &str = "kubernetes.io/service-account.name";
const ACCOUNT_UID: &str = "kubernetes.io/service-account.uid";

/// The ServiceAccount that a Secret is a token of.
pub(crate) fn account_of(secret: &Object) -> Option<Key> {
    if !mentions(secret, TYPE) || secret.field("type")? != TYPE {
        return None;
    }
    let annotations = secret.field("metadata.annotations")?;
    Some(Key::new(
        res::SERVICE_ACCOUNTS,
        secret.header.namespace.as_deref()?,
        annotations[ACCOUNT_NAME].as_str()?,
    ))
}

/// Wakes the token Secrets that a change concerns; `secrets` has them by account.
fn wake_secrets(secrets: &mut References, change: &Change<'_>, wake: &mut dyn FnMut(Key)) {
    if change.of == res::SERVICE_ACCOUNTS {
        secrets.to(&Key::of(change.of, change.object)).for_each(wake);
    } else if change.of == res::SECRETS && !secrets.follow(change, account_of).is_empty() {
        wake(Key::of(change.of, change.object));
    }
}
