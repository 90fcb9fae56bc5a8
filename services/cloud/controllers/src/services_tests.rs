use std::collections::BTreeMap;

use api_machinery::{Document, Object};
use cloud_interface::Taint;
use serde_json::json;

use super::*;

fn service(change: impl FnOnce(&mut Value)) -> ServiceView {
    let mut value = json!({
        "apiVersion": "v1", "kind": "Service",
        "metadata": {
            "name": "web", "namespace": "default", "uid": "0f3f6c1e-0000-4000-8000-000000000001",
            "resourceVersion": "7", "creationTimestamp": "2026-12-01T00:00:00Z",
        },
        "spec": {
            "type": "LoadBalancer", "externalTrafficPolicy": "Cluster",
            "ports": [{"port": 80, "nodePort": 30080, "protocol": "TCP"}],
        },
        "status": {"loadBalancer": {}},
    });
    change(&mut value);
    ServiceView::from_object(&Object::from_document(&Document::from_value(value).unwrap()).unwrap())
}

#[test]
fn decides_which_services_need_a_load_balancer() {
    let finalizer = |value: &mut Value| value["metadata"]["finalizers"] = json!([FINALIZER]);
    type ServiceEdit = Box<dyn Fn(&mut Value)>;
    let rows: Vec<(&str, ServiceEdit, BalancerNeed)> = vec![
        ("one of type LoadBalancer", Box::new(|_| {}), BalancerNeed::Balancer),
        ("one that has it", Box::new(finalizer), BalancerNeed::Balancer),
        ("another type", Box::new(|value| value["spec"]["type"] = json!("NodePort")), BalancerNeed::Nothing),
        (
            "another type, but it had one",
            Box::new(move |value| {
                finalizer(value);
                value["spec"]["type"] = json!("ClusterIP");
            }),
            BalancerNeed::Cleanup,
        ),
        (
            "this controller's class",
            Box::new(|value| value["spec"]["loadBalancerClass"] = json!(BALANCER_CLASS)),
            BalancerNeed::Balancer,
        ),
        (
            "another controller's class and finalizer",
            Box::new(move |value| {
                finalizer(value);
                value["spec"]["loadBalancerClass"] = json!("example.com/theirs");
            }),
            BalancerNeed::Nothing,
        ),
        (
            "another controller's class",
            Box::new(|value| value["spec"]["loadBalancerClass"] = json!("example.com/theirs")),
            BalancerNeed::Nothing,
        ),
        (
            "deleted",
            Box::new(move |value| {
                finalizer(value);
                value["metadata"]["deletionTimestamp"] = json!("2026-12-01T00:00:00Z");
            }),
            BalancerNeed::Cleanup,
        ),
        (
            "deleted before anything was created",
            Box::new(|value| value["metadata"]["deletionTimestamp"] = json!("2026-12-01T00:00:00Z")),
            BalancerNeed::Nothing,
        ),
    ];

    for (description, change, need) in rows {
        assert_eq!(service(|value| change(value)).need(), need, "{description}");
    }
}

#[test]
fn derives_load_balancer_spec_from_service() {
    let summarize =
        |view: &ServiceView| match view.spec(ClusterId::generate(), view.token().unwrap(), Vec::new()) {
            Err(reason) => format!("no: {reason}"),
            Ok(spec) => {
                let ports: Vec<String> = spec
                    .listeners
                    .iter()
                    .map(|item| format!("{:?} {}->{}", item.protocol, item.port, item.node_port))
                    .collect();
                let check = &spec.health_check;
                let path = check.http_path.as_deref().unwrap_or("tcp");
                let from = spec.source_ranges.join(" ");
                let expected = spec.requested_address.map(|item| item.to_string()).unwrap_or_default();
                format!("{} | {} {path} | {from} | {expected}", ports.join(", "), check.port)
            }
        };

    type ServiceEdit = fn(&mut Value);
    let rows: &[(&str, ServiceEdit, &str)] = &[
        ("plain", |_| {}, "Tcp 80->30080 | 30080 tcp |  | "),
        (
            "several ports, and no TCP first",
            |value| {
                value["spec"]["ports"] = json!([
                    {"port": 53, "nodePort": 30053, "protocol": "UDP"},
                    {"port": 53, "nodePort": 30054, "protocol": "TCP"},
                ]);
            },
            "Udp 53->30053, Tcp 53->30054 | 30054 tcp |  | ",
        ),
        (
            "UDP only: the health check uses the kubelet port",
            |value| value["spec"]["ports"][0]["protocol"] = json!("UDP"),
            "Udp 80->30080 | 10250 tcp |  | ",
        ),
        (
            "only nodes with a pod",
            |value| {
                value["spec"]["externalTrafficPolicy"] = json!("Local");
                value["spec"]["healthCheckNodePort"] = json!(31000);
            },
            "Tcp 80->30080 | 31000 /healthz |  | ",
        ),
        (
            "ranges",
            |value| value["spec"]["loadBalancerSourceRanges"] = json!([" 10.0.0.0/8 ", "192.0.2.0/24"]),
            "Tcp 80->30080 | 30080 tcp | 10.0.0.0/8 192.0.2.0/24 | ",
        ),
        (
            "ranges from the legacy annotation",
            |value| value["metadata"]["annotations"] = json!({SOURCE_RANGES: "10.0.0.0/8, 192.0.2.0/24"}),
            "Tcp 80->30080 | 30080 tcp | 10.0.0.0/8 192.0.2.0/24 | ",
        ),
        (
            "all addresses",
            |value| value["spec"]["loadBalancerSourceRanges"] = json!(["0.0.0.0/0"]),
            "Tcp 80->30080 | 30080 tcp |  | ",
        ),
        (
            "an address",
            |value| value["spec"]["loadBalancerIP"] = json!("127.77.0.9"),
            "Tcp 80->30080 | 30080 tcp |  | 127.77.0.9",
        ),
        (
            "no address",
            |value| value["spec"]["loadBalancerIP"] = json!("nine"),
            "no: \"nine\" is not an IP address",
        ),
        (
            "SCTP",
            |value| value["spec"]["ports"][0]["protocol"] = json!("SCTP"),
            "no: load balancers support only TCP and UDP, not SCTP",
        ),
        ("no ports", |value| value["spec"]["ports"] = json!([]), "no: requested load balancer with no ports"),
        (
            "no node port",
            |value| {
                value["spec"]["ports"][0].as_object_mut().unwrap().remove("nodePort");
            },
            "no: port 80 has no node port, which this provider's load balancers require: set \
             allocateLoadBalancerNodePorts or nodePort",
        ),
    ];

    for (description, change, expected) in rows {
        assert_eq!(summarize(&service(change)), *expected, "{description}");
    }
}

