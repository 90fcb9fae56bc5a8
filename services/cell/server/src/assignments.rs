//! Stores the list of this cell's clusters on its own disk, so that the cell can start without the manager.
//!
//! Each cluster has one small file that is replaced by an atomic rename. A crash leaves either the old or the
//! new version.
//!
//! Not here: the copy in memory (`replicas`).

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};

use base_ids::{CellId, ClusterId, Slug};
use fleet_model::{ClusterDirectives, ClusterSpec};
use serde::{Deserialize, Serialize};
use tenant_auth::UserRevocation;

/// The manager's desired state for one cluster on this cell.
///
/// The cell persists it before acting on it, and ignores an assignment whose `generation` is lower than the
/// stored one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterAssignment {
    pub cluster: ClusterId,
    pub name: Slug,
    pub organization: Slug,
    pub kubernetes_version: String,
    /// The cluster's settings. After creation, the cluster's store is authoritative for its IP families.
    #[serde(flatten)]
    pub spec: ClusterSpec,
    /// The manager's other decisions about the cluster. Boxed, because assignments are copied into many futures.
    #[serde(default)]
    pub directives: Box<ClusterDirectives>,
    /// TLS server name through the gateway.
    pub server_name: String,
    /// Gateway addresses. The first one is published in the `cluster-info` ConfigMap.
    pub gateway_addresses: Vec<std::net::SocketAddr>,
    /// Incremented by the manager on every change.
    pub generation: i64,
    /// Name of one of the cell's cloud providers. Empty selects the first one.
    pub provider: String,
    pub node_pools: Vec<cloud_controllers::NodePoolSpec>,
    /// All replicas, including this cell's, in the order in which they were added. Empty means a single
    /// replica.
    pub replicas: Vec<AssignedReplica>,
    /// Revoked certificates and tokens. They are stored on disk so that they stay revoked while the manager
    /// is unavailable.
    pub revocations: Vec<CredentialRevocation>,
    /// Set while a user has requested hibernation. Holds the reason given, which may be empty.
    #[serde(default)]
    pub hibernated: Option<String>,
    /// The cluster has caused a fault, so a shared cell opens it store-only (`containment`).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub quarantined: bool,
    /// The generation at which the operator last released the cluster. Faults of lower generations are forgotten.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub released_generation: i64,
    /// Kept for the manager. `None` if the manager sent none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub descriptor: Option<Box<StoredDescriptor>>,
    /// Allows a cell that does not have the cluster to create it. Always false after a restart: a created
    /// cluster is on disk by then, and the manager repeats an unfinished creation.
    #[serde(skip)]
    pub may_create: bool,
    /// With `may_create`: the cluster is created from its own backup instead of empty.
    #[serde(skip)]
    pub recover_from_backup: bool,
}

fn is_zero(value: &i64) -> bool {
    *value == 0
}

/// Revokes the credentials issued to `user` before `before_ms`. An empty `user` applies to all users for
/// which the manager issues credentials.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CredentialRevocation {
    pub user: String,
    pub before_ms: i64,
}

impl From<fleet_rpc::Revocation> for CredentialRevocation {
    fn from(revocation: fleet_rpc::Revocation) -> CredentialRevocation {
        CredentialRevocation { user: revocation.user, before_ms: revocation.before_unix_ms }
    }
}

/// A replica of a cluster, with the address at which other cells reach its cell.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AssignedReplica {
    pub cell: CellId,
    /// The cell's name, for log messages.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub name: String,
    pub address: std::net::SocketAddr,
    pub role: ReplicaRole,
}

/// The role of a replica during a membership change.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ReplicaRole {
    #[default]
    Member,
    Joining,
    Leaving,
}

#[derive(Debug, thiserror::Error)]
pub enum AssignmentError {
    #[error("failed to read or write {}", path.display())]
    Io { path: PathBuf, source: std::io::Error },
}

/// The directory with the assignment files.
#[derive(Debug)]
pub(crate) struct AssignmentStore {
    dir: PathBuf,
}

impl AssignmentStore {
    pub(crate) fn open(dir: &Path) -> Result<AssignmentStore, AssignmentError> {
        fs::create_dir_all(dir).map_err(|source| AssignmentError::Io { path: dir.to_owned(), source })?;
        Ok(AssignmentStore { dir: dir.to_owned() })
    }

    /// Reads all assignments. A file that cannot be parsed is logged and skipped.
    pub(crate) fn load(&self) -> Result<Vec<ClusterAssignment>, AssignmentError> {
        let io_error = |path: &Path| {
            let path = path.to_owned();
            move |source| AssignmentError::Io { path, source }
        };
        let dir = self.dir.as_path();
        let mut assignments = Vec::new();
        for file in fs::read_dir(dir).map_err(io_error(dir))? {
            let path = file.map_err(io_error(dir))?.path();
            if path.extension().is_none_or(|extension| extension != "json") {
                continue;
            }
            let bytes = fs::read(&path).map_err(io_error(&path))?;
            match serde_json::from_slice::<ClusterAssignment>(&bytes) {
                Ok(assignment) => assignments.push(assignment),
                // A damaged cluster must not affect the others (`docs/architecture.md`).
                Err(error) => tracing::error!(
                    file = %path.display(),
                    error = %base_error::chain(&error),
                    "failed to parse assignment file; its cluster is not served until the file is \
                     restored from another copy"
                ),
            }
        }
        Ok(assignments)
    }

