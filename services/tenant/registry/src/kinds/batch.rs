//! The strategies of Jobs and CronJobs.
//!
//! Upstream: `pkg/registry/batch/{job,cronjob}/strategy.go`, `pkg/apis/batch/v1/defaults.go` and
//! `pkg/apis/batch/validation/validation.go`.

use api_machinery::{CronSchedule, Document, FieldPath};
use serde_json::Value;

use super::pod_defaults::{self, default_string, objects_mut};
use crate::strategy::{GarbageCollectionPolicy, GenerationPolicy, Strategy, WriteContext};
use crate::validation::cursor::{ErrorList, FieldCursor};
use crate::validation::{job, job_status, meta, names, pod, pod_warnings, selector, time_zone};

pub(crate) struct JobStrategy;

const CONTROLLER_UID: &str = "batch.kubernetes.io/controller-uid";
const JOB_NAME: &str = "batch.kubernetes.io/job-name";
/// The legacy labels without a domain prefix, which are still part of the API.
const LEGACY_CONTROLLER_UID: &str = "controller-uid";
const LEGACY_JOB_NAME: &str = "job-name";

impl Strategy for JobStrategy {
    /// A pod keeps its finalizer until the Job's status has counted it.
    fn blocks_deletions(&self) -> bool {
        true
    }
    fn generation_policy(&self) -> GenerationPolicy {
        GenerationPolicy::OnSpec
    }
    fn garbage_policy(&self) -> GarbageCollectionPolicy {
        GarbageCollectionPolicy::Orphan
    }
    fn defaults(&self, new: &mut Document) {
        spec_defaults(new, "spec");
        pod_defaults::default_template(new, "spec.template");
        default_labels_from_template(new);
    }
    fn prepare_for_create(&self, _write_ctx: &WriteContext<'_>, new: &mut Document) {
        pod_defaults::drop_disabled(new, None, "spec.template.spec");
        if !has_manual_selector(new) {
            let uid = new.uid().to_owned();
            let name = new.name().to_owned();
            let selector = new.object_mut("spec.selector.matchLabels");
            selector.entry(CONTROLLER_UID).or_insert_with(|| uid.as_str().into());
            let labels = new.object_mut("spec.template.metadata.labels");
            for (key, value) in [
                (CONTROLLER_UID, &uid),
                (LEGACY_CONTROLLER_UID, &uid),
                (JOB_NAME, &name),
                (LEGACY_JOB_NAME, &name),
            ] {
                labels.entry(key).or_insert_with(|| value.as_str().into());
            }
        }
    }
    /// Upstream's default makes the Job and its template share one map, so the Job gets the generated labels too.
    fn inherit_labels(&self, new: &mut Document) {
        if let Some(Value::Object(labels)) = new.get("spec.template.metadata.labels").cloned() {
            // A label that admission has set on the Job keeps its value.
            let job_labels = new.object_mut("metadata.labels");
            for (key, value) in labels {
                job_labels.entry(key).or_insert(value);
            }
        }
    }
    fn prepare_for_update(&self, _write_ctx: &WriteContext<'_>, new: &mut Document, old: &Document) {
        pod_defaults::drop_disabled(new, Some(old), "spec.template.spec");
        api_copy::drop_stale_suspension(new, old);
        default_labels_from_template(new);
    }
    fn validate(&self, new: &Document) -> ErrorList {
        let mut errors = ErrorList::new();
        validate_generated_selector(new, true, &mut errors);
        validate_job(new, &mut errors);
        errors
    }
    fn validate_update(&self, new: &Document, old: &Document) -> ErrorList {
        let mut errors = ErrorList::new();
        let labels = FieldCursor::top(old, "spec").get("template").get("metadata").get("labels");
        let had_prefixed_labels = [JOB_NAME, CONTROLLER_UID].iter().all(|key| labels.get(key).is_set());
        validate_generated_selector(new, had_prefixed_labels, &mut errors);
        validate_job(new, &mut errors);

        // The `completions` of an elastic indexed Job may only change together with `parallelism`.
        let completions = FieldCursor::top(new, "spec").get("completions");
        let old_value = FieldCursor::top(old, "spec").get("completions");
        if new.get_str("spec.completionMode") != Some("Indexed") {
            completions.require_unchanged(&mut errors, &old_value);
        } else if completions.is_set()
            && completions.value != old_value.value
            && new.get("spec.completions") != new.get("spec.parallelism")
        {
            errors.push(completions.invalid("can only be modified in tandem with spec.parallelism"));
        }

        for path in [
            "spec.selector",
            "spec.completionMode",
            "spec.podFailurePolicy",
            "spec.backoffLimitPerIndex",
            "spec.managedBy",
            "spec.successPolicy",
        ] {
            errors.extend(meta::check_immutable(new.get(path), old.get(path), &FieldPath::new(path)));
        }

        let new_template = new.get("spec.template");
        let old_value = old.get("spec.template");
        let allowed = new_template.zip(old_value).is_some_and(|(new_template, old_value)| {
            new_template == old_value
                || (is_fully_suspended(old) && equal_except_scheduling(new_template, old_value))
        });
        if !allowed {
            // For a suspended Job, the error is reported on the pod spec.
            let error_path = if is_fully_suspended(old) { "spec.template.spec" } else { "spec.template" };
            let bad_value = new.get(error_path).cloned().unwrap_or_default();
            errors.push(FieldPath::new(error_path).invalid(bad_value, meta::IMMUTABLE));
        }
        errors
    }
    fn validate_status_update(&self, new: &Document, old: &Document) -> ErrorList {
        job_status::validate(new, old)
    }
    fn selectable_fields(&self) -> &'static [&'static str] {
        &["status.successful"]
    }
    fn field_value(&self, object: &api_machinery::Object, _path: &str) -> String {
        let count = crate::strategy::field_text(object, "status.succeeded");
        if count.is_empty() { "0".to_owned() } else { count }
    }
    fn warning_on_default_deletion(&self) -> Option<&'static str> {
        Some(
            "child pods are preserved by default when jobs are deleted; set propagationPolicy=Background to remove them or set propagationPolicy=Orphan to suppress this warning",
        )
    }
    fn warnings(&self, new: &Document, old: Option<&Document>) -> Vec<String> {
        job_warnings(new, old, "spec")
    }
}

