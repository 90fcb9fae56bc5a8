//! Field ownership for the scale subresource. Ownership of the replica count is stored in the parent object.
//!
//! [`copy_to_scale`] copies the managers to the `Scale`, and [`copy_to_parent`] copies them back after the
//! write. In between, [`super::apply()`] and [`super::track_update`] treat the `Scale` like any other object.

use std::collections::BTreeMap;

use api_machinery::Document;

use super::managed::{self, FieldManager, ManagedEntry, ManagedFields, ManagerOperation};
use super::set::{FieldSet, field_element};

const SCALE_API_VERSION: &str = "autoscaling/v1";
const SCALE_REPLICAS_PATH: &str = "spec.replicas";

fn path_elements(path: &str) -> Vec<String> {
    path.split('.').map(field_element).collect()
}

/// The path of the parent's replica count, which can differ between the versions of a custom resource.
#[derive(Debug)]
pub struct ReplicasPaths {
    requested: Vec<String>,
    by_api_version: BTreeMap<String, Vec<String>>,
}

impl ReplicasPaths {
    /// `requested` is the path in the request's version, such as `spec.replicas`. It also applies to the API versions
    /// that `others` does not list.
    pub fn new<'a>(requested: &str, others: impl IntoIterator<Item = (String, &'a str)>) -> ReplicasPaths {
        let others = others.into_iter().map(|(api_version, path)| (api_version, path_elements(path)));
        ReplicasPaths { requested: path_elements(requested), by_api_version: others.collect() }
    }

    fn of(&self, entry: &ManagedEntry) -> &[String] {
        self.by_api_version.get(&entry.api_version).unwrap_or(&self.requested)
    }
}

/// Sets the managers of `scale` to the owners of the replica count in `parent`.
pub fn copy_to_scale(parent: &Document, replicas: &ReplicasPaths, scale: &mut Document) {
    let managers = managed::read(parent).unwrap_or_default().into_iter();
    let owners =
        managers.filter(|(_, entry)| entry.set.has_path(replicas.of(entry))).map(|(manager, entry)| {
            let api_version = match manager.operation {
                ManagerOperation::Apply => String::new(),
                ManagerOperation::Update => SCALE_API_VERSION.to_owned(),
            };
            let set = FieldSet::from_path(&path_elements(SCALE_REPLICAS_PATH));
            (
                FieldManager { api_version, ..manager },
                ManagedEntry { api_version: SCALE_API_VERSION.to_owned(), set, ..entry },
            )
        });
    managed::write(scale, owners.collect());
}

/// Makes the managers of `scale` the owners of the replica count in `parent`. `api_version` is the
/// parent's version.
pub fn copy_to_parent(scale: &Document, replicas: &ReplicasPaths, api_version: &str, parent: &mut Document) {
    let scale_path = path_elements(SCALE_REPLICAS_PATH);
    let mut owners = managed::read(scale).unwrap_or_default();
    owners.retain(|_, entry| entry.set.has_path(&scale_path));

    let mut managers: ManagedFields = managed::read(parent).unwrap_or_default();
    for (manager, entry) in managers.iter_mut().filter(|(_, entry)| entry.set.has_path(replicas.of(entry))) {
        let is_same_manager = |owner: &FieldManager| {
            (&owner.name, owner.operation, &owner.subresource)
                == (&manager.name, manager.operation, &manager.subresource)
        };
        match owners.keys().find(|owner| is_same_manager(owner)).cloned() {
            Some(owner) => drop(owners.remove(&owner)),
            None => entry.set.subtract(&FieldSet::from_path(replicas.of(entry))),
        }
    }

    for owner in owners.into_keys() {
        let version = match owner.operation {
            ManagerOperation::Apply => String::new(),
            ManagerOperation::Update => api_version.to_owned(),
        };
        let manager = FieldManager { api_version: version, ..owner };
        let owner_entry = managers.entry(manager).or_insert_with(|| ManagedEntry {
            api_version: api_version.to_owned(),
            set: FieldSet::default(),
            // Upstream also drops the timestamp here.
            time: None,
        });
        owner_entry.set.add(&FieldSet::from_path(replicas.of(owner_entry)));
    }

    managers.retain(|_, entry| !entry.set.is_empty());
    managed::write(parent, managers);
}
