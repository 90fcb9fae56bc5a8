//! Tests of device allocation, run through [`schedule_pod`].

use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::*;
use crate::model::testing::{cluster, cpu_request, node, pod};
use crate::plugins::resources_fit::{FitStrategy, ScoredResource};
use crate::reference::random::SeededRandom;
use crate::{
    ClusterEvent, PodInfo, ScheduleResult, SchedulerCache, SchedulerPlugin, SchedulerProfile, is_gated,
    preempt, schedule_pod,
};

const CANNOT_ALLOCATE: &str = "0/2 nodes are available: 2 cannot allocate all claims.";

fn typed<T: DeserializeOwned>(value: Value) -> T {
    serde_json::from_value(value).unwrap()
}
fn merge(mut base: Value, extra_fields: Value) -> Value {
    base.as_object_mut().unwrap().extend(extra_fields.as_object().unwrap().clone());
    base
}

/// Returns a cluster with nodes `a` and `b`, the class `gpu` of the driver `x.io`, and these slices (on node
/// `a` by default).
fn cluster_with_slices(slices: &[Value]) -> SchedulerCache {
    let mut cluster = cluster(vec![node("a", json!({})), node("b", json!({"labels": {"rack": "1"}}))]);
    cluster.devices.update_class(typed(json!({"metadata": {"name": "gpu"}, "spec": {
        "selectors": [{"cel": {"expression": "device.driver == 'x.io'"}}],
        "config": [{"opaque": {"driver": "x.io", "parameters": {"of": "class"}}}]}})));
    for (index, slice) in slices.iter().enumerate() {
        let defaults = json!({"driver": "x.io", "nodeName": "a", "pool": pool(1, slices.len())});
        let slice =
            json!({"metadata": {"name": format!("s{index}")}, "spec": merge(defaults, slice.clone())});
        cluster.devices.update_slice(typed(slice));
    }
    cluster
}
fn pool(generation: i64, slices: usize) -> Value {
    json!({"name": "p", "generation": generation, "resourceSliceCount": slices})
}
/// Returns devices `d0`, `d1`, … in these NUMA domains, with 10Gi, 20Gi, … of memory.
fn gpus(numa: &[usize]) -> Value {
    let gpu = |(index, numa): (usize, &usize)| {
        json!({"name": format!("d{index}"), "capacity": {"memory": {"value": format!("{}0Gi", index + 1)}},
            "attributes": {"numa": {"int": numa}, "y.io/firmware": {"version": format!("1.{index}.0")}}})
    };
    json!({"devices": Vec::from_iter(numa.iter().enumerate().map(gpu))})
}
/// Returns requests `r0`, `r1`, …. An array becomes a request with the alternatives `s0`, `s1`, ….
fn requests(specs: &[Value]) -> Value {
    let of_class = |spec: &Value| merge(json!({"deviceClassName": "gpu"}), spec.clone());
    let named = |(index, spec)| merge(of_class(spec), json!({"name": format!("s{index}")}));
    let mut items = Vec::new();
    for (index, spec) in specs.iter().enumerate() {
        let request = match spec.as_array() {
            Some(list) => json!({"firstAvailable": Vec::from_iter(list.iter().enumerate().map(named))}),
            None => json!({"exactly": of_class(spec)}),
        };
        items.push(merge(request, json!({"name": format!("r{index}")})));
    }
    json!({"requests": items})
}
fn selecting(expression: &str) -> Value {
    json!({"selectors": [{"cel": {"expression": expression}}]})
}
fn claim(name: &str, revision: u64, devices: &Value, status: Value) -> ResourceClaim {
    typed(
        json!({"metadata": {"name": name, "namespace": "d", "uid": name, "resourceVersion": revision.to_string()},
        "spec": {"devices": devices}, "status": status}),
    )
}
fn pod_with_claim(claim: &str, spec: Value) -> PodInfo {
    pod("p", merge(spec, json!({"resourceClaims": [{"name": "c", "resourceClaimName": claim}]})))
}