/// Returns `spec.manualSelector`. If it is false, the server generates a selector on the Job's UID.
fn has_manual_selector(job: &Document) -> bool {
    job.get("spec.manualSelector") == Some(&Value::Bool(true))
}

/// Copies the pod template's labels to a Job that has none.
fn default_labels_from_template(job: &mut Document) {
    if job.labels().is_empty()
        && let Some(labels) = job.get("spec.template.metadata.labels").cloned()
    {
        job.set("metadata.labels", labels);
    }
}

/// Checks that the generated selector and pod labels are present and unchanged.
fn validate_generated_selector(job: &Document, require_prefixed_labels: bool, errors: &mut ErrorList) {
    let selector_field = FieldCursor::top(job, "spec").get("selector");
    if has_manual_selector(job) || !selector_field.is_set() {
        return;
    }

    let labels = FieldCursor::top(job, "spec").get("template").get("metadata").get("labels");
    let mut expected = std::collections::BTreeMap::new();
    for (key, value, is_legacy) in [
        (LEGACY_CONTROLLER_UID, job.uid(), true),
        (LEGACY_JOB_NAME, job.name(), true),
        (CONTROLLER_UID, job.uid(), false),
        (JOB_NAME, job.name(), false),
    ] {
        if !is_legacy && !require_prefixed_labels {
            continue;
        }
        let field = labels.field.key(key);
        let detail = format!("must be '{value}'");
        match labels.get(key).value.as_str() {
            None => errors.push(field.required(detail)),
            Some(actual) if actual != value => errors.push(field.invalid(labels.value.clone(), detail)),
            Some(_) => {}
        }
        expected.insert(key.to_owned(), value.to_owned());
    }

    if selector::validate(Some(selector_field.value), &selector_field.field).is_empty()
        && !selector::matches(selector_field.value, &expected)
    {
        errors.push(selector_field.invalid("`selector` not auto-generated"));
    }
}

