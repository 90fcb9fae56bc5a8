//! The labels and scheduling gates of the objects that a copy holds back. `roadstead cluster resume` finds them by these.

use api_machinery::Document;
use serde_json::{Value, json};

use crate::object::{ANNOTATIONS, LABELS, built_in_kind, pod_spec_path, remove_key, set_key};

/// The label of the Jobs, CronJobs and pods that any kind of copy has suspended, and the scheduling gate of those pods.
/// The label's value is `true`.
pub const SUSPENDED_LABEL: &str = "roadstead.dev/suspended-by-fork";
/// The label of the other objects that a copy holds back. Its value is a [`Hold`].
pub const HELD_LABEL: &str = "roadstead.dev/held";
/// The scheduling gate of a workload that would start on an empty volume.
pub const EMPTY_VOLUME_GATE: &str = "roadstead.dev/empty-volume";
/// The scheduling gate of a workload that would start before its webhooks exist.
pub const AWAITS_WEBHOOK_GATE: &str = "roadstead.dev/awaits-webhook";
/// The scheduling gate of a workload whose pods name storage that the source uses, such as an NFS share, without a claim.
pub const SHARED_VOLUME_GATE: &str = "roadstead.dev/shared-volume";
/// The gates of a workload with [`Hold::Gated`].
pub const WORKLOAD_GATES: [&str; 3] = [EMPTY_VOLUME_GATE, SHARED_VOLUME_GATE, AWAITS_WEBHOOK_GATE];
/// The annotation of a workload with [`AWAITS_WEBHOOK_GATE`]. It lists a [`webhook_id`] for each, separated by commas.
const AWAITED_WEBHOOKS_ANNOTATION: &str = "roadstead.dev/awaited-webhooks";
/// The annotation of a claim with [`Hold::LostVolume`] that must be created again to get an empty volume. Its value is the
/// claim's `spec.volumeName`, and is empty if only the claim's data source is lost.
pub(crate) const LOST_VOLUME_ANNOTATION: &str = "roadstead.dev/lost-volume";
/// The annotation of a volume whose storage a confined cluster may share with its source. Its value is `true`.
pub const SHARED_VOLUME_ANNOTATION: &str = "roadstead.dev/shared-with-fork";

/// The reason why an object has [`HELD_LABEL`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Hold {
    /// A volume whose storage another cluster uses, or the claim of such a volume.
    SharedVolume,
    /// A claim whose data is gone or was not copied.
    LostVolume,
    /// A workload whose pods have one of [`WORKLOAD_GATES`].
    Gated,
}

impl Hold {
    /// Returns the value of [`HELD_LABEL`].
    pub const fn as_str(self) -> &'static str {
        match self {
            Hold::SharedVolume => "shared-volume",
            Hold::LostVolume => "lost-volume",
            Hold::Gated => "gated",
        }
    }

    /// Returns the hold that `object` is labeled with.
    pub fn of(object: &Document) -> Option<Hold> {
        let value = object.label(HELD_LABEL)?;
        [Hold::SharedVolume, Hold::LostVolume, Hold::Gated].into_iter().find(|hold| hold.as_str() == value)
    }

    /// Labels `object` with this hold.
    pub fn mark(self, object: &mut Document) {
        set_key(object, LABELS, HELD_LABEL, self.as_str());
        if self == Hold::LostVolume {
            let volume = object.get_str("spec.volumeName").unwrap_or_default().to_owned();
            set_key(object, ANNOTATIONS, LOST_VOLUME_ANNOTATION, &volume);
        }
    }

    /// Removes the label from `object`, if it names this hold.
    pub fn unmark(self, object: &mut Document) {
        if Hold::of(object) == Some(self) {
            remove_key(object, LABELS, HELD_LABEL);
            remove_key(object, ANNOTATIONS, LOST_VOLUME_ANNOTATION);
        }
    }
}

