//! Reads the objects that a workload's pods need in order to start.

use std::collections::{BTreeMap, HashSet};
use std::ops::Range;

use api_machinery::Document;
use api_machinery::json::{items, str_at, string_map, text};
use serde_json::Value;

use super::{BlockReason, CLAIMS, Cause, ObjectName};
use crate::{
    AWAITS_WEBHOOK_GATE, EMPTY_VOLUME_GATE, Hold, SHARED_VOLUME_GATE, SUSPENDED_LABEL, built_in_kind,
    has_finished, is_active, is_part_of_cluster, pod_spec_path,
};

/// A pod, or an object that creates pods.
pub(super) struct Workload {
    /// Its controller, if that is a built-in workload.
    pub owner: Option<ObjectName>,
    /// True if it would start a pod, were it not for its causes.
    pub is_due: bool,
    /// True for a pod that its owner stands for.
    pub is_replica: bool,
    /// True for a pod that has started.
    pub is_running: bool,
    pub is_part_of_cluster: bool,
    pub pod_labels: BTreeMap<String, String>,
    /// The ways in which a copy holds it back.
    pub holds: Vec<Cause>,
    pub needs: Vec<Need>,
    /// The claims of a StatefulSet are named `PREFIX-ORDINAL`. It creates those that are missing.
    pub claim_prefixes: Vec<String>,
    pub ordinals: Range<i64>,
}

/// An object without which a pod does not start.
pub(super) struct Need {
    pub object: ObjectName,
    /// The key that a Secret or a ConfigMap must have.
    pub key: Option<String>,
    pub kind: &'static str,
    pub reason: BlockReason,
}

/// A kind of object that pods refer to: its name, its resource, and the reason if one is missing.
type Referent = (&'static str, &'static str, BlockReason);

const ACCOUNT: Referent = ("ServiceAccount", "serviceaccounts", BlockReason::MissingServiceAccount);
const CLAIM: Referent = ("Claim", CLAIMS, BlockReason::MissingClaim);
const CONFIG_MAP: Referent = ("ConfigMap", "configmaps", BlockReason::MissingConfigMap);
const DRIVER: Referent = ("CSI driver", "csidrivers", BlockReason::MissingCsiDriver);
const NODE: Referent = ("Node", "nodes", BlockReason::MissingNode);
const PRIORITY_CLASS: Referent = ("PriorityClass", "priorityclasses", BlockReason::MissingPriorityClass);
const RUNTIME_CLASS: Referent = ("RuntimeClass", "runtimeclasses", BlockReason::MissingRuntimeClass);
const SECRET: Referent = ("Secret", "secrets", BlockReason::MissingSecret);

impl Need {
    fn new((kind, resource, reason): Referent, namespace: &str, name: &str) -> Need {
        Need { object: ObjectName::new(resource, namespace, name), key: None, kind, reason }
    }

    pub(super) fn driver(name: &str) -> Need {
        Need::new(DRIVER, "", name)
    }

    /// Returns true if there is no reference, or if every control plane creates the object.
    fn is_always_met(&self) -> bool {
        matches!(
            (self.object.resource, self.object.name.as_str()),
            (_, "")
                | ("serviceaccounts", "default")
                | ("configmaps", "kube-root-ca.crt")
                | ("priorityclasses", "system-cluster-critical" | "system-node-critical")
        )
    }
}

impl Workload {
    /// Returns `None` if `object` has no pods.
    pub(super) fn read(object: &Document) -> Option<Workload> {
        let kind = built_in_kind(object);
        let spec_path = pod_spec_path(kind)?;
        let spec = object.get(spec_path)?;
        let labels = object.get(&format!("{}metadata.labels", spec_path.strip_suffix("spec")?));

        let controller = object.owners().into_iter().find(|owner| owner.controller == Some(true));
        let owner = controller
            .filter(|owner| matches!(owner.api_version.as_str(), "v1" | "apps/v1" | "batch/v1"))
            .and_then(|owner| {
                ObjectName::parse(&format!("{}s", owner.kind.to_lowercase()), object.namespace(), &owner.name)
            });
        let is_replica = kind == "Pod" && owner.is_some();
        let is_running = kind == "Pod" && object.get_str("status.phase") == Some("Running");

        let holds = holds(object, spec);
        let replicas = object.get_i64("spec.replicas").unwrap_or(1);
        let is_held = object.label(SUSPENDED_LABEL).is_some() || Hold::of(object) == Some(Hold::Gated);
        let is_desired = is_active(object) || (is_held && !object.is_deleting());
        let is_due = is_desired && replicas > 0 && !has_finished(object) && !is_replica && !is_running;

        let templates = object.get_array("spec.volumeClaimTemplates").iter();
        let templates: Vec<&str> = templates.map(|template| str_at(template, "metadata.name")).collect();
        let first_ordinal = object.get_i64("spec.ordinals.start").unwrap_or_default();
        Some(Workload {
            owner,
            is_due,
            is_replica,
            is_running,
            is_part_of_cluster: is_part_of_cluster(object),
            pod_labels: labels.map(string_map).unwrap_or_default(),
            holds,
            needs: if is_due { needs(spec, object.namespace(), &templates) } else { Vec::new() },
            claim_prefixes: templates
                .iter()
                .map(|template| format!("{template}-{}", object.name()))
                .collect(),
            ordinals: first_ordinal..first_ordinal.saturating_add(replicas),
        })
    }
}

