//! The strategy of ResourceSlices, in which drivers publish their devices.
//!
//! Upstream: `pkg/registry/resource/resourceslice/strategy.go` and
//! `pkg/apis/resource/validation/validation.go`.

use std::cmp::Ordering;

use api_machinery::{Document, FieldPath, Quantity};
use serde_json::Value;

use super::allocation::validate_binding_conditions;
use super::{
    EFFECTS, check_qualified_name, items_up_to, name_of, validate_dns_label, validate_pool_name, validate_set,
};
use crate::kinds::csi::validate_driver_name;
use crate::kinds::pod_defaults::objects_mut;
use crate::strategy::{GenerationPolicy, Strategy, WriteContext};
use crate::validation::cursor::{ErrorList, FieldCursor};
use crate::validation::{meta, names, scheduling};

/// Maximum number of attributes and capacities of one device, across all domains.
pub(super) const MAX_ATTRIBUTES: usize = 32;
const MAX_DEVICES: usize = 128;
/// The lower device limit that applies if any device has taints or consumes shared counters.
const MAX_DEVICES_WITH_TAINTS_OR_COUNTERS: usize = 64;
const MAX_COUNTER_SETS: usize = 8;
const MAX_COUNTERS: usize = 32;
const MAX_CONSUMPTIONS: usize = 2;
const MAX_TAINTS: usize = 16;
const MAX_CHOICES: usize = 10;
const MAX_VALUE_BYTES: usize = 64;

pub(crate) struct ResourceSliceStrategy;

impl Strategy for ResourceSliceStrategy {
    fn return_deleted_object(&self) -> bool {
        true
    }
    fn generation_policy(&self) -> GenerationPolicy {
        GenerationPolicy::OnSpec
    }
    fn counts_dropped_fields(&self) -> bool {
        true
    }
    fn defaults(&self, new: &mut Document) {
        for set in objects_mut(new.get_mut("spec.sharedCounters")) {
            default_amounts(set.get_mut("counters"));
        }
        for device in objects_mut(new.get_mut("spec.devices")) {
            default_amounts(device.get_mut("capacity"));
            for consumption in objects_mut(device.get_mut("consumesCounters")) {
                default_amounts(consumption.get_mut("counters"));
            }
        }
    }
    fn prepare_for_create(&self, write_ctx: &WriteContext<'_>, new: &mut Document) {
        default_taint_times(new, write_ctx);
        drop_disabled(new, None);
    }
    fn prepare_for_update(&self, write_ctx: &WriteContext<'_>, new: &mut Document, old: &Document) {
        default_taint_times(new, write_ctx);
        drop_disabled(new, Some(old));
    }
    fn validate(&self, new: &Document) -> ErrorList {
        validate_slice(new, None)
    }
    fn validate_update(&self, new: &Document, old: &Document) -> ErrorList {
        validate_slice(new, Some(old))
    }
    fn warnings(&self, new: &Document, _old: Option<&Document>) -> Vec<String> {
        let driver = new.get_str("spec.driver").unwrap_or_default();
        if driver.to_lowercase() == driver {
            return Vec::new();
        }
        vec![format!(
            "spec.driver: driver names should be lowercase; {driver:?} contains uppercase characters"
        )]
    }
    fn selectable_fields(&self) -> &'static [&'static str] {
        &["spec.nodeName", "spec.driver", "spec.pool.name"]
    }
}

/// Sets the missing values in a map of counters or capacities. Go always writes them.
fn default_amounts(amounts: Option<&mut Value>) {
    let Some(Value::Object(amounts)) = amounts else { return };
    for amount in amounts.values_mut().filter_map(Value::as_object_mut) {
        amount.entry("value").or_insert_with(|| "0".into());
    }
}