/// Gives the pods of a workload a scheduling gate, and labels the workload. Returns false if `object` starts no pods.
///
/// No manifest has the gate or the label, so `helm upgrade` and `kubectl apply` keep them. A Job or a CronJob is also
/// suspended, because the template of a Job that has started cannot change.
pub fn gate_workload(object: &mut Document, gate: &str) -> bool {
    let Some(spec_path) = pod_spec_path(built_in_kind(object)) else { return false };

    if can_be_suspended(object) {
        let is_held = object.label(SUSPENDED_LABEL).is_some() || Hold::of(object) == Some(Hold::Gated);
        if object.get("spec.suspend") == Some(&Value::Bool(true)) && !is_held {
            // Lifting the gate would start work that its owner has suspended.
            return false;
        }
        object.set("spec.suspend", true);
    }

    add_gate(object, spec_path, gate);
    Hold::Gated.mark(object);
    true
}

/// Undoes [`gate_workload`] and [`await_webhooks`]. The last gate takes the label with it.
pub fn ungate_workload(object: &mut Document, gate: &str) {
    remove_gate(object, gate);
    if gate == AWAITS_WEBHOOK_GATE {
        remove_key(object, ANNOTATIONS, AWAITED_WEBHOOKS_ANNOTATION);
    }
    if Hold::of(object) != Some(Hold::Gated) || WORKLOAD_GATES.iter().any(|gate| has_gate(object, gate)) {
        return;
    }

    Hold::Gated.unmark(object);
    if can_be_suspended(object) && object.label(SUSPENDED_LABEL).is_none() {
        object.set("spec.suspend", false);
    }
}

/// Gates a workload until the cluster has all of `webhooks`, each of which is a [`webhook_id`].
pub fn await_webhooks(object: &mut Document, webhooks: &[String]) {
    if gate_workload(object, AWAITS_WEBHOOK_GATE) {
        set_key(object, ANNOTATIONS, AWAITED_WEBHOOKS_ANNOTATION, &webhooks.join(","));
    }
}

/// Returns the webhooks that [`await_webhooks`] has recorded.
pub fn awaited_webhooks(object: &Document) -> Vec<&str> {
    let list = object.annotation(AWAITED_WEBHOOKS_ANNOTATION).unwrap_or_default();
    list.split(',').filter(|id| !id.is_empty()).collect()
}

/// Returns `KIND/NAME` for a webhook configuration, and for the binding of an admission policy, which acts like one.
pub fn webhook_id(object: &Document) -> Option<String> {
    let kind = built_in_kind(object);
    let is_webhook = kind.ends_with("WebhookConfiguration") || kind.ends_with("AdmissionPolicyBinding");
    is_webhook.then(|| format!("{kind}/{}", object.name()))
}

/// Returns true if a pod, or the pods of a workload or of its revision, have this scheduling gate.
pub fn has_gate(object: &Document, gate: &str) -> bool {
    gates_path(object).is_some_and(|path| object.get_array(&path).iter().any(|item| item["name"] == gate))
}

fn can_be_suspended(object: &Document) -> bool {
    matches!(built_in_kind(object), "CronJob" | "Job")
}

pub(crate) fn gates_path(object: &Document) -> Option<String> {
    let spec_path = match built_in_kind(object) {
        "ControllerRevision" => "data.spec.template.spec",
        kind => pod_spec_path(kind)?,
    };
    Some(format!("{spec_path}.schedulingGates"))
}

pub(crate) fn remove_gate(object: &mut Document, gate: &str) {
    let Some(path) = gates_path(object) else { return };
    let Some(Value::Array(gates)) = object.get_mut(&path) else { return };

    gates.retain(|item| item["name"] != gate);
    if gates.is_empty() {
        object.remove(&path);
    }
}

pub(crate) fn add_gate(object: &mut Document, spec_path: &str, gate: &str) {
    let path = format!("{spec_path}.schedulingGates");
    let mut gates = object.get_array(&path).to_vec();
    if !gates.iter().any(|existing| existing["name"] == gate) {
        gates.push(json!({"name": gate}));
    }
    object.set(&path, gates);
}