fn holds(object: &Document, spec: &Value) -> Vec<Cause> {
    let has_gate = |gate: &str| items(&spec["schedulingGates"]).iter().any(|item| item["name"] == gate);
    let mut holds = Vec::new();
    if has_gate(SUSPENDED_LABEL) || (!is_active(object) && object.label(SUSPENDED_LABEL).is_some()) {
        let message =
            format!("{} {} is suspended, so that its work is not done twice.", object.kind(), object.name());
        holds.push(Cause::new(BlockReason::Suspended, message));
    }
    if has_gate(EMPTY_VOLUME_GATE) {
        holds.push(Cause::new(
            BlockReason::Gated,
            "Its pods are held back, because they would start on an empty volume.",
        ));
    }
    if has_gate(SHARED_VOLUME_GATE) {
        holds.push(Cause::new(
            BlockReason::Gated,
            "Its pods are held back, because another cluster uses their storage.",
        ));
    }
    if has_gate(AWAITS_WEBHOOK_GATE) {
        holds.push(Cause::new(BlockReason::Gated, "Its pods are held back until their webhooks exist."));
    }
    holds
}

/// A StatefulSet replaces the volumes that have the name of one of its `claim_templates`.
fn needs(spec: &Value, namespace: &str, claim_templates: &[&str]) -> Vec<Need> {
    let mut needs = vec![
        Need::new(ACCOUNT, namespace, text(&spec["serviceAccountName"])),
        Need::new(PRIORITY_CLASS, "", text(&spec["priorityClassName"])),
        Need::new(RUNTIME_CLASS, "", text(&spec["runtimeClassName"])),
        Need::new(NODE, "", text(&spec["nodeName"])),
        Need::new(NODE, "", text(&spec["nodeSelector"]["kubernetes.io/hostname"])),
    ];

    let mut references: Vec<(Referent, &Value)> = Vec::new();
    let replaced: HashSet<&str> = claim_templates.iter().copied().collect();
    for volume in items(&spec["volumes"]).iter().filter(|volume| !replaced.contains(text(&volume["name"]))) {
        needs.push(Need::new(CLAIM, namespace, str_at(volume, "persistentVolumeClaim.claimName")));
        needs.push(Need::driver(str_at(volume, "csi.driver")));
        references.push((SECRET, &volume["csi"]["nodePublishSecretRef"]));
        for source in std::iter::once(volume).chain(items(&volume["projected"]["sources"])) {
            references.extend([(SECRET, &source["secret"]), (CONFIG_MAP, &source["configMap"])]);
        }
    }
    for container in items(&spec["initContainers"]).iter().chain(items(&spec["containers"])) {
        for source in items(&container["envFrom"]) {
            references.extend([(SECRET, &source["secretRef"]), (CONFIG_MAP, &source["configMapRef"])]);
        }
        for source in items(&container["env"]).iter().map(|variable| &variable["valueFrom"]) {
            references.extend([(SECRET, &source["secretKeyRef"]), (CONFIG_MAP, &source["configMapKeyRef"])]);
        }
    }

    for (referent, reference) in references.into_iter().filter(|(_, reference)| reference["optional"] != true)
    {
        let name = reference["secretName"].as_str().unwrap_or(text(&reference["name"]));
        let selectors = std::iter::once(reference).chain(items(&reference["items"]));
        let keys = selectors.filter_map(|selector| selector["key"].as_str().map(str::to_owned));

        needs.push(Need::new(referent, namespace, name));
        needs.extend(keys.map(|key| Need { key: Some(key), ..Need::new(referent, namespace, name) }));
    }

    needs.retain(|need| !need.is_always_met());
    needs.shrink_to_fit();
    needs
}
