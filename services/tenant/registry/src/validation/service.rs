//! Validates Services and their updates.
//!
//! Upstream: `validateService` and related functions in `pkg/apis/core/validation/validation.go`, and
//! `pkg/api/service/warnings.go`.

use std::collections::HashSet;
use std::net::IpAddr;

use api_machinery::{Document, FieldPath};
use serde_json::{Value, json};

use super::cursor::{ErrorList, FieldCursor, items_up_to};
use super::{addresses, handlers, meta, names};
use crate::kinds::service::{
    externally_accessible, is_headless, needs_cluster_ip, needs_health_port, service_type,
};

const PROTOCOLS: [&str; 3] = ["SCTP", "TCP", "UDP"];
/// Maximum number of ports. This limit is not upstream's. The port list is repeated for every pod whose
/// target ports differ from the others'.
const MAX_PORTS: usize = 1000;
/// Upstream's limit on session affinity: one day.
const MAX_AFFINITY_SECONDS: i64 = 86_400;
const OLD_HINTS: &str = "service.kubernetes.io/topology-aware-hints";
const HINTS: &str = "service.kubernetes.io/topology-mode";
const SOURCE_RANGES: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";
const IMMUTABLE_ONCE_SET: &str = "may not change once set";
const LOAD_BALANCER_ONLY: &str = "may only be used when `type` is 'LoadBalancer'";

pub(crate) fn validate(new: &Document, old: Option<&Document>) -> ErrorList {
    let spec = FieldCursor::top(new, "spec");
    let kind = service_type(new);
    let mut errors = Vec::new();
    if let (Some(now), Some(before)) = (new.annotation(HINTS), new.annotation(OLD_HINTS))
        && now != before
    {
        let detail = format!("must match annotations[{OLD_HINTS}] when both are specified");
        errors.push(FieldPath::new("metadata.annotations").key(HINTS).invalid(now, detail));
    }
    let ports = spec.get("ports");
    if ports.is_empty() && !is_headless(new) && kind != "ExternalName" {
        errors.push(ports.required(""));
    }
    match kind {
        "LoadBalancer" | "NodePort" if is_headless(new) => {
            let detail = format!("may not be set to 'None' for {kind} services");
            errors.push(spec.field.child("clusterIPs").index(0).invalid("None", detail));
        }
        "ExternalName" => {
            for name in ["clusterIPs", "ipFamilies", "ipFamilyPolicy"].map(|name| spec.get(name)) {
                if !name.is_empty() {
                    errors.push(name.forbidden("may not be set for ExternalName services"));
                }
            }
            let name = spec.get("externalName");
            let text = name.text().strip_suffix('.').unwrap_or(name.text());
            if text.is_empty() {
                errors.push(name.required(""));
            } else {
                errors.extend(
                    names::dns_subdomain(text).into_iter().map(|detail| name.field.invalid(text, detail)),
                );
            }
        }
        _ => {}
    }
    self::ports(&ports, kind, &mut errors);
    errors.extend(meta::labels(Some(spec.get("selector").value), &spec.get("selector").field));
    affinity(&spec, &mut errors);
    if kind != "ExternalName" {
        cluster_ips(&spec, old, &mut errors);
    }
    for ip in spec.get("externalIPs").items() {
        let reasons = addresses::ip(ip.text());
        if reasons.is_empty() {
            validate_non_special_ip(&ip, &mut errors);
        }
        ip.report_invalid(&mut errors, reasons);
    }
    spec.get("type").must_be_one_of(&mut errors, &["ClusterIP", "ExternalName", "LoadBalancer", "NodePort"]);
    source_ranges(new, &spec, kind, &mut errors);
    if kind != "LoadBalancer" {
        spec.get("allocateLoadBalancerNodePorts").forbid(&mut errors, LOAD_BALANCER_ONLY);
        spec.get("loadBalancerClass").forbid(&mut errors, LOAD_BALANCER_ONLY);
    } else if spec.get("loadBalancerClass").is_set() {
        let class = spec.get("loadBalancerClass");
        class.report_invalid(&mut errors, names::qualified_name(class.text()));
    }
    traffic(new, &spec, &mut errors);
    errors
}

