//! Maps StorageClasses to the target's storage, and converts PersistentVolumes and their claims.
//!
//! A mapped class keeps its name, and gets the provisioner of another class. Claims and the templates of StatefulSets
//! cannot change their class, so a copy with another name would fail the next `helm upgrade`.
//!
//! An exported volume is reserved in the file itself, so that a trial cannot attach a disk that the source uses.
//! Leaving it out would be as safe, but would lose the record of which disk belongs to which claim.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use anyhow::{Context, Result};
use api_copy::{
    BINDING_ANNOTATIONS, DEFAULT_CLASS_ANNOTATIONS, IGNORE_DATA_SOURCE_ANNOTATION,
    ORIGINAL_VOLUME_ANNOTATION, TAKEN_OVER_ANNOTATION, is_declared, is_reserved,
};
use api_machinery::json::{list_at, str_at, text};
use serde_json::{Value, json};

use crate::object::{
    ObjectKey, annotate, annotation, built_in_kind, document, items_mut, name_of, namespace_of, pod_spec,
    remove, set,
};
use crate::providers::{
    CINDER_DRIVER, EBS_DRIVER, LOCAL_PATH_PROVISIONER, ROADSTEAD_DISK_DRIVER, is_provider_driver,
};

const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";
/// Makes a class give cloud volumes once its cluster has a node pool. The cloud controllers read it.
const FOLLOWS_DEFAULT_CLASS: &str = "roadstead.dev/follows-default-class";

/// The annotation with which the source confirms that it has given up the volume with this ID.
const HANDED_OVER: &str = "disk.roadstead.dev/handed-over";

/// The fields of a StorageClass that depend on its provisioner.
const PROVISIONER_FIELDS: [&str; 6] = [
    "allowVolumeExpansion",
    "allowedTopologies",
    "mountOptions",
    "parameters",
    "provisioner",
    "volumeBindingMode",
];

/// The sources of a PersistentVolume that only a cloud's own driver can attach.
const CLOUD_VOLUME_SOURCES: [&str; 5] =
    ["awsElasticBlockStore", "azureDisk", "azureFile", "cinder", "gcePersistentDisk"];
/// The other sources that a node reaches over the network.
const NETWORK_VOLUME_SOURCES: [&str; 8] =
    ["cephfs", "fc", "glusterfs", "iscsi", "nfs", "portworxVolume", "rbd", "vsphereVolume"];
/// The CSI drivers that mount a file share or a bucket from a pod's spec. Most others mount secrets or scratch space there.
const FILE_SHARE_DRIVERS: [&str; 5] = [
    "blob.csi.azure.com",
    "file.csi.azure.com",
    "gcsfuse.csi.storage.gke.io",
    "nfs.csi.k8s.io",
    "smb.csi.k8s.io",
];

/// Returns the reason why a PersistentVolume does not move. Its claim then gets a new volume.
pub(crate) fn volume_exclusion(volume: &Value, with_volumes: bool) -> Option<&'static str> {
    let spec = &volume["spec"];
    let driver = str_at(spec, "csi.driver");
    let is_provisioned = !annotation(volume, PROVISIONED_BY).is_empty();
    let is_on_node = spec["hostPath"].is_object() || spec["local"].is_object();
    let is_in_cloud =
        is_provider_driver(driver) || CLOUD_VOLUME_SOURCES.iter().any(|name| spec[name].is_object());

    if (is_provisioned && is_on_node)
        || (driver == ROADSTEAD_DISK_DRIVER && standard_driver(volume).is_none())
    {
        Some("is storage that no other cluster can reach; copy its data yourself")
    } else if !with_volumes && (is_provisioned || is_in_cloud) {
        Some("is storage of the source's provider; copy its data yourself")
    } else {
        None
    }
}

/// Returns the standard CSI driver for one of our cloud volumes, and the node label in which it reports the zone. The
/// form of the ID tells the clouds apart.
fn standard_driver(volume: &Value) -> Option<(&'static str, &'static str)> {
    let id = str_at(volume, "spec.csi.volumeHandle");
    let is_hex = |part: &str| part.bytes().all(|byte| byte.is_ascii_hexdigit());
    match id.strip_prefix("vol-") {
        Some(digits) if matches!(digits.len(), 8 | 17) && is_hex(digits) => {
            Some((EBS_DRIVER, "topology.kubernetes.io/zone"))
        }
        None if id.len() == 36 && id.split('-').all(is_hex) => {
            Some((CINDER_DRIVER, "topology.cinder.csi.openstack.org/zone"))
        }
        _ => None,
    }
}

