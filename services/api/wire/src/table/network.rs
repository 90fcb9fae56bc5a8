//! Table printers for ingresses, network policies, endpoint slices and IP addresses.

use api_machinery::json::{list_at, str_at};
use serde_json::Value;

use super::core::load_balancer_addresses;
use super::row::{NONE, UNSET, format_truncated_list, selector_or_none};
use super::{AGE, NAME, TablePrinter, text};

pub(super) fn printer(plural: &str) -> Option<&'static TablePrinter> {
    Some(match plural {
        "ingresses" => &INGRESSES,
        "ingressclasses" => &INGRESS_CLASSES,
        "networkpolicies" => &POLICIES,
        "servicecidrs" => &CIDRS,
        "ipaddresses" => &ADDRESSES,
        "endpointslices" => &SLICES,
        _ => return None,
    })
}

const INGRESSES: TablePrinter = TablePrinter {
    columns: &[
        NAME,
        text("Class", "The IngressClass of the ingress."),
        text("Hosts", "The host names that the rules match."),
        text("Address", "The addresses of the load balancer."),
        text("Ports", "The ports that the ingress exposes."),
        AGE,
    ],
    cells: |row| {
        let rules = row.list("spec.rules");
        // Any rule after the third host counts as more, whether or not it has a host.
        let (mut hosts, mut has_more): (Vec<&str>, bool) = (Vec::new(), false);
        for rule in rules {
            has_more |= hosts.len() == 3;
            let host = str_at(rule, "host");
            if !has_more && !host.is_empty() {
                hosts.push(host);
            }
        }
        let hosts = match (hosts.is_empty(), has_more) {
            (true, _) => "*".to_owned(),
            (false, true) => format!("{} + {} more...", hosts.join(","), rules.len() - 3),
            (false, false) => hosts.join(","),
        };
        let addresses: Vec<String> = load_balancer_addresses(row).into_iter().collect();
        let ports = if row.list("spec.tls").is_empty() { "80" } else { "80, 443" };
        vec![
            row.name(),
            row.at("spec.ingressClassName").as_str().unwrap_or(NONE).into(),
            hosts.into(),
            addresses.join(",").into(),
            ports.into(),
            row.age(),
        ]
    },
};

const INGRESS_CLASSES: TablePrinter = TablePrinter {
    columns: &[
        NAME,
        text("Controller", "The controller that handles ingresses of this class."),
        text("Parameters", "The object that holds the configuration of the class."),
        AGE,
    ],
    cells: |row| {
        let mut name = row.object.header.name.to_string();
        if row.annotation("ingressclass.kubernetes.io/is-default-class") == Some("true") {
            name.push_str(" (default)");
        }
        let field = |key: &str| str_at(row.at("spec.parameters"), key).to_owned();
        let parameters = match (row.at("spec.parameters"), row.at("spec.parameters.apiGroup").as_str()) {
            (Value::Object(_), Some(group)) => format!("{}.{group}/{}", field("kind"), field("name")),
            (Value::Object(_), None) => format!("{}/{}", field("kind"), field("name")),
            _ => NONE.to_owned(),
        };
        vec![name.into(), row.str("spec.controller").into(), parameters.into(), row.age()]
    },
};

const POLICIES: TablePrinter = TablePrinter {
    columns: &[NAME, text("Pod-Selector", "The pods that the policy applies to."), AGE],
    cells: |row| vec![row.name(), selector_or_none(row.at("spec.podSelector")).into(), row.age()],
};

const CIDRS: TablePrinter = TablePrinter {
    columns: &[NAME, text("CIDRs", "The ranges from which service IP addresses are allocated."), AGE],
    cells: |row| {
        let cidrs: Vec<&str> = row.list("spec.cidrs").iter().filter_map(Value::as_str).collect();
        vec![row.name(), cidrs.join(",").into(), row.age()]
    },
};

const ADDRESSES: TablePrinter = TablePrinter {
    columns: &[NAME, text("ParentRef", "The object that the address is allocated to.")],
    cells: |row| {
        let field = |key: &str| str_at(row.at("spec.parentRef"), key).to_owned();
        let mut parent = match field("group") {
            group if group.is_empty() => field("resource"),
            group => format!("{}.{group}", field("resource")),
        }
        .to_lowercase();
        for part in [field("namespace"), field("name")].iter().filter(|part| !part.is_empty()) {
            parent.push('/');
            parent.push_str(part);
        }
        let parent = if row.at("spec.parentRef").is_object() { parent } else { NONE.to_owned() };
        vec![row.name(), parent.into()]
    },
};

const SLICES: TablePrinter = TablePrinter {
    columns: &[
        NAME,
        text("AddressType", "The type of the addresses in the slice."),
        text("Ports", "The ports that each endpoint exposes."),
        text("Endpoints", "The addresses of the endpoints."),
        AGE,
    ],
    cells: |row| {
        let ports: Vec<String> = row
            .list("ports")
            .iter()
            .map(|port| match (port["port"].as_i64(), port["name"].as_str()) {
                (Some(number), _) => number.to_string(),
                (None, Some(name)) => name.to_owned(),
                (None, None) => "*".to_owned(),
            })
            .collect();
        let addresses: Vec<String> = row
            .list("endpoints")
            .iter()
            .flat_map(|endpoint| list_at(endpoint, "addresses"))
            .map(|address| address.as_str().unwrap_or_default().to_owned())
            .collect();
        let summarize = |items: &[String]| match format_truncated_list(items, items.len(), 3, UNSET) {
            // A single port with an empty name also produces empty text.
            text if text.is_empty() => UNSET.to_owned(),
            text => text,
        };
        vec![
            row.name(),
            row.str("addressType").into(),
            summarize(&ports).into(),
            summarize(&addresses).into(),
            row.age(),
        ]
    },
};
