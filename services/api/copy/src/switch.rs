//! Reads and writes the field that suspends a workload.

use api_machinery::Document;
use api_machinery::json::text;
use serde_json::Value;

use crate::object::{ANNOTATIONS, remove_key, set_key};

/// The field that suspends a workload.
#[derive(Debug, Clone, Copy)]
pub struct SuspendSwitch {
    /// The path of the map that has the field.
    parent: &'static str,
    /// The name of the field. Unlike a path, it may contain dots.
    key: &'static str,
    style: SwitchStyle,
}

#[derive(Debug, Clone, Copy)]
enum SwitchStyle {
    Boolean,
    /// A boolean as text. A text that Go does not parse as false suspends.
    Text,
    /// Tekton's `status`, which is empty unless the run is pending or was told to stop.
    RunStatus {
        pending: &'static str,
        canceled: &'static str,
    },
}

impl SuspendSwitch {
    pub(crate) const fn boolean(parent: &'static str, key: &'static str) -> SuspendSwitch {
        SuspendSwitch { parent, key, style: SwitchStyle::Boolean }
    }

    pub(crate) const fn annotation(key: &'static str) -> SuspendSwitch {
        SuspendSwitch { parent: ANNOTATIONS, key, style: SwitchStyle::Text }
    }

    pub(crate) const fn run_status(pending: &'static str, canceled: &'static str) -> SuspendSwitch {
        SuspendSwitch { parent: "spec", key: "status", style: SwitchStyle::RunStatus { pending, canceled } }
    }

    /// Returns the names of the fields that lead to the switch, and its own.
    pub fn path(self) -> Vec<&'static str> {
        self.parent.split('.').chain([self.key]).collect()
    }

    fn value(self, workload: &Document) -> &Value {
        workload.get(self.parent).map_or(&Value::Null, |parent| &parent[self.key])
    }

    pub(crate) fn is_set(self, workload: &Document) -> bool {
        let value = self.value(workload);
        match self.style {
            SwitchStyle::Boolean => value.as_bool() == Some(true),
            SwitchStyle::Text => value
                .as_str()
                .is_some_and(|value| !["0", "f", "F", "false", "False", "FALSE"].contains(&value)),
            SwitchStyle::RunStatus { .. } => !text(value).is_empty(),
        }
    }

    /// Suspends `workload` until it is resumed.
    pub fn suspend(self, workload: &mut Document) {
        match self.style {
            SwitchStyle::Boolean => {
                workload.object_mut(self.parent).insert(self.key.to_owned(), true.into());
            }
            SwitchStyle::Text => set_key(workload, self.parent, self.key, "true"),
            SwitchStyle::RunStatus { pending, .. } => {
                set_key(workload, self.parent, self.key, pending);
                // Tekton rejects a pending run that has a start time.
                workload.remove("status.startTime");
            }
        }
    }

    /// Keeps finished work from running if it loses its status.
    pub(crate) fn stop(self, workload: &mut Document) {
        match self.style {
            SwitchStyle::RunStatus { canceled, .. } => set_key(workload, self.parent, self.key, canceled),
            _ => self.suspend(workload),
        }
    }

    /// Undoes [`Self::suspend`]. A run that its user has canceled since stays canceled.
    pub(crate) fn resume(self, workload: &mut Document) {
        match self.style {
            SwitchStyle::Boolean => {
                workload.object_mut(self.parent).insert(self.key.to_owned(), false.into());
            }
            SwitchStyle::RunStatus { pending, .. } if text(self.value(workload)) != pending => {}
            _ => {
                remove_key(workload, self.parent, self.key);
            }
        }
    }
}
