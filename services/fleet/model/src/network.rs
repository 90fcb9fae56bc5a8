//! The address ranges and the DNS domain that a cluster is created with.
//!
//! Not here: the addresses and IPv6 ranges that follow from them (`tenant_controllers::ClusterNetwork`).

use std::net::Ipv4Addr;
use std::ops::RangeInclusive;

use ipnet::Ipv4Net;

use crate::{ClusterSpec, FieldProblem};

const DEFAULT_POD_RANGE: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(10, 244, 0, 0), 16);
const DEFAULT_SERVICE_RANGE: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(10, 96, 0, 0), 16);

/// Each node gets a /24. The smallest range leaves room to replace one node.
const POD_PREFIXES: RangeInclusive<u8> = 8..=23;
/// Kubernetes allows at most 20 host bits.
const SERVICE_PREFIXES: RangeInclusive<u8> = 12..=24;
/// Leaves room for the names of a pod, a Service and a namespace in the 253 bytes of a DNS name.
const MAX_DOMAIN_BYTES: usize = 57;

/// RFC 1918 and RFC 6598. Any other range could hide public servers, or addresses that nodes reserve.
const PRIVATE_RANGES: [Ipv4Net; 4] = [
    Ipv4Net::new_assert(Ipv4Addr::new(10, 0, 0, 0), 8),
    Ipv4Net::new_assert(Ipv4Addr::new(172, 16, 0, 0), 12),
    Ipv4Net::new_assert(Ipv4Addr::new(192, 168, 0, 0), 16),
    Ipv4Net::new_assert(Ipv4Addr::new(100, 64, 0, 0), 10),
];

pub fn default_pod_cidr() -> String {
    DEFAULT_POD_RANGE.to_string()
}

pub fn default_service_cidr() -> String {
    DEFAULT_SERVICE_RANGE.to_string()
}

pub fn default_dns_domain() -> String {
    "cluster.local".to_owned()
}

impl ClusterSpec {
    /// Returns the parsed `pod_cidr` of a valid specification.
    pub fn pod_range(&self) -> Ipv4Net {
        self.pod_cidr.parse().unwrap_or(DEFAULT_POD_RANGE)
    }

    /// Returns the parsed `service_cidr` of a valid specification.
    pub fn service_range(&self) -> Ipv4Net {
        self.service_cidr.parse().unwrap_or(DEFAULT_SERVICE_RANGE)
    }
}

/// Returns the problems of the fields with these names.
pub(crate) fn validate(pod_cidr: &str, service_cidr: &str, dns_domain: &str) -> Vec<FieldProblem> {
    let mut problems = Vec::new();
    match (parse_range(pod_cidr, POD_PREFIXES), parse_range(service_cidr, SERVICE_PREFIXES)) {
        (Ok(pods), Ok(services)) if pods.contains(&services) || services.contains(&pods) => {
            problems.push(FieldProblem::new(
                "/pod_cidr",
                format!("{pods} overlaps the Service range {services}"),
            ));
        }
        (pods, services) => {
            problems.extend(pods.err().map(|detail| FieldProblem::new("/pod_cidr", detail)));
            problems.extend(services.err().map(|detail| FieldProblem::new("/service_cidr", detail)));
        }
    }
    if dns_domain.len() > MAX_DOMAIN_BYTES || !is_dns_name(dns_domain) {
        let detail = format!("must be a DNS name in lowercase, of at most {MAX_DOMAIN_BYTES} characters");
        problems.push(FieldProblem::new("/dns_domain", detail));
    }
    problems
}

fn parse_range(text: &str, prefixes: RangeInclusive<u8>) -> Result<Ipv4Net, String> {
    let range: Ipv4Net =
        text.parse().map_err(|_| "must be an IPv4 CIDR, such as 10.128.0.0/14".to_owned())?;
    if !prefixes.contains(&range.prefix_len()) {
        return Err(format!("must have a prefix length from {} to {}", prefixes.start(), prefixes.end()));
    }
    if text != range.trunc().to_string() {
        return Err(format!("must be written with the range's first address: {}", range.trunc()));
    }
    if !PRIVATE_RANGES.iter().any(|private| private.contains(&range)) {
        return Err("must be within 10.0.0.0/8, 172.16.0.0/12, 192.168.0.0/16 or 100.64.0.0/10".to_owned());
    }
    Ok(range)
}

/// Returns true for a label of RFC 1123 in lowercase.
pub(crate) fn is_dns_label(label: &str) -> bool {
    (1..=63).contains(&label.len())
        && !label.starts_with('-')
        && !label.ends_with('-')
        && label.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'))
}

/// Returns true for a host name in lowercase. Its last label starts with a letter, unlike that of an IP address.
pub(crate) fn is_dns_name(name: &str) -> bool {
    let last_label = name.rsplit_once('.').map_or(name, |(_, last)| last);
    name.split('.').all(is_dns_label) && last_label.starts_with(|letter: char| letter.is_ascii_lowercase())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_private_and_disjoint() {
        for (pods, services, domain, expected) in [
            ("10.128.0.0/14", "172.20.0.0/16", "prod.internal", ""),
            ("100.64.0.0/10", "10.96.0.0/12", "k8s", ""),
            ("10.0.0.0/8", "10.96.0.0/16", "cluster.local", "/pod_cidr"),
            ("10.244.0.0/14", "10.244.0.0/24", "cluster.local", "/pod_cidr"),
            ("10.129.0.0/14", "10.96.0.0/25", "cluster.local", "/pod_cidr /service_cidr"),
            ("8.8.0.0/16", "fd00::/112", "cluster.local", "/pod_cidr /service_cidr"),
            ("172.0.0.0/8", "169.254.0.0/16", "cluster.local", "/pod_cidr /service_cidr"),
            ("10.244.0.0/16", "10.96.0.0/16", "cluster.local.", "/dns_domain"),
            ("10.244.0.0/16", "10.96.0.0/16", "a\nb: c", "/dns_domain"),
            ("10.244.0.0/16", "10.96.0.0/16", "10.0.0.1", "/dns_domain"),
        ] {
            let fields: Vec<String> =
                validate(pods, services, domain).into_iter().map(|problem| problem.field).collect();
            assert_eq!(fields.join(" "), expected, "{pods} {services} {domain}");
        }
    }
}
