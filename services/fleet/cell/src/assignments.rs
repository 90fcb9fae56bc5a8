//! Which clusters this cell hosts, on its own disk: it starts without asking anybody.
//!
//! One small file per cluster, replaced by renaming, so that a crash leaves the old or the new one.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};

use base_ids::{CellId, Slug, TenantId};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// What the manager said about a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Assignment {
    pub cluster: TenantId,
    pub name: Slug,
    pub organization: Slug,
    pub kubernetes_version: String,
    /// Whether it is founded with both IP families. From then on its store knows.
    #[serde(default)]
    pub dual_stack: bool,
    /// TLS server name through the gateway.
    pub server_name: String,
    /// `ip:port` of the gateway; the first one goes into cluster-info.
    pub gateway_addresses: Vec<std::net::SocketAddr>,
    /// Goes up with every change that the manager makes.
    #[serde(default)]
    pub generation: i64,
    /// Of the cell's cloud providers; its first one when empty.
    #[serde(default)]
    pub provider: String,
    #[serde(default)]
    pub node_pools: Vec<cloud_controllers::Pool>,
    /// The cells with a replica, this one's among them, in the order in which they came. Alone when empty.
    #[serde(default)]
    pub replicas: Vec<Replica>,
    /// Whose certificates and tokens are refused. On disk, so that they are while the manager is away.
    #[serde(default)]
    pub revocations: Vec<Revoked>,
    /// The reason, which may be empty, while a person wants it hibernated.
    #[serde(default)]
    pub hibernated: Option<String>,
    /// Whether a cell that does not have the cluster may make it. Never so after a restart: what was made is
    /// on disk then, and what was not the manager asks for again.
    #[serde(skip)]
    pub founding: bool,
}

/// What was issued to `user` until then is refused; to everybody whom the manager names when it is empty.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revoked {
    pub user: String,
    pub before_ms: i64,
}

/// One replica, and where cells reach its cell.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replica {
    pub cell: CellId,
    pub address: std::net::SocketAddr,
    #[serde(default)]
    pub role: Role,
}

/// What a replica is in a change of the cluster's members.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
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

#[derive(Debug)]
pub(crate) struct Assignments {
    dir: PathBuf,
    known: Mutex<BTreeMap<TenantId, Assignment>>,
}

impl Assignments {
    pub(crate) fn open(dir: &Path) -> Result<Assignments, AssignmentError> {
        let io = |path: &Path| {
            let path = path.to_owned();
            move |source| AssignmentError::Io { path, source }
        };
        fs::create_dir_all(dir).map_err(io(dir))?;
        let mut known = BTreeMap::new();
        for file in fs::read_dir(dir).map_err(io(dir))? {
            let path = file.map_err(io(dir))?.path();
            if path.extension().is_none_or(|extension| extension != "json") {
                continue;
            }
            let bytes = fs::read(&path).map_err(io(&path))?;
            match serde_json::from_slice::<Assignment>(&bytes) {
                Ok(assignment) => drop(known.insert(assignment.cluster, assignment)),
                // One cluster's damage is not the others' (DESIGN §9).
                Err(error) => tracing::error!(
                    file = %path.display(),
                    %error,
                    "failed to parse assignment file; its cluster is not served until the file is \
                     restored from another copy"
                ),
            }
        }
        Ok(Assignments { dir: dir.to_owned(), known: Mutex::new(known) })
    }

    pub(crate) fn all(&self) -> Vec<Assignment> {
        self.known.lock().values().cloned().collect()
    }

    pub(crate) fn get(&self, id: TenantId) -> Option<Assignment> {
        self.known.lock().get(&id).cloned()
    }

    /// On disk when it returns. Under the cluster's order lock: other clusters do not wait for this one's syncs.
    pub(crate) async fn put(&self, assignment: &Assignment) -> Result<(), AssignmentError> {
        if self.known.lock().get(&assignment.cluster) == Some(assignment) {
            return Ok(());
        }
        let written = assignment.clone();
        self.change(assignment.cluster, move |path| {
            let fresh = path.with_extension("new");
            let mut file = File::create(&fresh)?;
            file.write_all(&serde_json::to_vec(&written)?)?;
            file.sync_all()?;
            fs::rename(&fresh, path)
        })
        .await?;
        self.known.lock().insert(assignment.cluster, assignment.clone());
        Ok(())
    }

    pub(crate) async fn remove(&self, id: TenantId) -> Result<(), AssignmentError> {
        // On disk as well when it returns: nobody asks again, and one that came back would be an error at every
        // start, since its data is gone.
        self.change(id, |path| match fs::remove_file(path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        })
        .await?;
        self.known.lock().remove(&id);
        Ok(())
    }

    /// Does something to a cluster's file and syncs the folder, on a thread that serves nobody meanwhile.
    async fn change(
        &self,
        id: TenantId,
        change: impl FnOnce(&Path) -> std::io::Result<()> + Send + 'static,
    ) -> Result<(), AssignmentError> {
        let path = self.dir.join(format!("{id}.json"));
        let (file, dir) = (path.clone(), self.dir.clone());
        let done =
            tokio::task::spawn_blocking(move || change(&file).and_then(|()| File::open(dir)?.sync_all()));
        done.await
            .unwrap_or_else(|error| Err(error.into()))
            .map_err(|source| AssignmentError::Io { path, source })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assignment() -> Assignment {
        Assignment {
            cluster: TenantId::generate(),
            name: "demo".parse().unwrap(),
            organization: "acme".parse().unwrap(),
            kubernetes_version: "v1.36.0".to_owned(),
            dual_stack: true,
            server_name: "c1.roadstead.local".to_owned(),
            gateway_addresses: vec!["127.0.0.1:6443".parse().unwrap()],
            generation: 1,
            provider: String::new(),
            node_pools: Vec::new(),
            replicas: Vec::new(),
            revocations: vec![Revoked { user: "ann@example.com".to_owned(), before_ms: 1 }],
            hibernated: None,
            founding: false,
        }
    }

    #[tokio::test]
    async fn assignments_survive_a_restart_and_a_half_written_file_does_not_count() {
        let dir = tempfile::tempdir().unwrap();
        let (kept, removed) = (assignment(), assignment());
        let first = Assignments::open(dir.path()).unwrap();
        first.put(&kept).await.unwrap();
        first.put(&removed).await.unwrap();
        first.remove(removed.cluster).await.unwrap();
        first.remove(removed.cluster).await.unwrap();
        fs::write(dir.path().join(format!("{}.new", TenantId::generate())), b"{").unwrap();
        assert_eq!(Assignments::open(dir.path()).unwrap().all(), vec![kept]);
    }

    #[tokio::test]
    async fn a_damaged_file_is_one_cluster_s_damage() {
        let dir = tempfile::tempdir().unwrap();
        let fine = assignment();
        Assignments::open(dir.path()).unwrap().put(&fine).await.unwrap();
        fs::write(dir.path().join(format!("{}.json", TenantId::generate())), b"{").unwrap();
        assert_eq!(Assignments::open(dir.path()).unwrap().all(), vec![fine]);
    }
}