fn node(name: &str) -> NodeView {
    NodeView {
        name: name.to_owned(),
        uid: String::new(),
        ready: true,
        unschedulable: false,
        deleting: false,
        provider_id: Some("fake:///m-1".to_owned()),
        internal_ip: Some("127.0.22.1".parse().unwrap()),
        labels: BTreeMap::new(),
        taints: Vec::new(),
        has_pod_cidr: true,
        boot_id: String::new(),
        is_scale_down_disabled: false,
        created: "2026-12-01T00:00:00Z".parse().unwrap(),
    }
}

#[test]
fn target_addresses_come_from_the_provider() {
    for (name, state, include_self_joined, expected) in [
        ("pooled", MachineState::Running, false, Some("192.0.2.1")),
        ("pooled", MachineState::Running, true, Some("192.0.2.1")),
        ("pooled", MachineState::Deleting, true, None),
        // This node claims the machine's provider ID.
        ("made-up", MachineState::Running, false, None),
        ("made-up", MachineState::Running, true, Some("127.0.22.1")),
    ] {
        let machine = Machine {
            id: "m-1".to_owned(),
            cluster: ClusterId::generate(),
            client_token: "m".parse().unwrap(),
            name: "pooled".to_owned(),
            machine_type: String::new(),
            provider_id: "fake:///m-1".to_owned(),
            state,
            addresses: vec!["192.0.2.1".parse().unwrap()],
            zone: String::new(),
            region: String::new(),
            message: String::new(),
            created_at: "2026-12-01T00:00:00Z".parse().unwrap(),
            tags: ResourceTags::new(),
            spot: false,
            interrupted: false,
        };

        let nodes = BTreeMap::from([(name.to_owned(), node(name))]);
        let target = targets(&nodes, &|_| false, &[machine], include_self_joined).pop();
        let address = target.as_ref().map(|target| target.address.to_string());
        assert_eq!(address.as_deref(), expected, "{name} {state:?} {include_self_joined}");
        assert!(target.is_none_or(|target| target.machine_id.is_some() == (name == "pooled")));
    }
}

#[test]
fn selects_target_nodes() {
    type ServiceEdit = fn(&mut NodeView);
    let rows: &[(&str, ServiceEdit, bool)] = &[
        ("a node", |_| {}, true),
        ("not ready: the balancer's own check decides", |node| node.ready = false, true),
        ("cordoned: its pods still serve", |node| node.unschedulable = true, true),
        ("excluded", |node| drop(node.labels.insert(EXCLUDE_LABEL.into(), String::new())), false),
        (
            "about to be removed",
            |node| {
                let effect = "NoSchedule".to_owned();
                node.taints.push(Taint { key: TO_BE_DELETED.into(), value: String::new(), effect });
            },
            false,
        ),
        ("being deleted", |node| node.deleting = true, false),
        ("without an address", |node| node.internal_ip = None, false),
        ("its machine is being deleted", |node| node.name = "leaving".to_owned(), false),
    ];

    for (description, change, expected) in rows {
        let mut item = node("a");
        change(&mut item);
        let nodes = BTreeMap::from([(item.name.clone(), item)]);
        let selected = targets(&nodes, &|name| name == "leaving", &[], true);
        assert_eq!(selected.len(), usize::from(*expected), "{description}");
    }
}