fn ports(ports: &FieldCursor<'_>, kind: &str, errors: &mut ErrorList) {
    let several = ports.len() > 1;
    let (mut names_seen, mut seen, mut nodes) = (HashSet::new(), HashSet::new(), HashSet::new());
    for port in items_up_to(ports, MAX_PORTS, errors) {
        let (name, number) = (port.get("name"), port.get("port"));
        let protocol = port.get("protocol");
        if !name.is_empty() {
            name.report_invalid(errors, names::dns_label(name.text()));
            if !names_seen.insert(name.text()) {
                errors.push(name.duplicate());
            }
        } else if several {
            errors.push(name.required(""));
        }
        errors.extend(
            names::port_number(number.number()).into_iter().map(|detail| number.invalid_number(detail)),
        );
        protocol.must_be_one_of(errors, &PROTOCOLS);
        handlers::port_or_name(&port.get("targetPort"), errors);
        let app = port.get("appProtocol");
        if app.is_set() {
            app.report_invalid(errors, names::qualified_name(app.text()));
        }
        let node = port.get("nodePort");
        if node.number() != 0 {
            if kind == "ClusterIP" {
                errors.push(node.forbidden("may not be used when `type` is 'ClusterIP'"));
            }
            if !nodes.insert((node.number(), protocol.text())) {
                errors.push(node.duplicate());
            }
        }
        if !seen.insert((number.number(), protocol.text())) {
            let shown = json!({"port": number.number(), "protocol": protocol.text(), "targetPort": 0});
            errors.push(port.field.duplicate(shown));
        }
    }
}

fn affinity(spec: &FieldCursor<'_>, errors: &mut ErrorList) {
    let (kind, config) = (spec.get("sessionAffinity"), spec.get("sessionAffinityConfig"));
    kind.must_be_one_of(errors, &["ClientIP", "None"]);
    if kind.text() != "ClientIP" {
        return;
    }
    let seconds = config.get("clientIP").get("timeoutSeconds");
    if !(1..=MAX_AFFINITY_SECONDS).contains(&seconds.number()) {
        let detail = format!("must be greater than 0 and less than {MAX_AFFINITY_SECONDS}");
        errors.push(seconds.invalid_number(detail));
    }
}

pub(crate) fn cluster_ips(spec: &FieldCursor<'_>, old: Option<&Document>, errors: &mut ErrorList) {
    let (single, all, families) = (spec.get("clusterIP"), spec.get("clusterIPs"), spec.get("ipFamilies"));
    match all.items().next() {
        None if !single.is_empty() => errors.push(all.required("")),
        Some(_) if single.is_empty() => {
            errors.push(all.invalid("must be empty when `clusterIP` is not specified"));
        }
        Some(first) if first.text() != single.text() => {
            errors.push(all.invalid("first value must match `clusterIP`"));
        }
        _ => {}
    }
    let mut seen = HashSet::new();
    for family in families.items() {
        family.one_of(errors, &["IPv4", "IPv6"]);
        if !seen.insert(family.text()) {
            errors.push(family.duplicate());
        }
    }
    spec.get("ipFamilyPolicy").one_of(errors, &["PreferDualStack", "RequireDualStack", "SingleStack"]);
    let found = errors.len();
    let before = old.map(|old| old.get_array("spec.clusterIPs")).unwrap_or_default();
    for (index, ip) in all.items().enumerate() {
        if index == 0 && ip.text() == "None" {
            if all.len() > 1 {
                errors.push(all.invalid("'None' must be the first and only value"));
            }
        } else if !before.contains(ip.value) {
            ip.report_invalid(errors, addresses::ip(ip.text()));
        }
    }
    if errors.len() > found {
        return;
    }
    if all.len() > 2 {
        errors.push(all.invalid("may only hold up to 2 values"));
    }
    let six = |ip: &FieldCursor<'_>| ip.text().contains(':');
    let kinds: HashSet<bool> = all.items().map(|ip| six(&ip)).collect();
    if all.len() > 1 && kinds.len() < 2 {
        errors.push(all.invalid("may specify no more than one IP for each IP family"));
    }
    for (index, (ip, family)) in all.items().zip(families.items()).enumerate() {
        let is = if six(&ip) { "IPv6" } else { "IPv4" };
        if ip.text() != "None" && matches!(family.text(), "IPv4" | "IPv6") && family.text() != is {
            let detail = format!("expected an {} value as indicated by `ipFamilies[{index}]`", family.text());
            errors.push(ip.invalid(detail));
        }
    }
}

/// Rejects unspecified, loopback and link-local addresses for endpoints and external IPs.
pub(crate) fn validate_non_special_ip(at: &FieldCursor<'_>, errors: &mut ErrorList) {
    let Some(ip) = addresses::parse_ip_lenient(at.text()) else {
        errors.push(at.invalid("must be a valid IP address"));
        return;
    };
    let (link_local, link_local_multicast) = match ip {
        IpAddr::V4(four) => (four.is_link_local(), four.octets()[..3] == [224, 0, 0]),
        IpAddr::V6(six) => (six.segments()[0] & 0xffc0 == 0xfe80, six.segments()[0] & 0xff0f == 0xff02),
    };
    let checks = [
        (ip.is_unspecified(), format!("may not be unspecified ({})", at.text())),
        (ip.is_loopback(), "may not be in the loopback range (127.0.0.0/8, ::1/128)".to_owned()),
        (link_local, "may not be in the link-local range (169.254.0.0/16, fe80::/10)".to_owned()),
        (
            link_local_multicast,
            "may not be in the link-local multicast range (224.0.0.0/24, ff02::/10)".to_owned(),
        ),
    ];
    errors.extend(checks.into_iter().filter(|(is, _)| *is).map(|(_, detail)| at.invalid(detail)));
}

