//! Kinds that keep pods running: Deployment, ReplicaSet, StatefulSet, DaemonSet, ReplicationController; what
//! records their history (ControllerRevision). What scales them is in `autoscaling`.

use api_machinery::{Document, Field};
use serde_json::{Value, json};

use super::pod_defaults::{self, items, text};
use crate::strategy::{GarbagePolicy, Generation, Moment, NameRule, Strategy};
use crate::validation::at::{At, Errors};
use crate::validation::{meta, names, pod, pod_warnings, selector, volume_warnings};

const TEMPLATE: &str = "spec.template";

// ---- Deployment ----

pub(crate) struct Deployments;

impl Strategy for Deployments {
    fn generation(&self) -> Generation {
        Generation::OnSpecOrAnnotations
    }
    fn defaults(&self, new: &mut Document) {
        new.set_default("spec.replicas", 1);
        let strategy = new.object_mut("spec.strategy");
        text(strategy, "type", "RollingUpdate");
        if strategy["type"] == "RollingUpdate" {
            new.set_default("spec.strategy.rollingUpdate.maxUnavailable", "25%");
            new.set_default("spec.strategy.rollingUpdate.maxSurge", "25%");
        }
        new.set_default("spec.revisionHistoryLimit", 10);
        new.set_default("spec.progressDeadlineSeconds", 600);
        pod_defaults::template(new, TEMPLATE);
    }
    fn prepare_for_create(&self, _moment: &Moment<'_>, new: &mut Document) {
        pod_defaults::drop_disabled(new, None, "spec.template.spec");
    }
    fn prepare_for_update(&self, _moment: &Moment<'_>, new: &mut Document, old: &Document) {
        pod_defaults::drop_disabled(new, Some(old), "spec.template.spec");
    }
    fn prepare_for_status_update(&self, _moment: &Moment<'_>, new: &mut Document, old: &Document) {
        match old.get("metadata.labels") {
            Some(labels) => new.set("metadata.labels", labels.clone()),
            None => {
                new.metadata_mut().remove("labels");
            }
        }
    }
    fn validate(&self, new: &Document) -> Errors {
        let spec = At::top(new, "spec");
        let mut errors = Vec::new();
        spec.get("replicas").not_negative(&mut errors);
        if selected(&spec, "deployment", &mut errors) {
            template(&spec, "ReplicaSet", &mut errors);
        }
        let strategy = spec.get("strategy");
        let rolling = strategy.get("rollingUpdate");
        match strategy.get("type").text() {
            "Recreate" => {
                rolling.forbid(&mut errors, "may not be specified when strategy `type` is 'Recreate'");
            }
            "RollingUpdate" if !rolling.is_set() => {
                errors.push(rolling.required("this should be defaulted and never be nil"));
            }
            "RollingUpdate" => rolling_update(&rolling, &mut errors),
            _ => errors.push(strategy.unsupported(&["Recreate", "RollingUpdate"])),
        }
        spec.get("minReadySeconds").not_negative(&mut errors);
        spec.get("revisionHistoryLimit").not_negative(&mut errors);
        let deadline = spec.get("progressDeadlineSeconds");
        deadline.not_negative(&mut errors);
        if deadline.int().is_some_and(|seconds| seconds <= spec.get("minReadySeconds").number()) {
            errors.push(deadline.invalid("must be greater than minReadySeconds"));
        }
        errors
    }
    fn validate_update(&self, new: &Document, old: &Document) -> Errors {
        let mut errors = self.validate(new);
        same(new, old, "spec.selector", &mut errors);
        errors
    }
    fn validate_status_update(&self, new: &Document, old: &Document) -> Errors {
        let counts = [
            "observedGeneration",
            "replicas",
            "updatedReplicas",
            "readyReplicas",
            "availableReplicas",
            "unavailableReplicas",
            "terminatingReplicas",
            "collisionCount",
        ];
        let mut errors =
            replica_counts(new, &counts, &["updatedReplicas", "readyReplicas", "availableReplicas"]);
        collisions(new, old, &mut errors);
        errors
    }
    fn warnings(&self, new: &Document, old: Option<&Document>) -> Vec<String> {
        warnings(new, old)
    }
}

