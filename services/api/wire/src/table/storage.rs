//! Table printers for storage classes, CSI drivers, volume attachments and storage migrations.

use api_machinery::json::str_at;
use serde_json::Value;

use super::row::{NONE, UNSET, join_with_commas, non_empty_or};
use super::{AGE, NAME, TablePrinter, boolean, name_column, number, text};

pub(super) fn printer(plural: &str) -> Option<&'static TablePrinter> {
    Some(match plural {
        "storageclasses" => &CLASSES,
        "volumeattributesclasses" => &ATTRIBUTES,
        "volumeattachments" => &ATTACHMENTS,
        "csinodes" => &NODES,
        "csidrivers" => &DRIVERS,
        "storageversionmigrations" => &MIGRATIONS,
        _ => return None,
    })
}

const CLASSES: TablePrinter = TablePrinter {
    columns: &[
        NAME,
        text("Provisioner", "The provisioner that creates the volumes."),
        text("ReclaimPolicy", "The action taken on a volume when its claim is deleted."),
        text("VolumeBindingMode", "When volumes are provisioned and bound."),
        text("AllowVolumeExpansion", "Whether volumes can be expanded."),
        AGE,
    ],
    cells: |row| {
        let mut name = row.object.header.name.to_string();
        let is_default = [
            "storageclass.kubernetes.io/is-default-class",
            "storageclass.beta.kubernetes.io/is-default-class",
        ]
        .iter()
        .any(|key| row.annotation(key) == Some("true"));
        if is_default {
            name.push_str(" (default)");
        }
        vec![
            name.into(),
            row.str("provisioner").into(),
            row.at("reclaimPolicy").as_str().unwrap_or("Delete").into(),
            row.at("volumeBindingMode").as_str().unwrap_or("Immediate").into(),
            row.flag("allowVolumeExpansion").into(),
            row.age(),
        ]
    },
};

const ATTRIBUTES: TablePrinter = TablePrinter {
    columns: &[NAME, text("DriverName", "The CSI driver that the class applies to."), AGE],
    cells: |row| vec![row.name(), row.str("driverName").into(), row.age()],
};

const ATTACHMENTS: TablePrinter = TablePrinter {
    columns: &[
        NAME,
        name_column("Attacher", "The driver that attaches the volume.", 0),
        text("PV", "The persistent volume to attach."),
        text("Node", "The node to attach the volume to."),
        boolean("Attached", "Whether the volume is attached."),
        AGE,
    ],
    cells: |row| {
        vec![
            row.name(),
            row.str("spec.attacher").into(),
            row.str("spec.source.persistentVolumeName").into(),
            row.str("spec.nodeName").into(),
            row.flag("status.attached").into(),
            row.age(),
        ]
    },
};

const NODES: TablePrinter = TablePrinter {
    columns: &[NAME, number("Drivers", "Drivers registered on the node."), AGE],
    cells: |row| vec![row.name(), row.list("spec.drivers").len().into(), row.age()],
};

const DRIVERS: TablePrinter = TablePrinter {
    columns: &[
        NAME,
        boolean("AttachRequired", "Whether volumes are attached before they are mounted."),
        boolean("PodInfoOnMount", "Whether the driver receives pod information on mount."),
        boolean("StorageCapacity", "Whether the scheduler considers storage capacity."),
        text("TokenRequests", "Audiences of the service account tokens that the driver receives."),
        boolean("RequiresRepublish", "Whether NodePublishVolume is called periodically."),
        text("Modes", "The volume lifecycle modes that the driver supports."),
        AGE,
    ],
    cells: |row| {
        let audiences = match row.at("spec.tokenRequests") {
            Value::Array(requests) => {
                join_with_commas(requests.iter().map(|request| str_at(request, "audience")))
            }
            _ => UNSET.to_owned(),
        };
        let modes = join_with_commas(row.list("spec.volumeLifecycleModes").iter().filter_map(Value::as_str));
        vec![
            row.name(),
            row.at("spec.attachRequired").as_bool().unwrap_or(true).into(),
            row.flag("spec.podInfoOnMount").into(),
            row.flag("spec.storageCapacity").into(),
            audiences.into(),
            row.flag("spec.requiresRepublish").into(),
            non_empty_or(&modes, NONE).into(),
            row.age(),
        ]
    },
};

const MIGRATIONS: TablePrinter = TablePrinter {
    columns: &[
        text("Name", "The name of the migration."),
        text("Resource", "The resource whose objects are migrated."),
        text("Status", "The state of the migration."),
    ],
    cells: |row| {
        let resource = format!("{}.{}", row.str("spec.resource.resource"), row.str("spec.resource.group"));
        let is_true =
            |kind: &&str| row.condition(kind).is_some_and(|condition| condition["status"] == "True");
        let state = ["Succeeded", "Failed", "Running"].into_iter().find(is_true).unwrap_or("Unknown");
        vec![row.name(), resource.trim_end_matches('.').into(), state.into()]
    },
};