/// Schedules a pod with a new claim, and assumes its allocation.
fn allocate(cluster: &mut SchedulerCache, devices: &Value) -> Result<ScheduleResult, String> {
    let name = format!("c{}", cluster.devices.claims.len());
    cluster.devices.update_claim(claim(&name, 1, devices, json!({})));
    let result = schedule_pod(&pod_with_claim(&name, json!({})), cluster, &SchedulerProfile::default(), 0)
        .map_err(|diagnosis| diagnosis.to_string())?;
    cluster.devices.assume("p", &result.claims);
    Ok(result)
}
/// Returns `node: request=device …`, or the scheduling error.
fn describe_allocation(cluster: &mut SchedulerCache, devices: &Value) -> String {
    let text = |result: ScheduleResult| {
        let results = results_of(&result.claims[0].allocation)
            .map(|device_result| format!("{}={}", device_result.request, device_result.device));
        format!("{}: {}", result.node, Vec::from_iter(results).join(" "))
    };
    allocate(cluster, devices).map_or_else(|diagnosis| diagnosis, text)
}

#[test]
fn allocates_devices_that_match_the_request() {
    let failed = "running \"DynamicResources\" filter plugin: claim d/c0: selector #0: CEL runtime error: no such key: x";
    let too_many =
        "0/2 nodes are available: claim d/c0: number of requested devices 33 exceeds the claim limit of 32.";

    for (request, expected) in [
        (json!({}), "a: r0=d0"),
        (json!({"count": 2}), "a: r0=d0 r0=d1"),
        (json!({"count": 4}), CANNOT_ALLOCATE),
        (json!({"count": 33}), too_many),
        (json!({"allocationMode": "All"}), "a: r0=d0 r0=d1 r0=d2"),
        (merge(selecting("false"), json!({"allocationMode": "All"})), CANNOT_ALLOCATE),
        (
            json!({"deviceClassName": "x"}),
            "0/2 nodes are available: request r0: device class x does not exist.",
        ),
        (json!({"capacity": {"requests": {"memory": "15Gi"}}}), "a: r0=d1"),
        (json!({"capacity": {"requests": {"cores": "1"}}}), CANNOT_ALLOCATE),
        (selecting("device.attributes['x.io'].numa == 1"), "a: r0=d1"),
        (selecting("device.capacity['x.io'].memory.isGreaterThan(quantity('20Gi'))"), "a: r0=d2"),
        (selecting("cel.bind(y, device.attributes['y.io'], y.firmware == semver('1.2.0'))"), "a: r0=d2"),
        (selecting("has(device.attributes['z.io'].numa) || 'z.io' in device.attributes"), CANNOT_ALLOCATE),
        (selecting("device.attributes['x.io'].x"), failed),
        (selecting("device.attributes['x.io'].numa == 0 || device.attributes['x.io'].x"), "a: r0=d0"),
        (json!([{"count": 4}, {"count": 2}, {}]), "a: r0/s1=d0 r0/s1=d1"),
    ] {
        let devices = requests(&[request]);
        assert_eq!(
            describe_allocation(&mut cluster_with_slices(&[gpus(&[0, 1, 1])]), &devices),
            expected,
            "{devices}"
        );
    }
}

#[test]
fn backtracks_to_satisfy_later_requests() {
    let any = || json!({});
    let first = || selecting("device.attributes['x.io'].numa == 0");
    let match_numa = |among: Value| json!([{"matchAttribute": "x.io/numa", "requests": among}]);
    for (specs, constraints, expected) in [
        (vec![any(), first()], json!([]), "a: r0=d1 r1=d0"),
        (vec![any(), any()], match_numa(json!([])), "a: r0=d1 r1=d2"),
        (vec![any(), any(), any()], match_numa(json!(["r0", "r2"])), "a: r0=d1 r1=d0 r2=d2"),
        (vec![json!([first(), {}]), any()], match_numa(json!(["r0", "r1"])), "a: r0/s1=d1 r1=d2"),
        (vec![json!([first(), {}]), any()], match_numa(json!(["r0/s1", "r1"])), "a: r0/s0=d0 r1=d1"),
        (vec![any()], json!([{"matchAttribute": "y.io/numa"}]), CANNOT_ALLOCATE),
        (vec![json!({"count": 3})], json!([{"distinctAttribute": "x.io/numa"}]), CANNOT_ALLOCATE),
    ] {
        let devices = merge(requests(&specs), json!({"constraints": constraints}));
        assert_eq!(
            describe_allocation(&mut cluster_with_slices(&[gpus(&[0, 1, 1])]), &devices),
            expected,
            "{devices}"
        );
    }
}

