//! Creates the driver's classes and the snapshot API, once. The CSIDriver is created last and records that this has
//! happened, so the cluster's owner can change or delete everything else.
//!
//! They are created with the cluster's first pool. An earlier class would be the wrong default for a cluster that has
//! only its own machines, and would cost an empty cluster five watches. Imported classes are replaced as a whole,
//! because marking each claim would race with the local-path provisioner.

use api_copy::TAKEN_OVER_ANNOTATION;
use api_machinery::{Document, Gvr, Status};
use serde_json::{Value, json};

use super::claims::{SELECTED_NODE, predates};
use super::objects::{CLAIMS, CLASSES, SNAPSHOT_CLASSES, SNAPSHOT_GROUP, str_at};
use super::{DRIVER, JobProgress, JobResult, VolumeController};
use crate::pools::LABEL_POOL;

const DRIVERS: Gvr = Gvr::new("storage.k8s.io", "v1", "csidrivers");
const DEFINITIONS: Gvr = Gvr::new("apiextensions.k8s.io", "v1", "customresourcedefinitions");
const CLUSTER_ROLES: Gvr = Gvr::new("rbac.authorization.k8s.io", "v1", "clusterroles");

/// The name of the StorageClass and of the VolumeSnapshotClass.
pub(super) const CLASS: &str = "cloud";
const LOCAL_PATH_PROVISIONER: &str = "roadstead.dev/local-path";
const LOCAL_PATH_CLASS: &str = "local-path";
const IS_DEFAULT: &str = "storageclass.kubernetes.io/is-default-class";
const IS_DEFAULT_BETA: &str = "storageclass.beta.kubernetes.io/is-default-class";
/// Marks a class that an import has created in the image of the default class.
const FOLLOWS_DEFAULT: &str = "roadstead.dev/follows-default-class";
/// Holds a copy of the class that is being deleted and created again, in JSON. The copy of `cloud` is an annotation of
/// [`VIEW_ROLE`], and that of any other class is one of `cloud`.
const PENDING_CLASS: &str = "disk.roadstead.dev/pending-class";
const VIEW_ROLE: &str = "roadstead:volume-snapshots:view";
/// An annotation of the CSIDriver, which lacks it if release 0.2.0 or an earlier one has installed it.
const CREATED_VIEW_ROLE: &str = "disk.roadstead.dev/created-view-role";
pub(super) const IS_DEFAULT_SNAPSHOT_CLASS: &str = "snapshot.storage.kubernetes.io/is-default-class";

impl VolumeController {
    pub(super) async fn install(&self) -> JobResult {
        if let Some(driver) = self.read(&DRIVERS, "", DRIVER).await? {
            if driver.annotation(CREATED_VIEW_ROLE).is_none() {
                self.create_view_role().await?;
                let patch = json!({"metadata": {"annotations": {CREATED_VIEW_ROLE: "true"}}});
                self.patch(&DRIVERS, &driver, patch).await?;
            }
            return Ok(JobProgress::Done);
        }

        self.create_view_role().await?;
        self.install_storage_class().await?;
        for (kind, plural, scope) in [
            ("VolumeSnapshotClass", "volumesnapshotclasses", "Cluster"),
            ("VolumeSnapshotContent", "volumesnapshotcontents", "Cluster"),
            ("VolumeSnapshot", "volumesnapshots", "Namespaced"),
        ] {
            self.create(&DEFINITIONS, "CustomResourceDefinition", definition(kind, plural, scope)).await?;
        }

        let role = snapshot_role("roadstead:volume-snapshots", "edit", &["*"]);
        self.create(&CLUSTER_ROLES, "ClusterRole", role).await?;

        let class = json!({
            "metadata": {"name": CLASS, "annotations": {IS_DEFAULT_SNAPSHOT_CLASS: "true"}},
            "driver": DRIVER, "deletionPolicy": "Delete",
        });
        match self.create(&SNAPSHOT_CLASSES, "VolumeSnapshotClass", class).await {
            // The definition is not established yet.
            Err(status) if status.code == 404 => return Ok(JobProgress::Waiting),
            created => created?,
        }

        let driver = json!({
            "metadata": {"name": DRIVER, "annotations": {CREATED_VIEW_ROLE: "true"}},
            "spec": {"attachRequired": true, "fsGroupPolicy": "File"},
        });
        self.create(&DRIVERS, "CSIDriver", driver).await?;
        Ok(JobProgress::Done)
    }

    async fn create_view_role(&self) -> Result<(), Status> {
        let role = snapshot_role(VIEW_ROLE, "view", &["get", "list", "watch"]);
        self.create(&CLUSTER_ROLES, "ClusterRole", role).await
    }