fn warnings(new: &Document, old: Option<&Document>) -> Vec<String> {
    let name = pod_warnings::name(new, "Pod names and hostnames").filter(|_| old.is_none());
    name.into_iter().chain(pod_warnings::template(new, old, TEMPLATE)).collect()
}

fn rolling_update(rolling: &At<'_>, errors: &mut Errors) {
    let (unavailable, surge) = (rolling.get("maxUnavailable"), rolling.get("maxSurge"));
    count_or_percent(&unavailable, errors);
    count_or_percent(&surge, errors);
    if amount(&unavailable) == 0 && amount(&surge) == 0 {
        errors.push(unavailable.invalid("may not be 0 when `maxSurge` is 0"));
    }
    at_most_whole(&unavailable, errors);
}

/// A count, or `10%`.
pub(crate) fn count_or_percent(at: &At<'_>, errors: &mut Errors) {
    match at.value {
        Value::Null => {}
        Value::Number(_) => at.not_negative(errors),
        Value::String(given) => {
            let digits = given.strip_suffix('%').unwrap_or("");
            if digits.is_empty() || !digits.bytes().all(|b| b.is_ascii_digit()) {
                errors.push(at.invalid("a valid percent string must be a numeric string followed by an ending '%' (e.g. '1%',  or '93%', regex used for validation is '[0-9]+%')"));
            }
        }
        _ => errors.push(at.invalid("must be an integer or percentage (e.g '5%%')")),
    }
}

pub(crate) fn at_most_whole(at: &At<'_>, errors: &mut Errors) {
    let digits = at.text().strip_suffix('%').unwrap_or_default();
    let is_number = !digits.is_empty() && digits.bytes().all(|b| b.is_ascii_digit());
    // What is too long to be read is certainly more.
    if is_number && digits.parse::<u64>().map_or(true, |percent| percent > 100) {
        errors.push(at.invalid("must not be greater than 100%"));
    }
}

/// Count or percentage, whichever it is; 0 for what is neither.
fn amount(at: &At<'_>) -> i64 {
    let digits = at.text().strip_suffix('%').unwrap_or(at.text());
    at.int().or_else(|| digits.parse().ok()).unwrap_or(0)
}

/// Whether the selector is one; then it also has to select the template.
fn selected(spec: &At<'_>, what: &str, errors: &mut Errors) -> bool {
    let chosen = spec.get("selector");
    if !chosen.is_set() {
        errors.push(chosen.required(""));
    } else {
        let wrong = selector::validate(Some(chosen.value), &chosen.field);
        let sound = wrong.is_empty();
        errors.extend(wrong);
        if selector::is_empty(Some(chosen.value)) {
            errors.push(chosen.invalid(format!("empty selector is invalid for {what}")));
            return true;
        }
        if !sound {
            let why = if what == "statefulset" { "" } else { "invalid label selector" };
            errors.push(chosen.invalid(why));
            return false;
        }
    }
    selects_template(spec, errors);
    true
}

fn selects_template(spec: &At<'_>, errors: &mut Errors) {
    let (chosen, labels) = (spec.get("selector"), spec.get("template").get("metadata").get("labels"));
    if !chosen.is_set() || !selector::matches(chosen.value, &string_map(labels.value)) {
        let why = "`selector` does not match template `labels`";
        errors.push(labels.field.invalid(labels.value.clone(), why));
    }
}

/// The pod template of something that keeps pods running.
fn template(spec: &At<'_>, what: &str, errors: &mut Errors) {
    let template = spec.get("template");
    pod::template(&template, errors);
    let pod = template.get("spec");
    if pod.get("restartPolicy").text() != "Always" {
        errors.push(pod.get("restartPolicy").unsupported(&["Always"]));
    }
    let why = format!("activeDeadlineSeconds in {what} is not Supported");
    pod.get("activeDeadlineSeconds").forbid(errors, &why);
}

fn same(new: &Document, old: &Document, path: &str, errors: &mut Errors) {
    errors.extend(meta::immutable(new.get(path), old.get(path), &Field::new(path)));
}

