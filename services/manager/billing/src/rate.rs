//! Limits each organization's requests and changes to the rates of its plan, with a burst of one period's amount.
//!
//! This is the generic cell rate algorithm: each request moves a time forward, and requests are refused while that
//! time is more than a period ahead. Each manager counts by itself, so that a request costs no write.

use std::collections::HashMap;
use std::time::Duration;

use base_ids::OrgId;
use fleet_model::plan::PlanLimits;
use manager_core::problem::ApiError;
use parking_lot::Mutex;

const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3600);
/// Time after which a limit is read again, because another manager may have changed it.
const LIMIT_TTL: Duration = Duration::from_secs(5);

/// The request rates of the organizations that were active recently. Times are monotonic.
#[derive(Debug, Default)]
pub struct RequestRates(Mutex<HashMap<OrgId, RequestRate>>);

#[derive(Debug, Default)]
struct RequestRate {
    requests: RateBucket,
    changes: RateBucket,
    reload_at: Duration,
}

#[derive(Debug, Default)]
struct RateBucket {
    limit: Option<u32>,
    /// The time at which the whole burst is available again.
    full_at: Duration,
}

impl RateBucket {
    fn set_limit(&mut self, limit: Option<u32>) {
        if self.limit != limit {
            *self = RateBucket { limit, full_at: Duration::ZERO };
        }
    }

    /// Counts one request against the plan's limit `name`, which applies to `period`.
    fn take(&mut self, name: &'static str, period: Duration, now: Duration) -> Result<(), ApiError> {
        let Some(limit) = self.limit else { return Ok(()) };
        let full_at = self.full_at.max(now) + period / limit.max(1);
        if full_at > now + period {
            return Err(ApiError::RateQuotaExceeded { name, limit, wait: full_at - now - period });
        }
        self.full_at = full_at;
        Ok(())
    }
}

impl RequestRates {
    pub(crate) fn needs_limit(&self, organization: OrgId, now: Duration) -> bool {
        self.0.lock().get(&organization).is_none_or(|rate| rate.reload_at <= now)
    }

    /// Makes the next request of each organization read its limit.
    pub fn reload(&self) {
        self.0.lock().values_mut().for_each(|rate| rate.reload_at = Duration::ZERO);
    }

    pub(crate) fn set_limits(&self, organization: OrgId, limits: &PlanLimits, now: Duration) {
        let mut rates = self.0.lock();
        if rates.len() == rates.capacity() {
            rates.retain(|_, rate| rate.reload_at.max(rate.requests.full_at).max(rate.changes.full_at) > now);
        }
        let rate = rates.entry(organization).or_default();
        rate.requests.set_limit(limits.requests_per_minute);
        rate.changes.set_limit(limits.changes_per_hour);
        rate.reload_at = now + LIMIT_TTL;
    }

    /// Counts a request, or returns the time until one is allowed.
    pub fn take(&self, organization: OrgId, is_change: bool, now: Duration) -> Result<(), ApiError> {
        let mut rates = self.0.lock();
        let Some(rate) = rates.get_mut(&organization) else { return Ok(()) };
        rate.requests.take("requests_per_minute", MINUTE, now)?;
        if is_change {
            rate.changes.take("changes_per_hour", HOUR, now)?;
        }
        Ok(())
    }
}
