//! Table printers for the core group.

use std::collections::BTreeSet;

use api_machinery::json::{list_at, str_at};
use serde_json::{Value, json};

use super::row::{
    NONE, RowSource, UNKNOWN, UNSET, format_labels, format_scalar, format_truncated_list, join_with_commas,
    non_empty_or,
};
use super::{
    AGE, CONTAINERS, IMAGES, NAME, NAME_AND_AGE, SELECTOR, TablePrinter, name_column, number, text, wide,
};

pub(super) fn printer(plural: &str) -> Option<&'static TablePrinter> {
    Some(match plural {
        "pods" => &super::pod::PODS,
        "nodes" => &NODES,
        "services" => &SERVICES,
        "endpoints" => &ENDPOINTS,
        "namespaces" => &NAMESPACES,
        "configmaps" => &CONFIG_MAPS,
        "secrets" => &SECRETS,
        "serviceaccounts" => &NAME_AND_AGE,
        "events" => &EVENTS,
        "persistentvolumes" => &VOLUMES,
        "persistentvolumeclaims" => &CLAIMS,
        "podtemplates" => &POD_TEMPLATES,
        "replicationcontrollers" => &CONTROLLERS,
        "resourcequotas" => &QUOTAS,
        "componentstatuses" => &COMPONENTS,
        _ => return None,
    })
}

const NODES: TablePrinter = TablePrinter {
    columns: &[
        NAME,
        text("Status", "Whether the node is ready and schedulable."),
        text("Roles", "The roles of the node, taken from its labels."),
        AGE,
        text("Version", "The kubelet version."),
        wide("Internal-IP", "The internal IP address of the node."),
        wide("External-IP", "The external IP address of the node."),
        wide("OS-Image", "The operating system image of the node."),
        wide("Kernel-Version", "The kernel version and architecture."),
        wide("Container-Runtime", "The container runtime and its version."),
    ],
    cells: node_cells,
};

fn node_cells(row: &RowSource<'_>) -> Vec<Value> {
    let mut status = match row.condition("Ready") {
        Some(ready) if ready["status"] == "True" => "Ready".to_owned(),
        Some(_) => "NotReady".to_owned(),
        None => "Unknown".to_owned(),
    };
    if row.flag("spec.unschedulable") {
        status.push_str(",SchedulingDisabled");
    }

    let roles: BTreeSet<&str> = row
        .object
        .header
        .labels
        .iter()
        .filter_map(|(key, value)| match key.strip_prefix("node-role.kubernetes.io/") {
            Some(role) => Some(role),
            None => (key == "kubernetes.io/role").then_some(value),
        })
        .filter(|role| !role.is_empty())
        .collect();

    let address = |typ: &str| {
        let entry = row.list("status.addresses").iter().find(|address| address["type"] == typ);
        entry.map_or(NONE, |address| str_at(address, "address")).to_owned()
    };

    let mut kernel = row.str_or("status.nodeInfo.kernelVersion", UNKNOWN).to_owned();
    match row.str("status.nodeInfo.architecture") {
        "" => {}
        architecture => kernel.push_str(&format!(" ({architecture})")),
    }

    vec![
        row.name(),
        status.into(),
        non_empty_or(&join_with_commas(roles), NONE).into(),
        row.age(),
        row.str("status.nodeInfo.kubeletVersion").into(),
        address("InternalIP").into(),
        address("ExternalIP").into(),
        row.str_or("status.nodeInfo.osImage", UNKNOWN).into(),
        kernel.into(),
        row.str_or("status.nodeInfo.containerRuntimeVersion", UNKNOWN).into(),
    ]
}

const SERVICES: TablePrinter = TablePrinter {
    columns: &[
        NAME,
        text("Type", "How the service is exposed."),
        text("Cluster-IP", "The IP address of the service inside the cluster."),
        text("External-IP", "The external addresses of the service."),
        text("Port(s)", "The ports of the service. A node port follows after a colon."),
        AGE,
        SELECTOR,
    ],
    cells: service_cells,
};