/// None of `counts` is negative, and of `parts` none is more than all.
fn replica_counts(new: &Document, counts: &[&str], parts: &[&str]) -> Errors {
    let status = At::top(new, "status");
    let mut errors = Vec::new();
    for name in counts {
        status.get(name).not_negative(&mut errors);
    }
    for part in parts.iter().map(|name| status.get(name)) {
        if part.number() > status.get("replicas").number() {
            errors.push(part.invalid_number("cannot be greater than status.replicas"));
        }
    }
    let available = status.get("availableReplicas");
    if available.number() > status.get("readyReplicas").number() {
        // StatefulSets say it in one word more.
        let status = if parts.contains(&"currentReplicas") { "status." } else { "" };
        errors.push(available.invalid_number(format!("cannot be greater than {status}readyReplicas")));
    }
    errors
}

/// How often a name was taken decides on the next one, so it only grows.
fn collisions(new: &Document, old: &Document, errors: &mut Errors) {
    let (now, before) =
        (At::top(new, "status").get("collisionCount"), At::top(old, "status").get("collisionCount"));
    if before.is_set() && (!now.is_set() || now.number() < before.number()) {
        errors.push(now.invalid_number("cannot be decremented"));
    }
}

fn string_map(value: &Value) -> std::collections::BTreeMap<String, String> {
    let members = value.as_object().into_iter().flatten();
    members.filter_map(|(key, value)| Some((key.clone(), value.as_str()?.to_owned()))).collect()
}

// ---- ReplicaSet, ReplicationController ----

/// ReplicaSets, and ReplicationControllers, which they replaced: both keep a number of pods. The older has a
/// map for a selector, may change it, and leaves its pods behind by default.
pub(crate) enum Replicas {
    Set,
    Controller,
}

impl Strategy for Replicas {
    fn generation(&self) -> Generation {
        Generation::OnSpec
    }
    fn garbage_policy(&self) -> GarbagePolicy {
        match self {
            Replicas::Set => GarbagePolicy::Background,
            Replicas::Controller => GarbagePolicy::Orphan,
        }
    }
    fn defaults(&self, new: &mut Document) {
        new.set_default("spec.replicas", 1);
        let labels = new.get("spec.template.metadata.labels").filter(|labels| labels.is_object());
        if matches!(self, Replicas::Controller)
            && let Some(labels) = labels.cloned()
        {
            new.set_default("spec.selector", labels.clone());
            new.set_default("metadata.labels", labels);
        }
        pod_defaults::template(new, TEMPLATE);
    }
    fn prepare_for_create(&self, _moment: &Moment<'_>, new: &mut Document) {
        pod_defaults::drop_disabled(new, None, "spec.template.spec");
    }
    fn prepare_for_update(&self, _moment: &Moment<'_>, new: &mut Document, old: &Document) {
        pod_defaults::drop_disabled(new, Some(old), "spec.template.spec");
    }
    fn validate(&self, new: &Document) -> Errors {
        let spec = At::top(new, "spec");
        let mut errors = Vec::new();
        spec.get("replicas").not_negative(&mut errors);
        spec.get("minReadySeconds").not_negative(&mut errors);
        match self {
            // Upstream's word for it, too.
            Replicas::Set => {
                if selected(&spec, "deployment", &mut errors) {
                    template(&spec, "ReplicaSet", &mut errors);
                }
            }
            Replicas::Controller => selected_by_map(&spec, &mut errors),
        }
        errors
    }
    fn validate_update(&self, new: &Document, old: &Document) -> Errors {
        let mut errors = self.validate(new);
        if matches!(self, Replicas::Set) {
            same(new, old, "spec.selector", &mut errors);
        }
        errors
    }
    fn validate_status_update(&self, new: &Document, _old: &Document) -> Errors {
        let parts = ["fullyLabeledReplicas", "readyReplicas", "availableReplicas"];
        let mut counts = vec!["replicas", "observedGeneration", "terminatingReplicas"];
        counts.extend(parts);
        replica_counts(new, &counts, &parts)
    }
    fn selectable(&self) -> &'static [&'static str] {
        &["status.replicas"]
    }
    /// Counts are written as 0 where upstream's integers are.
    fn select(&self, object: &api_machinery::Object, path: &str) -> String {
        let text = crate::strategy::field_text(object, path);
        if text.is_empty() { "0".to_owned() } else { text }
    }
    fn warnings(&self, new: &Document, old: Option<&Document>) -> Vec<String> {
        warnings(new, old)
    }
}