/// Runs the checks that apply to both create and update of a Job.
fn validate_job(job: &Document, errors: &mut ErrorList) {
    let spec = FieldCursor::top(job, "spec");
    validate_job_spec(&spec, errors);

    let selector_field = spec.get("selector");
    let selector_errors = selector::validate(Some(selector_field.value), &selector_field.field);
    let is_selector_valid = selector_errors.is_empty();
    errors.extend(selector_errors);
    if !selector_field.is_set() {
        errors.push(selector_field.required(""));
    }

    let labels = spec.get("template").get("metadata").get("labels");
    let template_labels = labels.value.as_object().into_iter().flatten();
    let template_labels =
        template_labels.filter_map(|(key, value)| Some((key.clone(), value.as_str()?.to_owned()))).collect();
    if !selector_field.is_set()
        || (is_selector_valid && !selector::matches(selector_field.value, &template_labels))
    {
        let detail = "`selector` does not match template `labels`";
        errors.push(labels.field.invalid(labels.value.clone(), detail));
    }

    let completions = spec.get("completions").number();
    if spec.get("completionMode").text() == "Indexed" && completions > 0 {
        // The host name of an indexed pod is `<job>-<index>`, which must be a DNS label.
        let longest = format!("{}-{}", job.name(), completions - 1);
        if !names::dns_label(&longest).is_empty() {
            let detail = format!("will not able to create pod with invalid DNS label: {longest}");
            errors.push(FieldPath::new("metadata.name").invalid(job.name(), detail));
        }
    }
}

/// Returns true if the Job is suspended and has no active pods, because it never started or its pods have
/// stopped.
fn is_fully_suspended(job: &Document) -> bool {
    let is_suspended_condition =
        |condition: &Value| condition["type"] == "Suspended" && condition["status"] == "True";
    let settled = job.get_str("status.startTime").is_none()
        || job.get_array("status.conditions").iter().any(is_suspended_condition);
    job.get("spec.suspend") == Some(&Value::Bool(true))
        && settled
        && job.get_i64("status.active").unwrap_or(0) == 0
}

/// Returns true if two pod templates differ only in scheduling fields (including node affinity, labels and
/// annotations) and container resources. A queueing system may change these while the Job is suspended.
fn equal_except_scheduling(new: &Value, old: &Value) -> bool {
    fn immutable_part(template: &Value) -> Value {
        let mut template = template.clone();
        if let Some(Value::Object(metadata)) = template.get_mut("metadata") {
            metadata.remove("labels");
            metadata.remove("annotations");
        }

        // Treat empty metadata like missing metadata.
        let is_metadata_empty =
            template.get("metadata").and_then(Value::as_object).is_some_and(|fields| fields.is_empty());
        if let Value::Object(members) = &mut template
            && is_metadata_empty
        {
            members.remove("metadata");
        }

        let Some(Value::Object(spec)) = template.get_mut("spec") else { return template };
        for part in ["nodeSelector", "tolerations", "schedulingGates"] {
            spec.remove(part);
        }
        if let Some(Value::Object(affinity)) = spec.get_mut("affinity") {
            affinity.remove("nodeAffinity");
            if affinity.is_empty() {
                spec.remove("affinity");
            }
        }

        for list in ["containers", "initContainers"] {
            for container in objects_mut(spec.get_mut(list)) {
                container.remove("resources");
            }
        }
        template
    }

    immutable_part(new) == immutable_part(old)
}

/// Warns about a name that makes invalid pod or host names, about a Job too large for index tracking, and
/// about the pod template. `path` is the path of the Job's spec.
fn job_warnings(new: &Document, old: Option<&Document>, path: &str) -> Vec<String> {
    if old.is_some_and(|old| old.generation() == new.generation()) {
        return Vec::new();
    }
    let name = pod_warnings::name_warning(new, "Pod names and hostnames").filter(|_| old.is_none());
    let mut warnings: Vec<String> = name.into_iter().collect();
    let count = |name: &str| new.get_i64(&format!("{path}.{name}")).unwrap_or(0);
    let indexed = new.get_str(&format!("{path}.completionMode")) == Some("Indexed");
    if indexed && count("completions") > 100_000 && count("parallelism") > 10_000 {
        warnings.push(format!("{path}: In Indexed Jobs with a number of completions higher than 10^5 and a parallelism higher than 10^4, Kubernetes might not be able to track completedIndexes when a big number of indexes fail"));
    }
    warnings.extend(pod_warnings::template(new, old, &format!("{path}.template")));
    warnings
}