fn source_ranges(new: &Document, spec: &FieldCursor<'_>, kind: &str, errors: &mut ErrorList) {
    let ranges = spec.get("loadBalancerSourceRanges");
    // Upstream capitalizes this field name in errors.
    let field = spec.field.child("LoadBalancerSourceRanges");
    if !ranges.is_empty() {
        if kind != "LoadBalancer" {
            errors.push(field.forbidden(LOAD_BALANCER_ONLY));
        }
        for (index, range) in ranges.items().map(|range| range.text().trim()).enumerate() {
            errors.extend(
                addresses::cidr(range).into_iter().map(|detail| field.index(index).invalid(range, detail)),
            );
        }
    } else if let Some(text) = new.annotation(SOURCE_RANGES) {
        let field = FieldPath::new("metadata.annotations").key(SOURCE_RANGES);
        if kind != "LoadBalancer" {
            errors.push(field.forbidden(LOAD_BALANCER_ONLY));
        }
        let ranges = text.split(',').map(str::trim).filter(|_| !text.trim().is_empty());
        for range in ranges {
            errors.extend(addresses::cidr(range).into_iter().map(|detail| field.invalid(range, detail)));
        }
    }
}

fn traffic(new: &Document, spec: &FieldCursor<'_>, errors: &mut ErrorList) {
    let (external, internal) = (spec.get("externalTrafficPolicy"), spec.get("internalTrafficPolicy"));
    if externally_accessible(new) {
        external.must_be_one_of(errors, &["Cluster", "Local"]);
    } else if !external.is_empty() {
        errors.push(external.invalid("may only be set for externally-accessible services"));
    }
    let health = spec.get("healthCheckNodePort");
    if !needs_health_port(new) {
        if health.number() != 0 {
            let detail =
                "may only be set when `type` is 'LoadBalancer' and `externalTrafficPolicy` is 'Local'";
            errors.push(health.invalid(detail));
        }
    } else if health.number() == 0 {
        errors.push(health.required(""));
    } else {
        health.report_invalid(errors, names::port_number(health.number()));
    }
    internal.one_of(errors, &["Cluster", "Local"]);
    let distributions = ["PreferClose", "PreferSameZone", "PreferSameNode"];
    spec.get("trafficDistribution").one_of(errors, &distributions);
}

pub(crate) fn validate_update(new: &Document, old: &Document) -> ErrorList {
    let mut errors = Vec::new();
    let (spec, before) = (FieldCursor::top(new, "spec"), FieldCursor::top(old, "spec"));
    if needs_cluster_ip(old) && needs_cluster_ip(new) {
        if !(is_headless(old) && is_headless(new)) {
            validate_primary_unchanged(&spec, &before, "clusterIPs", "clusterIP", &mut errors);
        }
        if !is_headless(old) && !is_headless(new) {
            validate_primary_unchanged(&spec, &before, "ipFamilies", "ipFamily", &mut errors);
        }
    }
    if service_type(old) == "LoadBalancer" && service_type(new) == "LoadBalancer" {
        let class = spec.get("loadBalancerClass");
        if class.value != before.get("loadBalancerClass").value {
            errors.push(class.field.invalid(class.value.clone(), IMMUTABLE_ONCE_SET));
        }
    }
    let health = spec.get("healthCheckNodePort");
    if needs_health_port(old)
        && needs_health_port(new)
        && health.value != before.get("healthCheckNodePort").value
    {
        errors.push(health.forbidden("field is immutable"));
    }
    errors.extend(validate(new, Some(old)));
    errors
}

/// Checks that the primary value is unchanged. A secondary value may be added, or removed if the policy is
/// `SingleStack`.
fn validate_primary_unchanged(
    spec: &FieldCursor<'_>,
    before: &FieldCursor<'_>,
    name: &str,
    one: &str,
    errors: &mut ErrorList,
) {
    let (now, then) = (spec.get(name), before.get(name));
    let first = |at: &FieldCursor<'_>| at.items().next().map(|first| first.text().to_owned());
    if now.len() == then.len() {
        for (index, (now_one, then_one)) in now.items().zip(then.items()).enumerate() {
            if now_one.text() != then_one.text() {
                // For `ipFamilies`, upstream always reports index 0.
                let index = if name == "clusterIPs" { index } else { 0 };
                errors.push(now.field.index(index).invalid(now.value.clone(), IMMUTABLE_ONCE_SET));
            }
        }
        return;
    }
    if now.is_empty() {
        let detail = format!("primary {one} can not be unset");
        errors.push(now.field.index(0).invalid(now.value.clone(), detail));
    } else if !then.is_empty() && first(&now) != first(&then) {
        errors.push(now.field.index(0).invalid(now.value.clone(), IMMUTABLE_ONCE_SET));
    }
    let policy = spec.get("ipFamilyPolicy");
    if now.len() == 1 && then.len() > 1 && policy.text() != "SingleStack" {
        let detail = format!("must be set to 'SingleStack' when releasing the secondary {one}");
        errors.push(policy.field.invalid(policy.value.clone(), detail));
    }
}

