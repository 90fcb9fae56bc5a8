//! Searches for costs that grow with the size of one object times the number of other objects.
//!
//! Each case runs small and large, in a cluster with few and in one with many ordinary objects. Without such a
//! product, growing the case adds the same cost in both clusters. Steps and allocations are counted exactly, so small
//! sizes are enough to show the difference.
//!
//! Some products are inherent: every requirement of a selector must be compared with every pod. Those must charge
//! their steps (`api_machinery::steps`), because only then can a limit interrupt them.

use std::time::Duration;

use api_machinery::steps;
use base_memory::count_allocations;
use serde_json::{Map, Value, json};

use crate::cases::{GrowthCase, address};
use crate::cluster::{Caller, TestCluster, request};
use crate::measure::Cost;
use crate::operations::{self, MERGE_PATCH, ObjectUrl};
use crate::products::{containers, list, name, pod};

/// Number of ordinary objects of each kind in the smaller cluster. With none, some controllers would do nothing at all.
const FEW_OBJECTS: usize = 2;
/// Smaller differences in CPU time are noise.
const MIN_CPU_TIME: Duration = Duration::from_millis(500);

const RBAC: &str = "rbac.authorization.k8s.io/v1";

/// The sizes of the two factors.
#[derive(Debug, Clone, Copy)]
pub struct Scale {
    /// Elements of a large case.
    pub elements: usize,
    /// Ordinary objects of each kind that the larger cluster has in addition.
    pub objects: usize,
}

/// Whether a case's cost is a product.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Product {
    None,
    /// It charges steps, so a limit can interrupt it.
    Counted,
    /// Only allocations or CPU time show it. It can stall a cell.
    Uncounted,
}

/// The work of one run, or the difference between two runs.
#[derive(Debug, Clone, Copy, Default)]
pub struct Work {
    pub steps: u64,
    pub allocations: u64,
    pub cpu_time: Duration,
}

impl Work {
    fn of(run: impl FnOnce()) -> Work {
        let before = steps::total();
        let mut allocations = 0;
        let cost = Cost::of(|| allocations = count_allocations(run));
        Work { steps: steps::total() - before, allocations, cpu_time: cost.cpu_time }
    }

    fn minus(self, other: Work) -> Work {
        Work {
            steps: self.steps.saturating_sub(other.steps),
            allocations: self.allocations.saturating_sub(other.allocations),
            cpu_time: self.cpu_time.saturating_sub(other.cpu_time),
        }
    }
}

/// Decides from the work that a large case adds among few objects, and among many.
pub fn classify(among_few: Work, among_many: Work, scale: Scale) -> Product {
    let extra = among_many.minus(among_few);
    let half_of_pairs = (scale.elements * scale.objects / 2) as u64;

    // More objects can make a controller read or write the large one once more, which allocates much.
    if extra.steps >= half_of_pairs {
        Product::Counted
    } else if extra.allocations >= half_of_pairs + among_few.allocations / 2
        || extra.cpu_time >= MIN_CPU_TIME + among_few.cpu_time * 2
    {
        Product::Uncounted
    } else {
        Product::None
    }
}

/// Two clusters that differ in their number of ordinary objects.
pub struct FanOutSearch {
    scale: Scale,
    clusters: [TestCluster; 2],
}

impl FanOutSearch {
    pub fn new(scale: Scale) -> FanOutSearch {
        FanOutSearch { scale, clusters: [FEW_OBJECTS, FEW_OBJECTS + scale.objects].map(populated_cluster) }
    }

    /// Creates and deletes the objects of `case`. Returns the result, and the errors of the requests that failed.
    pub fn measure(&mut self, case: &GrowthCase) -> (Product, Vec<String>) {
        if self.clusters.iter().any(TestCluster::is_expired) {
            *self = FanOutSearch::new(self.scale);
        }

        let elements = self.scale.elements;
        let mut errors = Vec::new();
        let [among_few, among_many] = self.clusters.each_mut().map(|cluster| {
            let [small, large] = [1, 1 + elements].map(|count| {
                let mut outcomes = Vec::new();
                let work = Work::of(|| outcomes = operations::run(cluster, case, count, &[]));
                errors.extend(outcomes.into_iter().filter_map(|outcome| outcome.error));
                work
            });
            large.minus(small)
        });

        let product = classify(among_few, among_many, self.scale);
        eprintln!("{}: {product:?}: {among_few:?} -> {among_many:?}", case.name);
        (product, errors)
    }
}

