//! What webhooks cost a cluster's requests and what they refuse, under upstream's names.
//!
//! Facts: upstream's `apiserver/pkg/admission/metrics`.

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

use super::call::Failure;

/// Webhooks come and go, series stay: this many names are told apart.
const NAMES: usize = 256;
const SECONDS: [f64; 8] = [0.005, 0.025, 0.1, 0.5, 1.0, 2.5, 10.0, 25.0];

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Asked {
    name: String,
    r#type: &'static str,
    operation: &'static str,
    rejected: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Code {
    code: u16,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Rejection {
    name: String,
    r#type: &'static str,
    operation: &'static str,
    error_type: &'static str,
    rejection_code: u16,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Opened {
    name: String,
    r#type: &'static str,
}

/// One cluster's. Clones count together.
#[derive(Debug, Clone)]
pub struct WebhookMetrics {
    durations: Family<Asked, Histogram, fn() -> Histogram>,
    requests: Family<(Asked, Code), Counter>,
    /// These two are counters whose names upstream ends with `_count`, which only a gauge may have here.
    rejections: Family<Rejection, Gauge>,
    opened: Family<Opened, Gauge>,
    names: Arc<Mutex<HashSet<String>>>,
}

impl Default for WebhookMetrics {
    fn default() -> WebhookMetrics {
        WebhookMetrics {
            durations: Family::new_with_constructor(|| Histogram::new(SECONDS)),
            requests: Family::default(),
            rejections: Family::default(),
            opened: Family::default(),
            names: Arc::default(),
        }
    }
}

/// One question to one webhook.
pub(super) struct Question<'a> {
    pub(super) hook: &'a str,
    /// `admit` or `validating`
    pub(super) r#type: &'static str,
    pub(super) operation: &'static str,
    pub(super) fails_open: bool,
}

impl WebhookMetrics {
    pub(super) fn answered(&self, question: &Question<'_>, took: Duration, failure: Option<&Failure>) {
        let Question { hook, r#type, operation, fails_open } = *question;
        if !self.takes(hook) {
            return;
        }
        let name = hook.to_owned();
        let (code, error_type) = match failure {
            None => (200, None),
            Some(Failure::Calling { code, .. }) if fails_open => {
                self.opened.get_or_create(&Opened { name: name.clone(), r#type }).inc();
                (*code, None)
            }
            Some(Failure::Calling { code, .. }) => (*code, Some("calling_webhook_error")),
            Some(Failure::Refused(status)) => (status.code, Some("no_error")),
            Some(Failure::Unfit(_)) => (0, Some("apiserver_internal_error")),
        };
        let code = code.min(600);
        if let Some(error_type) = error_type {
            let rejection =
                Rejection { name: name.clone(), r#type, operation, error_type, rejection_code: code };
            self.rejections.get_or_create(&rejection).inc();
        }
        let rejected = if error_type.is_some() { "true" } else { "false" };
        let asked = Asked { name, r#type, operation, rejected };
        self.durations.get_or_create(&asked).observe(took.as_secs_f64());
        self.requests.get_or_create(&(asked, Code { code })).inc();
    }

    fn takes(&self, hook: &str) -> bool {
        let mut names = self.names.lock();
        names.contains(hook) || (names.len() < NAMES && names.insert(hook.to_owned()))
    }

    /// Adds them to a registry whose names begin with `apiserver_`.
    pub fn register(&self, registry: &mut Registry) {
        let own = registry.sub_registry_with_prefix("admission_webhook");
        own.register(
            "admission_duration_seconds",
            "Admission webhook call duration in seconds",
            self.durations.clone(),
        );
        own.register("request", "Requests sent to admission webhooks", self.requests.clone());
        own.register(
            "rejection_count",
            "Requests rejected because of an admission webhook",
            self.rejections.clone(),
        );
        own.register(
            "fail_open_count",
            "Admission webhook failures that were ignored because of the failure policy",
            self.opened.clone(),
        );
    }
}