/// A ReplicationController's selector, and the template if there is one.
fn selected_by_map(spec: &At<'_>, errors: &mut Errors) {
    let (chosen, template) = (spec.get("selector"), spec.get("template"));
    if chosen.is_empty() {
        errors.push(chosen.required(""));
    }
    if !template.is_set() {
        errors.push(template.required(""));
        return;
    }
    let labels = template.get("metadata").get("labels");
    let have = string_map(labels.value);
    if string_map(chosen.value).iter().any(|(key, value)| have.get(key) != Some(value)) {
        let why = "`selector` does not match template `labels`";
        errors.push(labels.field.invalid(labels.value.clone(), why));
    }
    self::template(spec, "ReplicationController", errors);
}

// ---- StatefulSet ----

pub(crate) struct StatefulSets;

impl Strategy for StatefulSets {
    fn names(&self) -> NameRule {
        // Becomes part of pods' host names.
        NameRule::DnsLabel
    }
    fn generation(&self) -> Generation {
        Generation::OnSpec
    }
    fn defaults(&self, new: &mut Document) {
        let spec = new.object_mut("spec");
        text(spec, "podManagementPolicy", "OrderedReady");
        let update = new.object_mut("spec.updateStrategy");
        if update.get("type").is_none_or(|kind| kind.as_str().is_none_or(str::is_empty)) {
            update.insert("type".to_owned(), "RollingUpdate".into());
            update.entry("rollingUpdate").or_insert_with(|| json!({}));
        }
        if update["type"] == "RollingUpdate" && update.get("rollingUpdate").is_some_and(Value::is_object) {
            new.set_default("spec.updateStrategy.rollingUpdate.partition", 0);
        }
        let policy = new.object_mut("spec.persistentVolumeClaimRetentionPolicy");
        text(policy, "whenDeleted", "Retain");
        text(policy, "whenScaled", "Retain");
        new.set_default("spec.replicas", 1);
        new.set_default("spec.revisionHistoryLimit", 10);
        for claim in items(new.get_mut("spec.volumeClaimTemplates")) {
            text(claim, "apiVersion", "v1");
            text(claim, "kind", "PersistentVolumeClaim");
            let spec = claim.entry("spec").or_insert_with(|| json!({}));
            if let Value::Object(spec) = spec {
                text(spec, "volumeMode", "Filesystem");
            }
            let status = claim.entry("status").or_insert_with(|| json!({}));
            if let Value::Object(status) = status {
                text(status, "phase", "Pending");
            }
        }
        pod_defaults::template(new, TEMPLATE);
    }
    fn prepare_for_create(&self, _moment: &Moment<'_>, new: &mut Document) {
        pod_defaults::drop_disabled(new, None, "spec.template.spec");
    }
    fn prepare_for_update(&self, _moment: &Moment<'_>, new: &mut Document, old: &Document) {
        pod_defaults::drop_disabled(new, Some(old), "spec.template.spec");
    }
    fn validate(&self, new: &Document) -> Errors {
        let mut errors = stateful_spec(new);
        let spec = At::top(new, "spec");
        for claim in spec.get("volumeClaimTemplates").items() {
            super::storage::claim_spec(&claim.get("spec"), &mut errors);
        }
        let service = spec.get("serviceName");
        if !service.is_empty() {
            service.reasons(&mut errors, names::dns_label(service.text()));
        }
        errors
    }
    fn validate_update(&self, new: &Document, old: &Document) -> Errors {
        let mut errors = stateful_spec(new);
        let allowed = [
            "replicas",
            "ordinals",
            "template",
            "updateStrategy",
            "revisionHistoryLimit",
            "persistentVolumeClaimRetentionPolicy",
            "minReadySeconds",
        ];
        let fixed = |document: &Document| {
            let mut spec = document.spec().cloned().unwrap_or_default();
            if let Value::Object(spec) = &mut spec {
                spec.retain(|name, _| !allowed.contains(&name.as_str()));
            }
            spec
        };
        if fixed(new) != fixed(old) {
            errors.push(Field::new("spec").forbidden("updates to statefulset spec for fields other than 'replicas', 'ordinals', 'template', 'updateStrategy', 'revisionHistoryLimit', 'persistentVolumeClaimRetentionPolicy' and 'minReadySeconds' are forbidden"));
        }
        errors
    }
    fn validate_status_update(&self, new: &Document, old: &Document) -> Errors {
        let parts = ["readyReplicas", "currentReplicas", "updatedReplicas", "availableReplicas"];
        let mut counts = vec!["replicas", "observedGeneration", "collisionCount"];
        counts.extend(parts);
        let mut errors = replica_counts(new, &counts, &parts);
        collisions(new, old, &mut errors);
        errors
    }
    fn warnings(&self, new: &Document, old: Option<&Document>) -> Vec<String> {
        let mut all = pod_warnings::template(new, old, TEMPLATE);
        let spec = At::top(new, "spec");
        for claim in spec.get("volumeClaimTemplates").items() {
            // Upstream leaves the claim's spec out of the path, and on updates it is misspelt.
            let field = if old.is_some() { claim.field.child("Spec") } else { claim.field.clone() };
            all.extend(volume_warnings::claim_spec(&At::new(claim.value.get("spec"), field)));
        }
        if spec.get("revisionHistoryLimit").number() < 0 {
            all.push("spec.revisionHistoryLimit: a negative value retains all historical revisions; a value >= 0 is recommended".to_owned());
        }
        all
    }
}

