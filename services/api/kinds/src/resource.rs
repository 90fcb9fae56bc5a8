//! Metadata of the resources and subresources that the API serves.

use std::borrow::Cow;

use api_machinery::{Gvk, Gvr};

use crate::MessageId;

/// A string that is borrowed for built-in resources and owned for custom resources.
pub type StaticStr = Cow<'static, str>;

/// Metadata of one resource in one API version: names, scope, verbs, subresources and storage location.
///
/// Built-in resources come from [`crate::kinds`]. Custom resources get one value for each served version of
/// their CustomResourceDefinition.
#[derive(Debug, Clone)]
pub struct ResourceInfo {
    pub gvr: Gvr,
    /// The kind of the resource's objects.
    pub gvk: Gvk,
    /// The list kind if it differs from `<Kind>List`, which is possible for custom resources. Otherwise
    /// empty.
    pub list_kind: StaticStr,
    pub singular: StaticStr,
    pub short_names: Vec<StaticStr>,
    pub categories: Vec<StaticStr>,
    pub namespaced: bool,
    pub verbs: Vec<StaticStr>,
    pub subresources: Vec<Subresource>,
    /// The store collection: the plural name for built-in resources, `<group>/<plural>` for custom resources.
    /// All versions of a resource share it, as do the two Event APIs.
    pub collection: StaticStr,
    /// The storage version. It can differ from `gvr` in version and, for Events, in group.
    pub storage: Gvr,
    /// The input of `storageVersionHash`, or `None` for resources that are never stored (reviews, bindings).
    /// Upstream stores a few kinds in an older version than we do, and clients compare the hash.
    pub storage_hash_gvk: Option<Gvk>,
    /// The schema of the resource's bodies; [`crate::KindTable::custom`] for custom resources.
    pub message: MessageId,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ResourceScope {
    Cluster,
    Namespaced,
}

/// A subresource, such as `pods/exec` or `deployments/scale`.
#[derive(Debug, Clone)]
pub struct Subresource {
    pub name: StaticStr,
    /// The kind of its request and response bodies.
    pub gvk: Gvk,
    pub verbs: Vec<StaticStr>,
}

impl ResourceInfo {
    pub fn allows(&self, verb: &str) -> bool {
        self.verbs.iter().any(|allowed| allowed == verb)
    }
    pub fn subresource(&self, name: &str) -> Option<&Subresource> {
        self.subresources.iter().find(|subresource| subresource.name == name)
    }
    pub fn scope(&self) -> ResourceScope {
        if self.namespaced { ResourceScope::Namespaced } else { ResourceScope::Cluster }
    }
    /// Returns true if a delete responds with the deleted object instead of a `Status` (`ReturnDeletedObject`
    /// upstream).
    pub fn returns_deleted_object(&self) -> bool {
        match &*self.gvr.group {
            "" => [
                "persistentvolumeclaims",
                "persistentvolumes",
                "pods",
                "podtemplates",
                "resourcequotas",
                "serviceaccounts",
                "services",
            ]
            .contains(&&*self.gvr.resource),
            "storage.k8s.io" => self.gvr.resource != "csistoragecapacities",
            "resource.k8s.io" => true,
            _ => false,
        }
    }
    /// Returns the list kind, such as `PodList`.
    pub fn list_kind(&self) -> String {
        if self.list_kind.is_empty() { format!("{}List", self.gvk.kind) } else { self.list_kind.to_string() }
    }
    /// Returns true if the resource is defined by a CustomResourceDefinition.
    pub fn is_custom(&self) -> bool {
        self.message == crate::kinds().custom()
    }
    /// Returns the hash that discovery publishes so that clients can detect a change of storage version.
    pub fn storage_version_hash(&self) -> Option<String> {
        self.storage_hash_gvk.as_ref().map(crate::discovery::storage_version_hash)
    }
}

impl Subresource {
    pub fn allows(&self, verb: &str) -> bool {
        self.verbs.iter().any(|allowed| allowed == verb)
    }
}
