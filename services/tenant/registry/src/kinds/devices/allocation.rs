//! Validates and authorizes a ResourceClaim's status: its allocated devices, its consumers and the device
//! status that drivers report.
//!
//! Upstream: `pkg/apis/resource/validation/validation.go` and
//! `pkg/registry/resource/resourceclaim/strategy.go`.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use api_machinery::{Document, FieldPath};
use serde_json::Value;
use tenant_client::{AuthorizationTarget, RequestAttributes};

use super::{MAX_CONFIGS, MAX_REQUESTS, admin_namespace};
use super::{RequestNames, check_data, check_opaque, items_up_to, label, pool_name, validate_set};
use crate::kinds::csi::driver_name;
use crate::strategy::WriteContext;
use crate::validation::cursor::{ErrorList, FieldCursor};
use crate::validation::{addresses, conditions, meta, names, scheduling};

const MAX_USERS: usize = 256;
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
    let now = allocated_devices(new);
    let deallocated: HashSet<String> =
        allocated_devices(old).into_iter().filter(|device| !now.contains(device)).collect();
    let Some(Value::Array(devices)) = new.get_mut("status.devices") else { return };
    let nowhere = FieldPath::default();
    devices
        .retain(|device| !deallocated.contains(&device_id(&FieldCursor::new(Some(device), nowhere.clone()))));
    if devices.is_empty() {
        new.remove("status.devices");
    }
}

pub(super) fn check(new: &Document, old: &Document) -> ErrorList {
    let mut errors = Vec::new();
    let (status, before) = (FieldCursor::top(new, "status"), FieldCursor::top(old, "status"));
    let users = status.get("reservedFor");
    let uid_of = |user: &FieldCursor<'_>| user.get("uid").text().to_owned();
    validate_set(&users, MAX_USERS, uid_of, &mut errors, |user, errors| {
        for name in ["resource", "name", "uid"] {
            user.get(name).require(errors);
        }
    });
    let allocated_ids = allocated_devices(new);
    validate_set(&status.get("devices"), usize::MAX, device_id, &mut errors, |device, errors| {
        check_device(device, &allocated_ids, errors);
    });
    let (allocation, allocated) = (status.get("allocation"), before.get("allocation"));
    if !users.is_empty() {
        let known = before.get("reservedFor");
        let is_new = |user: FieldCursor<'_>| !known.items().any(|one| one.value == user.value);
        if !allocation.is_set() {
            errors.push(users.forbidden("may not be specified when `allocated` is not set"));
        } else if new.is_deleting() && users.items().any(is_new) {
            errors.push(users.forbidden(
                "new entries may not be added while `deallocationRequested` or `deletionTimestamp` are set",
            ));
        }
    }
    if allocation.is_set() && allocated.is_set() {
        errors.extend(meta::immutable(Some(allocation.value), Some(allocated.value), &allocation.field));
    } else if allocation.is_set() {
        let requests = RequestNames::from_devices(&FieldCursor::top(new, "spec").get("devices"));
        check_allocation(&allocation, &requests, &mut errors);
    }
    errors
}

fn check_device(device: &FieldCursor<'_>, allocated_ids: &HashSet<String>, errors: &mut ErrorList) {
    driver_name(&device.get("driver"), errors);
    pool_name(&device.get("pool"), errors);
    label(&device.get("device"), errors);
    share_id(&device.get("shareID"), errors);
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
        let at = network.get(name);
        if at.text().len() > max {
            errors.push(at.field.too_long(max));
        }
    }
    let text_of = |at: &FieldCursor<'_>| at.text().to_owned();
    validate_set(&network.get("ips"), MAX_ADDRESSES, text_of, errors, |address, errors| {
        address.report_invalid(errors, addresses::interface(address.text()));
    });
}

fn share_id(id: &FieldCursor<'_>, errors: &mut ErrorList) {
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
        driver_name(&result.get("driver"), errors);
        pool_name(&result.get("pool"), errors);
        label(&result.get("device"), errors);
        binding_conditions(&result, errors);
        share_id(&result.get("shareID"), errors);
    }
    // The list holds the configurations of both the class and the claim.
    for config in items_up_to(&devices.get("config"), 2 * MAX_CONFIGS, errors) {
        config.get("source").must_be_one_of(errors, &["FromClaim", "FromClass"]);
        requests.check_all(&config.get("requests"), errors);
        check_opaque(&config.get("opaque"), errors);
    }
    let nodes = allocation.get("nodeSelector");
    if nodes.is_set() {
        scheduling::node_selector(&nodes, errors);
    }
}