fn spec_defaults(new: &mut Document, path: &str) {
    let field_path = |name: &str| format!("{path}.{name}");
    let is_unset = |new: &Document, name: &str| new.get(&field_path(name)).is_none_or(Value::is_null);
    if is_unset(new, "completions") && is_unset(new, "parallelism") {
        new.set(&field_path("completions"), 1);
    }
    new.set_default(&field_path("parallelism"), 1);
    let per_index = !is_unset(new, "backoffLimitPerIndex");
    new.set_default(&field_path("backoffLimit"), if per_index { i32::MAX } else { 6 });
    new.set_default(&field_path("completionMode"), "NonIndexed");
    new.set_default(&field_path("suspend"), false);
    let policy = if is_unset(new, "podFailurePolicy") { "TerminatingOrFailed" } else { "Failed" };
    new.set_default(&field_path("podReplacementPolicy"), policy);
    new.set_default(&field_path("manualSelector"), false);
    failure_policy_defaults(new, path);
}

fn failure_policy_defaults(new: &mut Document, path: &str) {
    for rule in objects_mut(new.get_mut(&format!("{path}.podFailurePolicy.rules"))) {
        for condition in objects_mut(rule.get_mut("onPodConditions")) {
            default_string(condition, "status", "True");
        }
    }
}

fn validate_job_spec(spec: &FieldCursor<'_>, errors: &mut ErrorList) {
    for name in [
        "parallelism",
        "completions",
        "activeDeadlineSeconds",
        "backoffLimit",
        "backoffLimitPerIndex",
        "maxFailedIndexes",
        "ttlSecondsAfterFinished",
    ] {
        spec.get(name).check_non_negative(errors);
    }

    let mode = spec.get("completionMode");
    mode.check_one_of(errors, &["NonIndexed", "Indexed"]);
    if mode.text() == "Indexed" {
        if !spec.get("completions").is_set() {
            errors.push(spec.get("completions").required("when completion mode is Indexed"));
        }
        let parallelism = spec.get("parallelism");
        if parallelism.int().is_some_and(|count| count > 100_000) {
            errors.push(
                parallelism.invalid("must be less than or equal to 100000 when completion mode is Indexed"),
            );
        }
    } else {
        let per_index = spec.get("backoffLimitPerIndex");
        if per_index.is_set() {
            errors.push(per_index.invalid("requires indexed completion mode"));
        }
        let max = spec.get("maxFailedIndexes");
        if max.is_set() {
            errors.push(max.invalid("requires indexed completion mode"));
        }
    }

    let failure_policy = spec.get("podFailurePolicy");
    job::validate_policies(spec, errors);

    let template = spec.get("template");
    pod::validate_template(&template, errors);
    let policy = template.get("spec").get("restartPolicy");
    if !matches!(policy.text(), "OnFailure" | "Never") {
        if policy.is_empty() || policy.text() == "Always" {
            errors.push(policy.required("valid values: \"OnFailure\", \"Never\""));
        } else {
            errors.push(policy.unsupported(&["OnFailure", "Never"]));
        }
    } else if failure_policy.is_set() && policy.text() != "Never" {
        errors.push(policy.invalid("only \"Never\" is supported when podFailurePolicy is specified"));
    }
}

pub(crate) struct CronJobStrategy;

/// Maximum length of a CronJob's name. Job names append 11 characters and must fit in 63.
const MAX_CRON_NAME: usize = 52;

