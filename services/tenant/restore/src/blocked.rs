//! Collects the objects that a cluster will have after a plan, so that `api_copy::blocked` can name the workloads that
//! will not start. Only a preview needs this.

use std::collections::HashSet;

use api_copy::CLOUD_DRIVER;
use api_copy::blocked::{BlockReason, Cause, Inventory, RESOURCES};
use api_helpers::links::URLS_CONFIG_MAP;
use base_fair_cpu::pace;
use store_mvcc::{EntryMap, StoreKey, StoredEntry, WriteOp};
use tenant_admission::pod_escape;

use crate::{RestorePlan, entries_of, new_entry, parse_document, rules};

impl RestorePlan {
    /// Returns the inventory of the cluster that this plan makes of `current`. `confines_pods` is true if that cluster
    /// starts only the pods whose connections it can block. `link_namespaces` has the namespaces of today's links. If
    /// they are unknown, those of `past` are assumed.
    pub fn inventory(
        &self,
        current: &EntryMap,
        past: &EntryMap,
        confines_pods: bool,
        link_namespaces: Option<&[String]>,
    ) -> Inventory {
        let mut inventory = Inventory::default();
        // A cluster installs this driver by itself, once a claim needs it.
        inventory.add_name("csidrivers", "", CLOUD_DRIVER);

        // No plan writes the control plane's own ConfigMaps, but a fork gets new ones.
        let own_maps = entries_of(past, "configmaps")
            .inspect(|_| pace())
            .filter(|entry| rules::classify(entry) == rules::RestoreClass::KeepCurrent);
        for (namespace, name) in own_maps.filter_map(|entry| entry.key.name.split_once('/')) {
            if name != URLS_CONFIG_MAP || link_namespaces.is_none() {
                inventory.add_name("configmaps", namespace, name);
            }
        }
        for namespace in link_namespaces.unwrap_or_default() {
            inventory.add_name("configmaps", namespace, URLS_CONFIG_MAP);
        }

        let network = StoreKey::new("configmaps", "kube-system/roadstead-network");
        let network = current.get(&network).or(past.get(&network)).and_then(|entry| parse_document(entry));
        let has_custom_network =
            network.is_some_and(|map| map.get_str("data.customPodNetwork") == Some("true"));

        let mut add = |entry: &StoredEntry| {
            let Some(object) = parse_document(entry) else { return };
            let resource = &*entry.key.collection;
            inventory.add(resource, &object);

            let spec = api_copy::pod_spec(&object).filter(|_| confines_pods);
            let escape = match spec.filter(|spec| !spec["nodeName"].is_string() || resource != "pods") {
                Some(_) if has_custom_network => Some("the pod network is custom".to_owned()),
                spec => spec.and_then(pod_escape),
            };
            if let Some(escape) = escape {
                let message =
                    format!("Its pods cannot be kept from connecting to the outside, because {escape}.");
                inventory.block(
                    resource,
                    object.namespace(),
                    object.name(),
                    Cause::new(BlockReason::NotConfined, message),
                );
            }
        };

        let mut changed = HashSet::new();
        for op in &self.ops {
            pace();
            changed.insert(op.key());
            if let WriteOp::Put { key, value, .. } = op
                && RESOURCES.iter().any(|resource| **resource == *key.collection)
            {
                add(&new_entry(key.clone(), value.clone()));
            }
        }
        for entry in RESOURCES.iter().flat_map(|resource| entries_of(current, resource)) {
            pace();
            if !changed.contains(&entry.key) {
                add(entry);
            }
        }
        inventory
    }
}
