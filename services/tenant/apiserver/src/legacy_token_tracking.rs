//! Records the last-used date of a legacy service account token on its Secret (KEP-2799).

use std::sync::Arc;

use api_machinery::Gvr;
use serde_json::json;
use tenant_auth::LegacyTokenUse;
use tenant_client::{PatchRequest, UserInfo};
use tokio::sync::Semaphore;

use crate::control_plane::ControlPlane;

/// Limits concurrent label writes. Requests do not wait for them. A use that exceeds the limit is skipped,
/// and the next use is recorded instead.
const MAX_CONCURRENT_WRITES: usize = 8;

/// Starts recording legacy token use for the lifetime of `plane`.
pub fn start_tracking(plane: &Arc<ControlPlane>) {
    let weak = Arc::downgrade(plane);
    let permits = Arc::new(Semaphore::new(MAX_CONCURRENT_WRITES));
    plane.authenticator.on_legacy_token_use(move |token_use| {
        let (Some(plane), Ok(permit)) = (weak.upgrade(), permits.clone().try_acquire_owned()) else { return };
        let mut server = UserInfo::component("system:apiserver");
        server.groups.push(UserInfo::MASTERS.to_owned());
        let api = plane.client(server, None);
        plane.spawn(async move {
            let LegacyTokenUse { namespace, secret, day } = token_use;
            let patch = PatchRequest::Merge(json!({"metadata": {"labels": {LegacyTokenUse::LABEL: day}}}));
            if let Err(status) =
                api.patch(&Gvr::core("secrets"), None, Some(&namespace), &secret, patch).await
            {
                tracing::debug!(
                    error = %base_error::chain(&status),
                    "failed to record the use of a legacy token"
                );
            }
            drop(permit);
        });
    });
}
