//! The labels and scheduling gates of the objects that a copy holds back. `roadstead cluster resume` finds them by these.

use api_machinery::Document;
use serde_json::json;

use crate::object::{LABELS, built_in_kind, pod_spec_path, remove_key, set_key};

/// The label of the Jobs, CronJobs and pods that any kind of copy has suspended, and the scheduling gate of those pods.
/// The label's value is `true`.
pub const SUSPENDED_LABEL: &str = "roadstead.dev/suspended-by-fork";
/// The label of the other objects that a copy holds back. Its value is a [`Hold`].
pub const HELD_LABEL: &str = "roadstead.dev/held";
/// The scheduling gate of a workload that would start on an empty volume.
pub const EMPTY_VOLUME_GATE: &str = "roadstead.dev/empty-volume";
/// The scheduling gate of a workload that would start before its webhooks exist.
pub const AWAITS_WEBHOOK_GATE: &str = "roadstead.dev/awaits-webhook";
/// The annotation of a volume whose storage a confined cluster may share with its source. Its value is `true`.
pub const SHARED_VOLUME_ANNOTATION: &str = "roadstead.dev/shared-with-fork";

/// The reason why an object has [`HELD_LABEL`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Hold {
    /// A volume whose storage another cluster uses, or the claim of such a volume.
    SharedVolume,
    /// A claim whose data is gone or was not copied.
    LostVolume,
    /// A workload whose pods have [`EMPTY_VOLUME_GATE`] or [`AWAITS_WEBHOOK_GATE`].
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
    }

    /// Removes the label from `object`, if it names this hold.
    pub fn unmark(self, object: &mut Document) {
        if Hold::of(object) == Some(self) {
            remove_key(object, LABELS, HELD_LABEL);
        }
    }
}

/// Gives the pods of a workload a scheduling gate, and labels the workload. Returns false if `object` has no pods.
pub fn gate_workload(object: &mut Document, gate: &str) -> bool {
    let Some(spec_path) = pod_spec_path(built_in_kind(object)) else { return false };

    add_gate(object, spec_path, gate);
    Hold::Gated.mark(object);
    true
}

pub(crate) fn add_gate(object: &mut Document, spec_path: &str, gate: &str) {
    let path = format!("{spec_path}.schedulingGates");
    let mut gates = object.get_array(&path).to_vec();
    if !gates.iter().any(|existing| existing["name"] == gate) {
        gates.push(json!({"name": gate}));
    }
    object.set(&path, gates);
}
