//! The request that lifts the holds of a fork, a restore, an undelete or an import, and its report.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::ClusterQuery;

/// With these limits, a report fits into one gRPC message of 4 MiB.
const MAX_LISTED_OBJECTS: usize = 1000;
const MAX_FAILURES: usize = 20;
const MAX_MESSAGE_BYTES: usize = 600;

/// Request to lift the holds that its fields select. The workloads whose webhooks exist are always resumed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ResumeCluster {
    /// Resume only the objects in this namespace, and the volumes of its claims.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
    /// Resume the suspended Jobs, CronJobs and pods. Defaults to true, unless `share_volumes` or `replace_lost_volumes`
    /// is true.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub run_jobs: Option<bool>,
    /// Bind the claims on storage that another cluster uses, so that both clusters can change its data.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub share_volumes: bool,
    /// Give new, empty volumes to the claims whose data is gone or was not copied. No storage is deleted.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub replace_lost_volumes: bool,
}

impl ResumeCluster {
    /// Returns `run_jobs`, or its default.
    pub fn runs_jobs(&self) -> bool {
        self.run_jobs.unwrap_or(!self.share_volumes && !self.replace_lost_volumes)
    }
}

/// The objects that a request resumes, and those that stay held back.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ResumeReport {
    /// The first 1,000 objects that the request resumes or has begun to resume.
    pub resumed: Vec<HeldObject>,
    pub resumed_count: u64,
    /// The first 1,000 objects that stay held back.
    pub held: Vec<HeldObject>,
    pub held_count: u64,
    /// False if steps remain. Repeat the request to continue. In a preview, it is true if there is nothing to do.
    pub is_complete: bool,
    /// The first 20 writes that the cluster has refused in the last attempt, with its reasons.
    pub failures: Vec<String>,
}

impl ResumeReport {
    /// Counts the objects, and lists the first ones.
    pub fn new(
        resumed: impl ExactSizeIterator<Item = HeldObject>,
        held: impl ExactSizeIterator<Item = HeldObject>,
        is_complete: bool,
        failures: Vec<String>,
    ) -> ResumeReport {
        ResumeReport {
            resumed_count: resumed.len() as u64,
            resumed: resumed.take(MAX_LISTED_OBJECTS).collect(),
            held_count: held.len() as u64,
            held: held.take(MAX_LISTED_OBJECTS).collect(),
            is_complete,
            failures: failures.into_iter().take(MAX_FAILURES).map(|failure| truncate(&failure)).collect(),
        }
    }
}

/// An object that a copy has held back. One with several holds is listed once for each.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct HeldObject {
    /// The plural name of the resource type, such as `cronjobs`.
    pub resource: String,
    /// Absent for a PersistentVolume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
    pub name: String,
    /// `Suspended`, `SharedVolume` or `LostVolume`, which `run_jobs`, `share_volumes` and `replace_lost_volumes` lift, or
    /// `AwaitsWebhook`. Later versions may add reasons.
    pub reason: String,
    /// Says what happens to the object, or why it stays held back.
    pub message: String,
}

impl HeldObject {
    /// `namespace` is empty for a cluster-scoped object.
    pub fn new(resource: &str, namespace: String, name: String, reason: &str, message: &str) -> HeldObject {
        HeldObject {
            resource: resource.to_owned(),
            namespace: Some(namespace).filter(|namespace| !namespace.is_empty()),
            name,
            reason: reason.to_owned(),
            message: truncate(message),
        }
    }
}

fn truncate(text: &str) -> String {
    text[..text.floor_char_boundary(MAX_MESSAGE_BYTES)].to_owned()
}

/// Resumes a cluster for a few seconds, or only plans that.
#[derive(Debug, Serialize, Deserialize)]
pub struct ResumeQuery {
    pub request: ResumeCluster,
    pub is_preview: bool,
    /// The user name under which the cluster's audit log records the writes.
    pub requested_by: String,
}

impl ClusterQuery for ResumeQuery {
    const NAME: &'static str = "resume";
    type Response = ResumeReport;
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_request_for_volumes_resumes_no_work_unless_it_says_so() {
        for (body, expected) in [
            (json!({}), true),
            (json!({"namespace": "shop", "share_volumes": false}), true),
            (json!({"run_jobs": false}), false),
            (json!({"share_volumes": true}), false),
            (json!({"replace_lost_volumes": true}), false),
            (json!({"replace_lost_volumes": true, "run_jobs": true}), true),
        ] {
            let request: ResumeCluster = serde_json::from_value(body).unwrap();
            assert_eq!(request.runs_jobs(), expected, "{request:?}");
        }
    }
}