/// Validates the conditions that must be true before a device is used and those that signal failure. Both
/// lists must be set, or neither.
pub(super) fn binding_conditions(device: &FieldCursor<'_>, errors: &mut ErrorList) {
    let (good, bad) = (device.get("bindingConditions"), device.get("bindingFailureConditions"));
    for list in [&good, &bad] {
        for one in items_up_to(list, MAX_BINDING_CONDITIONS, errors) {
            one.report_invalid(errors, names::qualified_name(one.text()));
        }
    }
    for list in [&good, &bad] {
        let mut seen = HashSet::new();
        errors.extend(list.items().filter(|one| !seen.insert(one.text())).map(|one| one.duplicate()));
    }
    let all: HashSet<&str> = good.items().map(|one| one.text()).collect();
    for one in bad.items().filter(|one| all.contains(one.text())) {
        errors.push(one.invalid("bindingFailureConditions must not overlap with bindingConditions"));
    }
    for (missing, other, detail) in [
        (&good, &bad, "bindingConditions are required to use bindingFailureConditions"),
        (&bad, &good, "bindingFailureConditions are required to use bindingConditions"),
    ] {
        if missing.is_empty() && !other.is_empty() {
            errors.push(missing.field.invalid(missing.value.clone(), detail));
        }
    }
}

/// Checks the permissions for a status update. Changing the allocation needs `resourceclaims/binding`, and
/// changing a device's status needs `resourceclaims/driver`.
pub(super) fn authorize(write_ctx: &WriteContext<'_>, new: &Document, old: &Document) -> ErrorList {
    let mut errors = Vec::new();
    let (status, before) = (FieldCursor::top(new, "status"), FieldCursor::top(old, "status"));
    let admin = |status: &FieldCursor<'_>| {
        let results = status.get("allocation").get("devices").get("results");
        results.items().map(|result| result.get("adminAccess")).find(FieldCursor::flag).map(|at| at.field)
    };
    if let Some(field) = admin(&status).filter(|_| admin(&before).is_none()) {
        errors.extend(admin_namespace(write_ctx, new, &field));
    }
    let moved = |part: &str| status.get(part).value != before.get(part).value;
    if (moved("allocation") || moved("reservedFor")) && !is_allowed(write_ctx, &[""], "binding", "", "") {
        let detail = "changing status.allocation or status.reservedFor requires resource=\"resourceclaims/binding\", verb=\"update\" permission";
        errors.push(status.get("allocation").forbidden(detail));
    }
    if !status.get("allocation").is_set() {
        return errors;
    }
    // A driver on the claim's own node may use the narrower `associated-node-` verbs.
    let prefixes: &[&str] = if is_on_associated_node(write_ctx, &status) {
        &["associated-node-", "arbitrary-node-"]
    } else {
        &["arbitrary-node-"]
    };
    // A valid claim cannot have more drivers than this.
    for driver in changed_drivers(&status, &before).into_iter().take(2 * MAX_REQUESTS) {
        if !is_allowed(write_ctx, prefixes, "driver", new.namespace(), driver) {
            let verbs: Vec<String> = prefixes.iter().map(|prefix| format!("{prefix}update")).collect();
            let detail = format!(
                "changing status.devices requires resource=\"resourceclaims/driver\", verb=\"[{}]\" permission for {driver:?}",
                verbs.join(" ")
            );
            errors.push(status.get("devices").forbidden(detail));
        }
    }
    errors
}

/// Returns true if the user may update or patch. The two verbs are equally powerful.
fn is_allowed(
    write_ctx: &WriteContext<'_>,
    prefixes: &[&str],
    subresource: &str,
    namespace: &str,
    name: &str,
) -> bool {
    let verbs = prefixes.iter().flat_map(|prefix| ["update", "patch"].map(|verb| format!("{prefix}{verb}")));
    verbs.into_iter().any(|verb| {
        let target = AuthorizationTarget::Resource {
            group: write_ctx.requested.group.to_string(),
            version: write_ctx.requested.version.to_string(),
            resource: write_ctx.requested.resource.to_string(),
            subresource: subresource.to_owned(),
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        };
        let access = RequestAttributes { verb, target, ..RequestAttributes::default() };
        write_ctx.lookup.authorizer().authorize(write_ctx.user, &access).is_allowed()
    })
}

/// Returns the drivers whose device status has changed.
fn changed_drivers<'a>(status: &FieldCursor<'a>, before: &FieldCursor<'a>) -> BTreeSet<&'a str> {
    let by_id = |status: &FieldCursor<'a>| -> BTreeMap<String, FieldCursor<'a>> {
        status.get("devices").items().map(|device| (device_id(&device), device)).collect()
    };
    let (now, then) = (by_id(status), by_id(before));
    let differs = |(id, device): (&String, &FieldCursor<'a>), other: &BTreeMap<String, FieldCursor<'a>>| {
        other.get(id).is_none_or(|other| other.value != device.value).then(|| device.get("driver").text())
    };
    let changed = now.iter().filter_map(|entry| differs(entry, &then));
    changed.chain(then.iter().filter_map(|entry| differs(entry, &now))).collect()
}

/// Returns true if the user is a service account whose token is bound to the one node that has the claim's
/// devices.
fn is_on_associated_node(write_ctx: &WriteContext<'_>, status: &FieldCursor<'_>) -> bool {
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
    let bound = write_ctx.user.extra.get(NODE_NAME_EXTRA_KEY).map(Vec::as_slice).unwrap_or_default();
    is_one_node
        && !node.is_empty()
        && write_ctx.user.name.starts_with("system:serviceaccount:")
        && matches!(bound, [only] if only == node)
}
