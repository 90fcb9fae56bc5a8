//! Which IP families a Service has (KEP-563): what `ipFamilyPolicy`, `ipFamilies` and `clusterIPs` say of one
//! another, and what the cluster allows. Pure. IPv4 is the primary family of every cluster.
//!
//! Not here: choosing addresses (`service_allocation`); what an update may not change (`validation::service`).

use api_machinery::{Document, Field};
use serde_json::{Map, Value};

use super::service::is_headless;
use crate::validation::at::{At, Errors};
use crate::validation::service;

pub(super) const FAMILIES: &str = "spec.ipFamilies";
pub(super) const CLUSTER_IPS: &str = "spec.clusterIPs";
const POLICY: &str = "spec.ipFamilyPolicy";

/// Fills in policy and families. Afterwards, each address that is named has its family at the same index.
pub(super) fn settle(new: &mut Document, old: Option<&Document>, dual_stack: bool) -> Result<(), Errors> {
    // Whoever writes the endpoints by hand may give addresses of both families, whatever the cluster has.
    let by_hand =
        is_headless(new) && new.get("spec.selector").and_then(Value::as_object).is_none_or(Map::is_empty);
    let has_ipv6 = dual_stack || by_hand;
    let usual = if by_hand { "RequireDualStack" } else { "SingleStack" };
    let policy = new.get_str(POLICY).or_else(|| old?.get_str(POLICY)).unwrap_or(usual).to_owned();
    new.set(POLICY, policy.as_str());

    step(|errors| service::cluster_ips(&At::top(new, "spec"), old, errors))?;
    step(|errors| {
        fit_policy(new, old, &policy, errors);
        infer_from_addresses(new, has_ipv6, errors);
    })?;
    if !has_ipv6 {
        step(|errors| refuse_ipv6(new, &policy, errors))?;
    }
    let both = match new.get_array(FAMILIES).first() {
        Some(first) if first == "IPv6" => ["IPv6", "IPv4"],
        _ => ["IPv4", "IPv6"],
    };
    let count = if has_ipv6 && policy != "SingleStack" { 2 } else { 1 };
    new.set(FAMILIES, &both[..count]);
    Ok(())
}

/// The errors of one step are reported together, and no later step is taken.
fn step(check: impl FnOnce(&mut Errors)) -> Result<(), Errors> {
    let mut errors = Vec::new();
    check(&mut errors);
    if errors.is_empty() { Ok(()) } else { Err(errors) }
}

/// The second family and address go when the policy becomes `SingleStack`, and only then.
fn fit_policy(new: &mut Document, old: Option<&Document>, policy: &str, errors: &mut Errors) {
    for (path, one, several) in
        [(CLUSTER_IPS, "cluster IP", "cluster IPs"), (FAMILIES, "IP family", "IP families")]
    {
        let (now, before) = (new.get_array(path), old.map(|old| old.get_array(path)).unwrap_or_default());
        let why = match (policy == "SingleStack", now) {
            (true, [first, _]) if now == before => {
                new.set(path, vec![first.clone()]);
                continue;
            }
            (true, [_, _]) => {
                format!(
                    "must be 'RequireDualStack' or 'PreferDualStack' when multiple {several} are specified"
                )
            }
            (false, [_]) if before.len() > 1 => {
                format!("must be 'SingleStack' to release the secondary {one}")
            }
            _ => continue,
        };
        errors.push(Field::new(POLICY).invalid(policy, why));
    }
}

fn infer_from_addresses(new: &mut Document, has_ipv6: bool, errors: &mut Errors) {
    if is_headless(new) {
        return;
    }
    let (addresses, mut families) = (new.get_array(CLUSTER_IPS), new.get_array(FAMILIES).to_vec());
    for (at, address) in addresses.iter().enumerate().skip(families.len()) {
        let is_ipv6 = address.as_str().is_some_and(|text| text.contains(':'));
        if is_ipv6 && !has_ipv6 {
            let why = "IPv6 is not configured on this cluster";
            errors.push(Field::new(CLUSTER_IPS).index(at).invalid(Value::from(addresses), why));
        }
        families.push(if is_ipv6 { "IPv6" } else { "IPv4" }.into());
    }
    new.set(FAMILIES, families);
}

fn refuse_ipv6(new: &Document, policy: &str, errors: &mut Errors) {
    if policy == "RequireDualStack" {
        errors.push(
            Field::new(POLICY).invalid(policy, "this cluster is not configured for dual-stack services"),
        );
    }
    if let Some(at) = new.get_array(FAMILIES).iter().position(|family| family == "IPv6") {
        errors.push(Field::new(FAMILIES).index(at).invalid("IPv6", "not configured on this cluster"));
    }
}
