//! Remembers who uses the built-in APIs that are deprecated or that some version lacks, for the check before an upgrade.

use api_machinery::Gvr;
use tenant_registry::EmulationVersion;

use crate::control_plane::ControlPlane;

/// A user name is only a hint for finding the client, and tenants choose its length.
const MAX_USER_CHARS: usize = 256;

/// A built-in resource that has been requested over HTTP since this API server started.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ApiUsage {
    pub gvr: Gvr,
    /// The user of the latest request.
    pub user: String,
    pub is_deprecated: bool,
}

impl ControlPlane {
    /// Returns the requested resources that are deprecated, or that some version does not serve.
    pub fn api_usage(&self) -> Vec<ApiUsage> {
        self.api_usage.lock().clone()
    }

    /// Records a request for a built-in resource. There are few of those, which bounds the list.
    pub(crate) fn record_api_usage(&self, gvr: &Gvr, user: &str, is_deprecated: bool) {
        if is_deprecated || EmulationVersion::affects(gvr) {
            let mut usage = self.api_usage.lock();
            usage.retain(|known| known.gvr != *gvr);
            usage.push(ApiUsage {
                gvr: gvr.clone(),
                user: user.chars().take(MAX_USER_CHARS).collect(),
                is_deprecated,
            });
        }
    }
}
