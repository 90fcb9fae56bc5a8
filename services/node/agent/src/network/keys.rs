//! Stores this node's network keys, and exchanges public keys with other nodes in Node annotations.

use std::net::IpAddr;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use k8s_openapi::api::core::v1::Node;
use kube::ResourceExt;
use node_underlay::{NodeKeys, PeerNode, PublicKey};
use serde_json::{Value, json};
use tracing::warn;

use crate::config::{NodeConfig, write_private};

/// The file with the node's secret, in the data directory. It lies in a directory that leaving removes.
const KEY_FILE: &str = "cni/node.key";
const RELAY_KEY: &str = "roadstead.dev/relay-key";
const WIREGUARD_KEY: &str = "roadstead.dev/wireguard-key";
/// An address at which other nodes reach this node's relay, if that is not its InternalIP. An admin sets it.
const PUBLIC_ADDRESS: &str = "roadstead.dev/public-address";

/// Reads the node's keys, or creates them. Keys that cannot be stored serve until the agent stops.
pub fn load_or_create(config: &NodeConfig) -> NodeKeys {
    let file = config.data_dir.join(KEY_FILE);
    if let Some(secret) = std::fs::read_to_string(&file).ok().and_then(|text| decode(&text)) {
        return NodeKeys(secret);
    }
    let secret: [u8; 32] = rand::random();
    if let Err(error) = write_private(&file, &STANDARD.encode(secret)) {
        warn!(error = %base_error::chain(&error), "failed to store the node's network key");
    }
    NodeKeys(secret)
}

fn decode(text: &str) -> Option<[u8; 32]> {
    STANDARD.decode(text).ok()?.try_into().ok()
}

/// Returns a peer that has only the fields that come from the annotations of `node`.
pub fn from_annotations(node: &Node) -> PeerNode {
    let annotation = |name: &str| node.annotations().get(name);
    let address = annotation(PUBLIC_ADDRESS).and_then(|text| text.parse::<IpAddr>().ok());
    PeerNode {
        relay_key: annotation(RELAY_KEY).and_then(|text| decode(text)),
        wireguard_key: annotation(WIREGUARD_KEY).and_then(|text| decode(text)),
        external_addresses: address.into_iter().collect(),
        ..PeerNode::default()
    }
}

/// Returns the patch that publishes `keys`, or `None` if this node, as `published`, already has them.
pub fn publishing_patch(keys: &NodeKeys, published: &PeerNode) -> Option<Value> {
    let relay = keys.relay_key();
    let wireguard = keys.wireguard_key();
    let encode = |key: Option<PublicKey>| key.map(|key| STANDARD.encode(key));
    ((relay, wireguard) != (published.relay_key, published.wireguard_key)).then(
        || json!({"metadata": {"annotations": {RELAY_KEY: encode(relay), WIREGUARD_KEY: encode(wireguard)}}}),
    )
}

#[cfg(test)]
mod tests {
    use dev_testkit::NodeSample;

    use super::*;

    #[test]
    fn published_keys_are_read_back() {
        let keys = NodeKeys([7; 32]);
        let patch = publishing_patch(&keys, &PeerNode::default()).unwrap();
        let published = from_annotations(&serde_json::from_value(patch).unwrap());
        assert!(published.relay_key.is_some() && published.relay_key != published.wireguard_key);
        assert_eq!(publishing_patch(&keys, &published), None);
    }

    #[test]
    fn samples_of_the_secret_give_the_same_public_keys() {
        for sample in NodeSample::all() {
            let keys = load_or_create(&NodeConfig::new("worker-1", sample.data_dir(), "https://127.0.0.1:1"));
            assert_eq!(keys.relay_key(), decode("cGh0T/OWJspdrlPDOmNGpEdOqON9GGsBDAxp2hXsGSo="));
            assert_eq!(keys.wireguard_key(), decode("TKmhOUtICllRoX2bKT9AnhqJCZvthQPx+4Lpj4fjZEs="));
        }
    }
}