/// Starts a cluster with `count` objects of each kind that selectors and references commonly mean.
fn populated_cluster(count: usize) -> TestCluster {
    let cluster = TestCluster::start();
    for index in 0..count {
        for object in ordinary_objects(index) {
            let url = ObjectUrl::of(&object);
            cluster.create(&url.collection, object.clone());
            if object["kind"] == "Pod" {
                let ip = address(index);
                let patch = json!({"status": {"podIP": ip, "podIPs": [{"ip": ip}]}}).to_string();
                let path = format!("{}/status", url.object);
                assert_eq!(cluster.send(Caller::Admin, request("PATCH", &path, MERGE_PATCH, patch)).0, 200);
            }
        }
    }

    cluster.settle();
    cluster
}

fn ordinary_objects(index: usize) -> [Value; 7] {
    let metadata = json!({"name": name(index), "labels": {"app": "ordinary", "zone": "a"}});
    let amounts = json!({"cpu": "4", "memory": "16Gi", "pods": "110"});
    let storage = json!({"storage": "1Gi"});
    [
        json!({"apiVersion": "v1", "kind": "Node", "metadata": metadata,
            "status": {"capacity": amounts, "conditions": [{"type": "Ready", "status": "True"}]}}),
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata,
            "spec": {"nodeName": name(index), "containers": containers(0)}}),
        json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata,
            "spec": {"clusterIP": "None", "selector": {"app": name(index)}}}),
        json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": metadata,
            "spec": {"storageClassName": "available", "accessModes": ["ReadWriteOnce"], "capacity": storage,
                "hostPath": {"path": "/data"}}}),
        json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata,
            "spec": {"storageClassName": "waiting", "accessModes": ["ReadWriteOnce"], "resources": {"requests": storage}}}),
        json!({"apiVersion": RBAC, "kind": "ClusterRole", "metadata": metadata}),
        json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "metadata": metadata,
            "spec": {"replicas": 0, "selector": {"matchLabels": {"app": name(index)}},
                "template": {"metadata": {"labels": {"app": name(index)}}, "spec": {"containers": containers(0)}}}}),
    ]
}

