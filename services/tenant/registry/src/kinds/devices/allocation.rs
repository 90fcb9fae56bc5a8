//! Validates and authorizes a ResourceClaim's status: its allocated devices, its consumers and the device
//! status that drivers report.
//!
//! Upstream: `pkg/apis/resource/validation/validation.go` and
//! `pkg/registry/resource/resourceclaim/strategy.go`.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use api_kinds::FeatureGate;
use api_machinery::{Document, FieldPath};
use serde_json::Value;
use tenant_client::{AuthorizationTarget, RequestAttributes, UserInfo};

use super::{MAX_CONFIGS, MAX_REQUESTS, validate_admin_namespace};
use super::{
    RequestNames, check_data, check_opaque, items_up_to, validate_dns_label, validate_pool_name, validate_set,
};
use crate::kinds::csi::validate_driver_name;
use crate::strategy::WriteContext;
use crate::validation::cursor::{ErrorList, FieldCursor};
use crate::validation::{addresses, conditions, meta, names, scheduling};

const MAX_CONSUMERS: usize = 256;
const MAX_CONDITIONS: usize = 8;
const MAX_BINDING_CONDITIONS: usize = 4;
const MAX_ADDRESSES: usize = 16;
const NODE_NAME_EXTRA_KEY: &str = "authentication.kubernetes.io/node-name";

/// Returns `driver/pool/device`, followed by the share ID if there is one.
fn device_id(device: &FieldCursor<'_>) -> String {
    let [driver, pool, name, share] =
        ["driver", "pool", "device", "shareID"].map(|part| device.get(part).text());
    if share.is_empty() {
        format!("{driver}/{pool}/{name}")
    } else {
        format!("{driver}/{pool}/{name}/{share}")
    }
}

fn allocated_devices(claim: &Document) -> HashSet<String> {
    let results = FieldCursor::top(claim, "status").get("allocation").get("devices").get("results");
    results.items().map(|result| device_id(&result)).collect()
}

/// Removes the status entries of devices that are no longer allocated to the claim.
pub(super) fn drop_deallocated_device_status(new: &mut Document, old: &Document) {
    let allocated = allocated_devices(new);
    let deallocated: HashSet<String> =
        allocated_devices(old).into_iter().filter(|device| !allocated.contains(device)).collect();
    let Some(Value::Array(devices)) = new.get_mut("status.devices") else { return };
    let empty_path = FieldPath::default();
    devices.retain(|device| {
        !deallocated.contains(&device_id(&FieldCursor::new(Some(device), empty_path.clone())))
    });
    if devices.is_empty() {
        new.remove("status.devices");
    }
}

pub(super) fn validate_claim_status(new: &Document, old: &Document) -> ErrorList {
    let mut errors = ErrorList::new();
    let status = FieldCursor::top(new, "status");
    let old_status = FieldCursor::top(old, "status");

    let consumers = status.get("reservedFor");
    let uid_of = |consumer: &FieldCursor<'_>| consumer.get("uid").text().to_owned();
    validate_set(&consumers, MAX_CONSUMERS, uid_of, &mut errors, |consumer, errors| {
        for name in ["resource", "name", "uid"] {
            consumer.get(name).require(errors);
        }
    });

    let allocated_ids = allocated_devices(new);
    validate_set(&status.get("devices"), usize::MAX, device_id, &mut errors, |device, errors| {
        check_device(device, &allocated_ids, errors);
    });

    let allocation = status.get("allocation");
    let old_allocation = old_status.get("allocation");
    if !consumers.is_empty() {
        let old_consumers = old_status.get("reservedFor");
        let is_new = |consumer: FieldCursor<'_>| {
            !old_consumers.items().any(|existing| existing.value == consumer.value)
        };
        if !allocation.is_set() {
            errors.push(consumers.forbidden("may not be specified when `allocated` is not set"));
        } else if new.is_deleting() && consumers.items().take(MAX_CONSUMERS).any(is_new) {
            errors.push(consumers.forbidden(
                "new entries may not be added while `deallocationRequested` or `deletionTimestamp` are set",
            ));
        }
    }

    if allocation.is_set() && old_allocation.is_set() {
        errors.extend(meta::check_immutable(
            Some(allocation.value),
            Some(old_allocation.value),
            &allocation.field,
        ));
    } else if allocation.is_set() {
        let requests = RequestNames::from_devices(&FieldCursor::top(new, "spec").get("devices"));
        check_allocation(&allocation, &requests, &mut errors);
    }
    errors
}