fn service_cells(row: &RowSource<'_>) -> Vec<Value> {
    let ports = row.list("spec.ports").iter().map(|port| {
        let number = |key: &str| port[key].as_i64().unwrap_or_default();
        match number("nodePort") {
            node if node > 0 => format!("{}:{node}/{}", number("port"), str_at(port, "protocol")),
            _ => format!("{}/{}", number("port"), str_at(port, "protocol")),
        }
    });
    let ports: Vec<String> = ports.collect();
    let cluster_ip = row.list("spec.clusterIPs").first().and_then(Value::as_str).unwrap_or(NONE);
    vec![
        row.name(),
        row.str("spec.type").into(),
        cluster_ip.into(),
        external_ip(row).into(),
        non_empty_or(&ports.join(","), NONE).into(),
        row.age(),
        format_labels(row.at("spec.selector")).into(),
    ]
}

fn external_ip(row: &RowSource<'_>) -> String {
    let external_ips = row.list("spec.externalIPs").iter().filter_map(Value::as_str).map(str::to_owned);
    match row.str("spec.type") {
        "ClusterIP" | "NodePort" => {
            non_empty_or(&external_ips.collect::<Vec<_>>().join(","), NONE).to_owned()
        }
        "LoadBalancer" => {
            let addresses: Vec<String> =
                load_balancer_addresses(row).into_iter().chain(external_ips).collect();
            non_empty_or(&addresses.join(","), "<pending>").to_owned()
        }
        "ExternalName" => row.str("spec.externalName").to_owned(),
        _ => UNKNOWN.to_owned(),
    }
}

/// Returns the IP addresses or host names in `status.loadBalancer`, sorted.
pub(super) fn load_balancer_addresses(row: &RowSource<'_>) -> BTreeSet<String> {
    let ingress = row.list("status.loadBalancer.ingress").iter();
    let addresses =
        ingress.map(|entry| non_empty_or(str_at(entry, "ip"), str_at(entry, "hostname")).to_owned());
    addresses.filter(|address| !address.is_empty()).collect()
}

const ENDPOINTS: TablePrinter = TablePrinter {
    columns: &[NAME, text("Endpoints", "Addresses and ports behind the service."), AGE],
    cells: |row| {
        // There is one endpoint per address and port, which can mean millions. Only the first few are
        // formatted.
        let mut first = Vec::new();
        let mut count = 0;
        for subset in row.list("subsets") {
            let addresses = list_at(subset, "addresses");
            let ports = list_at(subset, "ports");
            // A headless service may have no ports.
            count += addresses.len() * ports.len().max(1);
            let ips = || addresses.iter().map(|address| str_at(address, "ip"));
            if ports.is_empty() {
                first.extend(ips().take(3).map(str::to_owned));
            }
            for port in ports.iter().take(3) {
                let port = port["port"].as_i64().unwrap_or_default();
                first.extend(ips().take(3).map(|ip| match ip.contains(':') {
                    true => format!("[{ip}]:{port}"),
                    false => format!("{ip}:{port}"),
                }));
            }
            first.truncate(3);
        }
        let empty = if row.list("subsets").is_empty() { NONE } else { "" };
        vec![row.name(), format_truncated_list(&first, count, 3, empty).into(), row.age()]
    },
};

const NAMESPACES: TablePrinter = TablePrinter {
    columns: &[NAME, text("Status", "Whether the namespace is active or terminating."), AGE],
    cells: |row| vec![row.name(), row.str("status.phase").into(), row.age()],
};

fn entry_count(value: &Value) -> usize {
    value.as_object().map_or(0, serde_json::Map::len)
}

const CONFIG_MAPS: TablePrinter = TablePrinter {
    columns: &[NAME, text("Data", "Number of entries."), AGE],
    cells: |row| {
        vec![row.name(), (entry_count(row.at("data")) + entry_count(row.at("binaryData"))).into(), row.age()]
    },
};

const SECRETS: TablePrinter = TablePrinter {
    columns: &[NAME, text("Type", "The type of the secret."), text("Data", "Number of entries."), AGE],
    cells: |row| vec![row.name(), row.str("type").into(), entry_count(row.at("data")).into(), row.age()],
};

