//! Limits the rules that Services cause, and divides them between namespaces.
//!
//! A Service's rules grow with the product of its addresses, ports and endpoints, so its cost is estimated before it is
//! compiled. The unit is one map element, which takes about 500 bytes in the agent and the kernel together.

use std::collections::{BTreeSet, HashMap};

use node_network::shares::over_budget;

use crate::model::{ServiceKey, ServiceModel, SliceModel};

/// Maximum cost of one namespace: 30,000 Services with two endpoints, or upstream's 5,000 with 20.
const MAX_NAMESPACE_COST: usize = 250_000;
const MAX_NODE_COST: usize = 4 * MAX_NAMESPACE_COST;

/// The kernel needs quadratic time to load sets, and blocks the machine meanwhile. A namespace can have 1,000.
const SET_COST: usize = 250;

/// Comparisons of a Service's port with a slice's port that take as long as compiling one element.
const COMPARISONS_PER_ELEMENT: usize = 100;

/// Returns an upper bound for the elements and sets of a Service, and for the time to compile it.
pub(crate) fn cost(service: &ServiceModel, slices: &[&SliceModel]) -> usize {
    let families = service.cluster_ips.len();
    let ports = service.ports.len() * families;
    let slice_ports: usize = slices.iter().map(|slice| slice.ports.len().max(1)).sum();
    let targets: usize = slices.iter().map(|slice| slice.ports.len() * slice.endpoints.len()).sum();

    let has_node_port = service.ports.iter().any(|port| port.node_port.is_some());
    let destinations =
        1 + usize::from(has_node_port) + service.external_ips.len() + service.load_balancer_ips.len();
    let source_ranges = service.source_ranges.as_ref().filter(|_| !service.load_balancer_ips.is_empty());
    let per_port = service.external_ips.len() + source_ranges.map_or(0, Vec::len);
    let elements = destinations * (ports + targets) + targets + ports * per_port;

    // Each port with chains of its own has a list of all endpoints, and one of the local ones.
    let has_own_chains = service.affinity_seconds.is_some() || service.external_local;
    let sets = if has_own_chains { 2 * ports } else { 0 }
        + service.affinity_seconds.map_or(0, |_| targets)
        + source_ranges.map_or(0, |_| ports);

    families + elements + sets * SET_COST + ports * slice_ports / COMPARISONS_PER_ELEMENT
}

/// The costs of all Services, and those that do not fit.
#[derive(Debug, Default)]
pub(crate) struct ServiceBudget {
    costs: HashMap<ServiceKey, usize>,
    total: usize,
    rejected: BTreeSet<ServiceKey>,
}

impl ServiceBudget {
    /// Records the cost of a Service, or its deletion. Call [`ServiceBudget::decide`] after the last change.
    pub fn set_cost(&mut self, key: &ServiceKey, cost: Option<usize>) {
        let previous = match cost {
            Some(cost) => self.costs.insert(key.clone(), cost),
            None => self.costs.remove(key),
        };
        self.total = self.total - previous.unwrap_or(0) + cost.unwrap_or(0);
    }

    /// Decides which Services fit, and returns those for which that has changed.
    pub fn decide(&mut self) -> Vec<ServiceKey> {
        let mut rejected = BTreeSet::new();
        // Most clusters are below the limit of one namespace, and need no sorting.
        if self.total > MAX_NAMESPACE_COST {
            let costs = self.costs.iter().map(|(key, cost)| (&key.namespace, *cost, key));
            rejected.extend(over_budget(costs, MAX_NAMESPACE_COST, MAX_NODE_COST).into_iter().cloned());
        }
        let previous = std::mem::replace(&mut self.rejected, rejected);
        previous.symmetric_difference(&self.rejected).cloned().collect()
    }

    pub fn rejected(&self) -> &BTreeSet<ServiceKey> {
        &self.rejected
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;
    use crate::compile::{ProxyNodeConfig, compile};

    fn repeat(count: usize, item: impl Fn(usize) -> Value) -> Value {
        (0..count).map(item).collect()
    }

    /// Returns a load balancer Service with the fields of `extra`, and its slice.
    fn service(
        ports: usize,
        addresses: usize,
        endpoints: usize,
        extra: &Value,
    ) -> (ServiceModel, SliceModel) {
        let ip = |first: u8| move |n: usize| json!(format!("{first}.0.{}.{}", n / 256, n % 256));
        let ports =
            repeat(ports, |n| json!({"name": format!("p{n}"), "port": 1000 + n, "nodePort": 30_000 + n}));
        let mut spec =
            json!({"clusterIP": "10.96.0.9", "ports": ports, "externalIPs": repeat(addresses, ip(11))});
        spec.as_object_mut().unwrap().extend(extra.as_object().unwrap().clone());
        let service = json!({"spec": spec, "status": {"loadBalancer": {"ingress": [{"ip": "12.0.0.1"}]}}});

        let slice = json!({
            "metadata": {"namespace": "red", "labels": {"kubernetes.io/service-name": "a"}},
            "addressType": "IPv4", "ports": ports,
            "endpoints": repeat(endpoints, |n| json!({"addresses": [ip(10)(n)], "nodeName": "here"})),
        });
        let slice = SliceModel::from_endpoint_slice(&from_value(slice).unwrap(), "here").unwrap().1;
        (ServiceModel::from_service(&from_value(service).unwrap()).unwrap(), slice)
    }

    #[test]
    fn no_shape_of_a_service_causes_more_than_its_cost() {
        let ranges = repeat(40, |n| json!(format!("13.{n}.0.0/24")));
        let features = [
            json!({}),
            json!({"sessionAffinity": "ClientIP"}),
            json!({"externalTrafficPolicy": "Local"}),
            json!({"loadBalancerSourceRanges": ranges}),
            json!({"sessionAffinity": "ClientIP", "externalTrafficPolicy": "Local", "loadBalancerSourceRanges": ranges}),
        ];
        for extra in &features {
            for sizes in 0..27 {
                let [ports, addresses, endpoints] = [1, 3, 9].map(|digit| [0, 2, 12][sizes / digit % 3]);
                let (service, slice) = service(ports, addresses, endpoints, extra);
                let rules =
                    compile(&ServiceKey::new("red", "a"), &service, &[&slice], &ProxyNodeConfig::default());

                let lists =
                    rules.chains.values().flatten().filter(|rule| rule.contains("{ ") && rule.contains(", "));
                let actual = rules.elements.len() + (rules.sets.len() + lists.count()) * SET_COST;
                assert!(actual <= cost(&service, &[&slice]), "{ports} {addresses} {endpoints} {extra}");
            }
        }
    }

    #[test]
    fn only_the_largest_services_of_a_namespace_are_rejected() {
        let affinity = json!({"sessionAffinity": "ClientIP"});
        let mut budget = ServiceBudget::default();
        for (namespace, name, (service, slice)) in [
            ("red", "sets", service(100, 0, 100, &affinity)),
            ("red", "elements", service(100, 100, 100, &json!({}))),
            ("red", "ordinary", service(2, 0, 10, &affinity)),
            ("blue", "large", service(2, 0, 250, &affinity)),
        ] {
            budget.set_cost(&ServiceKey::new(namespace, name), Some(cost(&service, &[&slice])));
        }
        let [elements, sets] = ["elements", "sets"].map(|name| ServiceKey::new("red", name));
        assert_eq!(budget.decide(), [elements.clone(), sets.clone()]);

        budget.set_cost(&sets, None);
        assert_eq!(budget.decide(), [sets]);
        assert_eq!(*budget.rejected(), [elements].into());
    }
}
