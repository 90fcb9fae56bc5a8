//! Metrics for webhook latency and rejections, with upstream's names.
//!
//! Upstream: `apiserver/pkg/admission/metrics`.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;
use tokio::time::Instant;

use super::call::WebhookError;
use super::problems::{BadWebhookCall, WebhookProblems, WebhookSource};

/// Maximum distinct webhook names in the metrics. Series are never removed, so further names are not
/// recorded.
const MAX_WEBHOOK_NAMES: usize = 256;
const DURATION_BUCKETS_SECONDS: [f64; 8] = [0.005, 0.025, 0.1, 0.5, 1.0, 2.5, 10.0, 25.0];

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct CallLabels {
    name: String,
    r#type: &'static str,
    operation: &'static str,
    rejected: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct CodeLabel {
    code: u16,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RejectionLabels {
    name: String,
    r#type: &'static str,
    operation: &'static str,
    error_type: &'static str,
    rejection_code: u16,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct FailOpenLabels {
    name: String,
    r#type: &'static str,
}

/// The webhook metrics of one cluster. Clones share the same values.
#[derive(Debug, Clone)]
pub struct WebhookMetrics {
    durations: Family<CallLabels, Histogram, fn() -> Histogram>,
    requests: Family<(CallLabels, CodeLabel), Counter>,
    /// These two are counters. Their upstream names end in `_count`, which this metrics library allows only
    /// for gauges.
    rejections: Family<RejectionLabels, Gauge>,
    fail_open: Family<FailOpenLabels, Gauge>,
    names: Arc<Mutex<HashSet<String>>>,
    problems: Arc<Mutex<WebhookProblems>>,
    /// Receives the failed calls, including those that their failure policy ignores.
    pub error_log: tenant_client::ErrorLog,
}

impl Default for WebhookMetrics {
    fn default() -> WebhookMetrics {
        WebhookMetrics {
            durations: Family::new_with_constructor(|| Histogram::new(DURATION_BUCKETS_SECONDS)),
            requests: Family::default(),
            rejections: Family::default(),
            fail_open: Family::default(),
            names: Arc::default(),
            problems: Arc::default(),
            error_log: tenant_client::ErrorLog::default(),
        }
    }
}

/// The description of one webhook call, for metric labels.
pub(super) struct CallInfo<'a> {
    pub(super) hook: &'a str,
    /// The name and the revision of the webhook's configuration.
    pub(super) configuration: &'a str,
    pub(super) revision: u64,
    /// `admit` or `validating`
    pub(super) r#type: &'static str,
    pub(super) operation: &'static str,
    pub(super) fails_open: bool,
}

impl WebhookMetrics {
    pub(super) fn record_call(
        &self,
        info: &CallInfo<'_>,
        duration: Duration,
        failure: Option<&WebhookError>,
    ) {
        self.track_problem(info, duration, failure);

        let CallInfo { hook, r#type, operation, fails_open, .. } = *info;
        match failure {
            Some(WebhookError::CallFailed { message, .. }) => {
                let effect = if fails_open { "ignored" } else { "request rejected" };
                self.error_log
                    .record("webhook", &format!("failed calling webhook {hook:?} ({effect}): {message}"));
            }
            Some(WebhookError::Internal(status)) => {
                self.error_log.record("webhook", &format!("webhook {hook:?}: {}", status.message));
            }
            Some(WebhookError::Denied(_)) | None => {}
        }

        if !self.try_track_name(hook) {
            return;
        }

        let name = hook.to_owned();
        let (code, error_type) = match failure {
            None => (200, None),
            Some(WebhookError::CallFailed { code, .. }) if fails_open => {
                self.fail_open.get_or_create(&FailOpenLabels { name: name.clone(), r#type }).inc();
                (*code, None)
            }
            Some(WebhookError::CallFailed { code, .. }) => (*code, Some("calling_webhook_error")),
            Some(WebhookError::Denied(status)) => (status.code, Some("no_error")),
            Some(WebhookError::Internal(_)) => (0, Some("apiserver_internal_error")),
        };
        let code = code.min(600);

        if let Some(error_type) = error_type {
            let rejection =
                RejectionLabels { name: name.clone(), r#type, operation, error_type, rejection_code: code };
            self.rejections.get_or_create(&rejection).inc();
        }

        let rejected = if error_type.is_some() { "true" } else { "false" };
        let labels = CallLabels { name, r#type, operation, rejected };
        self.durations.get_or_create(&labels).observe(duration.as_secs_f64());
        self.requests.get_or_create(&(labels, CodeLabel { code })).inc();
    }

    fn track_problem(&self, info: &CallInfo<'_>, duration: Duration, failure: Option<&WebhookError>) {
        let CallInfo { hook, configuration, revision, fails_open, .. } = *info;
        // A denial is the webhook's job, and a client can cause the internal errors.
        let error = match failure {
            Some(WebhookError::CallFailed { message, .. }) => Some(message.as_str()),
            Some(WebhookError::Denied(_) | WebhookError::Internal(_)) | None => None,
        };
        if !WebhookProblems::is_bad(duration, error) {
            return self
                .problems
                .lock()
                .record_good(|source| source.revision == revision && source.name == hook);
        }

        let collection = match info.r#type {
            "admit" => "mutatingwebhookconfigurations",
            _ => "validatingwebhookconfigurations",
        };
        let source = WebhookSource {
            collection,
            configuration: configuration.to_owned(),
            revision,
            name: hook.to_owned(),
        };
        let error = error.map(str::to_owned);
        self.problems.lock().record_bad(BadWebhookCall {
            source,
            error,
            fails_open,
            duration,
            time: Instant::now(),
        });
    }

    /// Returns the last bad call of each webhook that has not recovered. Its configuration may have changed since.
    pub fn bad_calls(&self) -> Vec<BadWebhookCall> {
        self.problems.lock().current(Instant::now())
    }

    fn try_track_name(&self, hook: &str) -> bool {
        let mut names = self.names.lock();
        names.contains(hook) || (names.len() < MAX_WEBHOOK_NAMES && names.insert(hook.to_owned()))
    }

    /// Adds the metrics to a registry that has the prefix `apiserver_`.
    pub fn register(&self, registry: &mut Registry) {
        let webhook_registry = registry.sub_registry_with_prefix("admission_webhook");
        webhook_registry.register(
            "admission_duration_seconds",
            "Admission webhook call duration in seconds",
            self.durations.clone(),
        );
        webhook_registry.register("request", "Requests sent to admission webhooks", self.requests.clone());
        webhook_registry.register(
            "rejection_count",
            "Requests rejected because of an admission webhook",
            self.rejections.clone(),
        );
        webhook_registry.register(
            "fail_open_count",
            "Admission webhook failures that were ignored because of the failure policy",
            self.fail_open.clone(),
        );
    }
}