pub(crate) fn status(new: &Document, old: &Document) -> ErrorList {
    let mut errors = Vec::new();
    let ingress = FieldCursor::top(new, "status").get("loadBalancer").get("ingress");
    if service_type(new) != "LoadBalancer" && !ingress.is_empty() {
        return vec![ingress.forbidden("may only be used when `spec.type` is 'LoadBalancer'")];
    }
    validate_load_balancer_status(&ingress, old, &mut errors);
    errors
}

/// Validates `status.loadBalancer.ingress`.
pub(crate) fn validate_load_balancer_status(
    ingress: &FieldCursor<'_>,
    old: &Document,
    errors: &mut ErrorList,
) {
    let before: HashSet<&Value> =
        old.get_array("status.loadBalancer.ingress").iter().map(|one| &one["ip"]).collect();
    for one in ingress.items() {
        let (ip, mode, host) = (one.get("ip"), one.get("ipMode"), one.get("hostname"));
        if !ip.is_empty() && !before.contains(ip.value) {
            ip.report_invalid(errors, addresses::ip(ip.text()));
        }
        match (mode.is_set(), ip.is_empty()) {
            (false, false) => errors.push(mode.required("must be specified when `ip` is set")),
            (true, true) => errors.push(mode.forbidden("may not be specified when `ip` is not set")),
            _ => mode.one_of(errors, &["Proxy", "VIP"]),
        }
        if !host.is_empty() {
            host.report_invalid(errors, names::dns_subdomain(host.text()));
            if host.text().parse::<IpAddr>().is_ok() {
                errors.push(host.invalid("must be a DNS name, not an IP address"));
            }
        }
    }
}

/// Returns warnings for fields that are ignored or deprecated.
pub(crate) fn warnings(new: &Document) -> Vec<String> {
    let mut all = Vec::new();
    let spec = FieldCursor::top(new, "spec");
    let set = |name: &str| !spec.get(name).is_empty();
    let by_name = service_type(new) == "ExternalName";
    let headless = service_type(new) == "ClusterIP" && new.get_str("spec.clusterIP") == Some("None");
    let mut warn = |detail: &str| all.push(detail.to_owned());
    if new.annotation(OLD_HINTS).is_some() {
        warn(&format!("annotation {OLD_HINTS} is deprecated, please use {HINTS} instead"));
    }
    spec.get("clusterIPs")
        .items()
        .filter_map(|ip| addresses::ip_warning(&ip))
        .for_each(|detail| warn(&detail));
    if headless {
        for name in ["loadBalancerIP", "externalIPs"].iter().filter(|name| set(name)) {
            warn(&format!("spec.{name} is ignored for headless services"));
        }
        if spec.get("sessionAffinity").text() != "None" {
            warn("spec.SessionAffinity is ignored for headless services");
        }
    }
    spec.get("externalIPs")
        .items()
        .filter_map(|ip| addresses::ip_warning(&ip))
        .for_each(|detail| warn(&detail));
    if set("externalIPs") && !headless && !by_name {
        warn("spec.externalIPs is deprecated and may no longer be implemented in some clusters");
    }
    addresses::ip_warning(&spec.get("loadBalancerIP")).iter().for_each(|detail| warn(detail));
    let ranges = spec.get("loadBalancerSourceRanges");
    ranges
        .items()
        .flat_map(|range| addresses::cidr_warnings(range.text(), &range.field))
        .for_each(|detail| warn(&detail));
    if by_name && set("externalIPs") {
        warn("spec.externalIPs is ignored when spec.type is \"ExternalName\"");
    }
    if !by_name && set("externalName") {
        warn("spec.externalName is ignored when spec.type is not \"ExternalName\"");
    }
    if spec.get("trafficDistribution").text() == "PreferClose" {
        warn("spec.trafficDistribution: \"PreferClose\" is deprecated; use \"PreferSameZone\"");
    }
    all
}

pub(crate) fn status_warnings(new: &Document) -> Vec<String> {
    let ingress = FieldCursor::top(new, "status").get("loadBalancer").get("ingress");
    let named = ingress
        .items()
        .map(|one| FieldCursor::new(one.value.get("ip").filter(|ip| **ip != Value::Null), one.field));
    named.filter_map(|ip| addresses::ip_warning(&ip)).collect()
}