/// Drops the fields of features that are disabled in all versions, unless `old` uses them.
fn drop_disabled(new: &mut Document, old: Option<&Document>) {
    const MAPPINGS: &str = "nodeAllocatableResourceMappings";
    const LISTS: [&str; 4] = ["bools", "ints", "strings", "versions"];
    let old_devices = old.map(|old| old.get_array("spec.devices")).unwrap_or_default();
    let had_mappings = old_devices.iter().any(|device| device.get(MAPPINGS).is_some());
    let had_lists = old_devices
        .iter()
        .filter_map(|device| device.get("attributes")?.as_object())
        .flat_map(serde_json::Map::values)
        .any(|attribute| LISTS.into_iter().any(|name| attribute.get(name).is_some()));
    for device in objects_mut(new.get_mut("spec.devices")) {
        if !had_mappings {
            device.remove(MAPPINGS);
        }
        if !had_lists && let Some(Value::Object(attributes)) = device.get_mut("attributes") {
            for attribute in attributes.values_mut().filter_map(Value::as_object_mut) {
                attribute.retain(|name, _| !LISTS.contains(&name.as_str()));
            }
        }
    }
}

fn default_taint_times(new: &mut Document, write_ctx: &WriteContext<'_>) {
    for device in objects_mut(new.get_mut("spec.devices")) {
        for taint in objects_mut(device.get_mut("taints")) {
            taint.entry("timeAdded").or_insert_with(|| base_clock::rfc3339(write_ctx.now).into());
        }
    }
}

fn validate_slice(new: &Document, old: Option<&Document>) -> ErrorList {
    let spec = FieldCursor::top(new, "spec");
    let mut errors = ErrorList::new();
    validate_driver_name(&spec.get("driver"), &mut errors);

    let pool = spec.get("pool");
    validate_pool_name(&pool.get("name"), &mut errors);
    let slices = pool.get("resourceSliceCount");
    let generation = pool.get("generation");
    if slices.int().unwrap_or(0) <= 0 {
        errors.push(slices.field.invalid(slices.int().unwrap_or(0), "must be greater than zero"));
    }
    if generation.int().unwrap_or(0) < 0 {
        errors.push(generation.invalid("must be greater than or equal to zero"));
    }

    if let Some(old) = old {
        for path in ["spec.pool.name", "spec.driver", "spec.nodeName"] {
            errors.extend(meta::check_immutable(new.get(path), old.get(path), &FieldPath::new(path)));
        }
    }

    let mut set =
        check_node_selection(&spec, "must be either unset or set to a non-empty string", &mut errors);
    let terms = spec.get("nodeSelector").get("nodeSelectorTerms");
    if spec.get("nodeSelector").is_set() && terms.len() != 1 {
        errors.push(terms.invalid("must have exactly one node selector term"));
    }
    let per_device = spec.get("perDeviceNodeSelection");
    if per_device.flag() {
        set.push("`perDeviceNodeSelection`");
    } else if per_device.is_set() {
        errors.push(per_device.invalid("must be either unset or set to true"));
    }

    const EXACTLY_ONE_MESSAGE: &str =
        "exactly one of `nodeName`, `nodeSelector`, `allNodes`, `perDeviceNodeSelection` is required";
    require_exactly_one(
        &spec,
        &set,
        EXACTLY_ONE_MESSAGE,
        &format!("{EXACTLY_ONE_MESSAGE}, but multiple fields are set"),
        &mut errors,
    );

    let counters = spec.get("sharedCounters");
    let devices = spec.get("devices");
    if counters.is_set() && devices.is_set() {
        errors.push(spec.field.invalid("", "only one of `sharedCounters` or `devices` is allowed"));
    }

    let has_taints_or_counters = |device: FieldCursor<'_>| {
        !device.get("taints").is_empty() || !device.get("consumesCounters").is_empty()
    };
    let max_devices = if devices.items().any(has_taints_or_counters) {
        MAX_DEVICES_WITH_TAINTS_OR_COUNTERS
    } else {
        MAX_DEVICES
    };
    let old_devices = old.map(|old| FieldCursor::top(old, "spec").get("devices"));
    validate_set(&devices, max_devices, name_of, &mut errors, |device, errors| {
        let name = device.get("name").text();
        let old_device = old_devices
            .as_ref()
            .and_then(|list| list.items().find(|candidate| candidate.get("name").text() == name));
        check_device(device, old_device.as_ref(), per_device.flag(), errors);
    });

    validate_set(&counters, MAX_COUNTER_SETS, name_of, &mut errors, |set, errors| {
        let name = set.get("name");
        if name.require(errors) {
            validate_dns_label(&name, errors);
        }
        check_counters(&set.get("counters"), errors);
    });
    errors
}

