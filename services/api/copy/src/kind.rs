//! The kinds of copy, the table of their differences, and the flags with which a user lifts a rule.

/// The command that writes a copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CopyKind {
    Fork,
    Restore,
    Undelete,
    Import,
    Load,
}

/// The ways in which the kinds of copy differ. Code asks these fields, and not the kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CopyRules {
    /// The source is another cluster, which still uses its storage. The copy must neither bind nor delete that storage.
    pub source_keeps_running: bool,
    /// CronJobs are suspended like one-off work, because the source still runs them.
    pub suspends_cron_jobs: bool,
    /// No token or certificate of the source is valid in the target.
    pub has_new_keys: bool,
    /// The objects are written to the target's store, with their UIDs and their status. Otherwise they are created through
    /// an API server, which can be stock Kubernetes, so only scheduling gates can hold a workload back.
    pub writes_to_store: bool,
    /// The target's objects that the source lacks are deleted.
    pub deletes_other_objects: bool,
    /// Roles and bindings are copied without being asked for. Otherwise they only return with their namespace.
    pub includes_rbac: bool,
}

impl CopyKind {
    pub const ALL: [CopyKind; 5] =
        [CopyKind::Fork, CopyKind::Restore, CopyKind::Undelete, CopyKind::Import, CopyKind::Load];

    /// Returns this kind's row in the table of differences.
    pub const fn rules(self) -> CopyRules {
        match self {
            CopyKind::Fork => CopyRules {
                source_keeps_running: true,
                suspends_cron_jobs: true,
                has_new_keys: true,
                writes_to_store: true,
                deletes_other_objects: true,
                includes_rbac: true,
            },
            CopyKind::Restore => CopyRules {
                source_keeps_running: false,
                suspends_cron_jobs: false,
                has_new_keys: false,
                writes_to_store: true,
                deletes_other_objects: true,
                includes_rbac: false,
            },
            CopyKind::Undelete => CopyRules {
                source_keeps_running: false,
                suspends_cron_jobs: false,
                has_new_keys: false,
                writes_to_store: true,
                deletes_other_objects: false,
                includes_rbac: true,
            },
            CopyKind::Import | CopyKind::Load => CopyRules {
                source_keeps_running: true,
                suspends_cron_jobs: true,
                has_new_keys: true,
                writes_to_store: false,
                deletes_other_objects: false,
                includes_rbac: true,
            },
        }
    }
}

/// The rules that the user has lifted. Each field is the flag of the same name, and `--yes` implies none of them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Consent {
    /// One-off work and CronJobs are not suspended.
    pub run_jobs: bool,
    /// Claims are bound to storage that the source uses too, such as NFS.
    pub share_volumes: bool,
    /// Claims whose data is gone, or is not copied, start on empty volumes.
    pub replace_lost_volumes: bool,
    /// The volumes of one pod may come from snapshots that are not from one moment.
    pub allow_inconsistent_volumes: bool,
}
