//! The rules that every copy of a cluster's objects obeys. A *copy* is what a fork, a restore, an undelete, an import or
//! a load writes.
//!
//! A copy does not act a second time, and it can be deployed again. Start with [`CopyKind::rules`], the table of the
//! differences between the five kinds. Each other module has the rules of one subject, as functions of one object. They
//! read the object's `apiVersion` and `kind`, accept any JSON, and change nothing when they are applied again.
//!
//! ```
//! use api_copy::{CopyKind, SUSPENDED_LABEL, suspend_work};
//! use api_machinery::Document;
//!
//! let cron_job = serde_json::json!({"apiVersion": "batch/v1", "kind": "CronJob"});
//! let mut cron_job = Document::from_value(cron_job).unwrap();
//!
//! assert!(!suspend_work(&mut cron_job, CopyKind::Restore.rules()));
//! assert!(suspend_work(&mut cron_job, CopyKind::Import.rules()));
//! assert_eq!(cron_job.label(SUSPENDED_LABEL), Some("true"));
//! ```
//!
//! Not here: reading and writing objects, and the rules that need a cluster's store or its API (`tenant-restore` and
//! `client-transfer`).

pub mod blocked;
mod claims;
mod custom_work;
mod kind;
mod locks;
mod marks;
mod object;
pub mod resume;
mod state;
mod storage;
mod switch;
#[cfg(test)]
mod tests;
mod tokens;
mod webhooks;
mod work;

pub use claims::{
    BIND_COMPLETED, BINDING_ANNOTATIONS, CLOUD_DRIVER, DEFAULT_CLASS_ANNOTATIONS,
    IGNORE_DATA_SOURCE_ANNOTATION, ORIGINAL_VOLUME_ANNOTATION, TAKEN_OVER_ANNOTATION, original_fields,
    request_empty_volume, snapshot_source, unbind_claim,
};
pub use custom_work::{CUSTOM_WORK, CustomWork, suspend_switch};
pub use kind::{Consent, CopyKind, CopyRules};
pub use locks::{LEADER_ANNOTATION, ReleasedLock, declared_lease, is_temporary_hook, release_lock};
pub use marks::{
    AWAITS_WEBHOOK_GATE, EMPTY_VOLUME_GATE, HELD_LABEL, Hold, SHARED_VOLUME_ANNOTATION, SHARED_VOLUME_GATE,
    SUSPENDED_LABEL, WORKLOAD_GATES, await_webhooks, awaited_webhooks, gate_workload, has_gate,
    ungate_workload, webhook_id,
};
pub use object::{api_group, built_in_kind, field_managers, is_built_in_group, pod_spec, pod_spec_path};
pub use state::{
    SNAPSHOT_MIRROR_LABEL, is_declared, is_runtime_state, is_snapshot_mirror, runtime_state_test,
};
pub use storage::{
    DeletionPolicy, RETAINED_ANNOTATION, hold_claim, is_reserved, protect_source, reserve_volume,
    retain_volume, share_volume,
};
pub use switch::SuspendSwitch;
pub use tokens::{is_automatic_token, is_join_token, is_token_secret, renew_token};
pub use webhooks::{
    AWAITS_SERVER_ANNOTATION, ServiceName, admission_webhooks, awaited_servers, called_services,
    changes_new_pods, is_part_of_cluster, matches_new_pods, required_services, selects, set_awaited_servers,
    webhook_server,
};
pub use work::{
    drop_stale_suspension, has_finished, is_active, is_unfinished_work, suspend_finished_work, suspend_work,
};