/// Compares the search with brute force: three requests over five devices give 125 assignments.
#[test]
fn search_finds_the_first_valid_assignment() {
    for seed in 0..200 {
        let mut random = SeededRandom(seed);
        let numa = [(); 5].map(|()| random.below(3));
        let excluded = [(); 3].map(|()| random.below(4));
        let must_match = random.one_in(2);
        let specs = excluded.map(|not| selecting(&format!("device.attributes['x.io'].numa != {not}")));
        let rule = if must_match { "matchAttribute" } else { "distinctAttribute" };
        let devices =
            merge(requests(&specs), json!({"constraints": [{rule: "x.io/numa", "requests": ["r0", "r2"]}]}));

        let first = (0..125)
            .map(|combination| [combination / 25, combination / 5 % 5, combination % 5])
            .find(|assignment| {
                (0..3).all(|index| {
                    numa[assignment[index]] != excluded[index]
                        && assignment[index] != assignment[(index + 1) % 3]
                }) && (numa[assignment[0]] == numa[assignment[2]]) == must_match
            });
        let expected =
            first.map_or(CANNOT_ALLOCATE.to_owned(), |[a, b, c]| format!("a: r0=d{a} r1=d{b} r2=d{c}"));

        assert_eq!(
            describe_allocation(&mut cluster_with_slices(&[gpus(&numa)]), &devices),
            expected,
            "seed {seed}"
        );
    }
}

#[test]
fn search_stops_when_the_step_budget_is_exhausted() {
    let numa: Vec<usize> = (0..120).map(|index| index % 4).collect();
    let devices =
        merge(requests(&vec![json!({}); 31]), json!({"constraints": [{"matchAttribute": "x.io/numa"}]}));
    let expected =
        "0/2 nodes are available: 1 cannot allocate all claims, 1 timed out trying to allocate devices.";
    assert_eq!(describe_allocation(&mut cluster_with_slices(&[gpus(&numa)]), &devices), expected);
}

#[test]
fn slices_determine_which_nodes_have_devices() {
    let gpu_slice = |extra_fields: Value| merge(gpus(&[0]), extra_fields);
    let rack = json!({"nodeSelectorTerms": [{"matchExpressions": [{"key": "rack", "operator": "Exists"}]}]});
    let invalid =
        "0/2 nodes are available: 1 cannot allocate all claims, 1 invalid resource pools were encountered.";
    let own_node = json!({"nodeName": null, "perDeviceNodeSelection": true, "devices": [{"name": "e", "nodeName": "b"}]});

    for (slices, expected) in [
        (vec![gpu_slice(json!({"driver": "z.io"}))], CANNOT_ALLOCATE),
        (vec![gpu_slice(json!({"nodeName": null, "nodeSelector": rack}))], "b: r0=d0"),
        (vec![own_node], "b: r0=e"),
        (vec![gpu_slice(json!({"pool": pool(1, 2)}))], CANNOT_ALLOCATE),
        (
            vec![
                gpu_slice(json!({"pool": pool(1, 1)})),
                gpu_slice(json!({"pool": pool(2, 1), "nodeName": "b"})),
            ],
            "b: r0=d0",
        ),
        (vec![gpu_slice(json!({})), gpu_slice(json!({}))], invalid),
        (
            vec![json!({"devices": [{"name": "far", "bindingConditions": ["Attached"]}, {"name": "near"}]})],
            "a: r0=near",
        ),
    ] {
        let mut cluster = cluster_with_slices(&slices);
        assert_eq!(describe_allocation(&mut cluster, &requests(&[json!({})])), expected, "{slices:?}");

        ["s0", "s1"].iter().for_each(|name| cluster.devices.remove(DeviceKind::Slices, "", name));
        assert!(cluster.devices.pools.is_empty() && cluster.devices.by_node.is_empty());
    }
}