    async fn install_storage_class(&self) -> Result<(), Status> {
        let role = self.read(&CLUSTER_ROLES, "", VIEW_ROLE).await?;
        let mut role = role.ok_or_else(|| Status::internal(format!("the role {VIEW_ROLE} was deleted")))?;
        self.create_pending_class(&role).await?;

        let classes = self.read_all(&CLASSES).await?;
        let replaces_local_path = !self.has_hand_joined_nodes()
            && (classes.is_empty() || classes.iter().any(is_default))
            && classes
                .iter()
                .all(|class| !is_default(class) || is_local_path(class) || follows_default(class));
        // An imported class that is the default stays the default, and gives cloud volumes from now on.
        let has_imported_default =
            classes.iter().any(|class| is_default(class) && follows_default(class) && class.name() != CLASS);
        let becomes_default = replaces_local_path && !has_imported_default;

        let mut metadata = json!({"name": CLASS, "annotations": {IS_DEFAULT: becomes_default.to_string()}});
        if replaces_local_path && has_imported_default {
            // This records the decision for a later attempt, which may find the imported class deleted.
            metadata["annotations"][TAKEN_OVER_ANNOTATION] = json!("true");
        }
        match classes.iter().find(|class| class.name() == CLASS) {
            // An import by release 0.2.0 has given this name to local volumes.
            Some(imported) if follows_default(imported) => {
                let class = cloud_class(&metadata, imported.get_str("reclaimPolicy").unwrap_or("Delete"));
                role = self.replace_class(&CLUSTER_ROLES, &role, imported.clone(), class).await?;
            }
            // An import has brought the class. It is created again, because it takes over only older claims.
            Some(imported)
                if replaces_local_path
                    && str_at(imported, "provisioner") == DRIVER
                    && imported.annotation(TAKEN_OVER_ANNOTATION).is_none() =>
            {
                let mut class = imported.clone();
                for field in ["creationTimestamp", "managedFields", "resourceVersion", "uid"] {
                    class.metadata_mut().remove(field);
                }
                let decision = metadata["annotations"].as_object().cloned().unwrap_or_default();
                class.object_mut("metadata.annotations").extend(decision);
                role =
                    self.replace_class(&CLUSTER_ROLES, &role, imported.clone(), class.into_value()).await?;
            }
            _ => self.create(&CLASSES, "StorageClass", cloud_class(&metadata, "Delete")).await?,
        }
        self.forget_pending_class(&CLUSTER_ROLES, &role).await?;

        let Some(class) = self.read(&CLASSES, "", CLASS).await? else { return Ok(()) };
        let has_taken_over = is_default(&class) || class.annotation(TAKEN_OVER_ANNOTATION).is_some();
        if !has_taken_over || str_at(&class, "provisioner") != DRIVER {
            return Ok(());
        }

        if let Some(previous) = self.read(&CLASSES, "", LOCAL_PATH_CLASS).await?
            && is_local_path(&previous)
            && is_default(&previous)
        {
            for claim in self.read_all(&CLAIMS).await? {
                if waits_with_default_class(&claim) && predates(&claim, &class) {
                    self.patch(
                        &CLAIMS,
                        &claim,
                        json!({"metadata": {"annotations": {TAKEN_OVER_ANNOTATION: "true"}}}),
                    )
                    .await?;
                }
            }
            self.patch(&CLASSES, &previous, json!({"metadata": {"annotations": {IS_DEFAULT: "false"}}}))
                .await?;
        }
        self.replace_imported_classes(class).await
    }

    /// Gives this driver the imported classes that imitate `local-path`. A class's provisioner cannot change, so each is
    /// deleted and created again. The binder then passes its waiting claims to the new provisioner.
    async fn replace_imported_classes(&self, mut cloud: Document) -> Result<(), Status> {
        self.create_pending_class(&cloud).await?;

        for class in self.read_all(&CLASSES).await?.into_iter().filter(follows_default) {
            let mut metadata = json!({"name": class.name()});
            for field in ["labels", "annotations", "ownerReferences"] {
                if let Some(value) = class.get(&format!("metadata.{field}")) {
                    metadata[field] = value.clone();
                }
            }
            let replacement = cloud_class(&metadata, class.get_str("reclaimPolicy").unwrap_or("Delete"));
            cloud = self.replace_class(&CLASSES, &cloud, class, replacement).await?;
        }
        self.forget_pending_class(&CLASSES, &cloud).await
    }

    /// Completes an earlier attempt that has ended between the deletion of a class and its creation.
    async fn create_pending_class(&self, holder: &Document) -> Result<(), Status> {
        match holder.annotation(PENDING_CLASS).and_then(|text| serde_json::from_str(text).ok()) {
            Some(pending) => self.create(&CLASSES, "StorageClass", pending).await,
            None => Ok(()),
        }
    }

    async fn forget_pending_class(&self, resource: &Gvr, holder: &Document) -> Result<(), Status> {
        if holder.annotation(PENDING_CLASS).is_some() {
            self.patch(resource, holder, json!({"metadata": {"annotations": {PENDING_CLASS: null}}})).await?;
        }
        Ok(())
    }