fn check_device(device: &FieldCursor<'_>, allocated_ids: &HashSet<String>, errors: &mut ErrorList) {
    validate_driver_name(&device.get("driver"), errors);
    validate_pool_name(&device.get("pool"), errors);
    validate_dns_label(&device.get("device"), errors);
    validate_share_id(&device.get("shareID"), errors);

    let id = device_id(device);
    if !allocated_ids.contains(&id) {
        errors.push(device.field.invalid(id, "must be an allocated device in the claim"));
    }

    let device_conditions = device.get("conditions");
    if device_conditions.len() > MAX_CONDITIONS {
        errors.push(device_conditions.field.too_many(device_conditions.len(), MAX_CONDITIONS));
    }
    conditions::validate(&device_conditions, errors);

    let data = device.get("data");
    if data.is_set() {
        check_data(&data, errors);
    }

    let network = device.get("networkData");
    for (name, max) in [("interfaceName", 256), ("hardwareAddress", 128)] {
        let cursor = network.get(name);
        if cursor.text().len() > max {
            errors.push(cursor.field.too_long(max));
        }
    }
    let text_of = |cursor: &FieldCursor<'_>| cursor.text().to_owned();
    validate_set(&network.get("ips"), MAX_ADDRESSES, text_of, errors, |address, errors| {
        address.report_invalid(errors, addresses::interface(address.text()));
    });
}

fn validate_share_id(id: &FieldCursor<'_>, errors: &mut ErrorList) {
    if !id.is_set() {
        return;
    }
    let text = id.text();
    if let Err(cause) = uuid::Uuid::try_parse(text) {
        errors.push(id.invalid(format!("error validating uid: {cause}")));
    } else if text.len() != 36 || text.bytes().any(|b| b.is_ascii_uppercase()) {
        errors.push(id.invalid("uid must be in RFC 4122 normalized form, `xxxxxxxx-xxxx-xxxx-xxxx-xxxxxxxxxxxx` with lowercase hexadecimal characters"));
    }
}

fn check_allocation(allocation: &FieldCursor<'_>, requests: &RequestNames<'_>, errors: &mut ErrorList) {
    let devices = allocation.get("devices");
    for result in items_up_to(&devices.get("results"), MAX_REQUESTS, errors) {
        requests.check(&result.get("request"), errors);
        validate_driver_name(&result.get("driver"), errors);
        validate_pool_name(&result.get("pool"), errors);
        validate_dns_label(&result.get("device"), errors);
        validate_binding_conditions(&result, errors);
        validate_share_id(&result.get("shareID"), errors);
    }
    // The list holds the configurations of both the class and the claim.
    for config in items_up_to(&devices.get("config"), 2 * MAX_CONFIGS, errors) {
        config.get("source").must_be_one_of(errors, &["FromClaim", "FromClass"]);
        requests.check_all(&config.get("requests"), errors);
        check_opaque(&config.get("opaque"), errors);
    }
    let nodes = allocation.get("nodeSelector");
    if nodes.is_set() {
        scheduling::validate_node_selector(&nodes, errors);
    }
}

/// Validates the conditions that must be true before a device is used and those that signal failure. Both
/// lists must be set, or neither.
pub(super) fn validate_binding_conditions(device: &FieldCursor<'_>, errors: &mut ErrorList) {
    let success_conditions = device.get("bindingConditions");
    let failure_conditions = device.get("bindingFailureConditions");
    for list in [&success_conditions, &failure_conditions] {
        for condition in items_up_to(list, MAX_BINDING_CONDITIONS, errors) {
            condition.report_invalid(errors, names::qualified_name(condition.text()));
        }
    }

    for list in [&success_conditions, &failure_conditions] {
        let mut seen = HashSet::new();
        errors.extend(
            list.items()
                .filter(|condition| !seen.insert(condition.text()))
                .map(|condition| condition.duplicate()),
        );
    }

    let success_names: HashSet<&str> = success_conditions.items().map(|condition| condition.text()).collect();
    for condition in failure_conditions.items().filter(|condition| success_names.contains(condition.text())) {
        errors.push(condition.invalid("bindingFailureConditions must not overlap with bindingConditions"));
    }

    for (missing, other, detail) in [
        (
            &success_conditions,
            &failure_conditions,
            "bindingConditions are required to use bindingFailureConditions",
        ),
        (
            &failure_conditions,
            &success_conditions,
            "bindingFailureConditions are required to use bindingConditions",
        ),
    ] {
        if missing.is_empty() && !other.is_empty() {
            errors.push(missing.field.invalid(missing.value.clone(), detail));
        }
    }
}