/// Returns true for a converted volume that may be a cloud volume of the source's fleet.
pub(crate) fn is_cloud_disk(volume: &Value) -> bool {
    matches!(str_at(volume, "spec.csi.driver"), EBS_DRIVER | CINDER_DRIVER)
}

/// Returns true for a volume in a pod's spec that names storage outside the cluster.
pub(crate) fn is_shared_inline_volume(volume: &Value) -> bool {
    CLOUD_VOLUME_SOURCES.iter().chain(&NETWORK_VOLUME_SOURCES).any(|source| volume[*source].is_object())
        || FILE_SHARE_DRIVERS.contains(&str_at(volume, "csi.driver"))
}

pub(crate) fn is_handed_over(volume: &Value) -> bool {
    let id = str_at(volume, "spec.csi.volumeHandle");
    !id.is_empty() && annotation(volume, HANDED_OVER) == id
}

/// Returns the patch that lets the `existing` copy of a volume be bound, if an earlier transfer has reserved it and the
/// `desired` one has been handed over since.
pub(crate) fn release_patch(desired: &Value, existing: &Value) -> Option<Value> {
    let is_same_volume = ["spec.csi.driver", "spec.csi.volumeHandle"]
        .into_iter()
        .all(|path| str_at(desired, path) == str_at(existing, path));
    if !(is_handed_over(desired) && is_same_volume && is_reserved(&document(existing))) {
        return None;
    }

    let mut claim = desired["spec"]["claimRef"].clone();
    if claim.is_object() {
        set(&mut claim, "", "uid", Value::Null);
    }
    let metadata = json!({
        "resourceVersion": existing["metadata"]["resourceVersion"],
        "annotations": {HANDED_OVER: annotation(desired, HANDED_OVER)},
    });
    Some(json!({"metadata": metadata, "spec": {"claimRef": claim}}))
}

/// Converts a PersistentVolume that moves. `holds` decides whether its claim is bound to it.
pub(crate) fn convert_volume(volume: &mut Value) {
    remove(volume, "/metadata/annotations", &[PROVISIONED_BY]);

    let is_ours = str_at(volume, "spec.csi.driver") == ROADSTEAD_DISK_DRIVER;
    if let Some((driver, zone_label)) = standard_driver(volume).filter(|_| is_ours) {
        set(volume, "/spec/csi", "driver", driver);
        for term in items_mut(volume, "/spec/nodeAffinity/required/nodeSelectorTerms") {
            let zones = items_mut(term, "/matchExpressions")
                .filter(|item| item["key"] == "topology.kubernetes.io/zone");
            zones.for_each(|expression| set(expression, "", "key", zone_label));
        }
    }

    remove(volume, "/spec/claimRef", &["resourceVersion"]);
    if !is_reserved(&document(volume)) {
        remove(volume, "/spec/claimRef", &["uid"]);
    }
}

/// Converts a claim. `copied` has the keys of all objects that move.
pub(crate) fn convert_claim(claim: &mut Value, copied: &HashSet<ObjectKey>) {
    let volume = str_at(claim, "spec.volumeName").to_owned();
    if !copied.contains(&ObjectKey::new("", "PersistentVolume", "", &volume)) {
        remove(claim, "/spec", &["volumeName"]);

        // Applying a manifest that names the volume would bind the source's storage, or fail once the claim has another.
        let is_named =
            !volume.is_empty() && annotation(claim, "pv.kubernetes.io/bound-by-controller").is_empty();
        if is_named && annotation(claim, ORIGINAL_VOLUME_ANNOTATION).is_empty() {
            annotate(claim, ORIGINAL_VOLUME_ANNOTATION, volume);
        }
    }

    remove(claim, "/metadata/annotations", &BINDING_ANNOTATIONS);
    remove(claim, "/metadata/annotations", &[TAKEN_OVER_ANNOTATION]);
}

fn is_default(class: &Value) -> bool {
    DEFAULT_CLASS_ANNOTATIONS.iter().any(|key| annotation(class, key) == "true")
}

/// Returns the specs of the new volumes that a claim or a StatefulSet asks for.
fn claim_specs(object: &Value) -> Vec<&Value> {
    match built_in_kind(object) {
        "PersistentVolumeClaim" if object["spec"]["volumeName"].is_null() => vec![&object["spec"]],
        "StatefulSet" => {
            list_at(object, "spec.volumeClaimTemplates").iter().map(|item| &item["spec"]).collect()
        }
        _ => Vec::new(),
    }
}

/// The findings about a claim or a StatefulSet.
#[derive(Default)]
pub(crate) struct ClaimNotes {
    pub changes: Vec<String>,
    /// The reasons why a new claim gets no volume.
    pub obstacles: Vec<String>,
}