/// Validates the node selection fields and returns the names of those that are set.
fn check_node_selection(
    parent: &FieldCursor<'_>,
    empty_name_message: &str,
    errors: &mut ErrorList,
) -> Vec<&'static str> {
    let name = parent.get("nodeName");
    let selector = parent.get("nodeSelector");
    let all_nodes = parent.get("allNodes");
    let mut set_fields = Vec::new();
    if name.is_set() && name.is_empty() {
        errors.push(name.invalid(empty_name_message));
    } else if name.is_set() {
        set_fields.push("`nodeName`");
        name.report_invalid(errors, names::dns_subdomain(name.text()));
    }
    if selector.is_set() {
        set_fields.push("`nodeSelector`");
        scheduling::validate_node_selector(&selector, errors);
    }
    if all_nodes.flag() {
        set_fields.push("`allNodes`");
    } else if all_nodes.is_set() {
        errors.push(all_nodes.invalid("must be either unset or set to true"));
    }
    set_fields
}

fn require_exactly_one(
    parent: &FieldCursor<'_>,
    set_fields: &[&str],
    none_message: &str,
    several_message: &str,
    errors: &mut ErrorList,
) {
    match set_fields {
        [] => errors.push(parent.required(none_message)),
        [_] => {}
        _ => errors.push(parent.field.invalid(format!("{{{}}}", set_fields.join(", ")), several_message)),
    }
}

fn check_device(
    device: &FieldCursor<'_>,
    old_device: Option<&FieldCursor<'_>>,
    per_device_node_selection: bool,
    errors: &mut ErrorList,
) {
    validate_dns_label(&device.get("name"), errors);
    let attributes = device.get("attributes");
    let capacity = device.get("capacity");
    let total = attributes.members().count() + capacity.members().count();
    if total > MAX_ATTRIBUTES {
        let detail =
            format!("the total number of attributes and capacities must not exceed {MAX_ATTRIBUTES}");
        errors.push(device.field.invalid(total, detail));
    }

    for (name, attribute) in attributes.members() {
        check_qualified_name(&attributes, name, errors);
        check_attribute(&attribute, errors);
    }

    let is_shared = device.get("allowMultipleAllocations").flag();
    for (name, amount) in capacity.members() {
        check_qualified_name(&capacity, name, errors);
        let policy = amount.get("requestPolicy");
        if policy.is_set() && !is_shared {
            errors.push(policy.forbidden("allowMultipleAllocations must be true"));
        } else if policy.is_set() {
            check_policy(&policy, &amount.get("value"), errors);
        }
    }

    let taints = device.get("taints");
    if old_device.is_none_or(|old_device| old_device.get("taints").value != taints.value) {
        for taint in items_up_to(&taints, MAX_TAINTS, errors) {
            check_taint(&taint, errors);
        }
    }

    let set_of = |consumption: &FieldCursor<'_>| consumption.get("counterSet").text().to_owned();
    validate_set(&device.get("consumesCounters"), MAX_CONSUMPTIONS, set_of, errors, |consumption, errors| {
        let set = consumption.get("counterSet");
        if set.require(errors) {
            validate_dns_label(&set, errors);
        }
        check_counters(&consumption.get("counters"), errors);
    });

    if per_device_node_selection {
        const EXACTLY_ONE_MESSAGE: &str = "exactly one of `nodeName`, `nodeSelector`, or `allNodes` is required when `perDeviceNodeSelection` is set to true in the ResourceSlice spec";
        let set = check_node_selection(device, "must not be empty", errors);
        require_exactly_one(device, &set, EXACTLY_ONE_MESSAGE, EXACTLY_ONE_MESSAGE, errors);
    } else if ["nodeName", "nodeSelector", "allNodes"].iter().any(|name| device.get(name).is_set()) {
        errors.push(device.field.invalid(Value::Null, "`nodeName`, `nodeSelector` and `allNodes` can only be set if `perDeviceNodeSelection` is set to true in the ResourceSlice spec"));
    }

    validate_binding_conditions(device, errors);
}

