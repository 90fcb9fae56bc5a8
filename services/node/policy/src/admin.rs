//! Parses AdminNetworkPolicy and BaselineAdminNetworkPolicy (KEP-2091, `policy.networking.k8s.io/v1alpha1`):
//! <https://network-policy-api.sigs.k8s.io/reference/spec/>.
//!
//! These are custom resources, so their schema depends on the CRDs that the tenant installed. Unrecognized
//! content fails closed, as the specification requires: an Allow rule allows nothing, and any other rule
//! denies all traffic. A policy with an unrecognized subject, which the published schemas reject, applies to
//! no pod.
//!
//! Not here: `domainNames` peers, which count as unrecognized, and the status of the objects.

use std::net::IpAddr;

use api_machinery::json::items;
use k8s_openapi::api::networking::v1::{NetworkPolicyPeer, NetworkPolicyPort};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use node_network::Subnet;
use serde::Deserialize;
use serde_json::Value;

use crate::model::{Labels, WatchedObjects};

/// All policies of one of the two admin kinds.
#[derive(Debug, Default)]
pub struct PolicyTier {
    /// True if the kind's CRD is installed. Its objects must then be synced before any pod starts.
    pub defined: bool,
    pub policies: WatchedObjects<AdminPolicy>,
}

/// The attributes of a node that admin policies can match.
#[derive(Debug, Clone, PartialEq)]
pub struct NodeInfo {
    pub labels: Labels,
    pub addresses: Vec<IpAddr>,
    pub pod_cidrs: Vec<Subnet>,
}

/// One AdminNetworkPolicy or BaselineAdminNetworkPolicy.
#[derive(Debug, Clone, PartialEq)]
pub struct AdminPolicy {
    /// Lower values are evaluated first.
    pub(crate) priority: i64,
    pub(crate) subject: NetworkPolicyPeer,
    pub(crate) ingress: Vec<AdminRule>,
    pub(crate) egress: Vec<AdminRule>,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct AdminRule {
    pub action: RuleAction,
    pub pods: Vec<NetworkPolicyPeer>,
    pub nodes: Vec<LabelSelector>,
    pub networks: Vec<Subnet>,
    /// An empty list matches all ports.
    pub ports: Vec<NetworkPolicyPort>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Deserialize)]
pub(crate) enum RuleAction {
    Allow,
    #[default]
    Deny,
    /// Delegates the decision to NetworkPolicies, and then to the baseline policy.
    Pass,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", rename_all_fields = "camelCase")]
enum PeerSpec {
    Namespaces(StrictSelector),
    Pods { namespace_selector: StrictSelector, pod_selector: StrictSelector },
    Nodes(StrictSelector),
    Networks(Vec<Subnet>),
}

/// A label selector that rejects unknown fields. Early versions of the CRDs had other fields here, which must
/// not be treated as "match everything".
#[derive(Deserialize)]
#[serde(try_from = "serde_json::Map<String, Value>")]
struct StrictSelector(LabelSelector);

#[derive(Deserialize)]
enum PortSpec {
    #[serde(rename = "portNumber")]
    Number { protocol: Option<String>, port: u16 },
    #[serde(rename = "portRange")]
    Range { protocol: Option<String>, start: u16, end: u16 },
    #[serde(rename = "namedPort")]
    Name(String),
}

impl AdminPolicy {
    /// Parses an object's `spec`. Returns `None` if the subject is missing or unrecognized.
    pub fn from_spec(spec: &Value) -> Option<AdminPolicy> {
        let mut subject = AdminRule::default();
        subject.add_peer(&spec["subject"])?;
        let rules = |direction, peers| {
            items(&spec[direction]).iter().filter_map(|rule| AdminRule::parse(rule, peers)).collect()
        };
        Some(AdminPolicy {
            priority: spec["priority"].as_i64().unwrap_or(0),
            subject: subject.pods.pop()?,
            ingress: rules("ingress", "from"),
            egress: rules("egress", "to"),
        })
    }
}

impl AdminRule {
    fn parse(value: &Value, peers_field: &str) -> Option<AdminRule> {
        let action = RuleAction::deserialize(&value["action"]).unwrap_or_default();
        let mut rule = AdminRule { action, ..AdminRule::default() };
        if items(&value[peers_field]).iter().all(|peer| rule.add_peer(peer).is_some())
            && items(&value["ports"]).iter().all(|port| rule.add_port(port).is_some())
        {
            return Some(rule);
        }
        let networks = ["0.0.0.0/0", "::/0"].iter().filter_map(|cidr| cidr.parse().ok()).collect();
        (action != RuleAction::Allow).then(|| AdminRule {
            action: RuleAction::Deny,
            networks,
            ..AdminRule::default()
        })
    }

    fn add_peer(&mut self, value: &Value) -> Option<()> {
        let pods = |namespaces: StrictSelector, pod_selector| NetworkPolicyPeer {
            namespace_selector: Some(namespaces.0),
            pod_selector,
            ip_block: None,
        };
        match PeerSpec::deserialize(value).ok()? {
            PeerSpec::Namespaces(selector) => self.pods.push(pods(selector, None)),
            PeerSpec::Pods { namespace_selector, pod_selector } => {
                self.pods.push(pods(namespace_selector, Some(pod_selector.0)))
            }
            PeerSpec::Nodes(selector) => self.nodes.push(selector.0),
            PeerSpec::Networks(networks) => self.networks.extend(networks),
        }
        Some(())
    }

    fn add_port(&mut self, value: &Value) -> Option<()> {
        let range = |protocol, start: u16, end: u16| NetworkPolicyPort {
            protocol,
            port: Some(IntOrString::Int(start.into())),
            end_port: Some(end.into()),
        };
        match PortSpec::deserialize(value).ok()? {
            PortSpec::Number { protocol, port } => self.ports.push(range(protocol, port, port)),
            PortSpec::Range { protocol, start, end } => self.ports.push(range(protocol, start, end)),
            // A named port has no protocol here, so it matches any protocol that the pod declares for it.
            PortSpec::Name(name) => {
                self.ports.extend(["TCP", "UDP", "SCTP"].map(|protocol| NetworkPolicyPort {
                    protocol: Some(protocol.to_owned()),
                    port: Some(IntOrString::String(name.clone())),
                    end_port: None,
                }))
            }
        }
        Some(())
    }
}

impl TryFrom<serde_json::Map<String, Value>> for StrictSelector {
    type Error = &'static str;

    fn try_from(fields: serde_json::Map<String, Value>) -> Result<StrictSelector, &'static str> {
        let has_only_known_fields =
            fields.keys().all(|key| key == "matchLabels" || key == "matchExpressions");
        serde_json::from_value(fields.into())
            .ok()
            .filter(|_| has_only_known_fields)
            .map(StrictSelector)
            .ok_or("invalid label selector")
    }
}
