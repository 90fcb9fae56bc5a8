//! The lines of the report that a transfer prints.

use api_machinery::json::text;
use serde::Serialize;
use serde_json::Value;

use crate::object::{name_of, namespace_of};

/// The result of copying one object.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum TransferOutcome {
    Copied,
    /// The target has an object with this name, which was not changed.
    Exists,
    /// Every cluster creates its own.
    Generated,
    Skipped,
    /// The object would break the target until its server runs. A repeated transfer creates it.
    Waiting,
    Failed,
}

impl TransferOutcome {
    pub fn as_str(self) -> &'static str {
        match self {
            TransferOutcome::Copied => "copied",
            TransferOutcome::Exists => "exists",
            TransferOutcome::Generated => "generated",
            TransferOutcome::Skipped => "skipped",
            TransferOutcome::Waiting => "waiting",
            TransferOutcome::Failed => "failed",
        }
    }
}

/// One line of the report.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize)]
pub struct TransferResult {
    pub kind: String,
    pub namespace: String,
    pub name: String,
    pub outcome: TransferOutcome,
    /// Empty if the object needs no attention.
    pub detail: String,
}

impl TransferResult {
    pub(crate) fn new(object: &Value, outcome: TransferOutcome, detail: impl Into<String>) -> TransferResult {
        TransferResult {
            kind: text(&object["kind"]).to_owned(),
            namespace: namespace_of(object).to_owned(),
            name: name_of(object).to_owned(),
            outcome,
            detail: detail.into(),
        }
    }

    pub(crate) fn add_detail(&mut self, note: &str) {
        if !self.detail.is_empty() && !note.is_empty() {
            self.detail.push_str("; ");
        }
        self.detail.push_str(note);
    }
}
