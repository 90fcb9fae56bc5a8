//! Parses and validates query parameters into the options of each verb.
//!
//! Upstream decodes them as `ListOptions`, `CreateOptions` and so on. The error messages here match
//! upstream's.
//!
//! Not here: the effect of each option (`tenant-registry`).

use std::time::Duration;

use api_machinery::{FieldError, FieldPath, FieldSelector, LabelSelector, Status};
use serde_json::Value;
use tenant_client::{DeleteOptions, PropagationPolicy};
use tenant_registry::{FieldValidation, GetOptions, ListOptions, WatchOptions};

use crate::request::query::QueryParams;

pub fn get(query: &QueryParams) -> Result<GetOptions, Status> {
    if query.flag("export") {
        return Err(Status::bad_request(
            "the export parameter, deprecated since v1.14, is no longer supported",
        ));
    }
    Ok(GetOptions { resource_version: string_param(query, "resourceVersion") })
}

pub fn list(query: &QueryParams) -> Result<ListOptions, Status> {
    let limit = query.int("limit")?.unwrap_or(0);
    // A list ignores `timeoutSeconds`, but the value must still be an integer.
    query.int("timeoutSeconds")?;
    Ok(ListOptions {
        labels: labels(query)?,
        fields: fields(query)?,
        // Upstream treats a negative limit as no limit.
        limit: u64::try_from(limit).unwrap_or(0),
        continue_token: string_param(query, "continue"),
        resource_version: string_param(query, "resourceVersion"),
        resource_version_match: string_param(query, "resourceVersionMatch"),
        send_initial_events: initial_events(query),
    })
}

fn initial_events(query: &QueryParams) -> Option<bool> {
    query.non_empty("sendInitialEvents").map(|_| query.flag("sendInitialEvents"))
}

pub fn watch(query: &QueryParams) -> Result<WatchOptions, Status> {
    Ok(WatchOptions {
        labels: labels(query)?,
        fields: fields(query)?,
        resource_version: string_param(query, "resourceVersion"),
        resource_version_match: string_param(query, "resourceVersionMatch"),
        send_initial_events: initial_events(query),
        allow_bookmarks: query.flag("allowWatchBookmarks"),
    })
}

pub fn labels(query: &QueryParams) -> Result<LabelSelector, Status> {
    LabelSelector::parse(query.get("labelSelector").unwrap_or_default())
        .map_err(|err| Status::bad_request(err.to_string()))
}

pub fn fields(query: &QueryParams) -> Result<FieldSelector, Status> {
    FieldSelector::parse(query.get("fieldSelector").unwrap_or_default())
        .map_err(|err| Status::bad_request(err.to_string()))
}

/// Upper bound on `timeoutSeconds`: one year, which is longer than any connection lasts.
const MAX_WATCH_SECONDS: u64 = 365 * 24 * 3600;

/// Returns the watch timeout from `timeoutSeconds`, or `None` if it is absent or not positive.
pub fn watch_timeout(query: &QueryParams) -> Result<Option<Duration>, Status> {
    let seconds = query.int("timeoutSeconds")?.and_then(|seconds| u64::try_from(seconds).ok());
    // Cap the value so that computing the deadline cannot overflow.
    let seconds = seconds.filter(|seconds| *seconds > 0).map(|seconds| seconds.min(MAX_WATCH_SECONDS));
    Ok(seconds.map(Duration::from_secs))
}

/// Options shared by create, update and patch.
#[derive(Debug, Clone, Default)]
pub struct WriteOptions {
    pub dry_run: bool,
    pub field_manager: Option<String>,
    pub field_validation: FieldValidation,
    pub force: bool,
}