/// What is checked whenever a StatefulSet is written.
fn stateful_spec(new: &Document) -> Errors {
    let spec = At::top(new, "spec");
    let mut errors = Vec::new();
    let (management, strategy) = (spec.get("podManagementPolicy"), spec.get("updateStrategy"));
    if !matches!(management.text(), "OrderedReady" | "Parallel") {
        errors.push(management.invalid("must be 'OrderedReady' or 'Parallel'"));
    }
    let rolling = strategy.get("rollingUpdate");
    match strategy.get("type").text() {
        "OnDelete" if rolling.is_set() => {
            errors.push(rolling.invalid("only allowed for updateStrategy 'RollingUpdate'"));
        }
        "OnDelete" => {}
        "RollingUpdate" => {
            rolling.get("partition").not_negative(&mut errors);
            let most = rolling.get("maxUnavailable");
            count_or_percent(&most, &mut errors);
            if most.is_set() && amount(&most) == 0 {
                errors.push(most.invalid("cannot be 0"));
            }
            at_most_whole(&most, &mut errors);
        }
        _ => errors.push(strategy.invalid("must be 'RollingUpdate' or 'OnDelete'")),
    }
    let policy = spec.get("persistentVolumeClaimRetentionPolicy");
    policy.get("whenDeleted").one_of(&mut errors, &["Retain", "Delete"]);
    policy.get("whenScaled").one_of(&mut errors, &["Retain", "Delete"]);
    spec.get("replicas").not_negative(&mut errors);
    spec.get("minReadySeconds").not_negative(&mut errors);
    spec.get("ordinals").get("start").not_negative(&mut errors);
    if selected(&spec, "statefulset", &mut errors) {
        template(&At::top(&with_claims(new), "spec"), "StatefulSet", &mut errors);
    }
    errors
}

/// The set as its pods will be: with a volume for each claim in place of what the template has by that name.
/// Host names are the controller's to give.
fn with_claims(set: &Document) -> Document {
    let mut set = set.clone();
    let claims = set.get_array("spec.volumeClaimTemplates").iter();
    let names: std::collections::BTreeSet<String> =
        claims.filter_map(|claim| Some(claim["metadata"]["name"].as_str()?.to_owned())).collect();
    let spec = set.object_mut("spec.template.spec");
    spec.remove("subdomain");
    spec.remove("hostname");
    if names.is_empty() {
        return set;
    }
    let claimed = |name: &String| json!({"name": name, "persistentVolumeClaim": {"claimName": name}});
    let mut volumes: Vec<Value> = names.iter().map(claimed).collect();
    let own = set.get_array("spec.template.spec.volumes").iter();
    volumes.extend(own.filter(|one| one["name"].as_str().is_none_or(|name| !names.contains(name))).cloned());
    set.set("spec.template.spec.volumes", volumes);
    set
}

