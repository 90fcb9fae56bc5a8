//! Reads and writes `metadata.managedFields`, the API representation of field ownership.

use std::collections::BTreeMap;

use api_machinery::Document;
use jiff::Timestamp;
use serde_json::{Value, json};

use super::set::FieldSet;

/// Identifies a field manager and its operation. Writes with equal values share one `managedFields` entry.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct FieldManager {
    /// Given by the client, or taken from its User-Agent.
    pub name: String,
    pub operation: ManagerOperation,
    /// Empty for apply operations, which use one entry across all versions.
    pub api_version: String,
    pub subresource: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ManagerOperation {
    Apply,
    Update,
}

#[derive(Debug, Clone, PartialEq)]
pub(super) struct ManagedEntry {
    /// The API version that the paths in `set` refer to.
    pub api_version: String,
    pub set: FieldSet,
    pub time: Option<Timestamp>,
}

pub(super) type ManagedFields = BTreeMap<FieldManager, ManagedEntry>;

/// Maximum number of update entries, as in upstream. The oldest ones are merged into one.
const MAX_UPDATERS: usize = 10;
const MERGED_MANAGER_NAME: &str = "ancient-changes";

/// Decodes the entries of `document`. Fails with a description of the first invalid entry.
pub(super) fn read(document: &Document) -> Result<ManagedFields, String> {
    let mut managers = ManagedFields::new();
    for (index, entry) in document.get_array("metadata.managedFields").iter().enumerate() {
        let text = |name: &str| entry.get(name).and_then(Value::as_str).unwrap_or_default().to_owned();
        let operation = match text("operation").as_str() {
            "Apply" => ManagerOperation::Apply,
            "Update" => ManagerOperation::Update,
            _ => return Err("operation must be `Apply` or `Update`".to_owned()),
        };
        let api_version = text("apiVersion");
        if api_version.is_empty() {
            return Err("apiVersion must not be empty".to_owned());
        }
        match text("fieldsType").as_str() {
            "FieldsV1" => {}
            "" => return Err(format!("missing fieldsType in managed fields entry {index}")),
            other => return Err(format!("invalid fieldsType {other:?} in managed fields entry {index}")),
        }
        let set = match entry.get("fieldsV1") {
            Some(fields) => FieldSet::from_fields_v1(fields)
                .ok_or_else(|| format!("error decoding versioned set in managed fields entry {index}"))?,
            None => FieldSet::default(),
        };
        let manager = FieldManager {
            name: text("manager"),
            operation,
            api_version: if operation == ManagerOperation::Apply {
                String::new()
            } else {
                api_version.clone()
            },
            subresource: text("subresource"),
        };
        managers.insert(manager, ManagedEntry { api_version, set, time: text("time").parse().ok() });
    }
    Ok(managers)
}

/// Returns true if the client requests a reset of the entries, by sending an empty list or one empty entry.
pub(super) fn is_reset(document: &Document) -> bool {
    match document.get("metadata.managedFields").and_then(Value::as_array).map(Vec::as_slice) {
        Some([]) => true,
        Some([only]) => only.as_object().is_some_and(serde_json::Map::is_empty),
        _ => false,
    }
}

/// Returns true if both objects have the same `managedFields`, ignoring timestamps.
pub fn managed_fields_equal_ignoring_time(left: &Document, right: &Document) -> bool {
    let entries = |document: &'_ Document| -> Vec<Value> {
        let mut entries = document.get_array("metadata.managedFields").to_vec();
        for entry in entries.iter_mut().filter_map(Value::as_object_mut) {
            entry.remove("time");
        }
        entries
    };
    left.get("metadata.managedFields") == right.get("metadata.managedFields")
        || entries(left) == entries(right)
}

pub(super) fn write(document: &mut Document, managers: ManagedFields) {
    if managers.is_empty() {
        document.remove("metadata.managedFields");
        return;
    }
    let mut entries: Vec<(&FieldManager, &ManagedEntry)> = managers.iter().collect();
    entries.sort_by_key(|(manager, entry)| {
        let seconds = entry.time.map_or(0, Timestamp::as_second);
        (
            manager.operation,
            seconds,
            manager.name.as_str(),
            entry.api_version.as_str(),
            manager.subresource.as_str(),
        )
    });
    let entries: Vec<Value> = entries
        .into_iter()
        .map(|(manager, entry)| {
            let operation = match manager.operation {
                ManagerOperation::Apply => "Apply",
                ManagerOperation::Update => "Update",
            };
            let mut encoded = json!({
                "manager": manager.name, "operation": operation, "apiVersion": entry.api_version,
                "fieldsType": "FieldsV1", "fieldsV1": entry.set.to_fields_v1(),
            });
            if let Some(time) = entry.time {
                encoded["time"] = time.strftime("%Y-%m-%dT%H:%M:%SZ").to_string().into();
            }
            if !manager.subresource.is_empty() {
                encoded["subresource"] = manager.subresource.clone().into();
            }
            encoded
        })
        .collect();
    document.set("metadata.managedFields", entries);
}

/// Merges the oldest update entries of each version into one entry while there are too many. The oldest entry
/// of a version is merged only when a second entry of that version is found.
pub(super) fn cap_update_managers(managers: &mut ManagedFields) {
    let seconds = |entry: &ManagedEntry| entry.time.map_or(0, Timestamp::as_second);
    let updates = managers.iter().filter(|(manager, _)| manager.operation == ManagerOperation::Update);
    let mut updaters: Vec<(i64, FieldManager)> =
        updates.map(|(manager, entry)| (seconds(entry), manager.clone())).collect();
    let mut count = updaters.len();
    updaters.sort();
    let mut oldest_by_version: BTreeMap<String, FieldManager> = BTreeMap::new();
    for (_, manager) in updaters {
        if count <= MAX_UPDATERS {
            return;
        }
        let Some(oldest) = oldest_by_version.get(&manager.api_version) else {
            oldest_by_version.insert(manager.api_version.clone(), manager);
            continue;
        };
        let merged_manager = FieldManager {
            name: MERGED_MANAGER_NAME.to_owned(),
            operation: ManagerOperation::Update,
            api_version: manager.api_version.clone(),
            subresource: String::new(),
        };
        if !managers.contains_key(&merged_manager)
            && let Some(entry) = managers.remove(oldest)
        {
            managers.insert(merged_manager.clone(), entry);
        }
        if merged_manager == manager {
            continue;
        }
        if let Some(old) = managers.remove(&manager)
            && let Some(entry) = managers.get_mut(&merged_manager)
        {
            entry.set.add(&old.set);
            entry.time = old.time;
            count -= 1;
        }
    }
}