/// Parses the options of a write. `kind` (`CreateOptions`, `UpdateOptions` or `PatchOptions`) is named in
/// validation errors. `apply` is true for server-side apply.
///
/// # Errors
/// Returns `Invalid` (422) with one cause per invalid option.
pub fn write(query: &QueryParams, kind: &str, apply: bool) -> Result<WriteOptions, Status> {
    let mut errors = Vec::new();
    let dry_run = dry_run(query.all("dryRun"), &mut errors);

    let field_manager = query.non_empty("fieldManager").map(str::to_owned);
    match &field_manager {
        Some(name) => validate_field_manager(name, &mut errors),
        None if apply => errors.push(FieldPath::new("fieldManager").required("is required for apply patch")),
        None => {}
    }

    let field_validation = match query.get("fieldValidation").unwrap_or_default() {
        "" => FieldValidation::default(),
        "Ignore" => FieldValidation::Ignore,
        "Warn" => FieldValidation::Warn,
        "Strict" => FieldValidation::Strict,
        other => {
            let supported = ["", "Ignore", "Strict", "Warn"];
            errors.push(FieldPath::new("fieldValidation").not_supported(other, &supported));
            FieldValidation::default()
        }
    };

    let force = query.flag("force");
    if query.non_empty("force").is_some() && !apply && kind == "PatchOptions" {
        errors.push(FieldPath::new("force").forbidden("may not be specified for non-apply patch"));
    }

    if !errors.is_empty() {
        return Err(Status::invalid("meta.k8s.io", kind, "", &errors));
    }
    Ok(WriteOptions { dry_run, field_manager, field_validation, force })
}

/// Maximum length of a field manager name. It matches upstream, so that objects written here are also valid
/// there.
const MAX_FIELD_MANAGER_BYTES: usize = 128;

fn validate_field_manager(name: &str, errors: &mut Vec<FieldError>) {
    let field = FieldPath::new("fieldManager");
    if name.len() > MAX_FIELD_MANAGER_BYTES {
        errors.push(field.too_long(MAX_FIELD_MANAGER_BYTES));
    }
    for (position, character) in name.char_indices().filter(|(_, character)| character.is_control()) {
        let message = format!("invalid character U+{:04X} (at position {position})", u32::from(character));
        errors.push(field.invalid(name, message));
    }
}

fn dry_run<'a>(values: impl Iterator<Item = &'a str>, errors: &mut Vec<FieldError>) -> bool {
    let values: Vec<&str> = values.collect();
    if values.iter().any(|value| *value != "All") {
        errors.push(FieldPath::new("dryRun").not_supported(values.as_slice(), &["All"]));
    }
    !values.is_empty()
}

/// Parses `DeleteOptions` from the body if there is one, otherwise from the query. Also returns true for a
/// dry run.
pub fn delete(query: &QueryParams, body: Option<&Value>) -> Result<(DeleteOptions, bool), Status> {
    let mut errors = Vec::new();
    let mut options = DeleteOptions::default();
    let (policy, is_dry_run);
    match body {
        Some(body) => {
            let values = body.get("dryRun").and_then(Value::as_array).map_or(&[][..], Vec::as_slice);
            is_dry_run = dry_run(values.iter().filter_map(Value::as_str), &mut errors);
            policy = body.get("propagationPolicy").and_then(Value::as_str).map(str::to_owned);
            options.grace_period_seconds = body.get("gracePeriodSeconds").and_then(Value::as_i64);
            let precondition = |name: &str| body.get("preconditions")?.get(name)?.as_str().map(str::to_owned);
            options.uid = precondition("uid");
            options.resource_version = precondition("resourceVersion");
        }
        None => {
            is_dry_run = dry_run(query.all("dryRun"), &mut errors);
            policy = query.get("propagationPolicy").map(str::to_owned);
            options.grace_period_seconds = query.int("gracePeriodSeconds")?;
            options.uid = query.non_empty("uid").map(str::to_owned);
            // For `deletecollection`, this parameter applies to the list and is also a precondition for each object.
            // Upstream does the same (`Convert_url_Values_To_v1_DeleteOptions`), and ignores empty values.
            options.resource_version = query.non_empty("resourceVersion").map(str::to_owned);
        }
    }

    let field = FieldPath::new("propagationPolicy");
    options.propagation = match (policy.as_deref(), orphan_dependents(query, body)) {
        (Some(_), Some(_)) => {
            errors.push(field.invalid(
                policy.clone().unwrap_or_default(),
                "orphanDependents and deletionPropagation cannot be both set",
            ));
            None
        }
        (Some("Background"), None) => Some(PropagationPolicy::Background),
        (Some("Foreground"), None) => Some(PropagationPolicy::Foreground),
        (Some("Orphan"), None) => Some(PropagationPolicy::Orphan),
        (Some(other), None) => {
            errors.push(field.not_supported(other, &["Foreground", "Background", "Orphan", "nil"]));
            None
        }
        (None, Some(true)) => Some(PropagationPolicy::Orphan),
        (None, Some(false)) => Some(PropagationPolicy::Background),
        (None, None) => None,
    };

    if !errors.is_empty() {
        return Err(Status::invalid("meta.k8s.io", "DeleteOptions", "", &errors));
    }
    Ok((options, is_dry_run))
}