pub(super) fn check_taint(taint: &FieldCursor<'_>, errors: &mut ErrorList) {
    let key = taint.get("key");
    let value = taint.get("value");
    key.report_invalid(errors, names::qualified_name(key.text()));
    value.report_invalid(errors, names::label_value(value.text()));
    taint.get("effect").must_be_one_of(errors, &EFFECTS);
}

fn check_counters(counters: &FieldCursor<'_>, errors: &mut ErrorList) {
    let number = counters.members().count();
    if number == 0 {
        errors.push(counters.required(""));
    } else if number > MAX_COUNTERS {
        errors.push(counters.field.too_many(number, MAX_COUNTERS));
    } else {
        for (name, _) in counters.members() {
            errors.extend(
                names::dns_label(name).into_iter().map(|detail| counters.field.invalid(name, detail)),
            );
        }
    }
}

fn check_attribute(attribute: &FieldCursor<'_>, errors: &mut ErrorList) {
    const EXACTLY_ONE_MESSAGE: &str = "exactly one value must be specified";
    let text = attribute.get("string");
    let version = attribute.get("version");
    if version.is_set() && !is_semantic_version(version.text()) {
        errors.push(version.invalid("must be a string compatible with semver.org spec 2.0.0"));
    }
    for cursor in [text, version] {
        if cursor.text().len() > MAX_VALUE_BYTES {
            errors.push(cursor.field.too_long(MAX_VALUE_BYTES));
        }
    }

    let value_count =
        ["bool", "int", "string", "version"].iter().filter(|name| attribute.get(name).is_set()).count();
    match value_count {
        0 => errors.push(attribute.field.invalid("", EXACTLY_ONE_MESSAGE)),
        1 => {}
        _ => {
            const MEMBERS: [(&str, &str, &str); 8] = [
                ("int", "IntValue", "null"),
                ("bool", "BoolValue", "null"),
                ("string", "StringValue", "null"),
                ("version", "VersionValue", "null"),
                ("ints", "IntValues", "null"),
                ("bools", "BoolValues", "null"),
                ("strings", "StringValues", "null"),
                ("versions", "VersionValues", "null"),
            ];
            errors.push(attribute.invalid_struct(&MEMBERS, EXACTLY_ONE_MESSAGE));
        }
    }
}

/// Returns true for a semantic version such as `1.2.3-rc.1+build`.
fn is_semantic_version(text: &str) -> bool {
    let (rest, build) = text.split_once('+').map_or((text, None), |(rest, build)| (rest, Some(build)));
    let (core, prerelease) =
        rest.split_once('-').map_or((rest, None), |(core, prerelease)| (core, Some(prerelease)));
    let is_number = |part: &str| {
        !part.is_empty()
            && part.bytes().all(|b| b.is_ascii_digit())
            && (part == "0" || !part.starts_with('0'))
    };
    let is_identifier =
        |part: &str| !part.is_empty() && part.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-');
    let is_prerelease_identifier =
        |part: &str| is_identifier(part) && (is_number(part) || !part.bytes().all(|b| b.is_ascii_digit()));
    core.split('.').count() == 3
        && core.split('.').all(is_number)
        && prerelease.is_none_or(|prerelease| prerelease.split('.').all(is_prerelease_identifier))
        && build.is_none_or(|build| build.split('.').all(is_identifier))
}

