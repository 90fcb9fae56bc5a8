//! Checks that a deleted cluster leaves no key, file or secret in the fleet's data directory, and that other
//! clusters are unchanged.
//!
//! Its encrypted frames stay in the shared log until their segment is recycled, but the scan shows that their
//! key is deleted. The test suite of `store/raft` covers IDs that are prefixes of each other, and the
//! isolation of one tenant's failure.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use base_ids::Slug;
use base64::Engine;
use dev_testkit::{ApiClient, FleetOptions, Kubeconfig, TestFleet};
use fleet_model::CreateCluster;
use serde_json::json;

use crate::faults::{LONG_TIMEOUT, WAIT};

const SECRETS: &str = "/api/v1/namespaces/default/secrets";

#[tokio::test]
#[ignore = "needs root; run `cargo xtask test --system`"]
async fn deleted_cluster_leaves_nothing_and_other_clusters_are_unchanged() -> Result<()> {
    let mut fleet = TestFleet::start(FleetOptions { cells: 3, demo: false, ..FleetOptions::default() })?;
    let client = fleet.client()?;
    let org = "acme".parse::<Slug>()?;
    client.create_organization(&org).await?;
    let mut clusters = Vec::new();
    for name in ["shop", "shop-1", "shop-10"] {
        let request = CreateCluster { replicas: Some(3), ..CreateCluster::named(name.parse()?) };
        let cluster = client.create_cluster(&org, &request).await?;
        let issued =
            WAIT.until_ok("it is ready", async || Ok(client.kubeconfig(&org, &cluster.name).await?)).await?;
        let api = ApiClient::new(&Kubeconfig::parse(&issued.kubeconfig)?)?;
        let password = hex::encode(rand::random::<[u8; 24]>());
        let secret = json!({"metadata": {"generateName": "db-"}, "stringData": {"password": password}});
        WAIT.until_ok("a write succeeds", async || api.create(SECRETS, &secret).await).await?;
        let secrets_before =
            WAIT.until_ok("a read succeeds", async || api.get(SECRETS).await).await?["items"].take();
        clusters.push((cluster, api, password, secrets_before));
    }
    let (deleted, _, password, _) = clusters.remove(1);
    let id = deleted.id.to_string();
    WAIT.until_ok("the cluster is backed up", async || {
        ensure!(!files(&fleet.data().join("backups").join(&id))?.is_empty());
        Ok(())
    })
    .await?;
    let mut traces =
        vec![base64::engine::general_purpose::STANDARD.encode(&password).into_bytes(), password.into_bytes()];
    let mut keys_of_others = Vec::new();
    for path in files(fleet.data())?.into_iter().filter(|path| path.to_string_lossy().ends_with("key")) {
        match path.to_string_lossy().contains(&id) {
            true => traces.push(fs::read(&path)?),
            false => keys_of_others.push((fs::read(&path)?, path)),
        }
    }
    let matching_files = scan(fleet.data(), &traces)?;
    ensure!(
        matching_files.len() >= 3 && matching_files.len() == traces.len() - 2,
        "the scan should find just its keys: {matching_files:?}"
    );

    let operation = client.purge_cluster(&org, &deleted.name).await?;
    client.wait_for_operation(&org, operation.id, LONG_TIMEOUT, |_| {}).await?;
    fleet.kill()?;
    let mut leftovers = scan(fleet.data(), &traces)?;
    leftovers.extend(files(fleet.data())?.into_iter().filter(|path| path.to_string_lossy().contains(&id)));
    ensure!(leftovers.is_empty(), "remains of the deleted cluster: {leftovers:?}");
    for (key, path) in keys_of_others {
        ensure!(fs::read(&path)? == key, "{} has changed", path.display());
    }
    fleet.restart()?;
    for (cluster, api, _, secrets_before) in clusters {
        let secrets_after = WAIT.until_ok("a read succeeds", async || api.get(SECRETS).await).await?;
        ensure!(secrets_after["items"] == secrets_before, "{} has changed: {secrets_after}", cluster.name);
    }
    Ok(())
}

/// Returns the files under `dir` that contain any of `traces`.
fn scan(dir: &Path, traces: &[Vec<u8>]) -> Result<Vec<PathBuf>> {
    let mut matching_files = Vec::new();
    for path in files(dir)? {
        let bytes = match fs::read(&path) {
            // A running fleet renames temporary files.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => continue,
            bytes => bytes?,
        };
        // Skip the unwritten space that makes up most of a segment.
        let empty = bytes.rchunks_exact(4096).take_while(|block| *block == [0; 4096]).count();
        let written = &bytes[..bytes.len() - 4096 * empty.saturating_sub(1)];
        if traces.iter().any(|trace| memchr::memmem::find(written, trace).is_some()) {
            matching_files.push(path);
        }
    }
    Ok(matching_files)
}

fn files(dir: &Path) -> Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            paths.extend(files(&path)?);
        } else if path.is_file() && !path.is_symlink() {
            paths.push(path);
        }
    }
    Ok(paths)
}