/// Returns the deprecated delete option `orphanDependents`, from the body if there is one.
pub fn orphan_dependents(query: &QueryParams, body: Option<&Value>) -> Option<bool> {
    match body {
        Some(body) => body.get("orphanDependents").and_then(Value::as_bool),
        None => query.get("orphanDependents").map(|_| query.flag("orphanDependents")),
    }
}

fn string_param(query: &QueryParams, name: &str) -> String {
    query.get(name).unwrap_or_default().to_owned()
}

/// Parses the `timeout` parameter as a Go duration. Negative values become zero.
pub fn parse_timeout(text: &str) -> Result<Duration, String> {
    api_machinery::go::parse_duration(text)
        .map(|nanos| Duration::from_nanos(u64::try_from(nanos).unwrap_or(0)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_write_options_are_reported_by_field() {
        for (raw, kind, apply, expected) in [
            ("", "CreateOptions", false, Ok(())),
            ("dryRun=All&fieldManager=me&fieldValidation=Strict", "CreateOptions", false, Ok(())),
            (
                "dryRun=Some",
                "CreateOptions",
                false,
                Err(
                    "CreateOptions.meta.k8s.io \"\" is invalid: dryRun: Unsupported value: [\"Some\"]: supported values: \"All\"",
                ),
            ),
            (
                "",
                "PatchOptions",
                true,
                Err(
                    "PatchOptions.meta.k8s.io \"\" is invalid: fieldManager: Required value: is required for apply patch",
                ),
            ),
            (
                "force=true",
                "PatchOptions",
                false,
                Err(
                    "PatchOptions.meta.k8s.io \"\" is invalid: force: Forbidden: may not be specified for non-apply patch",
                ),
            ),
        ] {
            let actual = write(&QueryParams::parse(Some(raw)), kind, apply);
            assert_eq!(
                actual.map(|_| ()).map_err(|status| status.message),
                expected.map_err(str::to_owned),
                "{raw}"
            );
        }
    }

    #[test]
    fn query_sets_delete_preconditions_only_without_a_body() {
        for (raw, body, expected) in [
            ("uid=7&resourceVersion=7", None, Some("7")),
            ("uid=&resourceVersion=", None, None),
            ("uid=7&resourceVersion=7", Some(serde_json::json!({})), None),
        ] {
            let (options, _) = delete(&QueryParams::parse(Some(raw)), body.as_ref()).unwrap();
            assert_eq!([options.uid.as_deref(), options.resource_version.as_deref()], [expected; 2], "{raw}");
        }
    }

    #[test]
    fn delete_options_come_from_body_or_query() {
        use serde_json::json;
        for (raw, body, expected) in [
            ("", None, "None None dry=false"),
            ("propagationPolicy=Orphan&gracePeriodSeconds=3", None, "Some(Orphan) Some(3) dry=false"),
            (
                "propagationPolicy=Orphan",
                Some(json!({"propagationPolicy": "Foreground", "dryRun": ["All"]})),
                "Some(Foreground) None dry=true",
            ),
            ("", Some(json!({"orphanDependents": true})), "Some(Orphan) None dry=false"),
            ("propagationPolicy=Often", None, "422"),
        ] {
            let actual = match delete(&QueryParams::parse(Some(raw)), body.as_ref()) {
                Ok((options, dry)) => {
                    format!("{:?} {:?} dry={dry}", options.propagation, options.grace_period_seconds)
                }
                Err(status) => status.code.to_string(),
            };
            assert_eq!(actual, expected, "{raw} {body:?}");
        }
    }
}
