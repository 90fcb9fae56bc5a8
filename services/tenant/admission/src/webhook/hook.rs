//! One webhook of a configuration.

use std::collections::HashMap;
use std::time::Duration;

use api_machinery::Object;
use serde_json::Value;
use tenant_outbound::{Destination, DestinationError};

use super::breaker::CircuitBreaker;
use super::startup::{self, ServerStartup};
use crate::conditions::MatchConditions;
use crate::expression::PolicyVariables;
use crate::matching::RequestMatcher;

/// The default of `timeoutSeconds`.
const DEFAULT_TIMEOUT_SECONDS: u64 = 10;

/// A webhook, ready to be matched and called.
pub(crate) struct ParsedWebhook {
    /// An ID that is unique in the cluster, even if a configuration has two webhooks with the same name.
    pub(crate) id: String,
    pub(crate) configuration: String,
    /// The revision of the configuration.
    pub(crate) revision: u64,
    pub(crate) name: String,
    pub(crate) matcher: RequestMatcher,
    pub(crate) conditions: MatchConditions,
    pub(crate) destination: Result<Destination, DestinationError>,
    /// `failurePolicy: Ignore`.
    pub(crate) fails_open: bool,
    pub(crate) timeout: Duration,
    /// True if the webhook may be called for dry-run requests.
    pub(crate) supports_dry_run: bool,
    /// The webhook's preferred AdmissionReview version among those supported: `v1` or `v1beta1`.
    pub(crate) version: Option<&'static str>,
    /// `reinvocationPolicy: IfNeeded`.
    pub(crate) reinvoke_if_needed: bool,
    pub(crate) breaker: CircuitBreaker,
    pub(crate) startup: ServerStartup,
}

/// Parses all webhooks of one configuration, in order.
pub(crate) fn parse_all(configuration: &Object) -> Vec<ParsedWebhook> {
    let mut name_counts: HashMap<String, usize> = HashMap::new();
    let hooks = configuration.field("webhooks").unwrap_or_default();
    let hooks = hooks.as_array().map_or(&[][..], Vec::as_slice);
    let awaited = startup::awaited(configuration);

    let parse = |hook: &Value| {
        let text = |name: &str| hook.get(name).and_then(Value::as_str).unwrap_or_default();
        let name = text("name").to_owned();
        let count = name_counts.entry(name.clone()).or_default();
        let id = format!("{}/{name}/{count}", configuration.header.name);
        *count += 1;

        let versions = hook.get("admissionReviewVersions").and_then(Value::as_array).into_iter().flatten();
        let supported =
            |version: &Value| ["v1", "v1beta1"].into_iter().find(|candidate| version == candidate);
        let seconds = hook.get("timeoutSeconds").and_then(Value::as_u64).unwrap_or(DEFAULT_TIMEOUT_SECONDS);
        let fails_open = text("failurePolicy") == "Ignore";
        ParsedWebhook {
            id,
            configuration: configuration.header.name.to_string(),
            revision: configuration.header.revision,
            name,
            matcher: RequestMatcher::parse(hook, "rules", None),
            conditions: MatchConditions::parse(
                hook.get("matchConditions"),
                !fails_open,
                false,
                &PolicyVariables::default(),
            ),
            destination: Destination::from_client_config(hook.get("clientConfig").unwrap_or(&Value::Null)),
            fails_open,
            timeout: Duration::from_secs(seconds.clamp(1, 30)),
            supports_dry_run: matches!(text("sideEffects"), "None" | "NoneOnDryRun"),
            version: versions.into_iter().find_map(supported),
            reinvoke_if_needed: text("reinvocationPolicy") == "IfNeeded",
            breaker: CircuitBreaker::default(),
            startup: ServerStartup::new(hook, &awaited),
        }
    };
    hooks.iter().map(parse).collect()
}
