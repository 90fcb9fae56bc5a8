//! Exports a cluster of a fleet that is gone, from an S3 bucket.

use anyhow::{Context, Result, ensure};
use base_poll::Wait;
use dev_testkit::{FleetOptions, S3Server, TestFleet};
use serde_json::Value;

use super::TIMEOUT;

/// The server refuses uploads, and its log shows that the command tries nothing that needs more than read access.
#[test]
#[ignore = "needs moto; run `cargo xtask test --system`"]
fn an_export_only_reads_the_bucket_and_needs_no_member() -> Result<()> {
    let s3 = S3Server::start([127, 0, 0, 1].into(), &[])?;
    let dir = tempfile::tempdir()?;
    let mut fleet =
        TestFleet::start(FleetOptions { extra_args: s3.up_args(dir.path())?, ..FleetOptions::default() })?;

    let create = "create secret generic database --from-literal=password=hunter2 -o jsonpath={.metadata.resourceVersion}";
    let revision: u64 = fleet.kubectl().ok(create)?.parse()?;
    let last_revision = || {
        let windows: Value = serde_json::from_str(&fleet.cli("cluster restore-points demo -o json")?)?;
        Ok(windows["items"].as_array().and_then(|items| items.last()?["last"]["revision"].as_u64()))
    };
    Wait::up_to(TIMEOUT).blocking_until("the backup", last_revision, |last| *last >= Some(revision))?;
    fleet.cli("fleet backup")?;

    fleet.kill()?;
    let data = fleet.data();
    std::fs::remove_dir_all(data.join("cells"))?;
    std::fs::remove_file(data.join("manager.db"))?;
    s3.set_put_error(Some("AccessDenied 403 Forbidden"))?;
    let earlier_requests = s3.requests().len();

    let file = dir.path().join("demo.yaml");
    let config = data.join("manager.yaml");
    fleet.cli(&format!(
        "fleet export --config {} --cluster demo --to {}",
        config.display(),
        file.display()
    ))?;
    let export = std::fs::read_to_string(&file).context("the command has written no file")?;
    ensure!(export.contains("aHVudGVyMg=="), "the export lacks the Secret: {export}");

    let requests = s3.requests().split_off(earlier_requests);
    let only_reads =
        |request: &String| ["GET ", "HEAD ", "LIST "].iter().any(|method| request.starts_with(method));
    ensure!(!requests.is_empty() && requests.iter().all(only_reads), "{requests:#?}");
    Ok(())
}