// ---- DaemonSet ----

pub(crate) struct DaemonSets;

/// Counts the templates that a DaemonSet has had. Once a field, and still written.
const TEMPLATE_GENERATION: &str = "deprecated.daemonset.template.generation";

fn template_generation(set: &Document) -> i64 {
    set.annotation(TEMPLATE_GENERATION).and_then(|text| text.parse().ok()).unwrap_or(0)
}

fn set_template_generation(set: &mut Document, generation: i64) {
    set.object_mut("metadata.annotations")
        .insert(TEMPLATE_GENERATION.to_owned(), generation.to_string().into());
}

impl Strategy for DaemonSets {
    fn generation(&self) -> Generation {
        Generation::OnSpec
    }
    fn defaults(&self, new: &mut Document) {
        let strategy = new.object_mut("spec.updateStrategy");
        text(strategy, "type", "RollingUpdate");
        if strategy["type"] == "RollingUpdate" {
            new.set_default("spec.updateStrategy.rollingUpdate.maxUnavailable", 1);
            new.set_default("spec.updateStrategy.rollingUpdate.maxSurge", 0);
        }
        new.set_default("spec.revisionHistoryLimit", 10);
        pod_defaults::template(new, TEMPLATE);
        if new.annotation(TEMPLATE_GENERATION).is_none() {
            set_template_generation(new, 0);
        }
    }
    fn prepare_for_create(&self, _moment: &Moment<'_>, new: &mut Document) {
        pod_defaults::drop_disabled(new, None, "spec.template.spec");
        let generation = template_generation(new).max(1);
        set_template_generation(new, generation);
    }
    fn prepare_for_update(&self, _moment: &Moment<'_>, new: &mut Document, old: &Document) {
        pod_defaults::drop_disabled(new, Some(old), "spec.template.spec");
        let changed = new.get(TEMPLATE) != old.get(TEMPLATE);
        set_template_generation(new, template_generation(old) + i64::from(changed));
    }
    fn prepare_for_status_update(&self, _moment: &Moment<'_>, new: &mut Document, old: &Document) {
        // Upstream has the count in the spec.
        set_template_generation(new, template_generation(old));
    }
    fn validate(&self, new: &Document) -> Errors {
        let spec = At::top(new, "spec");
        let mut errors = Vec::new();
        let chosen = spec.get("selector");
        let wrong = selector::validate(Some(chosen.value).filter(|_| chosen.is_set()), &chosen.field);
        if wrong.is_empty() {
            selects_template(&spec, &mut errors);
        }
        errors.extend(wrong);
        if chosen.is_set() && selector::is_empty(Some(chosen.value)) {
            errors.push(chosen.invalid("empty selector is invalid for daemonset"));
        }
        template(&spec, "DaemonSet", &mut errors);
        spec.get("minReadySeconds").not_negative(&mut errors);
        let strategy = spec.get("updateStrategy");
        match strategy.get("type").text() {
            "OnDelete" => {}
            "RollingUpdate" => {
                let rolling = strategy.get("rollingUpdate");
                let (unavailable, surge) = (rolling.get("maxUnavailable"), rolling.get("maxSurge"));
                for at in [&unavailable, &surge] {
                    count_or_percent(at, &mut errors);
                    at_most_whole(at, &mut errors);
                }
                match (amount(&unavailable), amount(&surge)) {
                    (0, 0) => errors.push(unavailable.required("cannot be 0 when maxSurge is 0")),
                    (0, _) | (_, 0) => {}
                    _ => errors.push(surge.invalid("may not be set when maxUnavailable is non-zero")),
                }
            }
            _ => errors.push(strategy.unsupported(&["RollingUpdate", "OnDelete"])),
        }
        spec.get("revisionHistoryLimit").not_negative(&mut errors);
        errors
    }
    fn validate_update(&self, new: &Document, old: &Document) -> Errors {
        let mut errors = self.validate(new);
        same(new, old, "spec.selector", &mut errors);
        errors
    }
    fn validate_status_update(&self, new: &Document, old: &Document) -> Errors {
        let status = At::top(new, "status");
        let mut errors = Vec::new();
        for name in [
            "currentNumberScheduled",
            "numberMisscheduled",
            "desiredNumberScheduled",
            "numberReady",
            "observedGeneration",
            "updatedNumberScheduled",
            "numberAvailable",
            "numberUnavailable",
            "collisionCount",
        ] {
            status.get(name).not_negative(&mut errors);
        }
        collisions(new, old, &mut errors);
        errors
    }
    fn warnings(&self, new: &Document, old: Option<&Document>) -> Vec<String> {
        if old.is_some_and(|old| old.get(TEMPLATE) == new.get(TEMPLATE)) {
            return Vec::new();
        }
        pod_warnings::template(new, None, TEMPLATE)
    }
}