impl Strategy for CronJobStrategy {
    fn generation_policy(&self) -> GenerationPolicy {
        GenerationPolicy::OnSpec
    }
    fn defaults(&self, new: &mut Document) {
        let spec = new.object_mut("spec");
        default_string(spec, "concurrencyPolicy", "Allow");
        new.set_default("spec.suspend", false);
        new.set_default("spec.successfulJobsHistoryLimit", 3);
        new.set_default("spec.failedJobsHistoryLimit", 1);
        failure_policy_defaults(new, "spec.jobTemplate.spec");
        pod_defaults::default_template(new, "spec.jobTemplate.spec.template");
    }
    fn prepare_for_create(&self, _write_ctx: &WriteContext<'_>, new: &mut Document) {
        pod_defaults::drop_disabled(new, None, "spec.jobTemplate.spec.template.spec");
    }
    fn prepare_for_update(&self, _write_ctx: &WriteContext<'_>, new: &mut Document, old: &Document) {
        pod_defaults::drop_disabled(new, Some(old), "spec.jobTemplate.spec.template.spec");
        api_copy::drop_stale_suspension(new, old);
    }
    fn validate(&self, new: &Document) -> ErrorList {
        let mut errors = validate_cron_job_spec(new, None);
        if new.name().len() > MAX_CRON_NAME {
            let detail = format!("must be no more than {MAX_CRON_NAME} characters");
            errors.push(FieldPath::new("metadata.name").invalid(new.name(), detail));
        }
        errors
    }
    fn validate_update(&self, new: &Document, old: &Document) -> ErrorList {
        validate_cron_job_spec(new, Some(old))
    }
    fn warnings(&self, new: &Document, old: Option<&Document>) -> Vec<String> {
        let mut messages = job_warnings(new, old, "spec.jobTemplate.spec");
        if old.is_some() && new.get_str("spec.schedule").is_some_and(|text| text.contains("TZ")) {
            messages.push("cannot use TZ or CRON_TZ in spec.spec.schedule, use timeZone instead, see https://kubernetes.io/docs/concepts/workloads/controllers/cron-jobs/ for more details".to_owned());
        }
        messages
    }
}

fn validate_cron_job_spec(new: &Document, old: Option<&Document>) -> ErrorList {
    let spec = FieldCursor::top(new, "spec");
    let mut errors = ErrorList::new();

    let schedule = spec.get("schedule");
    let zone = spec.get("timeZone");
    if schedule.require(&mut errors) {
        errors.extend(CronSchedule::parse(schedule.text()).err().map(|detail| schedule.invalid(detail)));
        // A time zone in the schedule used to be accepted, so existing objects may keep it.
        let has_time_zone = |text: &str| text.contains("TZ");
        let had_time_zone = old.and_then(|old| old.get_str("spec.schedule")).is_some_and(has_time_zone);
        if has_time_zone(schedule.text()) && !had_time_zone {
            let detail = "cannot use TZ or CRON_TZ in schedule, use timeZone field instead";
            errors.push(schedule.invalid(detail));
        } else if has_time_zone(schedule.text()) && zone.is_set() {
            errors.push(schedule.invalid("cannot use both timeZone field and TZ or CRON_TZ in schedule"));
        }
    }

    spec.get("startingDeadlineSeconds").check_non_negative(&mut errors);
    if zone.is_set() && old.is_none_or(|old| old.get("spec.timeZone") != Some(zone.value)) {
        errors.extend(time_zone::check(zone.text()).into_iter().map(|detail| zone.invalid(detail)));
    }
    spec.get("concurrencyPolicy").must_be_one_of(&mut errors, &["Allow", "Forbid", "Replace"]);

    let job = spec.get("jobTemplate").get("spec");
    validate_job_spec(&job, &mut errors);
    let selector_field = job.get("selector");
    let manual = job.get("manualSelector");
    if selector_field.is_set() {
        errors.push(selector_field.invalid("`selector` will be auto-generated"));
    }
    if manual.flag() {
        errors.push(manual.unsupported(&["nil", "false"]));
    }

    spec.get("successfulJobsHistoryLimit").check_non_negative(&mut errors);
    spec.get("failedJobsHistoryLimit").check_non_negative(&mut errors);
    errors
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn job_spec_defaults_are_applied() {
        let mut job =
            Document::from_value(json!({"metadata": {"name": "once", "uid": "u"}})).unwrap_or_default();
        let resource = api_kinds::kinds().resource(&api_machinery::Gvr::new("batch", "v1", "jobs"));
        assert!(resource.is_some(), "jobs must be a built-in resource");
        spec_defaults(&mut job, "spec");
        assert_eq!(job.get_i64("spec.backoffLimit"), Some(6));
        assert_eq!(job.get_i64("spec.parallelism"), Some(1));
    }
}