/// Decides which storage each of the source's classes gives in the target.
pub(crate) struct ClassMapping<'a> {
    /// The target's classes by name.
    existing: BTreeMap<&'a str, &'a Value>,
    /// The target's class for each class that the user has mapped.
    requested: BTreeMap<&'a str, &'a Value>,
    /// The provisioners of the source's classes that will run in the target.
    running: BTreeSet<String>,
    /// True if the target has our disk driver, which comes with its first node pool.
    has_disk_driver: bool,
    /// The provisioner that each class has after the transfer.
    provisioners: BTreeMap<String, String>,
    /// The keys of all objects that move.
    copied: HashSet<ObjectKey>,
}

impl<'a> ClassMapping<'a> {
    /// `requested` maps names of the source to names of `target_classes`. `objects` are those that move.
    ///
    /// # Errors
    /// Fails if the target lacks a requested class.
    pub(crate) fn new(
        objects: &[Value],
        target_classes: &'a [Value],
        target_drivers: &[String],
        requested: &'a BTreeMap<String, String>,
    ) -> Result<ClassMapping<'a>> {
        let existing: BTreeMap<&str, &Value> =
            target_classes.iter().map(|class| (name_of(class), class)).collect();
        let mut models = BTreeMap::new();
        for (source, target) in requested {
            let names = existing.keys().copied().collect::<Vec<_>>().join(", ");
            let model = existing.get(target.as_str());
            let model = model
                .with_context(|| format!("the target has no StorageClass {target:?}; it has: {names}"))?;
            models.insert(source.as_str(), *model);
        }

        // A provisioner's name is in the arguments or the paths of its pods.
        let pods: Vec<String> = objects.iter().filter_map(pod_spec).map(Value::to_string).collect();
        let copied: HashSet<ObjectKey> = objects.iter().map(ObjectKey::of).collect();
        let is_copied = |name: &str| {
            copied.contains(&ObjectKey::new("storage.k8s.io", "CSIDriver", "", name))
                || pods.iter().any(|pod| pod.contains(name))
        };
        let will_run = |name: &&str| {
            *name == "kubernetes.io/no-provisioner"
                || target_drivers.iter().any(|driver| driver == name)
                || target_classes.iter().any(|class| class["provisioner"] == *name)
                || (!is_provider_driver(name) && is_copied(name))
        };
        let classes = objects.iter().filter(|object| built_in_kind(object) == "StorageClass");
        let running =
            classes.map(|class| text(&class["provisioner"])).filter(will_run).map(Into::into).collect();