/// Validates a capacity's request policy: either a list of amounts or a range with a step.
fn check_policy(policy: &FieldCursor<'_>, capacity: &FieldCursor<'_>, errors: &mut ErrorList) {
    let values = policy.get("validValues");
    let range = policy.get("validRange");
    let default = policy.get("default");
    let kind = match (!values.is_empty(), range.is_set()) {
        (true, true) => {
            errors.push(policy.forbidden("exactly one policy can be specified, cannot specify \"validValues\" and \"validRange\" at the same time"));
            return;
        }
        (true, false) => "validValues",
        (false, true) => "validRange",
        (false, false) => return,
    };

    let amount = |at: &FieldCursor<'_>| Quantity::from_json(at.value).ok().filter(|_| at.is_set());
    let capacity = amount(capacity).unwrap_or(Quantity::ZERO);
    let Some(default) = amount(&default) else {
        errors.push(default.required(&format!("required when {kind} is defined")));
        return;
    };

    if kind == "validRange" {
        check_range(&range, default, capacity, errors);
        return;
    }

    let amounts: Vec<Quantity> = values.items().filter_map(|item| amount(&item)).collect();
    for (at, pair) in amounts.windows(2).enumerate() {
        if pair[0] > pair[1] {
            let detail = "values must be sorted in ascending order";
            errors.push(values.field.index(at + 1).invalid(pair[1].to_string(), detail));
        }
    }

    let key = |item: &FieldCursor<'_>| amount(item).map_or(0, |amount| amount.value()).to_string();
    validate_set(&values, MAX_CHOICES, key, errors, |item, errors| {
        if amount(item).is_some_and(|amount| amount > capacity) {
            errors.push(item.invalid(format!("option is larger than capacity value: {capacity}")));
        }
    });

    if !amounts.contains(&default) {
        let detail = "default value is not valid according to the requestPolicy";
        errors.push(values.field.invalid(default.to_string(), detail));
    }
}

fn check_range(range: &FieldCursor<'_>, default: Quantity, capacity: Quantity, errors: &mut ErrorList) {
    let amount =
        |cursor: &FieldCursor<'_>| Quantity::from_json(cursor.value).ok().filter(|_| cursor.is_set());
    let [min_field, max_field, step] = ["min", "max", "step"].map(|name| range.get(name));
    let Some(min) = amount(&min_field) else {
        errors.push(min_field.required("required when validRange is defined"));
        return;
    };

    let mut check_order =
        |low: Quantity, high: Quantity, cursor: &FieldCursor<'_>, bad_value: Quantity, detail: String| {
            if low.cmp(&high) == Ordering::Greater {
                errors.push(cursor.field.invalid(bad_value.to_string(), detail));
            }
        };

    check_order(min, capacity, &min_field, min, format!("min is larger than capacity value: {capacity}"));
    check_order(min, default, &min_field, default, format!("default is less than min: {min}"));
    if let Some(max) = amount(&max_field) {
        check_order(min, max, &max_field, min, format!("min is larger than max: {max}"));
        check_order(max, capacity, &max_field, max, format!("max is larger than capacity value: {capacity}"));
        check_order(default, max, &max_field, default, format!("default is more than max: {max}"));
    }

    let Some(stride) = amount(&step) else { return };
    let first_step = min.plus(stride);
    check_order(
        first_step,
        capacity,
        &step,
        stride,
        format!("one step {first_step} is larger than capacity value: {capacity}"),
    );

    for value in [Some(default), amount(&max_field)].into_iter().flatten() {
        let remainder = value.value().wrapping_sub(min.value()).checked_rem(stride.value());
        // A zero step is reported as an error. Upstream would divide by it.
        if remainder != Some(0) {
            let detail = format!("value is not a multiple of a given step ({stride}) from ({min})");
            errors.push(step.field.invalid(value.to_string(), detail));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_semantic() {
        for (text, expected) in [
            ("1.2.3", true),
            ("1.2.3-rc.1+build.5", true),
            ("1.2.3+01", true),
            ("1.2", false),
            ("01.2.3", false),
            ("1.2.3-01", false),
            ("1.2.3-", false),
            ("1.2.3+", false),
            ("v1.2.3", false),
        ] {
            assert_eq!(is_semantic_version(text), expected, "{text}");
        }
    }
}
