//! Keeps a driver's volume limit in the CSINode current (KEP-4876). Network interfaces and disks that
//! Kubernetes does not manage can take a machine's attachment slots at any time.
//!
//! Upstream: `pkg/volume/csi/csi_node_updater.go`.

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::StreamExt;
use k8s_openapi::api::storage::v1::{CSIDriver, CSIDriverSpec};
use kube::Api;
use kube::runtime::WatchStreamExt;
use kube::runtime::watcher::watch_object;
use tokio::time::Instant;

use crate::driver::CsiDriver;
use crate::proto::Empty;
use crate::{CsiError, CsiManager};

/// Returns the driver's `nodeAllocatableUpdatePeriodSeconds`, or `None` if its limit is fixed.
pub(crate) fn update_period(spec: &CSIDriverSpec) -> Option<Duration> {
    // A longer period than 136 years could overflow the clock.
    let seconds = u32::try_from(spec.node_allocatable_update_period_seconds?).unwrap_or(u32::MAX);
    (seconds > 0).then(|| Duration::from_secs(seconds.into()))
}

impl CsiManager {
    /// Updates the driver's limit as often as its CSIDriver requests. Runs until it is dropped.
    pub(crate) async fn follow_volume_limit(&self, driver: &CsiDriver) {
        let api = Api::<CSIDriver>::all(self.client.clone());
        let mut changes = watch_object(api, &driver.name).default_backoff().boxed();
        let mut period: Option<Duration> = None;
        let mut updated_at = Instant::now();
        loop {
            let due_at = updated_at + period.unwrap_or_default();
            tokio::select! {
                Some(change) = changes.next() => match change {
                    Ok(object) => period = object.and_then(|object| update_period(&object.spec)),
                    Err(error) => tracing::debug!(
                        error = %base_error::chain(&error),
                        "failed to watch a CSIDriver; restarting the watch"
                    ),
                },
                () = tokio::time::sleep_until(due_at), if period.is_some() => {
                    self.update_volume_limit(driver).await;
                    updated_at = Instant::now();
                }
                else => return,
            }
        }
    }

    /// Asks the driver for its limit, and reports it if it has changed. A failure is only logged.
    pub(crate) async fn update_volume_limit(&self, driver: &CsiDriver) {
        if let Err(error) = self.try_update_volume_limit(driver).await {
            tracing::warn!(
                driver = driver.name,
                error = %base_error::chain(&error),
                "failed to update the volume limit of a CSI driver"
            );
        }
    }

    async fn try_update_volume_limit(&self, driver: &CsiDriver) -> Result<(), CsiError> {
        let response = driver.connect()?.node_client().node_get_info(Empty {}).await;
        let limit = response.map_err(CsiError::for_call("NodeGetInfo"))?.into_inner().max_volumes_per_node;
        let mut announced_to = self.announced_to.lock().await;
        if driver.volume_limit.swap(limit, Ordering::Relaxed) != limit {
            *announced_to = None;
        }
        drop(announced_to);
        self.sync_node_info().await
    }
}
