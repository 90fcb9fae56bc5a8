//! The node's part of a claim's expansion: when it is due, and how its result is recorded (KEP-1790).
//!
//! Upstream: `pkg/volume/util/operationexecutor/node_expander.go`.

use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use serde_json::{Value, json};

use crate::{BoundClaim, quantity};

/// Claim conditions that are removed once the file system has been expanded.
const RESIZE_CONDITIONS: [&str; 4] =
    ["Resizing", "FileSystemResizePending", "ControllerResizeError", "NodeResizeError"];

/// The resizer sets this annotation on a claim whose driver finished the expansion without any node.
const NODE_EXPANSION_NOT_REQUIRED: &str = "volume.kubernetes.io/node-expansion-not-required";

impl BoundClaim {
    /// Returns the capacity in the claim's status, which grows when an expansion has finished.
    pub fn capacity(&self) -> Option<&Quantity> {
        self.claim.status.as_ref()?.capacity.as_ref()?.get("storage")
    }

    /// Returns the size to which another node has expanded a ReadWriteMany volume that had `known_bytes` on
    /// this node. The first node finishes the claim's resize, but every node must expand its own mount.
    pub fn size_expanded_elsewhere(&self, known_bytes: i64) -> Option<&Quantity> {
        let is_shared =
            self.claim.spec.as_ref()?.access_modes.iter().flatten().any(|mode| mode == "ReadWriteMany");
        let annotations = self.claim.metadata.annotations.as_ref();
        let is_exempt =
            annotations.is_some_and(|annotations| annotations.contains_key(NODE_EXPANSION_NOT_REQUIRED));
        self.capacity().filter(|size| is_shared && !is_exempt && quantity::value(size) > Some(known_bytes))
    }

    /// Returns the size to expand the file system to, once the volume has been expanded and the node must
    /// finish the resize.
    pub fn pending_size(&self) -> Option<&Quantity> {
        let status = self.claim.status.as_ref()?;
        let state = status.allocated_resource_statuses.as_ref().and_then(|statuses| statuses.get("storage"));
        let awaits_node_resize = match state {
            Some(state) => state == "NodeResizePending" || state == "NodeResizeInProgress",
            // A `local` volume has no resizer. Its administrator expands the device and the PersistentVolume.
            None if self.volume.spec.as_ref()?.local.is_some() => true,
            None => status.conditions.iter().flatten().any(|entry| entry.type_ == "FileSystemResizePending"),
        };
        let size = self.volume.spec.as_ref()?.capacity.as_ref()?.get("storage")?;
        let current_size = self.capacity()?;
        (awaits_node_resize && quantity::value(size) > quantity::value(current_size)).then_some(size)
    }

    /// Returns true if a node has failed to expand the file system, and the expansion is still due.
    pub fn has_failed_expansion(&self) -> bool {
        let mut conditions = self.claim.status.iter().flat_map(|status| status.conditions.iter().flatten());
        self.pending_size().is_some() && conditions.any(|entry| entry.type_ == "NodeResizeError")
    }

    /// Returns the merge patch for the claim's status that records a finished expansion to `size`.
    pub fn expanded_patch(&self, size: &Quantity) -> Value {
        let conditions = self.conditions_except(&RESIZE_CONDITIONS);
        self.status_patch(
            json!({ "capacity": { "storage": size }, "conditions": conditions, "allocatedResourceStatuses": null }),
        )
    }

    /// Returns the merge patch for the claim's status that records a failed expansion.
    ///
    /// An infeasible expansion is not retried, and the resizer then accepts a smaller request. A failed one
    /// also counts as infeasible once the user has lowered the request.
    pub fn expansion_failed_patch(&self, message: &str, is_infeasible: bool) -> Value {
        let claim = json!(self.claim);
        let bytes_at =
            |pointer: &str| quantity::value(&Quantity(claim.pointer(pointer)?.as_str()?.to_owned()));
        let is_lowered =
            bytes_at("/spec/resources/requests/storage") < bytes_at("/status/allocatedResources/storage");
        let state = if is_infeasible || is_lowered { "NodeResizeInfeasible" } else { "NodeResizeInProgress" };
        let mut conditions = self.conditions_except(&["NodeResizeError"]);
        let message = format!("failed to expand pvc with {message}");
        conditions.push(json!({ "type": "NodeResizeError", "status": "True", "message": message }));
        self.status_patch(
            json!({ "conditions": conditions, "allocatedResourceStatuses": { "storage": state } }),
        )
    }