const EVENTS: TablePrinter = TablePrinter {
    columns: &[
        text("Last Seen", "Time since the event last occurred."),
        text("Type", "The type of the event: Normal or Warning."),
        text("Reason", "A short, machine-readable reason for the event."),
        text("Object", "The object that the event is about."),
        wide("Subobject", "The part of the object that the event is about."),
        wide("Source", "The component that reported the event."),
        text("Message", "A human-readable description of the event."),
        wide("First Seen", "Time since the event first occurred."),
        wide("Count", "Number of times that the event occurred."),
        name_column("Name", "Name of the event.", 1),
    ],
    cells: event_cells,
};

fn event_cells(row: &RowSource<'_>) -> Vec<Value> {
    let is_set = |path: &str| row.at(path).is_string();
    let first_seen = if is_set("firstTimestamp") { "firstTimestamp" } else { "eventTime" };
    let first_seen = row.since(row.at(first_seen));
    let (last_seen, count) = if row.at("series").is_object() {
        (row.since(row.at("series.lastObservedTime")), row.int("series.count"))
    } else {
        let last_seen =
            if is_set("lastTimestamp") { row.since(row.at("lastTimestamp")) } else { first_seen.clone() };
        // An `events.k8s.io` event that occurred once has no count.
        (last_seen, row.int("count").max(1))
    };

    let kind = row.str("involvedObject.kind").to_lowercase();
    let involved_object = match row.str("involvedObject.name") {
        "" => kind,
        name => format!("{kind}/{name}"),
    };

    let component = row.str_or("source.component", row.str("reportingComponent"));
    let source = match row.str_or("source.host", row.str("reportingInstance")) {
        "" => component.to_owned(),
        instance => format!("{component}, {instance}"),
    };

    vec![
        last_seen.into(),
        row.str("type").into(),
        row.str("reason").into(),
        involved_object.into(),
        row.str("involvedObject.fieldPath").into(),
        source.into(),
        row.str("message").trim().into(),
        first_seen.into(),
        count.into(),
        row.name(),
    ]
}

fn access_modes(modes: &[Value]) -> String {
    let short = [
        ("ReadWriteOnce", "RWO"),
        ("ReadOnlyMany", "ROX"),
        ("ReadWriteMany", "RWX"),
        ("ReadWriteOncePod", "RWOP"),
    ];
    join_with_commas(
        short.iter().filter(|(long, _)| modes.iter().any(|mode| mode == long)).map(|(_, short)| *short),
    )
}

/// The deprecated beta annotation takes precedence over the field.
fn storage_class<'a>(row: &'a RowSource<'_>) -> &'a str {
    row.annotation("volume.beta.kubernetes.io/storage-class").unwrap_or(row.str("spec.storageClassName"))
}

fn phase<'a>(row: &'a RowSource<'_>) -> &'a str {
    if row.is_deleting() { "Terminating" } else { row.str("status.phase") }
}

const VOLUMES: TablePrinter = TablePrinter {
    columns: &[
        NAME,
        text("Capacity", "The storage capacity of the volume."),
        text("Access Modes", "The ways in which the volume can be mounted."),
        text("Reclaim Policy", "The action taken on the volume when its claim is deleted."),
        text("Status", "The phase of the volume."),
        text("Claim", "The claim that the volume is bound to."),
        text("StorageClass", "The storage class of the volume."),
        text("VolumeAttributesClass", "The VolumeAttributesClass of the volume."),
        text("Reason", "The reason for the current phase."),
        AGE,
        wide("VolumeMode", "File system or block device."),
    ],
    cells: |row| {
        let claim = match row.at("spec.claimRef") {
            Value::Object(_) => {
                format!("{}/{}", row.str("spec.claimRef.namespace"), row.str("spec.claimRef.name"))
            }
            _ => String::new(),
        };
        vec![
            row.name(),
            format_scalar(row.at("spec.capacity.storage")).into(),
            access_modes(row.list("spec.accessModes")).into(),
            row.str("spec.persistentVolumeReclaimPolicy").into(),
            phase(row).into(),
            claim.into(),
            storage_class(row).into(),
            row.at("spec.volumeAttributesClassName").as_str().unwrap_or(UNSET).into(),
            row.str("status.reason").into(),
            row.age(),
            row.at("spec.volumeMode").as_str().unwrap_or(UNSET).into(),
        ]
    },
};

