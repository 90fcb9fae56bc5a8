//! Carries the clients of Services with session affinity over to a rebuilt table.
//!
//! The kernel records them in one set per endpoint. A rebuild, as after each restart, replaces those sets.

use std::collections::HashSet;
use std::net::IpAddr;

use node_network::nft;
use serde_json::Value;
use tracing::debug;

use crate::rules::RuleTable;

/// Returns the commands that add the clients in the kernel's `table` to the sets of `rules`. Their timeouts start again.
pub(crate) async fn copy_commands(table: &str, rules: &RuleTable) -> String {
    let names: HashSet<&str> = rules.affinity_sets().collect();
    if names.is_empty() {
        return String::new();
    }

    let listing = node_network::run("nft", &["--json", "list", "sets", "table", "inet", table], None).await;
    let listing: Value = match listing {
        Ok(text) => serde_json::from_str(&text).unwrap_or_default(),
        Err(error) => {
            debug!(error = %base_error::chain(&error), "failed to read session affinities; the table may be missing");
            return String::new();
        }
    };

    let mut commands = String::new();
    for set in listing["nftables"].as_array().into_iter().flatten().map(|entry| &entry["set"]) {
        let Some(name) = set["name"].as_str().filter(|name| names.contains(name)) else { continue };
        let elements = set["elem"].as_array().into_iter().flatten();
        let clients: Vec<IpAddr> =
            elements.filter_map(|element| element["elem"]["val"].as_str()?.parse().ok()).collect();
        commands += &nft::elements("add", table, name, &clients);
    }
    commands
}
