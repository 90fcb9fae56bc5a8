//! Follows the cluster's Nodes: the pods' CNI configuration once this one has a range, the way to the others,
//! and a condition on this one while there is none.

use std::time::Duration;

use base_clock::SystemClock;
use base_net::tasks::Tasks;
use k8s_openapi::api::core::v1::{Node, NodeCondition};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::api::{Patch, PatchParams};
use kube::{Api, ResourceExt};
use node_network::Subnet;
use node_network::cni::{self, CniConfig};
use node_network::underlay::{Peer, Peers, Underlay, UnderlayError};
use serde_json::json;
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};
use tracing::warn;

use super::watch::{Heard, follow};
use super::{Network, conf_dir};

/// Not `NetworkUnavailable`, which keeps pods off a node: one broken node would do that to all the others.
const CONDITION: &str = "PodNetworkUnreachable";
/// Nodes named in the condition's message.
const NAMED_MAX: usize = 5;

/// Between two rounds while all is well. Each also mends what others did to our routes and rules.
const ROUND_EVERY: Duration = Duration::from_secs(30);
/// For the answer to a ping, and between two rounds while one is missing.
const PING_PATIENCE: Duration = Duration::from_secs(1);
/// For writing the condition: routes must not wait for an API server that hangs.
const WRITE_PATIENCE: Duration = Duration::from_secs(5);

/// What of all Nodes matters here; heartbeats change none of it.
#[derive(Clone, Default)]
struct Nodes {
    complete: bool,
    pod_cidrs: Vec<Subnet>,
    condition: Option<NodeCondition>,
    peers: Peers,
}

pub fn start(network: &Network, underlay: Underlay, tasks: &Tasks) {
    let (sender, nodes) = watch::channel(Nodes::default());
    tasks.spawn(keep(network.clone(), underlay, nodes));
    let network = network.clone();
    tasks.spawn(follow::<Node>(network.reader.either(Api::all), None, move |heard| {
        sender.send_if_modified(|nodes| nodes.hear(heard, &network) && nodes.complete);
    }));
}

impl Nodes {
    /// True if that is news.
    fn hear(&mut self, heard: Heard<'_, Node>, network: &Network) -> bool {
        match heard {
            Heard::Is((_, name), node) if name == network.config.name => {
                let mut taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
                let draining = node.metadata.deletion_timestamp.is_some()
                    || taints.any(|taint| taint.key == "ToBeDeletedByClusterAutoscaler");
                network
                    .proxy
                    .node(node.labels().get("topology.kubernetes.io/zone").map(String::as_str), draining);
                self.condition = condition(node, CONDITION).cloned();
                let pod_cidrs = peer(node).pod_cidrs;
                if pod_cidrs.is_empty() {
                    return false;
                }
                network.enforcer.update(|cluster| {
                    std::mem::replace(&mut cluster.pod_cidrs, pod_cidrs.clone()) != pod_cidrs
                });
                std::mem::replace(&mut self.pod_cidrs, pod_cidrs) != self.pod_cidrs
            }
            Heard::Is((_, name), node) => {
                let peer = peer(node);
                self.peers.insert(name, peer.clone()) != Some(peer)
            }
            Heard::Gone((_, name), _) => self.peers.remove(&name).is_some(),
            Heard::Complete(present) => {
                self.peers.retain(|name, _| present.contains(&(String::new(), name.clone())));
                self.complete = true;
                true
            }
        }
    }
}

