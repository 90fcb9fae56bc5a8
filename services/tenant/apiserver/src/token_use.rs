//! Records on its Secret the day on which a legacy service-account token was last used (KEP-2799).

use std::sync::Arc;

use api_machinery::Gvr;
use serde_json::json;
use tenant_auth::LegacyTokenUse;
use tenant_client::{Patch, UserInfo};
use tokio::sync::Semaphore;

use crate::plane::ControlPlane;

/// Writes under way. Requests do not wait for them, and a use that finds no room is recorded with the next one.
const WRITES_AT_ONCE: usize = 8;

/// From now on, for as long as `plane` lives.
pub fn record(plane: &Arc<ControlPlane>) {
    let weak = Arc::downgrade(plane);
    let room = Arc::new(Semaphore::new(WRITES_AT_ONCE));
    plane.authenticator.on_legacy_token_use(move |used| {
        let (Some(plane), Ok(permit)) = (weak.upgrade(), room.clone().try_acquire_owned()) else { return };
        let mut server = UserInfo::component("system:apiserver");
        server.groups.push(UserInfo::MASTERS.to_owned());
        let api = plane.client(server, None);
        plane.tasks.spawn(plane.in_turn(async move {
            let LegacyTokenUse { namespace, secret, day } = used;
            let patch = Patch::Merge(json!({"metadata": {"labels": {LegacyTokenUse::LABEL: day}}}));
            if let Err(status) =
                api.patch(&Gvr::core("secrets"), None, Some(&namespace), &secret, patch).await
            {
                tracing::debug!(%status, "failed to record the use of a legacy token");
            }
            drop(permit);
        }));
    });
}