        let provisioner = |class: &Value| (name_of(class).to_owned(), text(&class["provisioner"]).to_owned());
        let provisioners = target_classes.iter().map(provisioner).collect();
        let has_disk_driver = target_drivers.iter().any(|driver| driver == ROADSTEAD_DISK_DRIVER);
        Ok(ClassMapping { existing, requested: models, running, has_disk_driver, provisioners, copied })
    }

    /// Returns a class for each requested name that neither cluster has. Claims can name a class that was deleted.
    pub(crate) fn missing_classes(&self, objects: &[Value]) -> Vec<Value> {
        let classes = objects.iter().filter(|object| built_in_kind(object) == "StorageClass");
        let known: HashSet<&str> = classes.map(name_of).chain(self.existing.keys().copied()).collect();
        let class = |name: &&str| json!({"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": name}});
        self.requested.keys().filter(|name| !known.contains(**name)).map(class).collect()
    }

    fn default_class(&self) -> Option<&'a Value> {
        let defaults = self.existing.values().copied().filter(|class| is_default(class));
        // As in admission, the newest one wins.
        defaults.max_by_key(|class| str_at(class, "metadata.creationTimestamp"))
    }

    /// Gives one of the source's classes a provisioner that runs in the target. Returns a note for the user, or the
    /// reason why the class is left out.
    pub(crate) fn map_class(&mut self, class: &mut Value) -> Result<Option<String>, String> {
        let name = name_of(class).to_owned();
        if self.existing.contains_key(name.as_str()) {
            return Ok(None);
        }
        if self.default_class().is_some() {
            remove(class, "/metadata/annotations", &DEFAULT_CLASS_ANNOTATIONS);
        }
        remove(class, "/metadata/annotations", &[TAKEN_OVER_ANNOTATION]);

        let provisioner = text(&class["provisioner"]).to_owned();
        let requested = self.requested.get(name.as_str()).copied();
        let awaits_pool = provisioner == ROADSTEAD_DISK_DRIVER
            && !self.has_disk_driver
            && self.existing.values().any(|class| class["provisioner"] == LOCAL_PATH_PROVISIONER);
        if requested.is_none() && (awaits_pool || self.running.contains(&provisioner)) {
            self.provisioners.insert(name, provisioner);
            return Ok(awaits_pool.then(|| "gives no volumes until the target has a node pool".to_owned()));
        }

        let model = requested.or(self.default_class()).ok_or_else(|| {
            format!(
                "needs the provisioner {provisioner}, and the target has no default class in its place; pass \
                 --storage-class {name}=CLASS"
            )
        })?;
        remove(class, "", &PROVISIONER_FIELDS);
        for field in PROVISIONER_FIELDS.into_iter().filter(|field| !model[field].is_null()) {
            set(class, "", field, model[field].clone());
        }
        self.provisioners.insert(name.clone(), text(&model["provisioner"]).to_owned());

        let mut note = format!("gets the provisioner and the parameters of the class {}", name_of(model));
        if requested.is_none() {
            if model["provisioner"] == LOCAL_PATH_PROVISIONER {
                annotate(class, FOLLOWS_DEFAULT_CLASS, "true");
                if !self.has_disk_driver {
                    note += " until a node pool makes cloud volumes the default";
                }
                note += " (a local volume is lost with its machine)";
            }
            note += &format!(", because {provisioner} does not run in the target; see --storage-class");
        }
        Ok(Some(note))
    }

    /// Adapts a claim or a StatefulSet to the classes. Call it after [`Self::map_class`].
    pub(crate) fn map_claims(&self, object: &mut Value) -> ClaimNotes {
        let mut notes = ClaimNotes::default();
        let mut renamed = BTreeMap::new();
        for spec in claim_specs(object) {
            let mut name = text(&spec["storageClassName"]);
            if let Some(model) = self.requested.get(name).filter(|_| self.existing.contains_key(name))
                && name != name_of(model)
            {
                notes.changes.push(format!(
                    "has the class {} in place of {name}, which the target has too; change its manifest likewise",
                    name_of(model)
                ));
                renamed.insert(name.to_owned(), name_of(model));
                name = name_of(model);
            }

            let is_shared = |mode: &Value| mode == "ReadWriteMany" || mode == "ReadOnlyMany";
            match self.provisioners.get(name).map(String::as_str) {
                None if spec["storageClassName"] == "" => {
                    notes.obstacles.push("will wait until you create a PersistentVolume for it, because it has no class".to_owned());
                }
                None if !name.is_empty() => notes.obstacles.push(format!(
                    "will wait for a volume, because the target has no class {name}; pass --storage-class {name}=CLASS"
                )),
                Some(ROADSTEAD_DISK_DRIVER | LOCAL_PATH_PROVISIONER | EBS_DRIVER | CINDER_DRIVER)
                    if list_at(spec, "accessModes").iter().any(is_shared) =>
                {
                    notes.obstacles.push(format!("will wait for a volume, because the class {name} has none for several nodes"));
                }
                _ => {}
            }
        }

        if !renamed.is_empty() {
            let rename = |claim: &mut Value| {
                if let Some(name) = renamed.get(str_at(claim, "spec.storageClassName")) {
                    set(claim, "/spec", "storageClassName", *name);
                }
            };
            items_mut(object, "/spec/volumeClaimTemplates").for_each(rename);
            rename(object);
        }

        if built_in_kind(object) == "PersistentVolumeClaim" && object["spec"]["volumeName"].is_null() {
            notes.obstacles.extend(self.map_data_source(object));
        }
        notes
    }

    /// Lets a claim that was seeded from a snapshot or a claim get a new volume. Returns the reason if it cannot.
    ///
    /// The data source cannot change, so a claim without it could not be applied from its manifest again.
    fn map_data_source(&self, claim: &mut Value) -> Option<String> {
        let kind = str_at(claim, "spec.dataSource.kind").to_owned();
        let name = str_at(claim, "spec.dataSource.name").to_owned();
        if !matches!(kind.as_str(), "VolumeSnapshot" | "PersistentVolumeClaim") {
            return None;
        }

        let class = claim["spec"]["storageClassName"].as_str().or(self.default_class().map(name_of));
        let provisioner = self.provisioners.get(class.unwrap_or_default()).map(String::as_str);
        if matches!(provisioner, Some(ROADSTEAD_DISK_DRIVER | LOCAL_PATH_PROVISIONER)) {
            annotate(claim, IGNORE_DATA_SOURCE_ANNOTATION, "true");
            return None;
        }
        if self.copied.contains(&ObjectKey::new("", &kind, namespace_of(claim), &name)) {
            return None;
        }
        if is_declared(&document(claim)) {
            return Some(format!(
                "will wait until you create the {kind} {name}, which its manifest names, or a PersistentVolume for it"
            ));
        }

        remove(claim, "/spec", &["dataSource", "dataSourceRef"]);
        None
    }
}