/// Checks the permissions for a status update. Changing the allocation needs `resourceclaims/binding`, and
/// changing a device's status needs `resourceclaims/driver`.
///
/// Upstream: `pkg/registry/resource/utils.go`.
pub(super) fn authorize(write_ctx: &WriteContext<'_>, new: &Document, old: &Document) -> ErrorList {
    let mut errors = ErrorList::new();
    let status = FieldCursor::top(new, "status");
    let old_status = FieldCursor::top(old, "status");

    let admin_access_field = |status: &FieldCursor<'_>| {
        let results = status.get("allocation").get("devices").get("results");
        results
            .items()
            .map(|result| result.get("adminAccess"))
            .find(FieldCursor::flag)
            .map(|cursor| cursor.field)
    };
    if let Some(field) = admin_access_field(&status).filter(|_| admin_access_field(&old_status).is_none()) {
        errors.extend(validate_admin_namespace(write_ctx, new, &field));
    }

    if !write_ctx.emulation_version.has(FeatureGate::DraResourceClaimGranularStatusAuthorization) {
        return errors;
    }

    let is_allowed = |verb: &str, subresource: &str, namespace: &str, name: &str| {
        let target = AuthorizationTarget::Resource {
            group: write_ctx.requested.group.to_string(),
            version: write_ctx.requested.version.to_string(),
            resource: write_ctx.requested.resource.to_string(),
            subresource: subresource.to_owned(),
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        };
        let access = RequestAttributes { verb: verb.to_owned(), target, ..RequestAttributes::default() };
        write_ctx.lookup.authorizer().authorize(write_ctx.user, &access).is_allowed()
    };
    errors.extend(check_permissions(write_ctx.user, write_ctx.verb, new, old, is_allowed));
    errors
}

/// Returns an error for each missing permission. `is_allowed` takes a verb, a subresource of
/// `resourceclaims`, a namespace and a name.
fn check_permissions(
    user: &UserInfo,
    verb: &str,
    new: &Document,
    old: &Document,
    is_allowed: impl Fn(&str, &str, &str, &str) -> bool,
) -> ErrorList {
    let mut errors = ErrorList::new();
    let status = FieldCursor::top(new, "status");
    let old_status = FieldCursor::top(old, "status");

    let denial = |verb: &str, subresource: &str| {
        format!(
            "is forbidden: User {:?} cannot {verb} resource \"resourceclaims/{subresource}\" in API group \"resource.k8s.io\"",
            user.name
        )
    };

    let has_changed = |part: &str| status.get(part).value != old_status.get(part).value;
    if (has_changed("allocation") || has_changed("reservedFor")) && !is_allowed(verb, "binding", "", "") {
        let detail = format!(
            "changing status.allocation or status.reservedFor requires resource=\"resourceclaims/binding\", verb=\"{verb}\" permission: resourceclaims.resource.k8s.io {} at the cluster scope",
            denial(verb, "binding")
        );
        errors.push(status.get("allocation").forbidden(detail));
    }

    if !status.get("allocation").is_set() {
        return errors;
    }

    let mut verbs = vec![format!("arbitrary-node:{verb}")];
    if is_on_associated_node(user, &status) {
        verbs.insert(0, format!("associated-node:{verb}"));
    }
    let namespace = new.namespace();
    // A valid claim cannot have more drivers than this.
    for driver in changed_drivers(&status, &old_status).into_iter().take(2 * MAX_REQUESTS) {
        if !verbs.iter().any(|verb| is_allowed(verb, "driver", namespace, driver)) {
            let detail = format!(
                "changing status.devices requires resource=\"resourceclaims/driver\", verb=\"[{}]\" permission: resourceclaims.resource.k8s.io {driver:?} {} in the namespace {namespace:?}",
                verbs.join(" "),
                denial(&verbs[0], "driver")
            );
            errors.push(status.get("devices").forbidden(detail));
        }
    }
    errors
}