    /// First stores `replacement` in `holder`, which is an object of `resource`. Returns the holder's new version.
    async fn replace_class(
        &self,
        resource: &Gvr,
        holder: &Document,
        mut class: Document,
        replacement: Value,
    ) -> Result<Document, Status> {
        let patch = json!({"metadata": {"annotations": {PENDING_CLASS: replacement.to_string()}}});
        let holder = self.patch(resource, holder, patch).await?;

        // A finalizer would keep the name in use, and let the class vanish after the copy is gone.
        if !class.finalizers().is_empty() {
            class = self.patch(&CLASSES, &class, json!({"metadata": {"finalizers": null}})).await?;
        }
        self.delete_object(&CLASSES, &class).await?;
        self.create(&CLASSES, "StorageClass", replacement).await?;
        Ok(holder)
    }

    fn has_hand_joined_nodes(&self) -> bool {
        let state = self.context.state.lock();
        let is_machine = |name: &str| state.entries.values().any(|entry| entry.name() == name);
        state.nodes.values().any(|node| !node.labels.contains_key(LABEL_POOL) && !is_machine(&node.name))
    }
}

/// Returns a ClusterRole that adds `verbs` on VolumeSnapshots to a default role, and thus to access entries.
fn snapshot_role(name: &str, aggregate_to: &str, verbs: &[&str]) -> Value {
    let label = format!("rbac.authorization.k8s.io/aggregate-to-{aggregate_to}");
    json!({
        "metadata": {"name": name, "labels": {label: "true"}},
        "rules": [{"apiGroups": [SNAPSHOT_GROUP], "resources": ["volumesnapshots"], "verbs": verbs}],
    })
}

/// Returns a StorageClass of this driver.
fn cloud_class(metadata: &Value, reclaim_policy: &str) -> Value {
    // Only machines of pools have this label, and only they can have volumes.
    let on_pools = json!({"key": "roadstead.dev/capacity-type", "values": ["on-demand", "spot"]});
    json!({
        "metadata": metadata, "provisioner": DRIVER, "reclaimPolicy": reclaim_policy,
        "volumeBindingMode": "WaitForFirstConsumer", "allowVolumeExpansion": true,
        "allowedTopologies": [{"matchLabelExpressions": [on_pools]}],
    })
}

/// Returns true for an imported class that gives local volumes only because the default class did.
fn follows_default(class: &Document) -> bool {
    class.annotation(FOLLOWS_DEFAULT) == Some("true")
        && str_at(class, "provisioner") == LOCAL_PATH_PROVISIONER
        && !class.is_deleting()
}

fn is_default(class: &Document) -> bool {
    [IS_DEFAULT, IS_DEFAULT_BETA].iter().any(|key| class.annotation(key) == Some("true"))
}

fn is_local_path(class: &Document) -> bool {
    class.name() == LOCAL_PATH_CLASS && str_at(class, "provisioner") == LOCAL_PATH_PROVISIONER
}

/// Returns true if the claim has no volume yet, and has the class `local-path` only because that was the default.
fn waits_with_default_class(claim: &Document) -> bool {
    let managers = claim.get("metadata.managedFields").map(Value::to_string).unwrap_or_default();
    str_at(claim, "spec.storageClassName") == LOCAL_PATH_CLASS
        && str_at(claim, "spec.volumeName").is_empty()
        && claim.annotation(SELECTED_NODE).is_none()
        && !managers.contains("\"f:storageClassName\"")
}

/// Returns a definition without validation. Upstream's definition can be applied over it.
fn definition(kind: &str, plural: &str, scope: &str) -> Value {
    let column = |name: &str, kind: &str, path: &str| json!({"name": name, "type": kind, "jsonPath": path});
    let mut columns = match kind {
        "VolumeSnapshotClass" => vec![column("Driver", "string", ".driver")],
        "VolumeSnapshot" => vec![
            column("ReadyToUse", "boolean", ".status.readyToUse"),
            column("RestoreSize", "string", ".status.restoreSize"),
        ],
        _ => vec![column("ReadyToUse", "boolean", ".status.readyToUse")],
    };
    columns.push(column("Age", "date", ".metadata.creationTimestamp"));
    let approval = "https://github.com/kubernetes-csi/external-snapshotter/pull/419";
    json!({
        "metadata": {"name": format!("{plural}.{SNAPSHOT_GROUP}"), "annotations": {"api-approved.kubernetes.io": approval}},
        "spec": {
            "group": SNAPSHOT_GROUP, "scope": scope,
            "names": {"kind": kind, "listKind": format!("{kind}List"), "plural": plural, "singular": kind.to_lowercase()},
            "versions": [{
                "name": "v1", "served": true, "storage": true, "subresources": {"status": {}},
                "schema": {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}},
                "additionalPrinterColumns": columns,
            }],
        },
    })
}