// ---- ControllerRevision ----

pub(crate) struct ControllerRevisions;

impl Strategy for ControllerRevisions {
    fn validate(&self, new: &Document) -> Errors {
        let mut errors = Vec::new();
        At::top(new, "revision").not_negative(&mut errors);
        match At::top(new, "data").value {
            Value::Object(_) => {}
            Value::Null => errors.push(Field::new("data").required("data is mandatory")),
            _ => errors.push(Field::new("data").required("data must be a valid JSON object")),
        }
        errors
    }
    fn validate_update(&self, new: &Document, old: &Document) -> Errors {
        let mut errors = Vec::new();
        At::top(new, "revision").not_negative(&mut errors);
        same(new, old, "data", &mut errors);
        errors
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use api_machinery::FieldError;

    fn deployment(change: impl FnOnce(&mut Document)) -> Vec<String> {
        let mut document = Document::from_value(json!({
            "metadata": {"name": "web"},
            "spec": {"selector": {"matchLabels": {"app": "web"}},
                "template": {"metadata": {"labels": {"app": "web"}},
                    "spec": {"containers": [{"name": "c", "image": "web:1"}]}}}
        }))
        .unwrap_or_default();
        change(&mut document);
        Deployments.defaults(&mut document);
        Deployments.validate(&document).iter().map(FieldError::to_string).collect()
    }

    #[test]
    fn deployments_are_checked_as_upstream_checks_them() {
        let none: [&str; 0] = [];
        assert_eq!(deployment(|_| {}), none);
        for (path, value, wanted) in [
            (
                "spec.replicas",
                json!(-1),
                "spec.replicas: Invalid value: -1: must be greater than or equal to 0",
            ),
            (
                "spec.template.metadata.labels",
                json!({"app": "api"}),
                "spec.template.metadata.labels: Invalid value: {\"app\":\"api\"}: `selector` does not match template `labels`",
            ),
            (
                "spec.template.spec.restartPolicy",
                json!("Never"),
                "spec.template.spec.restartPolicy: Unsupported value: \"Never\": supported values: \"Always\"",
            ),
            (
                "spec.strategy.type",
                json!("Blue"),
                "spec.strategy: Unsupported value: {\"type\":\"Blue\"}: supported values: \"Recreate\", \"RollingUpdate\"",
            ),
            (
                "spec.strategy.rollingUpdate",
                json!({"maxSurge": 0, "maxUnavailable": 0}),
                "spec.strategy.rollingUpdate.maxUnavailable: Invalid value: 0: may not be 0 when `maxSurge` is 0",
            ),
            ("spec.template.spec.containers", json!([]), "spec.template.spec.containers: Required value"),
        ] {
            assert_eq!(deployment(|document| document.set(path, value)), [wanted], "{path}");
        }
    }

    #[test]
    fn a_deployments_defaults() {
        let mut document = Document::default();
        Deployments.defaults(&mut document);
        assert_eq!(
            document.spec().cloned().unwrap_or_default(),
            json!({"replicas": 1, "revisionHistoryLimit": 10, "progressDeadlineSeconds": 600,
                "strategy": {"type": "RollingUpdate", "rollingUpdate": {"maxSurge": "25%", "maxUnavailable": "25%"}}})
        );
    }
}
