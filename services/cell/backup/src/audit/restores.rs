//! Records the writes of restores and undeletes in the cluster's audit log. They do not pass the API server, so
//! without these events the history would have no user for them.

use std::ops::RangeInclusive;

use api_audit::AuditedRequest;
use base_clock::Timestamp;
use base_ids::ClusterId;
use serde_json::json;
use tenant_apiserver::{AuditBackend, AuditSender, REVISION_ANNOTATION};

use crate::BackupService;

/// The `requestURI` of the events. They have no `objectRef`, because a restore writes many objects.
pub(super) const RESTORE_URI: &str = "/restore";
const VERB: &str = "update";

impl BackupService {
    /// Records that the restore with the ID `request` has written all of `revisions` for `user`, unless the cluster's
    /// audit policy leaves that out.
    pub(crate) fn audit_restore(
        &self,
        id: ClusterId,
        request: &str,
        user: &str,
        revisions: RangeInclusive<u64>,
    ) {
        let queue = self.audit.queue(id);
        let audited = AuditedRequest { user, groups: &[], verb: VERB, path: RESTORE_URI, resource: None };
        if queue.policy.read().0.rule_for(&audited).is_none() {
            return;
        }

        let sender = AuditSender {
            class: "people",
            owner: user.to_owned(),
            user: user.to_owned(),
            ..AuditSender::default()
        };
        queue.write(&event(request, user, revisions, self.clock.now()), &sender);
    }
}

pub(super) fn event(request: &str, user: &str, revisions: RangeInclusive<u64>, now: Timestamp) -> String {
    let time = format!("{now:.6}");
    let members = json!({
        "kind": "Event",
        "apiVersion": "audit.k8s.io/v1",
        "level": "Metadata",
        "auditID": request,
        "requestURI": RESTORE_URI,
        "verb": VERB,
        "user": {"username": user},
        "stage": "ResponseComplete",
        "requestReceivedTimestamp": time,
        "stageTimestamp": time,
        "responseStatus": {"metadata": {}, "code": 200},
    });
    let annotations = json!({REVISION_ANNOTATION: format!("{}-{}", revisions.start(), revisions.end())});

    // The annotations must be the last member.
    let mut event = members.to_string();
    event.pop();
    format!(r#"{event},"annotations":{annotations}}}"#)
}
