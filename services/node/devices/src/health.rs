//! The health of DRA devices, as their drivers report it (KEP-4680).
//!
//! Reports are not checkpointed: after a restart, health is unknown until the driver reports again.
//!
//! Upstream: `pkg/kubelet/cm/dra/healthinfo.go`.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use k8s_openapi::api::core::v1::ResourceHealth;
use node_csi::PluginConnection;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::proto::dra::Device;
use crate::proto::v1alpha1::dra_resource_health_client::DraResourceHealthClient;
use crate::proto::v1alpha1::{Empty, Health, HealthReport};

/// A report is valid for this long unless it says otherwise. Matches upstream.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
/// Keeps the time of expiry representable.
const MAX_TIMEOUT: Duration = Duration::from_secs(365 * 24 * 3600);
/// Delay before a broken stream is opened again. Matches upstream.
const RECONNECT_DELAY: Duration = Duration::from_secs(5);
/// The API's limit on a message in a pod's status.
const MAX_MESSAGE_BYTES: usize = 1024;
/// Maximum devices with a known health, far more than a machine has.
const MAX_DEVICES: usize = 16_384;

/// The last reports of all drivers.
#[derive(Default)]
pub(crate) struct HealthCache {
    /// By driver, pool and device name. Receivers are notified only if a health or a message changes.
    reports: watch::Sender<HealthTable>,
}

pub type HealthTable = BTreeMap<[String; 3], DeviceHealth>;

/// The last report about one device.
pub struct DeviceHealth {
    health: Health,
    message: String,
    expires_at: Instant,
}

impl HealthCache {
    pub(crate) fn changes(&self) -> watch::Receiver<HealthTable> {
        self.reports.subscribe()
    }

    /// Returns the entry for a device in a container's status.
    pub(crate) fn status_of(&self, driver: &str, device: &Device) -> ResourceHealth {
        let key = [driver.to_owned(), device.pool_name.clone(), device.device_name.clone()];
        let reports = self.reports.borrow();
        let report = reports.get(&key);
        let health = match report.map(|report| report.health) {
            Some(Health::Healthy) => "Healthy",
            Some(Health::Unhealthy) => "Unhealthy",
            Some(Health::Unknown) | None => "Unknown",
        };
        ResourceHealth {
            health: Some(health.to_owned()),
            message: report.map(|report| report.message.clone()).filter(|message| !message.is_empty()),
            resource_id: device.cdi_device_ids.first().cloned().unwrap_or_else(|| key.join("/")),
        }
    }

    /// Follows a driver's reports. Returns only if the driver does not have the health API.
    pub(crate) async fn follow(&self, driver: &str, endpoint: &Path) {
        loop {
            let result = self.read_stream(driver, endpoint).await;
            self.forget(driver);
            if let Err(error) = result {
                let code = error.downcast_ref::<tonic::Status>().map(tonic::Status::code);
                if code == Some(tonic::Code::Unimplemented) {
                    return;
                }
                tracing::debug!(
                    driver,
                    error = %base_error::chain(&*error),
                    "failed to watch the health of devices; will retry"
                );
            }
            tokio::time::sleep(RECONNECT_DELAY).await;
        }
    }

    /// Makes the health of a driver's devices unknown.
    pub(crate) fn forget(&self, driver: &str) {
        self.remove_where(|key, _| key[0] == driver);
    }

    async fn read_stream(&self, driver: &str, endpoint: &Path) -> Result<()> {
        let connection = PluginConnection::open(endpoint)?;
        let mut client = DraResourceHealthClient::new(connection.channel());
        let mut stream = client.node_watch_resources(Empty {}).await?.into_inner();
        loop {
            let next_expiry = self.reports.borrow().values().map(|report| report.expires_at).min();
            let deadline = next_expiry.unwrap_or_else(|| Instant::now() + MAX_TIMEOUT);
            let reports = match tokio::time::timeout_at(deadline, stream.message()).await {
                Ok(Ok(Some(message))) => message.devices,
                Ok(Ok(None)) => return Ok(()),
                Ok(Err(status)) => return Err(status.into()),
                Err(_) => Vec::new(),
            };
            self.update(driver, reports, Instant::now());
        }
    }

    /// Stores new reports and removes the expired ones.
    fn update(&self, driver: &str, reports: Vec<HealthReport>, now: Instant) {
        self.reports.send_if_modified(|table| {
            let mut has_changed = false;
            for report in reports {
                let health = report.health();
                let HealthReport { device, timeout_seconds, mut message, .. } = report;
                while message.len() > MAX_MESSAGE_BYTES {
                    message.pop();
                }
                let timeout = match timeout_seconds {
                    1.. => Duration::from_secs(timeout_seconds.unsigned_abs()).min(MAX_TIMEOUT),
                    _ => DEFAULT_TIMEOUT,
                };
                let device = device.unwrap_or_default();
                let key = [driver.to_owned(), device.pool, device.name];
                let old = table.remove(&key);
                if table.len() < MAX_DEVICES {
                    has_changed |= old.is_none_or(|old| old.health != health || old.message != message);
                    table.insert(key, DeviceHealth { health, message, expires_at: now + timeout });
                }
            }
            has_changed
        });
        self.remove_where(|_, report| report.expires_at <= now);
    }

    fn remove_where(&self, is_obsolete: impl Fn(&[String; 3], &DeviceHealth) -> bool) {
        self.reports.send_if_modified(|table| {
            let count = table.len();
            table.retain(|key, report| !is_obsolete(key, report));
            table.len() < count
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::v1alpha1::DeviceName;

    #[test]
    fn health_is_unknown_unless_reported_recently() {
        let cache = HealthCache::default();
        let start = Instant::now();
        let mut changes = cache.changes();
        let device = Device { pool_name: "p".into(), device_name: "d".into(), ..Device::default() };

        for (time_s, reported, timeout_seconds, expected, is_change) in [
            (0, None, 0, "Unknown", false),
            (0, Some(Health::Healthy), 0, "Healthy", true),
            (20, Some(Health::Healthy), -1, "Healthy", false),
            (49, None, 0, "Healthy", false),
            (50, None, 0, "Unknown", true),
            (50, Some(Health::Unhealthy), i64::MAX, "Unhealthy", true),
            (999, None, 0, "Unhealthy", false),
        ] {
            let report = reported.map(|health| HealthReport {
                device: Some(DeviceName { pool: "p".into(), name: "d".into() }),
                health: health.into(),
                timeout_seconds,
                message: "x".repeat(2000),
            });
            cache.update("x.io", Vec::from_iter(report), start + Duration::from_secs(time_s));

            let status = cache.status_of("x.io", &device);
            assert_eq!((status.resource_id.as_str(), status.health.as_deref()), ("x.io/p/d", Some(expected)));
            assert_eq!(status.message.map(|message| message.len()), (expected != "Unknown").then_some(1024));
            assert_eq!(changes.borrow_and_update().has_changed(), is_change, "at {time_s} s");
        }
    }
}
