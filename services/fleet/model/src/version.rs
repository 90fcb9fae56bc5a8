//! The version of this binary, and the data formats that it supports.
//!
//! A *format* is one number for everything that a fleet stores or sends: data directories, backups and gRPC
//! messages. The fleet writes `FleetSettings::format`, which rises only when the operator finalizes an upgrade. Until
//! then, the previous binary can read everything.
//!
//! A binary opens the *data* of every released format, but it has *peers* only from the previous release. A fleet with
//! an older format must therefore be stopped and migrated before this binary serves in it.
//!
//! Not here: the features that wait for the current format ([`crate::gates`]).

use std::sync::LazyLock;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The oldest format whose data this binary opens. It never rises. Format 1 was never released.
pub const OLDEST_DATA_FORMAT: u32 = 2;

/// The format of the previous release, which is the oldest one that can run beside this binary.
pub const OLDEST_PEER_FORMAT: u32 = 3;

/// The format that a new or finalized fleet writes.
pub const CURRENT_FORMAT: u32 = 4;

/// Returns true if data of `format` must be migrated to [`OLDEST_PEER_FORMAT`] before this binary serves from it.
pub fn needs_migration(format: u32) -> bool {
    (OLDEST_DATA_FORMAT..OLDEST_PEER_FORMAT).contains(&format)
}

/// The two ways forward for a fleet whose format [`needs_migration`].
pub const MIGRATION_ADVICE: &str = "to upgrade while the fleet serves, first upgrade it to 0.2.0 and run `roadstead \
    fleet finalize`. Otherwise stop all members, and run `roadstead fleet migrate` on a manager's machine";

/// Makes a debug build report another version, as `VERSION,MIN_FORMAT,MAX_FORMAT`, for upgrade tests. Other builds
/// ignore it, because a false format would let them open data that they do not understand.
pub const TEST_OVERRIDE_VARIABLE: &str = "ROADSTEAD_TEST_VERSION";

/// The version of a binary.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BuildVersion {
    /// The release, such as `0.1.0`.
    pub version: String,
    /// The oldest data format of a fleet in which the binary can run.
    pub min_format: u32,
    /// The newest data format that the binary can read and write.
    pub max_format: u32,
}

impl BuildVersion {
    /// Returns the version of the running binary.
    pub fn current() -> &'static BuildVersion {
        static CURRENT: LazyLock<BuildVersion> = LazyLock::new(|| {
            let overridden =
                if cfg!(debug_assertions) { std::env::var(TEST_OVERRIDE_VARIABLE).ok() } else { None };
            overridden.as_deref().and_then(parse_override).unwrap_or_else(|| BuildVersion {
                version: env!("CARGO_PKG_VERSION").to_owned(),
                min_format: OLDEST_PEER_FORMAT,
                max_format: CURRENT_FORMAT,
            })
        });
        &CURRENT
    }

    /// Returns true if the binary can run in a fleet that writes `format`.
    pub fn supports(&self, format: u32) -> bool {
        (self.min_format..=self.max_format).contains(&format)
    }

    /// Returns true if the binary can open data of `format`, with or without a migration.
    pub fn opens(&self, format: u32) -> bool {
        self.supports(format) || needs_migration(format)
    }

    /// Like [`BuildVersion::supports`].
    ///
    /// # Errors
    /// Returns a message that tells the operator which side to upgrade.
    pub fn check_format(&self, format: u32) -> Result<(), String> {
        let remedy = match format {
            _ if self.supports(format) => return Ok(()),
            _ if format > self.max_format => "install the fleet's version on this machine",
            _ if needs_migration(format) => MIGRATION_ADVICE,
            _ => "install the fleet's version on this machine, or first upgrade and finalize the fleet",
        };
        Err(format!(
            "version {} supports the data formats {} to {}, but the fleet uses format {format}; {remedy}",
            self.version, self.min_format, self.max_format
        ))
    }
}

fn parse_override(text: &str) -> Option<BuildVersion> {
    let mut parts = text.split(',');
    Some(BuildVersion {
        version: parts.next()?.to_owned(),
        min_format: parts.next()?.parse().ok()?,
        max_format: parts.next()?.parse().ok()?,
    })
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::{ActivityState, Cluster, ClusterState, MachineState, NodePoolState, OperationKind};

    #[test]
    fn every_format_has_its_samples() {
        let tests = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../tests");
        let upgrade_test = std::fs::read_to_string(tests.join("tests/upgrade.rs")).unwrap();
        for format in OLDEST_DATA_FORMAT..=CURRENT_FORMAT {
            let mut files = vec!["assignment.json"];
            if format >= OLDEST_PEER_FORMAT {
                files.extend(["grpc.txt", "raft.txt"]);
            }

            // A data directory is never regenerated, so it is written when its format can no longer change.
            let is_released = format < CURRENT_FORMAT || env!("CARGO_PKG_VERSION_PRE").is_empty();
            if is_released {
                let directory = format!("formats/{format}/data-directory.tar.gz");
                assert!(
                    upgrade_test.contains(&directory),
                    "tests/tests/upgrade.rs does not open {directory}"
                );
                files.push("data-directory.tar.gz");
            }

            for file in files {
                let path = tests.join(format!("fixtures/formats/{format}/{file}"));
                assert!(path.exists(), "format {format} lacks {file}; see docs/contributing/formats.md");
            }
        }
    }

    #[test]
    fn old_data_opens_although_its_release_is_no_peer() {
        let build = BuildVersion::current();
        for (format, opens, is_peer) in
            [(1, false, false), (2, true, false), (3, true, true), (4, true, true), (5, false, false)]
        {
            assert_eq!((build.opens(format), build.supports(format)), (opens, is_peer), "format {format}");
        }
        assert!(build.check_format(2).unwrap_err().contains("first upgrade it to 0.2.0"));
    }

    #[test]
    fn fields_and_values_from_a_newer_version_are_tolerated() {
        let cluster: Cluster = serde_json::from_value(serde_json::json!({
            "id": base_ids::ClusterId::generate(), "organization": "acme", "name": "demo", "state": "newer",
            "activity": "newer", "kubernetes_version": "v9", "server_name": "x", "created_at": "2026-01-01T00:00:00Z",
            "newer": {},
        }))
        .unwrap();
        assert_eq!((cluster.state, cluster.activity), (ClusterState::Unknown, ActivityState::Unknown));
        let others: (OperationKind, NodePoolState, MachineState) =
            serde_json::from_str(r#"["a", "b", "c"]"#).unwrap();
        assert_eq!(others, (OperationKind::Unknown, NodePoolState::Unknown, MachineState::Unknown));
    }
}
