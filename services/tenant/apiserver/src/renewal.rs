//! Default roles and bindings of clusters that were made by an earlier version.
//!
//! A new cluster gets them with its first command. Each time a replica begins to lead, they are compared with
//! what a new cluster would get today, and what differs is brought up to date: rights that are needed now are
//! added, and those that our own parts no longer need are taken away. What differs how is decided by
//! `tenant_auth::policy`.

use std::sync::Arc;
use std::time::Duration;

use api_machinery::{Document, Gvr, Status};
use store_mvcc::Term;
use tenant_auth::policy::{self, Renewal};
use tenant_client::{CreateOptions, DeleteOptions, SharedApi};
use tenant_registry::bootstrap;

use crate::plane::ControlPlane;

/// Between attempts, when one failed: a write that is refused in this term will be in the next attempt as well,
/// and by then the caller has dropped this.
const AGAIN_AFTER: Duration = Duration::from_secs(5);
/// A cluster whose owner has deleted `kube-public` refuses for good, and says so in the log each time.
const AGAIN_AT_MOST: Duration = Duration::from_secs(3600);

/// Returns once everything is up to date. Writes are refused in any other term.
pub async fn renew_roles(plane: Arc<ControlPlane>, term: Term) {
    let api = plane.own_client(term);
    let mut wait = AGAIN_AFTER;
    while !round(&plane, &api).await {
        tokio::time::sleep(wait).await;
        wait = (2 * wait).min(AGAIN_AT_MOST);
    }
}

/// One look at everything; whether nothing is left to do.
async fn round(plane: &ControlPlane, api: &SharedApi) -> bool {
    let changed = match bootstrap::changed(plane.registry().group().space(), policy::default_objects()) {
        Ok(changed) => changed,
        Err(cause) => {
            tracing::error!(error = %cause, "failed to compare the default roles");
            return true;
        }
    };
    let mut done = true;
    // One that fails must not keep the others from what they need.
    for (of, wanted) in changed.into_iter().filter(|(_, wanted)| policy::is_renewed(wanted)) {
        if let Err(status) = renew(api, of, wanted).await {
            let name = wanted.name();
            tracing::warn!(tenant = %plane.tenant(), resource = %of, name, error = %status, "failed to reconcile a default role or binding");
            done = false;
        }
    }
    done
}

async fn renew(api: &SharedApi, of: &Gvr, wanted: &Document) -> Result<(), Status> {
    let namespace = Some(wanted.namespace()).filter(|namespace| !namespace.is_empty());
    let existing = match api.get(of, namespace, wanted.name()).await {
        Ok(existing) => existing,
        Err(status) if status.is_not_found() => return create(api, of, wanted).await,
        Err(status) => return Err(status),
    };
    let mut document = existing.to_document().map_err(|cause| Status::internal(cause.to_string()))?;
    document.set("apiVersion", wanted.api_version());
    document.set("kind", wanted.kind());
    match policy::renew(&document, wanted) {
        Renewal::Keep => Ok(()),
        Renewal::Update(renewed) => api.update(of, None, *renewed).await.map(drop),
        Renewal::Replace => {
            let options = DeleteOptions { uid: Some(document.uid().to_owned()), ..DeleteOptions::default() };
            api.delete(of, namespace, wanted.name(), options).await?;
            create(api, of, wanted).await
        }
    }
}

async fn create(api: &SharedApi, of: &Gvr, wanted: &Document) -> Result<(), Status> {
    let namespace = Some(wanted.namespace().to_owned()).filter(|namespace| !namespace.is_empty());
    let options = CreateOptions { namespace, subresource: None };
    api.create(of, wanted.clone(), options).await.map(drop)
}
