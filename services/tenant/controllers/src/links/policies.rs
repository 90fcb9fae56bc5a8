//! Tells whether NetworkPolicies keep links from a pod, so that a visitor can be told why a link fails.
//!
//! The result is only a hint, and there is none in case of doubt.
//!
//! Not here: enforcement (`node-policy`).

use std::collections::BTreeMap;

use api_helpers::links::{NAMESPACE, SOURCE_LABEL};
use api_machinery::json::{items, text};
use api_machinery::{LabelSelector, Labels, Object, steps};
use ipnet::IpNet;
use serde_json::Value;

use crate::cache::InformerCache;
use crate::catalog::res;
use crate::cluster::network::ClusterNetwork;
use crate::endpoints::peers::has_admin_policies;

/// Maximum size of the policies of a namespace that gets hints. They are compared with each pod of a link.
const MAX_POLICY_BYTES: usize = 256 << 10;

/// The ingress policies of one namespace.
#[derive(Default)]
pub(super) struct IngressPolicies(Vec<IngressPolicy>);

struct IngressPolicy {
    selector: LabelSelector,
    /// The `ports` of each rule that admits the source of links. An empty list admits all ports.
    admitted_ports: Vec<Vec<Value>>,
}

impl IngressPolicies {
    pub fn read(cache: &InformerCache, network: &ClusterNetwork, namespace: &str) -> IngressPolicies {
        let policies = || cache.in_namespace(res::NETWORK_POLICIES, namespace);
        let bytes: usize = policies().map(|policy| policy.body().len()).sum();
        // An admin policy can overrule those of the namespace.
        let is_decidable = bytes <= MAX_POLICY_BYTES && !has_admin_policies(cache);
        let Some(source_namespace) = cache.get(res::NAMESPACES, "", NAMESPACE).filter(|_| is_decidable)
        else {
            return IngressPolicies::default();
        };

        let source = LinkSource {
            namespace_labels: &source_namespace.header.labels,
            pod_labels: BTreeMap::from([(SOURCE_LABEL.to_owned(), "true".to_owned())]),
            is_in_policy_namespace: namespace == NAMESPACE,
            pod_ranges: [network.pod_range.into(), network.ipv6_pod_range().into()],
        };
        IngressPolicies(policies().filter_map(|policy| IngressPolicy::read(policy, &source)).collect())
    }

    /// Returns true if some policies select `pod`, and none of them admits links to its TCP port `number`. `declared`
    /// has the names of the pod's ports.
    pub fn block(&self, pod: &Object, number: u16, declared: &[(&str, u16)]) -> bool {
        let mut selecting =
            self.0.iter().filter(|policy| policy.selector.matches(&pod.header.labels)).peekable();
        selecting.peek().is_some()
            && !selecting
                .flat_map(|policy| &policy.admitted_ports)
                .any(|ports| ports.is_empty() || ports.iter().any(|port| is_match(port, number, declared)))
    }
}

impl IngressPolicy {
    /// Returns `None` for a policy that restricts only egress.
    fn read(policy: &Object, source: &LinkSource<'_>) -> Option<IngressPolicy> {
        let spec = policy.field("spec").unwrap_or_default();
        let types = items(&spec["policyTypes"]);
        if !types.is_empty() && !types.iter().any(|kind| *kind == "Ingress") {
            return None;
        }

        let admitting = items(&spec["ingress"]).iter().filter(|rule| {
            let peers = items(&rule["from"]);
            peers.is_empty() || peers.iter().any(|peer| source.is_peer(peer))
        });
        Some(IngressPolicy {
            selector: LabelSelector::from_json(&spec["podSelector"]).unwrap_or_default(),
            admitted_ports: admitting.map(|rule| items(&rule["ports"]).to_vec()).collect(),
        })
    }
}

/// The pod that a link's connections appear to come from.
struct LinkSource<'a> {
    namespace_labels: &'a Labels,
    pod_labels: BTreeMap<String, String>,
    is_in_policy_namespace: bool,
    /// Its address depends on the carrier, and is in one of these ranges.
    pod_ranges: [IpNet; 2],
}

impl LinkSource<'_> {
    fn is_peer(&self, peer: &Value) -> bool {
        if peer["ipBlock"].is_object() {
            return self.may_be_in(&peer["ipBlock"]);
        }

        let namespaces = LabelSelector::from_json(&peer["namespaceSelector"]);
        let pods = LabelSelector::from_json(&peer["podSelector"]);
        let is_in_namespace = match namespaces {
            Some(selector) => selector.matches(self.namespace_labels),
            None => pods.is_some() && self.is_in_policy_namespace,
        };
        is_in_namespace && pods.is_none_or(|selector| selector.matches(&self.pod_labels))
    }

    fn may_be_in(&self, block: &Value) -> bool {
        let parse = |cidr: &Value| text(cidr).parse::<IpNet>().ok();
        let Some(cidr) = parse(&block["cidr"]) else { return false };

        self.pod_ranges.iter().any(|range| {
            let mut exceptions = items(&block["except"]).iter().filter_map(parse);
            (cidr.contains(range) || range.contains(&cidr))
                && !exceptions.any(|exception| exception.contains(range))
        })
    }
}

/// Returns true if a `NetworkPolicyPort` includes the TCP port `number`.
fn is_match(port: &Value, number: u16, declared: &[(&str, u16)]) -> bool {
    steps::charge(1 + declared.len());
    let is_included = match &port["port"] {
        Value::String(name) => declared.contains(&(name.as_str(), number)),
        first => first.as_i64().is_none_or(|first| {
            (first..=port["endPort"].as_i64().unwrap_or(first)).contains(&i64::from(number))
        }),
    };
    is_included && matches!(text(&port["protocol"]), "" | "TCP")
}
