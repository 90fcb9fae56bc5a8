//! `roadstead store …`, and `roadstead cell inspect`, which asks nobody and reads a folder.

use anyhow::{Result, ensure};
use fleet_cell::inspect::{Inspector, KeyInfo, KeySource, ReplicaInfo};
use fleet_client::Client;
use fleet_model::membership::CellState;
use fleet_model::store::{StoreStatus, UpdateStore};

use super::connect;
use super::output::{Columns, many, note, one, say};
use crate::cli::{Connection, Inspect, Store};
use crate::service;

const STATUS: Columns<StoreStatus> = Columns {
    names: &["REVISION", "BYTES", "KEYS", "ALARM"],
    row: |status| {
        let [bytes, keys] = [status.bytes, status.keys].map(|one| format!("{}/{}", one.used, one.quota));
        let alarm = match (status.bytes.alarm, status.keys.alarm) {
            (false, false) => "none",
            (true, false) => "bytes",
            (false, true) => "keys",
            (true, true) => "bytes,keys",
        };
        vec![status.revision.to_string(), bytes, keys, alarm.to_owned()]
    },
};

const REPLICAS: Columns<ReplicaInfo> = Columns {
    names: &["CLUSTER", "REVISION", "KEYS", "BYTES", "LOG-BYTES", "CHECKPOINT-BYTES", "STATE"],
    row: |replica| {
        let applied =
            replica.applied.as_ref().map(|at| [at.revision, at.keys, at.bytes].map(|n| n.to_string()));
        let mut row = vec![replica.cluster.clone()];
        row.extend(applied.unwrap_or_else(|| ["-"; 3].map(str::to_owned)));
        row.extend([replica.log_bytes, replica.checkpoint_bytes].map(|bytes| bytes.to_string()));
        row.push(replica.problem.clone().unwrap_or_else(|| "ok".to_owned()));
        row
    },
};

const KEYS: Columns<KeyInfo> = Columns {
    names: &["KEY", "CREATED", "MODIFIED", "BYTES"],
    // Tenants choose names, and an operator's terminal shows them.
    row: |key| {
        vec![
            key.key.escape_debug().to_string(),
            key.create_revision.to_string(),
            key.mod_revision.to_string(),
            key.bytes.to_string(),
        ]
    },
};

pub async fn store(connection: &Connection, verb: Store) -> Result<()> {
    let fleet = connect(connection)?;
    let client = &fleet.client;
    match verb {
        Store::Status { cluster, of, shown } => {
            one(shown.output, &client.store(&fleet.org(&of)?, &cluster).await?, &STATUS)
        }
        Store::Quota { cluster, mib, keys, of, shown } => {
            let change = UpdateStore { quota_bytes: mib.map(|mib| mib << 20), quota_keys: keys };
            one(shown.output, &client.update_store(&fleet.org(&of)?, &cluster, &change).await?, &STATUS)
        }
        Store::RotateKey { cluster, of } => {
            client.rotate_data_keys(&fleet.org(&of)?, &cluster).await?;
            Ok(say(&format!("every replica of cluster {cluster} has a new data key"))?)
        }
        Store::Rewrap => rewrap(client).await,
    }
}

async fn rewrap(client: &Client) -> Result<()> {
    let mut problems = Vec::new();
    for cell in client.cells().await?.iter().filter(|cell| cell.state != CellState::Lost || cell.clusters > 0)
    {
        match client.rewrap_keys(&cell.name).await {
            Ok(done) => {
                say(&format!("{}: {} rewrapped, {} up to date", cell.name, done.rewrapped, done.current))?;
                problems.extend(done.problems.iter().map(|problem| format!("{}: {problem}", cell.name)));
            }
            Err(error) => problems.push(format!("{:#}", anyhow::Error::new(error))),
        }
    }
    problems.iter().for_each(|problem| note(problem));
    ensure!(problems.is_empty(), "failed to rewrap some data keys; keep the old key-encryption key");
    Ok(say("no cell needs an older key-encryption key any more")?)
}

pub(super) fn inspect(asked: Inspect) -> Result<()> {
    let config = asked.folder.join("config.json");
    let known = if config.exists() { service::read_config(&config)? } else { KeySource::default() };
    let source = KeySource {
        provider_key: asked.provider_key.or(known.provider_key),
        kms_plugin: asked.kms_plugin.or(known.kms_plugin),
    };
    let inspector = Inspector::open(&asked.folder, &source)?;
    match (asked.cluster, asked.key) {
        (Some(cluster), Some(key)) => {
            Ok(say(&String::from_utf8_lossy(&inspector.value(cluster, &key, asked.revision)?))?)
        }
        (Some(cluster), None) => {
            let keys = inspector.keys(cluster, &asked.prefix.unwrap_or_default(), asked.revision)?;
            many(asked.shown.output, &keys, &KEYS)
        }
        (None, _) => {
            let replicas = inspector.replicas();
            many(asked.shown.output, &replicas, &REPLICAS)?;
            let unreadable = replicas.iter().filter(|replica| replica.problem.is_some()).count();
            ensure!(unreadable == 0, "{unreadable} of {} replicas cannot be read", replicas.len());
            Ok(())
        }
    }
}