#[test]
fn devices_are_not_overallocated() {
    let any = || json!({});
    let memory = |amount: &str| json!({"memory": {"value": amount}});
    let part = |name: &str, amount: &str| json!({"name": name, "consumesCounters": [{"counterSet": "s", "counters": memory(amount)}]});
    let partitions = vec![
        json!({"sharedCounters": [{"name": "s", "counters": memory("8")}]}),
        json!({"devices": [part("left", "4"), part("whole", "8"), part("right", "4")]}),
    ];

    let policy = json!({"default": "2", "validRange": {"min": "2", "step": "2", "max": "6"}});
    let shared = json!({"devices": [{"name": "nic", "allowMultipleAllocations": true,
        "capacity": {"rate": {"value": "8", "requestPolicy": policy}}}]});
    let rate = |amount: &str| json!({"capacity": {"requests": {"rate": amount}}});

    let tainted = json!({"devices": [{"name": "hot", "taints": [{"key": "k", "effect": "NoSchedule"}]}]});
    let tolerating = |key: &str| json!({"tolerations": [{"key": key, "operator": "Exists"}]});
    let admin = || json!({"adminAccess": true});

    for (slices, steps) in [
        (
            vec![gpus(&[0, 0])],
            vec![
                (any(), "a: r0=d0"),
                (json!({"allocationMode": "All"}), CANNOT_ALLOCATE),
                (any(), "a: r0=d1"),
                (any(), CANNOT_ALLOCATE),
            ],
        ),
        (vec![gpus(&[0])], vec![(admin(), "a: r0=d0"), (any(), "a: r0=d0"), (admin(), "a: r0=d0")]),
        (partitions.clone(), vec![(any(), "a: r0=left"), (any(), "a: r0=right"), (any(), CANNOT_ALLOCATE)]),
        (partitions, vec![(json!({"count": 2}), "a: r0=left r0=right")]),
        (
            vec![shared],
            vec![
                (rate("7"), CANNOT_ALLOCATE),
                (rate("5"), "a: r0=nic"),
                (rate("3"), CANNOT_ALLOCATE),
                (any(), "a: r0=nic"),
                (rate("1"), CANNOT_ALLOCATE),
            ],
        ),
        (
            vec![tainted],
            vec![
                (any(), CANNOT_ALLOCATE),
                (tolerating("other"), CANNOT_ALLOCATE),
                (tolerating("k"), "a: r0=hot"),
            ],
        ),
    ] {
        let mut cluster = cluster_with_slices(&slices);
        for (request, expected) in steps {
            let devices = requests(&[request]);
            assert_eq!(describe_allocation(&mut cluster, &devices), expected, "{devices} of {slices:?}");
        }
    }
}