    fn conditions_except(&self, types: &[&str]) -> Vec<Value> {
        let conditions = self.claim.status.iter().flat_map(|status| status.conditions.iter().flatten());
        conditions.filter(|entry| !types.contains(&entry.type_.as_str())).map(|entry| json!(entry)).collect()
    }

    fn status_patch(&self, status: Value) -> Value {
        json!({ "metadata": { "resourceVersion": self.claim.metadata.resource_version }, "status": status })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::from_value;

    use super::*;

    /// Returns a claim whose volume has been expanded to 3 GiB.
    fn bound(request: &str, current_size: &str, state: &str) -> BoundClaim {
        let status = json!({
            "capacity": { "storage": current_size }, "allocatedResources": { "storage": "3Gi" },
            "allocatedResourceStatuses": { "storage": state },
            "conditions": [{ "type": "FileSystemResizePending", "status": "True" }],
        });
        let claim =
            json!({ "spec": { "resources": { "requests": { "storage": request } } }, "status": status });
        let volume = json!({ "spec": { "capacity": { "storage": "3Gi" } } });
        BoundClaim {
            claim: from_value(claim).unwrap(),
            volume: from_value(volume).unwrap(),
            read_only: false,
        }
    }

    #[test]
    fn file_system_is_expanded_after_its_volume() {
        for (current_size, state, grows) in [
            ("1Gi", "NodeResizePending", true),
            ("1Gi", "NodeResizeInProgress", true),
            ("1Gi", "NodeResizeInfeasible", false),
            ("1Gi", "ControllerResizeInProgress", false),
            ("3072Mi", "NodeResizePending", false),
        ] {
            let claim = bound("3Gi", current_size, state);
            assert_eq!(claim.pending_size().is_some(), grows, "{current_size} {state}");
        }
    }

    #[test]
    fn only_a_local_volume_is_expanded_without_a_resizer() {
        for (source, size, grows) in
            [("local", "3Gi", true), ("local", "1Gi", false), ("hostPath", "3Gi", false)]
        {
            let volume = json!({ "spec": { "capacity": { "storage": size }, source: { "path": "/dev/a" } } });
            let claim = json!({ "status": { "capacity": { "storage": "1Gi" } } });
            let claim = from_value(claim).unwrap();
            let volume = from_value(volume).unwrap();
            let bound = BoundClaim { claim, volume, read_only: false };
            assert_eq!(bound.pending_size().is_some(), grows, "{source} {size}");
        }
    }

    #[test]
    fn shared_volume_is_expanded_on_every_node() {
        for (mode, annotation, known_gib, grows) in [
            ("ReadWriteMany", "other", 1_i64, true),
            ("ReadWriteMany", "other", 3, false),
            ("ReadWriteMany", NODE_EXPANSION_NOT_REQUIRED, 1, false),
            ("ReadWriteOnce", "other", 1, false),
        ] {
            let claim = json!({
                "metadata": { "annotations": { annotation: "true" } },
                "spec": { "accessModes": [mode] },
                "status": { "capacity": { "storage": "3Gi" } },
            });
            let bound = BoundClaim { claim: from_value(claim).unwrap(), ..bound("3Gi", "3Gi", "") };
            let size = bound.size_expanded_elsewhere(known_gib << 30);
            assert_eq!(size.is_some(), grows, "{mode} {annotation} {known_gib}");
        }
    }

    #[test]
    fn a_failed_expansion_can_be_replaced_by_a_smaller_one() {
        for (request, is_infeasible, expected) in [
            ("3Gi", false, "NodeResizeInProgress"),
            ("3Gi", true, "NodeResizeInfeasible"),
            ("2Gi", false, "NodeResizeInfeasible"),
        ] {
            let patch = bound(request, "1Gi", "NodeResizePending").expansion_failed_patch("x", is_infeasible);
            assert_eq!(patch["status"]["allocatedResourceStatuses"]["storage"], expected);
            assert_eq!(patch["status"]["conditions"][1]["type"], "NodeResizeError");
        }
    }
}
