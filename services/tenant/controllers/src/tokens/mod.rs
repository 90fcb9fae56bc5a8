//! Controllers for service account tokens in Secrets (KEP-2799): `secrets` populates them, and `cleaner`
//! removes unused ones.
//!
//! Not here: pod tokens, which kubelets request from the API; token validation (`tenant-auth`).

pub(crate) mod cleaner;
pub(crate) mod secrets;

use api_machinery::Object;

use crate::catalog::res;
use crate::controller::{ObjectChange, ObjectKey};
use crate::references::{ReferenceIndex, body_contains};

const TOKEN_SECRET_TYPE: &str = "kubernetes.io/service-account-token";
const ACCOUNT_NAME: &str = "kubernetes.io/service-account.name";
const ACCOUNT_UID: &str = "kubernetes.io/service-account.uid";

/// Returns the ServiceAccount that a token Secret belongs to, or `None` for other Secrets.
pub(crate) fn account_of(secret: &Object) -> Option<ObjectKey> {
    if !body_contains(secret, TOKEN_SECRET_TYPE) || secret.field("type")? != TOKEN_SECRET_TYPE {
        return None;
    }
    let annotations = secret.field("metadata.annotations")?;
    Some(ObjectKey::new(
        res::SERVICE_ACCOUNTS,
        secret.header.namespace.as_deref()?,
        annotations[ACCOUNT_NAME].as_str()?,
    ))
}

/// Enqueues the token Secrets that a change affects. `secrets` indexes them by ServiceAccount.
fn enqueue_secrets(
    secrets: &mut ReferenceIndex,
    change: &ObjectChange<'_>,
    enqueue: &mut dyn FnMut(ObjectKey),
) {
    if change.resource == res::SERVICE_ACCOUNTS {
        secrets.referrers(&ObjectKey::for_object(change.resource, change.object)).for_each(enqueue);
    } else if change.resource == res::SECRETS && !secrets.update(change, account_of).is_empty() {
        enqueue(ObjectKey::for_object(change.resource, change.object));
    }
}
