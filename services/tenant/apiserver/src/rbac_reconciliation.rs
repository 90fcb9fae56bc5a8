//! RBAC reconciliation: updates the default roles and bindings of clusters created by an earlier version.
//!
//! A new cluster gets them in its bootstrap command. Whenever a replica becomes leader, it compares them with
//! the current defaults. It adds missing permissions and removes those that Roadstead's own components no
//! longer need. An access repair does the same on request, and also restores the objects that belong to the cluster's
//! owner. The writes skip the tenant's webhooks and policies.
//!
//! Not here: the decision how to update each object (`tenant_auth::policy`).

use std::sync::Arc;
use std::time::Duration;

use api_machinery::{Document, Gvr, Status};
use base_backoff::ExponentialBackoff;
use futures::future::BoxFuture;
use store_mvcc::Term;
use tenant_auth::policy::{self, RbacReconciliation};
use tenant_client::{CreateOptions, DeleteOptions, SharedApi, UserInfo};
use tenant_registry::bootstrap;

use crate::control_plane::ControlPlane;

/// The annotation with which an object opts out of reconciliation.
const AUTO_UPDATE: &str = "rbac.authorization.kubernetes.io/autoupdate";

/// Backoff between retries. A write that was rejected because the term ended would fail again, but the caller
/// drops the future before the first retry. The maximum is long because reconciliation fails permanently, and
/// logs every attempt, if the owner has deleted `kube-public`.
const RETRY_BACKOFF: ExponentialBackoff =
    ExponentialBackoff { initial: Duration::from_secs(5), max: Duration::from_secs(3600) };

/// Reconciles the default RBAC roles and bindings, retrying with exponential backoff until all are up to
/// date.
///
/// Run it on the leader and drop the future when leadership ends. Writes are rejected in any Raft term other
/// than `term`.
pub fn reconcile_rbac(plane: Arc<ControlPlane>, term: Term) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let user = UserInfo {
            groups: vec![UserInfo::MASTERS.to_owned()],
            ..UserInfo::component("system:apiserver")
        };
        let api = plane.exempt_client(user, Some(term));
        let mut delays = RETRY_BACKOFF.delays();
        while !reconcile_all(&plane, &api).await {
            tokio::time::sleep(delays.next_delay()).await;
        }
    })
}

/// Restores all default roles and bindings through `api`, including those that [`reconcile_rbac`] leaves to the
/// cluster's owner. Returns the changed objects as `kind/name` or `kind/namespace/name`.
///
/// # Errors
/// Returns the first error of the API, after trying all objects.
pub fn repair_access<'a>(
    plane: &'a ControlPlane,
    api: &'a SharedApi,
) -> BoxFuture<'a, Result<Vec<String>, Status>> {
    Box::pin(async move {
        // The administrators' binding is useless without this role, so the role cannot opt out of a repair either.
        let roles = Gvr::new("rbac.authorization.k8s.io", "v1", "clusterroles");
        if let Ok(role) = api.get(&roles, None, "cluster-admin").await
            && role.to_document().is_ok_and(|role| role.annotation(AUTO_UPDATE) == Some("false"))
        {
            let patch = serde_json::json!({"metadata": {"annotations": {AUTO_UPDATE: "true"}}});
            api.patch(&roles, None, None, "cluster-admin", tenant_client::PatchRequest::Merge(patch)).await?;
        }
        let changed =
            bootstrap::outdated_defaults(plane.registry().group().space(), policy::default_objects())
                .map_err(|cause| Status::internal(cause.to_string()))?;
        let mut restored = Vec::new();
        let mut failure = None;
        for (gvr, desired) in changed {
            match reconcile_object(api, gvr, desired).await {
                Ok(false) => {}
                Ok(true) => restored.push(match desired.namespace() {
                    "" => format!("{}/{}", desired.kind(), desired.name()),
                    namespace => format!("{}/{namespace}/{}", desired.kind(), desired.name()),
                }),
                Err(status) => failure = failure.or(Some(status)),
            }
        }
        failure.map_or(Ok(restored), Err)
    })
}

/// Makes one pass over all default objects. Returns false if a retry is needed.
async fn reconcile_all(plane: &ControlPlane, api: &SharedApi) -> bool {
    let changed =
        match bootstrap::outdated_defaults(plane.registry().group().space(), policy::default_objects()) {
            Ok(changed) => changed,
            Err(cause) => {
                tracing::error!(error = %base_error::chain(&cause), "failed to compare the default roles");
                return true;
            }
        };
    let mut all_succeeded = true;
    // Continue after a failure so that the other objects are still reconciled.
    for (gvr, desired) in changed.into_iter().filter(|(_, desired)| policy::is_reconciled(desired)) {
        if let Err(status) = reconcile_object(api, gvr, desired).await {
            let name = desired.name();
            tracing::warn!(
                cluster = %plane.tenant(),
                resource = %gvr,
                name,
                error = %base_error::chain(&status),
                "failed to reconcile a default role or binding"
            );
            all_succeeded = false;
        }
    }
    all_succeeded
}

/// Returns true if the object was changed.
async fn reconcile_object(api: &SharedApi, gvr: &Gvr, desired: &Document) -> Result<bool, Status> {
    let namespace = Some(desired.namespace()).filter(|namespace| !namespace.is_empty());
    let existing = match api.get(gvr, namespace, desired.name()).await {
        Ok(existing) => existing,
        Err(status) if status.is_not_found() => return create(api, gvr, desired).await.map(|()| true),
        Err(status) => return Err(status),
    };
    let mut document = existing.to_document().map_err(|cause| Status::internal(cause.to_string()))?;
    document.set("apiVersion", desired.api_version());
    document.set("kind", desired.kind());
    match policy::reconcile_object(&document, desired) {
        RbacReconciliation::Keep => Ok(false),
        RbacReconciliation::Update(updated) => api.update(gvr, None, *updated).await.map(|_| true),
        RbacReconciliation::Replace => {
            let options = DeleteOptions { uid: Some(document.uid().to_owned()), ..DeleteOptions::default() };
            if document.remove("metadata.finalizers").is_some() {
                api.update(gvr, None, document).await?;
            }
            match api.delete(gvr, namespace, desired.name(), options).await {
                Err(status) if !status.is_not_found() => Err(status),
                _ => create(api, gvr, desired).await.map(|()| true),
            }
        }
    }
}

async fn create(api: &SharedApi, gvr: &Gvr, desired: &Document) -> Result<(), Status> {
    let namespace = Some(desired.namespace().to_owned()).filter(|namespace| !namespace.is_empty());
    let options = CreateOptions { namespace, subresource: None };
    api.create(gvr, desired.clone(), options).await.map(drop)
}