    /// Stores the assignment durably. The caller holds the cluster lock, so other clusters do not wait for
    /// this fsync.
    pub(crate) async fn put(&self, assignment: &ClusterAssignment) -> Result<(), AssignmentError> {
        let written = assignment.clone();
        self.change_file(assignment.cluster, move |path| {
            let temp_path = path.with_extension("new");
            let mut file = File::create(&temp_path)?;
            file.write_all(&serde_json::to_vec(&written)?)?;
            file.sync_all()?;
            fs::rename(&temp_path, path)
        })
        .await
    }

    pub(crate) async fn remove(&self, id: ClusterId) -> Result<(), AssignmentError> {
        // The removal must be durable too. The manager does not repeat it, and a file that reappeared would
        // cause an error at every start because its data is deleted.
        self.change_file(id, |path| match fs::remove_file(path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        })
        .await
    }

    /// Applies `change` to a cluster's file and syncs the directory, on a blocking thread.
    async fn change_file(
        &self,
        id: ClusterId,
        change: impl FnOnce(&Path) -> std::io::Result<()> + Send + 'static,
    ) -> Result<(), AssignmentError> {
        let path = self.dir.join(format!("{id}.json"));
        let file = path.clone();
        let dir = self.dir.clone();
        #[expect(clippy::disallowed_methods, reason = "it writes or removes one small file")]
        let task =
            tokio::task::spawn_blocking(move || change(&file).and_then(|()| File::open(dir)?.sync_all()));
        task.await
            .unwrap_or_else(|error| Err(error.into()))
            .map_err(|source| AssignmentError::Io { path, source })
    }
}

pub(crate) fn mib_to_bytes(mib: Option<u32>) -> u64 {
    mib.map_or(u64::MAX, |mib| u64::from(mib) << 20)
}

/// The manager's record of a cluster, with the manager's signature.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredDescriptor {
    pub json: String,
    pub signature: String,
}

impl StoredDescriptor {
    /// Returns `None` if the manager sent no descriptor.
    pub(crate) fn new(json: String, signature: String) -> Option<Box<StoredDescriptor>> {
        (!json.is_empty()).then(|| Box::new(StoredDescriptor { json, signature }))
    }
}

pub(crate) fn to_user_revocations(
    revocations: &[CredentialRevocation],
) -> impl Iterator<Item = UserRevocation> + '_ {
    let revocation = |revoked: &CredentialRevocation| UserRevocation {
        user: revoked.user.clone(),
        before_ms: revoked.before_ms,
    };
    revocations.iter().map(revocation)
}

/// Returns the network that the cluster was created with.
pub(crate) fn network(spec: &fleet_model::ClusterSpec) -> tenant_controllers::ClusterNetwork {
    tenant_controllers::ClusterNetwork {
        pod_range: spec.pod_range(),
        service_range: spec.service_range(),
        dns_domain: spec.dns_domain.clone(),
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn assignment() -> ClusterAssignment {
        ClusterAssignment {
            cluster: ClusterId::generate(),
            name: "demo".parse().unwrap(),
            organization: "acme".parse().unwrap(),
            kubernetes_version: "v1.36.0".to_owned(),
            spec: ClusterSpec::from_json(r#"{"dual_stack":true}"#).unwrap(),
            directives: Box::default(),
            server_name: "c1.roadstead.local".to_owned(),
            gateway_addresses: vec!["127.0.0.1:6443".parse().unwrap()],
            generation: 1,
            provider: String::new(),
            node_pools: Vec::new(),
            replicas: Vec::new(),
            revocations: vec![CredentialRevocation { user: "ann@example.com".to_owned(), before_ms: 1 }],
            hibernated: None,
            quarantined: false,
            released_generation: 0,
            descriptor: None,
            may_create: false,
            recover_from_backup: false,
        }
    }

    #[tokio::test]
    async fn assignments_survive_a_restart_and_a_half_written_file_does_not_count() {
        let dir = tempfile::tempdir().unwrap();
        let kept = assignment();
        let removed = assignment();
        let store = AssignmentStore::open(dir.path()).unwrap();
        store.put(&kept).await.unwrap();
        store.put(&removed).await.unwrap();
        store.remove(removed.cluster).await.unwrap();
        store.remove(removed.cluster).await.unwrap();
        fs::write(dir.path().join(format!("{}.new", ClusterId::generate())), b"{").unwrap();
        assert_eq!(AssignmentStore::open(dir.path()).unwrap().load().unwrap(), vec![kept]);
    }

    #[test]
    fn samples_of_all_formats_keep_their_values() {
        let formats = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../tests/fixtures/formats");
        for format in fs::read_dir(formats).unwrap() {
            let path = format.unwrap().path().join("assignment.json");
            let sample: serde_json::Map<_, _> = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
            let mut file = sample.clone();
            file.insert("from_a_newer_version".to_owned(), true.into());
            let parsed: ClusterAssignment = serde_json::from_value(file.into()).unwrap();
            let written = serde_json::to_value(parsed).unwrap();
            for (field, value) in &sample {
                assert_eq!(&written[field], value, "{field} in {}", path.display());
            }
        }
    }

    #[tokio::test]
    async fn damaged_file_affects_only_its_cluster() {
        let dir = tempfile::tempdir().unwrap();
        let intact = assignment();
        AssignmentStore::open(dir.path()).unwrap().put(&intact).await.unwrap();
        fs::write(dir.path().join(format!("{}.json", ClusterId::generate())), b"{").unwrap();
        assert_eq!(AssignmentStore::open(dir.path()).unwrap().load().unwrap(), vec![intact]);
    }
}