const CLAIMS: TablePrinter = TablePrinter {
    columns: &[
        NAME,
        text("Status", "The phase of the claim."),
        text("Volume", "The volume that the claim is bound to."),
        text("Capacity", "The storage capacity of the bound volume."),
        text("Access Modes", "The ways in which the bound volume can be mounted."),
        text("StorageClass", "The requested storage class."),
        text("VolumeAttributesClass", "The requested VolumeAttributesClass."),
        AGE,
        wide("VolumeMode", "File system or block device."),
    ],
    cells: |row| {
        let volume = row.str("spec.volumeName");
        let (capacity, modes) = match volume {
            "" => (String::new(), String::new()),
            _ => (
                format_scalar(row.at("status.capacity.storage")),
                access_modes(row.list("status.accessModes")),
            ),
        };
        vec![
            row.name(),
            phase(row).into(),
            volume.into(),
            capacity.into(),
            modes.into(),
            storage_class(row).into(),
            row.at("spec.volumeAttributesClassName").as_str().unwrap_or(UNSET).into(),
            row.age(),
            row.at("spec.volumeMode").as_str().unwrap_or(UNSET).into(),
        ]
    },
};

const POD_TEMPLATES: TablePrinter = TablePrinter {
    columns: &[
        NAME,
        text("Containers", "Names of the template's containers."),
        text("Images", "Images of the template's containers."),
        text("Pod Labels", "Labels of the pods created from the template."),
    ],
    cells: |row| {
        let (names, images) = row.containers("template.spec.containers");
        vec![row.name(), names, images, format_labels(row.at("template.metadata.labels")).into()]
    },
};

const CONTROLLERS: TablePrinter = TablePrinter {
    columns: &[
        NAME,
        number("Desired", "Desired number of pods."),
        number("Current", "Current number of pods."),
        number("Ready", "Number of ready pods."),
        AGE,
        CONTAINERS,
        IMAGES,
        SELECTOR,
    ],
    cells: |row| {
        let (names, images) = row.containers("spec.template.spec.containers");
        vec![
            row.name(),
            row.int("spec.replicas").into(),
            row.int("status.replicas").into(),
            row.int("status.readyReplicas").into(),
            row.age(),
            names,
            images,
            format_labels(row.at("spec.selector")).into(),
        ]
    },
};

const QUOTAS: TablePrinter = TablePrinter {
    columns: &[
        NAME,
        text("Request", "Current usage and quota for resource requests."),
        text("Limit", "Current usage and quota for resource limits."),
        AGE,
    ],
    cells: |row| {
        // `at` cannot be used here, because resource names contain dots.
        let mut requests = Vec::new();
        let mut limits = Vec::new();
        let hard = row.at("status.hard").as_object();
        let mut names: Vec<&String> = hard.into_iter().flat_map(|hard| hard.keys()).collect();
        names.sort();
        for name in names {
            let amount = |section: &str| format_scalar(&row.at("status")[section][name.as_str()]);
            let list = if name.starts_with("limits.") { &mut limits } else { &mut requests };
            list.push(format!("{name}: {}/{}", amount("used"), amount("hard")));
        }
        vec![row.name(), requests.join(", ").into(), limits.join(", ").into(), row.age()]
    },
};

const COMPONENTS: TablePrinter = TablePrinter {
    columns: &[
        NAME,
        text("Status", "Whether the component is healthy."),
        text("Message", "The message from the component's health check."),
        text("Error", "The error from the component's health check."),
    ],
    cells: |row| {
        let healthy = row.list("conditions").iter().find(|condition| condition["type"] == "Healthy");
        let status = match healthy {
            Some(condition) if condition["status"] == "True" => "Healthy",
            Some(_) => "Unhealthy",
            None => "Unknown",
        };
        let condition_field = |key: &str| json!(healthy.map_or("", |condition| str_at(condition, key)));
        vec![row.name(), status.into(), condition_field("message"), condition_field("error")]
    },
};
