//! Maps the error responses of OpenStack's services to `CloudError`, whose variants determine how the caller reacts.

use cloud_interface::CloudError;
use serde_json::Value;

/// A message ends up in conditions and Events, after our own text and before the remedy.
const MAX_MESSAGE_CHARS: usize = 300;

/// Returns the start of a message from OpenStack, on one line.
pub(crate) fn shorten(message: &str) -> String {
    let characters = message.trim().chars().take(MAX_MESSAGE_CHARS);
    let line: String = characters.map(|item| if item.is_control() { ' ' } else { item }).collect();
    line.trim_end_matches('.').to_owned()
}

/// Returns the error for a response with `status`. `context` says what has failed.
pub(crate) fn classify(context: &str, status: u16, body: &Value) -> CloudError {
    // Octavia has a flat body. The other services wrap theirs in an object whose key names the error.
    let details =
        body.as_object().into_iter().flatten().map(|(_, value)| value).find(|value| value.is_object());
    let details = details.unwrap_or(body);
    let text =
        details["message"].as_str().or(details["faultstring"].as_str()).unwrap_or("no reason was given");
    let message = format!("{context}: {} (HTTP {status})", shorten(text));

    let lacks_addresses = matches!(
        details["type"].as_str(),
        Some("IpAddressGenerationFailure" | "ExternalIpAddressExhausted" | "NoNetworkAvailable")
    );
    match status {
        _ if lacks_addresses => CloudError::Exhausted(message),
        403 | 409 if text.to_ascii_lowercase().contains("quota") => CloudError::Exhausted(message),
        413 if body.get("overLimit").is_some() => CloudError::Exhausted(message),
        401 | 403 => CloudError::Denied(message),
        400 => CloudError::Invalid(message),
        429 => CloudError::Throttled(message),
        // A conflict ends with the change that causes it, and a missing part is created again.
        _ => CloudError::Unavailable(message),
    }
}

/// Turns `Invalid` into `Unavailable`, for requests after which the caller would conclude that a volume is gone.
pub(crate) fn retryable(error: CloudError) -> CloudError {
    match error {
        CloudError::Invalid(message) => CloudError::Unavailable(message),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn classifies_the_error_formats_of_all_services() {
        let neutron = |kind: &str, text: &str| json!({"NeutronError": {"type": kind, "message": text}});
        for (status, body, reason, text) in [
            (403, json!({"forbidden": {"message": "Quota exceeded."}}), "QuotaExceeded", "Quota exceeded ("),
            (403, json!({"forbidden": {"message": "policy"}}), "MissingPermission", "policy"),
            (403, json!({"faultstring": "Quota has been met"}), "QuotaExceeded", "has been met"),
            (413, json!({"overLimit": {"message": "too many"}}), "QuotaExceeded", "too many"),
            (409, neutron("OverQuota", "Quota exceeded"), "QuotaExceeded", "Quota"),
            (400, neutron("ExternalIpAddressExhausted", "none left"), "QuotaExceeded", "none left"),
            (409, neutron("SecurityGroupInUse", "in\nuse"), "CloudUnreachable", "in use"),
            (400, json!({"badRequest": {"message": "no image"}}), "InvalidRequest", "no image"),
            (401, json!({"error": {"message": "expired"}}), "MissingPermission", "expired"),
            (429, Value::Null, "Throttled", "no reason"),
            (302, Value::Null, "CloudUnreachable", "HTTP 302"),
        ] {
            let error = classify("failed", status, &body);
            assert!(error.reason() == reason && error.to_string().contains(text), "{body}: {error:?}");
        }
    }
}