async fn keep(network: Network, mut underlay: Underlay, mut nodes: watch::Receiver<Nodes>) {
    if nodes.wait_for(|nodes| nodes.complete && !nodes.pod_cidrs.is_empty()).await.is_err() {
        return;
    }
    let (mut apply_at, mut probe_at) = (Instant::now(), Instant::now());
    loop {
        // Only `changed` marks news as seen, so that none goes by without being applied.
        let now = nodes.borrow().clone();
        if apply_at <= Instant::now() {
            apply_at = Instant::now() + ROUND_EVERY;
            let applied = underlay.apply(&now.pod_cidrs, &now.peers).await;
            if let Err(error) = &applied {
                warn!(%error, "failed to apply all routes to other nodes' pods");
            }
            // No pod could get its addresses: without this file the node is not Ready, and is sent none.
            if !matches!(applied, Err(UnderlayError::NoIpv6)) {
                write_cni(&network, &now.pod_cidrs, underlay.pod_mtu());
            }
        }
        if probe_at <= Instant::now() {
            match underlay.probe(&now.pod_cidrs, &now.peers, PING_PATIENCE).await {
                Ok(true) => apply_at = Instant::now(),
                Ok(false) => {}
                Err(error) => warn!(%error, "failed to ping other nodes"),
            }
            report(&network, &underlay, now.condition.as_ref()).await;
            probe_at = Instant::now() + if underlay.is_in_doubt() { PING_PATIENCE } else { ROUND_EVERY };
        }
        match timeout_at(apply_at.min(probe_at), nodes.changed()).await {
            // The other node hears the same news, and needs its moment.
            Ok(Ok(())) => {
                (apply_at, probe_at) = (Instant::now(), probe_at.min(Instant::now() + PING_PATIENCE))
            }
            Ok(Err(_)) => return,
            Err(_) => {}
        }
    }
}

fn write_cni(Network { config, .. }: &Network, pod_cidrs: &[Subnet], mtu: u32) {
    let conf = CniConfig {
        conf_dir: conf_dir(config),
        bin_dir: config.cni_bin_dir.clone(),
        state_dir: config.data_dir.join("cni/state"),
        pod_cidrs: pod_cidrs.to_vec(),
        mtu: config.mtu.map_or(mtu, |most| most.min(mtu)),
    };
    if let Err(error) = cni::write(&conf).and_then(|()| cni::check_folder(&conf.conf_dir)) {
        warn!(error = &error as &dyn std::error::Error, "failed to write a usable CNI configuration");
    }
}

/// Writes the condition if it is not as `told`. A node that never had trouble has none.
async fn report(network: &Network, underlay: &Underlay, told: Option<&NodeCondition>) {
    let (status, reason, message) = match &underlay.unreachable()[..] {
        [] if told.is_none() || underlay.is_in_doubt() => return,
        [] => ("False", "NodesAnswer", "the pod networks of all Ready nodes are reachable".to_owned()),
        names => {
            let more = if names.len() > NAMED_MAX { " and others" } else { "" };
            let names = names[..names.len().min(NAMED_MAX)].join(", ");
            let hint = "nodes must reach one another's InternalIP, on UDP port 4789 for VXLAN";
            ("True", "NoAnswer", format!("no answer from the pod network of {names}{more}: {hint}"))
        }
    };
    if told.is_some_and(|told| told.message.as_ref() == Some(&message)) {
        return;
    }
    let now = Time(SystemClock::shared().now());
    let since = told.filter(|told| told.status == status).and_then(|told| told.last_transition_time.as_ref());
    let patch = Patch::Strategic(json!({"status": {"conditions": [{
        "type": CONDITION, "status": status, "reason": reason, "message": message,
        "lastHeartbeatTime": now, "lastTransitionTime": since.unwrap_or(&now),
    }]}}));
    let api = Api::<Node>::all(network.reader.as_node.clone());
    let written =
        timeout(WRITE_PATIENCE, api.patch_status(&network.config.name, &PatchParams::default(), &patch))
            .await;
    warn!(on_node = matches!(written, Ok(Ok(_))), "{message}");
}

pub fn peer(node: &Node) -> Peer {
    let cidrs =
        node.spec.iter().flat_map(|spec| spec.pod_cidrs.as_deref().unwrap_or(spec.pod_cidr.as_slice()));
    let addresses = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
    Peer {
        pod_cidrs: cidrs.filter_map(|cidr| cidr.parse().ok()).collect(),
        addresses: addresses
            .filter(|one| one.type_ == "InternalIP")
            .filter_map(|one| one.address.parse().ok())
            .collect(),
        created_s: node.metadata.creation_timestamp.as_ref().map_or(0, |time| time.0.as_second()),
        ready: condition(node, "Ready").is_some_and(|ready| ready.status == "True"),
    }
}

fn condition<'a>(node: &'a Node, kind: &str) -> Option<&'a NodeCondition> {
    node.status.as_ref()?.conditions.iter().flatten().find(|one| one.type_ == kind)
}
