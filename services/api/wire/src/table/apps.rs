//! Table printers for the `apps` group.

use serde_json::Value;

use super::row::{NONE, RowSource, format_labels, format_selector, selector_or_none};
use super::{AGE, CONTAINERS, IMAGES, NAME, SELECTOR, TablePrinter, number, text};

pub(super) fn printer(plural: &str) -> Option<&'static TablePrinter> {
    Some(match plural {
        "deployments" => &DEPLOYMENTS,
        "replicasets" => &REPLICA_SETS,
        "statefulsets" => &STATEFUL_SETS,
        "daemonsets" => &DAEMON_SETS,
        "controllerrevisions" => &REVISIONS,
        _ => return None,
    })
}

const TEMPLATE_CONTAINERS_PATH: &str = "spec.template.spec.containers";

fn ready_of_desired(row: &RowSource<'_>) -> Value {
    format!("{}/{}", row.int("status.readyReplicas"), row.int("spec.replicas")).into()
}

const DEPLOYMENTS: TablePrinter = TablePrinter {
    columns: &[
        NAME,
        text("Ready", "Number of ready pods out of the desired number."),
        text("Up-to-date", "Number of pods that use the latest template."),
        text("Available", "Number of pods that have been ready for at least minReadySeconds."),
        AGE,
        CONTAINERS,
        IMAGES,
        SELECTOR,
    ],
    cells: |row| {
        let (names, images) = row.containers(TEMPLATE_CONTAINERS_PATH);
        vec![
            row.name(),
            ready_of_desired(row),
            row.int("status.updatedReplicas").into(),
            row.int("status.availableReplicas").into(),
            row.age(),
            names,
            images,
            format_selector(row.at("spec.selector")).into(),
        ]
    },
};

const REPLICA_SETS: TablePrinter = TablePrinter {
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
        let (names, images) = row.containers(TEMPLATE_CONTAINERS_PATH);
        vec![
            row.name(),
            row.int("spec.replicas").into(),
            row.int("status.replicas").into(),
            row.int("status.readyReplicas").into(),
            row.age(),
            names,
            images,
            selector_or_none(row.at("spec.selector")).into(),
        ]
    },
};

const STATEFUL_SETS: TablePrinter = TablePrinter {
    columns: &[
        NAME,
        text("Ready", "Number of ready pods out of the desired number."),
        AGE,
        CONTAINERS,
        IMAGES,
    ],
    cells: |row| {
        let (names, images) = row.containers(TEMPLATE_CONTAINERS_PATH);
        vec![row.name(), ready_of_desired(row), row.age(), names, images]
    },
};

const DAEMON_SETS: TablePrinter = TablePrinter {
    columns: &[
        NAME,
        number("Desired", "Number of nodes that should run the daemon pod."),
        number("Current", "Number of nodes that run the daemon pod."),
        number("Ready", "Number of nodes on which the daemon pod is ready."),
        number("Up-to-date", "Number of nodes whose daemon pod uses the latest template."),
        number(
            "Available",
            "Number of nodes on which the daemon pod has been ready for at least minReadySeconds.",
        ),
        text("Node Selector", "Labels that a node must have to run the daemon pod."),
        AGE,
        CONTAINERS,
        IMAGES,
        SELECTOR,
    ],
    cells: |row| {
        let (names, images) = row.containers(TEMPLATE_CONTAINERS_PATH);
        vec![
            row.name(),
            row.int("status.desiredNumberScheduled").into(),
            row.int("status.currentNumberScheduled").into(),
            row.int("status.numberReady").into(),
            row.int("status.updatedNumberScheduled").into(),
            row.int("status.numberAvailable").into(),
            format_labels(row.at("spec.template.spec.nodeSelector")).into(),
            row.age(),
            names,
            images,
            selector_or_none(row.at("spec.selector")).into(),
        ]
    },
};

const REVISIONS: TablePrinter = TablePrinter {
    columns: &[
        NAME,
        text("Controller", "The controller that owns this revision."),
        text("Revision", "The revision number."),
        AGE,
    ],
    cells: |row| {
        let controller = row.object.controller().map_or_else(
            || NONE.to_owned(),
            |owner| {
                let kind = owner.kind.to_lowercase();
                match owner.api_version.split_once('/') {
                    Some((group, _)) => format!("{kind}.{}/{}", group.to_lowercase(), owner.name),
                    None => format!("{kind}/{}", owner.name),
                }
            },
        );
        vec![row.name(), controller.into(), row.int("revision").into(), row.age()]
    },
};
