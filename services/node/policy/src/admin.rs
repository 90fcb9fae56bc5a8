//! AdminNetworkPolicy and BaselineAdminNetworkPolicy (KEP-2091, `policy.networking.k8s.io/v1alpha1`) as data:
//! <https://network-policy-api.sigs.k8s.io/reference/spec/>.
//!
//! They are custom resources, so their schema is whatever the tenant installed. What is not understood fails
//! closed, as the specification asks: it allows nothing, and makes any other rule one that denies all. A policy whose
//! subject is not understood, which the published schemas refuse, is for no pod.
//!
//! Not here: peers by `domainNames`, which count as not understood, and the objects' status.

use std::net::IpAddr;

use k8s_openapi::api::networking::v1::{NetworkPolicyPeer, NetworkPolicyPort};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use node_network::Subnet;
use serde::Deserialize;
use serde_json::Value;

use crate::model::{Labels, Listing};

/// The policies of one of the two kinds.
#[derive(Debug, Default)]
pub struct Tier {
    /// The cluster has the kind's definition, so its objects must be known before any pod starts.
    pub defined: bool,
    pub policies: Listing<AdminPolicy>,
}

/// What such a policy can tell of a node.
#[derive(Debug, Clone, PartialEq)]
pub struct Machine {
    pub labels: Labels,
    pub addresses: Vec<IpAddr>,
    pub pod_cidrs: Vec<Subnet>,
}

/// One policy of either kind.
#[derive(Debug, Clone, PartialEq)]
pub struct AdminPolicy {
    /// The lowest comes first.
    pub(crate) priority: i64,
    pub(crate) subject: NetworkPolicyPeer,
    pub(crate) ingress: Vec<Rule>,
    pub(crate) egress: Vec<Rule>,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Rule {
    pub action: Action,
    pub pods: Vec<NetworkPolicyPeer>,
    pub nodes: Vec<LabelSelector>,
    pub networks: Vec<Subnet>,
    /// Empty for all.
    pub ports: Vec<NetworkPolicyPort>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Deserialize)]
pub(crate) enum Action {
    Allow,
    #[default]
    Deny,
    /// Leaves the decision to NetworkPolicies, and then to the baseline.
    Pass,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", rename_all_fields = "camelCase")]
enum Peer {
    Namespaces(Selector),
    Pods { namespace_selector: Selector, pod_selector: Selector },
    Nodes(Selector),
    Networks(Vec<Subnet>),
}

/// Early versions of the definitions had other fields here, which must not be read as "everything".
#[derive(Deserialize)]
#[serde(try_from = "serde_json::Map<String, Value>")]
struct Selector(LabelSelector);

#[derive(Deserialize)]
enum Port {
    #[serde(rename = "portNumber")]
    Number { protocol: Option<String>, port: u16 },
    #[serde(rename = "portRange")]
    Range { protocol: Option<String>, start: u16, end: u16 },
    #[serde(rename = "namedPort")]
    Name(String),
}

impl AdminPolicy {
    /// From an object's `spec`; `None` if it does not say which pods it is for.
    pub fn of(spec: &Value) -> Option<AdminPolicy> {
        let mut subject = Rule::default();
        subject.add_peer(&spec["subject"])?;
        let rules =
            |direction, peers| items(&spec[direction]).filter_map(|rule| Rule::of(rule, peers)).collect();
        Some(AdminPolicy {
            priority: spec["priority"].as_i64().unwrap_or(0),
            subject: subject.pods.pop()?,
            ingress: rules("ingress", "from"),
            egress: rules("egress", "to"),
        })
    }
}

impl Rule {
    fn of(given: &Value, peers: &str) -> Option<Rule> {
        let action = Action::deserialize(&given["action"]).unwrap_or_default();
        let mut rule = Rule { action, ..Rule::default() };
        if items(&given[peers]).all(|peer| rule.add_peer(peer).is_some())
            && items(&given["ports"]).all(|port| rule.add_port(port).is_some())
        {
            return Some(rule);
        }
        let networks = ["0.0.0.0/0", "::/0"].iter().filter_map(|all| all.parse().ok()).collect();
        (action != Action::Allow).then(|| Rule { action: Action::Deny, networks, ..Rule::default() })
    }

    fn add_peer(&mut self, given: &Value) -> Option<()> {
        let pods = |namespaces: Selector, pod_selector| NetworkPolicyPeer {
            namespace_selector: Some(namespaces.0),
            pod_selector,
            ip_block: None,
        };
        match Peer::deserialize(given).ok()? {
            Peer::Namespaces(selector) => self.pods.push(pods(selector, None)),
            Peer::Pods { namespace_selector, pod_selector } => {
                self.pods.push(pods(namespace_selector, Some(pod_selector.0)))
            }
            Peer::Nodes(selector) => self.nodes.push(selector.0),
            Peer::Networks(networks) => self.networks.extend(networks),
        }
        Some(())
    }

    fn add_port(&mut self, given: &Value) -> Option<()> {
        let range = |protocol, start: u16, end: u16| NetworkPolicyPort {
            protocol,
            port: Some(IntOrString::Int(start.into())),
            end_port: Some(end.into()),
        };
        match Port::deserialize(given).ok()? {
            Port::Number { protocol, port } => self.ports.push(range(protocol, port, port)),
            Port::Range { protocol, start, end } => self.ports.push(range(protocol, start, end)),
            // Here a name comes with whichever protocol the pod gives it.
            Port::Name(name) => self.ports.extend(["TCP", "UDP", "SCTP"].map(|protocol| NetworkPolicyPort {
                protocol: Some(protocol.to_owned()),
                port: Some(IntOrString::String(name.clone())),
                end_port: None,
            })),
        }
        Some(())
    }
}

impl TryFrom<serde_json::Map<String, Value>> for Selector {
    type Error = &'static str;

    fn try_from(fields: serde_json::Map<String, Value>) -> Result<Selector, &'static str> {
        let known = fields.keys().all(|key| key == "matchLabels" || key == "matchExpressions");
        serde_json::from_value(fields.into())
            .ok()
            .filter(|_| known)
            .map(Selector)
            .ok_or("invalid label selector")
    }
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}
