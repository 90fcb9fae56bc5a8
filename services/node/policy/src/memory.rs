//! Limits the memory that the NetworkPolicies of one namespace take in the agent.
//!
//! Every node holds all policies of the cluster, and a decoded policy can take twenty times its stored size.
//!
//! Not here: the limits on the rules in the kernel (`compile::budget`).

use std::collections::{HashMap, HashSet};

use k8s_openapi::api::networking::v1::NetworkPolicySpec;
use serde::Serialize;

use crate::model::ObjectKey;

/// The estimated memory for the large policies of one namespace, which is room for about 90,000 `ipBlock`s. It does not
/// depend on other namespaces, so that they cannot make a policy fail.
const MAX_NAMESPACE_BYTES: usize = 128 << 20;

/// A policy of up to this size is always kept. It takes only a few times its stored size, which the cluster's storage
/// quota bounds.
const SMALL_POLICY_BYTES: usize = 8 << 10;

/// The memory that each namespace's policies take, and the policies that did not fit.
#[derive(Debug, Default)]
pub struct PolicyMemory {
    charges: HashMap<ObjectKey, usize>,
    namespace_totals: HashMap<String, usize>,
    oversized: HashSet<ObjectKey>,
}

impl PolicyMemory {
    /// Charges a policy that has no charge yet, and returns the specification to keep.
    pub(crate) fn admit(&mut self, key: &ObjectKey, spec: &NetworkPolicySpec) -> NetworkPolicySpec {
        let bytes = decoded_bytes(spec);
        if bytes <= SMALL_POLICY_BYTES {
            return spec.clone();
        }

        let total = self.namespace_totals.get(&key.0).copied().unwrap_or(0) + bytes;
        if total > MAX_NAMESPACE_BYTES {
            self.oversized.insert(key.clone());
            return without_rules(spec);
        }

        self.namespace_totals.insert(key.0.clone(), total);
        self.charges.insert(key.clone(), bytes);
        spec.clone()
    }

    /// Forgets a policy. Returns true if it was oversized.
    pub(crate) fn release(&mut self, key: &ObjectKey) -> bool {
        if let Some(bytes) = self.charges.remove(key)
            && let Some(total) = self.namespace_totals.remove(&key.0).filter(|total| *total > bytes)
        {
            self.namespace_totals.insert(key.0.clone(), total - bytes);
        }
        self.oversized.remove(key)
    }

    pub(crate) fn is_oversized(&self, key: &ObjectKey) -> bool {
        self.oversized.contains(key)
    }
}

/// Returns a small policy that allows nothing, and isolates at least the pods that `spec` does.
fn without_rules(spec: &NetworkPolicySpec) -> NetworkPolicySpec {
    // The API server defaults the types, so both are needed only for an object that it did not write.
    let both_types = || vec!["Ingress".to_owned(), "Egress".to_owned()];
    let policy_types = spec.policy_types.clone().filter(|types| !types.is_empty()).unwrap_or_else(both_types);

    // A policy without a selector selects the whole namespace.
    let pod_selector =
        spec.pod_selector.as_ref().filter(|selector| decoded_bytes(selector) <= SMALL_POLICY_BYTES);
    NetworkPolicySpec {
        pod_selector: pod_selector.cloned(),
        policy_types: Some(policy_types),
        ..NetworkPolicySpec::default()
    }
}

/// Returns an upper bound.
fn decoded_bytes(value: &impl Serialize) -> usize {
    serde_json::to_vec(value).map_or(0, |json| base_json::estimate_parsed_bytes(&json))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;
    use crate::model::PolicyInputs;

    fn key(namespace: &str, number: usize) -> ObjectKey {
        (namespace.to_owned(), number.to_string())
    }

    fn policy(selector: &Value, peers: usize) -> NetworkPolicySpec {
        let ingress = json!([{"from": vec![json!({"podSelector": {"matchLabels": {"a": "b"}}}); peers]}]);
        from_value(json!({"podSelector": selector, "policyTypes": ["Ingress"], "ingress": ingress})).unwrap()
    }

    #[test]
    fn a_namespace_loses_only_its_own_large_policies_until_it_makes_room() {
        let selector = json!({"matchLabels": {"app": "web"}});
        let large = policy(&selector, 5000);
        let mut cluster = PolicyInputs::default();
        for number in 0..20 {
            cluster.set_policy(key("red", number), Some(&large));
        }
        let kept: usize = cluster.policies.items.values().map(decoded_bytes).sum();
        assert!((MAX_NAMESPACE_BYTES / 2..MAX_NAMESPACE_BYTES + (1 << 20)).contains(&kept), "{kept}");

        let is_kept = |cluster: &mut PolicyInputs, key: ObjectKey, spec: &NetworkPolicySpec| {
            cluster.set_policy(key.clone(), Some(spec));
            assert_eq!(cluster.policies.items[&key].pod_selector, spec.pod_selector);
            cluster.policies.items[&key] == *spec && !cluster.policy_memory.is_oversized(&key)
        };
        assert!(!is_kept(&mut cluster, key("red", 19), &large));
        assert!(is_kept(&mut cluster, key("red", 0), &large), "an update replaces the charge");
        assert!(is_kept(&mut cluster, key("red", 20), &policy(&selector, 2)));
        assert!(is_kept(&mut cluster, key("blue", 0), &large));

        cluster.set_policy(key("red", 0), None);
        assert!(is_kept(&mut cluster, key("red", 19), &large));

        cluster.mark_policies_synced(&HashSet::new());
        let PolicyMemory { charges, namespace_totals, oversized } = &cluster.policy_memory;
        assert_eq!([charges.len(), namespace_totals.len(), oversized.len()], [0; 3]);
    }

    #[test]
    fn a_selector_that_is_too_large_to_keep_isolates_the_whole_namespace() {
        let selector =
            json!({"matchExpressions": [{"key": "a", "operator": "In", "values": vec!["b"; 1000]}]});
        assert_eq!(
            without_rules(&policy(&selector, 1)),
            from_value(json!({"policyTypes": ["Ingress"]})).unwrap()
        );
    }
}