/// Returns the drivers whose device status has changed.
fn changed_drivers<'a>(status: &FieldCursor<'a>, old_status: &FieldCursor<'a>) -> BTreeSet<&'a str> {
    let by_id = |status: &FieldCursor<'a>| -> BTreeMap<String, FieldCursor<'a>> {
        status.get("devices").items().map(|device| (device_id(&device), device)).collect()
    };
    let new_devices = by_id(status);
    let old_devices = by_id(old_status);
    let differs = |(id, device): (&String, &FieldCursor<'a>), other: &BTreeMap<String, FieldCursor<'a>>| {
        other.get(id).is_none_or(|other| other.value != device.value).then(|| device.get("driver").text())
    };
    let changed = new_devices.iter().filter_map(|entry| differs(entry, &old_devices));
    changed.chain(old_devices.iter().filter_map(|entry| differs(entry, &new_devices))).collect()
}

/// Returns true if the user is a service account whose token is bound to the one node that has the claim's
/// devices.
fn is_on_associated_node(user: &UserInfo, status: &FieldCursor<'_>) -> bool {
    let terms = status.get("allocation").get("nodeSelector").get("nodeSelectorTerms");
    let Some(term) = terms.items().next().filter(|_| terms.len() == 1) else { return false };
    let fields = term.get("matchFields");
    let Some(field) = fields.items().next().filter(|_| fields.len() == 1) else { return false };
    let values = field.get("values");
    let is_one_node = term.get("matchExpressions").is_empty()
        && field.get("key").text() == "metadata.name"
        && field.get("operator").text() == "In"
        && values.len() == 1;
    let node = values.items().next().map(|value| value.text()).unwrap_or_default();
    let bound = user.extra.get(NODE_NAME_EXTRA_KEY).map(Vec::as_slice).unwrap_or_default();
    is_one_node
        && !node.is_empty()
        && user.name.starts_with("system:serviceaccount:")
        && matches!(bound, [only] if only == node)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn status_changes_need_upstream_verbs() {
        let on_node = json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["n1"]}]});
        let allocation = json!({"nodeSelector": {"nodeSelectorTerms": [on_node]}});
        let claim = |status: Value| {
            Document::from_value(json!({"metadata": {"namespace": "d"}, "status": status})).unwrap()
        };
        let old = claim(json!({"allocation": allocation}));
        let reported = claim(json!({"allocation": allocation, "devices": [{"driver": "x.io"}]}));
        let reserved = claim(json!({"allocation": allocation, "reservedFor": [{"uid": "p"}]}));

        for (new, verb, node, granted, expected) in [
            (&reported, "update", "n1", "associated-node:update driver d/x.io", true),
            (&reported, "patch", "n1", "associated-node:patch driver d/x.io", true),
            (&reported, "update", "n1", "arbitrary-node:update driver d/x.io", true),
            (&reported, "update", "n2", "arbitrary-node:update driver d/x.io", true),
            (&reported, "update", "n2", "associated-node:update driver d/x.io", false),
            (&reported, "patch", "n1", "associated-node:update driver d/x.io", false),
            (&reported, "update", "n1", "associated-node:update driver d/y.io", false),
            (&reported, "update", "n1", "update driver d/x.io", false),
            (&reserved, "patch", "n1", "patch binding /", true),
            (&reserved, "patch", "n1", "update binding /", false),
            (&old, "update", "n1", "", true),
        ] {
            let mut user = UserInfo { name: "system:serviceaccount:d:x".to_owned(), ..UserInfo::default() };
            user.extra.insert(NODE_NAME_EXTRA_KEY.to_owned(), vec![node.to_owned()]);
            let is_allowed = |verb: &str, subresource: &str, namespace: &str, name: &str| {
                format!("{verb} {subresource} {namespace}/{name}") == granted
            };
            let errors = check_permissions(&user, verb, new, &old, is_allowed);
            assert_eq!(errors.is_empty(), expected, "{verb} from {node} with {granted}");
        }
    }
}