#[test]
fn prefers_node_with_earlier_alternative_and_builds_full_allocation() {
    let mut cluster = cluster_with_slices(&[
        json!({"devices": [{"name": "e"}]}),
        merge(gpus(&[0]), json!({"nodeName": "b"})),
    ]);
    let opaque = |origin: &str| json!({"driver": "x.io", "parameters": {"of": origin}});
    let config = ["r0/s0", "r0/s1"].map(|name| json!({"requests": [name], "opaque": opaque(name)}));
    let devices = requests(&[json!([selecting("has(device.attributes['x.io'].numa)"), {}])]);
    let result = allocate(&mut cluster, &merge(devices, json!({"config": config}))).unwrap();
    let expected = json!({
        "nodeSelector": {"nodeSelectorTerms": [{"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["b"]}]}]},
        "devices": {"results": [{"request": "r0/s0", "driver": "x.io", "pool": "p", "device": "d0"}], "config": [
            {"source": "FromClass", "opaque": opaque("class")},
            {"source": "FromClaim", "requests": ["r0/s0"], "opaque": opaque("r0/s0")}]}});
    assert_eq!(json!(result.claims[0].allocation), expected);
}

#[test]
fn device_stays_allocated_from_assumption_until_release() {
    let mut cluster = cluster_with_slices(&[gpus(&[0])]);
    let devices = requests(&[json!({})]);
    let failed = allocate(&mut cluster, &devices).unwrap().claims;
    let sharing =
        schedule_pod(&pod_with_claim("c0", json!({})), &mut cluster, &SchedulerProfile::default(), 0)
            .unwrap_err();
    assert_eq!(
        sharing.pre_filter_reason.unwrap(),
        "resource claim d/c0 is in the process of being allocated"
    );
    assert!(!cluster.devices.finish_assumption("another pod", &failed, Vec::new()));
    assert!(cluster.devices.finish_assumption("p", &failed, vec![claim("c0", 2, &devices, json!({}))]));

    let written = allocate(&mut cluster, &devices).unwrap().claims;
    let read = claim("c1", 4, &devices, json!({"allocation": written[0].allocation}));
    assert!(!cluster.devices.finish_assumption("p", &written, vec![read]));
    assert!(!cluster.devices.update_claim(claim("c1", 3, &devices, json!({}))), "the watch is behind");
    assert_eq!(describe_allocation(&mut cluster, &devices), CANNOT_ALLOCATE);
    assert!(cluster.devices.update_claim(claim("c1", 5, &devices, json!({}))));
    assert!(cluster.devices.used.is_empty());
}

#[test]
fn deallocates_unused_claim_that_blocks_scheduling() {
    let devices = requests(&[json!({})]);
    let profile = SchedulerProfile::default();
    let deallocated = "deallocation of ResourceClaim completed";

    for (users, expected) in
        [(vec![], deallocated), (vec!["p"], deallocated), (vec!["q"], "still not schedulable, preemption:")]
    {
        let mut cluster = cluster_with_slices(&[gpus(&[0])]);
        let allocation = allocate(&mut cluster, &devices).unwrap().claims.remove(0).allocation;
        let users =
            Vec::from_iter(users.iter().map(|uid| json!({"resource": "pods", "name": uid, "uid": uid})));
        cluster.devices.update_claim(claim(
            "c0",
            2,
            &devices,
            json!({"allocation": allocation, "reservedFor": users}),
        ));

        let result = schedule_pod(&pod_with_claim("c0", json!({})), &mut cluster, &profile, 1).unwrap();
        assert_eq!((result.node.as_str(), result.claims[0].is_new), ("a", false));

        let pod = pod_with_claim("c0", json!({"nodeSelector": {"rack": "1"}}));
        let mut diagnosis = schedule_pod(&pod, &mut cluster, &profile, 0).unwrap_err();
        assert!(preempt(&pod, &mut cluster, &profile, &mut diagnosis, 0).is_none());
        assert!(
            diagnosis.preemption.starts_with(expected)
                && diagnosis.deallocate.is_some() == (expected == deallocated),
            "{diagnosis}"
        );
    }
}

#[test]
fn preempts_only_on_nodes_with_devices() {
    let mut cluster = cluster_with_slices(&[merge(gpus(&[0]), json!({"nodeName": "b"}))]);
    let profile = SchedulerProfile::default();
    for node in ["a", "b"] {
        cluster.add_pod(pod(node, merge(cpu_request("100"), json!({"nodeName": node}))).into());
    }
    cluster.devices.update_claim(claim("c", 1, &requests(&[json!({})]), json!({})));
    let pod = pod_with_claim("c", merge(cpu_request("1"), json!({"priority": 9})));
    let mut diagnosis = schedule_pod(&pod, &mut cluster, &profile, 0).unwrap_err();
    assert_eq!(preempt(&pod, &mut cluster, &profile, &mut diagnosis, 0).unwrap().node, "b");
}

#[test]
fn pod_is_gated_until_its_claims_exist() {
    let mut cluster = cluster_with_slices(&[]);
    let profile = SchedulerProfile::default();
    cluster.devices.update_claim(claim("c", 1, &json!({}), json!({})));

    let templated = |statuses: Value| {
        let claims = json!([{"name": "t", "resourceClaimTemplateName": "t"}]);
        pod("p", json!({"resourceClaims": claims, "status": {"resourceClaimStatuses": statuses}}))
    };

    for (pod, expected_gated, expected_requeue) in [
        (pod_with_claim("c", json!({})), false, true),
        (pod_with_claim("missing", json!({})), true, false),
        (templated(json!([])), true, false),
        (templated(json!([{"name": "t"}])), false, false),
        (templated(json!([{"name": "t", "resourceClaimName": "c"}])), true, true),
    ] {
        let requeues = SchedulerPlugin::DynamicResources.queueing_hint(
            &pod,
            &ClusterEvent::DeviceClaim("d", "c"),
            &profile,
        );
        assert_eq!(
            (is_gated(&pod, &cluster, &profile), requeues),
            (expected_gated, expected_requeue),
            "{:?}",
            pod.device_claims
        );
    }
}

fn class_for_resource(name: &str, created: &str) -> DeviceClass {
    typed(json!({"metadata": {"name": name, "creationTimestamp": format!("{created}-01-01T00:00:00Z")},
        "spec": {"extendedResourceName": "x.io/gpu"}}))
}
fn container_with(name: &str, resource: &str, count: usize) -> Value {
    json!({"name": name, "resources": {"requests": {resource: count.to_string()}}})
}

#[test]
fn extended_resources_become_one_claim() {
    let gpu = |name: &str, count: usize| container_with(name, "x.io/gpu", count);
    let implicit = container_with("m", "deviceclass.resource.kubernetes.io/gpu", 1);
    let unknown = container_with("m", "x.io/other", 1);

    for (init, main, expected) in [
        (json!([]), json!([gpu("m", 2)]), "0:2 for m=0"),
        (json!([]), json!([implicit]), "0:1 for m=0"),
        (json!([]), json!([gpu("m", 1), gpu("n", 2)]), "0:1 1:2 for m=0 n=1"),
        (json!([gpu("i", 1)]), json!([gpu("m", 1), gpu("n", 2)]), "1:1 2:2 for i=1 m=1 n=2"),
        (json!([gpu("i", 2), gpu("j", 3)]), json!([gpu("m", 1)]), "1:2 2:1 for i=2 j=2 m=2 i=1 j=1"),
        (json!([]), json!([gpu("m", 4)]), CANNOT_ALLOCATE),
        (json!([]), json!([unknown]), "0/2 nodes are available: 2 Insufficient x.io/other."),
    ] {
        let mut cluster = cluster_with_slices(&[gpus(&[0, 0, 0])]);
        cluster.devices.update_class(class_for_resource("any", "2026"));
        let pod = pod("p", json!({"initContainers": init, "containers": main}));

        let short = |name: &str| name.replace("container-", "").replace("-request-0", "");
        let text = |mut result: ScheduleResult| {
            let claim = result.claims.remove(0).extended.unwrap();
            let requests = claim.requests.iter().map(|request| {
                format!("{}:{}", short(&request.name), request.exactly.as_ref().unwrap().count.unwrap())
            });
            let mappings = claim
                .mappings
                .iter()
                .map(|item| format!("{}={}", item.container_name, short(&item.request_name)));
            format!("{} for {}", Vec::from_iter(requests).join(" "), Vec::from_iter(mappings).join(" "))
        };

        let result = schedule_pod(&pod, &mut cluster, &SchedulerProfile::default(), 0);
        assert_eq!(result.map_or_else(|diagnosis| diagnosis.to_string(), text), expected);
    }
}

#[test]
fn a_node_with_its_own_extended_resource_needs_no_claim() {
    let allocatable = json!({"cpu": "1", "pods": "9", "x.io/gpu": "1"});
    let mut cluster = cluster(vec![node("a", json!({"allocatable": allocatable}))]);
    cluster.devices.update_class(class_for_resource("any", "2026"));
    let mut schedule = |count: usize| {
        let pod = pod("p", json!({"containers": [container_with("m", "x.io/gpu", count)]}));
        schedule_pod(&pod, &mut cluster, &SchedulerProfile::default(), 0)
            .map_err(|diagnosis| diagnosis.to_string())
    };
    assert_eq!(schedule(1).unwrap().claims, []);
    assert_eq!(schedule(2).unwrap_err(), "0/1 nodes are available: 1 Insufficient x.io/gpu.");
}

#[test]
fn devices_are_scored_as_the_extended_resource_that_they_provide() {
    for (fit, expected) in [(FitStrategy::MostAllocated, "bba"), (FitStrategy::LeastAllocated, "aab")] {
        let on_node = |name: &str, devices: Value| {
            merge(
                devices,
                json!({"nodeName": name, "pool": {"name": name, "generation": 1, "resourceSliceCount": 1}}),
            )
        };
        let mut cluster = cluster_with_slices(&[on_node("a", gpus(&[0; 5])), on_node("b", gpus(&[0; 2]))]);
        cluster.devices.update_class(class_for_resource("any", "2026"));
        let fit_resources = vec![(ScoredResource::from_name("x.io/gpu"), 1)];
        let profile = SchedulerProfile { fit, fit_resources, ..SchedulerProfile::default() };
        let pod = pod("p", json!({"containers": [container_with("m", "x.io/gpu", 1)]}));
        let mut actual = String::new();
        for seed in 0..3 {
            let result = schedule_pod(&pod, &mut cluster, &profile, seed).unwrap();
            cluster.devices.assume("p", &result.claims);
            actual += &result.node;
        }
        assert_eq!(actual, expected);
    }
}

#[test]
fn the_newest_class_provides_an_extended_resource() {
    let mut devices = DeviceCache::default();
    for (name, created) in [("a", "2025"), ("c", "2026"), ("b", "2026")] {
        devices.update_class(class_for_resource(name, created));
    }
    for expected in ["b", "c", "a"] {
        assert_eq!(devices.class_for("x.io/gpu"), Some(expected));
        devices.remove(DeviceKind::Classes, "", expected);
    }
    assert_eq!(devices.class_for("x.io/gpu"), None);
}

#[test]
fn a_created_claim_keeps_its_devices_before_the_watch_shows_it() {
    let mut cluster = cluster_with_slices(&[gpus(&[0])]);
    let container = container_with("m", "deviceclass.resource.kubernetes.io/gpu", 1);
    let pod = pod("p", json!({"containers": [container]}));
    let reservations = schedule_pod(&pod, &mut cluster, &SchedulerProfile::default(), 0).unwrap().claims;
    cluster.devices.assume("p", &reservations);
    let status = json!({"allocation": reservations[0].allocation});
    let created = claim(&reservations[0].claim.1, 1, &json!({}), status);
    assert!(!cluster.devices.finish_assumption("p", &reservations, vec![created]));
    assert_eq!(describe_allocation(&mut cluster, &requests(&[json!({})])), CANNOT_ALLOCATE);
}

#[test]
fn taint_rules_keep_devices_from_requests_that_do_not_tolerate_them() {
    let tolerating = json!({"tolerations": [{"key": "repair", "operator": "Exists"}]});
    for (selector, effect, request, expected) in [
        (json!({}), "NoSchedule", json!({}), CANNOT_ALLOCATE),
        (json!({}), "NoSchedule", tolerating, "a: r0=d0"),
        (json!({}), "None", json!({}), "a: r0=d0"),
        (Value::Null, "NoExecute", json!({}), "a: r0=d0"),
        (json!({"pool": "p", "device": "d0"}), "NoExecute", json!({}), "a: r0=d1"),
        (json!({"pool": "other"}), "NoExecute", json!({}), "a: r0=d0"),
        (json!({"driver": "y.io"}), "NoExecute", json!({}), "a: r0=d0"),
    ] {
        let mut cluster = cluster_with_slices(&[gpus(&[0, 0])]);
        let spec = json!({"deviceSelector": selector, "taint": {"key": "repair", "effect": effect}});
        cluster.devices.update_taint_rule(typed(json!({"metadata": {"name": "r"}, "spec": spec})));
        assert_eq!(describe_allocation(&mut cluster, &requests(&[request])), expected, "{spec}");

        cluster.devices.remove(DeviceKind::TaintRules, "", "r");
        assert!(allocate(&mut cluster, &requests(&[json!({})])).is_ok());
    }
}