/// Returns a case for each selector, reference and aggregation that the control plane evaluates, with its expected
/// result.
pub fn cases() -> Vec<(GrowthCase, Product)> {
    let mut cases = Vec::new();
    let mut add = |expected: Product, name: &str, build: fn(usize) -> Value| {
        // The last object shows the cost of one more request and event.
        let probe = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "$NAME-probe"}});
        cases.push((GrowthCase::new(name, move |count| vec![build(count), probe.clone()]), expected));
    };

    add(Product::Counted, "PodDisruptionBudget selector, pods", |count| {
        object("policy/v1", "PodDisruptionBudget", json!({"selector": selector(count), "minAvailable": 1}))
    });
    add(Product::Counted, "ReplicaSet selector, orphan pods", |count| {
        workload("ReplicaSet", selector(count))
    });
    add(Product::Counted, "Deployment selector, orphan ReplicaSets", |count| {
        workload("Deployment", selector(count))
    });
    add(Product::Counted, "StatefulSet selector, orphan pods", |count| {
        workload("StatefulSet", selector(count))
    });
    add(Product::Counted, "Job selector, orphan pods", |count| {
        let mut spec = json!({"manualSelector": true, "suspend": true, "selector": selector(count), "template": template()});
        spec["template"]["spec"]["restartPolicy"] = json!("Never");
        object("batch/v1", "Job", spec)
    });
    add(Product::Counted, "DaemonSet node affinity, nodes", |count| {
        let mut spec = json!({"selector": selector(0), "template": template()});
        spec["template"]["spec"]["affinity"] = json!({"nodeAffinity": required(node_selector(count))});
        object("apps/v1", "DaemonSet", spec)
    });
    add(Product::Counted, "pod node affinity, nodes", |count| {
        pod(
            json!({"containers": containers(0), "affinity": {"nodeAffinity": required(node_selector(count))}}),
        )
    });
    add(Product::Counted, "pod affinity selector, pods", |count| {
        pod_with_affinity(json!({"topologyKey": "zone", "labelSelector": selector(count)}))
    });
    add(Product::Counted, "pod affinity namespaces, pods", |count| {
        let namespaces =
            list(count, |index| json!(if index == count { "default".to_owned() } else { name(index) }));
        pod_with_affinity(
            json!({"topologyKey": "zone", "labelSelector": selector(0), "namespaces": namespaces}),
        )
    });
    add(Product::Counted, "topology spread selector, pods", |count| {
        let constraint = json!({"topologyKey": "zone", "maxSkew": 1, "whenUnsatisfiable": "DoNotSchedule",
            "labelSelector": selector(count)});
        pod(json!({"containers": containers(0), "topologySpreadConstraints": [constraint]}))
    });
    add(Product::Counted, "claim selector, volumes", |count| {
        let spec = json!({"storageClassName": "available", "accessModes": ["ReadWriteOnce"],
            "resources": {"requests": {"storage": "1Gi"}}, "selector": selector(count)});
        object("v1", "PersistentVolumeClaim", spec)
    });
    add(Product::Counted, "quota scopes, pods", |count| {
        object(
            "v1",
            "ResourceQuota",
            json!({"hard": {"pods": "100000"}, "scopes": vec!["BestEffort"; count + 1]}),
        )
    });
    add(Product::Counted, "distinct aggregation selectors, roles", |count| {
        aggregated_role(list(count, |index| json!({"matchLabels": {"app": name(index)}})))
    });

    add(Product::None, "repeated aggregation selectors, roles", |count| {
        aggregated_role(list(count, |_| json!({})))
    });
    add(Product::None, "Service ports, pods", |count| {
        let ports = list(count.min(999), |index| json!({"name": name(index), "port": 1 + index}));
        object("v1", "Service", json!({"clusterIP": "None", "selector": {"app": "ordinary"}, "ports": ports}))
    });
    add(Product::None, "pod labels, Services", |count| {
        let labels: Map<String, Value> = (0..count).map(|index| (name(index), json!("a"))).collect();
        let mut pod = pod(json!({"containers": containers(0)}));
        pod["metadata"]["labels"] = labels.into();
        pod
    });
    add(Product::None, "pod volumes, claims", |count| {
        let volume =
            |index: usize| json!({"name": name(index), "persistentVolumeClaim": {"claimName": name(0)}});
        pod(json!({"nodeName": "node", "containers": containers(0), "volumes": list(count.min(900), volume)}))
    });
    add(Product::None, "NetworkPolicy selector, pods", |count| {
        object("networking.k8s.io/v1", "NetworkPolicy", json!({"podSelector": selector(count)}))
    });
    add(Product::None, "owner references, objects", |count| {
        let owner = |index: usize| json!({"apiVersion": "example.com/v1", "kind": name(index), "name": "a", "uid": name(index)});
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "$NAME", "ownerReferences": list(count, owner)}})
    });
    add(Product::None, "binding subjects, roles", |count| {
        json!({"apiVersion": RBAC, "kind": "ClusterRoleBinding", "metadata": {"name": "$NAME"},
            "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": name(0)},
            "subjects": list(count, |index| json!({"kind": "User", "name": name(index)}))})
    });
    cases
}

fn object(api_version: &str, kind: &str, spec: Value) -> Value {
    json!({"apiVersion": api_version, "kind": kind, "metadata": {"name": "$NAME"}, "spec": spec})
}

/// Returns a selector that an ordinary object fails only at its last requirement. It matches [`template`].
fn selector(count: usize) -> Value {
    let requirement = |index: usize| match index == count {
        true => json!({"key": "app", "operator": "In", "values": ["$NAME"]}),
        false => json!({"key": name(index), "operator": "DoesNotExist"}),
    };
    json!({"matchExpressions": list(count, requirement)})
}

fn node_selector(count: usize) -> Value {
    json!({"nodeSelectorTerms": [selector(count)]})
}

fn required(terms: Value) -> Value {
    json!({"requiredDuringSchedulingIgnoredDuringExecution": terms})
}

fn pod_with_affinity(term: Value) -> Value {
    pod(json!({"containers": containers(0), "affinity": {"podAffinity": required(json!([term]))}}))
}

fn template() -> Value {
    json!({"metadata": {"labels": {"app": "$NAME"}}, "spec": {"containers": containers(0)}})
}

fn workload(kind: &str, selector: Value) -> Value {
    object("apps/v1", kind, json!({"replicas": 0, "selector": selector, "template": template()}))
}

fn aggregated_role(selectors: Value) -> Value {
    json!({"apiVersion": RBAC, "kind": "ClusterRole", "metadata": {"name": "$NAME"},
        "aggregationRule": {"clusterRoleSelectors": selectors}})
}
