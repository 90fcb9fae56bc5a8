//! Tests the updates of work that a copy has suspended.

use api_copy::resume::FIELD_MANAGER;
use api_copy::{SUSPENDED_LABEL, is_active};
use serde_json::json;
use tenant_client::PatchRequest;

use crate::registry::support::cluster;

#[tokio::test]
async fn a_manifest_does_not_resume_held_work() {
    let pod = json!({"spec": {"restartPolicy": "Never", "containers": [{"name": "c", "image": "web"}]}});
    let job = json!({"suspend": true, "template": pod});
    let cron_job = json!({"suspend": true, "schedule": "@daily", "jobTemplate": {"spec": {"template": pod}}});
    let resume = || json!({"spec": {"suspend": false}});
    let unlabel = || json!({"metadata": {"labels": {SUSPENDED_LABEL: null}}, "spec": {"suspend": false}});

    for (resource, kind, spec) in [("batch/v1/jobs", "Job", job), ("batch/v1/cronjobs", "CronJob", cron_job)]
    {
        let document = json!({
            "apiVersion": "batch/v1", "kind": kind, "metadata": {"name": "work"}, "spec": {"suspend": false},
        });
        let replace = json!([{"op": "replace", "path": "/spec/suspend", "value": false}]);

        for (manager, patch, is_resumed) in [
            ("kubectl-client-side-apply", PatchRequest::Strategic(resume()), false),
            ("helm", PatchRequest::Apply { document, manager: "helm".to_owned(), force: true }, false),
            ("helm", PatchRequest::Merge(resume()), false),
            ("kubectl-replace", PatchRequest::Merge(unlabel()), false),
            ("kubectl-patch", PatchRequest::Strategic(resume()), true),
            ("merge-script", PatchRequest::Merge(resume()), true),
            ("json-script", PatchRequest::Json(replace), true),
            (FIELD_MANAGER, PatchRequest::Merge(unlabel()), true),
        ] {
            let mut cluster = cluster().await;
            let metadata = json!({"name": "work", "labels": {SUSPENDED_LABEL: "true"}});
            cluster.create(resource, json!({"metadata": metadata, "spec": spec})).await.unwrap();

            cluster.ctx.field_manager = manager.to_owned();
            let work = cluster.patch(resource, "default/work", patch).await.expect(manager);
            assert_eq!(is_active(&work), is_resumed, "{kind}: {manager}");
            assert!(is_resumed || work.label(SUSPENDED_LABEL).is_some(), "{kind}: {manager}");
        }
    }
}
